//! License sets in the ledger, and the one rule that decides which sites (data centers) may draw
//! units from them. A set is a bundle of licenses that the customer has bought, with one *pool* of
//! units for each feature. A node *draws* (takes) units from a pool before it grants them to
//! engines, the client programs.
//!
//! This file also installs the *entitlement*, the vendor's signed list of sets.
//!
//! Four independent facts decide a draw: whether the **entitlement** in force names the feature,
//! the set's **contract** on the ledger's day, the set's **state**, and which **sites** are up.
//! Only [`SetTable::check_draw`] combines them. The ledger calls it, and so does the code that
//! allocates units at the leader and grants them at each node. So all three apply the same rule.

use std::collections::{BTreeMap, BTreeSet};

pub use leasehold_types::entitlement::calendar::ContractPhase;
use leasehold_types::entitlement::{Date, Entitlement, LicenseSet, SetKind, covers};
use leasehold_types::exchange::NamedPool;
use leasehold_types::limits::SERIALS_SKIPPED_MAX;
use serde::{Deserialize, Serialize};

use crate::command::{ActionRefusal, CommandOutcome, CommandRefusal};
use crate::event::EventKind;
use crate::id::{NodeId, PoolId, SetName, SiteName};
use crate::{
    AwayPolicy, ContractDay, Ledger, PoolSpec, SiteHealthRecord, TERMS_LEVEL,
    UNLIMITED_AUTONOMY_MS, UnlimitedSet,
};

/// The entitlement in force, with the document as the vendor signed it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct InstalledEntitlement {
    pub envelope: Vec<u8>,
    pub entitlement: Entitlement,
}

/// The sets that the entitlement names, and sets of earlier entitlements while nodes still hold
/// units of them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SetTable {
    records: BTreeMap<SetName, SetRecord>,
    /// Sites that operators have drained. Their nodes draw from no set.
    #[serde(rename = "drained")]
    drained_sites: BTreeSet<SiteName>,
}

/// What the ledger knows about a set, apart from its pools.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SetRecord {
    pub kind: SetKind,
    pub contract: ContractPhase,
    pub state: SetState,
    /// The site that the set is for. If there is none, any site may draw from it.
    pub home: Option<SiteName>,
    /// When other sites may draw from the set, if it has a home.
    pub away: AwayPolicy,
    /// How many units of each feature other sites leave to the home.
    pub keep: u64,
    /// A node that is cut off from the leader may keep granting units of the set for this long after its last
    /// heartbeat, or for as long as a lease lasts, if that is longer. With a home, that holds only there.
    pub autonomy_ms: u64,
    /// Whether the home is up and not drained.
    pub is_home_up: bool,
    /// The sites whose outage activates a backup set.
    pub covers: Vec<SiteName>,
    /// The sites that may draw from an active backup set. Empty: all sites.
    #[serde(rename = "serves")]
    pub serves_sites: Vec<SiteName>,
    /// Engines built after this day get no licenses.
    pub maintenance_until: Date,
    /// The last day on which the set may be granted.
    pub contract_end: Date,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SetState {
    /// Nodes may draw its units.
    Active,
    /// A backup set (standby licenses for outages) that is not needed, or a burst set that operators have turned off.
    Standby,
    /// A backup set that is no longer needed. Units that come back are not granted again.
    Draining,
}

/// Why a site may not draw from a pool.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum NotServedReason {
    #[error("the set may only be granted at other sites")]
    OtherSites,
    #[error("while the home site of the set is up, the set is granted only there")]
    AwayFromHome,
    #[error("operators have drained the site")]
    SiteDrained,
    #[error("the entitlement does not name this feature of the set")]
    NotEntitled,
    #[error("the contract of the set has not started")]
    NotStarted,
    #[error("the contract of the set has ended")]
    ContractEnded,
    #[error("the backup set is on standby")]
    Standby,
    #[error("the backup set is not needed any more: it returns to standby when its units are back")]
    Draining,
}

impl SetTable {
    /// Whether nodes of `site` may draw from `pool`.
    ///
    /// # Errors
    /// The reason why not. Restrictions to certain sites are checked first: if the set is not for
    /// this site, its contract and state don't matter here.
    pub fn check_draw(&self, pool: &PoolSpec, site: &SiteName) -> Result<(), NotServedReason> {
        let set = self.get(&pool.set);
        if set.is_some_and(|set| !set.serves_at(site)) {
            return Err(NotServedReason::OtherSites);
        }
        // `away` matters only if the set has a home, and this is another site.
        if let Some(set) = set
            && set.home.as_ref().is_some_and(|home| home != site)
        {
            match set.away {
                AwayPolicy::Never => return Err(NotServedReason::OtherSites),
                AwayPolicy::HomeDown if set.is_home_up => {
                    return Err(NotServedReason::AwayFromHome);
                }
                AwayPolicy::HomeDown | AwayPolicy::Idle => {}
            }
        }
        self.check_grantable(pool)?;
        if self.drained_sites.contains(site) { Err(NotServedReason::SiteDrained) } else { Ok(()) }
    }

    /// Whether `pool` may be granted at any site at all. This is the state that operators see.
    ///
    /// # Errors
    /// The reason why not.
    pub fn check_grantable(&self, pool: &PoolSpec) -> Result<(), NotServedReason> {
        if pool.entitled.is_zero() {
            return Err(NotServedReason::NotEntitled);
        }
        self.get(&pool.set).ok_or(NotServedReason::NotEntitled)?.check_grantable()
    }

    #[must_use]
    pub fn get(&self, set: &SetName) -> Option<&SetRecord> {
        self.records.get(set)
    }

    pub fn iter(&self) -> impl Iterator<Item = (&SetName, &SetRecord)> {
        self.records.iter()
    }

    pub fn name_pool(&self, pool: &PoolSpec) -> Option<NamedPool> {
        Some(NamedPool {
            set: pool.set.clone(),
            kind: self.get(&pool.set)?.kind,
            feature: pool.feature.clone(),
        })
    }

    /// The sets as they would be after a long outage of `lost`, with the `activated` ones active.
    #[must_use]
    pub(crate) fn after_outage(&self, lost: &SiteName, activated: &[SetName]) -> Self {
        let mut sets = self.clone();
        for (name, record) in &mut sets.records {
            record.is_home_up &= record.home.as_ref() != Some(lost);
            if activated.contains(name) {
                record.state = SetState::Active;
            }
        }
        sets
    }

    /// Starts and ends contracts by an isolated node's own calendar. It never undoes what the ledger did.
    pub fn advance_contracts(
        &mut self,
        sets: &BTreeMap<SetName, UnlimitedSet>,
        today: ContractDay,
    ) {
        for (name, set) in sets {
            let Some(record) = self.records.get_mut(name) else { continue };
            if today.is_after(record.contract_end, set.ends_at_noon) {
                record.contract = ContractPhase::Ended;
            } else if today.date >= set.starts && record.contract == ContractPhase::NotStarted {
                record.contract = ContractPhase::Running;
            }
        }
    }

    pub fn ignore_drains(&mut self) {
        self.drained_sites.clear();
    }

    /// Sets the state of a set. Returns whether the state has changed.
    pub fn set_state(&mut self, set: &SetName, state: SetState) -> bool {
        let record = self.records.get_mut(set);
        record.is_some_and(|record| std::mem::replace(&mut record.state, state) != state)
    }
}

impl SetRecord {
    /// Makes a record from the entitlement. `previous` is the record that it replaces, if there is
    /// one.
    fn new(set: &LicenseSet, contract: ContractPhase, previous: Option<&Self>) -> Self {
        Self {
            kind: set.kind,
            contract,
            state: match (set.kind, previous) {
                (SetKind::Production | SetKind::Burst, _) => SetState::Active,
                (SetKind::Backup, None) => SetState::Standby,
                (SetKind::Backup, Some(old)) if old.kind == SetKind::Backup => old.state,
                // A production set becomes a backup set. Its allocated units must come back first.
                (SetKind::Backup, Some(_)) => SetState::Draining,
            },
            home: set.home.clone(),
            // `away`, `keep`, `autonomy_ms` and `serves_sites` are set by `apply_placement`.
            away: AwayPolicy::default(),
            keep: 0,
            autonomy_ms: 0,
            is_home_up: previous.is_some_and(|old| old.is_home_up),
            covers: set.covers.clone(),
            serves_sites: Vec::new(),
            maintenance_until: set.maintenance_until,
            contract_end: set.contract_end,
        }
    }

    /// Whether `site` may draw from the set while the set is active.
    #[must_use]
    pub fn serves_at(&self, site: &SiteName) -> bool {
        self.serves_sites.is_empty() || covers(&self.serves_sites, site)
    }

    #[must_use]
    pub fn is_unlimited(&self) -> bool {
        self.autonomy_ms == UNLIMITED_AUTONOMY_MS
    }

    /// The autonomy of the nodes at `site`.
    #[must_use]
    pub fn autonomy_ms_at(&self, site: &SiteName) -> u64 {
        if self.home.as_ref().is_none_or(|home| home == site) { self.autonomy_ms } else { 0 }
    }

    #[must_use]
    pub fn is_burst(&self) -> bool {
        self.kind == SetKind::Burst
    }

    /// Whether this is a backup set whose units stay at its home, which can activate it without a quorum.
    #[must_use]
    pub fn is_resident_backup(&self) -> bool {
        self.kind == SetKind::Backup && self.is_unlimited()
    }

    /// Whether these are unlimited production units that belong at their home, which is up and not drained.
    #[must_use]
    pub fn stays_at_home(&self) -> bool {
        self.kind == SetKind::Production
            && self.is_unlimited()
            && self.is_home_up
            && self.away != AwayPolicy::Idle
    }

    /// Whether this is a backup set that covers `site`.
    #[must_use]
    pub fn is_backup_for(&self, site: &SiteName) -> bool {
        self.kind == SetKind::Backup && covers(&self.covers, site)
    }

    fn check_grantable(&self) -> Result<(), NotServedReason> {
        match (self.contract, self.state) {
            (ContractPhase::NotStarted, _) => Err(NotServedReason::NotStarted),
            (ContractPhase::Ended, _) => Err(NotServedReason::ContractEnded),
            (ContractPhase::Running, SetState::Standby) => Err(NotServedReason::Standby),
            (ContractPhase::Running, SetState::Draining) => Err(NotServedReason::Draining),
            (ContractPhase::Running, SetState::Active) => Ok(()),
        }
    }
}

impl Ledger {
    /// Verifies an entitlement, and replaces the one in force by it.
    pub(crate) fn install_entitlement(
        &mut self,
        envelope: &[u8],
        parser: u32,
    ) -> Result<CommandOutcome, CommandRefusal> {
        let cluster =
            self.bootstrap_config.as_ref().ok_or(CommandRefusal::NotBootstrapped)?.cluster;
        let had_lapsed = self.has_contact_lapsed();
        // Installing the same document again is idempotent.
        if let Some(installed) = self.entitlement.as_ref()
            && installed.envelope == envelope
        {
            return Ok(CommandOutcome::Installed { serial: installed.entitlement.serial });
        }
        let entitlement = Entitlement::open_with_parser(
            parser,
            envelope,
            &self.entitlement_signers(),
            cluster,
            self.entitlement_serial(),
        )
        .map_err(|error| CommandRefusal::Entitlement { reason: error.to_string() })?;
        // Limit how far the serial may jump. Serials must rise, so a thief with a stolen key could
        // otherwise issue the highest possible one, and block all later entitlements.
        if let Some(current) = self.entitlement_serial()
            && entitlement.serial - current > SERIALS_SKIPPED_MAX
        {
            let serial = entitlement.serial;
            let reason = format!(
                "serial {serial} is too far above {current}, the one in force: expected at most \
                 {SERIALS_SKIPPED_MAX} more; ask the vendor whether his keys were stolen"
            );
            return Err(CommandRefusal::Entitlement { reason });
        }
        self.set_pools(&entitlement)?;
        if self.level >= TERMS_LEVEL {
            self.carry_placements_over(&entitlement.sets);
            // A burst set may have got a limit. The pools exist now, so this is not refused.
            self.set_pools(&entitlement)?;
            self.note_withdrawal(&entitlement.sets);
        }
        for set in &entitlement.sets {
            self.build_set_record(set, self.contract_phase(set, &entitlement.sets));
        }
        self.fit_policy_to_sets();
        self.update_autonomies();
        self.prune_unused_sets();
        let serial = entitlement.serial;
        self.entitlement = Some(InstalledEntitlement { envelope: envelope.to_vec(), entitlement });
        self.catalog_version += 1;
        self.apply_contact_limit(had_lapsed);
        self.record_event(EventKind::EntitlementInstalled { serial });
        Ok(CommandOutcome::Installed { serial })
    }

    /// Makes the record of a set from its entitlement, and applies the operators' settings for it
    /// (its placement).
    pub(crate) fn rebuild_set_record(&mut self, set: &LicenseSet) {
        self.build_set_record(set, self.contract_phase(set, self.entitled_sets()));
    }

    fn build_set_record(&mut self, set: &LicenseSet, contract: ContractPhase) {
        let placement =
            self.placement(&set.name).map(|(_, placement)| placement.clone()).unwrap_or_default();
        let set = &self.with_derived_home(set, &placement);
        let mut record = SetRecord::new(set, contract, self.sets.get(&set.name));
        record.apply_placement(&placement, set, self);
        if self.burst_limit(set) == Some(0) {
            record.state = SetState::Standby;
        }
        self.sets.records.insert(set.name.clone(), record);
    }

    /// Starts and ends the contracts of the entitlement in force by the ledger's day.
    pub(super) fn update_contract_phases(&mut self) {
        let sets = self.entitled_sets();
        let phases = sets.iter().map(|set| (set.name.clone(), self.contract_phase(set, sets)));
        let mut events = Vec::new();
        for (set, contract) in phases.collect::<Vec<_>>() {
            if let Some(record) = self.sets.records.get_mut(&set)
                && record.contract != contract
            {
                record.contract = contract;
                events.push(EventKind::SetChanged { set, availability: record.check_grantable() });
            }
        }
        if !events.is_empty() {
            self.fit_policy_to_sets();
            self.catalog_version += 1;
        }
        for event in events {
            self.record_event(event);
        }
        if self.entitlement.is_some() {
            self.prune_unused_sets();
        }
    }

    /// Deletes unused pools, and then the sets that have no pool left.
    fn prune_unused_sets(&mut self) {
        self.prune_unused_pools();
        let needed: BTreeSet<&SetName> = self.pools.values().map(|pool| &pool.spec.set).collect();
        self.sets.records.retain(|name, _| needed.contains(name));
    }

    /// Copies into the sets which sites are drained and which homes are up, because
    /// [`SetTable::check_draw`] needs both.
    pub(crate) fn copy_site_states_to_sets(&mut self) {
        let drained = self.sites.iter().filter(|(_, site)| site.is_drained());
        let drained: BTreeSet<SiteName> = drained.map(|(name, _)| name.clone()).collect();
        let mut has_changed = self.sets.drained_sites != drained;
        self.sets.drained_sites = drained;
        for record in self.sets.records.values_mut() {
            let home = record.home.as_ref().and_then(|home| self.sites.get(home));
            let is_up = home.is_some_and(SiteHealthRecord::can_grant);
            has_changed |= record.is_home_up != is_up;
            record.is_home_up = is_up;
        }
        if has_changed {
            self.catalog_version += 1;
        }
    }

    /// The home of the pool's set, if it has one.
    pub(crate) fn home_of(&self, pool: PoolId) -> Option<&SiteName> {
        self.set_of(pool)?.home.as_ref()
    }

    pub(crate) fn set_of(&self, pool: PoolId) -> Option<&SetRecord> {
        self.sets.get(&self.pools.get(&pool.whole())?.spec.set)
    }

    /// Whether `site` may hold units that it can't grant yet. During an isolation, a backup set may become
    /// active, and a contract may start.
    pub fn may_stock(&self, site: &SiteName, pool: PoolId) -> bool {
        self.set_of(pool).is_some_and(|set| {
            let is_for_later = match set.contract {
                ContractPhase::NotStarted => true,
                ContractPhase::Running => set.kind == SetKind::Backup,
                ContractPhase::Ended => false,
            };
            is_for_later && set.is_unlimited() && set.home.as_ref() == Some(site)
        })
    }

    /// Whether `node` may draw from `pool` now.
    pub fn check_draw(&self, node: NodeId, pool: PoolId) -> Result<(), ActionRefusal> {
        if self.policy().caps().contains_key(&pool) {
            return Ok(());
        }
        let whole = if self.reserved_parts().contains_key(&pool) { pool.whole() } else { pool };
        let pool = self.pools.get(&whole).ok_or(ActionRefusal::UnknownPool)?;
        let site = self.site_of(node).ok_or(ActionRefusal::NotServedHere)?;
        self.sets.check_draw(&pool.spec, site).map_err(|_| ActionRefusal::NotServedHere)
    }

    /// The serial of the entitlement in force.
    #[must_use]
    pub fn entitlement_serial(&self) -> Option<u64> {
        self.entitlement.as_ref().map(|installed| installed.entitlement.serial)
    }

    #[must_use]
    pub fn installed_entitlement(&self) -> Option<&InstalledEntitlement> {
        self.entitlement.as_ref()
    }

    #[must_use]
    pub fn sets(&self) -> &SetTable {
        &self.sets
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::Command;
    use crate::testing::fixture::*;
    use crate::units::Units;

    /// Whether site east may draw on this day from three sets: one without a home, one with its
    /// home at site west, and a backup set on standby.
    fn may_draw_in_east(day: &str) -> [Result<(), NotServedReason>; 3] {
        let units = [("cpa", 1)];
        let sets = vec![
            production_set("all", &units),
            with_home("west", production_set("homed", &units)),
            backup_for("west", production_set("spare", &units)),
        ];
        let mut ledger = bootstrapped_ledger(&[(1, "east"), (2, "west")], sets);
        open_next_lease(&mut ledger, 2, 1);
        apply_ok(&mut ledger, &Command::SetDay { day: date(day) });
        let pools = [0, 1, 2].map(|number| ledger.pools()[&PoolId(number)].spec.clone());
        pools.map(|pool| ledger.sets().check_draw(&pool, &"east".parse().unwrap()))
    }

    #[test]
    fn the_reason_against_a_draw_is_first_the_home_then_the_contract_then_the_state() {
        use NotServedReason::{AwayFromHome, ContractEnded, NotStarted, Standby};
        let away = Err(AwayFromHome);
        // All contracts run from 2026-01-01 to 2027-12-31.
        assert_eq!(may_draw_in_east("2025-12-31"), [Err(NotStarted), away, Err(NotStarted)]);
        assert_eq!(may_draw_in_east("2026-11-25"), [Ok(()), away, Err(Standby)]);
        assert_eq!(may_draw_in_east("2028-01-01"), [Err(ContractEnded), away, Err(ContractEnded)]);
    }

    #[test]
    fn a_feature_without_units_is_not_entitled_even_if_its_set_is_active() {
        let ledger =
            bootstrapped_ledger(&[(1, "east")], vec![production_set("all", &[("cpa", 1)])]);
        let entitled = ledger.pools()[&FIRST_POOL].spec.clone();
        let without_units = PoolSpec { entitled: Units::ZERO, ..entitled.clone() };
        assert_eq!(ledger.sets().check_grantable(&entitled), Ok(()));
        assert_eq!(
            ledger.sets().check_grantable(&without_units),
            Err(NotServedReason::NotEntitled)
        );
    }
}
