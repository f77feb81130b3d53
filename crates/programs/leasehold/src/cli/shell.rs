//! `leasehold completions | man`: completions for shells, and manual pages. Both are made from the
//! definitions of the commands.

use std::path::PathBuf;

use anyhow::Context;
use clap::{Args, Command, CommandFactory, ValueHint};
use clap_complete::Shell;
use leasehold_types::file_text::parse_output_path;

use super::print::write_stdout;
use super::{CliArguments, Failure};

#[derive(Debug, Args)]
pub(super) struct CompletionsOptions {
    /// The shell that reads the script.
    shell: Shell,
}

#[derive(Debug, Args)]
pub(super) struct ManOptions {
    /// The folder for the pages, such as /usr/local/share/man/man1. It is created if it is missing.
    #[arg(value_name = "DIR", value_parser = parse_output_path)]
    folder: PathBuf,
}

/// Prints a script that completes commands and options.
pub(super) fn completions(options: &CompletionsOptions) -> Result<(), Failure> {
    let mut script = Vec::new();
    let mut command = with_hints(CliArguments::command());
    clap_complete::generate(options.shell, &mut command, "leasehold", &mut script);
    write_stdout(&String::from_utf8_lossy(&script))
}

/// Writes a page for each command.
pub(super) fn man(ManOptions { folder }: &ManOptions) -> Result<(), Failure> {
    let written = std::fs::create_dir_all(folder)
        .and_then(|()| clap_mangen::generate_to(CliArguments::command(), folder));
    Ok(written.with_context(|| format!("{} can't be written", folder.display()))?)
}

/// Adds value hints, so that shells complete file names for paths and for no other values.
fn with_hints(command: Command) -> Command {
    let command = command.mut_args(|argument| {
        let is_path = argument.get_value_hint() == ValueHint::AnyPath;
        if argument.get_action().takes_values() {
            argument.value_hint(if is_path { ValueHint::FilePath } else { ValueHint::Other })
        } else {
            argument
        }
    });
    command.mut_subcommands(with_hints)
}
