//! A lookup table from a feature to the pools that serve it at this node's site, in order of
//! preference. If no pool does, it gives the reason for the engine's denial. The node rebuilds the
//! table from each new catalog (the cluster-wide configuration), and uses it for each checkout.
//!
//! A *pool* is one feature of one license set. It is *open* if this site may *draw* (get) units
//! from it now, and *closed* otherwise. For example, a backup set is closed until an outage
//! activates it, and a set with a *home* site may be closed to other sites while its home is up.

use std::collections::{BTreeMap, BTreeSet};

use leasehold_ledger::id::{FeatureId, PoolId, SetName, SiteName};
use leasehold_ledger::units::Units;
use leasehold_ledger::{AwayPolicy, Catalog, NotServedReason, PoolSpec, SetRecord, SetState};
use leasehold_messages::{Cause, Denial, DenialKind, FeatureUnits};
use leasehold_types::entitlement::{Date, SetKind};
use leasehold_types::limits::LINES_PER_RECEIPT_MAX;
use smallvec::SmallVec;

#[derive(Clone, Debug, Default)]
pub(crate) struct PoolDirectory {
    /// Whether an entitlement is installed.
    has_entitlement: bool,
    /// The cluster has not reached the vendor for too long. So nothing new is granted, and running
    /// checkouts continue.
    has_contact_lapsed: bool,
    has_open_pool: bool,
    has_burst_sets: bool,
    /// The pools of each feature, the preferred one first.
    features: BTreeMap<FeatureId, Vec<CandidatePool>>,
    /// The feature of each pool, and whether the pool is open.
    pools: BTreeMap<PoolId, (FeatureId, bool)>,
    /// See [`referred_features`].
    referred: BTreeSet<FeatureId>,
    /// See [`features_with_more_elsewhere`].
    more_elsewhere: BTreeSet<FeatureId>,
}

/// A pool of the feature that this site may draw from, now or at other times.
#[derive(Clone, Debug)]
struct CandidatePool {
    pool: PoolId,
    /// Pools with a lower rank are used first.
    rank: u8,
    /// How many units the customer has licensed in this pool.
    entitled_units: Units,
    set_name: SetName,
    set: SetRecord,
    /// `Ok` if the pool is open. Otherwise the reason why it is closed.
    may_draw: Result<(), NotServedReason>,
}

impl PoolDirectory {
    pub(crate) fn new(catalog: &Catalog, site: &SiteName) -> Self {
        let referred = referred_features(catalog, site);
        let mut features: BTreeMap<FeatureId, Vec<CandidatePool>> = BTreeMap::new();
        for (pool, spec) in &catalog.pools {
            let mut may_draw = catalog.sets.check_draw(spec, site);
            if may_draw == Err(NotServedReason::AwayFromHome) {
                // `AwayFromHome` tells the engine that an outage of the home site would open the
                // set. That is wrong if no site may use the set, for example because its contract
                // has ended. `check_draw` has not checked that yet, so such an error replaces
                // `AwayFromHome`.
                may_draw = catalog.sets.check_grantable(spec).and(may_draw);
            }
            // A set that is only for other sites never serves this one.
            if may_draw == Err(NotServedReason::OtherSites) {
                continue;
            }
            let Some(set) = catalog.sets.get(&spec.set).cloned() else { continue };
            // The other site may have bought units, and can use the burst set itself.
            if set.is_burst() && referred.contains(&spec.feature) {
                continue;
            }
            let candidate = CandidatePool {
                pool: *pool,
                rank: preference_rank(&set, site),
                entitled_units: spec.entitled,
                set_name: spec.set.clone(),
                set,
                may_draw,
            };
            features.entry(spec.feature.clone()).or_default().push(candidate);
        }
        let mut pools = BTreeMap::new();
        for (feature, candidates) in &mut features {
            candidates.sort_by(|left, right| left.sort_key().cmp(&right.sort_key()));
            for candidate in candidates.iter() {
                // `None`: whether a pool is open does not depend on an engine's build date.
                let is_open = candidate.unavailable_reason(None).is_none();
                pools.insert(candidate.pool, (feature.clone(), is_open));
            }
        }
        Self {
            has_entitlement: catalog.entitled,
            has_contact_lapsed: catalog.has_contact_lapsed,
            has_open_pool: pools.values().any(|(_, is_open)| *is_open),
            features,
            pools,
            more_elsewhere: &features_with_more_elsewhere(catalog, site) - &referred,
            referred,
            has_burst_sets: catalog.sets.iter().any(|(_, set)| set.is_burst()),
        }
    }

    /// Whether a caller for whom this site has no units should try another site.
    pub(crate) fn is_referred(&self, feature: &FeatureId) -> bool {
        self.referred.contains(feature)
    }

    pub(crate) fn has_more_elsewhere(&self, feature: &FeatureId) -> bool {
        self.more_elsewhere.contains(feature)
    }

    pub(crate) fn has_burst_sets(&self) -> bool {
        self.has_burst_sets
    }

    pub(crate) fn has_entitlement(&self) -> bool {
        self.has_entitlement
    }

    /// The features that this site may use, now or at other times, ordered by name.
    pub(crate) fn features(&self) -> impl Iterator<Item = &FeatureId> {
        self.features.keys()
    }

    /// Whether any new checkout can be granted at this site, if units are free.
    pub(crate) fn grants_anything(&self) -> bool {
        self.has_open_pool && !self.has_contact_lapsed
    }

    /// Pools that may serve this engine, the preferred one first.
    pub(crate) fn open_pools(
        &self,
        feature: &FeatureId,
        engine_build: Option<Date>,
    ) -> impl Iterator<Item = PoolId> {
        self.open_candidates(feature, engine_build).map(|candidate| candidate.pool)
    }

    /// Entitled units of the pools that may serve this engine.
    pub(crate) fn entitled_units(&self, feature: &FeatureId, engine_build: Option<Date>) -> u64 {
        self.open_candidates(feature, engine_build)
            .map(|candidate| candidate.entitled_units.get())
            .sum()
    }

    /// The sets that have this feature and that this site may use, now or at other times. Each
    /// comes with the reason why it is unavailable to this engine, or `None` if it is available.
    pub(crate) fn sets_of(
        &self,
        feature: &FeatureId,
        engine_build: Option<Date>,
    ) -> impl Iterator<Item = (&SetName, PoolId, Option<SetUnavailableReason>)> {
        let candidates = self.candidates(feature).iter();
        candidates.map(move |candidate| {
            (&candidate.set_name, candidate.pool, candidate.unavailable_reason(engine_build))
        })
    }

    fn open_candidates(
        &self,
        feature: &FeatureId,
        engine_build: Option<Date>,
    ) -> impl Iterator<Item = &CandidatePool> {
        self.candidates(feature)
            .iter()
            .filter(move |candidate| candidate.unavailable_reason(engine_build).is_none())
    }

    fn candidates(&self, feature: &FeatureId) -> &[CandidatePool] {
        self.features.get(feature).map(Vec::as_slice).unwrap_or_default()
    }

    /// Why a new request of this engine can't be served even if all units become free. Either no
    /// pool may serve it, or the pools have too few units. `lines` has one entry for each requested
    /// feature.
    ///
    /// A checkout can use at most `LINES_PER_RECEIPT_MAX` pools, because its receipt (the engine's
    /// proof of the checkout) must list them all. With a limit of 8, a request for 9 units is
    /// denied if they are spread over 9 pools of 1 unit each.
    pub(crate) fn request_denial(
        &self,
        lines: &[FeatureUnits],
        engine_build: Option<Date>,
    ) -> Option<Denial> {
        if self.has_entitlement && self.has_contact_lapsed {
            return Some(DenialKind::ContactLapsed.into());
        }
        // All features of the request share the limit on pools.
        let mut receipt_lines_left = LINES_PER_RECEIPT_MAX;
        lines.iter().find_map(|line| {
            let denial = self.feature_denial(&line.feature, engine_build);
            if denial.is_some() {
                return denial;
            }
            // Add up the largest pools until they have enough units or the receipt is full.
            let open = self.open_candidates(&line.feature, engine_build);
            let mut sizes: SmallVec<u64, 4> =
                open.map(|candidate| candidate.entitled_units.get()).collect();
            sizes.sort_by_key(|size| std::cmp::Reverse(*size));
            let mut total = 0_u64;
            let mut pools_used = 0;
            for size in sizes.into_iter().take(receipt_lines_left) {
                if total >= line.units {
                    break;
                }
                total = total.saturating_add(size);
                pools_used += 1;
            }
            receipt_lines_left -= pools_used;
            (total < line.units).then(|| Denial {
                feature: Some(line.feature.clone()),
                units_entitled: total,
                cause: Some(Cause::TooFew),
                ..DenialKind::NotEntitled.into()
            })
        })
    }

    /// Why no pool may serve this engine now. `None`: at least one may.
    pub(crate) fn feature_denial(
        &self,
        feature: &FeatureId,
        engine_build: Option<Date>,
    ) -> Option<Denial> {
        if !self.has_entitlement {
            return Some(DenialKind::NoEntitlement.into());
        }
        let candidates = self.candidates(feature);
        let reasons = candidates
            .iter()
            .map(|candidate| Some((&candidate.set, candidate.unavailable_reason(engine_build)?)));
        // `collect` yields `None` as soon as one pool is available, and then nothing is denied.
        let reasons = reasons.collect::<Option<Vec<(&SetRecord, SetUnavailableReason)>>>()?;
        let entitled = candidates.iter().map(|candidate| candidate.entitled_units.get()).sum();
        let denial = SetUnavailableReason::most_helpful(reasons.into_iter()).to_denial(entitled);
        if denial.reason == DenialKind::NotEntitled && self.is_referred(feature) {
            return Some(DenialKind::NotReady.into());
        }
        Some(Denial { feature: Some(feature.clone()), ..denial })
    }

    /// The feature of a pool that this site may draw from now, or at other times.
    pub(crate) fn feature_of(&self, pool: PoolId) -> Option<&FeatureId> {
        self.pools.get(&pool.whole()).map(|(feature, _)| feature)
    }

    /// The feature of a pool, if the pool is open.
    pub(crate) fn open_feature_of(&self, pool: PoolId) -> Option<&FeatureId> {
        let (feature, is_open) = self.pools.get(&pool.whole())?;
        is_open.then_some(feature)
    }

    /// The pools of a feature that this site may draw from, now or at other times.
    pub(crate) fn pools_of(&self, feature: &FeatureId) -> impl Iterator<Item = PoolId> {
        self.candidates(feature).iter().map(|candidate| candidate.pool)
    }
}

impl CandidatePool {
    /// The sort key of the pools. Among pools of equal rank, the most restricted pool is used
    /// first: its maintenance or its contract ends earliest. That saves the pools with longer
    /// maintenance for newer engines, which can use no others.
    fn sort_key(&self) -> (u8, Date, Date, &SetName, PoolId) {
        let set = &self.set;
        (self.rank, set.maintenance_until, set.contract_end, &self.set_name, self.pool)
    }

    /// Why this pool may not serve the engine now. `None`: it may.
    fn unavailable_reason(&self, engine_build: Option<Date>) -> Option<SetUnavailableReason> {
        SetUnavailableReason::for_set(&self.set, self.may_draw, engine_build)
    }
}

/// The features for which engines are sent to another site, because the units of a resident backup set don't travel:
///
/// * Such a set is active there, and none is here.
/// * This site has no open set with the feature, and that site has one. But a set that never leaves its home
///   is meant for other sites' engines only if they have a backup set for it.
///
/// That site's denial is final, so no engine goes in circles.
fn referred_features(catalog: &Catalog, site: &SiteName) -> BTreeSet<FeatureId> {
    if catalog.unlimited_sets.is_empty() {
        return BTreeSet::new();
    }
    let features_of = |selects: &dyn Fn(&PoolSpec, &SetRecord) -> bool| -> BTreeSet<FeatureId> {
        let specs = catalog.pools.values().filter(|spec| {
            catalog.sets.get(&spec.set).is_some_and(|set| !set.is_burst() && selects(spec, set))
        });
        specs.map(|spec| spec.feature.clone()).collect()
    };
    let is_open_here = |spec: &PoolSpec| catalog.sets.check_draw(spec, site).is_ok();
    let is_open_at_home = |spec: &PoolSpec, set: &SetRecord| {
        set.is_home_up && catalog.sets.check_grantable(spec).is_ok()
    };
    let backed_up =
        features_of(&|spec, set| set.is_resident_backup() && is_open_at_home(spec, set));
    let backed_up_here = features_of(&|spec, set| set.is_resident_backup() && is_open_here(spec));
    let resident_here = features_of(&|_, set| set.is_resident_backup() && set.serves_at(site));
    let shared =
        features_of(&|spec, set| is_open_at_home(spec, set) && set.away != AwayPolicy::Never);
    let at_home = &shared | &(&resident_here & &features_of(&is_open_at_home));
    &(&backed_up - &backed_up_here) | &(&at_home - &features_of(&|spec, _| is_open_here(spec)))
}

/// The features for which `site` sends a caller to another site before it denies one.
#[must_use]
pub fn features_sent_elsewhere(catalog: &Catalog, site: &SiteName) -> BTreeSet<FeatureId> {
    &referred_features(catalog, site) | &features_with_more_elsewhere(catalog, site)
}

/// The features of a standby site for which another site can use every pool that is open here, and one more.
/// So no engine goes in circles.
fn features_with_more_elsewhere(catalog: &Catalog, site: &SiteName) -> BTreeSet<FeatureId> {
    if catalog.unlimited_sets.is_empty() {
        return BTreeSet::new();
    }
    let mut by_feature: BTreeMap<&FeatureId, Vec<(&PoolSpec, &SetRecord)>> = BTreeMap::new();
    for spec in catalog.pools.values() {
        let set = catalog.sets.get(&spec.set).filter(|set| !set.is_burst());
        by_feature.entry(&spec.feature).or_default().extend(set.map(|set| (spec, set)));
    }
    let is_open = |spec, at| catalog.sets.check_draw(spec, at).is_ok();
    by_feature.retain(|_, pools| {
        let (here, closed): (Vec<_>, Vec<_>) =
            pools.iter().partition(|(spec, _)| is_open(*spec, site));
        let mut homes = closed.iter().filter_map(|(spec, set): &(&PoolSpec, &SetRecord)| {
            set.home.as_ref().filter(|home| set.is_home_up && is_open(*spec, *home))
        });
        pools.iter().any(|(_, set)| set.is_resident_backup() && set.serves_at(site))
            && homes.any(|home| here.iter().all(|(spec, _)| is_open(*spec, home)))
    });
    by_feature.into_keys().cloned().collect()
}

/// This site's own sets come first, then sets for all sites, sets of other sites, backup sets, and burst sets.
fn preference_rank(set: &SetRecord, site: &SiteName) -> u8 {
    match (set.kind, &set.home) {
        (SetKind::Production, Some(home)) if home == site => 0,
        (SetKind::Production, None) => 1,
        (SetKind::Production, Some(_)) => 2,
        (SetKind::Backup, _) => 3,
        (SetKind::Burst, _) => 4,
    }
}

/// The retry hint for a denial that an outage could lift. After this time, an outage may have
/// opened another site's set or a backup set to this site.
const OUTAGE_RETRY_AFTER_MS: u64 = 1_000;

/// Why a set does not serve an engine. The variants are ordered from the hardest to the easiest to
/// overcome. If every set with the feature is unavailable, the engine gets the easiest reason.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum SetUnavailableReason {
    /// The entitlement no longer includes the set, or the set is only for other sites.
    NotEntitled,
    /// The contract starts later.
    NotStarted,
    /// The customer has to renew the contract.
    ContractEnded,
    /// An older engine, or a renewed maintenance, would help.
    MaintenanceEnded,
    /// A backup set that is on standby, or is returning to standby. Only an outage activates it.
    Standby,
    /// The set is only for its home site while that site is up.
    AwayFromHome,
    /// An operator has drained this site. Other sites grant the units.
    SiteDrained,
}

impl SetUnavailableReason {
    /// `may_draw`: whether this site may draw from the set. `None`: the set serves the engine.
    fn for_set(
        set: &SetRecord,
        may_draw: Result<(), NotServedReason>,
        engine_build: Option<Date>,
    ) -> Option<Self> {
        let is_too_new = engine_build.is_some_and(|build| build > set.maintenance_until);
        let reason = match may_draw {
            Ok(()) => None,
            Err(NotServedReason::OtherSites | NotServedReason::NotEntitled) => {
                return Some(Self::NotEntitled);
            }
            Err(NotServedReason::NotStarted) => return Some(Self::NotStarted),
            Err(NotServedReason::ContractEnded) => return Some(Self::ContractEnded),
            // `Draining` here is a backup set that is returning to standby, not a drained site.
            Err(NotServedReason::Standby | NotServedReason::Draining) => Some(Self::Standby),
            Err(NotServedReason::AwayFromHome) => Some(Self::AwayFromHome),
            Err(NotServedReason::SiteDrained) => Some(Self::SiteDrained),
        };
        // Neither an outage nor another site would help an engine that is too new for the set.
        if is_too_new { Some(Self::MaintenanceEnded) } else { reason }
    }

    /// The reason to report if none of the sets serves the engine. Inactive backup sets are
    /// ignored, unless no other set has the feature. Otherwise an engine whose production contract
    /// has ended would get `Standby`, and would wait for an outage.
    fn most_helpful<'a>(sets: impl Iterator<Item = (&'a SetRecord, Self)> + Clone) -> Self {
        let is_in_use =
            |set: &SetRecord| set.kind == SetKind::Production || set.state == SetState::Active;
        let of_sets_in_use =
            sets.clone().filter(|(set, _)| is_in_use(set)).map(|(_, reason)| reason);
        let of_all_sets = sets.map(|(_, reason)| reason);
        of_sets_in_use.max().or_else(|| of_all_sets.max()).unwrap_or(Self::NotEntitled)
    }

    /// The denial, without its feature. `entitled`: the units of all sets with the feature.
    fn to_denial(self, entitled: u64) -> Denial {
        let reason = match self {
            Self::NotEntitled | Self::NotStarted => return DenialKind::NotEntitled.into(),
            Self::Standby | Self::AwayFromHome => {
                let denial: Denial = DenialKind::NotEntitled.into();
                let retry_after_ms = OUTAGE_RETRY_AFTER_MS;
                let cause = Some(Cause::AllInUse);
                return Denial { retry_after_ms, units_entitled: entitled, cause, ..denial };
            }
            Self::ContractEnded => DenialKind::ContractEnded,
            Self::MaintenanceEnded => DenialKind::MaintenanceEnded,
            // This denial makes the engine try another node.
            Self::SiteDrained => DenialKind::Draining,
        };
        Denial { units_entitled: entitled, ..reason.into() }
    }
}
