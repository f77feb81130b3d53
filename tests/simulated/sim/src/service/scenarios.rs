//! Scripted scenarios about who gets a unit next. The cluster has a single one, which a call
//! at node 0 uses. The seed selects a scenario, and when it begins between two heartbeats.

use leasehold_client::state_machine::RpcItems;
use leasehold_ledger::time::Timings;
use leasehold_machines::commands::production_set;
use leasehold_messages::ResponseTicket;
use leasehold_wire::v1;

use super::mutations::{forged_list, forged_unfreeze};
use crate::mutation::Mutation;
use crate::testbed::stage::{FEATURE, ScenarioStage};

const TENANT: &str = "default";
/// After this time, all nodes know that the lease of a dead one has ended.
const LEASE_END_MS: u64 = 12_000;
/// Enough for a request and its commits.
const STEP_MS: u64 = 200;
/// A prime, so that seeds reach each millisecond between two heartbeats.
const PHASE_STEP_MS: u64 = 137;
/// The testbed drops the response to this ticket.
const UNKNOWN_TICKET: ResponseTicket = 0;

/// The second argument is the receipt of the call.
type ServiceScript = fn(&mut ScenarioStage, Vec<u8>) -> Result<(), String>;

const SCENARIOS: [ServiceScript; 7] = [
    listed_call,
    repeated_checkin,
    delayed_checkin,
    delayed_renewal,
    lapsed_call,
    longest_waiter,
    delayed_hand_over,
];

pub(super) fn run(seed: u64, mutation: Option<Mutation>) -> Result<(), String> {
    let script = SCENARIOS[usize::try_from(seed).unwrap_or(0) % SCENARIOS.len()];
    run_script(script, seed, mutation)?;
    run_script(unanswered_grant, seed, mutation)
}

fn run_script(script: ServiceScript, seed: u64, mutation: Option<Mutation>) -> Result<(), String> {
    let set = production_set("main", [(FEATURE, 1)]);
    let mut stage = ScenarioStage::new(mutation, vec![set]);
    stage.wait(seed / SCENARIOS.len() as u64 * PHASE_STEP_MS % Timings::default().heartbeat_ms);
    stage.begin_calls(0, TENANT, 1);
    let receipt = stage.take_receipt().ok_or("the first call was denied")?;
    script(&mut stage, receipt)
}

/// After a planned stop, a plain check-in frees the unit, as engines of all releases send it.
fn listed_call(stage: &mut ScenarioStage, receipt: Vec<u8>) -> Result<(), String> {
    stage.cluster.stop(0);
    stage.wait(STEP_MS);
    let granted = check_in_and_call(stage, receipt);
    stage.require("calls on a stopped node's unit", granted, 1)
}

/// The engine names the call's request as unanswered: first although it uses the grant, and then in earnest.
fn unanswered_grant(stage: &mut ScenarioStage, receipt: Vec<u8>) -> Result<(), String> {
    for (kept_receipt, subject, expected) in [
        (receipt, "units granted twice", 0),
        (Vec::new(), "calls on the unit of an unanswered grant", 1),
    ] {
        let item = v1::CheckinItem {
            unanswered_request_id: 1_u128.to_be_bytes().to_vec().into(),
            kept_receipt: kept_receipt.into(),
            ..Default::default()
        };
        stage.send(0, 0, RpcItems::Checkin(vec![item]));
        stage.wait(STEP_MS);
        let granted = stage.begin_calls(0, TENANT, 1);
        stage.require(subject, granted, expected)?;
    }
    Ok(())
}

/// The answer to the first check-in was lost, and the retry reaches another node.
fn repeated_checkin(stage: &mut ScenarioStage, receipt: Vec<u8>) -> Result<(), String> {
    late_checkin(stage, receipt, &[Mutation::AnyCheckinFrees])
}

/// The retry has reached node 0, and the first attempt arrives late at another node.
fn delayed_checkin(stage: &mut ScenarioStage, receipt: Vec<u8>) -> Result<(), String> {
    late_checkin(stage, receipt, &[Mutation::AnyCheckinFrees, Mutation::FirstCheckinFrees])
}

/// Under the mutations in `trusting`, the cluster takes this check-in as a proof.
fn late_checkin(
    stage: &mut ScenarioStage,
    receipt: Vec<u8>,
    trusting: &[Mutation],
) -> Result<(), String> {
    grant_again_and_die(stage, &receipt)?;
    if stage.cluster.hooks.mutation.is_some_and(|mutation| trusting.contains(&mutation)) {
        stage.cluster.propose(Vec::from_iter(forged_list(&receipt)));
    }
    let granted = check_in_and_call(stage, receipt);
    stage.require("units granted twice", granted, 0)
}

/// A late renewal of the ended call moves the unit of the running one.
fn delayed_renewal(stage: &mut ScenarioStage, receipt: Vec<u8>) -> Result<(), String> {
    grant_again_and_die(stage, &receipt)?;
    let item = v1::RenewItem { receipt: receipt.clone().into(), age_ms: 1, ..Default::default() };
    stage.send(1, 0, RpcItems::Renew(vec![item]));
    stage.wait(STEP_MS);
    let granted = check_in_and_call(stage, receipt);
    stage.require("units granted twice", granted, 0)
}

/// After an outage, new callers ask ten times as often as the lapsed call, which still gets the unit.
fn lapsed_call(stage: &mut ScenarioStage, receipt: Vec<u8>) -> Result<(), String> {
    stage.cluster.kill(0);
    stage.cluster.set_isolated(1, true);
    stage.wait(45_000);
    stage.cluster.set_isolated(1, false);
    for _ in 0..20 {
        stage.request_replacement(1, "lapsed", receipt.clone());
        for _ in 0..10 {
            stage.wait(40);
            stage.request(1, TENANT, 1, 0);
        }
    }
    stage.end_calls(TENANT, 1);
    stage.require("lapsed calls served first", stage.running(), 1)
}

/// A caller who has waited for long at another node goes before one who has just come to node 0.
fn longest_waiter(stage: &mut ScenarioStage, receipt: Vec<u8>) -> Result<(), String> {
    stage.request(1, "patient", 1, 10_000);
    stage.wait(5_000);
    stage.request(0, TENANT, 1, 5_000);
    stage.wait(STEP_MS);
    stage.check_in(0, receipt);
    stage.wait(1_000);
    stage.end_calls(TENANT, 1);
    stage.require("longest waiters served first", stage.running(), 1)
}

/// After an outage, node 0 renews the call, and then gets a late request to hand it over to node 1. That
/// node's lease ended 8 s earlier, so a wait that counts from there ends while the call still runs.
fn delayed_hand_over(stage: &mut ScenarioStage, receipt: Vec<u8>) -> Result<(), String> {
    stage.cluster.kill(1);
    stage.cluster.set_isolated(0, true);
    stage.wait(15_000);
    stage.cluster.set_isolated(0, false);
    // The new leader has renewed the lease of node 0, and still listens for node 1.
    stage.wait(3_000);
    let item =
        v1::RenewItem { receipt: receipt.clone().into(), age_ms: 18_000, ..Default::default() };
    stage.send(0, 0, RpcItems::Renew(vec![item]));
    stage.wait(STEP_MS);
    let dead_node = stage.cluster.machines[1].node;
    stage.cluster.at_machine(0, |grantor, now| {
        grantor.handle_hand_over(now, &receipt, dead_node, UNKNOWN_TICKET);
    });
    stage.wait(26_000);
    if stage.cluster.hooks.mutation == Some(Mutation::WaitIgnoresLaterMove) {
        let unfreeze = forged_unfreeze(stage.cluster.ledger());
        stage.cluster.propose(vec![unfreeze]);
        stage.wait(STEP_MS);
    }
    let granted = stage.begin_calls(0, TENANT, 1);
    stage.require("units granted twice", granted, 0)
}

/// The call ends, and node 0 grants its unit to another one, which runs without a renewal.
fn grant_again_and_die(stage: &mut ScenarioStage, receipt: &[u8]) -> Result<(), String> {
    stage.check_in(0, receipt.to_vec());
    stage.begin_calls(0, TENANT, 1);
    stage.take_receipt().ok_or("the second call was denied")?;
    stage.cluster.kill(0);
    stage.wait(LEASE_END_MS);
    Ok(())
}

/// Checks in at node 1, and returns how many units a new caller gets there.
fn check_in_and_call(stage: &mut ScenarioStage, receipt: Vec<u8>) -> u64 {
    stage.check_in(1, receipt);
    stage.wait(STEP_MS);
    stage.begin_calls(1, TENANT, 1)
}
