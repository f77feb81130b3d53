//! Answers a support call: what an installation has, what its clusters did, and what is wrong.

use std::collections::{BTreeMap, BTreeSet};

use leasehold_types::entitlement::{Date, LicenseSet, SetKind};
use leasehold_types::names::{ClusterId, SetName};

use super::Office;
use crate::calendar::{DAY_S, now_s, today};
use crate::contracts::undo::{is_ended, undone_references};
use crate::event::{AsText, ClusterFlag, Notice};
use crate::notices::contracts::FIRST_NOTICE_DAYS;
use crate::notices::silence::Silence;
use crate::store::clusters::{self, ClusterRecord};
use crate::store::codes::{self, CodeRecord};
use crate::store::events::{self, EventFilter, EventRecord};
use crate::store::sales::{self, Installation, Order};
use crate::store::search::{self, EventScope};
use crate::store::{flags, jobs, names};
use crate::text::{join, name_key, quoted};
use leasehold_types::entitlement::calendar::UnitCalendar;

const RECENT_EVENTS: i64 = 10;
/// For how many days a refused code, or the end of one set among others, counts as a problem.
const RECENT_DAYS: i64 = 30;
/// After this time, clusters have reported what a failover of the database has lost.
const FAILOVER_DAYS: i64 = 3;

pub struct InstallationOverview {
    pub installation: Installation,
    pub sets: Vec<LicenseSet>,
    /// The current cluster comes first.
    pub clusters: Vec<(Silence, Vec<ClusterFlag>)>,
    pub valid_codes: Vec<CodeRecord>,
    pub recent_events: Vec<EventRecord>,
    today: Date,
    /// Its reference and serial.
    newest_order: Option<(String, u64)>,
    /// An order has ended the installation.
    has_ended: bool,
    has_recent_failover: bool,
    /// Customers and standing orders that releases up to 0.6.0 have stored in several spellings.
    namesakes: Vec<String>,
}

/// The most urgent comes first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Urgency {
    /// The customer lacks licenses now.
    Outage,
    /// The customer will lack licenses, or be billed wrongly.
    Risk,
    Reminder,
}

impl Office {
    pub async fn overview(&self, id: i64) -> anyhow::Result<InstallationOverview> {
        let mut snapshot = self.store.read().await?;
        let installation = sales::installation(&mut snapshot, id).await?;
        let downtimes = jobs::downtimes(&mut snapshot).await?;
        let mut clusters = Vec::new();
        for cluster in clusters::of_installation(&mut snapshot, id).await? {
            let flags = flags::of_cluster(&mut snapshot, cluster.id).await?;
            clusters.push((Silence::new(cluster, installation.clone(), &downtimes), flags));
        }
        let filter = EventFilter { installation: Some(id), ..EventFilter::default() };
        let mut orders = sales::orders(&mut snapshot, id).await?;
        let sets = sales::sets(&mut snapshot, id).await?;
        let failovers = search::events(
            &mut snapshot,
            EventScope::FailoversSince(now_s() - FAILOVER_DAYS * DAY_S),
            0,
        )
        .await?;
        let customers = names::customers_called(&mut snapshot, &installation.customer).await?;
        Ok(InstallationOverview {
            namesakes: describe_namesakes(&customers, &orders),
            installation,
            has_ended: sets.is_empty() && is_ended(&orders),
            sets,
            clusters,
            valid_codes: codes::valid(&mut snapshot, id).await?,
            recent_events: events::list(&mut snapshot, filter, RECENT_EVENTS).await?,
            today: today()?,
            has_recent_failover: !failovers.rows.is_empty(),
            newest_order: orders.pop().map(|order| (order.reference, order.serial)),
        })
    }
}

impl InstallationOverview {
    /// Returns what is wrong, the most urgent first.
    pub fn problems(&self) -> Vec<String> {
        self.ranked_problems().into_iter().map(|(_, text)| text).collect()
    }

    pub fn ranked_problems(&self) -> Vec<(Urgency, String)> {
        let mut problems = if self.has_ended {
            vec![(Urgency::Reminder, "the installation has ended".to_owned())]
        } else {
            [contract_problems(&self.sets, self.today), self.enrollment_problems()].concat()
        };
        let Installation { cluster, serial, sent_serial, .. } = self.installation;
        if let Some(cluster) =
            cluster.filter(|_| self.sets.is_empty() && (1..serial).contains(&sent_serial))
        {
            problems.push((
                Urgency::Risk,
                format!("cluster {cluster} keeps its licenses until its next report"),
            ));
        }
        if self.has_recent_failover {
            problems.push((Urgency::Risk, Notice::DatabaseFailedOver {}.to_string()));
        }
        if self.sets.iter().any(|set| set.contract_end >= self.today) {
            problems.extend(self.silence_problems());
        }
        for (silence, flags) in &self.clusters {
            let notice = |flag| Notice::FlagRaised { cluster: AsText(silence.cluster.id), flag };
            problems.extend(flags.iter().map(|flag| (Urgency::Risk, notice(*flag).to_string())));
        }
        problems.extend(self.undelivered_order().map(|text| (Urgency::Risk, text)));
        problems.extend(self.namesakes.iter().map(|text| (Urgency::Reminder, text.clone())));
        problems.sort_by_key(|(urgency, _)| *urgency);
        problems
    }

    fn enrollment_problems(&self) -> Vec<(Urgency, String)> {
        let Installation { id, legacy, .. } = &self.installation;
        let mut problems = Vec::new();
        let newest_of = |kinds: &[&str]| {
            self.recent_events.iter().rfind(|event| kinds.contains(&event.kind.as_str()))
        };
        if let Some(event) = newest_of(&["code_refused", "code_made", "cluster_enrolled"])
            && event.is_notice
            && now_s() - event.time.as_second() < RECENT_DAYS * DAY_S
        {
            problems.push((Urgency::Outage, event.summary.clone()));
        }
        if let Some(event) = newest_of(&["code_voided", "code_made", "cluster_enrolled"])
            && event.is_notice
        {
            problems.push((Urgency::Risk, event.summary.clone()));
        }
        let has_code = |is_spare| self.valid_codes.iter().any(|code| code.is_spare == is_spare);
        if legacy.is_none() && self.clusters.iter().all(|(silence, _)| silence.cluster.is_retired) {
            let next_step = if has_code(false) {
                "the customer must run `leasehold cloud enroll` with the activation code".to_owned()
            } else {
                format!("make an activation code with `license-node code {id}`")
            };
            problems.push((Urgency::Outage, format!("no cluster is enrolled: {next_step}")));
        }
        if let Some(event) = newest_of(&["spare_code_used"]).filter(|_| !has_code(true)) {
            problems.push((Urgency::Risk, event.summary.clone()));
        }
        problems
    }

    fn silence_problems(&self) -> impl Iterator<Item = (Urgency, String)> {
        self.clusters.iter().filter_map(|(silence, _)| {
            let (notice, _) = silence.notice()?;
            let urgency = if silence.left_days <= 0 { Urgency::Outage } else { Urgency::Risk };
            Some((urgency, notice.to_string()))
        })
    }

    fn undelivered_order(&self) -> Option<String> {
        let Installation { sent_serial, exported_serial, legacy, .. } = &self.installation;
        let (reference, serial) = self.newest_order.as_ref()?;
        let order = quoted(reference);
        if let Some(legacy) = legacy {
            return (reference != legacy).then(|| {
                format!("order {order} takes effect only when the customer has migrated")
            });
        }
        let cluster = self.receiving_cluster()?;
        if serial > sent_serial.max(exported_serial) {
            let fix = if cluster.uses_files() { "export" } else { "sync" };
            return Some(format!(
                "order {order} waits for the cluster's next report: the customer can run \
                 `leasehold cloud {fix}`"
            ));
        }
        let has_older = (1..*serial).contains(&cluster.reported_serial);
        (has_older && (cluster.uses_files() || serial > sent_serial)).then(|| {
            format!("order {order} was sent as a file, and no report has confirmed it yet")
        })
    }

    /// A report that is answered again gets its first reply. This says so if that lacks an order.
    pub(super) fn order_missing_from_reply(&self, cluster: ClusterId) -> Option<String> {
        let (reference, serial) = self.newest_order.as_ref()?;
        let is_waiting =
            *serial > self.installation.sent_serial && self.receiving_cluster()?.id == cluster;
        is_waiting.then(|| {
            format!(
                "the reply lacks the later order {}: to get it, the customer imports this reply, and \
                 exports a new report",
                quoted(reference)
            )
        })
    }

    fn receiving_cluster(&self) -> Option<&ClusterRecord> {
        let (Silence { cluster, .. }, flags) = self.clusters.first()?;
        (!cluster.is_retired && !flags.contains(&ClusterFlag::DatabaseRolledBack))
            .then_some(cluster)
    }
}

fn describe_namesakes(customers: &[String], orders: &[Order]) -> Vec<String> {
    let undone = undone_references(orders);
    let mut spellings = BTreeMap::<_, Vec<_>>::new();
    for Order { reference, .. } in orders.iter().filter(|it| !undone.contains(&*it.reference)) {
        spellings.entry(name_key(reference)).or_default().push(reference.clone());
    }
    let orders =
        spellings.values().map(|names| ("orders", &names[..], "if one is a repeat, undo it"));
    let groups = orders.chain([("customers", customers, "rename one")]);
    let describe = |(what, names, advice): (&str, &[String], &str)| {
        let names = join(names.iter().map(|name| quoted(name)));
        format!("the {what} {names} differ only in their spelling: {advice}")
    };
    groups.filter(|(_, names, _)| names.len() > 1).map(describe).collect()
}

pub(crate) fn contract_problems(sets: &[LicenseSet], today: Date) -> Vec<(Urgency, String)> {
    // A backup or burst set that runs on replaces no contract.
    let has_production = sets.iter().any(|set| set.kind == SetKind::Production);
    let bought = || sets.iter().filter(|set| set.kind == SetKind::Production || !has_production);
    if !bought().any(|set| set.is_in_force(today)) {
        let next_start = bought().map(|set| set.starts).filter(|day| *day > today).min();
        let text = match (next_start, bought().map(|set| set.contract_end).max()) {
            (Some(start), _) => format!("no license is in force before {start}"),
            (None, Some(end)) => format!("the contract ended on {end}"),
            (None, None) => "the installation has no licenses: place an order".to_owned(),
        };
        return vec![(Urgency::Outage, text)];
    }
    let calendar = UnitCalendar::new(sets);
    let mut problems = Vec::new();
    for (last_day, sets) in calendar.contract_ends(today) {
        let left_days = today.days_until(last_day);
        if (0..=FIRST_NOTICE_DAYS).contains(&left_days) {
            problems.push((Urgency::Reminder, Notice::ContractEnds { sets, last_day }.to_string()));
        } else if (-RECENT_DAYS..0).contains(&left_days) {
            let missing = missing_units(&calendar, &sets, last_day, today);
            let text = format!("the contract for {} ended on {last_day}{missing}", join(sets));
            problems.push((Urgency::Outage, text));
        }
    }
    for (last_day, sets) in calendar.maintenance_ends() {
        if (0..=FIRST_NOTICE_DAYS).contains(&today.days_until(last_day)) {
            let notice = Notice::MaintenanceEnds { sets, last_day };
            problems.push((Urgency::Reminder, notice.to_string()));
        }
    }
    for set in sets.iter().filter(|set| set.is_in_force(today) && set.maintenance_until < today) {
        let text = format!(
            "maintenance of {} ended on {}, so newer engines get no licenses from it",
            set.name, set.maintenance_until
        );
        problems.push((Urgency::Reminder, text));
    }
    problems
}

/// For example, `: asr.tier1 has 10 of 100 units left`.
fn missing_units(
    calendar: &UnitCalendar<'_>,
    ended: &[SetName],
    last_day: Date,
    today: Date,
) -> String {
    let sets = calendar.sets.iter().filter(|set| ended.contains(&set.name));
    let keys: BTreeSet<_> = sets.flat_map(LicenseSet::feature_keys).collect();
    let missing = join(keys.into_iter().filter_map(|key @ (kind, feature)| {
        let [had, left] = [last_day, today].map(|day| calendar.units(key, day));
        let kind = if kind == SetKind::Production { String::new() } else { format!("{kind} ") };
        (left < had).then(|| format!("{kind}{feature} has {left} of {had} units left"))
    }));
    if missing.is_empty() { missing } else { format!(": {missing}") }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::contracts::effects::tests::license_set;

    #[test]
    fn a_set_that_has_ended_is_a_problem_until_its_units_are_back() {
        let ended = "the contract for main ended on 2026-12-31: asr has 10 of 100 units left";
        for (name, starts, units, expected) in [
            ("other", "2027-06-01", 90, vec![ended]),
            ("other", "2027-01-03", 90, vec![]),
            ("main-2027-01-03", "2027-01-03", 80, vec![]),
        ] {
            let sets = [
                license_set("main", ("2026-01-01", "2026-12-31"), &[("asr", 90)]),
                license_set("small", ("2026-01-01", "2026-12-31"), &[("asr", 10)]),
                license_set("small-2027-01-01", ("2027-01-01", "2027-12-31"), &[("asr", 10)]),
                license_set(name, (starts, "2027-12-31"), &[("asr", units)]),
            ];
            let problems = contract_problems(&sets, "2027-01-05".parse().unwrap());
            let texts: Vec<_> = problems.iter().map(|(_, text)| text).collect();
            assert_eq!(texts, expected, "{name} from {starts}");
        }
    }
}
