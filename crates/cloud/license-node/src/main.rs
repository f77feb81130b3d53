//! The program `license-node`: the vendor's license server and its admin CLI.
//!
//! The vendor enters customers' orders here. Each customer's Leasehold cluster sends usage reports
//! to the server, and gets its entitlement in reply: the signed list of its licenses.
//!
//! | module | purpose |
//! |---|---|
//! | [`serve`], [`service`] | the server, which answers the reports of clusters |
//! | [`commands`], [`portal`] | commands, API and pages for the staff. Their rules are in [`leasehold_office`] |

mod commands;
mod json;
mod portal;
#[cfg(test)]
mod reference;
mod serve;
mod service;

use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Arc;

use anyhow::Context;
use clap::error::ErrorKind;
use clap::{CommandFactory, FromArgMatches, Parser, Subcommand};
use leasehold_help::CommandGroup;
use leasehold_help::script::{self, has_arguments};
use leasehold_office::store::ChangeTrail;
use leasehold_office::{keys, sign, store, system_roots};
use leasehold_types::file_text::parse_output_path;
use leasehold_types::names::ClusterId;
use tokio::runtime::Runtime;

use crate::commands::certify::{self, CertifyOptions};
use crate::commands::console::{Conduct, Console, error_code};
use crate::commands::keys::KeysCommand;
use crate::commands::setup::{self, SetupCommand};
use crate::commands::{LicenseNodeDir, OfficeCommand, OfficeOutcome};
use crate::serve::ServeOptions;

const EXIT_CODE_USAGE: u8 = 2;
const EXIT_CODE_SILENT_CLUSTERS: u8 = 3;

const GROUPS: &[CommandGroup] = &[
    CommandGroup {
        heading: "Run the server",
        names: &["init", "serve", "keys", "rotate-keys", "person", "link", "token"],
    },
    CommandGroup {
        heading: "Sell and bill",
        names: &["customer", "installation", "order", "code", "usage", "statement"],
    },
    CommandGroup {
        heading: "Support customers",
        names: &["cluster", "silent", "event", "exchange", "export"],
    },
    CommandGroup {
        heading: "Manage the database",
        names: &["backup", "restore", "restored", "move"],
    },
    CommandGroup { heading: "Sign by hand", names: &["keygen", "sign", "certify", "show"] },
    CommandGroup { heading: "Set up a shell", names: &["completions", "man"] },
];

/// Sells licenses to Leasehold clusters: orders, activation codes, reports, entitlements.
#[derive(Parser)]
#[command(name = "license-node", version, arg_required_else_help = true)]
struct Arguments {
    #[command(flatten)]
    folder: LicenseNodeDir,
    /// Prints JSON, for scripts.
    #[arg(long, global = true)]
    json: bool,
    /// Shows what the command would change in the database, and changes nothing.
    #[arg(long, global = true)]
    dry_run: bool,
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Answers the reports of clusters until Ctrl-C or SIGTERM stops it.
    Serve(Box<ServeOptions>),
    #[command(flatten)]
    Setup(SetupCommand),
    #[command(flatten)]
    Office(OfficeCommand),
    /// Prints a script with which a shell completes commands and options. For bash:
    /// `source <(license-node completions bash)`.
    Completions {
        /// The shell, such as bash, zsh or fish.
        shell: clap_complete::Shell,
    },
    /// Writes the manual pages of all commands into a folder, which is created if it is missing.
    Man {
        /// The folder for the pages.
        #[arg(value_name = "DIR", value_parser = parse_output_path)]
        folder: PathBuf,
    },
    /// Makes a key pair: NAME.private.pem, which stays with the vendor, and NAME.public.pem, which
    /// clusters trust.
    Keygen {
        /// Folder for both files; made if missing.
        #[arg(long, value_name = "DIR", value_parser = parse_output_path)]
        out: PathBuf,
        /// The name of the key, with which both file names begin.
        #[arg(long, default_value = "vendor", value_parser = keys::parse_name)]
        name: String,
    },
    /// Signs the entitlement that a readable TOML file describes.
    Sign {
        /// The vendor's private key, as `keygen` writes it.
        #[arg(long, value_name = "FILE")]
        key: PathBuf,
        /// The TOML file; deploy/entitlement.example.toml explains each field.
        #[arg(long = "in", value_name = "FILE")]
        input: PathBuf,
        /// Where to write the signed entitlement; an older entitlement there is replaced.
        #[arg(long, value_name = "FILE")]
        out: PathBuf,
        /// The cluster, as 32 hexadecimal digits, if the file leaves it out.
        #[arg(long, value_name = "HEX")]
        cluster: Option<ClusterId>,
    },
    /// Signs the certificate with which a cluster proves to your engines that you license it.
    /// Enrolled clusters get theirs automatically.
    Certify(CertifyOptions),
    /// Prints a signed entitlement, and checks whether a trusted key signed it.
    Show {
        /// The signed entitlement.
        file: PathBuf,
        /// A public key to check the signature with; may be repeated.
        #[arg(long, value_name = "PUBKEY")]
        trust: Vec<PathBuf>,
    },
}

impl Command {
    fn conduct(&self) -> Conduct {
        match self {
            Self::Office(command) => command.conduct(),
            Self::Serve(_) | Self::Completions { .. } | Self::Show { .. } => Conduct::Prints,
            Self::Setup(SetupCommand::Restored { .. }) => Conduct::ChangesDatabase,
            Self::Setup(_)
            | Self::Man { .. }
            | Self::Keygen { .. }
            | Self::Sign { .. }
            | Self::Certify(_) => Conduct::WritesFiles,
        }
    }

    /// The file that the command writes.
    #[allow(clippy::wildcard_enum_match_arm, reason = "few commands write a file")]
    fn output_path(&self) -> Option<&Path> {
        match self {
            Self::Office(command) => command.output_path(),
            Self::Sign { out, .. }
            | Self::Certify(CertifyOptions { out, .. })
            | Self::Setup(SetupCommand::Keys(
                KeysCommand::Prepare { out, .. } | KeysCommand::Sign { out, .. },
            )) => Some(out),
            _ => None,
        }
    }
}

fn main() -> ExitCode {
    script::start("license-node", has_arguments(&["--json"]));
    let mut arguments = match parse_arguments() {
        Ok(arguments) => arguments,
        Err(error) => {
            script::report_usage(&error);
            return ExitCode::from(EXIT_CODE_USAGE);
        }
    };
    let is_stdout_taken =
        arguments.command.output_path().is_some_and(leasehold_host::is_standard_output);
    let out: Box<dyn Write> = if is_stdout_taken {
        Box::new(std::io::stderr())
    } else {
        Box::new(std::io::stdout().lock())
    };
    let trail = Arc::new(ChangeTrail::new(arguments.dry_run));
    arguments.folder.trail = Some(trail.clone());
    let mut console = Console::new(out, arguments.command.conduct(), arguments.json, trail);
    let result = run(&arguments, &mut console).and_then(|code| console.finish().map(|()| code));
    result.unwrap_or_else(|error| report_error(&error, &mut std::io::stderr()))
}

fn parse_arguments() -> Result<Arguments, clap::Error> {
    let program = leasehold_help::with_groups(Arguments::command(), GROUPS);
    let matches =
        leasehold_help::parse_with_tip(program, "--output", "commands with JSON have '--json'")?;
    let arguments = Arguments::from_arg_matches(&matches)?;
    let lacking = match arguments.command.conduct() {
        Conduct::Prints if arguments.json => "--json",
        Conduct::Prints | Conduct::Lists | Conduct::WritesFiles if arguments.dry_run => "--dry-run",
        Conduct::Prints
        | Conduct::Lists
        | Conduct::WritesFiles
        | Conduct::ChangesDatabase
        | Conduct::Previews
        | Conduct::ClosesMonth => return Ok(arguments),
    };
    Err(clap::Error::raw(ErrorKind::ArgumentConflict, format!("this command has no {lacking}\n")))
}

/// Prints an error, and returns its exit code.
fn report_error(error: &anyhow::Error, stderr: &mut impl Write) -> ExitCode {
    // A reader such as `head` has seen enough of a list.
    if error.downcast_ref().map(std::io::Error::kind) == Some(std::io::ErrorKind::BrokenPipe) {
        return ExitCode::FAILURE;
    }
    // If standard error is closed too, the error can't be reported.
    let _ =
        stderr.write_all(script::message_line(error_code(error), &format!("{error:#}")).as_bytes());
    ExitCode::FAILURE
}

/// Runs the command, and returns the exit code.
fn run(arguments: &Arguments, out: &mut Console) -> anyhow::Result<ExitCode> {
    let Arguments { folder, command, .. } = arguments;
    let target = if let Command::Setup(SetupCommand::Move { to }) = command {
        Some(to.as_str())
    } else {
        None
    };
    if store::location::Location::any_has_own_roots(&folder.dir, folder.database.as_deref(), target)
    {
        system_roots::hide()
            .context("the program can't restart itself, which sslrootcert needs")?;
    }
    match command {
        Command::Serve(options) => {
            let runtime = build_runtime()?;
            let mut log = serve::start_log()?;
            let _drain = log.drain_on_drop();
            let result = runtime.block_on(serve::serve(folder, options, &log));
            return Ok(match result {
                Ok(()) => ExitCode::SUCCESS,
                // The final error also goes through the log queue. If nothing reads standard error,
                // a direct write could block forever, and the failed server would never exit.
                Err(error) => report_error(&error, &mut log),
            });
        }
        Command::Setup(command) => build_runtime()?.block_on(setup::run(folder, command, out))?,
        Command::Office(command) => {
            let outcome = build_runtime()?.block_on(commands::run(folder, command, out))?;
            if outcome == OfficeOutcome::SilentClustersFound {
                return Ok(ExitCode::from(EXIT_CODE_SILENT_CLUSTERS));
            }
        }
        Command::Completions { shell } => {
            clap_complete::generate(*shell, &mut Arguments::command(), "license-node", out);
        }
        Command::Man { folder } => {
            std::fs::create_dir_all(folder)
                .and_then(|()| clap_mangen::generate_to(Arguments::command(), folder))
                .with_context(|| format!("cannot write {}", folder.display()))?;
        }
        Command::Keygen { out: folder, name } => keys::keygen(folder, name, out)?,
        Command::Sign { key, input, out: envelope, cluster } => {
            sign::sign(key, input, envelope, *cluster, out)?;
        }
        Command::Certify(options) => {
            build_runtime()?.block_on(certify::run(folder, options, out))?
        }
        Command::Show { file, trust } => sign::show(file, trust, out)?,
    }
    Ok(ExitCode::SUCCESS)
}

fn build_runtime() -> anyhow::Result<Runtime> {
    leasehold_transport::build_runtime().context("the async runtime can't be started")
}
