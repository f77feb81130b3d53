//! A benchmark of small caps: five nodes with delayed messages serve many tenants, each with a cap
//! of 5. `make bench` runs it in a release build.
//!
//! Each tenant offers 4 erlangs: its callers arrive at random, at any node, and don't wait. By
//! Erlang's loss formula, an ideal cap denies 20 % of them. The benchmark counts each tenant's
//! running calls itself, so it can tell which denials an ideal cap would not have made.

use std::collections::BTreeMap;
use std::time::Duration;

use leasehold_grantor::message::{CheckoutItem, GrantorResponse};
use leasehold_ledger::command::CommandOutcome;
use leasehold_ledger::policy::{ANY_CLIENT, TenantRules};
use leasehold_ledger::time::Timings;
use leasehold_ledger::units::Units;
use leasehold_machines::EngineRequest;
use leasehold_machines::commands::{parse, policy_command};
use leasehold_messages::ResponseTicket;
use sha2::{Digest, Sha256};

use crate::cost_table::{CostTable, kilobytes};
use crate::measured_cluster::{
    MeasuredCluster, checkin, checkout_item, cpu_time_of, delays, floating_sets, renewal,
    with_autonomy,
};

const NODES: u64 = 5;
const CAP: u64 = 5;
const OFFERED_ERLANGS: f64 = 4.0;
/// Short calls are the hard case, because a larger share of the permits is between two nodes.
const MEAN_CALL_MS: f64 = 30_000.0;
/// Three mean calls, after which the tenants are as full as they get.
const WARM_UP_MS: u64 = 90_000;
const RENEWAL_INTERVAL_MS: u64 = 10_000;

#[test]
fn small_caps_deny_only_tenants_that_are_full() {
    let counts = TenantLoad::start(20, 20, false).run(30_000);
    assert!(counts.denied > 0 && counts.denied_below_cap == 0, "{counts:?}");
}

/// Memory comes first, while the process has no freed memory to use again.
#[test]
#[ignore = "measures a release build: make bench"]
fn costs_and_denials_with_many_tenants() {
    let costs = cost_table();
    denial_table().print_and_check();
    costs.print_and_check();
}

fn cost_table() -> CostTable {
    let header = "| five nodes, a cap of 5 for each tenant | 200 tenants | 2,000 | ratio";
    let mut table = CostTable::new("by tenants", header.to_owned());
    let mut add_row = |label, limit, [few, many]: [f64; 2]| {
        [few, many, many / few].into_iter().for_each(|value| table.add(label, limit, value));
    };
    let mut memory_kb = Vec::new();
    let mut loads = [200, 2_000].map(|tenants| {
        let before_kb = resident_kb();
        let load = TenantLoad::start(tenants, 2, false);
        memory_kb.push(resident_kb() - before_kb);
        load
    });
    // They take turns, so that a change of the machine's speed affects both.
    for _ in 0..12 {
        for load in &mut loads {
            load.run(10_000);
        }
    }
    let both = |measure: fn(&TenantLoad) -> f64| loads.each_ref().map(measure);
    let calls_ms = both(|load| load.cluster.cost().as_secs_f64() * 1e3);
    // Ten times the tenants make ten times the calls, and each looks into deeper trees.
    add_row("ms of CPU for two minutes of calls", Some(14.0), calls_ms);
    add_row("kB of memory, with the callers", Some(10.0), [memory_kb[0], memory_kb[1]]);
    add_row(
        "kB that the ledger stores",
        None,
        both(|load| kilobytes(&load.cluster.replica.ledger)),
    );
    add_row("ms of CPU to apply the policy", None, both(|load| load.apply_ms));
    table
}

fn denial_table() -> CostTable {
    let header = "| 1,000 caps of 5 on five nodes | round trips of 2 ms | 20 ms | 80 ms \
                  | 2 ms, with an autonomy | highest";
    let mut table = CostTable::new("by caps", header.to_owned());
    let runs =
        [(2, false), (20, false), (80, false), (2, true)].map(|(round_trip_ms, has_autonomy)| {
            TenantLoad::start(1_000, round_trip_ms, has_autonomy).run(300_000)
        });
    let mut add_row = |label, limit, measure: fn(RequestCounts) -> f64| {
        let values = runs.map(measure);
        let highest = values.into_iter().fold(0.0, f64::max);
        values.into_iter().chain([highest]).for_each(|value| table.add(label, limit, value));
    };
    add_row("thousands of requests", None, |run| run.requests as f64 / 1e3);
    add_row("denied, of 1,000", None, |run| run.per_thousand(run.denied));
    add_row("denied below the cap, of 1,000", Some(1.0), |run| {
        run.per_thousand(run.denied_below_cap)
    });
    add_row("below the cap when the denial arrived, of 1,000", None, |run| {
        run.per_thousand(run.outdated_denials)
    });
    add_row("mean ms until an answer", None, |run| run.waited_ms as f64 / run.requests as f64);
    table
}

/// A cluster, and the callers of all its tenants.
struct TenantLoad {
    cluster: MeasuredCluster,
    tenants: Vec<TenantUse>,
    now_ms: u64,
    next_arrival_ms: f64,
    random_draws: u64,
    requests: BTreeMap<ResponseTicket, Caller>,
    /// By the time of their next renewal or their end.
    calls: BTreeMap<(u64, ResponseTicket), RunningCall>,
    /// The CPU time in which ledger and grantors took the policy.
    apply_ms: f64,
}

#[derive(Clone, Copy, Default)]
struct TenantUse {
    running: u64,
    /// When the tenant last fell below its cap.
    full_until_ms: u64,
}

struct Caller {
    tenant: usize,
    node: u64,
    arrived_ms: u64,
}

struct RunningCall {
    caller: Caller,
    receipt: Vec<u8>,
    ends_ms: u64,
}

#[derive(Clone, Copy, Debug, Default)]
struct RequestCounts {
    requests: u64,
    denied: u64,
    /// The tenant was below its cap all the time from the request to the denial.
    denied_below_cap: u64,
    /// The tenant was below its cap at the end of that time.
    outdated_denials: u64,
    waited_ms: u64,
}

impl RequestCounts {
    fn per_thousand(self, count: u64) -> f64 {
        1e3 * count as f64 / self.requests as f64
    }
}

impl TenantLoad {
    /// Applies the policy, and warms up. Licenses are never short.
    fn start(tenants: usize, round_trip_ms: u64, has_autonomy: bool) -> Self {
        let sets = floating_sets("set", 0..1, 100_000);
        let sets = if has_autonomy { with_autonomy("east", sets) } else { sets };
        let mut cluster = MeasuredCluster::with_sets(NODES, Timings::default(), sets);
        let names: Vec<String> = (0..tenants).map(tenant_name).collect();
        let command =
            policy_command(cluster.ledger(), names.iter().map(|name| (name.as_str(), capped())));
        let apply_time = cpu_time_of(|| {
            assert_eq!(cluster.apply(&[command]), [CommandOutcome::Done]);
            cluster.run_until_idle();
        });
        let apply_ms = apply_time.as_secs_f64() * 1e3;
        cluster.delays = delays(round_trip_ms / 2);
        let mut load = Self {
            cluster,
            tenants: vec![TenantUse::default(); tenants],
            now_ms: 0,
            next_arrival_ms: 0.0,
            random_draws: 0,
            requests: BTreeMap::new(),
            calls: BTreeMap::new(),
            apply_ms,
        };
        load.run(WARM_UP_MS);
        assert!(load.cluster.ledger().unconfirmed_nodes().is_empty());
        load.cluster.reset_measurements();
        load
    }

    fn run(&mut self, duration_ms: u64) -> RequestCounts {
        let mean_gap_ms = MEAN_CALL_MS / OFFERED_ERLANGS / self.tenants.len() as f64;
        let mut counts = RequestCounts::default();
        for _ in 0..duration_ms {
            self.now_ms += 1;
            while let Some(due) = self.calls.first_entry()
                && due.key().0 <= self.now_ms
            {
                let ((_, ticket), call) = due.remove_entry();
                self.renew_or_end(ticket, call);
            }
            while self.next_arrival_ms <= self.now_ms as f64 {
                self.next_arrival_ms += self.exponential(mean_gap_ms);
                self.request_checkout();
            }
            self.cluster.tick(1);
            while let Some((ticket, answer)) = self.cluster.responses.pop_first() {
                self.on_answer(ticket, answer, &mut counts);
            }
        }
        counts
    }

    fn request_checkout(&mut self) {
        let tenant = self.random() as usize % self.tenants.len();
        let node = 1 + u64::from(self.random()) % NODES;
        let ticket = self.cluster.new_tickets(1).start;
        let item = CheckoutItem {
            tenant: Some(parse(&tenant_name(tenant))),
            ..checkout_item(ticket, &[0], 0)
        };
        self.requests.insert(ticket, Caller { tenant, node, arrived_ms: self.now_ms });
        self.cluster.send(node, EngineRequest::Checkout(item), ticket);
    }

    fn on_answer(
        &mut self,
        ticket: ResponseTicket,
        answer: GrantorResponse,
        counts: &mut RequestCounts,
    ) {
        let Some(caller) = self.requests.remove(&ticket) else {
            assert!(!matches!(answer, GrantorResponse::Denied(_)), "a running call: {answer:?}");
            return;
        };
        counts.requests += 1;
        counts.waited_ms += self.now_ms - caller.arrived_ms;
        let tenant = &mut self.tenants[caller.tenant];
        let is_below_cap = tenant.running < CAP;
        if let GrantorResponse::Granted { receipt, .. } = answer {
            assert!(is_below_cap, "tenant {} is above its cap", caller.tenant);
            tenant.running += 1;
            let duration = Duration::from_secs_f64(self.exponential(MEAN_CALL_MS) / 1e3);
            let ends_ms = self.now_ms + u64::try_from(duration.as_millis()).unwrap();
            self.schedule(ticket, RunningCall { caller, receipt, ends_ms });
        } else {
            counts.denied += 1;
            counts.outdated_denials += u64::from(is_below_cap);
            counts.denied_below_cap +=
                u64::from(is_below_cap && tenant.full_until_ms <= caller.arrived_ms);
        }
    }

    fn renew_or_end(&mut self, ticket: ResponseTicket, call: RunningCall) {
        if call.ends_ms > self.now_ms {
            self.cluster.send(
                call.caller.node,
                renewal(&call.receipt, RENEWAL_INTERVAL_MS),
                ticket,
            );
            return self.schedule(ticket, call);
        }
        let tenant = &mut self.tenants[call.caller.tenant];
        if tenant.running == CAP {
            tenant.full_until_ms = self.now_ms;
        }
        tenant.running -= 1;
        self.cluster.send(call.caller.node, checkin(&call.receipt), ticket);
    }

    fn schedule(&mut self, ticket: ResponseTicket, call: RunningCall) {
        self.calls.insert((call.ends_ms.min(self.now_ms + RENEWAL_INTERVAL_MS), ticket), call);
    }

    fn exponential(&mut self, mean: f64) -> f64 {
        -mean * (f64::from(self.random().max(1)) / f64::from(u32::MAX)).ln()
    }

    /// The hash of a counter, so every run has the same callers.
    fn random(&mut self) -> u32 {
        self.random_draws += 1;
        u32::from_be_bytes(Sha256::digest(self.random_draws.to_be_bytes())[..4].try_into().unwrap())
    }
}

fn capped() -> TenantRules {
    let cap = [(parse("asr.*"), Units::new(CAP).unwrap())].into();
    TenantRules { clients: [parse(ANY_CLIENT)].into(), cap, ..TenantRules::default() }
}

fn tenant_name(tenant: usize) -> String {
    format!("tenant-{tenant:04}")
}

/// The heap and stacks of this process.
fn resident_kb() -> f64 {
    let memory = std::fs::read_to_string("/proc/self/smaps_rollup").unwrap();
    let line = memory.lines().find(|line| line.starts_with("Anonymous:")).unwrap();
    line.split_whitespace().nth(1).unwrap().parse().unwrap()
}
