//! What became of the callers of an [`EngineGroup`](super::EngineGroup).

use std::collections::BTreeMap;
use std::time::Duration;

use leasehold_client::CheckoutError;
use leasehold_wire::v1::Reason;

#[derive(Clone, Debug, Default)]
pub struct CallCounts {
    pub asked: u64,
    /// The callers who got no license, by the reason. `None`: no node answered.
    pub denied: BTreeMap<Option<Reason>, u64>,
    pub denied_by_feature: BTreeMap<String, u64>,
    /// The calls that had a license, and are over.
    pub ended: u64,
    /// Those of them that ran past their first deadline, and so needed a renewal.
    pub outlived_a_lifetime: u64,
    /// The calls whose license has lapsed.
    pub lost: u64,
    pub granted: Vec<GrantedCheckout>,
    /// Each with its time.
    pub errors: Vec<(u64, CheckoutError)>,
}

/// A checkout as its engine saw it.
#[derive(Clone, Debug)]
pub struct GrantedCheckout {
    /// The engine's own site.
    pub site: String,
    pub asked_ms: u64,
    pub granted_ms: u64,
    /// More precise than the difference of the two times.
    pub took: Duration,
}

impl CallCounts {
    #[must_use]
    pub fn all_denied(&self) -> u64 {
        self.denied.values().sum()
    }

    pub(super) fn count_denied(&mut self, error: &CheckoutError) {
        let denial = if let CheckoutError::Denied(denial) = error { Some(denial) } else { None };
        *self.denied.entry(denial.map(|denial| denial.reason)).or_default() += 1;
        if let Some(feature) = denial.and_then(|denial| denial.feature.clone()) {
            *self.denied_by_feature.entry(feature).or_default() += 1;
        }
    }
}
