//! Tests of site failover in the ledger: outages, the backup sets that become active for them, and
//! operators' overrides of both.
//!
//! A *backup set* holds standby licenses. It goes from `Standby` to `Active` when a site that it
//! covers is down, and through `Draining` back to `Standby` afterwards. A production set may have a
//! *home*, the site that it is meant for. A *placement* is an operator's settings for one set.
//!
//! Most tests start from [`two_sites`]. `freeze` takes a node down by ending its lease,
//! `open_next_lease` brings it back, and `advance_clock` lets time pass in the ledger.

use leasehold_types::entitlement::SetKind;

use crate::cloud::DAY_MS;
use crate::command::{Command, CommandOutcome, CommandRefusal};
use crate::event::EventKind;
use crate::id::{NodeId, PoolId, SetName, SiteName};
use crate::testing::fixture::*;
use crate::time::Timings;
use crate::{
    ActivationCause, ActivationEpisode, AwayPolicy, FailoverMode, HomeSetting, Ledger,
    NotServedReason, Placement, PlacementError, SetState,
};

/// The pool of the backup set.
const BACKUP_POOL: PoolId = PoolId(1);

/// Node 1 is at site east, and nodes 2 and 3 at site west. The production set `all` has no home,
/// and the backup set `spare` covers east.
fn two_sites() -> Ledger {
    let sets = vec![
        production_set("all", &[("cpa", 4)]),
        backup_for("east", production_set("spare", &[("cpa", 3)])),
    ];
    let mut ledger = bootstrapped_ledger(&[(1, "east"), (2, "west"), (3, "west")], sets);
    open_all_leases(&mut ledger, 3);
    ledger
}

/// At this level, a backup set starts after a delay, and each activation counts.
fn two_sites_at_level_5() -> Ledger {
    let mut ledger = two_sites();
    set_level(&mut ledger, crate::Level(5));
    ledger
}

/// Nodes 1 to `last` open their leases.
fn open_all_leases(ledger: &mut Ledger, last: u64) {
    for node in 1..=last {
        open_next_lease(ledger, node, 1);
    }
}

fn site(name: &str) -> SiteName {
    name.parse().unwrap()
}

fn backup_set_name() -> SetName {
    "spare".parse().unwrap()
}

/// The state of the backup set `spare`.
fn backup_set_state(ledger: &Ledger) -> SetState {
    ledger.sets().get(&backup_set_name()).unwrap().state
}

/// The number of the site's outage, if one is in progress.
fn outage_number(ledger: &Ledger, name: &str) -> Option<u64> {
    let (_, record) = ledger.sites().find(|(site, _)| site.as_str() == name).unwrap();
    record.outage.map(|outage| outage.number)
}

/// How long a site must be healthy before its outage is over.
fn healthy_after_ms() -> u64 {
    Timings::default().checkout_ttl_ms
}

/// How long an outage must last before it activates a backup set.
fn activation_delay_ms() -> u64 {
    Timings::default().activation_delay_ms()
}

/// The activations of backup sets. An episode lasts until the set is on standby again.
fn episodes(ledger: &Ledger) -> Vec<ActivationEpisode> {
    ledger.episodes().cloned().collect()
}

#[test]
fn a_flapping_site_has_one_outage_until_it_has_been_healthy_for_a_checkout_lifetime() {
    let mut ledger = two_sites();
    freeze(&mut ledger, 2);
    assert_eq!(outage_number(&ledger, "west"), None, "node 3 is still up");
    freeze(&mut ledger, 3);
    let first = outage_number(&ledger, "west").expect("no node of the site has a lease");
    for _ in 0..3 {
        advance_clock(&mut ledger, 1_000);
        open_next_lease(&mut ledger, 2, 1);
        advance_clock(&mut ledger, healthy_after_ms() - 1);
        assert_eq!(
            outage_number(&ledger, "west"),
            Some(first),
            "west is healthy, but not for long enough"
        );
        freeze(&mut ledger, 2);
    }
    open_next_lease(&mut ledger, 2, 1);
    advance_clock(&mut ledger, healthy_after_ms());
    assert_eq!(outage_number(&ledger, "west"), None);
    freeze(&mut ledger, 2);
    assert!(outage_number(&ledger, "west") > Some(first), "this is another outage");
}

#[test]
fn a_backup_set_is_active_during_a_long_outage_and_then_returns_to_standby() {
    let mut ledger = two_sites_at_level_5();
    freeze(&mut ledger, 1);
    advance_clock(&mut ledger, activation_delay_ms() - 1);
    assert_eq!(backup_set_state(&ledger), SetState::Standby, "node 1 may only be restarting");
    advance_clock(&mut ledger, 1);
    assert_eq!(backup_set_state(&ledger), SetState::Active);
    let allocation = draw_allocation(&mut ledger, 2, BACKUP_POOL, 2);
    open_next_lease(&mut ledger, 1, 2);
    advance_clock(&mut ledger, healthy_after_ms() - 1);
    assert_eq!(backup_set_state(&ledger), SetState::Active, "the site may go down again");
    advance_clock(&mut ledger, 1);
    assert_eq!(backup_set_state(&ledger), SetState::Draining);
    let may_draw = ledger.sets().check_draw(&ledger.pools()[&BACKUP_POOL].spec, &site("west"));
    assert_eq!(may_draw, Err(NotServedReason::Draining));
    apply_next_operation(&mut ledger, 2, &[return_units(allocation, 1)]);
    assert_eq!(backup_set_state(&ledger), SetState::Draining);
    apply_next_operation(&mut ledger, 2, &[return_units(allocation, 1)]);
    advance_clock(&mut ledger, 1_000);
    assert_eq!(backup_set_state(&ledger), SetState::Standby);
    let [episode] = &episodes(&ledger)[..] else { panic!("one episode") };
    assert_eq!(episode.peak["cpa"], unit_count(2));
    let lasted_ms = episode.ended_ms.unwrap() - episode.began_ms;
    assert_eq!(lasted_ms, healthy_after_ms() + 1_000);
}

#[test]
fn quick_restarts_of_a_sites_only_node_activate_no_backup_set() {
    let mut ledger = two_sites_at_level_5();
    for process in 2..5 {
        freeze(&mut ledger, 1);
        advance_clock(&mut ledger, 200);
        open_next_lease(&mut ledger, 1, process);
        advance_clock(&mut ledger, activation_delay_ms());
    }
    assert!(
        outage_number(&ledger, "east").is_some(),
        "the site has not been healthy for long enough"
    );
    assert_eq!((backup_set_state(&ledger), episodes(&ledger)), (SetState::Standby, vec![]));
}

#[test]
fn a_site_that_keeps_failing_activates_its_backup_set() {
    let mut ledger = two_sites_at_level_5();
    freeze(&mut ledger, 1);
    advance_clock(&mut ledger, activation_delay_ms() - 1_000);
    open_next_lease(&mut ledger, 1, 2);
    advance_clock(&mut ledger, 10_000);
    assert_eq!(ledger.next_activation(&backup_set_name()), None, "the site is healthy");
    freeze(&mut ledger, 1);
    let due_ms = ledger.next_activation(&backup_set_name()).map(|(_, due_ms)| due_ms);
    assert_eq!(due_ms, Some(ledger.clock_ms() + 1_000));
    advance_clock(&mut ledger, 999);
    assert_eq!(backup_set_state(&ledger), SetState::Standby);
    advance_clock(&mut ledger, 1);
    assert_eq!(backup_set_state(&ledger), SetState::Active);
}

/// The set stays active even if the nodes of the site have been healthy for long enough.
#[test]
fn a_backup_set_stays_active_until_the_site_has_its_own_units_back() {
    let sets = vec![
        with_home("east", production_set("eastern", &[("cpa", 4)])),
        backup_for("east", production_set("spare", &[("cpa", 3)])),
    ];
    let mut ledger = bootstrapped_ledger(&[(1, "east"), (2, "west")], sets);
    open_next_lease(&mut ledger, 1, 1);
    open_next_lease(&mut ledger, 2, 1);
    draw_allocation(&mut ledger, 1, FIRST_POOL, 4);
    freeze(&mut ledger, 1);
    advance_clock(&mut ledger, activation_delay_ms());
    unfreeze_all(&mut ledger);
    let elsewhere = draw_allocation(&mut ledger, 2, FIRST_POOL, 1);
    open_next_lease(&mut ledger, 1, 2);
    let spec = ledger.pools()[&FIRST_POOL].spec.clone();
    assert_eq!(ledger.sets().check_draw(&spec, &site("west")), Err(NotServedReason::AwayFromHome));
    advance_clock(&mut ledger, 2 * healthy_after_ms());
    assert_eq!(
        backup_set_state(&ledger),
        SetState::Active,
        "node 2 at west still has a unit of east's set"
    );
    apply_next_operation(&mut ledger, 2, &[return_units(elsewhere, 1)]);
    advance_clock(&mut ledger, 1_000);
    assert_eq!(backup_set_state(&ledger), SetState::Standby);
}

#[test]
fn after_an_operator_stands_a_set_down_only_the_next_outage_activates_the_set() {
    let mut ledger = two_sites();
    freeze(&mut ledger, 1);
    advance_clock(&mut ledger, activation_delay_ms());
    let stand_down = as_order(Command::StandDown { set: backup_set_name() });
    apply_ok(&mut ledger, &stand_down);
    assert_eq!(backup_set_state(&ledger), SetState::Standby, "no node has units of the set");
    assert_eq!(
        ledger.apply(&stand_down),
        CommandOutcome::Refused(CommandRefusal::AlreadyOnStandby { set: backup_set_name() })
    );
    open_next_lease(&mut ledger, 1, 2);
    advance_clock(&mut ledger, 1_000);
    freeze(&mut ledger, 1);
    advance_clock(&mut ledger, 10 * activation_delay_ms());
    assert_eq!(backup_set_state(&ledger), SetState::Standby, "this is still the same outage");
    open_next_lease(&mut ledger, 1, 3);
    advance_clock(&mut ledger, healthy_after_ms());
    freeze(&mut ledger, 1);
    advance_clock(&mut ledger, activation_delay_ms());
    assert_eq!(backup_set_state(&ledger), SetState::Active);
}

#[test]
fn an_operators_activation_ends_after_the_ordered_time() {
    let mut ledger = two_sites();
    apply_ok(
        &mut ledger,
        &as_order(Command::Activate {
            set: backup_set_name(),
            for_ms: Some(90_000),
            is_drill: false,
        }),
    );
    let event = ledger.events().last().unwrap();
    let causes = vec![ActivationCause::Operator { until_ms: Some(90_000) }];
    assert_eq!(
        event.kind,
        EventKind::BackupStateChanged { set: backup_set_name(), state: SetState::Active, causes }
    );
    assert_eq!(event.order, Some(order_by_anna()));
    advance_clock(&mut ledger, 89_999);
    assert_eq!(
        backup_set_state(&ledger),
        SetState::Active,
        "the set needs no outage to stay active"
    );
    advance_clock(&mut ledger, 1);
    assert_eq!(backup_set_state(&ledger), SetState::Standby);
}

#[test]
fn an_outage_activates_a_draining_backup_set_at_once() {
    let mut ledger = two_sites();
    apply_ok(
        &mut ledger,
        &Command::Activate { set: backup_set_name(), for_ms: None, is_drill: false },
    );
    draw_allocation(&mut ledger, 2, BACKUP_POOL, 1);
    apply_ok(&mut ledger, &Command::StandDown { set: backup_set_name() });
    assert_eq!(backup_set_state(&ledger), SetState::Draining);
    freeze(&mut ledger, 1);
    assert_eq!(backup_set_state(&ledger), SetState::Active);
    assert_eq!(episodes(&ledger).len(), 1, "the set was never on standby in between");
}

#[test]
fn a_drained_site_grants_nothing_new_and_its_backup_set_is_active_at_once() {
    let mut ledger = two_sites();
    let drain = Command::DrainSite { site: site("east"), for_ms: None };
    apply_ok(&mut ledger, &as_order(drain.clone()));
    assert_eq!(backup_set_state(&ledger), SetState::Active);
    let spec = ledger.pools()[&FIRST_POOL].spec.clone();
    assert_eq!(ledger.sets().check_draw(&spec, &site("east")), Err(NotServedReason::SiteDrained));
    assert_eq!(ledger.sets().check_draw(&spec, &site("west")), Ok(()));
    assert_eq!(
        ledger.apply(&drain),
        CommandOutcome::Refused(CommandRefusal::SiteDrained { site: site("east") })
    );
    let drain_last_site = Command::DrainSite { site: site("west"), for_ms: None };
    assert_eq!(
        ledger.apply(&drain_last_site),
        CommandOutcome::Refused(CommandRefusal::LastSite { site: site("west") })
    );
    // To resume a site, the command must name the drain that it ends.
    let (_, east) = ledger.sites().next().unwrap();
    let drain_number = east.drain.as_ref().unwrap().operator_override.number;
    let resume = |drain| Command::ResumeSite { site: site("east"), drain };
    let refused = CommandOutcome::Refused(CommandRefusal::SiteNotDrained { site: site("east") });
    assert_eq!(
        ledger.apply(&resume(drain_number - 1)),
        refused,
        "the order is about an earlier drain"
    );
    apply_ok(&mut ledger, &resume(drain_number));
    assert_eq!(ledger.sets().check_draw(&spec, &site("east")), Ok(()));
    advance_clock(&mut ledger, healthy_after_ms());
    assert_eq!(backup_set_state(&ledger), SetState::Standby);
}

#[test]
fn the_event_log_reports_an_override_each_day_while_it_is_in_force() {
    let mut ledger = two_sites();
    // Begins a calendar day. Returns the ages in days that all reminders so far have named.
    let begin_day = |ledger: &mut Ledger, wall_ms: i64, day: &str| {
        ledger.apply(&Command::Heartbeat { heartbeats: Vec::new(), wall_ms, elapsed_ms: 0 });
        apply_ok(ledger, &Command::SetDay { day: date(day) });
        let ages = ledger.events().filter_map(|event| {
            let EventKind::StillOverridden { days, .. } = event.kind else { return None };
            Some(days)
        });
        ages.collect::<Vec<_>>()
    };
    assert!(begin_day(&mut ledger, 5 * DAY_MS.cast_signed(), "2026-12-01").is_empty());
    apply_ok(&mut ledger, &as_order(Command::DrainSite { site: site("east"), for_ms: None }));
    assert_eq!(begin_day(&mut ledger, 6 * DAY_MS.cast_signed(), "2026-12-02"), [1]);
    assert_eq!(begin_day(&mut ledger, 8 * DAY_MS.cast_signed(), "2026-12-04"), [1, 3]);
    assert_eq!(begin_day(&mut ledger, i64::MIN, "2026-12-05"), [1, 3], "the clock is wrong");
}

#[test]
fn a_drained_site_keeps_granting_while_every_other_site_is_down() {
    let mut ledger = two_sites();
    apply_ok(&mut ledger, &Command::DrainSite { site: site("east"), for_ms: Some(600_000) });
    let spec = ledger.pools()[&FIRST_POOL].spec.clone();
    freeze(&mut ledger, 2);
    freeze(&mut ledger, 3);
    assert_eq!(ledger.sets().check_draw(&spec, &site("east")), Ok(()), "no other site is up");
    open_next_lease(&mut ledger, 2, 2);
    assert_eq!(ledger.sets().check_draw(&spec, &site("east")), Ok(()), "west may go down again");
    advance_clock(&mut ledger, healthy_after_ms());
    // Node 1 is not fenced. The command only makes the ledger update its sites.
    ledger.apply(&Command::Unfence { node: NodeId(1) });
    assert_eq!(ledger.sets().check_draw(&spec, &site("east")), Err(NotServedReason::SiteDrained));
    advance_clock(&mut ledger, 600_000 - healthy_after_ms());
    assert_eq!(ledger.sets().check_draw(&spec, &site("east")), Ok(()), "the drain has ended");
}

#[test]
fn other_sites_may_draw_from_a_set_while_its_home_is_down() {
    let sets = vec![with_home("east", production_set("eastern", &[("cpa", 4)]))];
    let mut ledger = bootstrapped_ledger(&[(1, "east"), (2, "west")], sets);
    let spec = ledger.pools()[&FIRST_POOL].spec.clone();
    let may_draw_in_west = |ledger: &Ledger| ledger.sets().check_draw(&spec, &site("west"));
    assert_eq!(may_draw_in_west(&ledger), Ok(()), "the home was never up");
    open_next_lease(&mut ledger, 1, 1);
    assert_eq!(may_draw_in_west(&ledger), Err(NotServedReason::AwayFromHome));
    let before = ledger.catalog_version();
    freeze(&mut ledger, 1);
    assert_eq!(may_draw_in_west(&ledger), Ok(()));
    assert!(ledger.catalog_version() > before, "grantors get a new catalog");
}

#[test]
fn a_site_is_unhealthy_while_a_fenced_node_may_still_grant() {
    let sets = vec![
        with_home("east", production_set("eastern", &[("cpa", 4)])),
        backup_for("east", production_set("spare", &[("cpa", 3)])),
    ];
    let mut ledger = bootstrapped_ledger(&[(1, "east"), (2, "east"), (3, "west")], sets);
    open_all_leases(&mut ledger, 3);
    let withheld = draw_allocation(&mut ledger, 1, FIRST_POOL, 4);
    let epoch = newest_epoch(&ledger, 1);
    apply_ok(&mut ledger, &Command::Fence { node: NodeId(1), epoch, powered_off: false });
    advance_clock(&mut ledger, activation_delay_ms());
    assert_eq!(
        backup_set_state(&ledger),
        SetState::Active,
        "node 2 is up, but can't get the site's units"
    );
    apply_ok(&mut ledger, &Command::ConfirmLeaseEnd { allocations: vec![withheld] });
    unfreeze_all(&mut ledger);
    advance_clock(&mut ledger, healthy_after_ms());
    assert_eq!(backup_set_state(&ledger), SetState::Standby);
}

#[test]
fn a_backup_set_stands_down_when_it_no_longer_covers_the_site() {
    let mut ledger = two_sites();
    freeze(&mut ledger, 1);
    advance_clock(&mut ledger, activation_delay_ms());
    assert_eq!(backup_set_state(&ledger), SetState::Active);
    ledger.apply(&install(2, vec![backup_for("west", production_set("spare", &[("cpa", 3)]))]));
    assert_eq!(backup_set_state(&ledger), SetState::Standby);
}

#[test]
fn a_production_set_that_becomes_a_backup_set_is_draining_first() {
    let mut ledger =
        bootstrapped_ledger(&[(1, "east")], vec![production_set("spare", &[("cpa", 3)])]);
    open_next_lease(&mut ledger, 1, 1);
    let allocation = draw_allocation(&mut ledger, 1, FIRST_POOL, 1);
    ledger.apply(&install(2, vec![backup_for("west", production_set("spare", &[("cpa", 3)]))]));
    assert_eq!(backup_set_state(&ledger), SetState::Draining);
    apply_next_operation(&mut ledger, 1, &[return_units(allocation, 1)]);
    advance_clock(&mut ledger, 1_000);
    assert_eq!(backup_set_state(&ledger), SetState::Standby);
}

/// The vendor rarely knows the names of a customer's sites. So an entitlement can say `any`.
#[test]
fn a_backup_set_for_any_site_covers_each_site_that_operators_do_not_leave_out() {
    let sets = vec![
        production_set("all", &[("cpa", 4)]),
        backup_for("any", production_set("spare", &[("cpa", 3)])),
    ];
    let mut ledger = bootstrapped_ledger(&[(1, "east"), (2, "west")], sets);
    open_all_leases(&mut ledger, 2);
    for node in [1, 2] {
        freeze(&mut ledger, node);
        advance_clock(&mut ledger, activation_delay_ms());
        assert_eq!(backup_set_state(&ledger), SetState::Active, "without node {node}");
        open_next_lease(&mut ledger, node, 2);
        advance_clock(&mut ledger, healthy_after_ms());
        assert_eq!(backup_set_state(&ledger), SetState::Standby);
    }
    let only_west = Placement { covers: Some(vec![site("west")]), ..Placement::default() };
    assert_eq!(apply_placement(&mut ledger, &backup_set_name(), only_west), CommandOutcome::Done);
    freeze(&mut ledger, 1);
    advance_clock(&mut ledger, activation_delay_ms());
    assert_eq!(backup_set_state(&ledger), SetState::Standby);
}

#[test]
fn a_site_without_members_has_no_outage() {
    let mut ledger = two_sites();
    freeze(&mut ledger, 1);
    advance_clock(&mut ledger, activation_delay_ms());
    apply_ok(&mut ledger, &remove(NodeId(1)));
    assert_eq!(backup_set_state(&ledger), SetState::Standby);
    assert_eq!(ledger.sites().count(), 1);
}

/// While there is no leader, no entry reports the elapsed time. The next one may report an hour,
/// but counts for a minute.
#[test]
fn one_heartbeat_entry_advances_the_ledgers_clock_by_at_most_a_minute() {
    let mut ledger = two_sites();
    for (elapsed_ms, clock_ms) in [(500, 500), (0, 500), (3_600_000, 60_500)] {
        ledger.apply(&Command::Heartbeat { heartbeats: Vec::new(), wall_ms: 0, elapsed_ms });
        assert_eq!(ledger.clock_ms(), clock_ms);
    }
}

fn apply_placement(ledger: &mut Ledger, set: &SetName, placement: Placement) -> CommandOutcome {
    let after = ledger.placement_number(set);
    ledger.apply(&as_order(Command::Place { set: set.clone(), after, placement }))
}

#[test]
fn the_placement_of_a_production_set_stays_in_force_under_the_next_entitlement() {
    let sets = || vec![with_home("east", production_set("eastern", &[("cpa", 4)]))];
    let mut ledger = bootstrapped_ledger(&[(1, "east"), (2, "west")], sets());
    open_all_leases(&mut ledger, 2);
    let spec = ledger.pools()[&FIRST_POOL].spec.clone();
    let may_draw_in_west = |ledger: &Ledger| ledger.sets().check_draw(&spec, &site("west"));
    let eastern: SetName = "eastern".parse().unwrap();
    let away = |away| Placement { away: Some(away), ..Placement::default() };
    let rows = [
        (away(AwayPolicy::Never), Err(NotServedReason::OtherSites)),
        (away(AwayPolicy::Idle), Ok(())),
        (Placement { home: Some(HomeSetting::Floating), ..Placement::default() }, Ok(())),
        (Placement { home: Some(HomeSetting::At(site("west"))), ..Placement::default() }, Ok(())),
        (Placement::default(), Err(NotServedReason::AwayFromHome)),
        (away(AwayPolicy::Never), Err(NotServedReason::OtherSites)),
    ];
    for (placement, expected) in rows {
        assert_eq!(apply_placement(&mut ledger, &eastern, placement.clone()), CommandOutcome::Done);
        assert_eq!(may_draw_in_west(&ledger), expected, "{placement:?}");
    }
    assert_eq!(ledger.apply(&install(2, sets())), CommandOutcome::Installed { serial: 2 });
    assert_eq!(may_draw_in_west(&ledger), Err(NotServedReason::OtherSites));
    freeze(&mut ledger, 1);
    assert_eq!(
        may_draw_in_west(&ledger),
        Err(NotServedReason::OtherSites),
        "even if the home is down"
    );
}

#[test]
fn other_sites_cannot_draw_the_units_that_are_reserved_for_the_home() {
    let mut ledger = bootstrapped_ledger(
        &[(1, "east"), (2, "west")],
        vec![with_home("east", production_set("eastern", &[("cpa", 10)]))],
    );
    open_all_leases(&mut ledger, 2);
    let placement =
        Placement { away: Some(AwayPolicy::Idle), keep: Some(6), ..Placement::default() };
    apply_placement(&mut ledger, &"eastern".parse().unwrap(), placement);
    draw_allocation(&mut ledger, 1, FIRST_POOL, 4);
    let allocation = draw_allocation(&mut ledger, 2, FIRST_POOL, 9);
    assert_eq!(
        allocation_units(&ledger, allocation),
        Some(4),
        "of 10 units, 6 are kept for the home"
    );
    freeze(&mut ledger, 1);
    draw_allocation(&mut ledger, 2, FIRST_POOL, 9);
    assert_eq!(
        allocation_units(&ledger, allocation),
        Some(6),
        "nothing is kept for a home that is down"
    );
}

/// Operators may have chosen a home while the set was a production set. As a backup set, it must
/// ignore this home, or only that site could use it.
#[test]
fn the_home_that_operators_chose_is_ignored_once_the_set_is_a_backup_set() {
    let mut ledger = two_sites();
    let all: SetName = "all".parse().unwrap();
    let at_west = Placement { home: Some(HomeSetting::At(site("west"))), ..Placement::default() };
    assert_eq!(apply_placement(&mut ledger, &all, at_west), CommandOutcome::Done);
    let home = |ledger: &Ledger| ledger.sets().get(&all).unwrap().home.clone();
    assert_eq!(home(&ledger), Some(site("west")));
    ledger.apply(&install(2, vec![backup_for("east", production_set("all", &[("cpa", 4)]))]));
    assert_eq!(home(&ledger), None);
}

#[test]
fn in_manual_mode_only_operators_activate_or_stand_down_a_backup_set() {
    let manual = Some(FailoverMode::Manual);
    let mut ledger = two_sites();
    apply_placement(
        &mut ledger,
        &backup_set_name(),
        Placement { activation: manual, ..Placement::default() },
    );
    freeze(&mut ledger, 1);
    advance_clock(&mut ledger, 100 * activation_delay_ms());
    assert_eq!(backup_set_state(&ledger), SetState::Standby);
    let placement =
        Placement { deactivation: manual, activate_after_ms: Some(60_000), ..Placement::default() };
    apply_placement(&mut ledger, &backup_set_name(), placement);
    assert_eq!(backup_set_state(&ledger), SetState::Active, "the outage lasts for more than 60 s");
    open_next_lease(&mut ledger, 1, 2);
    advance_clock(&mut ledger, 3 * healthy_after_ms());
    assert_eq!(backup_set_state(&ledger), SetState::Active);
    apply_ok(&mut ledger, &Command::StandDown { set: backup_set_name() });
    assert_eq!(backup_set_state(&ledger), SetState::Standby);
}

#[test]
fn each_wrong_placement_is_refused_with_its_reason() {
    let mut ledger = two_sites();
    let unset = Placement::default;
    let only_for_kind =
        |field: &str, kind| PlacementError::WrongSetKind { field: field.to_owned(), kind };
    let all: SetName = "all".parse().unwrap();
    let west = || site("west");
    let rows = [
        (
            &all,
            Placement { covers: Some(vec![west()]), ..unset() },
            only_for_kind("covers", SetKind::Backup),
        ),
        (
            &backup_set_name(),
            Placement { away: Some(AwayPolicy::Idle), ..unset() },
            only_for_kind("away", SetKind::Production),
        ),
        (
            &backup_set_name(),
            Placement { covers: Some(vec![]), ..unset() },
            PlacementError::CoversNone,
        ),
        (
            &backup_set_name(),
            Placement { covers: Some(vec![site("east"); 257]), ..unset() },
            PlacementError::TooManySites { sites: 257, max: 256 },
        ),
        (
            &backup_set_name(),
            Placement { serves_sites: Some(vec![west(); 257]), ..unset() },
            PlacementError::TooManySites { sites: 257, max: 256 },
        ),
        (
            &backup_set_name(),
            Placement { serves_sites: Some(vec![site("east")]), ..unset() },
            PlacementError::ServesNobody,
        ),
        (
            &backup_set_name(),
            Placement { covers: Some(vec![west()]), ..unset() },
            PlacementError::CoversMore { site: west() },
        ),
        (
            &backup_set_name(),
            Placement { activate_after_ms: Some(86_400_001), ..unset() },
            PlacementError::ActivationDelayTooLong { ms: 86_400_001 },
        ),
        (
            &all,
            Placement { autonomy_ms: Some(crate::UNLIMITED_AUTONOMY_MS), ..unset() },
            PlacementError::AutonomyWithoutHome,
        ),
        (
            &all,
            Placement { home: Some(HomeSetting::At(west())), autonomy_ms: Some(10_000), ..unset() },
            PlacementError::AutonomyOutOfRange { ms: 10_000, lease_ms: 10_000 },
        ),
        (&all, Placement { keep: Some(1), ..unset() }, PlacementError::KeepWithoutIdle),
        (
            &all,
            Placement { away: Some(AwayPolicy::Idle), keep: Some(5), ..unset() },
            PlacementError::KeepsMore { keep: 5, entitled: 4 },
        ),
    ];
    for (set, placement, flaw) in rows {
        let refusal = CommandRefusal::InvalidPlacement { set: set.clone(), flaw };
        assert_eq!(apply_placement(&mut ledger, set, placement), CommandOutcome::Refused(refusal));
    }
}

#[test]
fn a_later_end_extends_a_drain_and_undoes_no_stand_down() {
    let spare = backup_for("east", production_set("spare", &[("cpa", 5)]));
    let mut ledger = bootstrapped_ledger(&[(1, "east"), (2, "west")], vec![spare]);
    open_next_lease(&mut ledger, 1, 1);
    open_next_lease(&mut ledger, 2, 2);
    let drain = |ms| as_order(Command::DrainSite { site: site("east"), for_ms: Some(ms) });
    let set: SetName = "spare".parse().unwrap();
    apply_ok(&mut ledger, &drain(20_000));
    apply_ok(&mut ledger, &as_order(Command::StandDown { set: set.clone() }));
    assert!(matches!(ledger.apply(&drain(10_000)), CommandOutcome::Refused(_)));
    let number = |ledger: &Ledger| {
        ledger.sites().find_map(|(_, site)| Some(site.drain.as_ref()?.operator_override.number))
    };
    let first = number(&ledger);
    apply_ok(&mut ledger, &drain(60_000));
    assert!(number(&ledger) > first, "a resume of the first order would end this one");
    advance_clock(&mut ledger, 30_000);
    assert!(ledger.sites().any(|(_, site)| site.is_drained()));
    assert_eq!(ledger.sets().get(&set).unwrap().state, SetState::Standby);
}
