//! Why a request is denied, and when a waiting request is denied.

use crate::entitlement::Date;
use crate::grantor::Grantor;
use crate::grantor::message::{AllocationResult, FeatureUnits, UnitBreakdown};
use crate::grantor::queue::wait_queue::{Waiter, WaiterId, WaiterKind};
use crate::id::FeatureId;
use crate::time::{Moment, Now};
use crate::usage::UsageCounter;

/// A definite "no" to a request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Denial {
    pub reason: DenialKind,
    /// After how many milliseconds it may help to ask this node again. 0: it does not help.
    pub retry_after_ms: u64,
    /// The feature that can't be granted, if it is the cause.
    pub feature: Option<FeatureId>,
    /// Units of that feature in use. 0 if this node does not know the number.
    pub units_in_use: u64,
    /// Units that no node can grant yet, because their node became silent or stopped. They are
    /// released when every checkout of that node must have ended.
    pub units_frozen: u64,
    pub units_entitled: u64,
    /// With [`DenialKind::BadRequest`]: what is wrong.
    pub invalid_field: Option<InvalidRequestField>,
}

/// A field of a request that is outside its limits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct InvalidRequestField {
    /// The index of the request's line that contains the field. `None`: the field is in no line.
    pub line: Option<usize>,
    pub field: &'static str,
    pub expected: &'static str,
}

/// Why a request is denied. The API's documentation tells engines what to do for each reason.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum DenialKind {
    Exhausted,
    Quota,
    NoEntitlement,
    NotEntitled,
    ContractEnded,
    MaintenanceEnded,
    ContactLapsed,
    CutOff,
    Draining,
    Quarantined,
    NotReady,
    ReceiptInvalid,
    ReceiptExpired,
    RequestReused,
    BadRequest,
}

/// What holds for a reason.
struct DenialKindProperties {
    name: &'static str,
    retry_after_ms: u64,
    /// The usage counter for denials with this reason. `None`: the denial shows no demand, because
    /// the engine asks again or elsewhere, is at fault, or nothing is licensed yet.
    counter: Option<UsageCounter>,
}

impl DenialKind {
    /// One row for each reason.
    fn properties(self) -> DenialKindProperties {
        let (name, retry_after_ms, counter) = match self {
            Self::Exhausted => ("exhausted", 1_000, Some(UsageCounter::DeniedExhausted)),
            Self::Quota => ("quota", 1_000, None),
            Self::NoEntitlement => ("no_entitlement", 0, None),
            Self::NotEntitled => ("not_entitled", 0, Some(UsageCounter::DeniedNotEntitled)),
            Self::ContractEnded => ("contract_ended", 0, Some(UsageCounter::DeniedContractEnded)),
            Self::MaintenanceEnded => {
                ("maintenance_ended", 0, Some(UsageCounter::DeniedMaintenanceEnded))
            }
            Self::ContactLapsed => ("contact_lapsed", 0, None),
            Self::CutOff => ("cut_off", 250, None),
            Self::Draining => ("draining", 5_000, None),
            Self::Quarantined => ("quarantined", 5_000, None),
            Self::NotReady => ("not_ready", 250, None),
            Self::ReceiptInvalid => ("receipt_invalid", 0, None),
            Self::ReceiptExpired => ("receipt_expired", 0, None),
            Self::RequestReused => ("request_reused", 0, None),
            Self::BadRequest => ("bad_request", 0, None),
        };
        DenialKindProperties { name, retry_after_ms, counter }
    }

    /// After which time it may help to ask the same node again. 0: never.
    #[must_use]
    pub fn retry_after_ms(self) -> u64 {
        self.properties().retry_after_ms
    }

    /// The reason's name in metrics and logs.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        self.properties().name
    }

    /// Whether another node may give another answer, so that clients ask it at once.
    #[must_use]
    pub fn is_node_specific(self) -> bool {
        matches!(self, Self::CutOff | Self::Draining | Self::Quarantined | Self::NotReady)
    }

    /// The usage counter for denials with this reason, if they show demand.
    pub(crate) fn usage_counter(self) -> Option<UsageCounter> {
        self.properties().counter
    }
}

impl InvalidRequestField {
    #[must_use]
    pub fn new(field: &'static str, expected: &'static str) -> Self {
        Self { line: None, field, expected }
    }

    #[must_use]
    pub fn in_line(self, line: usize) -> Self {
        Self { line: Some(line), ..self }
    }

    /// The field's name in the API, such as `lines[0].units`.
    #[must_use]
    pub fn path(&self) -> String {
        self.line.map_or(self.field.to_owned(), |line| format!("lines[{line}].{}", self.field))
    }
}

impl From<DenialKind> for Denial {
    fn from(reason: DenialKind) -> Self {
        Self {
            reason,
            retry_after_ms: reason.retry_after_ms(),
            feature: None,
            units_in_use: 0,
            units_frozen: 0,
            units_entitled: 0,
            invalid_field: None,
        }
    }
}

impl From<InvalidRequestField> for Denial {
    fn from(fault: InvalidRequestField) -> Self {
        Self { invalid_field: Some(fault), ..DenialKind::BadRequest.into() }
    }
}

impl Grantor {
    /// Denies one entry of the queue: a request, or the running calls that the entry stands for.
    pub(crate) fn deny_waiter(&mut self, now: Moment, id: WaiterId, denial: Denial) {
        let Some(waiter) = self.queue.remove(id) else { return };
        match waiter.purpose {
            WaiterKind::NewCheckout(origin) => {
                for ticket in waiter.tickets {
                    self.deny(ticket, denial.clone());
                }
                self.record_denial(now, (origin.client, origin.request), waiter.lines, denial);
            }
            WaiterKind::Substitute => self.abort_substitutions(&waiter.lines, &denial),
        }
    }

    /// Denies requests for new checkouts. Running calls keep waiting for units.
    pub(crate) fn deny_new_waiters(&mut self, now: Moment, reason: DenialKind) {
        let new =
            self.queue.iter().filter(|(_, it)| matches!(it.purpose, WaiterKind::NewCheckout(_)));
        for id in new.map(|(id, _)| id).collect::<Vec<_>>() {
            self.deny_waiter(now, id, reason.into());
        }
    }

    pub(crate) fn deny_all_waiters(&mut self, now: Moment, reason: DenialKind) {
        for id in self.queue.iter().map(|(id, _)| id).collect::<Vec<_>>() {
            self.deny_waiter(now, id, reason.into());
        }
    }

    /// Denies requests that want an answer at once, if it is certain that no units come for them
    /// now.
    pub(crate) fn deny_no_wait_requests(&mut self, now: Moment) {
        let is_answered = |id: &&WaiterId| {
            self.queue
                .get(**id)
                .is_some_and(|waiter| self.operations.is_answered(waiter.reported_in))
        };
        let mut certain: Vec<(WaiterId, Denial)> = Vec::new();
        for demand in self.queue.demands().filter(|demand| !demand.no_wait.is_empty()) {
            let denial = self.definite_denial(demand.lines, demand.engine_build);
            let Some(denial) = denial.map(|it| self.soften_allocation_denial(it)) else { continue };
            let answered = demand.no_wait.iter().filter(is_answered);
            certain.extend(answered.map(|id| (*id, denial.clone())));
        }
        for (id, denial) in certain {
            self.deny_waiter(now, id, denial);
        }
    }

    /// The denial that is certain now. `None`: units may still come.
    fn definite_denial(&self, lines: &[FeatureUnits], build: Option<Date>) -> Option<Denial> {
        lines.iter().find_map(|line| {
            let pools = self.pools_for(&line.feature, build);
            if pools.is_empty() {
                return self.catalog.directory.feature_denial(&line.feature, build);
            }
            let free = self.grantable_in_pools(&pools);
            // Enough units of this feature are free. The request lacks another feature, or earlier
            // requests have reserved these units for the rest of their turn (see
            // `queue/waiting.rs`).
            if free >= line.units {
                return None;
            }
            match self.operations.last_result(&pools)? {
                AllocationResult::Exhausted(holdings) => {
                    Some(exhausted_denial(&line.feature, *holdings, free))
                }
                // The leader's ledger is newer than this grantor's catalog, which will say why.
                AllocationResult::NotServed
                | AllocationResult::Fulfilled
                | AllocationResult::Recalling { .. } => None,
            }
        })
    }

    /// Denies requests whose waiting time is over. If the allocator has not answered a question about
    /// the request, the reason is a slow leader (`NotReady`) or no leader (`CutOff`).
    pub(crate) fn time_out_waiters(&mut self, now: Now) {
        for id in self.queue.overdue(now.steady) {
            let Some(waiter) = self.queue.get(id) else { continue };
            let was_answered = self.operations.is_answered(waiter.reported_in);
            let denial = match self.definite_denial(&waiter.lines, waiter.engine_build) {
                Some(denial) if was_answered => denial,
                Some(_) | None if was_answered => self.timeout_denial(waiter),
                // A leader that answered recently is only slow, and may answer the next question.
                Some(_) | None if self.lease.has_leader(now.steady, self.catalog.timings()) => {
                    DenialKind::NotReady.into()
                }
                Some(_) | None => DenialKind::CutOff.into(),
            };
            self.deny_waiter(now.steady, id, self.soften_allocation_denial(denial));
        }
    }

    /// The denial of a request whose units are still on their way, or went to earlier requests.
    fn timeout_denial(&self, waiter: &Waiter) -> Denial {
        let short = waiter.lines.iter().find(|line| {
            self.grantable_in_pools(&self.pools_for(&line.feature, waiter.engine_build))
                < line.units
        });
        let Some(line) = short.or(waiter.lines.first()) else {
            return DenialKind::Exhausted.into();
        };
        let pools = self.pools_for(&line.feature, waiter.engine_build);
        let free = self.grantable_in_pools(&pools);
        let entitled = self.catalog.directory.entitled_units(&line.feature, waiter.engine_build);
        let holdings = match self.operations.last_result(&pools) {
            Some(AllocationResult::Recalling(holdings) | AllocationResult::Exhausted(holdings)) => {
                *holdings
            }
            Some(AllocationResult::NotServed) => return DenialKind::NotReady.into(),
            // This node does not know how many units are in use.
            Some(AllocationResult::Fulfilled) | None => UnitBreakdown::default(),
        };
        exhausted_denial(&line.feature, UnitBreakdown { entitled, ..holdings }, free)
    }

    /// Denies waiting requests that no pool may serve under a new catalog.
    pub(crate) fn deny_unservable_waiters(&mut self, now: Now) {
        let hopeless: Vec<(WaiterId, Denial)> = self
            .queue
            .iter()
            .filter_map(|(id, waiter)| {
                // Only requests for new checkouts are denied. A running call still has its old
                // units, and another site may serve it.
                let is_new = matches!(waiter.purpose, WaiterKind::NewCheckout(_));
                let denial =
                    || self.catalog.directory.request_denial(&waiter.lines, waiter.engine_build);
                Some((id, is_new.then(denial)??))
            })
            .collect();
        for (id, denial) in hopeless {
            let denial = self.soften_catalog_denial(now, denial);
            self.deny_waiter(now.steady, id, denial);
        }
    }
}

/// The denial if too few units are free. `free`: units that are free at this grantor, although the
/// leader counts them as in use.
fn exhausted_denial(feature: &FeatureId, holdings: UnitBreakdown, free: u64) -> Denial {
    let denial: Denial = DenialKind::Exhausted.into();
    let retry_after_ms = match holdings.backup_activates_in_ms {
        0 => denial.retry_after_ms,
        more_in_ms => denial.retry_after_ms.max(more_in_ms),
    };
    Denial {
        retry_after_ms,
        feature: Some(feature.clone()),
        units_in_use: holdings.in_use.saturating_sub(free),
        units_frozen: holdings.frozen,
        units_entitled: holdings.entitled,
        ..denial
    }
}
