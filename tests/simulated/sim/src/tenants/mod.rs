//! Tenants in the cluster simulation. Seeds from [`FIRST_TENANT_SEED`] on add policies, evictions
//! and an upgrade to the usual faults and checks. Lower seeds have no policy.
//!
//! | file | contents |
//! |---|---|
//! | `operators` | random policies and evictions, and the tenants that engines name |
//! | `calls` | the tenant and age of each call; access and evictions |
//! | `caps` | the promise of caps, and its two exceptions |
//! | `supply` | which units a tenant may get, and which it must get |
//! | `usage` | usage by tenant, and what the vendor learns |
//! | `scenarios` | scripts for rules that random runs are too small to show |
//! | `mutations` | the mutations |

mod calls;
mod caps;
pub(crate) mod mutations;
mod operators;
pub(crate) mod scenarios;
mod supply;
pub(crate) mod usage;

use std::collections::{BTreeMap, BTreeSet};

use calls::CallFacts;
use caps::CapPromises;
use leasehold_ledger::id::{AllocationId, CheckoutId, TenantId};

use crate::rng::SeededRng;

pub(crate) use operators::{PROBED_TENANTS, TenantFault};
pub(crate) use supply::free_at_node;

/// It is a multiple of 4, so that the profiles of faults take turns as they do from seed 0.
pub const FIRST_TENANT_SEED: u64 = 1_000_000_000;
/// Gives the tenants a random stream of their own: "tenant" in ASCII.
const SEED_SALT: u64 = 0x7465_6e61_6e74;

/// What the simulator knows about tenants. Nothing changes it in a run without them.
#[derive(Debug)]
pub(crate) struct TenantOracle {
    pub(crate) is_enabled: bool,
    /// The allocations that have vanished with their caps.
    pub(crate) removed_permits: BTreeSet<AllocationId>,
    rng: SeededRng,
    calls: BTreeMap<CheckoutId, CallFacts>,
    /// How many features all granted checkouts of each tenant had together.
    granted_lines: BTreeMap<TenantId, u64>,
    promises: CapPromises,
    granted_without_permits: BTreeMap<crate::event::ProcessIndex, BTreeSet<CheckoutId>>,
}

impl TenantOracle {
    pub(crate) fn new(seed: u64) -> Self {
        Self {
            is_enabled: seed >= FIRST_TENANT_SEED && crate::two_sites::has_tenants(seed),
            rng: SeededRng::new(seed ^ SEED_SALT),
            removed_permits: BTreeSet::new(),
            calls: BTreeMap::new(),
            granted_lines: BTreeMap::new(),
            promises: CapPromises::default(),
            granted_without_permits: BTreeMap::new(),
        }
    }
}
