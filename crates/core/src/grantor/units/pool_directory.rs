//! Which pools serve a feature at this node's site, or why none does and what the engine is told. A
//! pool is *open* if this site may draw from it now, and *closed* otherwise.

use std::collections::BTreeMap;

use crate::entitlement::{Date, SetKind};
use crate::grantor::message::{Denial, DenialKind, FeatureUnits};
use crate::id::{FeatureId, PoolId, SetName, SiteName};
use crate::ledger::{Catalog, NotServedReason, SetRecord, SetState};
use crate::limits::LINES_PER_RECEIPT_MAX;
use crate::units::Units;

#[derive(Clone, Debug, Default)]
pub(crate) struct PoolDirectory {
    /// Whether an entitlement is installed.
    has_entitlement: bool,
    /// Contact with the vendor has lapsed. So nothing new is granted, and running checkouts
    /// continue.
    has_lapsed: bool,
    features: BTreeMap<FeatureId, Vec<CandidatePool>>,
    /// The feature of each pool, and whether the pool is open.
    pools: BTreeMap<PoolId, (FeatureId, bool)>,
}

/// A pool of the feature that this site may draw from, now or at other times.
#[derive(Clone, Debug)]
struct CandidatePool {
    pool: PoolId,
    /// Pools with a lower rank are used first.
    rank: u8,
    entitled: Units,
    set_name: SetName,
    set: SetRecord,
    may_draw: Result<(), NotServedReason>,
}

impl PoolDirectory {
    pub(crate) fn new(catalog: &Catalog, site: &SiteName) -> Self {
        let mut features: BTreeMap<FeatureId, Vec<CandidatePool>> = BTreeMap::new();
        for (pool, terms) in &catalog.pools {
            let mut may_draw = catalog.sets.check_draw(terms, site);
            if may_draw == Err(NotServedReason::AwayFromHome) {
                // The home site can't use the set either if its contract has ended.
                may_draw = catalog.sets.check_grantable(terms).and(may_draw);
            }
            let set = catalog.sets.get(&terms.set).cloned();
            if let Some(set) = set.filter(|_| may_draw != Err(NotServedReason::OtherSites)) {
                let (pool, entitled, name) = (*pool, terms.entitled, terms.set.clone());
                let rank = preference_rank(&set, site);
                let serving = CandidatePool { pool, rank, entitled, set_name: name, set, may_draw };
                features.entry(terms.feature.clone()).or_default().push(serving);
            }
        }
        let mut pools = BTreeMap::new();
        for (feature, servings) in &mut features {
            servings.sort_by(|one, other| one.sort_key().cmp(&other.sort_key()));
            pools.extend(servings.iter().map(|serving| {
                (serving.pool, (feature.clone(), serving.obstacle(None).is_none()))
            }));
        }
        let Catalog { entitled: has_entitlement, has_contact_lapsed: has_lapsed, .. } = *catalog;
        Self { has_entitlement, has_lapsed, features, pools }
    }

    /// Pools that may serve this engine, the preferred one first.
    pub(crate) fn open_pools(
        &self,
        feature: &FeatureId,
        engine_build: Option<Date>,
    ) -> impl Iterator<Item = PoolId> {
        self.open_candidates(feature, engine_build).map(|serving| serving.pool)
    }

    /// Entitled units of the pools that may serve this engine.
    pub(crate) fn entitled_units(&self, feature: &FeatureId, engine_build: Option<Date>) -> u64 {
        self.open_candidates(feature, engine_build).map(|serving| serving.entitled.get()).sum()
    }

    /// The sets with this feature that this site may use, now or at other times, and why they don't
    /// serve this engine.
    pub(crate) fn sets_of(
        &self,
        feature: &FeatureId,
        engine_build: Option<Date>,
    ) -> impl Iterator<Item = (&SetName, PoolId, Option<SetUnavailableReason>)> {
        let servings = self.candidates(feature).iter();
        servings.map(move |it| (&it.set_name, it.pool, it.obstacle(engine_build)))
    }

    fn open_candidates(
        &self,
        feature: &FeatureId,
        build: Option<Date>,
    ) -> impl Iterator<Item = &CandidatePool> {
        self.candidates(feature).iter().filter(move |serving| serving.obstacle(build).is_none())
    }

    fn candidates(&self, feature: &FeatureId) -> &[CandidatePool] {
        self.features.get(feature).map(Vec::as_slice).unwrap_or_default()
    }

    /// Why a new request of this engine can't be served even if all units become free. Either no
    /// pool may serve it, or the pools have too few units. Only the largest pools that one receipt
    /// can name count.
    pub(crate) fn request_denial(
        &self,
        lines: &[FeatureUnits],
        build: Option<Date>,
    ) -> Option<Denial> {
        if self.has_entitlement && self.has_lapsed {
            return Some(DenialKind::ContactLapsed.into());
        }
        let mut pieces_left = LINES_PER_RECEIPT_MAX;
        lines.iter().find_map(|line| {
            let refusal = self.feature_denial(&line.feature, build);
            if refusal.is_some() {
                return refusal;
            }
            let open = self.open_candidates(&line.feature, build);
            let mut sizes: Vec<u64> = open.map(|serving| serving.entitled.get()).collect();
            sizes.sort_by_key(|size| std::cmp::Reverse(*size));
            let (mut total, mut pieces) = (0_u64, 0);
            for size in sizes.into_iter().take(pieces_left) {
                if total >= line.units {
                    break;
                }
                total = total.saturating_add(size);
                pieces += 1;
            }
            pieces_left -= pieces;
            let feature = Some(line.feature.clone());
            let too_much =
                Denial { feature, units_entitled: total, ..DenialKind::NotEntitled.into() };
            (total < line.units).then_some(too_much)
        })
    }

    /// Why no pool may serve this engine now. `None`: at least one may.
    pub(crate) fn feature_denial(
        &self,
        feature: &FeatureId,
        build: Option<Date>,
    ) -> Option<Denial> {
        if !self.has_entitlement {
            return Some(DenialKind::NoEntitlement.into());
        }
        let servings = self.candidates(feature);
        let obstacles = servings.iter().map(|it| Some((&it.set, it.obstacle(build)?)));
        // Without an obstacle, a pool may serve the engine.
        let obstacles = obstacles.collect::<Option<Vec<(&SetRecord, SetUnavailableReason)>>>()?;
        let entitled = servings.iter().map(|serving| serving.entitled.get()).sum();
        let denial = SetUnavailableReason::most_helpful(obstacles.into_iter()).to_denial(entitled);
        Some(Denial { feature: Some(feature.clone()), ..denial })
    }

    /// The feature of a pool that this site may draw from now, or at other times.
    pub(crate) fn feature_of(&self, pool: PoolId) -> Option<&FeatureId> {
        self.pools.get(&pool).map(|(feature, _)| feature)
    }

    /// The feature of a pool, if the pool is open.
    pub(crate) fn open_feature_of(&self, pool: PoolId) -> Option<&FeatureId> {
        let (feature, is_open) = self.pools.get(&pool)?;
        is_open.then_some(feature)
    }

    /// The pools of a feature that this site may draw from, now or at other times.
    pub(crate) fn pools_of(&self, feature: &FeatureId) -> impl Iterator<Item = PoolId> {
        self.candidates(feature).iter().map(|serving| serving.pool)
    }
}

impl CandidatePool {
    /// The sort key of the pools. Among pools of equal rank, the most restricted one is used first:
    /// the one that serves fewer engines, or for a shorter time. That leaves the others for engines
    /// that only they can serve.
    fn sort_key(&self) -> (u8, Date, Date, &SetName, PoolId) {
        let set = &self.set;
        (self.rank, set.maintenance_until, set.contract_end, &self.set_name, self.pool)
    }

    /// Why this pool may not serve the engine now. `None`: it may.
    fn obstacle(&self, engine_build: Option<Date>) -> Option<SetUnavailableReason> {
        SetUnavailableReason::for_set(&self.set, self.may_draw, engine_build)
    }
}

/// This site's own sets come first, then sets for all sites, sets of other sites, and backup sets.
fn preference_rank(set: &SetRecord, site: &SiteName) -> u8 {
    match (set.kind, &set.home) {
        (SetKind::Production, Some(home)) if home == site => 0,
        (SetKind::Production, None) => 1,
        (SetKind::Production, Some(_)) => 2,
        (SetKind::Backup, _) => 3,
    }
}

/// After this time, an outage may have opened another site's set or a backup set to this site.
const OUTAGE_RETRY_AFTER_MS: u64 = 1_000;

/// Why a set does not serve an engine. If every set with the feature has an obstacle, the engine is
/// told the last one in this order, because it is the easiest to overcome.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum SetUnavailableReason {
    /// The entitlement no longer includes the set, or only for other sites.
    NotEntitled,
    /// The contract starts later.
    NotStarted,
    /// The customer has to renew the contract.
    ContractEnded,
    /// An older engine, or a renewed maintenance, would help.
    MaintenanceEnded,
    /// A backup set on standby, or on the way there. Only an outage activates it.
    Standby,
    /// The set is only for its home site while that site is up.
    AwayFromHome,
    /// An operator has drained this site. Other sites grant the units.
    SiteDrained,
}

impl SetUnavailableReason {
    /// `check_draw`: whether this site may draw from the set. `None`: the set serves the engine.
    fn for_set(
        set: &SetRecord,
        may_draw: Result<(), NotServedReason>,
        engine_build: Option<Date>,
    ) -> Option<Self> {
        let is_too_new = engine_build.is_some_and(|build| build > set.maintenance_until);
        let obstacle = match may_draw {
            Ok(()) => None,
            Err(NotServedReason::OtherSites | NotServedReason::NotEntitled) => {
                return Some(Self::NotEntitled);
            }
            Err(NotServedReason::NotStarted) => return Some(Self::NotStarted),
            Err(NotServedReason::ContractEnded) => return Some(Self::ContractEnded),
            Err(NotServedReason::Standby | NotServedReason::Draining) => Some(Self::Standby),
            Err(NotServedReason::AwayFromHome) => Some(Self::AwayFromHome),
            Err(NotServedReason::SiteDrained) => Some(Self::SiteDrained),
        };
        // Neither an outage nor another site would help an engine that is too new for the set.
        if is_too_new { Some(Self::MaintenanceEnded) } else { obstacle }
    }

    /// The obstacle to report if none of the sets serves the engine. Backup sets count only if they
    /// are active, or if no other set has the feature: an engine whose contract has ended must not
    /// wait for an outage.
    fn most_helpful<'a>(sets: impl Iterator<Item = (&'a SetRecord, Self)> + Clone) -> Self {
        let is_in_use =
            |set: &SetRecord| set.kind == SetKind::Production || set.state == SetState::Active;
        let in_use = sets.clone().filter(|(set, _)| is_in_use(set)).map(|(_, obstacle)| obstacle);
        let any = sets.map(|(_, obstacle)| obstacle);
        in_use.max().or_else(|| any.max()).unwrap_or(Self::NotEntitled)
    }

    /// The denial, without its feature. `entitled`: the units of all sets with the feature.
    fn to_denial(self, entitled: u64) -> Denial {
        let reason = match self {
            Self::NotEntitled | Self::NotStarted => return DenialKind::NotEntitled.into(),
            Self::Standby | Self::AwayFromHome => {
                let denial: Denial = DenialKind::NotEntitled.into();
                let retry_after_ms = OUTAGE_RETRY_AFTER_MS;
                return Denial { retry_after_ms, units_entitled: entitled, ..denial };
            }
            Self::ContractEnded => DenialKind::ContractEnded,
            Self::MaintenanceEnded => DenialKind::MaintenanceEnded,
            Self::SiteDrained => DenialKind::Draining,
        };
        Denial { units_entitled: entitled, ..reason.into() }
    }
}
