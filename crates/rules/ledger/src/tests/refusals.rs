//! Table-driven tests of each reason for which the ledger refuses input.
//!
//! * [`command_rows`] pairs commands with the exact refusal that they get from
//!   [`ledger_for_commands`].
//! * [`action_rows`] does the same for *actions*, the steps by which a node draws, returns or moves
//!   license units. They run against [`ledger_for_actions`].
//!
//! The tests check that a refused command changes nothing but the ledger's version and digest, and
//! that no kind of refusal is missing from the tables.

use std::collections::BTreeSet;

use leasehold_types::entitlement::{Entitlement, SigningKey};
use leasehold_types::limits::{
    ACTIONS_PER_OPERATION_MAX, LINES_PER_RECEIPT_MAX, POOLS_MAX, PREDECESSORS_MAX, TRUSTED_KEYS_MAX,
};

use crate::cloud::command::{CloudCommand, CloudRefusal};
use crate::command::{
    ActionOutcome, ActionRefusal, AllocationAction, Command, CommandOutcome, CommandRefusal,
    Heartbeat, MemberChange,
};
use crate::id::{AllocationId, ClusterId, Epoch, NodeId, PoolId, ProcessId, SetName, SiteName};
use crate::testing::fixture::*;
use crate::time::Timings;
use crate::units::Units;
use crate::usage::Segment;
use crate::{Ledger, Level, Placement, PlacementError, Pool};

#[test]
fn before_bootstrap_every_other_command_is_refused() {
    let commands = [
        admit(1, "east"),
        install(1, vec![production_set("all", &[("cpa", 1)])]),
        open(1, 1, Epoch(0)),
        heartbeat(1, Epoch(1), 1),
        operate(1, Epoch(1), 1, &[]),
        Command::Freeze { node: NodeId(1), epoch: Epoch(1), seq: 0, silent_ms: 0 },
        Command::Unfreeze { allocations: vec![AllocationId(1)] },
        remove(NodeId(1)),
        as_order(remove(NodeId(1))),
        Command::SetDay { day: date("2026-11-25") },
    ];
    for command in commands {
        assert_refused(&Ledger::default(), &command, &CommandRefusal::NotBootstrapped);
    }
}

#[test]
fn each_refusal_of_a_command_changes_nothing() {
    let rows = command_rows();
    let ledger = ledger_for_commands();
    // These refusals have no row, but tests of their own: the first two in this file, `Skipped` in
    // `events`, and the last two in `failover`.
    let mut seen: BTreeSet<&str> = BTreeSet::from([
        "NotBootstrapped",
        "TooManyPools",
        "Skipped",
        "SiteDrained",
        "SiteNotDrained",
    ]);
    for (command, refusal) in &rows {
        assert_refused(&ledger, command, refusal);
        seen.insert(refusal_name(refusal));
    }
    assert_eq!(
        seen.len(),
        REFUSAL_COUNT,
        "each refusal needs a row, but only these have one: {seen:?}"
    );
}

/// If each entitlement named new sets while units of the old ones are still allocated, the pools
/// would fill the memory.
#[test]
fn an_entitlement_that_would_make_too_many_pools_is_refused() {
    let mut ledger = ledger_for_commands();
    let first = ledger.pools[&FIRST_POOL].clone();
    for number in ledger.pools.len()..POOLS_MAX {
        let mut pool = Pool { reserve: 0, ..first.clone() };
        pool.spec.entitled = Units::ZERO;
        pool.spec.set = format!("old-{number}").parse().unwrap();
        ledger.pools.add(pool);
    }
    let existing_set = production_set("all", &[("cpa", 9)]);
    let with_new_set = install(5, vec![existing_set.clone(), production_set("new", &[("cpa", 1)])]);
    assert_refused(&ledger, &with_new_set, &CommandRefusal::TooManyPools { max: POOLS_MAX });
    assert_eq!(
        ledger.apply(&install(5, vec![existing_set])),
        CommandOutcome::Installed { serial: 5 }
    );
}

#[test]
fn each_wrong_entitlement_is_refused_with_its_reason() {
    let ledger = ledger_for_commands();
    let untrusted_key = SigningKey::from_bytes(&[8; 32]);
    let valid = || entitlement(5, vec![production_set("all", &[("cpa", 1)])]);
    let for_other_cluster = Entitlement { cluster: ClusterId([0x22; 16]), ..valid() };
    let old = entitlement(3, vec![production_set("all", &[("cpa", 1)])]);
    let other_of_same_serial = entitlement(4, vec![production_set("all", &[("cpa", 1)])]);
    let without_features = entitlement(5, vec![production_set("all", &[])]);
    let rows = [
        (b"garbage".to_vec(), "not an entitlement"),
        (valid().sign(&untrusted_key), "signed with unknown key"),
        (for_other_cluster.sign(&vendor_key()), "cluster is 2222"),
        (old.sign(&vendor_key()), "serial 3 is not above 4"),
        (other_of_same_serial.sign(&vendor_key()), "serial 4 is not above 4"),
        (without_features.sign(&vendor_key()), "features is empty"),
    ];
    for (envelope, expected) in rows {
        let mut after = ledger.clone();
        let outcome = after.apply(&Command::install_entitlement(envelope));
        let CommandOutcome::Refused(CommandRefusal::Entitlement { reason }) = outcome else {
            panic!("{expected}: {outcome:?}");
        };
        assert!(reason.contains(expected), "{expected}: {reason}");
        assert_unchanged(&ledger, after, expected);
    }
}

#[test]
fn a_heartbeat_of_an_ended_or_unknown_lease_renews_nothing() {
    let mut ledger = ledger_for_commands();
    let dead = Epoch(1);
    let live = newest_epoch(&ledger, 1);
    let heartbeats = [(1, live, 9), (1, dead, 9), (2, live, 9), (3, live, 9), (77, live, 9)].map(
        |(node, epoch, seq)| Heartbeat {
            node: NodeId(node),
            epoch,
            seq,
            view_version: 0,
            applied: None,
        },
    );
    let outcome = ledger.apply(&Command::Heartbeat {
        heartbeats: heartbeats.to_vec(),
        wall_ms: 5,
        elapsed_ms: 0,
    });
    assert_eq!(outcome, CommandOutcome::LeasesRenewed(vec![true, false, false, false, false]));
    assert_eq!(ledger.node(NodeId(2)).unwrap().lease.as_ref().unwrap().seq, 1);
}

#[test]
fn each_refusal_of_an_action_changes_nothing() {
    let ledger = ledger_for_actions();
    let mut seen = BTreeSet::new();
    for (case, action, refusal) in action_rows() {
        let mut after = ledger.clone();
        let outcome = apply_next_operation(&mut after, 1, &[action]);
        let expected = CommandOutcome::Operated(vec![ActionOutcome::Refused(refusal)]);
        assert_eq!(outcome, expected, "{case}");
        // An operation is answered and counted, though its only action was refused.
        let lease = after.nodes.get_mut(&NodeId(1)).unwrap().lease.as_mut().unwrap();
        let before = ledger.node(NodeId(1)).unwrap().lease.as_ref().unwrap();
        assert_eq!(lease.operation, before.operation + 1);
        lease.operation = before.operation;
        lease.operation_outcomes.clone_from(&before.operation_outcomes);
        assert_unchanged(&ledger, after, case);
        seen.insert(action_refusal_name(refusal));
    }
    assert_eq!(seen.len(), ACTION_REFUSAL_COUNT, "refusals with a row: {seen:?}");
}

#[test]
fn a_refused_action_does_not_stop_the_actions_after_it() {
    let mut ledger = ledger_for_actions();
    let outcome = apply_next_operation(&mut ledger, 1, &[draw(PoolId(99), 1), draw(FIRST_POOL, 1)]);
    let refused = ActionOutcome::Refused(ActionRefusal::UnknownPool);
    assert_eq!(
        outcome,
        CommandOutcome::Operated(vec![refused, ActionOutcome::Drawn { units: Units::from(1) }])
    );
}

#[test]
fn a_reclaim_or_hand_over_with_one_invalid_line_moves_no_line() {
    let ledger = ledger_for_actions();
    let own = own_first();
    let frozen = frozen_first();
    for action in [
        reclaim(1, &[(frozen, 2), (AllocationId(999), 1)]),
        reclaim(1, &[(frozen, 2), (frozen_second(), 99)]),
        hand_over(1, 2, &[(own, 1), (frozen, 1)]),
        hand_over(1, 2, &[(own, 1), (own_second(), 99)]),
    ] {
        let mut after = ledger.clone();
        apply_next_operation(&mut after, 1, std::slice::from_ref(&action));
        assert_eq!(after.all_pool_totals(), ledger.all_pool_totals(), "{action:?}");
        let allocations = |ledger: &Ledger| ledger.allocations.clone();
        assert_eq!(allocations(&after), allocations(&ledger), "{action:?}");
    }
}

#[test]
fn a_refusal_names_a_member_for_operators_and_keeps_its_id_in_commands() {
    let mut ledger = bootstrapped_ledger(&[], Vec::new());
    let (node, site, name) = (NodeId(1), "east".parse().unwrap(), "east-1".parse().unwrap());
    apply_ok(&mut ledger, &Command::Admit { node, site, name });
    let rows = [
        (CommandRefusal::Fenced { node }, "node east-1 is fenced"),
        (CommandRefusal::Fenced { node }, "`leasehold node unfence 1`"),
        (CommandRefusal::NotFenced { node }, "node east-1 may still get a lease"),
        (too_old(0, 1), "node east-1 can apply"),
        (CommandRefusal::NotFenced { node: NodeId(2) }, "node 2 may still get a lease"),
    ];
    for (refusal, expected) in rows {
        let text = refusal.describe(&ledger);
        assert!(text.contains(expected), "{text}");
    }
}

/// The number of variants of [`CommandRefusal`] without `Closed`, `NotFenced`, `SignIn` and `Tenants`.
const REFUSAL_COUNT: usize = 33;
/// The number of variants of [`ActionRefusal`] without `Isolated`, which the tests in `autonomy`
/// cover.
const ACTION_REFUSAL_COUNT: usize = 10;

/// A new refusal does not compile until it has a name here. Then also raise [`REFUSAL_COUNT`], and
/// add a row to [`command_rows`].
fn refusal_name(refusal: &CommandRefusal) -> &'static str {
    match refusal {
        CommandRefusal::NotBootstrapped => "NotBootstrapped",
        CommandRefusal::AlreadyBootstrapped { .. } => "AlreadyBootstrapped",
        CommandRefusal::InvalidTimings { .. } => "InvalidTimings",
        CommandRefusal::TimingsChanged { .. } => "TimingsChanged",
        CommandRefusal::UnknownNode { .. } => "UnknownNode",
        CommandRefusal::RemovedNode { .. } => "RemovedNode",
        CommandRefusal::NodeExists { .. } => "NodeExists",
        CommandRefusal::Entitlement { .. } => "Entitlement",
        CommandRefusal::EpochMismatch { .. } => "EpochMismatch",
        CommandRefusal::LeaseEnded { .. } => "LeaseEnded",
        CommandRefusal::Fenced { .. } => "Fenced",
        CommandRefusal::Renewed { .. } => "Renewed",
        CommandRefusal::OutOfOrder { .. } => "OutOfOrder",
        CommandRefusal::TooManyActions { .. } => "TooManyActions",
        CommandRefusal::TooManyKeys { .. } => "TooManyKeys",
        CommandRefusal::TooManyPools { .. } => "TooManyPools",
        CommandRefusal::TooManyDeadProcesses { .. } => "TooManyDeadProcesses",
        CommandRefusal::OrderNotAllowed => "OrderNotAllowed",
        CommandRefusal::Skipped { .. } => "Skipped",
        CommandRefusal::LevelTooLow { .. } => "LevelTooLow",
        CommandRefusal::LevelMismatch { .. } => "LevelMismatch",
        CommandRefusal::TooOld { .. } => "TooOld",
        CommandRefusal::UnknownSet { .. } => "UnknownSet",
        CommandRefusal::InvalidPlacement { .. } => "InvalidPlacement",
        CommandRefusal::PlacementChanged { .. } => "PlacementChanged",
        CommandRefusal::NotBackup { .. } => "NotBackup",
        CommandRefusal::AlreadyOnStandby { .. } => "AlreadyOnStandby",
        CommandRefusal::UnknownSite { .. } => "UnknownSite",
        CommandRefusal::SiteDrained { .. } => "SiteDrained",
        CommandRefusal::SiteNotDrained { .. } => "SiteNotDrained",
        CommandRefusal::LastSite { .. } => "LastSite",
        CommandRefusal::AlreadyAggregated { .. } => "AlreadyAggregated",
        // Only a rebuilt ledger is closed, so `recovery` tests this one.
        CommandRefusal::Closed => "Closed",
        // The scenarios of an unlimited autonomy test this one.
        CommandRefusal::NotFenced { .. } => "NotFenced",
        // `cloud/tests.rs` tests the refusals of the commands about the vendor.
        CommandRefusal::Cloud(_) => "Cloud",
        // `revocations` tests this one.
        CommandRefusal::TooManyRevocations => "TooManyRevocations",
        // `sign_ins` tests these.
        CommandRefusal::SignIn(_) => "SignIn",
        // `tenants` tests these.
        CommandRefusal::Tenants(_) => "Tenants",
    }
}

/// As [`refusal_name`], for [`ACTION_REFUSAL_COUNT`] and [`action_rows`].
fn action_refusal_name(refusal: ActionRefusal) -> &'static str {
    match refusal {
        ActionRefusal::UnknownPool => "UnknownPool",
        ActionRefusal::NotServedHere => "NotServedHere",
        ActionRefusal::UnknownAllocation => "UnknownAllocation",
        ActionRefusal::NotYours => "NotYours",
        ActionRefusal::TooFewUnits => "TooFewUnits",
        ActionRefusal::CheckoutEnded => "CheckoutEnded",
        ActionRefusal::Isolated => "Isolated",
        ActionRefusal::NoLease => "NoLease",
        ActionRefusal::Malformed => "Malformed",
        ActionRefusal::TooManyLines => "TooManyLines",
        ActionRefusal::OldReceiptMayBeValid => "OldReceiptMayBeValid",
    }
}

/// The ledger for [`command_rows`]. Entitlement 4 is in force. The nodes, all at site east:
///
/// * Node 1 is in epoch 2. Its newest heartbeat is number 5, and its last operation number 2.
/// * The lease of node 2 has ended.
/// * Node 3 never had a lease.
/// * Node 4 is removed.
/// * Node 5 is fenced, and never had a lease.
fn ledger_for_commands() -> Ledger {
    let nodes = [(1, "east"), (2, "east"), (3, "east"), (4, "east"), (5, "east")];
    let mut ledger = bootstrapped_ledger(&nodes, vec![]);
    assert_eq!(
        ledger.apply(&install(
            4,
            vec![
                production_set("all", &[("cpa", 10)]),
                backup_for("west", production_set("spare", &[("cpa", 1)]))
            ]
        )),
        CommandOutcome::Installed { serial: 4 }
    );
    assert_eq!(open_next_lease(&mut ledger, 1, 1), Epoch(1));
    assert_eq!(open_next_lease(&mut ledger, 1, 1), Epoch(2));
    ledger.apply(&heartbeat(1, Epoch(2), 5));
    draw_allocation(&mut ledger, 1, FIRST_POOL, 3);
    draw_allocation(&mut ledger, 1, FIRST_POOL, 1);
    let second = open_next_lease(&mut ledger, 2, 2);
    ledger.apply(&heartbeat(2, second, 1));
    freeze(&mut ledger, 2);
    apply_ok(&mut ledger, &remove(NodeId(4)));
    apply_ok(&mut ledger, &fence(5, Epoch(0), true));
    ledger
}

fn fence(node: u64, epoch: Epoch, powered_off: bool) -> Command {
    Command::Fence { node: NodeId(node), epoch, powered_off }
}

fn command_rows() -> Vec<(Command, CommandRefusal)> {
    let mut rows = membership_rows();
    rows.extend(lease_rows());
    rows.extend(operation_rows());
    rows.extend(cluster_rows());
    rows.extend(failover_rows());
    rows
}

/// The refusal for node 77, which was never admitted.
const UNKNOWN_NODE: CommandRefusal = CommandRefusal::UnknownNode { node: NodeId(77) };
/// The refusal for node 4, which was removed.
const REMOVED_NODE: CommandRefusal = CommandRefusal::RemovedNode { node: NodeId(4) };

/// Commands that bootstrap the cluster or change its members, and operators' orders.
fn membership_rows() -> Vec<(Command, CommandRefusal)> {
    vec![
        (
            Command::Bootstrap(test_bootstrap_config()),
            CommandRefusal::AlreadyBootstrapped { cluster: CLUSTER },
        ),
        (
            admit(1, "west"),
            CommandRefusal::NodeExists { node: NodeId(1), site: "east".parse().unwrap() },
        ),
        (admit(4, "east"), REMOVED_NODE),
        (remove(NodeId(77)), UNKNOWN_NODE),
        (remove(NodeId(4)), REMOVED_NODE),
        (
            Command::RecordMemberChange { node: NodeId(77), change: MemberChange::Promoted },
            UNKNOWN_NODE,
        ),
        (as_order(Command::Unfence { node: NodeId(77) }), UNKNOWN_NODE),
        (as_order(Command::SetDay { day: date("2026-11-25") }), CommandRefusal::OrderNotAllowed),
        (as_order(as_order(Command::Unfence { node: NodeId(5) })), CommandRefusal::OrderNotAllowed),
    ]
}

/// Commands that open or end a node's lease.
fn lease_rows() -> Vec<(Command, CommandRefusal)> {
    let ended = newest_epoch(&ledger_for_commands(), 2);
    let epoch_mismatch =
        |epoch, process| CommandRefusal::EpochMismatch { epoch: Epoch(epoch), process };
    let lease_ended = |epoch| CommandRefusal::LeaseEnded { epoch: Epoch(epoch) };
    let freeze =
        |node, epoch, seq| Command::Freeze { node: NodeId(node), epoch, seq, silent_ms: 0 };
    vec![
        (open(77, 1, Epoch(0)), UNKNOWN_NODE),
        (open(4, 1, Epoch(0)), REMOVED_NODE),
        (open(1, 9, Epoch(1)), epoch_mismatch(2, process(1))),
        (open(1, 9, Epoch(0)), epoch_mismatch(2, process(1))),
        (open(1, 9, Epoch(3)), epoch_mismatch(2, process(1))),
        (open(2, 2, Epoch(0)), epoch_mismatch(ended.0, process(2))),
        (open(3, 1, Epoch(1)), epoch_mismatch(0, ProcessId::default())),
        (open(5, 1, Epoch(0)), CommandRefusal::Fenced { node: NodeId(5) }),
        (fence(77, Epoch(0), false), UNKNOWN_NODE),
        (fence(4, Epoch(0), false), REMOVED_NODE),
        (fence(1, Epoch(1), true), epoch_mismatch(2, process(1))),
        (fence(3, Epoch(1), false), epoch_mismatch(0, ProcessId::default())),
        (Command::Unfence { node: NodeId(77) }, UNKNOWN_NODE),
        too_many_dead_processes(),
        (Command::CloseLease { node: NodeId(1), epoch: Epoch(1), used: vec![] }, lease_ended(1)),
        (Command::CloseLease { node: NodeId(2), epoch: ended, used: vec![] }, lease_ended(ended.0)),
        (freeze(77, Epoch(1), 0), UNKNOWN_NODE),
        (freeze(4, Epoch(1), 0), REMOVED_NODE),
        (freeze(1, Epoch(1), 0), CommandRefusal::LeaseEnded { epoch: Epoch(1) }),
        (freeze(2, ended, 1), CommandRefusal::LeaseEnded { epoch: ended }),
        (freeze(1, Epoch(2), 4), CommandRefusal::Renewed { seq: 4 }),
        (freeze(1, Epoch(2), 6), CommandRefusal::Renewed { seq: 6 }),
    ]
}

/// A node's numbered requests: operations on its allocations, and batches of usage.
fn operation_rows() -> Vec<(Command, CommandRefusal)> {
    let ended = newest_epoch(&ledger_for_commands(), 2);
    let too_many = vec![draw(FIRST_POOL, 1); ACTIONS_PER_OPERATION_MAX + 1];
    vec![
        (operate(77, Epoch(1), 1, &[]), UNKNOWN_NODE),
        (operate(4, Epoch(1), 1, &[]), REMOVED_NODE),
        (
            operate(1, Epoch(1), 3, &[draw(FIRST_POOL, 1)]),
            CommandRefusal::LeaseEnded { epoch: Epoch(1) },
        ),
        (operate(2, ended, 1, &[draw(FIRST_POOL, 1)]), CommandRefusal::LeaseEnded { epoch: ended }),
        (
            operate(3, Epoch(0), 1, &[draw(FIRST_POOL, 1)]),
            CommandRefusal::LeaseEnded { epoch: Epoch(0) },
        ),
        (
            operate(1, Epoch(2), 4, &[draw(FIRST_POOL, 1)]),
            CommandRefusal::OutOfOrder { expected: 3 },
        ),
        (
            operate(1, Epoch(2), 1, &[draw(FIRST_POOL, 1)]),
            CommandRefusal::OutOfOrder { expected: 3 },
        ),
        (
            operate(1, Epoch(2), 0, &[draw(FIRST_POOL, 1)]),
            CommandRefusal::OutOfOrder { expected: 3 },
        ),
        (
            operate(1, Epoch(2), 3, &too_many),
            CommandRefusal::TooManyActions { max: ACTIONS_PER_OPERATION_MAX },
        ),
        (aggregate_command(77, 1), UNKNOWN_NODE),
        (aggregate_command(1, 0), CommandRefusal::AlreadyAggregated { number: 0, digest: 0 }),
    ]
}

fn aggregate_command(node: u64, number: u64) -> Command {
    let segment = Segment { number, ..Segment::default() };
    Command::AggregateUsage { node: NodeId(node), segment }
}

/// Commands about the whole cluster: its entitlement, timings, keys, format level and vendor.
fn cluster_rows() -> Vec<(Command, CommandRefusal)> {
    let Level(newest) = NEWEST_LEVEL;
    let level_mismatch = CommandRefusal::LevelMismatch { level: NEWEST_LEVEL };
    vec![
        (
            install(4, vec![production_set("all", &[("cpa", 9)])]),
            CommandRefusal::Entitlement {
                reason: "serial 4 is not above 4, the one in force: ask the vendor for the newest \
                         entitlement"
                    .into(),
            },
        ),
        invalid_timings(),
        (
            Command::SetTimings { after: 7, timings: longer_ttl() },
            CommandRefusal::TimingsChanged { number: 0 },
        ),
        too_many_keys(),
        (raise_level_command(newest + 1, newest + 2), level_mismatch.clone()),
        (raise_level_command(newest, newest), level_mismatch),
        (raise_level_command(newest, newest + 1), too_old(0, newest + 1)),
        (announce(1, newest - 1), too_old(newest - 1, newest)),
        newer_parser_row(),
        (
            Command::Cloud(CloudCommand::RequestExchange),
            CommandRefusal::Cloud(CloudRefusal::NotEnrolled),
        ),
    ]
}

/// Operators' commands about license sets and sites.
fn failover_rows() -> Vec<(Command, CommandRefusal)> {
    let [all, spare, other] = ["all", "spare", "other"].map(|set| set.parse().unwrap());
    let [east, west] = ["east", "west"].map(|site| site.parse().unwrap());
    let activate = |set| Command::Activate { set, for_ms: None, is_drill: false };
    let drain = |site| Command::DrainSite { site, for_ms: None };
    let place = |after| Command::Place {
        set: SetName::clone(&all),
        after,
        placement: Placement { keep: Some(1), ..Placement::default() },
    };
    let flaw = PlacementError::KeepWithoutIdle;
    vec![
        (place(0), CommandRefusal::InvalidPlacement { set: all.clone(), flaw }),
        (place(9), CommandRefusal::PlacementChanged { set: all.clone(), number: 0 }),
        (activate(SetName::clone(&other)), CommandRefusal::UnknownSet { set: other }),
        (activate(SetName::clone(&all)), CommandRefusal::NotBackup { set: all }),
        (
            Command::StandDown { set: SetName::clone(&spare) },
            CommandRefusal::AlreadyOnStandby { set: spare },
        ),
        (drain(SiteName::clone(&west)), CommandRefusal::UnknownSite { site: west.clone() }),
        (
            Command::ResumeSite { site: west.clone(), drain: 1 },
            CommandRefusal::UnknownSite { site: west },
        ),
        (drain(SiteName::clone(&east)), CommandRefusal::LastSite { site: east }),
    ]
}

fn raise_level_command(from: u32, to: u32) -> Command {
    Command::RaiseLevel { from: Level(from), to: Level(to) }
}

/// The refusal for node 1, whose highest format level is `highest`: 0, because it never announced
/// one.
fn too_old(highest: u32, level: u32) -> CommandRefusal {
    CommandRefusal::TooOld { node: NodeId(1), highest: Level(highest), level: Level(level) }
}

fn newer_parser_row() -> (Command, CommandRefusal) {
    let parser = NEWEST_LEVEL.0 + 1;
    let install = Command::InstallEntitlement { envelope: Vec::new(), parser };
    (as_order(install), CommandRefusal::LevelTooLow { needs: Level(parser), level: NEWEST_LEVEL })
}

fn too_many_dead_processes() -> (Command, CommandRefusal) {
    let dead_processes = vec![process(8); PREDECESSORS_MAX + 1];
    let open = Command::OpenLease {
        node: NodeId(1),
        process: process(9),
        after: Epoch(2),
        dead_processes,
        takeover_seq: None,
    };
    (open, CommandRefusal::TooManyDeadProcesses { max: PREDECESSORS_MAX })
}

/// A bootstrap with timings under which a lease would not outlast an election.
fn invalid_timings() -> (Command, CommandRefusal) {
    let timings = Timings { lease_ms: 1_000, ..Timings::default() };
    let reason = timings.validate().unwrap_err().to_string();
    let config = crate::command::BootstrapConfig { timings, ..test_bootstrap_config() };
    (Command::Bootstrap(config), CommandRefusal::InvalidTimings { reason })
}

fn longer_ttl() -> Timings {
    Timings { checkout_ttl_ms: 60_000, ..Timings::default() }
}

fn too_many_keys() -> (Command, CommandRefusal) {
    let trusted_keys = vec![[1; 32]; TRUSTED_KEYS_MAX + 1];
    let config = crate::command::BootstrapConfig { trusted_keys, ..test_bootstrap_config() };
    (Command::Bootstrap(config), CommandRefusal::TooManyKeys { max: TRUSTED_KEYS_MAX })
}

/// Checks that the ledger refuses the command with this refusal, and that nothing else changes.
fn assert_refused(before: &Ledger, command: &Command, refusal: &CommandRefusal) {
    // A bootstrapped ledger refuses a second bootstrap before it checks the timings and keys in it,
    // so these rows need an empty ledger.
    let empty_ledger = Ledger::default();
    let is_about_bootstrap_config = matches!(
        refusal,
        CommandRefusal::InvalidTimings { .. } | CommandRefusal::TooManyKeys { .. }
    );
    let before = if is_about_bootstrap_config { &empty_ledger } else { before };
    let mut after = before.clone();
    assert_eq!(after.apply(command), CommandOutcome::Refused(refusal.clone()), "{command:?}");
    assert_unchanged(before, after, &format!("{command:?}"));
}

fn assert_unchanged(before: &Ledger, mut after: Ledger, case: &str) {
    assert_eq!(after.version(), before.version() + 1, "{case}: a refused command counts, too");
    after.checkpoint = before.checkpoint;
    assert_eq!(after, *before, "{case}");
}

/// The ledger for [`action_rows`]. Node 6 is at site west, and all others are at east:
///
/// * Node 1 has a live lease, units of both pools of the set `all`, and one unit of checkout 9,
///   which came from node 2.
/// * Node 2 has a live lease and units of the first pool.
/// * The lease of node 3 has ended. The node has frozen units of both pools, and one of checkout 8.
///   Node 2 has reclaimed checkout 7 from node 3, and that checkout has ended.
/// * Node 4 never had a lease, and node 5 is removed.
///
/// Other pools: pool 2 has its home at west, pool 3 is of a backup set on standby, and the contract
/// of pool 4 has ended.
fn ledger_for_actions() -> Ledger {
    let mut expired = production_set("expired", &[("cpa", 5)]);
    expired.contract_end = date("2026-06-30");
    let sets = vec![
        production_set("all", &[("cpa", 40), ("asr.tier1", 40)]),
        with_home("west", production_set("west", &[("cpa", 5)])),
        backup_for("west", production_set("backup", &[("cpa", 5)])),
        expired,
    ];
    let nodes = [(1, "east"), (2, "east"), (3, "east"), (4, "east"), (5, "east"), (6, "west")];
    let mut ledger = bootstrapped_ledger(&nodes, sets);
    for node in [1, 2, 3, 5] {
        open_next_lease(&mut ledger, node, 1);
    }
    assert_eq!(draw_allocation(&mut ledger, 1, FIRST_POOL, 5), own_first());
    assert_eq!(draw_allocation(&mut ledger, 1, SECOND_POOL, 5), own_second());
    assert_eq!(draw_allocation(&mut ledger, 3, FIRST_POOL, 6), frozen_first());
    assert_eq!(draw_allocation(&mut ledger, 3, SECOND_POOL, 6), frozen_second());
    assert_eq!(draw_allocation(&mut ledger, 2, FIRST_POOL, 5), other_nodes_allocation());
    // Checkout 8 moved to node 3 before the lease of node 3 ended.
    apply_next_operation(&mut ledger, 2, &[hand_over(8, 3, &[(other_nodes_allocation(), 1)])]);
    freeze(&mut ledger, 3);
    apply_next_operation(&mut ledger, 2, &[reclaim(7, &[(frozen_first(), 1)])]);
    let ended = ledger
        .view(NodeId(2))
        .allocations
        .iter()
        .find(|held| held.bound.is_some())
        .unwrap()
        .allocation;
    apply_next_operation(&mut ledger, 2, &[return_units(ended, 1)]);
    // Checkout 9 moved to node 1, and its forwarding record at node 2 is still there.
    apply_next_operation(&mut ledger, 2, &[hand_over(9, 1, &[(other_nodes_allocation(), 1)])]);
    assert!(ledger.allocation(own_bound_to_9()).unwrap().bound.is_some());
    apply_ok(&mut ledger, &remove(NodeId(5)));
    open_next_lease(&mut ledger, 6, 1);
    ledger
}

// The allocations of `ledger_for_actions`. Epochs and allocations share one counter: 1 to 4 are
// epochs, and 11 was the allocation of checkout 7 at node 2, which is gone. `own` means node 1,
// `other_nodes` node 2, and `frozen` node 3. `first` and `second` name the pool.

fn own_first() -> AllocationId {
    AllocationId(5)
}
fn own_second() -> AllocationId {
    AllocationId(6)
}
fn frozen_first() -> AllocationId {
    AllocationId(7)
}
fn frozen_second() -> AllocationId {
    AllocationId(8)
}
fn other_nodes_allocation() -> AllocationId {
    AllocationId(9)
}
fn frozen_bound_to_8() -> AllocationId {
    AllocationId(10)
}

fn own_bound_to_9() -> AllocationId {
    AllocationId(12)
}

/// Actions of node 1, each with a description and the expected refusal.
fn action_rows() -> Vec<(&'static str, AllocationAction, ActionRefusal)> {
    use ActionRefusal::*;
    let unknown = AllocationId(999);
    let own = own_first();
    let frozen = frozen_first();
    let bound = own_bound_to_9();
    let too_many = [(own, 1); LINES_PER_RECEIPT_MAX + 1];
    vec![
        ("draw from an unknown pool", draw(PoolId(99), 1), UnknownPool),
        ("draw from a pool with its home at west", draw(PoolId(2), 1), NotServedHere),
        ("draw from a backup set on standby", draw(PoolId(3), 1), NotServedHere),
        ("draw after the end of the contract", draw(PoolId(4), 1), NotServedHere),
        ("return an unknown allocation", return_units(unknown, 1), UnknownAllocation),
        ("return another node's units", return_units(other_nodes_allocation(), 1), NotYours),
        ("return frozen units", return_units(frozen, 1), NotYours),
        ("return more units than there are", return_units(own, 6), TooFewUnits),
        ("return 0 units", return_units(own, 0), Malformed),
        ("reclaim from an unknown allocation", reclaim(1, &[(unknown, 1)]), UnknownAllocation),
        ("reclaim more units than there are", reclaim(1, &[(frozen, 7)]), TooFewUnits),
        ("reclaim units of another checkout", reclaim(1, &[(frozen_bound_to_8(), 1)]), NotYours),
        ("reclaim a checkout that has ended", reclaim(7, &[(frozen, 1)]), CheckoutEnded),
        ("reclaim without a line", reclaim(1, &[]), Malformed),
        ("reclaim 0 units", reclaim(1, &[(frozen, 0)]), Malformed),
        ("reclaim a line twice", reclaim(1, &[(frozen, 1), (frozen, 1)]), Malformed),
        (
            "hand over from an unknown allocation",
            hand_over(1, 2, &[(unknown, 1)]),
            UnknownAllocation,
        ),
        (
            "hand over another node's units",
            hand_over(1, 2, &[(other_nodes_allocation(), 1)]),
            NotYours,
        ),
        ("hand over frozen units", hand_over(1, 2, &[(frozen, 1)]), NotYours),
        ("hand over more units than there are", hand_over(1, 2, &[(own, 6)]), TooFewUnits),
        ("hand over to an unknown node", hand_over(1, 77, &[(own, 1)]), NoLease),
        ("hand over to a node without a lease", hand_over(1, 4, &[(own, 1)]), NoLease),
        ("hand over to a node with an ended lease", hand_over(1, 3, &[(own, 1)]), NoLease),
        ("hand over to a removed node", hand_over(1, 5, &[(own, 1)]), NoLease),
        ("hand over without a line", hand_over(1, 2, &[]), Malformed),
        ("hand over 0 units", hand_over(1, 2, &[(own, 0)]), Malformed),
        ("hand over a line twice", hand_over(1, 2, &[(own, 1), (own, 1)]), Malformed),
        ("reclaim more lines than a receipt has", reclaim(1, &too_many), TooManyLines),
        ("hand over more lines than a receipt has", hand_over(1, 2, &too_many), TooManyLines),
        ("merge without a line", merge(9, &[]), Malformed),
        ("merge a line twice", merge(9, &[bound, bound]), Malformed),
        ("merge more lines than a receipt has", merge(9, &[own; 9]), TooManyLines),
        ("merge an unknown allocation", merge(9, &[unknown]), UnknownAllocation),
        ("merge another node's units", merge(8, &[frozen_bound_to_8()]), NotYours),
        ("merge units of another checkout", merge(7, &[bound]), NotYours),
        ("merge units that the node drew", merge(9, &[own]), NotYours),
        ("merge while an old receipt may be valid", merge(9, &[bound]), OldReceiptMayBeValid),
    ]
}
