//! The demo's fault injection schedule, and the loop that runs it.
//!
//! Simulated speech engines make phone calls, and check out *units* (licenses) for each. Meanwhile,
//! the timeline orders more units, kills and restarts a follower, and then kills and restarts the
//! leader. Twice a second it polls the nodes and updates the screen. It also starts probes that
//! time a *draw*, in which a node gets units from the leader. Each site has one node, so a node and
//! its site have the same index.
//!
//! Afterwards it waits until no unit is *frozen*: when a node's lease ends, its units are held back
//! until every checkout that might use them has expired.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use leasehold_clock::Clock;
use leasehold_display::EventType::{
    self, SetActivated, SetDraining, SetStandingBy, SiteDown, SiteUp, UnitsThawed,
};
use leasehold_wire::v1;
use serde::Serialize;
use tokio::time::MissedTickBehavior;

use super::SITES;
use super::backup_activity::Relief;
use super::cluster::Cluster;
use super::draws::{self, DrawProbes};
use super::engines::Engines;
use super::licenses::{BACKUP_SET_NAME, LATER_ORDER, later_order_argument};
use super::observer::{
    ClusterObservation, ClusterObserver, MovedCalls, node_id_at, own_node_status,
};
use super::screen::{Frame, Role, Screen, SiteRow};

/// A node that was killed and started again. Times are on the clock that all engines share.
#[derive(Clone, Debug, Serialize)]
pub struct NodeOutage {
    pub node: String,
    /// The index of the node's site.
    pub site: usize,
    pub was_leader: bool,
    pub killed_ms: u64,
    /// `u64::MAX` until the node is started.
    pub started_ms: u64,
    /// Phone calls that ran when the node was killed, of the engines at all sites.
    pub calls_running: usize,
    /// How many of these calls belong to engines at the node's own site.
    pub calls_at_its_site: usize,
    /// Units in checkouts at this node when it was killed.
    pub units_in_use: u64,
    /// Units in checkouts at the other nodes when it was killed.
    pub units_in_use_elsewhere: u64,
    /// The highest number of units in checkouts at the other nodes, from this kill until the next
    /// kill or the end of the timeline.
    pub most_in_use_elsewhere: u64,
}

impl NodeOutage {
    /// Returns how long the node was down.
    pub(super) fn downtime_ms(&self) -> u64 {
        self.started_ms.saturating_sub(self.killed_ms)
    }
}

/// A cluster with engines, and what has happened so far.
pub(super) struct DemoTimeline<'a> {
    pub(super) cluster: &'a mut Cluster,
    pub(super) engines: &'a Engines,
    pub(super) draw_probes: &'a mut DrawProbes,
    pub(super) screen: &'a mut Screen,
    pub(super) entitled: BTreeMap<String, u64>,
    observer: ClusterObserver,
    outages: Vec<NodeOutage>,
    /// When the backup set was active. The type `Relief` records that.
    backup_activity: Relief,
    most_backup_units_in_use: u64,
    later_order_at_ms: u64,
    started_at: Instant,
    /// The index of the leader that the screen has named last.
    leader: Option<usize>,
    /// When the next draw is due, counted from `started_at`.
    next_draw: Duration,
}

/// What the summary needs from the timeline.
#[derive(Debug)]
pub(super) struct TimelineResults {
    pub(super) outages: Vec<NodeOutage>,
    /// How many running phone calls moved their checkout to another node.
    pub(super) moved: MovedCalls,
    pub(super) backup_activity: Relief,
    pub(super) most_backup_units_in_use: u64,
    pub(super) later_order_at_ms: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum TimelineAction {
    /// The vendor sells more units while calls run.
    PlaceLaterOrder,
    KillFollower,
    KillLeader,
    /// Starts the node that was killed last.
    RestartKilledNode,
}

/// An action and when it is due, counted from the start of the phone calls.
type ScheduledTimelineAction = (Duration, TimelineAction);

/// The time between two steps of the timeline. Each step redraws the table and performs an action
/// that is due.
const TICK_INTERVAL: Duration = Duration::from_millis(500);
/// How long the follower stays down. This is longer than its lease of 10 s, so that its units move
/// to other nodes.
const FOLLOWER_DOWNTIME: Duration = Duration::from_secs(20);
/// How long the killed leader stays down. It runs again before its lease ends.
const LEADER_DOWNTIME: Duration = Duration::from_secs(4);

/// A backup set drains when its site has been up for 30 s. Calls that still ran then would move to production
/// units, and the demo would have to wait another 30 s for the units that they leave.
const HANG_UP_AFTER_RESTART_MS: u64 = 29_000;
/// The events that the screen shows without `--details`.
const STORY_EVENTS: [EventType; 6] =
    [SiteDown, SiteUp, SetActivated, SetDraining, SetStandingBy, UnitsThawed];

/// Returns the times at which the follower and the leader are killed. The follower runs again
/// before the leader is killed.
pub(super) fn kill_times(traffic_duration: Duration) -> [Duration; 2] {
    [traffic_duration / 4, traffic_duration * 3 / 4]
}

/// Returns the actions in their order. In a short demo, the killed nodes stay down for a shorter
/// time, so that each runs again before the next action.
fn schedule_actions(traffic_duration: Duration) -> Vec<ScheduledTimelineAction> {
    let [follower_kill_at, leader_kill_at] = kill_times(traffic_duration);
    let follower_downtime = FOLLOWER_DOWNTIME.min((leader_kill_at - follower_kill_at) * 4 / 5);
    vec![
        (follower_kill_at / 2, TimelineAction::PlaceLaterOrder),
        (follower_kill_at, TimelineAction::KillFollower),
        (follower_kill_at + follower_downtime, TimelineAction::RestartKilledNode),
        (leader_kill_at, TimelineAction::KillLeader),
        (
            leader_kill_at + LEADER_DOWNTIME.min(traffic_duration / 8),
            TimelineAction::RestartKilledNode,
        ),
    ]
}

/// Returns about how long the phone calls and the end of the demo take.
pub(super) fn estimated_duration(traffic_duration: Duration) -> Duration {
    let last_start =
        schedule_actions(traffic_duration).last().map_or(traffic_duration, |(at, _)| *at);
    traffic_duration.max(last_start + UNFREEZE_DELAY)
}

/// Time from the restart of a killed node until it has a new lease and the units under its old
/// lease are unfrozen. This is a checkout's lifetime (30 s), plus clock error and a margin.
const UNFREEZE_DELAY: Duration = Duration::from_secs(33);

/// The promised limit: every unit that no engine uses can be checked out again within a node lease
/// (10 s), a checkout's lifetime (30 s) and 2 s after the last fault.
pub(super) const MAX_RECOVERY_MS: u64 = 42_000;

impl<'a> DemoTimeline<'a> {
    pub(super) fn new(
        cluster: &'a mut Cluster,
        engines: &'a Engines,
        draw_probes: &'a mut DrawProbes,
        screen: &'a mut Screen,
        entitled: BTreeMap<String, u64>,
    ) -> Self {
        Self {
            cluster,
            engines,
            draw_probes,
            screen,
            entitled,
            observer: ClusterObserver::default(),
            outages: Vec::new(),
            backup_activity: Relief::default(),
            most_backup_units_in_use: 0,
            later_order_at_ms: 0,
            started_at: Instant::now(),
            leader: None,
            next_draw: draws::PROBE_INTERVAL / 2,
        }
    }

    /// Starts the clock of the timeline. Earlier events are skipped, because the screen has shown
    /// how the cluster was formed.
    pub(super) async fn begin(&mut self) {
        let observation = self.observer.poll(self.cluster).await;
        self.leader = observation.leader();
        self.started_at = Instant::now();
    }

    /// Performs the timeline while the engines make their calls.
    pub(super) async fn run_timeline(&mut self, traffic_duration: Duration) -> anyhow::Result<()> {
        let mut schedule = schedule_actions(traffic_duration).into_iter().peekable();
        let mut ticks = tokio::time::interval(TICK_INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
        while self.started_at.elapsed() < traffic_duration {
            ticks.tick().await;
            let observation = self.observe().await?;
            // Only the restart of a killed node may happen while a node is not healthy.
            let is_due = |(at, action): &ScheduledTimelineAction| {
                *at <= self.started_at.elapsed()
                    && (*action == TimelineAction::RestartKilledNode || observation.is_healthy())
            };
            if let Some((_, action)) = schedule.next_if(is_due) {
                self.perform(action, &observation).await?;
            }
            self.measure_draws(&observation);
        }
        anyhow::ensure!(
            schedule.peek().is_none(),
            "not all nodes were healthy when the next node was due to be killed"
        );
        Ok(())
    }

    /// Lets the calls go on while the demo has to wait for frozen units anyway.
    pub(super) async fn continue_while_frozen(&mut self) -> anyhow::Result<()> {
        let restarted_ms = self.outages.first().map_or(0, |outage| outage.started_ms);
        let mut ticks = tokio::time::interval(TICK_INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
        while Clock::Steady.now() < restarted_ms.saturating_add(HANG_UP_AFTER_RESTART_MS) {
            ticks.tick().await;
            if self.observe().await?.frozen_units() == Some(0) {
                break;
            }
        }
        Ok(())
    }

    /// Keeps observing while the engines end their calls, until no unit is frozen and the backup
    /// set is on standby. Gives up after [`MAX_RECOVERY_MS`].
    pub(super) async fn wait_until_settled(&mut self) -> anyhow::Result<()> {
        self.print_message(
            "the calls end; once the killed nodes' units are back, a check takes every license",
        )?;
        let started_ms = self.outages.iter().map(|outage| outage.started_ms).max().unwrap_or(0);
        let mut is_stood_down = false;
        let hung_up_ms = Clock::Steady.now();
        let mut ticks = tokio::time::interval(TICK_INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
        // Frozen units count from the last restart, and those of the backup set from the last call.
        let since_ms = |is_backup_in_use| if is_backup_in_use { hung_up_ms } else { started_ms };
        while Clock::Steady.now() < since_ms(self.backup_activity.is_in_use()) + MAX_RECOVERY_MS {
            ticks.tick().await;
            if self.observe().await?.frozen_units() != Some(0) {
                continue;
            }
            if !self.backup_activity.is_in_use() {
                break;
            }
            if !std::mem::replace(&mut is_stood_down, true) {
                self.print_message(
                    "leasehold failover stand-down: this spares the 30 s until the outage ends",
                )?;
                self.cluster
                    .command(0, &["failover", "stand-down", BACKUP_SET_NAME, "--reason", "demo"])
                    .await?;
            }
        }
        Ok(())
    }

    pub(super) fn into_results(self) -> TimelineResults {
        let moved = self.observer.moved();
        TimelineResults {
            outages: self.outages,
            moved,
            backup_activity: self.backup_activity,
            most_backup_units_in_use: self.most_backup_units_in_use,
            later_order_at_ms: self.later_order_at_ms,
        }
    }

    async fn perform(
        &mut self,
        action: TimelineAction,
        observation: &ClusterObservation,
    ) -> anyhow::Result<()> {
        match action {
            TimelineAction::PlaceLaterOrder => self.place_later_order().await,
            TimelineAction::KillFollower => {
                let follower = usize::from(observation.leader() == Some(0));
                self.kill(follower, observation).await
            }
            TimelineAction::KillLeader => {
                // Also stop the vendor's server (the License Node), to show that a failover works
                // without it.
                self.cluster.vendor.kill();
                self.print_message("the License Node is stopped: running nodes don't need it")?;
                self.kill(observation.leader().unwrap_or(0), observation).await
            }
            TimelineAction::RestartKilledNode => self.restart_killed_node(),
        }
    }

    /// Places another order at the vendor, and has the cluster fetch its new licenses.
    async fn place_later_order(&mut self) -> anyhow::Result<()> {
        let (feature, units) = LATER_ORDER;
        self.later_order_at_ms = Clock::Steady.now();
        self.cluster.vendor.order_units("a later order", &later_order_argument())?;
        // Any node accepts this command.
        let node_index = 1;
        self.cluster.command(node_index, &["cloud", "sync"]).await?;
        self.print_message(&format!(
            "leasehold cloud sync: the cluster gets {units} more units of {feature} from the vendor"
        ))
    }

    /// Kills a node, and records the load at that moment for the summary.
    async fn kill(&mut self, index: usize, observation: &ClusterObservation) -> anyhow::Result<()> {
        let calls_running = self.engines.running();
        let calls_at_its_site = self.engines.running_at(SITES[index]);
        let killed_ms = Clock::Steady.now();
        self.cluster.kill(index)?;
        // Another node must draw units right after the kill, so that the summary can say how long
        // that takes.
        let survivor = (index + 1) % self.cluster.nodes().len();
        let at_a_kill = true;
        self.draw_probes.start_probe(survivor, at_a_kill);
        let node = self.cluster.nodes()[index].name.clone();
        let was_leader = observation.leader() == Some(index);
        let role = if was_leader { ", the leader," } else { "" };
        self.print_message(&format!(
            "{node}{role} is killed (SIGKILL) while its site has {calls_at_its_site} of the {calls_running} running calls"
        ))?;
        let units_in_use_elsewhere = observation.in_use_elsewhere(index);
        self.outages.push(NodeOutage {
            node,
            site: index,
            was_leader,
            killed_ms,
            started_ms: u64::MAX,
            calls_running,
            calls_at_its_site,
            units_in_use: observation.in_use_at(index),
            units_in_use_elsewhere,
            most_in_use_elsewhere: units_in_use_elsewhere,
        });
        Ok(())
    }

    fn restart_killed_node(&mut self) -> anyhow::Result<()> {
        let Some(outage) = self.outages.last_mut() else { return Ok(()) };
        outage.started_ms = Clock::Steady.now();
        let index = outage.site;
        let text = format!(
            "{} is started again; {} calls of its site run at other sites",
            outage.node,
            self.engines.running_at(SITES[index])
        );
        self.cluster.start(index)?;
        self.print_message(&text)
    }

    /// Observes the nodes and shows them on the screen. The demo fails if a node that was not
    /// killed has ended.
    async fn observe(&mut self) -> anyhow::Result<ClusterObservation> {
        for index in 0..self.cluster.nodes().len() {
            if self.cluster.process_id(index).is_some() {
                self.cluster.still_runs(index)?;
            }
        }
        let observation = self.observer.poll(self.cluster).await;
        if let Some(outage) = self.outages.last_mut() {
            let elsewhere = observation.in_use_elsewhere(outage.site);
            outage.most_in_use_elsewhere = outage.most_in_use_elsewhere.max(elsewhere);
        }
        self.backup_activity.record(&observation, Clock::Steady.now());
        let pools = observation.newest_status().into_iter().flat_map(|status| &status.pools);
        let in_use = pools.filter(|pool| pool.set == BACKUP_SET_NAME).map(|pool| pool.in_use).sum();
        self.most_backup_units_in_use = self.most_backup_units_in_use.max(in_use);
        self.print_events(&observation)?;
        self.update_screen(&observation)?;
        Ok(observation)
    }

    /// Prints the cluster's new events, and a change of leader.
    fn print_events(&mut self, observation: &ClusterObservation) -> anyhow::Result<()> {
        for event in &observation.events {
            if self.screen.shows_details() || EventType::includes(&STORY_EVENTS, event) {
                self.print_message(&event.text)?;
            }
        }
        let leader = observation.leader();
        if let Some(index) = leader
            && leader != self.leader
        {
            self.print_message(&format!("{} is the new leader", self.cluster.nodes()[index].name))?;
            self.leader = leader;
        }
        Ok(())
    }

    fn print_message(&mut self, text: &str) -> anyhow::Result<()> {
        self.screen.note(&format!("{:>4} s  {text}", self.started_at.elapsed().as_secs()))?;
        Ok(())
    }

    /// Every 8 s, starts a checkout for which the node must fetch units from the leader. All sites
    /// except the leader's take turns.
    fn measure_draws(&mut self, observation: &ClusterObservation) {
        if self.started_at.elapsed() < self.next_draw || !observation.is_healthy() {
            return;
        }
        let sites = self.cluster.nodes().len();
        let probe_number =
            usize::try_from(self.next_draw.as_secs() / draws::PROBE_INTERVAL.as_secs())
                .unwrap_or(0);
        let follower_sites =
            (0..sites).filter(|site| observation.leader() != Some(*site)).collect::<Vec<_>>();
        let at_a_kill = false;
        self.draw_probes
            .start_probe(follower_sites[probe_number % follower_sites.len()], at_a_kill);
        self.next_draw += draws::PROBE_INTERVAL;
    }

    fn update_screen(&mut self, observation: &ClusterObservation) -> anyhow::Result<()> {
        let counts = self.engines.group.counts();
        let sites = (0..self.cluster.nodes().len())
            .map(|index| self.site_row(index, observation))
            .collect();
        self.screen.draw(&Frame {
            elapsed: self.started_at.elapsed(),
            running: self.engines.running(),
            ended: counts.ended,
            denied: counts.all_denied(),
            lost: counts.lost,
            sites,
            entitled: &self.entitled,
            // `record` is the engines' own log of the units that they hold.
            in_use: &self.engines.group.use_log().units_in_use(Clock::Steady.now()),
            denied_by_feature: &counts.denied_by_feature,
            status: observation.newest_status(),
        })?;
        Ok(())
    }

    fn site_row(&self, index: usize, observation: &ClusterObservation) -> SiteRow {
        let layout = &self.cluster.nodes()[index];
        let status_response = observation.statuses[index].as_ref();
        let own_status = status_response.and_then(own_node_status);
        // The node as the most up-to-date node sees it. This is also known while the node is down.
        let cluster_view = observation
            .newest_status()
            .and_then(|status| status.nodes.iter().find(|node| node.node_id == node_id_at(index)));
        let has_lease = own_status.is_some_and(|node| node.lease() == v1::LeaseState::Live);
        let role = match status_response {
            _ if self.cluster.process_id(index).is_none() => Role::Down,
            None => Role::Silent,
            Some(_) if observation.leader() == Some(index) => Role::Leader,
            Some(status) if status.leader.is_some() && has_lease => Role::Follower,
            Some(_) => Role::NotReady,
        };
        SiteRow {
            site: layout.site.clone(),
            node: layout.name.clone(),
            role,
            calls: self.engines.running_at(SITES[index]),
            checkouts: own_status.and_then(|node| node.checkouts),
            // "Lent" units are allocated to the node, whether or not they are in use.
            lent: cluster_view.map_or(0, |node| node.units_lent),
            in_use: own_status.and_then(|node| node.units_in_use),
            frozen: cluster_view.map_or(0, |node| node.units_frozen),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_killed_node_is_started_again_before_the_next_one_is_killed() {
        for seconds in [30, 50, 75, 600] {
            let traffic_duration = Duration::from_secs(seconds);
            let schedule = schedule_actions(traffic_duration);
            let times: Vec<Duration> = schedule.iter().map(|(at, _)| *at).collect();
            // The last action, the leader's restart, happens while engines still make calls.
            assert!(times.is_sorted() && times[4] < traffic_duration, "{times:?}");
            // From the follower's restart until the leader is killed.
            assert!(times[3] - times[2] >= Duration::from_secs(2), "{times:?}");
        }
    }
}
