//! Operators' orders to take licenses back. An order is replicated, and each node compares it with
//! the receipt of each renewal, so an engine gains nothing by turning to another node.

use core::net::IpAddr;

use serde::{Deserialize, Serialize};

use super::{CallTag, FeaturePattern};
use crate::id::{ClientId, FeatureId, TenantId};
use crate::is_default;

/// The calls that an order evicts: those that meet all its conditions.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct EvictionFilter {
    pub client: Option<ClientId>,
    pub tenant: Option<TenantId>,
    pub features: Option<FeaturePattern>,
    /// The highest [`CallTag::started_s`]. It is fixed, so younger calls never grow into the order.
    pub started_by_s: u32,
    #[serde(default, skip_serializing_if = "is_default")]
    pub engine: EngineFilter,
}

/// Conditions on the process that holds a call. The default has none.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct EngineFilter {
    pub address: Option<IpAddr>,
    /// The first bytes of the process's id.
    pub instance: Vec<u8>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct EvictionOrder {
    pub filter: EvictionFilter,
    /// When the ledger forgets the order, on its own clock.
    pub expires_at_ms: u64,
}

impl EvictionFilter {
    /// Whether this call meets all conditions but `engine`. A call with an unknown start is never evicted.
    pub fn matches<'a>(
        &self,
        client: ClientId,
        tag: CallTag,
        mut features: impl Iterator<Item = &'a FeatureId>,
    ) -> bool {
        let has_match = |pattern: &FeaturePattern| features.any(|feature| pattern.matches(feature));
        (1..=self.started_by_s).contains(&tag.started_s)
            && self.client.is_none_or(|evicted| evicted == client)
            && self.tenant.is_none_or(|evicted| evicted == tag.tenant)
            && self.features.as_ref().is_none_or(has_match)
    }
}
