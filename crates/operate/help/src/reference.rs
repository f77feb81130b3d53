//! Renders clap's definitions as Markdown, for golden-file tests. To update the manual's pages, run
//! `LEASEHOLD_WRITE_DOCS=1 cargo test -p leasehold -p leasehold-license-node reference`.

use std::fmt::Write;

use clap::{Arg, Command};

use crate::CommandGroup;

/// Compares a rendered page with the file at `path`.
///
/// # Panics
/// If they differ.
pub fn assert_up_to_date(path: &str, page: &str) {
    if std::env::var_os("LEASEHOLD_WRITE_DOCS").is_some() {
        std::fs::write(path, page).expect("the page is writable");
    }
    let stored = std::fs::read_to_string(path).unwrap_or_default();
    let first_difference = page.lines().zip(stored.lines()).find(|(new, old)| new != old);
    assert!(
        page == stored,
        "{path} is outdated, so run this test with LEASEHOLD_WRITE_DOCS=1: {first_difference:?}"
    );
}

/// Appends the commands of a built program, with the arguments that `is_listed` selects.
///
/// # Panics
/// Unless each command is in exactly one group.
pub fn append_groups(
    page: &mut String,
    program: &Command,
    groups: &[CommandGroup],
    is_listed: fn(&Arg) -> bool,
) {
    let mut grouped: Vec<&str> = groups.iter().flat_map(|group| group.names).copied().collect();
    let mut defined: Vec<&str> = subcommands(program).map(Command::get_name).collect();
    grouped.sort_unstable();
    defined.sort_unstable();
    assert_eq!(grouped, defined, "each command needs one group");
    for group in groups {
        let _ = writeln!(page, "\n## {}", group.heading);
        for command in group.commands(program) {
            append_command(page, command, program.get_name(), is_listed);
        }
    }
}

fn subcommands(command: &Command) -> impl Iterator<Item = &Command> {
    command.get_subcommands().filter(|subcommand| subcommand.get_name() != "help")
}

/// Appends a section for each command at or below `command` that runs without a subcommand.
fn append_command(page: &mut String, command: &Command, parent: &str, is_listed: fn(&Arg) -> bool) {
    let path = format!("{parent} {}", command.get_name());
    if !command.is_subcommand_required_set() {
        let about = command.get_long_about().or(command.get_about()).unwrap_or_default();
        let about = to_single_line(&about.to_string());
        let usage = command.clone().render_usage().to_string();
        let usage = usage.trim_start_matches("Usage: ").replace("[OPTIONS] ", "");
        let _ = write!(page, "\n### {path}\n\n{about}\n\n```text\n{usage}\n```\n\n");
        append_arguments(page, command, is_listed);
    }
    for subcommand in subcommands(command) {
        append_command(page, subcommand, &path, is_listed);
    }
}

/// Appends a table of the command's arguments that `is_listed` selects.
pub fn append_arguments(page: &mut String, command: &Command, is_listed: fn(&Arg) -> bool) {
    let is_hidden = |argument: &Arg| {
        argument.is_hide_set() || matches!(argument.get_id().as_str(), "help" | "version")
    };
    let shown: Vec<&Arg> = command
        .get_arguments()
        .filter(|argument| !is_hidden(argument) && is_listed(argument))
        .collect();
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
        let [usage, meaning] = [name + &values, meaning].map(|cell| cell.replace('|', "\\|"));
        let _ = writeln!(page, "| `{}` | {meaning} |", usage.trim());
    }
}

/// A help text in one line, without its last full stop.
fn to_single_line(text: &str) -> String {
    text.split_whitespace().collect::<Vec<_>>().join(" ").trim_end_matches('.').to_owned()
}
