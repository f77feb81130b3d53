//! Histories in which the line between east and west fails and returns, for nodes and engines, while a third
//! site reaches both. All units are in use, and there is no backup set. While SDKs still try, all nodes must have a
//! leader again. No call may be lost, and each cut may change the leader only twice. A dead node may not change it.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context, ensure};
use leasehold_ledger::id::NodeId;
use leasehold_ledger::time::Timings;
use tokio::time::sleep;

use crate::bug::InjectedBug;
use crate::world::MembersWorld;

/// A missing rule for cut lines. The network fakes it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CutBug {
    /// The leader does not learn whom the voters reach.
    LeaderIgnoresReach,
    /// A witness hands leadership on to a voter that reaches fewer nodes.
    StepDownIgnoresReach,
    /// Checkouts are not handed over through the leader.
    NoRelay,
}

const LAYOUTS: [&[&str]; 2] =
    [&["east", "east", "west", "west", "witness"], &["east", "west", "central"]];
const SECOND: Duration = Duration::from_secs(1);
/// A leader that still gets answers notices a cut only when two heartbeats are missing. Its two surveys then take a second.
const HAND_OVER_TIME: Duration = Duration::from_millis(3_500);
/// By then, all nodes must have found the new leader. SDKs try for 5 s.
const SERVICE_TIME: Duration = Duration::from_secs(4);
/// Longer than a checkout's TTL, and than a witness keeps the lead.
const LONGEST_PHASE_MS: u64 = 70_000;
/// One seed in 64 has about an hour of cuts.
const LONG_SEEDS: u64 = 64;

pub(crate) async fn run_history(world: &mut MembersWorld, seed: u64) -> anyhow::Result<()> {
    world.timings = Timings::default();
    world.sites = if seed.is_multiple_of(2) { LAYOUTS[0] } else { LAYOUTS[1] };
    world.form_healthy_cluster(world.sites.len()).await?;
    world.engines.double_calls();
    world.engines.retry_in_turn();
    let [east, west] = ["east", "west"].map(|site| world.processes_at(site));
    world.engines.place_beside([&east[..], &west[..]].concat());
    match world.bug {
        Some(InjectedBug::Cut(CutBug::LeaderIgnoresReach)) => {
            world.network.set_timeout("/Reach", Duration::ZERO);
        }
        Some(InjectedBug::Cut(CutBug::StepDownIgnoresReach)) => {
            for witness in world.processes_at("witness") {
                world.network.forge_reach(witness, world.nodes.keys().copied().collect());
            }
        }
        Some(InjectedBug::Cut(CutBug::NoRelay)) => {
            world.network.set_timeout("/RelayHandOver", Duration::ZERO);
        }
        Some(_) | None => {}
    }
    let pairs = |from: &[u64], to: &[u64]| {
        BTreeSet::from_iter(from.iter().flat_map(|from| to.iter().map(|to| (*from, *to))))
    };
    let (westward, eastward) = (pairs(&east, &west), pairs(&west, &east));
    let cuts = [&westward | &eastward, westward, eastward];
    let rounds = if seed % LONG_SEEDS == LONG_SEEDS - 2 { 50 } else { 1 };
    for (_, cut) in (0..rounds).zip(cuts.iter().cycle().skip(usize::try_from(seed / 2 % 3)?)) {
        world.cut_and_repair(cut.clone(), rounds > 1).await?;
    }
    let lost_calls = world.engines.lost_calls();
    ensure!(lost_calls == 0, "{lost_calls} calls have lost their licenses");
    world.lose_follower().await?;
    world.check_safety()
}

impl MembersWorld {
    fn processes_at(&self, site: &str) -> Vec<u64> {
        let nodes = self.nodes.values().filter(|node| node.directory.site == site);
        nodes.filter_map(|node| Some(node.process.as_ref()?.number)).collect()
    }

    fn leading_site(&self) -> anyhow::Result<(&'static str, u64)> {
        let leader = self.leader().context("no node leads")?;
        Ok((self.nodes[&leader.id].directory.site, leader.status.term))
    }

    async fn cut_and_repair(
        &mut self,
        cut: BTreeSet<(u64, u64)>,
        is_random: bool,
    ) -> anyhow::Result<()> {
        // A witness may still lead after the last cut. Any other leader is moved to a side.
        let leader = self.leader().context("no node leads")?;
        let side = self.pick_node(|node| ["east", "west"].contains(&node.directory.site));
        if self.leading_site()?.0 != "witness" {
            leader.member.consensus.transfer_leader(NodeId(side.context("no site")?)).await?;
            sleep(10 * SECOND).await;
        }
        let (_, term) = self.leading_site()?;
        let [cut_time, calm_time] = [(); 2].map(|()| {
            let ms = if is_random { self.rng.below(LONGEST_PHASE_MS) } else { LONGEST_PHASE_MS };
            Duration::from_millis(ms)
        });
        self.count_fault("the line between two sites is cut");
        self.network.cut_lines(cut);
        sleep(HAND_OVER_TIME).await;
        let early_leader = self.leading_site();
        sleep(SERVICE_TIME - HAND_OVER_TIME).await;
        self.engines.take_leaderless_denials();
        sleep(cut_time).await;
        let denials = self.engines.take_leaderless_denials();
        ensure!(denials == 0, "{denials} requests were denied for want of a leader");
        let (site, _) = early_leader?;
        ensure!(!["east", "west"].contains(&site), "{site} still led after {HAND_OVER_TIME:?}");
        self.network.cut_lines(BTreeSet::new());
        sleep(calm_time).await;
        let (site, last_term) = self.leading_site()?;
        ensure!(last_term <= term + 2, "one cut has changed the leader {} times", last_term - term);
        ensure!(is_random || site != "witness", "the witness keeps the lead");
        Ok(())
    }

    async fn lose_follower(&mut self) -> anyhow::Result<()> {
        if self.leading_site()?.0 == "witness" {
            sleep(Duration::from_millis(LONGEST_PHASE_MS)).await;
        }
        let leader = self.leader().context("no node leads")?;
        let follower = self.pick_node(|node| node.id != leader.id).context("no follower")?;
        self.crash(follower);
        sleep(Duration::from_millis(self.rng.below(15_000))).await;
        self.start(follower).await?;
        sleep(10 * SECOND).await;
        ensure!(self.leading_site()?.1 == leader.status.term, "a dead node has moved the leader");
        Ok(())
    }
}
