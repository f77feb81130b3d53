//! Placements: operators' settings for where a license set may be granted. They override the
//! entitlement, which is the vendor's signed list of sets. This file validates a placement, stores
//! it in the ledger, and applies it to the set's record.
//!
//! A production set may have a *home* site, and operators may place it freely. A backup set becomes
//! active when a site that it *covers* is down. Operators may leave out covered sites, and replace
//! names that no node has, but not add any. A placement is keyed by the set's name, so it stays in force under the next entitlement.
//! `terms` passes it on to a renewal with another name.
//!
//! A set has one *pool* of units for each feature. A node *draws* (takes) units from a pool before
//! it grants them to clients.

use std::collections::BTreeMap;

use leasehold_types::entitlement::{self, LicenseSet, SetKind};
use leasehold_types::limits::AUTONOMY_S_MAX;
use serde::{Deserialize, Serialize};

use crate::command::CommandRefusal;
use crate::event::{EventKind, OperatorOverride};
use crate::id::{PoolId, SetName, SiteName};
use crate::leases::autonomy::CUT_OFF_LEVEL;
use crate::replay::OldRule;
use crate::units::Units;
use crate::{Ledger, Level, SetRecord, UNLIMITED_AUTONOMY_MS};

/// The placement of each set, with a record of the operator command that set it.
pub(crate) type Placements = BTreeMap<SetName, (OperatorOverride, Placement)>;

/// An operator's settings for one set. A field that is `None` follows the entitlement, or has its
/// default.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Placement {
    /// The site that the set is for.
    pub home: Option<HomeSetting>,
    /// When sites other than the home may draw from the set.
    pub away: Option<AwayPolicy>,
    /// How many units of each feature other sites must leave to the home.
    pub keep: Option<u64>,
    /// The set's *autonomy*: how long after its last heartbeat a node may keep granting units, while it is
    /// cut off from the leader. With a home, that holds only there.
    pub autonomy_ms: Option<u64>,
    /// The sites whose outage activates a backup set.
    pub covers: Option<Vec<SiteName>>,
    /// The sites that may draw from the backup set while it is active. Operators know this setting
    /// as `serve_at`.
    #[serde(rename = "serves")]
    pub serves_sites: Option<Vec<SiteName>>,
    /// Whether an outage activates the backup set, or only operators do.
    pub activation: Option<FailoverMode>,
    /// Whether the activation ends by itself after an outage, or only by an operator's command.
    /// Operators know this setting as `stand_down`.
    #[serde(rename = "standing_down")]
    pub deactivation: Option<FailoverMode>,
    /// How long an outage must last before it activates the backup set.
    pub activate_after_ms: Option<u64>,
    /// The most units of each feature that a burst set may grant. It needs format level 4.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub limit: Option<u64>,
    /// No operator has asked for `autonomy_ms`: below format level 6, it came with `away = never`.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub is_autonomy_implied: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum HomeSetting {
    /// The set has no home: any site may draw from it.
    Floating,
    At(SiteName),
}

/// When other sites may draw from a set that has a home.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum AwayPolicy {
    Never,
    /// While the home is down or drained.
    #[default]
    HomeDown,
    /// At any time, except for the units that [`Placement::keep`] leaves to the home.
    Idle,
}

/// Whether the ledger takes a step by itself, or only on an operator's command.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum FailoverMode {
    #[default]
    Auto,
    Manual,
}

/// What is wrong with a placement.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum PlacementError {
    #[error("{field} applies only to {kind} sets")]
    #[serde(rename = "OfOtherKind")]
    WrongSetKind { field: String, kind: SetKind },
    /// The setting `covers` lists a site that the entitlement does not allow.
    #[error(
        "covers names {site}, but can only name sites that the entitlement covers, or replace one that has no nodes"
    )]
    CoversMore { site: SiteName },
    #[error("covers names no site: use activate = manual if no outage is to activate the set")]
    CoversNone,
    #[error("covers or serve_at names {sites} sites: expected at most {max}")]
    TooManySites {
        sites: usize,
        #[serde(rename = "most")]
        max: usize,
    },
    #[error(
        "serve_at names no site that could use the set: the sites that a backup set covers are \
         down while the set is active"
    )]
    ServesNobody,
    #[error("keep applies only to sets with away = idle")]
    KeepWithoutIdle,
    /// The setting `keep` exceeds the units of the set.
    #[error("keep = {keep} is more than the {entitled} units that the set has of a feature")]
    KeepsMore { keep: u64, entitled: u64 },
    #[error("activate_after = {ms} ms is out of range: expected at most a day")]
    #[serde(rename = "TooLate")]
    ActivationDelayTooLong { ms: u64 },
    #[error(
        "without a home, an autonomy needs a time limit, and format level 7: see `leasehold cluster level`"
    )]
    AutonomyWithoutHome,
    #[error(
        "autonomy = {ms} ms is out of range: expected 0 for none, or more than the {lease_ms} ms \
         of a node lease and at most a day, or unlimited"
    )]
    AutonomyOutOfRange { ms: u64, lease_ms: u64 },
    #[error(
        "a backup set takes a home only together with an unlimited autonomy, and no other autonomy"
    )]
    BackupNeedsUnlimited,
}

/// The maximum of sites in one list of a placement. Lists are limited, because they are sent to
/// every node again whenever any cluster-wide setting changes.
const MAX_SITES_PER_LIST: usize = 256;
/// One day, the longest that any timing of a cluster may be.
const MAX_ACTIVATE_AFTER_MS: u64 = 86_400_000;
const MAX_AUTONOMY_MS: u64 = AUTONOMY_S_MAX * 1_000;
/// From this format level on, `away = never` implies no autonomy, and `covers` may replace the name of a site
/// without nodes.
pub(crate) const EXPLICIT_PLACEMENT_LEVEL: Level = Level(6);

const IMPLIED_AUTONOMY_MS: u64 = 900_000;

impl Placement {
    /// Checks the placement against the set as the entitlement describes it.
    fn validate(&self, set: &LicenseSet, ledger: &Ledger) -> Result<(), PlacementError> {
        let level = ledger.level;
        let lease_ms = ledger.timings().map_or(0, |timings| timings.lease_ms);
        self.validate_fields_for(set.kind, level)?;
        self.validate_site_lists(set, ledger)?;
        if let Some(ms) = self.activate_after_ms.filter(|ms| *ms > MAX_ACTIVATE_AFTER_MS) {
            return Err(PlacementError::ActivationDelayTooLong { ms });
        }
        self.validate_autonomy(set, lease_ms, level)?;
        let Some(keep) = self.keep else { return Ok(()) };
        if self.away != Some(AwayPolicy::Idle) {
            return Err(PlacementError::KeepWithoutIdle);
        }
        // `keep` applies to every feature, so the feature with the fewest units limits it.
        let entitled = set.features.iter().map(|feature| feature.units).min().unwrap_or(0);
        if keep > entitled { Err(PlacementError::KeepsMore { keep, entitled }) } else { Ok(()) }
    }

    pub(super) fn fits_kind(&self, kind: SetKind, level: Level) -> bool {
        self.validate_fields_for(kind, level).is_ok()
    }

    /// Rejects fields that apply only to another kind of set.
    fn validate_fields_for(&self, set_kind: SetKind, level: Level) -> Result<(), PlacementError> {
        let may_have_home =
            !OldRule::NoUnlimitedAutonomy.applies_at(level) && set_kind == SetKind::Backup;
        // Each field has the name by which operators set it.
        let production_fields = [
            ("home", self.home.is_some() && !may_have_home),
            ("away", self.away.is_some()),
            ("autonomy", self.autonomy_ms.is_some() && !may_have_home),
        ];
        let backup_fields = [
            ("covers", self.covers.is_some()),
            ("serve_at", self.serves_sites.is_some()),
            ("activate", self.activation.is_some()),
            ("stand_down", self.deactivation.is_some()),
            ("activate_after", self.activate_after_ms.is_some()),
        ];
        let burst_fields = [("limit", self.limit.is_some())];
        for (kind, fields) in [
            (SetKind::Production, &production_fields[..]),
            (SetKind::Backup, &backup_fields),
            (SetKind::Burst, &burst_fields),
        ] {
            if let Some((field, _)) =
                fields.iter().find(|(_, is_given)| *is_given && kind != set_kind)
            {
                return Err(PlacementError::WrongSetKind { field: (*field).to_owned(), kind });
            }
        }
        Ok(())
    }

    /// Checks `covers` and `serves_sites` of a backup set.
    fn validate_site_lists(&self, set: &LicenseSet, ledger: &Ledger) -> Result<(), PlacementError> {
        let covers = self.covers.as_deref();
        let serves = self.serves_sites.as_deref();
        if covers.is_some_and(<[SiteName]>::is_empty) {
            return Err(PlacementError::CoversNone);
        }
        let lengths = [covers, serves].into_iter().flatten().map(<[SiteName]>::len);
        if let Some(sites) = lengths.max().filter(|sites| *sites > MAX_SITES_PER_LIST) {
            return Err(PlacementError::TooManySites { sites, max: MAX_SITES_PER_LIST });
        }
        let effective_covers = covers.unwrap_or(&set.covers);
        if serves.is_some_and(|serves| serves_only_covered_sites(serves, effective_covers)) {
            return Err(PlacementError::ServesNobody);
        }
        let wanted = covers.unwrap_or_default();
        let allowed = ledger.allowed_covers(set, wanted);
        match wanted.iter().find(|site| !allowed.contains(site)) {
            Some(site) => Err(PlacementError::CoversMore { site: site.clone() }),
            None => Ok(()),
        }
    }

    /// The operator's autonomy, or else the entitlement's.
    fn autonomy_ms_or(&self, entitled_s: Option<u64>) -> Option<u64> {
        self.autonomy_ms.or(entitled_s.map(|seconds| seconds.saturating_mul(1_000)))
    }

    /// Only an operator's timed value counts without a home, because it makes a node's death worse.
    fn autonomy_ms_without_home(&self, level: Level) -> u64 {
        let is_allowed = level >= CUT_OFF_LEVEL && !self.is_autonomy_implied;
        self.autonomy_ms.filter(|ms| is_allowed && *ms != UNLIMITED_AUTONOMY_MS).unwrap_or(0)
    }

    fn validate_autonomy(
        &self,
        set: &LicenseSet,
        lease_ms: u64,
        level: Level,
    ) -> Result<(), PlacementError> {
        let is_unlimited = !OldRule::NoUnlimitedAutonomy.applies_at(level)
            && self.autonomy_ms_or(set.autonomy_s) == Some(UNLIMITED_AUTONOMY_MS);
        let is_placed = matches!(self.home, Some(HomeSetting::At(_))) || self.autonomy_ms > Some(0);
        if set.kind == SetKind::Backup && is_placed && !is_unlimited {
            return Err(PlacementError::BackupNeedsUnlimited);
        }
        let Some(ms) = self.autonomy_ms else { return Ok(()) };
        let has_home = match &self.home {
            Some(HomeSetting::At(_)) => true,
            Some(HomeSetting::Floating) => false,
            None => set.home.is_some(),
        };
        if !has_home && ms != self.autonomy_ms_without_home(level) {
            return Err(PlacementError::AutonomyWithoutHome);
        }
        let is_valid = ms == 0 || is_unlimited || (lease_ms + 1..=MAX_AUTONOMY_MS).contains(&ms);
        if is_valid { Ok(()) } else { Err(PlacementError::AutonomyOutOfRange { ms, lease_ms }) }
    }
}

/// Whether a backup set could be granted only at sites that are listed in `covers`. Those sites are
/// down when the set is active, so no engine could use it.
fn serves_only_covered_sites(serves: &[SiteName], covers: &[SiteName]) -> bool {
    serves.iter().all(|site| covers.contains(site))
}

impl SetRecord {
    /// Applies an operator's placement to a record that was made from the entitlement.
    pub(crate) fn apply_placement(
        &mut self,
        placement: &Placement,
        set: &LicenseSet,
        ledger: &Ledger,
    ) {
        // The placement may be older than the entitlement, so the set may have changed its kind or
        // may cover fewer sites. Settings that don't fit are ignored.
        let home = match &placement.home {
            Some(HomeSetting::Floating) => None,
            Some(HomeSetting::At(site)) => Some(site.clone()),
            None => self.home.clone(),
        };
        let autonomy_ms = placement.autonomy_ms_or(set.autonomy_s);
        match self.kind {
            SetKind::Production => {
                self.home = home;
                self.away = placement.away.unwrap_or_default();
                self.keep = placement.keep.unwrap_or_default();
                let is_implied =
                    self.away == AwayPolicy::Never && ledger.level < EXPLICIT_PLACEMENT_LEVEL;
                let default_ms = if is_implied { IMPLIED_AUTONOMY_MS } else { 0 };
                self.autonomy_ms = match self.home {
                    Some(_) => autonomy_ms.unwrap_or(default_ms),
                    None => placement.autonomy_ms_without_home(ledger.level),
                };
            }
            SetKind::Burst => {}
            SetKind::Backup => {
                if let Some(home) = home
                    && autonomy_ms == Some(UNLIMITED_AUTONOMY_MS)
                {
                    self.serves_sites = vec![home.clone()];
                    self.home = Some(home);
                    self.away = AwayPolicy::Never;
                    self.autonomy_ms = UNLIMITED_AUTONOMY_MS;
                } else {
                    self.serves_sites = placement.serves_sites.clone().unwrap_or_default();
                    // An entitlement gives a backup set a home only for an unlimited autonomy.
                    self.home.take_if(|_| set.autonomy_s.is_some());
                }
                if let Some(covers) = &placement.covers {
                    self.covers = ledger.allowed_covers(set, covers);
                }
            }
        }
    }
}

impl Ledger {
    /// An operator's placement of a set, with a record of the command that set it.
    #[must_use]
    pub fn placement(&self, set: &SetName) -> Option<&(OperatorOverride, Placement)> {
        self.placements.get(set)
    }

    /// The number of a set's newest placement; 0 if only the entitlement applies.
    #[must_use]
    pub fn placement_number(&self, set: &SetName) -> u64 {
        self.placement(set).map_or(0, |(operator_override, _)| operator_override.number)
    }

    /// The sets whose autonomy no operator and no entitlement has asked for.
    pub fn sets_with_implied_autonomy(&self) -> impl Iterator<Item = &SetName> {
        let is_implied = |set: &&LicenseSet| {
            let Some((_, placement)) = self.placement(&set.name) else { return false };
            let is_unasked = placement.autonomy_ms_or(set.autonomy_s).is_none()
                && self.production_site().is_none();
            (placement.is_autonomy_implied || is_unasked)
                && self.sets.get(&set.name).is_some_and(|record| record.autonomy_ms > 0)
        };
        self.entitled_sets().iter().filter(is_implied).map(|set| &set.name)
    }

    /// Lets placements keep their meaning at [`EXPLICIT_PLACEMENT_LEVEL`].
    pub(crate) fn write_implied_autonomies(&mut self) {
        for name in self.sets_with_implied_autonomy().cloned().collect::<Vec<_>>() {
            if let Some((_, placement)) = self.placements.get_mut(&name) {
                placement.autonomy_ms = Some(IMPLIED_AUTONOMY_MS);
                placement.is_autonomy_implied = true;
            }
        }
    }

    /// Lets placements keep their meaning at [`CUT_OFF_LEVEL`]: the autonomy of a set that has lost its home
    /// had no effect.
    pub(crate) fn drop_ignored_autonomies(&mut self) {
        for (name, (_, placement)) in &mut self.placements {
            let set = self.sets.get(name);
            if set.is_some_and(|set| set.kind == SetKind::Production && set.home.is_none()) {
                placement.autonomy_ms.take_if(|ms| *ms != UNLIMITED_AUTONOMY_MS);
            }
        }
    }

    /// Whether any member is at this site.
    #[must_use]
    pub fn has_nodes_at(&self, site: &SiteName) -> bool {
        self.nodes.values().any(|node| !node.removed && node.site == *site)
    }

    /// Those of the `wanted` sites that a backup set may cover. Each name of the entitlement that has no nodes
    /// stands for one other site, so that a typo or a renamed site needs no new entitlement.
    fn allowed_covers(&self, set: &LicenseSet, wanted: &[SiteName]) -> Vec<SiteName> {
        let mut vacant = set.covers.iter().filter(|site| {
            self.level >= EXPLICIT_PLACEMENT_LEVEL
                && !self.has_nodes_at(site)
                && !wanted.contains(site)
        });
        let allowed = wanted
            .iter()
            .filter(|site| entitlement::covers(&set.covers, site) || vacant.next().is_some());
        allowed.cloned().collect()
    }

    /// Replaces the placement of a set, if `expected_number` is the number of the current one
    /// (compare-and-set). The default placement deletes the current one.
    pub(crate) fn place(
        &mut self,
        set: &SetName,
        expected_number: u64,
        placement: &Placement,
    ) -> Result<(), CommandRefusal> {
        let sets = self.entitlement.iter().flat_map(|installed| &installed.entitlement.sets);
        let license_set = sets.clone().find(|license_set| license_set.name == *set);
        let license_set =
            license_set.ok_or_else(|| CommandRefusal::UnknownSet { set: set.clone() })?.clone();
        let number = self.placement_number(set);
        if number != expected_number {
            return Err(CommandRefusal::PlacementChanged { set: set.clone(), number });
        }

        placement
            .validate(&self.with_derived_home(&license_set, placement), self)
            .map_err(|flaw| CommandRefusal::InvalidPlacement { set: set.clone(), flaw })?;
        if *placement == Placement::default() {
            self.placements.remove(set);
        } else {
            let operator_override = self.current_override();
            self.placements.insert(set.clone(), (operator_override, placement.clone()));
        }
        self.rebuild_set_record(&license_set);
        if license_set.kind == SetKind::Burst {
            if *placement == Placement::default() {
                self.forget_ended_terms(set);
            }
            self.apply_burst_limits()?;
        }
        self.fit_policy_to_sets();
        self.update_autonomies();
        // Makes the nodes refresh their cached copy of the cluster-wide settings.
        self.catalog_version += 1;
        self.record_event(EventKind::SetPlaced { set: set.clone() });
        self.update_sites();
        Ok(())
    }

    /// Units of the pool's reserve (its unallocated units) that nodes of `site` may draw. Other
    /// sites must leave `keep` units to the home while it is up.
    ///
    /// For example, with `keep` = 30, a reserve of 50, and 10 units drawn by the home, 20 units
    /// must stay in the reserve. So another site may draw 30, and the home all 50.
    #[must_use]
    pub fn reserve_available_to(&self, site: &SiteName, id: PoolId) -> Units {
        let reserve = self.reserve(id);
        let whole = id.whole();
        let set = self.pools.get(&whole).and_then(|pool| self.sets.get(&pool.spec.set));
        let Some(set) = set.filter(|set| set.keep > 0 && set.is_home_up) else { return reserve };
        let Some(home) = set.home.as_ref().filter(|home| *home != site) else { return reserve };
        let reserved_for_home = set.keep.saturating_sub(self.units_drawn_by_site(home, whole));
        let unallocated = self.pools.get(&whole).map_or(0, |pool| pool.reserve);
        reserve.min(Units::from_reserve(unallocated.saturating_sub_unsigned(reserved_for_home)))
    }

    /// Units of a pool and its reserved parts that nodes of `site` have drawn.
    /// Takes time in proportion to the nodes.
    pub fn units_drawn_by_site(&self, site: &SiteName, pool: PoolId) -> u64 {
        self.nodes
            .iter()
            .filter(|(_, node)| node.site == *site)
            // Leave out allocations that came with a checkout from another node.
            .flat_map(|(node, _)| {
                let pools = self.parts_of(pool).chain([pool]);
                pools.flat_map(|pool| self.allocations.unbound_of(*node, pool))
            })
            .filter_map(|id| self.allocations.get(id))
            .map(|allocation| allocation.units.get())
            .fold(0, u64::saturating_add)
    }
}
