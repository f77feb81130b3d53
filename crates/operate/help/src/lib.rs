//! What the command lines of both programs share: commands by task, in `--help` and in the manual's
//! [`reference`](mod@reference), and the convention for [`script`]s.

pub mod reference;
pub mod script;

use std::fmt::Write;

use clap::builder::StyledStr;
use clap::error::{ContextKind, ContextValue, ErrorKind};
use clap::{ArgMatches, Command};

const MAX_WIDTH: usize = 100;

/// The commands for one task.
#[derive(Clone, Copy, Debug)]
pub struct CommandGroup {
    pub heading: &'static str,
    pub names: &'static [&'static str],
}

impl CommandGroup {
    fn commands<'a>(&self, program: &'a Command) -> impl Iterator<Item = &'a Command> {
        self.names.iter().filter_map(|name| program.find_subcommand(name))
    }
}

/// Parses the command line. If it has `foreign_option`, which only our other program knows, the error has the tip.
///
/// # Errors
/// The command line is wrong, or asks for help. Pass the error to [`script::report_usage`].
pub fn parse_with_tip(
    program: Command,
    foreign_option: &str,
    tip: &'static str,
) -> Result<ArgMatches, clap::Error> {
    program.try_get_matches().map_err(|mut error| {
        let argument = error.get(ContextKind::InvalidArg).map(ToString::to_string);
        if error.kind() == ErrorKind::UnknownArgument && argument.as_deref() == Some(foreign_option)
        {
            error.insert(ContextKind::Suggested, ContextValue::StyledStrs(vec![tip.into()]));
        }
        error
    })
}

/// Replaces the list of commands in the program's help by one list for each group.
#[must_use]
pub fn with_groups(program: Command, groups: &[CommandGroup]) -> Command {
    // clap has one heading for all subcommands, so each group is rendered as a program of its own.
    let mut lists = StyledStr::new();
    for group in groups {
        let summaries = group.names.iter().zip(group.commands(&program)).map(|(name, command)| {
            Command::new(name).about(command.get_about().cloned().unwrap_or_default())
        });
        let mut list = Command::new(group.heading)
            .subcommands(summaries)
            .subcommand_help_heading(group.heading)
            .disable_help_flag(true)
            .disable_help_subcommand(true)
            .max_term_width(MAX_WIDTH)
            .help_template("{all-args}");
        let _ = writeln!(lists, "{}", list.render_help().ansi());
    }
    let style = *program.get_styles().get_header();
    program.max_term_width(MAX_WIDTH).help_template(format!(
        "{{about}}\n\n{{usage-heading}} {{usage}}\n\n{}{style}Options:{style:#}\n{{options}}{{after-help}}",
        lists.ansi()
    ))
}
