//! The `leasehold` command line (clap): the list of commands, and the dispatch to their modules.
//!
//! `serve` runs a node of the license cluster. Most other commands are thin clients: they call a
//! node's admin API through `admin`, convert the response to a serializable struct, and print it.
//!
//! Results go to standard output, as tables for people or as JSON for scripts. Errors go to
//! standard error, in one line of text or JSON. Every JSON document has `"schema": 1`. While this number stays the
//! same, fields may be added, but none is removed or changed.

mod admin;
mod audit;
mod backup;
mod bench;
mod burst;
mod callers;
mod capacity;
mod certificate;
mod certs;
mod cloud;
mod cluster;
mod config;
mod dashboard;
mod demo;
mod denials;
mod development_probe;
mod doctor;
mod engine;
mod entitlement;
mod events;
mod evict;
mod explain;
mod failover;
mod fallback_connector;
mod fanout;
mod files;
mod health;
mod history;
mod last_node;
mod leaderless;
mod log;
mod members;
mod node;
mod outage;
mod policy;
mod policy_effects;
mod preview;
mod print;
mod profile;
mod receipt;
mod reconcile;
mod recover;
#[cfg(test)]
mod reference;
mod run;
mod serve;
mod serve_dev;
mod set;
mod setup;
mod shell;
mod site;
mod status;
mod strangers;
mod support_bundle;
mod tenant_history;
#[cfg(test)]
mod tests;
mod timespan;
mod two_sites;
mod usage;
mod usage_months;
mod usage_sets;
mod what_if;
mod who;

use std::process::ExitCode;

use admin::AdminTarget;
use anyhow::Context;
use clap::{CommandFactory, FromArgMatches, Parser, Subcommand};
use leasehold_help::CommandGroup;
use leasehold_help::script::{self, has_arguments};
pub use print::{Exit, Failure, Output};

/// Leasehold grants license units to speech engines, from one node or from a cluster of nodes.
#[derive(Debug, Parser)]
#[command(
    name = "leasehold",
    version,
    arg_required_else_help = true,
    after_help = EXIT_CODES
)]
struct CliArguments {
    /// How results are printed.
    #[arg(long, value_enum, global = true, default_value_t)]
    output: Output,
    #[command(subcommand)]
    command: CliCommand,
}

const GROUPS: &[CommandGroup] = &[
    CommandGroup {
        heading: "Run nodes",
        names: &["demo", "setup", "serve", "config", "certs", "bench"],
    },
    CommandGroup {
        heading: "Watch and diagnose",
        names: &[
            "status",
            "dashboard",
            "who",
            "denials",
            "explain",
            "history",
            "events",
            "outage",
            "audit",
            "doctor",
            "support-bundle",
        ],
    },
    CommandGroup {
        heading: "Manage licenses",
        names: &["entitlement", "cloud", "set", "usage", "capacity", "policy", "evict"],
    },
    CommandGroup {
        heading: "Manage the cluster",
        names: &["cluster", "node", "site", "failover", "backup", "recover"],
    },
    CommandGroup {
        heading: "Act as an engine",
        names: &["run", "checkout", "renew", "checkin", "health"],
    },
    CommandGroup { heading: "Set up a shell", names: &["completions", "man"] },
];

/// These codes never change, so that scripts can rely on them.
const EXIT_CODES: &str = "\
Exit codes:
  0    done
  1    refused, denied or failed; standard error says why
  2    the command line is wrong
  3    the node could not be reached, or knows no leader: try again, or another node
  4    serve: the node was removed from its cluster; its log says what to do
  5    failover what-if: callers would suffer
  75   run: the license was denied; once the command runs, the exit code is its own
  130  ended by Ctrl-C";

#[derive(Debug, Subcommand)]
enum CliCommand {
    /// Runs a node until Ctrl-C or SIGTERM stops it. To try Leasehold, run `leasehold serve --dev`.
    Serve(serve::ServeOptions),
    /// Writes all files that a cluster needs: for each node, for engines, for Prometheus and for you. Run it again to
    /// add or remove hosts and fleets.
    Setup(setup::SetupOptions),
    /// Checks a node's configuration without starting the node.
    #[command(subcommand)]
    Config(config::ConfigCommand),
    /// Runs a cluster with simulated engines on this machine, and kills two of its three nodes.
    Demo(demo::DemoOptions),
    /// Measures how fast a node grants checkouts.
    Bench(bench::BenchOptions),
    /// Shows and changes the cluster's timings and format level, and sets up two data centers.
    #[command(subcommand)]
    Cluster(cluster::ClusterCommand),
    /// Lists, removes or fences nodes.
    #[command(subcommand)]
    Node(node::NodeCommand),
    /// Saves, checks and restores backups of the cluster.
    #[command(subcommand)]
    Backup(backup::BackupCommand),
    /// Lets the survivors continue after half of the voters or more are lost. Begin with `--dry-run`.
    Recover(recover::RecoverOptions),
    /// Shows whether callers are served, what needs you, and how many licenses are free.
    Status(status::StatusOptions),
    /// Lists and acknowledges outages: times in which no node could grant a license.
    #[command(subcommand)]
    Outage(outage::OutageCommand),
    /// Lists license sets, and changes which sites may use them.
    #[command(subcommand)]
    Set(set::SetCommand),
    /// Shows which sites are down and which backup sets are active, and activates backup sets.
    #[command(subcommand)]
    Failover(failover::FailoverCommand),
    /// Drains a site, so that you can stop it: a drained site grants nothing new.
    #[command(subcommand)]
    Site(site::SiteCommand),
    /// Installs or shows the vendor's entitlement.
    #[command(subcommand)]
    Entitlement(entitlement::EntitlementCommand),
    /// Sets and shows what each tenant may use: features, caps and reservations.
    #[command(subcommand)]
    Policy(policy::PolicyCommand),
    /// Takes licenses back from the running calls that meet all conditions. Begin with `--dry-run`.
    Evict(evict::EvictOptions),
    /// Connects the cluster with its vendor, who gets usage reports and sends entitlements.
    #[command(subcommand)]
    Cloud(cloud::CloudCommand),
    /// Shows the usage that the vendor bills.
    #[command(subcommand)]
    Usage(usage::UsageCommand),
    /// Shows whether you have bought too much: the units bought against their peaks, for up to a year.
    Capacity(capacity::CapacityOptions),
    /// Shows what happened in the cluster.
    Events(events::EventsOptions),
    /// Prints a link that signs your browser in to the dashboard. Subcommands invite other people.
    Dashboard(dashboard::DashboardOptions),
    /// Shows which clients and engine processes hold licenses.
    Who(who::WhoOptions),
    /// Shows the last calls that lost their license, and the last callers that were denied one.
    Denials(denials::DenialsOptions),
    /// Shows what a checkout would be told now at each site, and why.
    Explain(explain::ExplainOptions),
    /// Shows how many units were in use at any time of the last 400 days.
    History(history::HistoryOptions),
    /// Shows who changed the cluster, and who tried to.
    Audit(audit::AuditOptions),
    /// Checks the network from a node to the other nodes and to the vendor, and says what to repair.
    Doctor(doctor::DoctorOptions),
    /// Writes an archive for your vendor's support, from all nodes that answer. It has no keys or tokens.
    SupportBundle(support_bundle::SupportBundleOptions),
    /// Runs a command under a license, which it holds until the command ends.
    Run(run::RunArguments),
    /// Checks out units, as an engine does, and prints the receipt.
    Checkout(engine::CheckoutArguments),
    /// Renews a checkout, as an engine does.
    Renew(engine::RenewArguments),
    /// Checks a checkout in, as an engine does.
    Checkin(engine::CheckinArguments),
    /// Checks whether a node answers engines, and which sites this machine reaches. This needs no certificate of an operator.
    Health(health::HealthOptions),
    /// Issues, lists and revokes certificates, and rotates the cluster's secrets.
    #[command(subcommand)]
    Certs(certs::CertsCommand),
    /// Prints a script with which a shell completes commands and options. For bash:
    /// `source <(leasehold completions bash)`.
    Completions(shell::CompletionsOptions),
    /// Writes the manual pages of all commands into a folder.
    Man(shell::ManOptions),
}

/// Parses the command line, runs the command and returns the exit code.
pub fn main() -> ExitCode {
    let program = leasehold_help::with_groups(CliArguments::command(), GROUPS);
    script::start(
        "leasehold",
        has_arguments(&["--output", "json"]) || has_arguments(&["--output=json"]),
    );
    let matches =
        leasehold_help::parse_with_tip(program, "--json", "for JSON, use '--output json'");
    match matches.and_then(|matches| CliArguments::from_arg_matches(&matches)) {
        Ok(arguments) => run(arguments).unwrap_or_else(|failure| failure.report()),
        Err(error) => {
            script::report_usage(&error);
            if has_arguments(&["--check"]) {
                status::UNKNOWN_EXIT.into()
            } else {
                Exit::Usage.into()
            }
        }
    }
}

fn run(arguments: CliArguments) -> Result<ExitCode, Failure> {
    if let CliCommand::Run(arguments) = &arguments.command
        && let Some(result) = run::run_unless_supervisor(arguments)
    {
        return Ok(result?);
    }
    // A machine may have thousands of jobs, and a limit on threads.
    let runtime = if let CliCommand::Run(_) = arguments.command {
        tokio::runtime::Builder::new_current_thread().enable_all().build()
    } else {
        leasehold_transport::build_runtime()
    };
    let runtime = runtime.context("the async runtime can't be started")?;
    let result = runtime.block_on(Box::pin(run_command(arguments)));
    // The command has its result. Tasks that are still running are not needed, so the program does
    // not wait for them.
    runtime.shutdown_background();
    result
}

async fn run_command(CliArguments { output, command }: CliArguments) -> Result<ExitCode, Failure> {
    let result = match command {
        CliCommand::Run(arguments) => return Box::pin(run::run(arguments)).await,
        CliCommand::Serve(options) => Box::pin(serve::run(&options, output)).await,
        CliCommand::Setup(options) => Box::pin(setup::run(&options, output)).await,
        CliCommand::Config(command) => config::run(&command, output),
        CliCommand::Demo(options) => Box::pin(demo::run(&options, output)).await,
        CliCommand::Bench(options) => Box::pin(bench::run(&options, output)).await,
        CliCommand::Cluster(command) => cluster::run(command, output).await,
        CliCommand::Node(command) => node::run(command, output).await,
        CliCommand::Backup(command) => Box::pin(backup::run(command, output)).await,
        CliCommand::Recover(options) => Box::pin(recover::run(options, output)).await,
        CliCommand::Status(options) if options.check => {
            return Ok(Box::pin(status::check(&options, output)).await);
        }
        CliCommand::Status(options) => Box::pin(status::run(&options, output)).await,
        CliCommand::Outage(command) => outage::run(command, output).await,
        CliCommand::Set(command) => set::run(command, output).await,
        CliCommand::Failover(command) => failover::run(command, output).await,
        CliCommand::Site(command) => site::run(command, output).await,
        CliCommand::Entitlement(command) => entitlement::run(command, output).await,
        CliCommand::Policy(command) => Box::pin(policy::run(command, output)).await,
        CliCommand::Evict(options) => evict::run(options, output).await,
        CliCommand::Cloud(command) => cloud::run(command, output).await,
        CliCommand::Usage(command) => usage::run(command, output).await,
        CliCommand::Capacity(options) => capacity::run(&options, output).await,
        CliCommand::Events(options) => events::run(&options, output).await,
        CliCommand::Dashboard(options) => dashboard::run(&options, output).await,
        CliCommand::Who(options) => who::run(&options, output).await,
        CliCommand::Denials(options) => denials::run(&options, output).await,
        CliCommand::Explain(options) => explain::run(&options, output).await,
        CliCommand::History(options) => history::run(&options, output).await,
        CliCommand::Audit(options) => audit::run(&options, output).await,
        CliCommand::Doctor(options) => doctor::run(&options, output).await,
        CliCommand::SupportBundle(options) => Box::pin(support_bundle::run(&options, output)).await,
        CliCommand::Checkout(arguments) => engine::checkout(arguments, output).await,
        CliCommand::Renew(arguments) => engine::renew(arguments, output).await,
        CliCommand::Checkin(arguments) => engine::checkin(arguments, output).await,
        CliCommand::Health(options) => Box::pin(health::run(&options, output)).await,
        CliCommand::Certs(command) => certs::run(&command, output).await,
        CliCommand::Completions(options) => shell::completions(&options),
        CliCommand::Man(options) => shell::man(&options),
    };
    result.map(|()| Exit::Done.into())
}
