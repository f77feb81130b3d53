//! Two data centers: one statement of the operator, from which the ledger derives the placement of each set,
//! today's and all later ones (`docs/internals/adr/0028-unlimited-autonomy.md`).
//!
//! | set | home, unless a placement or the entitlement names one |
//! |---|---|
//! | production | the production site |
//! | backup that covers only the standby site | the production site |
//! | any other backup | the standby site |
//! | burst | none |
//!
//! Each set with a home gets an unlimited autonomy, unless it names another.

use std::collections::BTreeSet;

use leasehold_types::entitlement::{LicenseSet, SetKind, UNLIMITED_AUTONOMY_S, covers};
use serde::{Deserialize, Serialize};

use crate::command::CommandRefusal;
use crate::event::EventKind;
use crate::id::SiteName;
use crate::policy::Policy;
use crate::{Ledger, Placement};

/// What operators have decided about a cluster with two sites.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum TwoSites {
    #[default]
    Undecided,
    /// Nothing is derived, so a site without a quorum may grant nothing.
    Declined,
    /// Each site serves without a quorum. The operator has stated that no disk is cloned or set back.
    FailOver { production: SiteName, standby: SiteName },
}

impl Ledger {
    #[must_use]
    pub fn two_sites(&self) -> &TwoSites {
        &self.two_sites
    }

    /// The sites that have a member.
    #[must_use]
    pub fn member_sites(&self) -> BTreeSet<&SiteName> {
        self.nodes.values().filter(|node| !node.removed).map(|node| &node.site).collect()
    }

    /// Makes all caps soft, if two sites fail over. A node without a leader gets no permits.
    pub(crate) fn soften_caps(&self, policy: &mut Policy) {
        if self.production_site().is_some() {
            for rules in policy.tenants.values_mut() {
                rules.has_soft_caps = !rules.cap.is_empty();
            }
        }
    }

    #[must_use]
    pub fn production_site(&self) -> Option<&SiteName> {
        match &self.two_sites {
            TwoSites::FailOver { production, .. } => Some(production),
            TwoSites::Undecided | TwoSites::Declined => None,
        }
    }

    pub(crate) fn set_two_sites(&mut self, decision: &TwoSites) -> Result<(), CommandRefusal> {
        if let TwoSites::FailOver { production, standby } = decision
            && let Some(site) =
                [production, standby].into_iter().find(|site| !self.has_nodes_at(site))
        {
            return Err(CommandRefusal::UnknownSite { site: site.clone() });
        }
        if *decision == self.two_sites {
            return Ok(());
        }
        self.two_sites = decision.clone();
        self.record_event(EventKind::TwoSitesDecided(decision.clone()));
        for set in self.entitled_sets().to_vec() {
            self.rebuild_set_record(&set);
        }
        self.fit_policy_to_sets();
        self.update_autonomies();
        self.catalog_version += 1;
        let mut policy = self.policy().to_policy();
        self.soften_caps(&mut policy);
        if policy != self.policy().to_policy() {
            self.set_policy(self.policy().revision(), &policy).map_err(CommandRefusal::Tenants)?;
        }
        Ok(())
    }

    /// The set as if the entitlement had the derived home and autonomy.
    pub(super) fn with_derived_home(&self, set: &LicenseSet, placement: &Placement) -> LicenseSet {
        let mut set = set.clone();
        let TwoSites::FailOver { production, standby } = &self.two_sites else { return set };
        let covered = placement.covers.as_ref().unwrap_or(&set.covers);
        let home = match set.kind {
            SetKind::Burst => return set,
            SetKind::Backup if covers(covered, production) || !covers(covered, standby) => standby,
            SetKind::Backup | SetKind::Production => production,
        };
        set.home.get_or_insert_with(|| home.clone());
        set.autonomy_s.get_or_insert(UNLIMITED_AUTONOMY_S);
        set
    }
}
