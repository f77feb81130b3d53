//! The one preview of operators' changes. It applies a request's commands to a copy of the ledger, and compares the
//! copy with the original. Dry runs and the dashboard only present the result.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use leasehold_analysis::loss::VoterHealth;
use leasehold_analysis::preview::{
    self, CapacityChange, Supply, capacities, granting_sites, is_in_force,
};
use leasehold_display::{format_duration, format_list};
use leasehold_grantor::features_sent_elsewhere;
use leasehold_health::Harm;
use leasehold_ledger::command::Command;
use leasehold_ledger::id::{FeatureId, NodeId, SetName, SiteName};
use leasehold_ledger::{AwayPolicy, FailoverMode, Ledger, SetRecord, SetState};
use leasehold_node::actors::node_context::NodeContext;
use leasehold_node::peers::NodeReports;
use leasehold_types::entitlement::LicenseSet;
use leasehold_wire::v1;
use tonic::Status;

use super::orders::refusal_status;
use super::status::LiveReports;

/// Keeps the response far below the size that clients accept.
const MAX_ROWS: usize = 1_000;

/// The cluster now, and after some commands.
pub(crate) struct Trial {
    pub(crate) before: Ledger,
    pub(crate) after: Ledger,
    voters: VoterHealth,
    /// What the nodes use. It is empty without a leader.
    reports: NodeReports,
    was_so: bool,
}

impl Trial {
    /// # Errors
    /// The cluster would refuse a command.
    pub(crate) async fn run(context: &NodeContext, commands: &[Command]) -> Result<Self, Status> {
        let (voters, reports) = tokio::join!(context.survey_voters(), context.reports_with_own());
        let ledger = context.consensus.read(|replica| replica.ledger.clone());
        Self::on(ledger, voters, reports.unwrap_or_default(), commands)
    }

    pub(crate) fn on(
        before: Ledger,
        voters: VoterHealth,
        reports: NodeReports,
        commands: &[Command],
    ) -> Result<Self, Status> {
        let mut after = before.clone();
        let mut was_so = true;
        for command in commands {
            if is_in_force(&after, command) {
                continue;
            }
            if let Command::Remove { node } = command {
                voters
                    .check_removal(*node, &before.node_name(*node))
                    .map_err(Status::failed_precondition)?;
            }
            after = preview::dry_run(&after, command)
                .map_err(|refusal| refusal_status(&refusal, &before))?;
            was_so = false;
        }
        Ok(Self { before, after, voters, reports, was_so })
    }

    pub(crate) fn preview(&self, warnings: Vec<String>) -> v1::Preview {
        let mut changes = preview::capacity_changes(&self.before, &self.after, &self.voters);
        changes.sort_by_key(|change| {
            (change.after > 0, Reverse(change.before.saturating_sub(change.after)))
        });
        let (verdict, is_harmful) = self.verdict(&changes);
        let [old, new] = [&self.before, &self.after].map(|ledger| properties(ledger, &self.voters));
        let keys: BTreeSet<_> =
            old.keys().chain(new.keys()).filter(|key| old.get(key) != new.get(key)).collect();
        let omitted = changes.len().saturating_sub(MAX_ROWS) + keys.len().saturating_sub(MAX_ROWS);
        let differences = keys.into_iter().take(MAX_ROWS).map(|key| {
            let [before, after] =
                [&old, &new].map(|values| values.get(key).cloned().unwrap_or_default());
            v1::Difference { subject: key.0.clone(), property: key.1.clone(), before, after }
        });
        let capacities = changes.into_iter().take(MAX_ROWS).map(|change| {
            let CapacityChange { site, feature, before, after } = change;
            v1::CapacityChange { site: site.into(), feature: feature.into(), before, after }
        });
        v1::Preview {
            verdict,
            is_harmful,
            was_so: self.was_so,
            capacities: capacities.collect(),
            differences: differences.collect(),
            omitted: omitted as u64,
            warnings,
        }
    }

    pub(crate) fn draw_changes(&self) -> Vec<v1::DrawChange> {
        let changes = preview::draw_changes(&self.before, &self.after).into_iter();
        changes
            .map(|change| v1::DrawChange {
                site: change.site.into(),
                set: change.set.into(),
                may_draw: change.may_draw,
            })
            .collect()
    }

    /// What callers would get, and whether the change denies some.
    fn verdict(&self, changes: &[CapacityChange]) -> (String, bool) {
        if self.was_so {
            return ("This is so already, and nothing would change.".to_owned(), false);
        }
        if !self.voters.has_quorum() {
            let text = "No majority of the nodes answers, so this can't be done now. Its effect was not checked.";
            return (text.to_owned(), false);
        }
        let live = LiveReports::new(&self.before, &self.reports);
        let supplies_at = |site: Option<&SiteName>| {
            preview::supplies([&self.before, &self.after], &self.voters, &live.reports, site)
        };
        // Engines leave a site that is drained or has no node.
        let mut open = granting_sites(&self.after, &self.voters);
        open.retain(|site| !self.after.sites().any(|(name, it)| name == *site && it.is_drained()));
        let catalog = self.after.catalog();
        let sent_on = open.iter().map(|site| (*site, features_sent_elsewhere(&catalog, site)));
        let sent_on = BTreeMap::from_iter(sent_on);
        let is_final_at = |site: &SiteName, feature: &FeatureId| {
            sent_on.get(site).is_some_and(|features| !features.contains(feature))
        };
        let reduced =
            changes.iter().filter(|it| it.after < it.before && is_final_at(&it.site, &it.feature));
        let reduced = Vec::from_iter(reduced);
        let overall = supplies_at(None);
        let lacking_at = |site: &&SiteName| {
            let mut supplies = supplies_at(Some(site));
            supplies.retain(|feature, _| is_final_at(site, feature));
            lacking(&supplies)
        };
        let harm = self.closed_features(changes, &reduced).or_else(|| lacking(&overall));
        let harm = harm.or_else(|| open.iter().find_map(lacking_at));
        let mut sentences = match &harm {
            Some(harm) => vec![format!("This denies callers. Afterwards {harm}.")],
            None => describe_harmless(changes, &reduced, &overall, live.is_complete),
        };
        let was_drained =
            |name| self.before.sites().any(|(it, site)| it == name && site.is_drained());
        let suspended = self.after.sites().filter(|(name, site)| {
            site.drain.as_ref().is_some_and(|drain| drain.is_suspended) && was_drained(*name)
        });
        sentences.extend(describe_suspended_drains(suspended.map(|(name, _)| name).collect()));
        (sentences.join(" "), harm.is_some())
    }

    /// The features that no site, or a site that engines still ask, has no set for.
    fn closed_features(
        &self,
        changes: &[CapacityChange],
        reduced: &[&CapacityChange],
    ) -> Option<Harm> {
        let left = capacities(&self.after, &self.voters);
        let served: BTreeSet<_> = left.keys().map(|(_, feature)| *feature).collect();
        let lost = names(changes.iter().map(|it| &it.feature).filter(|it| !served.contains(it)));
        if !lost.is_empty() {
            return Some(Harm::FeaturesLost(lost));
        }
        let closed = reduced.iter().filter(|change| change.after == 0);
        let features = names(closed.clone().map(|change| &change.feature));
        let sites = names(closed.map(|change| &change.site));
        (!sites.is_empty()).then_some(Harm::SitesWithout { features, sites })
    }
}

fn lacking(supplies: &BTreeMap<&FeatureId, Supply>) -> Option<Harm> {
    let units = supplies.iter().filter_map(|(name, it)| Some((name.to_string(), it.lacking()?)));
    Some(Vec::from_iter(units)).filter(|units| !units.is_empty()).map(Harm::UnitsLacking)
}

fn describe_harmless(
    changes: &[CapacityChange],
    reduced: &[&CapacityChange],
    supplies: &BTreeMap<&FeatureId, Supply>,
    is_use_known: bool,
) -> Vec<String> {
    let features = |has: fn(&Supply) -> bool| {
        format_list(supplies.iter().filter(|(_, supply)| has(supply)).map(|(feature, _)| feature))
    };
    let closed = format_list(names(changes.iter().filter(|it| it.after == 0).map(|it| &it.site)));
    let mut sentences = Vec::new();
    if !closed.is_empty() {
        sentences.push(format!("Afterwards nothing is granted at {closed}."));
    }
    let fewer = match reduced {
        [] => features(|supply| supply.after < supply.before),
        _ => format!(
            "{} at {}",
            format_list(names(reduced.iter().map(|change| &change.feature))),
            format_list(names(reduced.iter().map(|change| &change.site)))
        ),
    };
    sentences.push(match fewer.as_str() {
        "" if closed.is_empty() => "No site loses a unit.".to_owned(),
        "" => "The other sites lose no unit.".to_owned(),
        _ if is_use_known => {
            format!("There will be fewer units of {fewer}, but more than calls use now.")
        }
        _ => format!(
            "There will be fewer units of {fewer}. Not checked: whether they suffice, because not all nodes have \
             reported their use."
        ),
    });
    let exhausted = features(|supply| supply.after <= supply.in_use);
    if !exhausted.is_empty() {
        sentences.push(format!("No unit of {exhausted} is free, with or without this change."));
    }
    sentences
}

pub(super) fn describe_suspended_drains(sites: BTreeSet<&SiteName>) -> Option<String> {
    (!sites.is_empty()).then(|| {
        format!(
            "The drain of {} would be suspended, because no other site is left.",
            format_list(sites)
        )
    })
}

/// Each name once, in order.
fn names(names: impl Iterator<Item = impl ToString>) -> Vec<String> {
    BTreeSet::from_iter(names.map(|name| name.to_string())).into_iter().collect()
}

/// Values by subject and property.
type Properties = BTreeMap<(String, String), String>;

/// All that operators' changes can alter, in people's words.
fn properties(ledger: &Ledger, voters: &VoterHealth) -> Properties {
    let mut all = Properties::new();
    let mut add = |subject: &str, values: Vec<(String, String)>| {
        let known = values.into_iter().filter(|(_, value)| !value.is_empty());
        all.extend(known.map(|(property, value)| ((subject.to_owned(), property), value)));
    };
    add("cluster", cluster_properties(ledger, voters));
    for (_, node) in ledger.nodes().filter(|(_, node)| !node.removed) {
        let state = if node.fence.is_some() { "fenced" } else { "member" };
        add(node.name.as_str(), vec![("state".to_owned(), state.to_owned())]);
    }
    for (name, site) in ledger.sites() {
        let state = if site.drain.is_some() { "drained" } else { "open" };
        add(&format!("site {name}"), vec![("state".to_owned(), state.to_owned())]);
    }
    for (name, set) in ledger.sets().iter() {
        add(&format!("set {name}"), placement_properties(ledger, name, set));
    }
    let mut terms: Vec<_> = ledger
        .installed_entitlement()
        .iter()
        .flat_map(|installed| &installed.entitlement.sets)
        .collect();
    terms.sort_by_key(|term| (&term.name, term.starts));
    for terms in terms.chunk_by(|left, right| left.name == right.name) {
        for (index, term) in terms.iter().enumerate() {
            let later = if index == 0 { String::new() } else { format!(" from {}", term.starts) };
            add(&format!("set {}{later}", term.name), term_properties(term));
        }
    }
    all
}

fn owned<const COUNT: usize>(values: [(&str, String); COUNT]) -> Vec<(String, String)> {
    values.map(|(property, value)| (property.to_owned(), value)).into()
}

fn join(items: impl IntoIterator<Item = impl ToString>) -> String {
    items.into_iter().map(|item| item.to_string()).collect::<Vec<_>>().join(", ")
}

fn cluster_properties(ledger: &Ledger, voters: &VoterHealth) -> Vec<(String, String)> {
    let is_removed = |node: NodeId| ledger.node(node).is_some_and(|node| node.removed);
    let voters = voters.clone().after_removal(is_removed);
    let (up, count, needed) = (voters.reachable_count(), voters.0.len(), voters.quorum_size());
    let urls = ledger.cloud().enrollment().map(|enrollment| join(enrollment.urls()));
    let timings = ledger.timings().unwrap_or_default();
    owned([
        ("quorum", format!("{up} of {count} voters are up, and {needed} needed")),
        ("format level", ledger.level().0.to_string()),
        ("entitlement", join(ledger.entitlement_serial())),
        (
            "days without the vendor",
            join(ledger.installed_entitlement().map(|it| it.entitlement.contact_days)),
        ),
        ("vendor's URLs", urls.unwrap_or_default()),
        ("lease_ms", timings.lease_ms.to_string()),
        ("heartbeat_ms", timings.heartbeat_ms.to_string()),
        ("checkout_ttl_ms", timings.checkout_ttl_ms.to_string()),
        ("clock_drift_ppm", timings.clock_drift_ppm.to_string()),
        ("margin_ms", timings.margin_ms.to_string()),
        ("election_max_ms", timings.election_max_ms.to_string()),
    ])
}

fn placement_properties(ledger: &Ledger, name: &SetName, set: &SetRecord) -> Vec<(String, String)> {
    let state = match set.state {
        SetState::Active => "active",
        SetState::Standby => "on standby",
        SetState::Draining => "grants nothing new",
    };
    let away = set.home.as_ref().map(|_| match set.away {
        AwayPolicy::Never => "never",
        AwayPolicy::HomeDown => "while its home is down",
        AwayPolicy::Idle => "while idle",
    });
    let autonomy = match set.autonomy_ms {
        0 => String::new(),
        _ if set.is_unlimited() => "unlimited".to_owned(),
        ms => format_duration(ms),
    };
    let placement =
        ledger.placement(name).map(|(_, placement)| placement.clone()).unwrap_or_default();
    let by_hand = |mode| join((mode == Some(FailoverMode::Manual)).then_some("only by operators"));
    owned([
        ("state", state.to_owned()),
        ("home", join(&set.home)),
        ("used at other sites", join(away)),
        ("units kept for its home", join(placement.keep)),
        ("limit", join(placement.limit)),
        ("autonomy", autonomy),
        ("covers", join(&set.covers)),
        ("serves at", join(placement.serves_sites.iter().flatten())),
        ("activated", by_hand(placement.activation)),
        ("returned to standby", by_hand(placement.deactivation)),
    ])
}

fn term_properties(term: &LicenseSet) -> Vec<(String, String)> {
    let mut values = owned([
        ("kind", term.kind.to_string()),
        ("contract starts", term.starts.to_string()),
        ("contract ends", term.contract_end.to_string()),
        ("maintenance ends", term.maintenance_until.to_string()),
    ]);
    values.extend(
        term.features
            .iter()
            .map(|entry| (format!("units of {}", entry.feature), entry.units.to_string())),
    );
    values
}

#[cfg(test)]
mod tests {
    use leasehold_node::testing::ledgers::{
        apply, cluster_ledger, install_command, ledger_with_reports, production_set,
    };

    use super::*;

    fn preview(ledger: &Ledger, up: [bool; 3], command: Command) -> Result<v1::Preview, Status> {
        let voters = VoterHealth((1..).map(NodeId).zip(up).collect());
        Ok(Trial::on(ledger.clone(), voters, NodeReports::default(), &[command])?
            .preview(Vec::new()))
    }

    fn three_sites() -> Ledger {
        let mut ledger = cluster_ledger(&["east", "west", "north"]);
        apply(
            &mut ledger,
            &install_command(1, vec![production_set("main", "2026-01-01", "2027-12-31", 5)]),
        );
        ledger
    }

    #[test]
    fn only_the_fence_of_the_last_granting_node_is_harmful_and_a_repeated_one_changes_nothing() {
        let mut ledger = three_sites();
        for node in (1..=3).map(NodeId) {
            let fence =
                Command::Fence { node, epoch: ledger.view(node).newest_epoch, powered_off: false };
            let first = preview(&ledger, [true; 3], fence.clone()).unwrap();
            assert_eq!((first.is_harmful, first.was_so), (node.0 == 3, false), "{}", first.verdict);
            apply(&mut ledger, &fence);
            assert!(preview(&ledger, [true; 3], fence).unwrap().was_so);
        }
    }

    /// Each node holds 10 of 30 units.
    #[test]
    fn a_fence_is_harmful_if_the_units_that_it_does_not_freeze_are_too_few() {
        for (in_use, has_reports, end) in [
            ([9, 9, 1], true, "fewer units of cpa, but more than calls use now."),
            ([9, 9, 2], true, "no unit of cpa would be free."),
            ([9, 9, 9], true, "callers would lack 7 of cpa."),
            ([9, 9, 9], false, "not all nodes have reported their use."),
        ] {
            let (ledger, mut reports) = ledger_with_reports(&in_use);
            reports.retain(|_, _| has_reports);
            let node = NodeId(3);
            let fence =
                Command::Fence { node, epoch: ledger.view(node).newest_epoch, powered_off: false };
            let voters = VoterHealth((1..=3).map(|node| (NodeId(node), true)).collect());
            let trial = Trial::on(ledger, voters, reports, &[fence]).unwrap();
            let v1::Preview { verdict, is_harmful, .. } = trial.preview(Vec::new());
            assert!(verdict.ends_with(end), "{verdict}");
            assert_eq!(is_harmful, end.contains("would"), "{verdict}");
        }
    }

    #[test]
    fn without_a_majority_a_preview_says_that_it_has_checked_nothing() {
        let ledger = three_sites();
        let node = NodeId(3);
        let fence =
            Command::Fence { node, epoch: ledger.view(node).newest_epoch, powered_off: false };
        let shown = preview(&ledger, [true, false, false], fence).unwrap();
        assert!(shown.verdict.ends_with("Its effect was not checked."), "{}", shown.verdict);
    }

    #[test]
    fn a_new_home_is_a_difference_and_takes_the_units_from_the_other_sites() {
        let mut set = production_set("main", "2026-01-01", "2027-12-31", 5);
        set.home = "east".parse().ok();
        let shown = preview(&three_sites(), [true; 3], install_command(2, vec![set])).unwrap();
        assert_eq!(
            shown.verdict,
            "This denies callers. Afterwards there would be no units of cpa at north, west."
        );
        assert!(shown.differences.iter().any(|row| row.property == "home" && row.after == "east"));
    }

    #[test]
    fn a_removal_that_would_leave_no_quorum_is_refused() {
        let refusal =
            preview(&three_sites(), [true, true, false], Command::Remove { node: NodeId(1) });
        assert!(refusal.unwrap_err().message().contains("only 1 of 2 voters would be up"));
    }
}
