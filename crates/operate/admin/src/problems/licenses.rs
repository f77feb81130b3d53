//! Problems with what was bought: contracts and maintenance that end, the contact with the vendor, and the bill.

use leasehold_display::{format_count, format_rough_duration};
use leasehold_health::{Kind, Problem};
use leasehold_history::calendar::Calendar;
use leasehold_ledger::cloud::{ContactAge, ContactState, ExchangeOutcome};
use leasehold_ledger::id::SetName;
use leasehold_ledger::shortfall::{Shortfall, shortfalls};
use leasehold_ledger::usage::{CounterValues, UsageCounter};
use leasehold_ledger::{ExpiryKind, Ledger};
use leasehold_types::entitlement::Date;

use crate::service::sets::kind_suffix;

/// Warnings begin this many days before a set's contract or maintenance ends, because renewing a
/// contract takes that long.
pub(crate) const EXPIRY_WARNING_DAYS: u64 = 30;

pub(super) fn collect(ledger: &Ledger, calendar: &Calendar, has_leader: bool) -> Vec<Problem> {
    let mut problems = terms(ledger, Some(calendar));
    problems.extend(failed_report(ledger, has_leader));
    problems.extend(lost_contact(ledger));
    let unbilled = ledger.possibly_unbilled_work().map(describe_unbilled);
    problems.extend(unbilled.map(|it| Problem::new(Kind::UnbilledWork, it, "Tell the vendor")));
    problems
}

pub(crate) fn describe_unbilled(work: &CounterValues) -> String {
    format!(
        "the bill may lack up to {} recognitions, {} syntheses and {} CPA results, because their \
         reports came too late to be told from duplicates",
        work.get(UsageCounter::Recognitions),
        work.get(UsageCounter::Syntheses),
        work.get(UsageCounter::CpaResults)
    )
}

/// Units that are missing or soon will be, and successors of placed sets that have no placement. With a calendar, a
/// contract's end also has its local time.
pub(crate) fn terms(ledger: &Ledger, calendar: Option<&Calendar>) -> Vec<Problem> {
    let Some(today) = ledger.today() else { return Vec::new() };
    let missing = shortfalls(ledger.entitled_sets(), today, EXPIRY_WARNING_DAYS).into_iter();
    let missing = missing.map(|shortfall| missing_units(ledger, &shortfall, today, calendar));
    let unplaced = ledger.unplaced_successors(today, EXPIRY_WARNING_DAYS).into_iter();
    let unplaced = unplaced.map(|(old, new)| {
        let cause = format!(
            "set {new} lacks the placement that operators have given to set {old} before it"
        );
        let advice = format!(
            "To do the same, run `leasehold set place {new} --like {old} --reason renewal`"
        );
        Problem::new(Kind::SetNotPlaced, cause, advice).of_set(new)
    });
    missing.chain(unplaced).collect()
}

fn missing_units(
    ledger: &Ledger,
    shortfall: &Shortfall,
    today: Date,
    calendar: Option<&Calendar>,
) -> Problem {
    let Shortfall { term, last_day, sets, missing } = shortfall;
    let sets = Vec::from_iter(sets.iter().map(SetName::as_str)).join(", ");
    let units = missing.iter().map(|((kind, feature), (missing, before))| {
        let part = if missing == before { "all ".to_owned() } else { format!("{missing} of ") };
        format!("{part}{before} units of {feature}{}", kind_suffix(*kind))
    });
    let units = Vec::from_iter(units).join(", ");
    let begins_ms = ledger.shortfall_begins_ms(shortfall);
    let (kind, effect) = match term {
        ExpiryKind::Contract => {
            let end = calendar.and_then(|calendar| calendar.describe_time(begins_ms));
            let end = end.map_or_default(|end| format!(". Its last day ends at {end}"));
            (Kind::Contract, format!("{units} are missing{end}"))
        }
        ExpiryKind::Maintenance => {
            (Kind::Maintenance, format!("engines that were built later can't use {units}"))
        }
    };
    let term = format!("the {} of set {sets}", term.as_str());
    if ledger.contract_day().is_some_and(|today| today.start_ms() >= begins_ms) {
        let cause = format!("ENDED: {term} ended after {last_day}, and {effect}");
        let problem = Problem::new(kind, cause, "Install the vendor's renewal");
        return problem.critical_if(true).since(begins_ms.cast_signed());
    }
    let left = u64::try_from(today.days_until(*last_day))
        .map_or("less than 12 hours".to_owned(), |days| format_count(days, "day"));
    let cause = format!("{term} ends after {last_day}: {left} left. From then on, {effect}");
    Problem::new(kind, cause, "Order a renewal from the vendor before that day")
}

fn failed_report(ledger: &Ledger, has_leader: bool) -> Option<Problem> {
    let last = ledger.cloud().exchanges().next_back()?;
    let ExchangeOutcome::Failed(failures) = &last.outcome else { return None };
    let failure = failures.last()?;
    let cause =
        format!("the last report did not reach the vendor at {}: {}", failure.url, failure.message);
    let contact = ledger.contact_age(ledger.clock_ms());
    // Without a leader, the ledger's clock stands still.
    let outlook = if has_leader && contact.state == ContactState::Current {
        let left = format_rough_duration(contact.limit_ms.saturating_sub(contact.age_ms));
        format!("Calls get licenses for another {left} without the vendor. ")
    } else {
        String::new()
    };
    let advice = outlook
        + "Run the diagnostics: they name the step that fails. After the repair, send a report";
    let failed = ledger.cloud().exchanges().rev();
    let failed = failed.take_while(|it| matches!(it.outcome, ExchangeOutcome::Failed(_)));
    Some(Problem::new(Kind::ReportFailed, cause, advice).since(failed.last().map(|it| it.wall_ms)))
}

pub(crate) fn reports_by_file(ledger: &Ledger) -> bool {
    ledger.cloud().enrollment().is_some_and(|enrollment| enrollment.urls().is_empty())
}

/// Weeks between two report files are normal, so such a cluster is overdue only shortly before its limit.
pub(crate) fn judged_contact(ledger: &Ledger, clock_ms: u64) -> ContactAge {
    const FILE_WARNING_DAYS: u64 = 10;
    let mut contact = ledger.contact_age(clock_ms);
    let has_time =
        contact.limit_ms.saturating_sub(contact.age_ms) > FILE_WARNING_DAYS * ledger.day_ms();
    if contact.state == ContactState::Overdue && has_time && reports_by_file(ledger) {
        contact.state = ContactState::Current;
    }
    contact
}

fn lost_contact(ledger: &Ledger) -> Option<Problem> {
    let contact = judged_contact(ledger, ledger.clock_ms());
    let [days, limit] = [contact.age_ms, contact.limit_ms].map(|ms| ms / ledger.day_ms());
    let cause = match contact.state {
        ContactState::NotCounted | ContactState::Current => return None,
        ContactState::Overdue => format!(
            "there was no reply from the vendor for {days} days. After {limit} days, nodes grant no new licenses"
        ),
        ContactState::Lapsed => {
            "there was no reply from the vendor for too long, so nodes grant no new licenses"
                .to_owned()
        }
    };
    let advice = if reports_by_file(ledger) {
        "Bring the vendor the file that `leasehold cloud export FILE` writes, and import the reply"
    } else {
        "See `leasehold cloud status`"
    };
    let problem = Problem::new(Kind::VendorContact, cause, advice);
    let since = ledger.wall_ms().saturating_sub_unsigned(contact.age_ms);
    Some(problem.critical_if(contact.state == ContactState::Lapsed).since(since))
}

#[cfg(test)]
mod tests {
    use leasehold_health::Grade;
    use leasehold_node::testing::ledgers::{
        apply, cluster_ledger, install_command, production_set,
    };

    use super::*;

    #[test]
    fn a_contract_is_critical_only_when_its_last_day_is_over_everywhere() {
        use leasehold_ledger::command::Command::{SetDay, SetMorning};
        let day = "2026-12-20".parse().unwrap();
        for (last_day, command, grade) in [
            ("2026-12-20", SetDay { day }, Grade::Warn),
            ("2026-12-19", SetMorning { day }, Grade::Warn),
            ("2026-12-19", SetDay { day }, Grade::Bad),
        ] {
            let mut ledger = cluster_ledger(&["east"]);
            apply(&mut ledger, &command);
            let set = production_set("main", "2026-01-01", last_day, 5);
            apply(&mut ledger, &install_command(1, vec![set]));
            let first = &terms(&ledger, None)[0];
            assert_eq!((first.kind, first.grade), (Kind::Contract, grade));
        }
    }
}
