//! Scripted scenarios for rules of tenants that need many tenants, a full queue or exact
//! numbers. They count what an engine gets, if a rule shows there. The seed selects a scenario and its
//! `size`, which is the cap or the reservation.
//!
//! The ledger divides pools inside `apply`, where no message can be changed. So the mutations of
//! those rules give it the policy or entitlement that yields the wrong division.

use leasehold_ledger::id::ShortText;
use leasehold_ledger::policy::{ANY_CLIENT, TenantRules};
use leasehold_ledger::testing::fixture::{backup_for, unit_count};
use leasehold_machines::commands::{parse, production_set};
use leasehold_types::entitlement::LicenseSet;

use super::{FIRST_TENANT_SEED, mutations};
use crate::event_counts::EventCounts;
use crate::mutation::Mutation;
use crate::plan::FIRST_DENSE_SEED;
use crate::rng::SeededRng;
use crate::testbed::stage::{FEATURE, QUEUE_KEYS_PER_CLIENT, SETTLE_MS, ScenarioStage};

/// The beginning of each violation.
pub(crate) const SCENARIO_PREFIX: &str = "scenario: ";
/// A tenant without rules of its own.
const OTHERS: &str = "default";
/// A draw from the reserve takes less than this, and a recall takes more.
const ROUND_TRIP_MS: u64 = 25;

type ScenarioScript = fn(Option<Mutation>, u64) -> Result<(), String>;

const SCENARIOS: [ScenarioScript; 19] = [
    many_idle_tenants,
    full_tenant,
    small_cap,
    isolated_site,
    backup_set,
    two_sets,
    renamed_set,
    reservation_in_full_pool,
    small_entitlement,
    full_queue,
    borrowed_units,
    new_cap,
    unconfirmed_cap,
    dead_node,
    restart,
    age_after_move,
    lost_eviction,
    waiting_at_cap,
    free_shared_units,
];

/// Runs the scenario of a seed, if it has tenants. Returns the first broken rule.
pub(crate) fn run(
    seed: u64,
    mutation: Option<Mutation>,
    event_counts: &mut EventCounts,
) -> Option<String> {
    let number = usize::try_from(seed.checked_sub(FIRST_TENANT_SEED)?).ok()?;
    let round = number / SCENARIOS.len();
    // Scenarios have no random faults, so the quick seeds play each only once with each of three sizes.
    let size = if seed - FIRST_TENANT_SEED < FIRST_DENSE_SEED {
        *[5, 2, 12].get(round)?
    } else {
        SeededRng::new(seed).between(2, 20)
    };
    event_counts.count("scenario played");
    let violation = SCENARIOS[number % SCENARIOS.len()](mutation, size).err()?;
    Some(format!("{SCENARIO_PREFIX}{violation}"))
}

fn many_idle_tenants(mutation: Option<Mutation>, size: u64) -> Result<(), String> {
    let mut stage = ScenarioStage::new(mutation, vec![floating("main", 1_000)]);
    let names: Vec<String> = (0..300).map(|number| format!("tenant-{number}")).collect();
    stage.set_policy(names.iter().map(|name| (name.as_str(), capped(size))));
    names.iter().for_each(|name| stage.request(0, name, 1, 0));
    stage.wait(SETTLE_MS);
    stage.require("idle tenants served", stage.running(), 300)
}

fn full_tenant(mutation: Option<Mutation>, size: u64) -> Result<(), String> {
    let mut stage = ScenarioStage::new(mutation, vec![floating("main", 3 * size)]);
    stage.set_policy([("acme", capped(size))]);
    stage.begin_calls(0, "acme", size);
    (0..5 * size).for_each(|_| stage.request(0, "acme", 1, 10_000));
    stage.wait(1_000);
    stage.require("requests that wait at a full cap", stage.unanswered(), size)?;
    let granted = stage.begin_calls(1, OTHERS, 2 * size);
    stage.require("calls beside a full tenant", granted, 2 * size)?;
    stage.end_calls("acme", size);
    stage.wait(1_000);
    stage.require("calls after the wait", stage.running(), 3 * size)
}

fn small_cap(mutation: Option<Mutation>, size: u64) -> Result<(), String> {
    let mut stage = stage_with_calls(mutation, capped(size), size);
    stage.end_calls("acme", size);
    stage.wait(100);
    (0..size / 2).for_each(|_| stage.request(1, "acme", 1, 0));
    stage.wait(ROUND_TRIP_MS);
    stage.require("calls served without a recall", stage.running(), size / 2)
}

fn isolated_site(mutation: Option<Mutation>, size: u64) -> Result<(), String> {
    let mut stage = ScenarioStage::new(mutation, vec![autonomous(3 * size)]);
    stage.set_policy([("acme", capped(size))]);
    stage.begin_calls(0, "acme", size);
    stage.end_calls("acme", 1);
    stage.wait(SETTLE_MS);
    stage.cluster.set_isolated(0, true);
    stage.wait(60_000);
    stage.end_calls("acme", size);
    let granted = stage.begin_calls(0, "acme", size + 1);
    stage.require("calls at the isolated site", granted, size)
}

fn backup_set(mutation: Option<Mutation>, size: u64) -> Result<(), String> {
    let backup = backup_for("east", floating("backup", 3 * size));
    let mut stage = ScenarioStage::new(mutation, vec![autonomous(3 * size), backup]);
    stage.set_policy([("acme", capped(size))]);
    stage.begin_calls(0, "acme", size);
    stage.cluster.power_off(0);
    stage.end_calls("acme", size);
    stage.wait(90_000);
    let granted = stage.begin_calls(1, "acme", size + 1);
    stage.require("calls on the backup set", granted, size)
}

fn two_sets(mutation: Option<Mutation>, size: u64) -> Result<(), String> {
    let sets = vec![floating("main", 2 * size), floating("second", 2 * size)];
    let mut stage = ScenarioStage::new(mutation, sets);
    let times = if mutation == Some(Mutation::ReservedInEachSet) { 2 } else { 1 };
    stage.set_policy([("acme", reserved(times * size))]);
    stage.begin_calls(0, "acme", size);
    let granted = stage.begin_calls(1, OTHERS, 3 * size + 1);
    stage.require("calls on shared units", granted, 3 * size)
}

fn renamed_set(mutation: Option<Mutation>, size: u64) -> Result<(), String> {
    let mut stage = ScenarioStage::new(mutation, vec![floating("main", 2 * size)]);
    stage.set_policy([("acme", reserved(size))]);
    stage.cluster.install(vec![floating("renewed", 2 * size)]);
    if mutation == Some(Mutation::ReservationEndsWithSet) {
        stage.set_policy([("acme", unlimited())]);
    }
    stage.wait(SETTLE_MS);
    stage.begin_calls(1, OTHERS, 2 * size);
    require_reserved(&mut stage, "acme", size)
}

fn reservation_in_full_pool(mutation: Option<Mutation>, size: u64) -> Result<(), String> {
    let mut stage = ScenarioStage::new(mutation, vec![floating("main", 3 * size)]);
    stage.begin_calls(0, OTHERS, 3 * size);
    if mutation == Some(Mutation::PartsHaveOwnReserves) {
        stage.cluster.install(vec![floating("main", 4 * size)]);
    }
    stage.set_policy([("acme", reserved(size))]);
    let granted = stage.begin_calls(1, "acme", size);
    stage.require("calls above the signed units", granted, 0)?;
    for _ in 0..size {
        stage.end_calls(OTHERS, 1);
        stage.begin_calls(0, OTHERS, 1);
    }
    require_reserved(&mut stage, "acme", size)
}

fn small_entitlement(mutation: Option<Mutation>, size: u64) -> Result<(), String> {
    let mut stage = ScenarioStage::new(mutation, vec![floating("main", 8 * size)]);
    stage.set_policy([("acme", reserved(6 * size)), ("bank", reserved(2 * size))]);
    stage.cluster.install(vec![floating("main", 4 * size)]);
    if mutation == Some(Mutation::FirstReservationWins) {
        stage.set_policy([("acme", reserved(4 * size)), ("bank", unlimited())]);
    }
    stage.wait(SETTLE_MS);
    stage.begin_calls(0, "acme", 4 * size);
    require_reserved(&mut stage, "bank", size)
}

fn full_queue(mutation: Option<Mutation>, size: u64) -> Result<(), String> {
    let shared = 2 * QUEUE_KEYS_PER_CLIENT;
    let mut stage = ScenarioStage::new(mutation, vec![floating("main", shared + size)]);
    stage.set_policy([("acme", reserved(size))]);
    stage.request(1, OTHERS, shared, 0);
    stage.wait(1_000);
    (1..=shared).for_each(|units| stage.request(1, OTHERS, units, 10_000));
    stage.wait(100);
    stage.require("requests in the full queue", stage.unanswered(), QUEUE_KEYS_PER_CLIENT)?;
    require_reserved(&mut stage, "acme", size)
}

fn borrowed_units(mutation: Option<Mutation>, size: u64) -> Result<(), String> {
    let mut stage =
        ScenarioStage::new(mutation, vec![autonomous(size), floating("main", 2 * size)]);
    stage.set_policy([("acme", reserved(size)), ("bank", unlimited())]);
    stage.begin_calls(1, OTHERS, size);
    stage.begin_calls(0, "bank", size);
    stage.cluster.power_off(0);
    stage.wait(45_000);
    stage.require("calls that survive", stage.running(), 2 * size)?;
    stage.end_calls(OTHERS, size);
    stage.begin_calls(1, OTHERS, size);
    require_reserved(&mut stage, "acme", size)
}

fn new_cap(mutation: Option<Mutation>, size: u64) -> Result<(), String> {
    let mut stage = stage_with_calls(mutation, unlimited(), 2 * size);
    stage.set_policy([("acme", capped(2 * size))]);
    let granted = stage.begin_calls(1, "acme", 1);
    stage.require("calls above a new cap", granted, 0)?;
    stage.set_policy([("acme", capped(size))]);
    stage.request(0, "acme", 1, 1_000);
    stage.end_calls("acme", 1);
    stage.wait(35_000);
    stage.require("calls under a lowered cap", stage.running(), 2 * size - 1)
}

/// The operator waits for the confirmation, and a partition heals meanwhile.
fn unconfirmed_cap(mutation: Option<Mutation>, size: u64) -> Result<(), String> {
    let mut stage = ScenarioStage::new(mutation, vec![autonomous(3 * size)]);
    stage.cluster.set_isolated(0, true);
    stage.set_policy([("acme", capped(size))]);
    if mutation == Some(Mutation::PolicyConfirmedEarly) {
        let confirmations = mutations::forged_confirmations(stage.cluster.ledger());
        stage.cluster.propose(confirmations);
    }
    stage.wait(1_000);
    if !stage.cluster.ledger().unconfirmed_nodes().is_empty() {
        stage.cluster.set_isolated(0, false);
        stage.wait(SETTLE_MS);
    }
    let granted = stage.begin_calls(0, "acme", size + 1);
    stage.require("calls above a confirmed cap", granted.saturating_sub(size), 0)
}

fn dead_node(mutation: Option<Mutation>, size: u64) -> Result<(), String> {
    let mut stage = stage_with_calls(mutation, capped(size), size);
    stage.cluster.links.engine_without_renewals = Some(0);
    stage.cluster.power_off(0);
    stage.wait(15_000);
    if mutation == Some(Mutation::PermitsNotFrozen) {
        let release = mutations::early_permit_release(stage.cluster.ledger());
        stage.cluster.propose(Vec::from_iter(release));
    }
    stage.wait(1_000);
    let granted = stage.begin_calls(1, "acme", 1);
    stage.require("calls beside those of a dead node", granted, 0)?;
    stage.wait(26_000);
    let granted = stage.begin_calls(1, "acme", size + 1);
    stage.require("calls after the release", granted, size)
}

fn restart(mutation: Option<Mutation>, size: u64) -> Result<(), String> {
    let mut stage = stage_with_calls(mutation, capped(2 * size), size);
    stage.cluster.stop(0);
    stage.wait(15_000);
    stage.cluster.start(0);
    let granted = stage.begin_calls(1, "acme", size + 1);
    stage.require("calls after a restart", granted, size)?;
    stage.wait(30_000);
    let granted = stage.begin_calls(0, "acme", 1);
    stage.require("calls above the cap", granted, 0)
}

/// The calls move after 10 s, are last renewed after 20 s, and expire after 50 s.
fn age_after_move(mutation: Option<Mutation>, size: u64) -> Result<(), String> {
    let rules = TenantRules { max_duration_s: Some(25), ..unlimited() };
    let mut stage = stage_with_calls(mutation, rules, size);
    stage.cluster.stop(0);
    stage.wait(45_000);
    stage.require("calls that have moved", stage.running(), size)?;
    stage.wait(10_000);
    stage.require("calls beyond their longest duration", stage.running(), 0)
}

fn lost_eviction(mutation: Option<Mutation>, size: u64) -> Result<(), String> {
    let mut stage = ScenarioStage::new(mutation, vec![floating("main", size)]);
    stage.set_policy([("acme", TenantRules { max_duration_s: Some(5), ..unlimited() })]);
    stage.begin_calls(0, "acme", size);
    stage.wait(15_000);
    stage.begin_calls(0, OTHERS, 1);
    stage.require("units granted twice", stage.running().saturating_sub(size), 0)?;
    stage.wait(16_000);
    let granted = stage.begin_calls(0, OTHERS, size);
    stage.require("units free after 31 s", granted, size)
}

fn waiting_at_cap(mutation: Option<Mutation>, size: u64) -> Result<(), String> {
    let mut stage = stage_with_calls(mutation, capped(size), size);
    (0..size).for_each(|_| stage.request(1, "acme", 1, 10_000));
    stage.wait(100);
    let node = stage.cluster.machines[1].node;
    let (drawn, _) = stage.cluster.ledger().live_and_frozen_units(node);
    stage.require("licenses drawn for a full tenant", drawn, 0)
}

fn free_shared_units(mutation: Option<Mutation>, size: u64) -> Result<(), String> {
    let mut stage = ScenarioStage::new(mutation, vec![autonomous(size), floating("main", 100)]);
    stage.begin_calls(0, OTHERS, size);
    stage.set_policy([("acme", reserved(size))]);
    stage.cluster.power_off(0);
    stage.wait(45_000);
    stage.require("calls that survive", stage.running(), size)?;
    stage.require("calls on borrowed units", stage.running_on_reserved_units(), 0)
}

/// A cluster with plenty of licenses, where the tenant `acme` has calls at node 0.
fn stage_with_calls(mutation: Option<Mutation>, rules: TenantRules, calls: u64) -> ScenarioStage {
    let mut stage = ScenarioStage::new(mutation, vec![floating("main", 1_000)]);
    stage.set_policy([("acme", rules)]);
    stage.begin_calls(0, "acme", calls);
    stage
}

/// While no shared unit is free, a tenant gets exactly its reserved ones.
fn require_reserved(stage: &mut ScenarioStage, tenant: &str, units: u64) -> Result<(), String> {
    let granted = stage.begin_calls(1, tenant, units + 1);
    stage.require("calls on reserved units", granted, units)
}

fn floating(name: &str, units: u64) -> LicenseSet {
    production_set(name, [(FEATURE, units)])
}

fn autonomous(units: u64) -> LicenseSet {
    LicenseSet { home: Some(parse("east")), autonomy_s: Some(900), ..floating("eastern", units) }
}

fn unlimited() -> TenantRules {
    TenantRules { clients: [ShortText::from_text_lossy(ANY_CLIENT)].into(), ..Default::default() }
}

fn capped(units: u64) -> TenantRules {
    let cap = [(parse(FEATURE), unit_count(units))].into();
    TenantRules { cap, ..unlimited() }
}

fn reserved(units: u64) -> TenantRules {
    let reserve = [(parse(FEATURE), unit_count(units))].into();
    TenantRules { reserve, ..unlimited() }
}
