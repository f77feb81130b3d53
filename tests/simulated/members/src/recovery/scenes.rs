//! The disasters of recovery histories. Nodes 1 and 2 are at site east, and the others at west.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::Context;
use leasehold_consensus::Backup;
use leasehold_consensus::testing::{ForgedEntry, append_entries};
use leasehold_leader::recovery::RecoveryStep;
use leasehold_ledger::RecoveryMode;
use leasehold_ledger::command::{Command, OperatorOrder};
use leasehold_ledger::id::{LogPosition, NodeId};
use leasehold_ledger::time::Timings;
use leasehold_node::membership::MembershipChange;
use leasehold_node::recovery::{RestoreOptions, restore};
use tokio::time::sleep;

use super::RecoveryBug;
use super::operator::Operator;
use super::verdict::Past;
use crate::checks::marker_write;
use crate::engines::{install_by_site, install_command};
use crate::upgrades::SoftwareVersion;
use crate::world::{MembersWorld, STEP_TIMEOUT, timings};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Scene {
    /// Half of the voters are cut off, or dead.
    HalfLost,
    /// Each site has a set with an autonomy, and the link between them is cut.
    TwoSites,
    /// The link returns after one survivor was sealed, and is cut again.
    LinkFlaps,
    /// The link returns while the chosen survivor is slow to restart.
    SlowChosen,
    /// The longer of two logs is from the deposed one of two leaders in one term.
    TwoLeaders,
    /// The lost nodes have completed a change of voters that the survivor knows only as joint.
    JointMembership,
    MajorityLost,
    /// A survivor dies at some step of the recovery.
    SurvivorDies,
    /// All nodes are lost, after the timings were raised and usage was counted.
    Restore,
}

const SCENES: [Scene; 9] = [
    Scene::HalfLost,
    Scene::TwoSites,
    Scene::LinkFlaps,
    Scene::SlowChosen,
    Scene::TwoLeaders,
    Scene::JointMembership,
    Scene::MajorityLost,
    Scene::SurvivorDies,
    Scene::Restore,
];
/// The chosen survivor writes its seal, its stamp, its choice and the snapshot, and can crash before
/// and after each. The vote is written just before the snapshot.
const CRASH_POINTS: u64 = 8;
/// Time for an election, and for engines to get their units.
const SETTLING_TIME: Duration = Duration::from_secs(5);
const MAX_GROWTH_ATTEMPTS: u32 = 200;
const RAISED_TTL_MS: u64 = 40_000;

/// Any 81 seeds in a row have each scene with each crash point, and without a crash.
pub(crate) async fn run_history(world: &mut MembersWorld, seed: u64) -> anyhow::Result<()> {
    let scene_count = SCENES.len() as u64;
    let seeded_scene = SCENES[usize::try_from(seed % scene_count)?];
    let scene = world.recovery_bug().map_or(seeded_scene, scene_for);
    world.trace.record(format_args!("{scene:?}"));
    let (size, survivors): (usize, &[u64]) = match scene {
        Scene::HalfLost if world.rng.chance_percent(30) => (2, &[1]),
        Scene::JointMembership => (2, &[1]),
        Scene::MajorityLost if world.bug.is_none() && world.rng.chance_percent(50) => (5, &[1, 2]),
        Scene::MajorityLost | Scene::Restore => (3, &[1]),
        Scene::HalfLost
        | Scene::TwoSites
        | Scene::LinkFlaps
        | Scene::SlowChosen
        | Scene::TwoLeaders
        | Scene::SurvivorDies => (4, &[1, 2]),
    };
    // `Backup::from_bytes` knows only today's format levels, which are those of the older version.
    let is_older = world.rng.chance_percent(40) || scene == Scene::Restore;
    let build = if is_older { SoftwareVersion::old(None) } else { SoftwareVersion::current() };
    world.form_cluster(size, build, scene == Scene::TwoSites).await?;
    if scene == Scene::Restore {
        return world.restore_from_backup().await;
    }
    let mut operator = Operator::new(world, survivors);
    if scene == Scene::TwoLeaders {
        world.forge_two_leaders().await?;
    } else if scene == Scene::JointMembership {
        world.forge_joint_membership().await?;
    }
    let victim = world.rng.pick(survivors).and_then(|id| world.nodes.get(&id));
    victim
        .context("no survivor")?
        .directory
        .crash_at_write(seed / scene_count % (CRASH_POINTS + 1));
    world.lose_quorum(&operator, scene).await?;
    match scene {
        Scene::LinkFlaps => world.flap_link(&operator).await?,
        Scene::SlowChosen => world.delay_chosen(&mut operator).await?,
        Scene::SurvivorDies => world.lose_survivor(&mut operator).await?,
        Scene::HalfLost
        | Scene::TwoSites
        | Scene::TwoLeaders
        | Scene::JointMembership
        | Scene::MajorityLost
        | Scene::Restore => {}
    }
    let past = Past::observe(world);
    if let Some(mode) = world.remove_dead_survivor(&operator).await? {
        return world.check_recovered(&operator, mode, &past).await;
    }
    let mode = operator.recover(world).await?;
    world.count_fault(if mode == RecoveryMode::Takeover { "takeover" } else { "rebuild" });
    world.check_recovered(&operator, mode, &past).await
}

fn scene_for(bug: RecoveryBug) -> Scene {
    match bug {
        RecoveryBug::KeepsGeneration => Scene::SlowChosen,
        RecoveryBug::AnswersBeforeRaftStops => Scene::LinkFlaps,
        RecoveryBug::OrdersLogsByTerm | RecoveryBug::DropsUncommitted => Scene::TwoLeaders,
        RecoveryBug::TakeoverBelowHalf | RecoveryBug::AsksOnlySurvivors => Scene::MajorityLost,
        RecoveryBug::TakeoverIgnoresJoint => Scene::JointMembership,
        RecoveryBug::TakeoverIgnoresAutonomy | RecoveryBug::RetiresKeysEarly => Scene::TwoSites,
        RecoveryBug::ForgetsVote
        | RecoveryBug::RestoreAsksNoNode
        | RecoveryBug::OpensWhileClosed
        | RecoveryBug::WaitsByOldTimings
        | RecoveryBug::NumbersNotRaised
        | RecoveryBug::RebuildKeepsSeries => Scene::Restore,
    }
}

impl MembersWorld {
    /// Forms a cluster with running engines.
    pub(super) async fn form_cluster(
        &mut self,
        size: usize,
        build: SoftwareVersion,
        has_set_per_site: bool,
    ) -> anyhow::Result<()> {
        self.fixed_build = Some(build);
        self.sites = &["east", "east", "west"];
        self.network.stop_faults();
        self.found(if has_set_per_site { install_by_site } else { install_command }).await?;
        self.grow_to(size).await?;
        self.network.resume_faults();
        sleep(SETTLING_TIME + Duration::from_millis(self.rng.below(3_000))).await;
        Ok(())
    }

    pub(super) async fn grow_to(&mut self, size: usize) -> anyhow::Result<()> {
        for _ in 0..MAX_GROWTH_ATTEMPTS {
            let Some(leader) = self.leader() else {
                sleep(STEP_TIMEOUT).await;
                continue;
            };
            if leader.status.voters.len() >= size && !leader.status.is_joint {
                return Ok(());
            }
            let newest = self.nodes.keys().next_back().copied().unwrap_or_default();
            if leader.status.voters.contains_key(&NodeId(newest))
                && leader.status.voters.len() < size
            {
                self.add_node().await?;
            }
            let newest = self.nodes.keys().next_back().copied().unwrap_or_default();
            self.join(newest)?;
            sleep(STEP_TIMEOUT / 2).await;
        }
        anyhow::bail!("a cluster of {size} does not form")
    }

    /// Cuts the survivors off while writes are in flight. The other nodes may also die. Survivors of
    /// the older version are then upgraded.
    async fn lose_quorum(&mut self, operator: &Operator, scene: Scene) -> anyhow::Result<()> {
        for _ in 0..3 {
            self.write();
            sleep(Duration::from_millis(self.rng.below(60))).await;
        }
        self.cut_link(operator);
        let may_die = matches!(scene, Scene::HalfLost | Scene::MajorityLost | Scene::SurvivorDies);
        let do_others_die = may_die && self.bug.is_none() && self.rng.chance_percent(50);
        for id in self.nodes.keys().copied().collect::<Vec<_>>() {
            let is_survivor = operator.survivors.contains(&NodeId(id));
            let node = self.nodes.get_mut(&id).context("the node is unknown")?;
            if is_survivor && node.build != SoftwareVersion::current() {
                node.build = SoftwareVersion::current();
                self.crash(id);
            } else if !is_survivor && do_others_die {
                self.crash(id);
            }
        }
        Ok(())
    }

    fn cut_link(&self, operator: &Operator) {
        let others =
            self.nodes.values().filter(|node| !operator.survivors.contains(&NodeId(node.id)));
        let processes = others.filter_map(|node| node.process.as_ref());
        self.network.partition(processes.map(|process| process.number).collect());
    }

    /// Heals the link, and writes to the old cluster, if it finds a quorum.
    async fn heal_and_write(&mut self, operator: &Operator) -> anyhow::Result<()> {
        self.network.partition(BTreeSet::new());
        operator.supervise(self, sleep(SETTLING_TIME)).await?;
        self.write();
        operator.supervise(self, sleep(STEP_TIMEOUT)).await
    }

    async fn flap_link(&mut self, operator: &Operator) -> anyhow::Result<()> {
        operator.perform_step_at(self, |node| node.0 == 1).await?;
        self.heal_and_write(operator).await?;
        self.cut_link(operator);
        Ok(())
    }

    async fn delay_chosen(&mut self, operator: &mut Operator) -> anyhow::Result<()> {
        loop {
            let plan = operator.perform_step_at(self, |_| true).await?;
            if !matches!(plan.step, RecoveryStep::Seal { .. }) {
                operator.slow_node = Some(plan.chosen);
                break;
            }
        }
        self.heal_and_write(operator).await?;
        operator.slow_node = None;
        Ok(())
    }

    async fn lose_survivor(&mut self, operator: &mut Operator) -> anyhow::Result<()> {
        for _ in 0..=self.rng.below(4) {
            let reached = 1 + self.rng.below(2);
            operator.perform_step_at(self, |node| node.0 == reached).await?;
        }
        let dead = 1 + self.rng.below(2);
        self.count_fault("a survivor dies during the recovery");
        self.crash(dead);
        operator.survivors.remove(&NodeId(dead));
        operator.supervise(self, sleep(SETTLING_TIME)).await
    }

    /// If the last survivor was chosen and leads, the takeover has succeeded. The command then
    /// advises to remove the dead survivor as usual.
    async fn remove_dead_survivor(
        &mut self,
        operator: &Operator,
    ) -> anyhow::Result<Option<RecoveryMode>> {
        let mut survivors = operator.survivors.iter().filter_map(|id| self.nodes.get(&id.0));
        let (Some(last), None) = (survivors.next(), survivors.next()) else { return Ok(None) };
        let Some(process) = last.process.as_ref().filter(|_| last.directory.is_resumed()) else {
            return Ok(None);
        };
        let member = process.member.clone();
        let status = member.consensus.status();
        if !status.voters.keys().eq(&operator.survivors) {
            return Ok(None);
        }
        for dead in status.learners.into_keys() {
            member
                .membership
                .change(dead, MembershipChange::Remove, OperatorOrder::default())
                .await?;
        }
        Ok(Some(RecoveryMode::Takeover))
    }

    /// Stops all nodes, and gives each the newest log. Returns where a new term's entries begin.
    fn stop_with_equal_logs(&mut self) -> anyhow::Result<LogPosition> {
        self.nodes.keys().copied().collect::<Vec<_>>().into_iter().for_each(|id| self.crash(id));
        let mut ends = Vec::new();
        for node in self.nodes.values() {
            ends.push((node.read_log_end()?, node.directory.disk.clone()));
        }
        let term = ends.iter().map(|(end, _)| end.term).max().unwrap_or(0) + 1;
        let (end, disk) = ends.iter().max_by_key(|(end, _)| end.last_entry).context("no node")?;
        self.nodes.values_mut().for_each(|node| node.directory.disk = disk.crash());
        Ok(LogPosition { term, leader: 0, index: end.last_entry.index + 1 })
    }

    /// Node 1 was elected and cut off at once. Node 2 was elected in the same term, and has
    /// committed a write that no follower knows to be committed.
    async fn forge_two_leaders(&mut self) -> anyhow::Result<()> {
        let first = self.stop_with_equal_logs()?;
        self.last_write += 1;
        let write = [ForgedEntry::Commands(marker_write(self.last_write))];
        let unreplicated = vec![ForgedEntry::Commands(Vec::new()); 30];
        for node in self.nodes.values() {
            let (leader, entries) =
                if node.id == 1 { (1, &unreplicated[..]) } else { (2, &write[..]) };
            append_entries(&node.directory.disk.open(), LogPosition { leader, ..first }, entries)
                .await?;
        }
        self.acknowledged.add(self.last_write);
        Ok(())
    }

    /// Node 2 has made node 3 a voter. Node 1 has only the joint membership, and is cut off.
    async fn forge_joint_membership(&mut self) -> anyhow::Result<()> {
        let joiner = self.add_node().await?;
        let first = LogPosition { leader: 2, ..self.stop_with_equal_logs()? };
        let mut members = BTreeMap::new();
        for node in self.nodes.values() {
            members.insert(NodeId(node.id), node.peer()?);
        }
        let peer = members.get(&NodeId(joiner)).cloned().context("the joiner is unknown")?;
        let admit = Command::Admit { node: NodeId(joiner), site: peer.site, name: peer.name };
        let with_voters = |voters: &[&[u64]]| ForgedEntry::Members {
            voters: voters.iter().map(|set| set.iter().copied().collect()).collect(),
            members: members.clone(),
        };
        let entries = [
            ForgedEntry::Commands(vec![admit]),
            with_voters(&[&[1, 2]]),
            with_voters(&[&[1, 2], &[1, 2, 3]]),
            with_voters(&[&[1, 2, 3]]),
        ];
        let member = self.nodes.get(&1).context("node 1 is unknown")?.directory.membership_state();
        for node in self.nodes.values() {
            node.directory.set_membership_state(member);
            let count = if node.id == 1 { entries.len() - 1 } else { entries.len() };
            append_entries(&node.directory.disk.open(), first, &entries[..count]).await?;
        }
        self.start(2).await?;
        self.start(joiner).await
    }

    async fn restore_from_backup(&mut self) -> anyhow::Result<()> {
        self.network.stop_faults();
        sleep(STEP_TIMEOUT).await;
        let consensus = self.leader().context("no node leads")?.member.consensus;
        let saved = consensus.capture_backup(0).context("the leader has no ledger")?.to_bytes()?;
        let backup = Backup::from_bytes(&saved)?;
        let raised = Timings { checkout_ttl_ms: RAISED_TTL_MS, ..timings() };
        let changes =
            vec![Command::SetTimings { after: 0, timings: raised }, Past::usage(&backup.ledger)];
        consensus.propose(changes, STEP_TIMEOUT).await?;
        // The restart gives out new numbers.
        self.crash(2);
        self.start(2).await?;
        sleep(3 * SETTLING_TIME).await;
        let past = Past { term: backup.header.term, ..Past::observe(self) };
        self.nodes.keys().copied().collect::<Vec<_>>().into_iter().for_each(|id| self.crash(id));
        // The old disks are gone.
        self.nodes.clear();

        self.fixed_build = Some(SoftwareVersion::current());
        let id = self.add_node().await?;
        self.crash(id);
        let bug = self.recovery_bug();
        let longest_checkout_ms =
            if bug == Some(RecoveryBug::WaitsByOldTimings) { 0 } else { RAISED_TTL_MS };
        let crash_point = self.rng.below(5);
        self.nodes
            .get(&id)
            .context("the new node is unknown")?
            .directory
            .crash_at_write(crash_point);
        // A restore that has crashed is repeated. After its last write, that is refused.
        for _ in 0..2 {
            let process = self.next_process();
            let node = self.nodes.get_mut(&id).context("the new node is unknown")?;
            let order = OperatorOrder::default();
            let options = RestoreOptions {
                peer: node.peer()?,
                longest_checkout_ms,
                is_rehearsal: false,
                order,
                wall_ms: self.network.wall_origin().elapsed().as_millis().try_into()?,
            };
            let (mut metadata, stores) =
                node.directory.open_for_recovery(NodeId(id), process, &self.network);
            let restored = restore(backup.clone(), &mut metadata, &stores, options).await;
            self.trace.record(format_args!("restore: {restored:?}"));
            node.directory = node.directory.crash();
        }
        let node = self.nodes.get(&id).context("the new node is unknown")?;
        if let Some(bug) = bug {
            bug.undo_part_of_restore(
                &node.directory.disk.open(),
                node.read_log_end()?,
                &backup.ledger,
            )
            .await?;
        }
        self.count_fault("backup restored");
        let mut operator = Operator::new(self, &[id]);
        operator.supervise(self, sleep(STEP_TIMEOUT)).await?;
        self.follow_generation_of(NodeId(id))?;
        self.grow_to(3).await?;
        operator.survivors.extend(self.nodes.keys().copied().map(NodeId));
        self.check_recovered(&operator, RecoveryMode::Rebuild { longest_checkout_ms }, &past).await
    }
}
