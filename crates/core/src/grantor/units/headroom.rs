//! Headroom: units that a grantor keeps free for requests that are likely to come. The grantor returns
//! free units beyond the headroom.
//!
//! Headroom is counted by feature, over all pools that serve the feature. If it were counted by
//! pool, a grantor would fill the headroom of one pool from another pool and give those units back
//! with its next heartbeat, forever.

use std::collections::{BTreeMap, BTreeSet};

use crate::grantor::Grantor;
use crate::grantor::message::{AllocationRequest, Recall};
use crate::grantor::units::operations::MAX_REQUESTS_PER_OPERATION;
use crate::grantor::units::pool_balance::{PoolBalance, target_headroom};
use crate::id::{FeatureId, PoolId};
use crate::ledger::command::AllocationAction;
use crate::time::{Moment, Now};
use crate::units::Units;

/// The least time between two requests for headroom.
const MIN_HEADROOM_REQUEST_INTERVAL_MS: u64 = 250;
/// How often all features are checked. Features whose stock has changed are checked at once.
const HEADROOM_CHECK_INTERVAL_MS: u64 = 250;
/// If the reserve had no headroom for a feature, the grantor asks again only after this time. Each
/// question costs a commit, and a call that needs units may have to wait for that commit. Such a
/// call asks for headroom, too, so little is lost.
const HEADROOM_BACKOFF_MS: u64 = 8_000;

/// How long a node remembers that requests at other nodes wait for units that it uses. The leader
/// asks again within this time if they still wait. If the time were much longer, the node would
/// give up units that no request waits for.
const REMOTE_WAITERS_TTL_MS: u64 = 600;

/// An earlier request for headroom.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LastHeadroomRequest {
    sent_at: Moment,
    /// The grantor's units of the feature at that time. If the grantor has no more units now, the request
    /// brought none.
    units_held: u64,
}

/// Requests at another node that wait for units of a pool.
#[derive(Clone, Copy, Debug)]
struct RemoteWaiters {
    /// How many units these requests still need.
    units: u64,
    /// When the first of these requests began to wait.
    waiting_since: Moment,
    /// When the node forgets these requests.
    expires_at: Moment,
}

/// Which units to give back, and which features may have too few.
#[derive(Debug, Default)]
pub(crate) struct HeadroomState {
    /// Units that go back with the next operation if they are free, by pool. The allocator has asked
    /// for them, or the pool is overdrawn.
    recalled: BTreeMap<PoolId, u64>,
    /// Requests at other nodes, by pool. These requests get the units that become free here, unless
    /// a request here has waited long enough.
    remote_waiters: BTreeMap<PoolId, RemoteWaiters>,
    /// Pools with more units allocated than entitled, after a reduction.
    overdrawn: BTreeSet<PoolId>,
    /// The ledger version that `overdrawn` comes from.
    overdrawn_version: u64,
    /// Whether idle units go back with the next operation.
    is_return_due: bool,
    next_request_at: Moment,
    next_check_at: Moment,
    /// Features whose stock has changed since it was last checked.
    dirty_features: BTreeSet<FeatureId>,
    last_requests: BTreeMap<FeatureId, LastHeadroomRequest>,
}

impl HeadroomState {
    pub(crate) fn is_overdrawn(&self, pool: PoolId) -> bool {
        self.overdrawn.contains(&pool)
    }

    /// Makes the next operation return up to `units` units of the pool, as far as they are free.
    pub(crate) fn recall(&mut self, pool: PoolId, units: u64) {
        self.recalled.insert(pool, units);
    }

    /// Notes that requests at another node still need `units` units after a recall.
    pub(crate) fn record_remote_waiters(&mut self, now: Moment, recall: Recall, units: u64) {
        let since = Moment(now.0.saturating_sub(recall.waited_ms));
        self.remote_waiters.insert(
            recall.pool,
            RemoteWaiters { units, waiting_since: since, expires_at: now + REMOTE_WAITERS_TTL_MS },
        );
    }

    /// How long a request at another node has waited for units of the pool, if there is one.
    pub(crate) fn remote_wait_ms(&self, now: Moment, pool: PoolId) -> Option<u64> {
        let rival = self.remote_waiters.get(&pool).filter(|rival| now < rival.expires_at)?;
        Some(now.since(rival.waiting_since))
    }

    /// Makes the next operation return units that became free, as far as requests at another node
    /// still need them.
    pub(crate) fn yield_to_remote_waiters(&mut self, pool: PoolId, units: u64) {
        let Some(rival) = self.remote_waiters.get_mut(&pool) else { return };
        let given = units.min(rival.units);
        rival.units -= given;
        if rival.units == 0 {
            self.remote_waiters.remove(&pool);
        }
        let recalled = self.recalled.entry(pool).or_default();
        *recalled = recalled.saturating_add(given);
    }

    /// Units of the pool that go back with the next operation, so no request here gets them.
    pub(crate) fn recalled(&self, pool: PoolId) -> u64 {
        self.recalled.get(&pool).copied().unwrap_or_default()
    }

    /// Makes the next operation return idle units.
    pub(crate) fn schedule_idle_return(&mut self) {
        self.is_return_due = true;
    }

    /// Applies the list of overdrawn pools: more of their units are allocated than entitled. Free
    /// units of these pools go back at once, and the others when their checkouts end.
    pub(crate) fn apply_overdrawn(&mut self, version: u64, overdrawn: &[PoolId]) {
        if version < self.overdrawn_version {
            return;
        }
        self.overdrawn_version = version;
        if self.overdrawn.iter().eq(overdrawn) {
            return;
        }
        let now_overdrawn: BTreeSet<PoolId> = overdrawn.iter().copied().collect();
        let new = now_overdrawn.difference(&self.overdrawn);
        self.recalled.extend(new.map(|pool| (*pool, u64::MAX)));
        self.overdrawn = now_overdrawn;
    }

    pub(crate) fn clear(&mut self) {
        self.recalled.clear();
        self.remote_waiters.clear();
        self.last_requests.clear();
    }
}

/// What a grantor has of one feature in all open pools, and what it needs in addition.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct FeatureBalance {
    pub free: u64,
    pub in_use: u64,
    pub headroom: u64,
    recently_granted: u64,
    /// Units in use from pools that are closed here. The calls that use them are to continue on
    /// units of other pools.
    in_closed_pools: u64,
}

impl FeatureBalance {
    fn add(&mut self, now: Moment, till: &PoolBalance, is_open: bool) {
        if is_open {
            self.free += till.free();
            self.in_use += till.in_use();
            self.recently_granted += till.recently_granted(now);
        } else {
            self.in_closed_pools += till.in_use();
        }
        self.headroom = target_headroom(self.in_use, self.recently_granted) + self.in_closed_pools;
    }
}

impl Grantor {
    /// The stock of each feature of which the grantor has a till.
    pub(crate) fn feature_balances(&self, now: Moment) -> BTreeMap<FeatureId, FeatureBalance> {
        let mut stocks: BTreeMap<FeatureId, FeatureBalance> = BTreeMap::new();
        for (pool, till) in self.balances.iter() {
            let Some(feature) = self.catalog.directory.feature_of(pool) else { continue };
            stocks.entry(feature.clone()).or_default().add(now, till, self.is_pool_open(pool));
        }
        stocks
    }

    /// The stock of one feature. `None`: the grantor has no till for it. The cost grows with the
    /// number of pools of the feature.
    pub(crate) fn feature_balance(
        &self,
        now: Moment,
        feature: &FeatureId,
    ) -> Option<FeatureBalance> {
        let pools = self.catalog.directory.pools_of(feature);
        let tills =
            pools.filter_map(|pool| Some((self.is_pool_open(pool), self.balances.get(pool)?)));
        tills.fold(None, |stock, (is_open, till)| {
            let mut stock = stock.unwrap_or_else(FeatureBalance::default);
            stock.add(now, till, is_open);
            Some(stock)
        })
    }

    /// Whether this site may draw from the pool now.
    fn is_pool_open(&self, pool: PoolId) -> bool {
        self.catalog.directory.open_feature_of(pool).is_some()
    }

    /// Returns units that other nodes may need more: recalled units, free units of pools that are
    /// overdrawn or closed here, and, with each heartbeat, idle units if there are more than twice
    /// the headroom.
    ///
    /// Returns units of at most `most` pools at once. The rest follows with the next operation. The
    /// cost grows with the number of recalled pools. Once a second, with the heartbeat, it grows
    /// with the number of all pools of which the grantor holds units.
    pub(crate) fn take_return_actions(&mut self, now: Now, most: usize) -> Vec<AllocationAction> {
        let is_due = std::mem::take(&mut self.headroom.is_return_due);
        let mut recalled = std::mem::take(&mut self.headroom.recalled);
        if !is_due && recalled.is_empty() {
            return Vec::new();
        }
        let mut stocks = if is_due { self.feature_balances(now.steady) } else { BTreeMap::new() };
        // Units that waiting requests need don't count as free. If the grantor gave them back, the
        // same operation would ask for them again.
        for (feature, units) in self.waiting_units_by_feature() {
            if let Some(stock) = stocks.get_mut(&feature) {
                stock.free = stock.free.saturating_sub(units);
            }
        }
        let checked: Vec<PoolId> = if is_due {
            self.balances.iter().map(|(pool, _)| pool).collect()
        } else {
            recalled.keys().copied().collect()
        };
        let (mut actions, directory) = (Vec::new(), &self.catalog.directory);
        for pool in checked {
            if actions.len() == most {
                self.headroom.is_return_due = is_due;
                break;
            }
            let asked = recalled.remove(&pool).unwrap_or(0);
            let Some(till) = self.balances.get(pool) else { continue };
            let free = till.free();
            let feature = directory.open_feature_of(pool).filter(|_| !self.lease.is_diverged);
            let stock = feature.and_then(|it| stocks.get_mut(it));
            let idle = match stock {
                _ if !is_due => 0,
                // All free units go back, because the pool is closed here or this node's ledger
                // differs from the others'.
                None => free,
                // Sets with an autonomy keep their idle units here in case this site is cut off.
                Some(_) if till.autonomy_ms() > 0 => 0,
                Some(stock) if stock.free > 2 * stock.headroom => {
                    let idle = free.min(stock.free - stock.headroom);
                    stock.free -= idle;
                    idle
                }
                Some(_) => 0,
            };
            let overdrawn = if self.headroom.is_overdrawn(pool) { free } else { 0 };
            let returning = idle.max(asked.min(free)).max(overdrawn);
            // This can't fail, because no till has more units than it was allocated.
            let units = Units::new(returning).unwrap_or_default();
            if !units.is_zero() {
                actions.extend(self.balances.start_return(pool, units));
            }
        }
        // Pools that were not checked stay recalled.
        self.headroom.recalled = recalled;
        actions
    }

    /// Notes that the stock of a feature has changed, so that the next operation checks its
    /// headroom.
    pub(crate) fn mark_feature_dirty(&mut self, pool: PoolId) {
        if let Some(feature) = self.catalog.directory.feature_of(pool)
            && !self.headroom.dirty_features.contains(feature)
        {
            self.headroom.dirty_features.insert(feature.clone());
        }
    }

    /// Returns wants that fill up headroom before it is needed, so that calls don't wait for the
    /// leader. Headroom is filled up when less than half of it is left. Features are checked when
    /// their stock has changed, and all of them now and then, because headroom also changes with
    /// time.
    pub(crate) fn headroom_requests(&mut self, now: Now) -> Vec<AllocationRequest> {
        let mut wants = Vec::new();
        if self.lease.is_diverged || now.steady < self.headroom.next_request_at {
            return wants;
        }
        if self.headroom.next_check_at <= now.steady {
            self.headroom.next_check_at = now.steady + HEADROOM_CHECK_INTERVAL_MS;
            let used = self.balances.iter().filter(|(_, till)| till.in_use() > 0);
            let features = used.filter_map(|(pool, _)| self.catalog.directory.feature_of(pool));
            self.headroom.dirty_features.extend(features.cloned());
        }
        while wants.len() < MAX_REQUESTS_PER_OPERATION
            && let Some(feature) = self.headroom.dirty_features.pop_first()
        {
            let Some(stock) = self.feature_balance(now.steady, &feature) else { continue };
            let is_used = stock.in_use + stock.in_closed_pools > 0;
            if !is_used || stock.free >= stock.headroom.div_ceil(2) {
                continue;
            }
            let (pools, units) = (self.pools_for(&feature, None), stock.free + stock.in_use);
            if pools.is_empty() {
                continue;
            }
            let brought_nothing = self.headroom.last_requests.get(&feature).is_some_and(|asked| {
                units <= asked.units_held && now.steady < asked.sent_at + HEADROOM_BACKOFF_MS
            });
            if !self.operations.is_scarce(&pools) && !brought_nothing {
                let spare = stock.headroom - stock.free;
                wants.push(AllocationRequest {
                    pools,
                    needed_units: 0,
                    headroom_units: spare,
                    waited_ms: 0,
                });
                self.headroom.last_requests.insert(
                    feature,
                    LastHeadroomRequest { sent_at: now.steady, units_held: units },
                );
            }
        }
        if !wants.is_empty() {
            self.headroom.next_request_at = now.steady + MIN_HEADROOM_REQUEST_INTERVAL_MS;
        }
        wants
    }
}
