//! The grantor: the state machine on each node that grants license units to engines (the programs
//! that need licenses). It works in memory and does no I/O.
//!
//! The *ledger*, a Raft-replicated record, says how many units each node holds. These holdings are
//! *allocations*, and the *allocator* on the leader decides them. The leader's responses carry a
//! *view*, which lists this node's allocations. The grantor grants out of these without a round
//! trip to the leader. A grant is a *checkout*. The engine renews it and checks it in by presenting
//! a token, the *receipt*, at any node.
//!
//! Units are counted by *pool*: one feature of one license set. The *catalog* is the cluster-wide
//! configuration: pools, license sets, timings and the keys that authenticate receipts.
//!
//! A grantor grants units only while its node lease is valid, measured from when it *sent* the
//! newest acknowledged heartbeat. If the node is isolated, it may grant units that have an
//! *autonomy* (a grace period for partitions) for longer. It grants only units that a view lists,
//! never units that it expects to get. No checkout goes to disk: after a restart, it learns of
//! running checkouts when engines present their receipts again.
//!
//! `docs/internals/life-of-a-call.md` explains the five ways in which a running call gets units.
//!
//! Each part owns its state, and may read the catalog and other parts. [`Grantor`] has what changes several.
//!
//! | part | module | decides |
//! |---|---|---|
//! | `Calls` | `calls::{transitions, call}` | which states a call has here, and what each event does to it |
//! | | `calls::{engine_requests, granting, renewals, check_in}` | how an engine's requests are answered |
//! | | `calls::{incoming_moves, slow_moves, substitution}` | how a call of another node continues here |
//! | | `calls::{hand_over, pool_switch, merging, claims}` | when its units change hands |
//! | `WaitQueue` | `queue` | which request is next; when and why one is denied |
//! | `Pools` | `units` | which units to grant, keep, request and return |
//! | `LeaseRenewer` | `lease` | which units may be granted now, and whether the catalog is recent |
//! | `TenantState` | `tenants` | whose call it is; permits, reservations and evictions |
//! | `UnlimitedState` | `unlimited` | what is granted without any leader, and after a restart |
//! | `MeteringState` | `metering` | what usage is counted, and which check-ins are duplicates |
//! | `Observations` | `observer`, `call_records`, `engines` | what operators see of calls |
//!
//! Methods take the current time and queue [`GrantorEffect`]s, which the caller collects with
//! [`Grantor::take_effects`]. The caller must call [`Grantor::on_tick`] no later than
//! [`Grantor::next_wake`].

pub mod activity;
mod call_records;
mod calls;
mod dry_run;
mod engines;
mod expiring_set;
mod invariant;
mod lease;
pub mod message;
mod metering;
mod observations;
mod observer;
mod queue;
pub mod receipt;
mod start_check;
mod status;
mod tenants;
#[cfg(test)]
mod tests;
mod timers;
mod units;
mod unlimited;

use std::collections::VecDeque;

use calls::Calls;
use calls::call::CheckoutOrigin;
use calls::check_in::ForwardCheckinOutcome;
use lease::catalog::CatalogCache;
use lease::renewal::LeaseRenewer;
use lease::wall_clock::ClockJumpDetector;
use leasehold_ledger::Catalog;
use leasehold_ledger::id::{CheckoutId, NodeId, SiteName};
use leasehold_ledger::time::{Moment, Now};
use leasehold_messages::{
    Denial, DenialKind, PeerRequest, PeerRequestKey, PeerResponse, ResponseTicket,
};
use message::{GrantorEffect, GrantorResponse};
use metering::MeteringState;
use observations::Observations;
use queue::lapsed_calls::LapsedCalls;
use queue::referrals::Referrals;
use queue::wait_queue::WaitQueue;
use tenants::TenantState;
use units::Pools;
use unlimited::UnlimitedState;

use crate::receipt::{Receipt, ReceiptKey, ReceiptLines};

pub use calls::holders::{CheckoutPage, RunningCheckout};
pub use dry_run::{DryRun, DryRunVerdict, SetDryRun, SetUnavailableReason};
pub use engines::{Bearer, EngineKey, EngineProcess, EngineSlot};
pub use invariant::GrantorInvariantError;
pub use observer::ReportedFailure;
pub use start_check::{NodeOffer, SiteFeatures};
pub use status::{FeatureCounters, GrantorCounters, GrantorStatus};
pub use tenants::recent_requests::RecentRequest;
pub use units::pool_directory::features_sent_elsewhere;
pub use unlimited::isolation::{Isolation, LocalDecisions};
pub use unlimited::record::{AutonomyRecord, PlannedStop};

/// The node that a grantor belongs to, and its limits.
#[derive(Clone, Debug)]
pub struct GrantorConfig {
    pub node: NodeId,
    pub site: SiteName,
    /// The most units that one client may hold and wait for at this node, all features together.
    /// `None`: no limit.
    pub max_units_per_client: Option<u64>,
}

/// The state of a node's grantor. [`Grantor::check_invariants`] compares its parts.
#[derive(Debug)]
pub struct Grantor {
    config: GrantorConfig,
    /// The cluster's pools, license sets, timings and receipt keys.
    catalog: CatalogCache,

    /// Whether this node may grant, and until when.
    lease: LeaseRenewer,
    wall_clock: ClockJumpDetector,
    /// The node is about to stop, and only renews.
    is_draining: bool,

    pools: Pools,

    calls: Calls,
    /// Those of the previous lease, until [`Grantor::take_discarded`] takes them.
    discarded_calls: Option<Calls>,

    /// New callers and moving calls that wait for units.
    queue: WaitQueue,
    /// Calls that an outage has left without a license. They go before new callers.
    lapsed_calls: LapsedCalls,
    referrals: Referrals,

    tenants: TenantState,
    unlimited: UnlimitedState,
    metering: MeteringState,
    observed: Observations,
    /// What the caller has to do next.
    effects: VecDeque<GrantorEffect>,
}

impl Grantor {
    #[must_use]
    pub fn new(config: GrantorConfig) -> Self {
        Self {
            catalog: CatalogCache::default(),
            lease: LeaseRenewer::new(config.node),
            wall_clock: ClockJumpDetector::default(),
            is_draining: false,
            pools: Pools::default(),
            calls: Calls::default(),
            discarded_calls: None,
            queue: WaitQueue::default(),
            lapsed_calls: LapsedCalls::default(),
            referrals: Referrals::default(),
            tenants: TenantState::default(),
            unlimited: UnlimitedState::default(),
            metering: MeteringState::default(),
            observed: Observations::new(config.node, config.site.clone()),
            effects: VecDeque::new(),
            config,
        }
    }

    /// The effects to perform, in this order.
    pub fn take_effects(&mut self) -> VecDeque<GrantorEffect> {
        std::mem::take(&mut self.effects)
    }

    /// Like [`Grantor::take_effects`], but one effect at a time, so that the buffer is reused.
    pub fn next_effect(&mut self) -> Option<GrantorEffect> {
        self.effects.pop_front()
    }

    /// Takes the checkout table of an ended lease, if it was large. Freeing a million checkouts
    /// takes tens of milliseconds, so the caller drops the table where that delays no engine.
    pub fn take_discarded(&mut self) -> Option<impl Send + use<>> {
        self.discarded_calls.take()
    }

    /// Applies a new catalog: the pools, license sets, timings and receipt keys of the cluster. A
    /// catalog that is not newer than the current one is ignored.
    pub fn on_catalog(&mut self, now: Now, catalog: Catalog) {
        if catalog.version <= self.catalog.version() {
            return;
        }
        self.observed.register_feature_counters(&catalog);
        self.metering.meter.assign_to_features(&self.catalog);
        let had_policy = !self.catalog.policy().is_empty();
        let is_new_policy = catalog.policy.revision() != self.catalog.policy().revision();
        self.catalog.replace(now.steady, catalog, &self.config.site);
        self.resume_if_possible(now);
        self.save_record(now.steady);
        if is_new_policy {
            self.on_policy_changed(now, had_policy);
        }
        self.tenants.review_all_permits(&self.catalog, &self.calls, now.steady);
        // The next operation returns free units that this site may no longer grant.
        self.pools.headroom.schedule_idle_return();
        self.pools.operations.clear_results();
        self.deny_unservable_waiters(now);
        self.update_scopes_of_waiters(now);
        // A new lease may have had to wait for this catalog: see `Grantor::on_open_response`.
        self.lease.open_soon(now.steady);
        self.on_tick(now);
    }

    /// The version of the current catalog. If the ledger has a newer one, the caller passes it to
    /// [`Grantor::on_catalog`].
    #[must_use]
    pub fn catalog_version(&self) -> u64 {
        self.catalog.version()
    }

    /// The ledger version of the last view that the grantor has applied. The next view needs to
    /// list only later changes. 0: the grantor needs a complete view.
    #[must_use]
    pub fn synced_version(&self) -> u64 {
        self.lease.synced_version
    }

    /// For a witness: sends each new checkout to another node, from the start.
    pub fn refuse_new_checkouts(&mut self) {
        self.is_draining = true;
    }

    /// Stops granting new checkouts, and denies all requests in the queue. Running checkouts are
    /// still renewed.
    pub fn drain(&mut self, now: Now) {
        self.is_draining = true;
        self.deny_all_waiters(now, DenialKind::Draining);
        self.on_tick(now);
    }

    /// Whether [`Grantor::on_tick`] has checkouts to check for expiry. Each tick checks only a
    /// bounded batch.
    #[must_use]
    pub fn has_due_checkouts(&self, now: Now) -> bool {
        self.calls.next_expiry_check().is_some_and(|at| at <= now.steady)
    }

    /// Does everything that is due: ends checkouts, serves and denies waiting requests, renews the
    /// lease, and sends the next operation to the allocator.
    pub fn on_tick(&mut self, now: Now) {
        self.review_isolation(now);
        self.end_grace_period_if_due(now);
        self.review_local_caps(now.steady);
        self.observed.peaks.rotate_windows(now.steady);
        self.observe_standing(now);
        self.release_expired_units(now);
        // Units that the steps above released go to waiting requests.
        self.serve_queue(now);
        self.time_out_waiters(now);
        self.time_out_permit_waiters(now);
        self.time_out_moves(now);
        self.answer_slow_hand_overs(now);
        self.remove_abandoned_substitutes();
        self.open_or_renew_lease(now);
        if self.tenants.permit_queue.needs_serving() {
            // The steps above may have freed permits.
            self.serve_queue(now);
        }
        self.send_next_operation(now);
    }

    /// Handles the response to a [`PeerRequest`]. A response of the wrong kind is treated like a
    /// missing one.
    pub fn on_peer_response(
        &mut self,
        now: Now,
        request_key: PeerRequestKey,
        response: PeerResponse,
    ) {
        match (request_key, response) {
            (PeerRequestKey::OpenLease, PeerResponse::OpenLease(payload)) => {
                self.on_open_response(now, Some(payload))
            }
            (PeerRequestKey::OpenLease, _) => self.on_open_response(now, None),
            (PeerRequestKey::Heartbeat { epoch, seq }, PeerResponse::Heartbeat(payload)) => {
                self.on_heartbeat_response(now, epoch, seq, Some(payload));
            }
            (PeerRequestKey::Heartbeat { epoch, seq }, _) => {
                self.on_heartbeat_response(now, epoch, seq, None)
            }
            (PeerRequestKey::Operate { epoch, number }, PeerResponse::Operated(payload)) => {
                self.on_operation_response(now, epoch, number, Some(payload));
            }
            (PeerRequestKey::Operate { epoch, number }, _) => {
                self.on_operation_response(now, epoch, number, None)
            }
            (PeerRequestKey::HandOver(checkout), PeerResponse::HandOver(payload)) => {
                self.on_hand_over_response(now, checkout, Some(payload));
            }
            (PeerRequestKey::HandOver(checkout), _) => {
                self.on_hand_over_response(now, checkout, None)
            }
            (PeerRequestKey::ForwardCheckin(checkout), PeerResponse::ForwardCheckin(has_ended)) => {
                let outcome = if has_ended {
                    ForwardCheckinOutcome::Ended
                } else {
                    ForwardCheckinOutcome::NotEnded
                };
                self.on_forward_checkin_response(now, checkout, outcome);
            }
            (PeerRequestKey::ForwardCheckin(checkout), _) => {
                self.on_forward_checkin_response(now, checkout, ForwardCheckinOutcome::NoResponse)
            }
        }
    }

    fn send_peer_request(&mut self, request: PeerRequest) {
        self.effects.push_back(GrantorEffect::SendRequest(request));
    }

    fn answer(&mut self, ticket: ResponseTicket, answer: GrantorResponse) {
        if let GrantorResponse::Denied(denial) = &answer {
            self.count_denial(denial);
        }
        self.effects.push_back(GrantorEffect::Answer { ticket, answer });
    }

    fn deny(&mut self, ticket: ResponseTicket, denial: impl Into<Denial>) {
        self.answer(ticket, GrantorResponse::Denied(denial.into()));
    }

    /// Builds and authenticates the receipt of a checkout. `lines` are the checkout's units, by
    /// pool. It uses the key that was the newest at `issued_at`, so that a retried request gets the
    /// same bytes.
    fn seal_receipt(
        &self,
        checkout: CheckoutId,
        issued_at: Moment,
        origin: &CheckoutOrigin,
        lines: &ReceiptLines,
    ) -> Vec<u8> {
        self.seal_receipt_with_key(
            self.catalog.receipt_keys.key_at(issued_at),
            checkout,
            issued_at,
            origin,
            lines,
        )
    }

    /// Builds a receipt and authenticates it with this key.
    fn seal_receipt_with_key(
        &self,
        key: Option<&ReceiptKey>,
        checkout: CheckoutId,
        issued_at: Moment,
        origin: &CheckoutOrigin,
        lines: &ReceiptLines,
    ) -> Vec<u8> {
        let receipt = Receipt {
            checkout,
            node: self.config.node,
            epoch: self.receipt_epoch(),
            issued_ms: issued_at.0,
            client: origin.client,
            tag: origin.tag,
            lines: lines.clone(),
        };
        // There always is a key, because a grantor grants nothing before its first catalog.
        key.map(|key| receipt.seal(key)).unwrap_or_default()
    }
}
