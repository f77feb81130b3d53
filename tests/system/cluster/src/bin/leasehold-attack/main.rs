//! `leasehold-attack`: a misbehaving client for the overload tests in `tests/attacks`. It tests the
//! limits of a cluster node, or of a License Node (the vendor's server), on this machine.
//!
//! It runs as a separate process, so that it does not slow down the well-behaved clients that the
//! test measures.

mod attacker;
mod floods;
mod reports;

use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, bail};
use attacker::{Attacker, AttackerIdentity};
use clap::{Parser, ValueEnum};
use leasehold_transport::{Connector, TlsFiles, raise_open_files_limit};

#[derive(Debug, Parser)]
#[command(name = "leasehold-attack")]
struct Arguments {
    /// What to do. All of these run at the same time, from each address.
    #[arg(required = true, value_enum)]
    attacks: Vec<AttackKind>,
    /// The engines' port of a node, or the address of a License Node, on this machine.
    #[arg(long)]
    node: SocketAddr,
    /// Connect from these addresses of this machine.
    #[arg(long, default_values = ["127.0.0.2", "127.0.0.3", "127.0.0.4"])]
    from: Vec<Ipv4Addr>,
    /// The certificate of the authority that the nodes trust.
    #[arg(long)]
    ca: Option<PathBuf>,
    /// Connect with this certificate, instead of from several addresses.
    #[arg(long, num_args = 2, value_names = ["CERTIFICATE", "KEY"], requires = "ca")]
    certificate: Vec<PathBuf>,
    /// Ports that require a certificate, for `shake-hands`.
    #[arg(long, requires = "ca")]
    guarded: Vec<SocketAddr>,
    /// The number of connections of `ask-on` and of `stall`, from all addresses together.
    #[arg(long, default_value_t = 4_096)]
    connections: usize,
    /// The file with a cluster's report, for `send-again`.
    #[arg(long)]
    report: Option<PathBuf>,
    /// How long to run.
    #[arg(long, default_value_t = 60)]
    seconds: u64,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum AttackKind {
    /// Requests that lack their last byte.
    NeverEnd,
    /// Checkouts that can't be granted, and invalid receipts, a thousand in each request.
    AskForThousands,
    /// A thousand checkouts in each request that can be granted, and their return.
    TakeAndGiveBack,
    /// Requests whose responses nobody reads.
    TakeNoAnswers,
    /// One request after another on each connection.
    AskOn,
    /// TLS handshakes without a certificate at ports that require one.
    ShakeHands,
    /// Requests to a License Node that lack their last byte, or most of their header.
    Stall,
    /// The same report to a License Node, again and again.
    SendAgain,
}

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    let arguments = Arguments::parse();
    let mut targets = arguments.guarded.iter().chain([&arguments.node]);
    if let Some(target) = targets.find(|target| !target.ip().is_loopback()) {
        bail!("{target} is not this machine");
    }
    // If the limit can't be raised, there are fewer connections. Tests check how many there were.
    let _ = raise_open_files_limit();
    let attackers = arguments.attackers()?;
    for attacker in &attackers {
        let connections = arguments.connections.div_ceil(attackers.len());
        for attack in &arguments.attacks {
            match attack {
                AttackKind::NeverEnd => floods::send_unfinished_requests(attacker),
                AttackKind::AskForThousands => floods::send_large_batches(attacker),
                AttackKind::TakeAndGiveBack => floods::churn_checkouts(attacker),
                AttackKind::TakeNoAnswers => floods::leave_responses_unread(attacker),
                AttackKind::AskOn => floods::send_small_requests(attacker, connections),
                AttackKind::ShakeHands => {
                    let ca = arguments.ca.clone().context("--ca is missing")?;
                    floods::repeat_tls_handshakes(&arguments.guarded, ca)?;
                }
                AttackKind::Stall => reports::stall_requests(attacker, connections),
                AttackKind::SendAgain => {
                    let report = arguments.report.as_ref().context("--report is missing")?;
                    reports::replay_report(attacker, std::fs::read(report)?);
                }
            }
        }
    }
    tokio::time::sleep(Duration::from_secs(arguments.seconds)).await;
    Ok(())
}

impl Arguments {
    /// One client with the given certificate, or else one for each source address.
    fn attackers(&self) -> anyhow::Result<Vec<Attacker>> {
        let identities = match (&self.ca, self.certificate.as_slice()) {
            (Some(ca), [certificate, key]) => {
                let files = TlsFiles {
                    ca: ca.clone(),
                    certificate: certificate.clone(),
                    key: key.clone(),
                    revoked: None,
                };
                vec![AttackerIdentity::Certificate(Connector::tls("attack", files)?)]
            }
            _ => self.from.iter().copied().map(AttackerIdentity::Address).collect(),
        };
        Ok(identities.into_iter().map(|identity| Attacker { node: self.node, identity }).collect())
    }
}
