//! Lists what the programs accept: commands, options, their values and environment variables. The
//! source is the text of `--help`.

use std::collections::BTreeSet;
use std::path::Path;
use std::process::Command;

/// The largest indent of an option's name in a help text. Descriptions have a larger one.
const MAX_NAME_INDENT: usize = 6;
/// Begins the line of an argument or option that a command requires. A later version must not
/// require more.
pub const REQUIRED_PREFIX: &str = "required: ";

/// A line for each command of `program` and each thing that the command accepts.
///
/// # Panics
/// If the program can't be run.
#[must_use]
pub(super) fn list_commands(program: &Path) -> BTreeSet<String> {
    let mut found = BTreeSet::new();
    let name = program.file_name().expect("a program").to_string_lossy();
    collect_commands(program, &name, &[], &mut found);
    found
}

fn collect_commands(program: &Path, name: &str, words: &[&str], found: &mut BTreeSet<String>) {
    let output = Command::new(program).args(words).arg("--help").output().expect("it can be run");
    let help = String::from_utf8(output.stdout).expect("text");
    let command = [&[name], words].concat().join(" ");
    found.extend(parse_accepted(&help).into_iter().map(|what| format!("{command} {what}")));
    found.insert(command);
    for subcommand in parse_subcommands(&help).filter(|it| *it != "help") {
        collect_commands(program, name, &[words, &[subcommand]].concat(), found);
    }
}

/// What the command with this help text accepts: its arguments by their places, then each option
/// with its values, default and variable. An option that takes a value ends with `=`. Each required
/// part has a second line, which begins with [`REQUIRED_PREFIX`].
fn parse_accepted(help: &str) -> Vec<String> {
    let mut accepted = parse_required(help);
    let blocks = parse_options(help);
    for (name, text) in &blocks {
        accepted.push(name.clone());
        let listed =
            between(text, "[possible values: ", "]").into_iter().flat_map(|it| it.split(", "));
        let described = text.split(" - ").skip(1).filter_map(|it| it.split_once(": "));
        let values = listed.chain(described.map(|(value, _)| value));
        accepted.extend(values.map(|value| format!("{name}{value}")));
        let default = between(text, "[default: ", "]");
        accepted.extend(default.iter().map(|value| format!("{name} default {value}")));
        let variable = between(text, "[env: ", "=");
        accepted.extend(variable.iter().map(|variable| format!("{name} ${variable}")));
    }
    accepted
}

/// Each option with its description, which may be broken anywhere between two words.
fn parse_options(help: &str) -> Vec<(String, String)> {
    let mut blocks: Vec<(String, String)> = Vec::new();
    for line in help.lines() {
        let text = line.trim_start();
        if text.starts_with('-') && line.len() - text.len() <= MAX_NAME_INDENT {
            let mut words = text.split_whitespace().skip_while(|word| !word.starts_with("--"));
            let mut name = words.next().unwrap_or_default().trim_end_matches("...").to_owned();
            if words.next().is_some_and(|word| word.starts_with('<')) {
                name.push('=');
            }
            blocks.push((name, String::new()));
        }
        if let Some((_, description)) = blocks.last_mut() {
            description.push(' ');
            description.push_str(text.trim_end());
        }
    }
    blocks
}

fn between<'a>(text: &'a str, start: &str, end: &str) -> Option<&'a str> {
    Some(text.split_once(start)?.1.split_once(end)?.0)
}

/// Arguments and required options, from a line such as
/// `Usage: leasehold set place [OPTIONS] --reason <TEXT> <SET>`.
fn parse_required(help: &str) -> Vec<String> {
    let usage = help.lines().find(|line| line.starts_with("Usage: ")).unwrap_or_default();
    let mut words = usage.split_whitespace().skip_while(|word| !word.starts_with(['[', '<', '-']));
    let (mut found, mut place) = (Vec::new(), 0);
    while let Some(word) = words.next() {
        if word.starts_with("--") {
            found.push(format!("{REQUIRED_PREFIX}{word}"));
            words.next();
        } else if !["[OPTIONS]", "<COMMAND>", "[COMMAND]"].contains(&word) {
            place += 1;
            found.push(format!("argument {place}"));
            if word.starts_with('<') {
                found.push(format!("{REQUIRED_PREFIX}argument {place}"));
            }
        }
    }
    found
}

/// The names of the subcommands in a help text, and their other names.
fn parse_subcommands(help: &str) -> impl Iterator<Item = &str> {
    let listed = help.split_once("\nCommands:\n").map_or("", |(_, rest)| rest);
    let listed = listed.split("\n\n").next().unwrap_or_default();
    let names = listed.lines().filter_map(entry_name);
    // `[alias: a]` or `[aliases: a, b]`
    let others = listed.split("[alias").skip(1).filter_map(|it| between(it, ":", "]"));
    names.chain(others.flat_map(|it| it.split([',', ' ', '\n']).filter(|name| !name.is_empty())))
}

/// The name at the beginning of a line in a section. `None`: the line continues the one before.
fn entry_name(line: &str) -> Option<&str> {
    let name = line.strip_prefix("  ")?;
    if name.starts_with(' ') { None } else { name.split_whitespace().next() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn help_is_read_in_both_of_its_layouts() {
        let help = "Usage: x [OPTIONS] --away <AWAY> <FILE> [MORE]...\n\nArguments:\n  <FILE>\n          Read\n\n\
                    Options:\n      --away <AWAY>\n          Who else\n          \n          \
                    Possible values:\n          - idle:  Everybody\n\nMore:\n  -q, --quiet  Says\n\
                    \x20              --nothing [env:\n               QUIET=] [possible values: a, b]\n";
        let found = [
            "required: --away",
            "argument 1",
            "required: argument 1",
            "argument 2",
            "--away=",
            "--away=idle",
            "--quiet",
            "--quieta",
            "--quietb",
            "--quiet $QUIET",
        ];
        assert_eq!(parse_accepted(help), found);
    }
    #[test]
    fn other_names_of_commands_are_found() {
        let help = "X\n\nCommands:\n  enroll  Makes [aliases:\n          enrol, join]\n  sync    Now\n\nOptions:\n  -h\n";
        assert_eq!(
            parse_subcommands(help).collect::<Vec<_>>(),
            ["enroll", "sync", "enrol", "join"]
        );
    }
}
