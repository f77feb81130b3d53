//! The timeline of a lost contact with the vendor: the last accepted report, the attempts since, and
//! the contact deadline.

use leasehold_display::{contact_left_ms, is_accepted};
use leasehold_health::ClusterOverview;
use leasehold_pages::Tone;
use leasehold_pages::incident::Step;
use leasehold_wire::v1::{ContactState, VendorExchange};

use super::{future_step, past_step};

pub(super) fn steps(overview: &ClusterOverview) -> Vec<Step> {
    let cloud = &overview.cloud;
    let step = |exchange: &VendorExchange, tone, text: &str| {
        past_step(overview, exchange.unix_ms, tone, text.to_owned())
    };
    let accepted = cloud.exchanges.iter().rposition(|exchange| is_accepted(&exchange.verdict));
    let (earlier, failed) = cloud.exchanges.split_at(accepted.map_or(0, |index| index + 1));
    let failure = |exchange: &VendorExchange, which: &str| {
        let outcome = if exchange.verdict.is_empty() { "failed" } else { "was rejected" };
        step(exchange, Tone::Warn, &format!("{which} {outcome}"))
    };
    let mut steps = Vec::new();
    steps.extend(earlier.last().map(|last| step(last, Tone::Good, "Last accepted report")));
    steps.extend(failed.first().map(|first| failure(first, "A report")));
    if let [_, .., last] = failed {
        steps.push(failure(last, "The latest attempt"));
    }
    let stop = "Without an accepted report, nodes grant no new licenses".to_owned();
    match cloud.contact() {
        ContactState::Current | ContactState::Overdue => {
            let in_ms = contact_left_ms(cloud);
            steps.push(future_step(in_ms, Tone::Plain, stop));
        }
        ContactState::Lapsed => steps.push(Step::new("now", Tone::Bad, stop)),
        ContactState::NotCounted | ContactState::Unspecified => {}
    }
    steps
}

#[cfg(test)]
mod tests {
    use super::super::tests::texts;
    use super::*;
    use crate::map::tests::cluster;

    #[test]
    fn failures_before_the_last_contact_are_left_out_and_the_deadline_comes_last() {
        let mut overview = cluster("a");
        let exchange =
            |verdict: &str| VendorExchange { verdict: verdict.into(), ..Default::default() };
        overview.cloud.exchanges = ["", "accepted", ""].map(exchange).into();
        assert_eq!(texts(&steps(&overview)), ["Last accepted report", "A report failed"]);
        overview.cloud.exchanges = ["", "", "retired"].map(exchange).into();
        overview.cloud.set_contact(ContactState::Overdue);
        (overview.cloud.contact_age_ms, overview.cloud.contact_limit_ms) = (1_000, 6_000);
        let steps = steps(&overview);
        assert_eq!(texts(&steps)[..2], ["A report failed", "The latest attempt was rejected"]);
        assert_eq!(steps[2].when, "in 5.0 s");
    }
}
