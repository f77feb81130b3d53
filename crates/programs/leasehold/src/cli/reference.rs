//! A golden-file test that generates the manual's reference of `leasehold`.

use std::fmt::Write;

use clap::{Arg, Command, CommandFactory};
use leasehold_help::reference::{append_arguments, append_groups, assert_up_to_date};

use super::admin::CONNECTION_HEADING;
use super::{CliArguments, EXIT_CODES, GROUPS};

const PAGE_PATH: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../../docs/reference/cli.md");

const PAGE_HEADER: &str = "\
# Commands of leasehold

<!-- Written by a test from the program's definitions: change those, not this page. -->

`leasehold` runs nodes and operates a cluster. `leasehold COMMAND --help` shows the same texts as this page. `--output json` prints
results for scripts. Each JSON object has the field `schema`. While its value stays the same, fields are only added.

The options under [Connection](#connection) name the node that gets the command. Most commands have them. An option on the command line
replaces the profile, and the profile replaces the variables.
";

#[test]
fn the_reference_of_commands_is_up_to_date() {
    let mut root = CliArguments::command();
    root.build();
    let mut page = PAGE_HEADER.to_owned();
    append_exit_codes(&mut page);
    append_connection_options(&mut page, &root);
    append_groups(&mut page, &root, GROUPS, |argument| {
        argument.get_id() != "output" && !is_for_connection(argument)
    });
    assert_up_to_date(PAGE_PATH, &page);
}

fn append_exit_codes(page: &mut String) {
    let codes = EXIT_CODES.lines().skip(1).filter_map(|line| line.trim().split_once("  "));
    page.push_str("\n## Exit codes\n\n| code | meaning |\n|---|---|\n");
    for (code, meaning) in codes {
        let _ = writeln!(page, "| {code} | {} |", meaning.trim());
    }
}

fn append_connection_options(page: &mut String, root: &Command) {
    page.push_str("\n## Connection\n\nFor operators' commands:\n\n");
    append_arguments(page, root.find_subcommand("status").unwrap(), is_for_connection);
    page.push_str(
        "\nFor `run`, `checkout`, `renew`, `checkin` and `health`, which use the engines' port:\n\n",
    );
    append_arguments(page, root.find_subcommand("health").unwrap(), is_for_connection);
}

fn is_for_connection(argument: &Arg) -> bool {
    argument.get_help_heading() == Some(CONNECTION_HEADING)
}
