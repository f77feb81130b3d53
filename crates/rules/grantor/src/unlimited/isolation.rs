//! What a node with unlimited units decides in the leader's place: it activates resident backup sets, starts and
//! ends contracts, and counts the time without contact to the vendor.
//!
//! An [`Isolation`] begins when the lease is over, or earlier if a backup set is due, and is on the disk. It ends
//! only when the ledger has adopted it, and the node has the catalog that shows this. Otherwise a returning link would switch off the units that
//! carry all calls.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use leasehold_ledger::cloud::ContactCount;
use leasehold_ledger::id::{Epoch, PoolId, SetName};
use leasehold_ledger::time::{Moment, Now};
use leasehold_ledger::{
    AutonomyReport, AutonomyView, Catalog, ContractDay, LocalActivation, NodeView, SetRecord,
    SetState,
};
use serde::{Deserialize, Serialize};

use crate::Grantor;
use crate::lease::catalog::CatalogCache;
use crate::observations::Observations;
use crate::units::Pools;
use crate::unlimited::UnlimitedState;

/// All its times advance on the steady clock, so a step of the wall clock stops no service.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Isolation {
    /// For how long processes have run since the last acknowledged heartbeat.
    pub silent_ms: u64,
    /// The time of day, without the times in which no process ran.
    pub unix_ms: i64,
    pub contact: ContactCount,
    pub activations: BTreeMap<SetName, LocalActivation>,
    /// When the node served, by its wall clock. A restart loses the activity log, so the history would take
    /// these times for an outage.
    pub served_unix_ms: Vec<Range<u64>>,
}

/// Keeps the record small in a crash loop. Beyond it, the oldest gap in the service is forgotten.
const MAX_SERVICE_SPANS: usize = 16;

/// How an isolated node's catalog differs from the ledger's.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LocalDecisions {
    pub activated: BTreeSet<SetName>,
    pub today: Option<ContractDay>,
    pub has_contact_lapsed: bool,
    /// The other sites may be down, so this one ignores a drain.
    pub is_on_its_own: bool,
}

#[derive(Debug, Default)]
pub(crate) struct AutonomyState {
    pub(crate) view: AutonomyView,
    view_version: u64,
    pub(crate) isolation: Option<Isolation>,
    pub(crate) served_before_restart: Vec<Range<u64>>,
    adoption: Adoption,
    /// The lease has run out during this isolation.
    has_lost_lease: bool,
    /// Only the wall clock tells for how long no process ran. A wrong reading ends with this process.
    resumed_at: Option<Now>,
    counted_until: Moment,
    pub(crate) next_review_at: Option<Moment>,
}

#[derive(Clone, Copy, Debug, Default)]
enum Adoption {
    #[default]
    Unreported,
    /// This heartbeat and all later ones have named all activations.
    Reported {
        epoch: Epoch,
        seq: u64,
    },
    Committed {
        catalog_version: u64,
    },
}

impl LocalDecisions {
    pub(crate) fn applied_to(&self, mut catalog: Catalog) -> Catalog {
        for name in &self.activated {
            catalog.sets.set_state(name, SetState::Active);
        }
        if let Some(today) = self.today {
            catalog.sets.advance_contracts(&catalog.unlimited_sets, today);
        }
        if self.is_on_its_own {
            catalog.sets.ignore_drains();
        }
        catalog.has_contact_lapsed |= self.has_contact_lapsed;
        catalog
    }
}

impl Isolation {
    fn record_service(&mut self, now: Now, since: Moment) {
        let end_ms = u64::try_from(now.wall_ms).unwrap_or(0);
        let start_ms = end_ms.saturating_sub(now.steady.since(since));
        let spans = &mut self.served_unix_ms;
        match spans.last_mut() {
            Some(last) if start_ms <= last.end => last.end = end_ms,
            Some(_) | None => spans.push(start_ms..end_ms),
        }
        if spans.len() > MAX_SERVICE_SPANS {
            let oldest = spans.remove(0);
            spans[0].start = oldest.start;
        }
    }

    fn advance(&mut self, elapsed_ms: u64) {
        self.silent_ms = self.silent_ms.saturating_add(elapsed_ms);
        self.unix_ms = self.unix_ms.saturating_add_unsigned(elapsed_ms);
        self.contact.age_ms = self.contact.age_ms.saturating_add(elapsed_ms);
        for activation in self.activations.values_mut() {
            activation.active_ms = activation.active_ms.saturating_add(elapsed_ms);
        }
    }
}

impl AutonomyState {
    pub(super) fn resume(&mut self, now: Now, isolation: Option<Isolation>) {
        self.served_before_restart =
            isolation.iter().flat_map(|isolation| isolation.served_unix_ms.clone()).collect();
        self.has_lost_lease = isolation.is_some();
        self.isolation = isolation;
        self.resumed_at = Some(now);
        self.counted_until = now.steady;
        self.next_review_at = Some(now.steady);
    }

    pub(crate) fn apply_view(&mut self, now: Moment, view: &NodeView) {
        if view.version < self.view_version {
            return;
        }
        self.view_version = view.version;
        self.view = view.autonomy.as_deref().cloned().unwrap_or_default();
        if self.view.holds_units {
            self.next_review_at.get_or_insert(now);
        }
    }

    pub(crate) fn on_heartbeat_sent(&mut self, epoch: Epoch, seq: u64) {
        if self.isolation.is_some() && matches!(self.adoption, Adoption::Unreported) {
            self.adoption = Adoption::Reported { epoch, seq };
        }
    }

    pub(crate) fn on_heartbeat_committed(&mut self, heartbeat: (Epoch, u64), catalog_version: u64) {
        if matches!(self.adoption, Adoption::Reported { epoch, seq } if (epoch, seq) <= heartbeat) {
            self.adoption = Adoption::Committed { catalog_version };
        }
    }

    fn today(&self, now: Moment) -> Option<ContractDay> {
        let by_wall_clock =
            self.resumed_at.map(|at| at.wall_ms.saturating_add_unsigned(now.since(at.steady)));
        ContractDay::from_unix_ms(self.isolation.as_ref()?.unix_ms.max(by_wall_clock.unwrap_or(0)))
    }
}

impl Grantor {
    /// Runs with each tick, and does its work once for each heartbeat.
    pub(crate) fn review_isolation(&mut self, now: Now) {
        if self.unlimited.autonomy.next_review_at.is_none_or(|at| now.steady < at) {
            return;
        }
        let timings = *self.catalog.timings();
        let is_leased = self.lease.grant_until().is_some_and(|until| now.steady < until);
        let is_needed =
            self.pools.balances.has_unlimited() || self.unlimited.autonomy.isolation.is_some();
        self.unlimited.autonomy.next_review_at =
            is_needed.then_some(now.steady + timings.heartbeat_ms);
        let activation_at = self.first_activation_at();
        if is_leased && activation_at.is_none_or(|at| now.steady < at) {
            let next_review_at = &mut self.unlimited.autonomy.next_review_at;
            *next_review_at = activation_at.into_iter().chain(*next_review_at).min();
            self.count_isolation(now.steady);
            self.unlimited.end_isolation_if_adopted(&self.catalog);
        } else if self.pools.balances.has_unlimited() {
            self.unlimited.autonomy.has_lost_lease |= !is_leased;
            self.continue_isolation(now.steady);
        }
        self.unlimited.autonomy.counted_until = now.steady;
        if let Some(isolation) = &mut self.unlimited.autonomy.isolation
            && let Some(since) = self.observed.activity.serving_since()
        {
            isolation.record_service(now, since);
        }
        let decisions =
            self.unlimited.autonomy.isolation.as_ref().map(|isolation| LocalDecisions {
                activated: isolation.activations.keys().cloned().collect(),
                today: self.unlimited.autonomy.today(now.steady),
                has_contact_lapsed: (1..=isolation.contact.age_ms)
                    .contains(&isolation.contact.limit_ms),
                is_on_its_own: isolation.silent_ms >= timings.grant_window_ms(),
            });
        if self.catalog.decide_locally(decisions.unwrap_or_default(), &self.config.site) {
            self.pools.operations.clear_results();
        }
        self.save_record(now.steady);
    }

    pub(crate) fn autonomy_report(&self) -> AutonomyReport {
        // While a successor could find an activation, its episode must not end.
        let on_disk = || {
            self.unlimited.record.on_disk().filter_map(|record| record.isolation.as_ref()).last()
        };
        let isolation = self.unlimited.autonomy.isolation.as_ref().or_else(on_disk);
        AutonomyReport {
            is_waiting: self.is_waiting_for_claims(),
            backup_use: self.observed.backup_use(&self.catalog, &self.pools),
            activations: isolation
                .map(|isolation| isolation.activations.clone())
                .unwrap_or_default(),
            contact: isolation.map(|isolation| isolation.contact),
        }
    }

    /// No episode waits for a node that has lost its units. So another report could begin a second one.
    pub(crate) fn forget_counted_activations(&mut self, now: Moment) {
        let AutonomyState { isolation: Some(isolation), view, .. } = &mut self.unlimited.autonomy
        else {
            return;
        };
        if view.is_activation_counted && !view.holds_units && !self.pools.balances.has_unlimited() {
            isolation.activations.clear();
            self.save_record(now);
        }
    }

    /// Whether another node of this site should get the unlimited units when this one stops.
    pub(crate) fn should_surrender(&self, now: Moment) -> bool {
        self.pools.balances.has_unlimited()
            && self.unlimited.autonomy.view.has_site_peer
            && self.lease.has_leader(now, self.catalog.timings())
            && self
                .unlimited
                .autonomy
                .isolation
                .as_ref()
                .is_none_or(|isolation| isolation.activations.is_empty())
            && !self.is_waiting_for_claims()
    }

    /// When this node activates a backup set, unless another heartbeat is acknowledged.
    fn first_activation_at(&self) -> Option<Moment> {
        let unlimited = self.pools.balances.iter().filter(|(_, balance)| balance.is_unlimited());
        let delays = unlimited.filter_map(|(pool, _)| self.catalog.local_activation_delay(pool));
        Some(self.lease.local.confirmed_at()? + delays.map(|(_, due_ms)| due_ms).min()?)
    }

    fn continue_isolation(&mut self, now: Moment) {
        let state = &mut self.unlimited.autonomy;
        if state.isolation.is_none() {
            let AutonomyView { unix_ms, contact, .. } = state.view;
            state.isolation = Some(Isolation { unix_ms, contact, ..Isolation::default() });
            let confirmed_at = self.lease.grant_until().and(self.lease.local.confirmed_at());
            state.counted_until = confirmed_at.unwrap_or(now);
        }
        if matches!(state.adoption, Adoption::Committed { .. }) {
            state.adoption = Adoption::Unreported;
        }
        self.count_isolation(now);
        self.activate_due_sets(now);
    }

    fn count_isolation(&mut self, now: Moment) {
        let backup_use = self.observed.backup_use(&self.catalog, &self.pools);
        let AutonomyState { isolation: Some(isolation), view, counted_until, .. } =
            &mut self.unlimited.autonomy
        else {
            return;
        };
        isolation.advance(now.since(*counted_until));
        isolation.unix_ms = isolation.unix_ms.max(view.unix_ms);
        isolation.contact = isolation.contact.max(view.contact);
        for (pool, in_use) in backup_use {
            let set = self.catalog.spec(pool).map(|spec| &spec.set);
            if let Some(activation) = set.and_then(|set| isolation.activations.get_mut(set)) {
                let peak = activation.peaks.entry(pool).or_default();
                *peak = in_use.max(*peak);
            }
        }
    }

    fn activate_due_sets(&mut self, now: Moment) {
        let state = &mut self.unlimited.autonomy;
        let Some(isolation) = &mut state.isolation else { return };
        let confirmed_at = self.lease.grant_until().and(self.lease.local.confirmed_at());
        for (pool, _) in self.pools.balances.iter().filter(|(_, balance)| balance.is_unlimited()) {
            let Some((set, due_ms)) = self.catalog.local_activation_delay(pool) else { continue };
            if isolation.silent_ms < due_ms {
                state.next_review_at =
                    state.next_review_at.min(Some(now + (due_ms - isolation.silent_ms)));
            } else if !isolation.activations.contains_key(set) {
                let continues = state.view.episodes.get(set).copied();
                // A set that was active at the cut has stayed so since the ledger's last word.
                let silent_ms = confirmed_at.map_or(isolation.silent_ms, |at| now.since(at));
                let active_ms = continues.map_or(0, |_| silent_ms);
                let activation = LocalActivation { active_ms, continues, peaks: BTreeMap::new() };
                isolation.activations.insert(set.clone(), activation);
                state.adoption = Adoption::Unreported;
            }
        }
    }
}

impl Observations {
    /// See [`AutonomyReport::backup_use`].
    fn backup_use(&self, catalog: &CatalogCache, pools: &Pools) -> BTreeMap<PoolId, u64> {
        if !catalog.has_unlimited_sets() {
            return BTreeMap::new();
        }
        let peaks = self.peaks.by_pool();
        let own = pools.balances.iter().map(|(pool, _)| pool);
        own.chain(pools.balances.bound_units_by_pool().map(|(pool, _)| pool))
            .filter(|pool| catalog.set_of(*pool).is_some_and(SetRecord::is_resident_backup))
            .map(|pool| {
                (pool, self.activity.in_use(pool).max(peaks.get(&pool).copied().unwrap_or(0)))
            })
            .filter(|(_, in_use)| *in_use > 0)
            .collect()
    }
}

impl UnlimitedState {
    /// Whether no leader can help a moving call, and its renewal is overdue. A node that has just
    /// started is isolated, too, and may get the late copy of a renewal that another has answered.
    pub(crate) fn is_last_resort(&self, catalog: &CatalogCache, age_ms: u64) -> bool {
        self.autonomy.has_lost_lease && catalog.is_overdue(age_ms)
    }

    fn end_isolation_if_adopted(&mut self, catalog: &CatalogCache) {
        let state = &mut self.autonomy;
        state.resumed_at = None;
        if let Adoption::Committed { catalog_version } = state.adoption
            && catalog_version <= catalog.version()
        {
            state.isolation = None;
            state.has_lost_lease = false;
            state.adoption = Adoption::Unreported;
        }
    }
}
