//! A golden-file test that generates `docs/cli.md` from the clap definitions, and fails if the page
//! in the repository differs. To update the page, run
//! `LEASEHOLD_WRITE_DOCS=1 cargo test -p leasehold reference`.

use std::fmt::Write;

use clap::{Arg, Command, CommandFactory};

use super::admin::CONNECTION_HEADING;
use super::{CliArguments, EXIT_CODES};

const PAGE_PATH: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../../docs/cli.md");

const PAGE_HEADER: &str = "\
# Commands

<!-- Written by a test from the program's definitions: change those, not this page. -->

`leasehold` runs nodes and operates a cluster. `leasehold COMMAND --help` shows the same texts as this page. `--output json` prints
results for scripts. Each JSON object has the field `schema`. While its value stays the same, fields are only added.

The options under [Connection](#connection) name the node that gets the command. Most commands have them. An option on the command line
replaces the profile, and the profile replaces the variables.
";

#[test]
fn the_reference_of_commands_is_up_to_date() {
    let page = render_page();
    if std::env::var_os("LEASEHOLD_WRITE_DOCS").is_some() {
        std::fs::write(PAGE_PATH, &page).unwrap();
    }
    let stored = std::fs::read_to_string(PAGE_PATH).unwrap_or_default();
    let first_difference = page.lines().zip(stored.lines()).find(|(new, old)| new != old);
    assert!(
        page == stored,
        "docs/cli.md is outdated. See the top of this file: {first_difference:?}"
    );
}

fn render_page() -> String {
    let mut root = CliArguments::command();
    root.build();
    let mut page = PAGE_HEADER.to_owned();
    append_exit_codes(&mut page);
    append_connection_options(&mut page, &root);
    append_commands(&mut page, &root, "leasehold");
    page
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
    append_arguments(page, root.find_subcommand("status").unwrap(), true);
    page.push_str(
        "\nFor `run`, `checkout`, `renew`, `checkin` and `health`, which use the engines' port:\n\n",
    );
    append_arguments(page, root.find_subcommand("health").unwrap(), true);
}

/// Appends a section for each command below `command` that runs without a subcommand.
fn append_commands(page: &mut String, command: &Command, path: &str) {
    for command in command.get_subcommands().filter(|subcommand| subcommand.get_name() != "help") {
        let path = format!("{path} {}", command.get_name());
        let is_group = command.is_subcommand_required_set();
        if !is_group {
            let about = command.get_long_about().or(command.get_about()).unwrap_or_default();
            let usage = command.clone().render_usage().to_string();
            let usage = usage.trim_start_matches("Usage: ").replace("[OPTIONS] ", "");
            let _ = write!(
                page,
                "\n## {path}\n\n{}\n\n```text\n{usage}\n```\n",
                to_single_line(&about.to_string())
            );
            page.push('\n');
            append_arguments(page, command, false);
        }
        append_commands(page, command, &path);
    }
}

/// Appends a table of a command's arguments. If `connection_options` is true, the table has only
/// the connection options. Otherwise it has all other arguments.
fn append_arguments(page: &mut String, command: &Command, connection_options: bool) {
    let is_shown = |argument: &&Arg| {
        let is_common = matches!(argument.get_id().as_str(), "help" | "version" | "output");
        let heading = argument.get_help_heading();
        !is_common
            && !argument.is_hide_set()
            && (heading == Some(CONNECTION_HEADING)) == connection_options
    };
    let shown: Vec<&Arg> = command.get_arguments().filter(is_shown).collect();
    if shown.is_empty() {
        page.truncate(page.trim_end().len());
        page.push('\n');
        return;
    }
    page.push_str("| argument | meaning |\n|---|---|\n");
    for argument in shown {
        let values = argument.get_value_names().unwrap_or_default();
        let values = if argument.get_action().takes_values() { values } else { &[] };
        let name = match argument.get_long() {
            Some(long) => format!("--{long}"),
            None => String::new(),
        };
        let values = values.iter().map(|value| format!(" {value}")).collect::<String>();
        let help = argument.get_long_help().or(argument.get_help()).unwrap_or_default();
        let mut meaning = to_single_line(&help.to_string());
        if let Some(variable) = argument.get_env() {
            let _ = write!(meaning, ". Variable: `{}`", variable.to_string_lossy());
        }
        let defaults = argument.get_default_values();
        if let Some(default) = defaults
            .first()
            .filter(|value| !value.is_empty() && !argument.is_hide_default_value_set())
        {
            let _ = write!(meaning, ". Default: `{}`", default.to_string_lossy());
        }
        let _ =
            writeln!(page, "| `{}` | {} |", (name + &values).trim(), meaning.replace('|', "\\|"));
    }
}

/// A help text in one line, without its last full stop.
fn to_single_line(text: &str) -> String {
    text.split_whitespace().collect::<Vec<_>>().join(" ").trim_end_matches('.').to_owned()
}
