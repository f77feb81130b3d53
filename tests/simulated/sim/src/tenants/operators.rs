//! What operators do about tenants: they replace the policy, evict calls, and raise the
//! cluster's format level. Half of these actions happen within a moment of another fault.
//!
//! | client | its default tenant | may also name |
//! |---|---|---|
//! | `acme-ivr` | `acme` | |
//! | `dialer-1` | `dialer` | |
//! | `shared-ivr` | `default` | `acme`, and `guest`, which some policies lack |

use leasehold_ledger::command::{Announcement, Command};
use leasehold_ledger::id::{ClientId, FeatureId, ShortText, TenantName};
use leasehold_ledger::policy::{CallTag, EvictionFilter, Policy, TenantRules};
use leasehold_ledger::units::Units;
use leasehold_ledger::{FLOOR_LEVEL, SupportedLevels, TenantCommand};
use leasehold_machines::clock::SECOND;
use leasehold_machines::commands::{announcement, parse};

use crate::event::EngineIndex;
use crate::fault::SimFault;
use crate::rng::SeededRng;
use crate::world::SimWorld;

pub(super) const CLIENTS: [&str; 3] = ["acme-ivr", "dialer-1", "shared-ivr"];
pub(super) const TENANTS: [&str; 4] = ["acme", "dialer", "guest", "default"];
/// An engine names this tenant, which no policy declares.
pub(super) const UNDECLARED_TENANT: &str = "caller-5550100";
/// The client and the tenant of each pass of the final check. `prober` has no limits.
pub(crate) const PROBED_TENANTS: [(&str, &str); 6] = [
    ("shared-ivr", "prober"),
    ("shared-ivr", "prober"),
    ("acme-ivr", "acme"),
    ("dialer-1", "dialer"),
    ("shared-ivr", "guest"),
    ("shared-ivr", "default"),
];
/// The caps that one tenant may have together.
const CAP_PATTERNS: [&[&str]; 5] =
    [&[], &["*"], &["asr.tier1"], &["asr.*", "tts.*"], &["asr.tier1", "cpa"]];

#[derive(Clone, Copy, Debug)]
pub(crate) enum TenantFault {
    NewPolicy,
    Evict,
    Upgrade,
}

impl SimWorld {
    /// Adds the operators' actions to the plan. Most clusters begin with a policy, and some at
    /// the lowest format level that serves.
    pub(crate) fn plan_tenant_faults(&mut self, bootstrap: &mut Vec<Command>) {
        if !self.tenants.is_enabled {
            return;
        }
        self.event_counts.count("run with tenants");
        let heal_at = self.plan.heal_at;
        let rng = &mut self.tenants.rng;
        let mut actions = vec![TenantFault::NewPolicy; 1 + rng.index(4)];
        actions.extend(vec![TenantFault::Evict; rng.index(3)]);
        for action in actions {
            let at = match self.plan.faults.get(rng.index(2 * self.plan.faults.len())) {
                Some((at, _)) => (at + rng.below(SECOND)).saturating_sub(SECOND / 2),
                None => rng.below(heal_at),
            };
            self.plan.faults.push((at, SimFault::Tenants(action)));
        }
        if rng.chance_per_mille(700) {
            bootstrap.push(self.next_policy());
        } else if !self.plan.has_unlimited_sets
            && rng.chance_per_mille(500)
            && let Some(Command::Bootstrap(config)) = bootstrap.first_mut()
        {
            config.level = FLOOR_LEVEL;
            self.plan.begins_at_floor = true;
            let upgrade = SimFault::Tenants(TenantFault::Upgrade);
            self.plan.faults.push((rng.below(heal_at / 2), upgrade));
        }
    }

    pub(crate) fn apply_tenant_fault(&mut self, fault: TenantFault) {
        let (kind, commands) = match fault {
            TenantFault::NewPolicy => ("fault policy replaced", vec![self.next_policy()]),
            TenantFault::Evict => ("fault eviction ordered", vec![self.random_eviction()]),
            TenantFault::Upgrade => ("fault format level raised", self.upgrade_commands()),
        };
        self.event_counts.count(&format!("{kind}, {:?}", self.plan.profile));
        self.append(commands, None);
    }

    /// The client of an engine, and the tenant that its next checkout names.
    pub(crate) fn next_caller(&mut self, engine: EngineIndex) -> (ClientId, Option<TenantName>) {
        if !self.tenants.is_enabled {
            return (ClientId(engine as u64), None);
        }
        let client = CLIENTS[engine % CLIENTS.len()];
        let rng = &mut self.tenants.rng;
        let tenant = match rng.below(20) {
            0 => Some(UNDECLARED_TENANT),
            1 => Some(TENANTS[rng.index(TENANTS.len())]),
            2..=10 if client == "shared-ivr" => Some("acme"),
            11..=15 if client == "shared-ivr" => Some("guest"),
            _ => None,
        };
        (ClientId::from_name(client), tenant.map(parse))
    }

    /// Changes the rules of about half of the tenants, or removes the policy.
    fn next_policy(&mut self) -> Command {
        let current = self.raft.ledger.policy();
        let mut policy = current.to_policy();
        let rng = &mut self.tenants.rng;
        for name in TENANTS {
            if !policy.tenants.contains_key(name) || rng.chance_per_mille(500) {
                let mut rules = random_rules(name, self.plan.timings.lease_ms, rng);
                rules.has_soft_caps = self.plan.has_unlimited_sets && name == "acme";
                policy.tenants.insert(parse(name), rules);
            }
        }
        policy.tenants.insert(parse("prober"), access_rules("prober"));
        if rng.chance_per_mille(200) {
            policy.tenants.remove("guest");
        }
        if !current.is_empty() && rng.chance_per_mille(80) {
            self.event_counts.count("fault policy removed");
            policy = Policy::default();
        }
        debug_assert_eq!(policy.validate(), Ok(()));
        Command::Tenants(TenantCommand::SetPolicy { after: current.revision(), policy })
    }

    fn random_eviction(&mut self) -> Command {
        let ledger = &self.raft.ledger;
        let rng = &mut self.tenants.rng;
        let older_than_ms = rng.below(2 * self.plan.timings.lease_ms);
        // An index beyond a list leaves the condition out.
        let filter = EvictionFilter {
            engine: Default::default(),
            client: CLIENTS.get(rng.index(5)).map(|name| ClientId::from_name(name)),
            tenant: TENANTS.get(rng.index(10)).and_then(|name| ledger.tenant_id(name)),
            features: ["asr.*", "tts.chris"].get(rng.index(6)).map(|pattern| parse(pattern)),
            started_by_s: CallTag::second_after(ledger.clock_ms().saturating_sub(older_than_ms)),
        };
        let calls = ShortText::from_text_lossy("calls of acme-ivr");
        Command::Tenants(TenantCommand::Evict { filter, calls })
    }

    fn upgrade_commands(&self) -> Vec<Command> {
        let announcements = self.processes.iter().map(|process| {
            let announcement = announcement(self.machines[process.machine].role);
            let announcement = Announcement { process: process.id, ..announcement };
            Command::Announce { node: process.node, announcement }
        });
        let to = SupportedLevels::THIS_BUILD.highest;
        let raise = Command::RaiseLevel { from: self.raft.ledger.level(), to };
        announcements.chain([raise]).collect()
    }
}

/// These rules never change, so a call that began without a policy has only one possible tenant.
fn access_rules(tenant: &str) -> TenantRules {
    let mut rules = TenantRules::default();
    let default_for = CLIENTS.into_iter().filter(|client| client.starts_with(tenant));
    rules.default_for.extend(default_for.map(ShortText::from_text_lossy));
    if !["dialer", "default"].contains(&tenant) {
        rules.clients.insert(ShortText::from_text_lossy("shared-ivr"));
    }
    rules
}

fn random_rules(tenant: &str, lease_ms: u64, rng: &mut SeededRng) -> TenantRules {
    let mut rules = access_rules(tenant);
    for pattern in CAP_PATTERNS[rng.index(CAP_PATTERNS.len())] {
        // Nodes keep idle permits only of the larger caps.
        let cap = if rng.chance_per_mille(200) { rng.between(5, 9) } else { rng.between(1, 4) };
        rules.cap.insert(parse(pattern), Units::new(cap).unwrap_or_default());
    }
    if rng.chance_per_mille(100) {
        rules.features = Some([parse("asr.*"), parse("cpa")].into());
    }
    let feature: FeatureId = parse(["asr.tier1", "asr.tier1", "tts.chris", "cpa"][rng.index(4)]);
    if rng.chance_per_mille(400) && rules.allows(&feature) {
        let cap = rules.cap_for(&feature).map_or(6, |(_, cap)| cap.get());
        rules.reserve.insert(feature, Units::new(rng.between(1, cap)).unwrap_or_default());
        rules.reserve_site = rng.chance_per_mille(500).then(|| parse("east"));
    }
    if rng.chance_per_mille(100) {
        rules.max_duration_s = u32::try_from(rng.between(lease_ms, 5 * lease_ms) / 1_000).ok();
    }
    rules
}
