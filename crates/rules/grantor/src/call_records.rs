//! The records of denied callers and lost calls that operators see.

use core::net::IpAddr;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use leasehold_ledger::id::{CheckoutId, FeatureId, TenantId};
use leasehold_ledger::time::{Moment, Now};
use leasehold_messages::activity::{
    Activity, CallFailure, CallKey, CallOutcome, CallRecord, Evidence,
};
use leasehold_messages::{Denial, DenialKind, FeatureUnits};
use leasehold_types::limits::FEATURES_PER_CHECKOUT_MAX;

use crate::EngineSlot;
use crate::lease::catalog::CatalogCache;
use crate::observations::Observations;
use crate::receipt::{Receipt, ReceiptLine};

impl Observations {
    /// An engine without the SDK reports no failures. If it still runs while one of its checkouts expires at any
    /// node, it may have missed the grant, or lost the license.
    pub(crate) fn doubt_abandoned_calls(
        &mut self,
        catalog: &CatalogCache,
        now: Moment,
        verdicts: &[CallRecord],
    ) {
        let abandoned: BTreeSet<IpAddr> = verdicts
            .iter()
            .filter(|call| call.is_abandoned)
            .filter_map(|call| call.address)
            .collect();
        if !abandoned.is_empty()
            && self
                .engines
                .plain_addresses(now, catalog.engine_silence_ms())
                .any(|address| abandoned.contains(&address))
        {
            self.mark_counts_uncertain(now);
        }
    }

    pub(crate) fn mark_counts_uncertain(&mut self, now: Moment) {
        for failure in [CallFailure::Denied, CallFailure::LostLicense] {
            self.activity.push(now, Activity::Uncertain(failure));
        }
    }

    /// Records a denied renewal, if it ends a running call.
    pub(crate) fn record_denied_renewal(
        &mut self,
        catalog: &CatalogCache,
        now: Now,
        engine: EngineSlot,
        receipt_bytes: &[u8],
        age_ms: u64,
        reason: DenialKind,
    ) {
        // A younger receipt has expired only if its checkout was checked in, or is recorded already.
        let is_too_late =
            reason == DenialKind::ReceiptExpired && age_ms > catalog.promised().checkout_ttl_ms;
        if reason != DenialKind::ReceiptInvalid && !is_too_late {
            return;
        }
        let (call, evidence) = match catalog.receipt_keys.open(receipt_bytes) {
            Ok(receipt) => (self.lost_call_of(catalog, now, engine, &receipt), Evidence::Final),
            Err(_) => {
                // A receipt ends with its MAC.
                let key =
                    CallKey::from_bytes(receipt_bytes.last_chunk().copied().unwrap_or_default());
                (self.lost_call(catalog, now, key, engine, &[]), Evidence::Unconfirmed)
            }
        };
        self.log_failure(now, CallRecord { reason: Some(reason), ..call }, evidence);
    }

    /// Records a renewal that an eviction denies. The leader joins it with the checkout's expiry.
    pub(crate) fn record_eviction(
        &mut self,
        catalog: &CatalogCache,
        now: Now,
        engine: EngineSlot,
        receipt: &Receipt,
        denial: &Denial,
    ) {
        let call = self.lost_call_of(catalog, now, engine, receipt);
        let call = CallRecord { reason: Some(denial.reason), rule: denial.rule, ..call };
        self.log_failure(now, call, Evidence::Final);
    }

    pub(crate) fn is_listed_as_evicted(&self, id: CheckoutId) -> bool {
        self.recent_calls
            .get(CallFailure::LostLicense, id.into())
            .is_some_and(|call| call.is_intended())
    }

    pub(crate) fn log_failure(&mut self, now: Now, call: CallRecord, evidence: Evidence) {
        let call = Arc::new(call);
        self.recent_calls.add_seen(&call);
        self.activity.push(now.steady, Activity::Failed { call, evidence });
    }

    pub(crate) fn lost_call_of(
        &self,
        catalog: &CatalogCache,
        now: Now,
        engine: EngineSlot,
        receipt: &Receipt,
    ) -> CallRecord {
        let call = self.lost_call(catalog, now, receipt.checkout.into(), engine, &receipt.lines);
        CallRecord { tenant: catalog.tenant_of(receipt.client, receipt.tag), ..call }
    }

    pub(crate) fn lost_call(
        &self,
        catalog: &CatalogCache,
        now: Now,
        key: CallKey,
        engine: EngineSlot,
        lines: &[ReceiptLine],
    ) -> CallRecord {
        let mut by_feature: BTreeMap<&FeatureId, u64> = BTreeMap::new();
        for line in lines {
            if let Some(spec) = catalog.spec(line.pool) {
                *by_feature.entry(&spec.feature).or_default() += line.units.get();
            }
        }
        let lines = by_feature.into_iter();
        let lines = lines.map(|(feature, units)| FeatureUnits { feature: feature.clone(), units });
        let call = self.new_call(now, CallFailure::LostLicense, key, engine, lines.collect());
        CallRecord { outcome: CallOutcome::LostLicense, ..call }
    }

    pub(crate) fn new_call(
        &self,
        now: Now,
        failure: CallFailure,
        key: CallKey,
        engine: EngineSlot,
        mut lines: Vec<FeatureUnits>,
    ) -> CallRecord {
        // A request that is denied for its size may name any number of features.
        lines.truncate(FEATURES_PER_CHECKOUT_MAX);
        lines.shrink_to_fit();
        let process = self.engines.get(engine);
        CallRecord {
            failure,
            key,
            node: self.node,
            site: self.site.clone(),
            unix_ms: now.wall_ms,
            client: process.map(|process| process.name.clone()).unwrap_or_default(),
            address: process.map(|process| process.key.address),
            lines,
            reason: None,
            feature: None,
            units_in_use: 0,
            units_frozen: 0,
            units_entitled: 0,
            denial_count: 1,
            outcome: CallOutcome::Undecided,
            tenant: TenantId::NONE,
            rule: None,
            is_below_limit: false,
            cause: None,
            is_abandoned: false,
            is_optional: false,
            silent_process: None,
        }
    }
}
