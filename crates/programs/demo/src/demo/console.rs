//! The console of `leasehold demo --keep` and `--manual`: while the engines call, the user types
//! commands that kill and start sites. Each site has one node, so both have the same index.

use std::io;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use tokio::sync::mpsc;

use super::SITES;
use super::cluster::Cluster;
use super::engines::Engines;
use super::observer::ClusterObserver;
use super::screen::Screen;

pub(super) const HELP: &str = "Type a command here, and watch the dashboard:\n\n\
    \x20 kill SITE    kills the node of east, west or central; `kill leader` finds the leader\n\
    \x20 start SITE   starts the node again; `start` alone starts all that are down\n\
    \x20 status       counts the calls, as the engines see them\n";

/// How often a demo in the background checks whether it has the terminal again.
const FOREGROUND_POLL_INTERVAL: Duration = Duration::from_millis(500);

#[derive(Debug, PartialEq, Eq)]
enum ConsoleCommand {
    Kill(usize),
    KillLeader,
    Start(usize),
    StartAll,
    Status,
}

/// Executes the commands from standard input. The end of the input does not end the demo.
pub(super) async fn run(
    cluster: &mut Cluster,
    engines: &Engines,
    screen: &mut Screen,
) -> io::Result<!> {
    let mut lines = read_lines();
    while let Some(line) = lines.recv().await {
        let result = match parse(&line) {
            Ok(command) => execute(command, cluster, engines).await,
            Err(error) => Err(error),
        };
        screen.note(&result.unwrap_or_else(|error| format!("{error:#}")))?;
    }
    std::future::pending().await
}

/// Reads in a thread of its own, because a read by Tokio would keep the program from ending.
fn read_lines() -> mpsc::Receiver<String> {
    let (sender, receiver) = mpsc::channel(1);
    std::thread::spawn(move || {
        // The system suspends a background job that reads its terminal, and the engines with it.
        let own_group = rustix::process::getpgrp();
        while rustix::termios::tcgetpgrp(io::stdin()).is_ok_and(|group| group != own_group) {
            std::thread::sleep(FOREGROUND_POLL_INTERVAL);
        }
        io::stdin().lines().map_while(Result::ok).try_for_each(|line| sender.blocking_send(line))
    });
    receiver
}

fn parse(line: &str) -> anyhow::Result<ConsoleCommand> {
    // The name of a site's node works, too.
    let site = |name: &str| {
        let index = SITES.iter().position(|site| *site == name.trim_suffix("-1"));
        index.with_context(|| format!("there is no site `{name}`: expected {}", SITES.join(", ")))
    };
    Ok(match line.split_whitespace().collect::<Vec<_>>()[..] {
        ["kill", "leader"] => ConsoleCommand::KillLeader,
        ["kill", name] => ConsoleCommand::Kill(site(name)?),
        ["start"] => ConsoleCommand::StartAll,
        ["start", name] => ConsoleCommand::Start(site(name)?),
        [] | ["status"] => ConsoleCommand::Status,
        [..] => bail!(HELP),
    })
}

/// Returns the answer for the user.
async fn execute(
    command: ConsoleCommand,
    cluster: &mut Cluster,
    engines: &Engines,
) -> anyhow::Result<String> {
    // This also finds a node that the user has killed from another terminal.
    let down: Vec<usize> =
        (0..SITES.len()).filter(|index| cluster.still_runs(*index).is_err()).collect();
    match command {
        ConsoleCommand::Kill(index) => kill(cluster, index, &down),
        ConsoleCommand::KillLeader => {
            let leader = ClusterObserver::default().poll(cluster).await.leader();
            kill(cluster, leader.context("there is no leader")?, &down)
        }
        ConsoleCommand::Start(index) => {
            ensure!(down.contains(&index), "{} is running already", SITES[index]);
            start(cluster, &[index]).await
        }
        ConsoleCommand::StartAll => {
            ensure!(!down.is_empty(), "all sites are running already");
            start(cluster, &down).await
        }
        ConsoleCommand::Status => {
            let counts = engines.group.counts();
            let denied = counts.all_denied();
            Ok(format!(
                "{} of {} sites run; calls: {} running, {} ended, {denied} denied, {} lost",
                SITES.len() - down.len(),
                SITES.len(),
                counts.asked - counts.ended - denied,
                counts.ended,
                counts.lost
            ))
        }
    }
}

fn kill(cluster: &mut Cluster, index: usize, down: &[usize]) -> anyhow::Result<String> {
    let site = SITES[index];
    ensure!(!down.contains(&index), "{site} is down already");
    cluster.kill(index)?;
    let effect = if down.is_empty() {
        "its calls move to the other sites"
    } else {
        "there is no quorum, so calls will lose their licenses"
    };
    Ok(format!("{site} is killed (SIGKILL): {effect}. `start {site}` brings it back."))
}

async fn start(cluster: &mut Cluster, indexes: &[usize]) -> anyhow::Result<String> {
    let mut lines = Vec::new();
    for index in indexes {
        cluster.start(*index)?;
        cluster.answers(*index).await?;
        lines.push(format!("{} runs again", SITES[*index]));
    }
    Ok(lines.join("\n"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_command_names_a_site_or_its_node_and_a_wrong_one_gets_help() {
        assert_eq!(parse(" kill  west ").unwrap(), ConsoleCommand::Kill(1));
        assert_eq!(parse("start east-1").unwrap(), ConsoleCommand::Start(0));
        assert!(parse("kill north").unwrap_err().to_string().contains("east, west, central"));
        assert_eq!(parse("kill").unwrap_err().to_string(), HELP);
    }
}
