//! Tests of the vendor sync, with a real ledger. Each test decides what the License Node answers.

use leasehold_types::exchange::ReportVerdict;

use super::message::{VendorRequest, VendorRequestOutcome, VendorSyncEffect};
use super::*;
use crate::ledger::cloud::ExchangeOutcome;
use crate::ledger::cloud::tests::{
    StubVendor, URL, enroll_command, enrolled_ledger, install_keys, ledger_with_usage_of,
};
use crate::ledger::tests::fixture::{admit, apply_ok, bootstrapped_ledger, production_set};

/// In a wait that is longer than `LONG_WAIT_MS`, the vendor sync is woken less often. That saves time.
const LONG_WAIT_MS: u64 = 600_000;
const LONG_WAIT_STEP_MS: u64 = 10_000;
/// In a wait of more than a day, it is woken each minute.
const MINUTE_MS: u64 = 60_000;

struct VendorSyncFixture {
    vendor_sync: VendorSync,
    replica: Replica,
    now: Now,
    /// Whether the vendor sync learns the outcomes of its proposals. The ledger applies all of them.
    delivers_outcomes: bool,
    random_counter: u8,
}

impl VendorSyncFixture {
    fn new(ledger: Ledger) -> Self {
        let now = Now { steady: Moment(1_000), wall_ms: 1 };
        let mut replica = Replica::default();
        replica.install(ledger, now.steady);
        let vendor_sync = VendorSync::new(NodeId(1), now);
        Self { vendor_sync, replica, now, delivers_outcomes: true, random_counter: 0 }
    }

    fn next_random(&mut self) -> ReportSeed {
        self.random_counter = self.random_counter.wrapping_add(1);
        ReportSeed([self.random_counter; 32])
    }

    /// Wakes the vendor sync until it sends a request. `None`: it sends none within `within_ms`.
    fn next_request(&mut self, within_ms: u64) -> Option<(u64, Url, VendorRequest)> {
        let end = self.now.steady + within_ms;
        let step_ms = if within_ms > DAY_MS {
            MINUTE_MS
        } else if within_ms > LONG_WAIT_MS {
            LONG_WAIT_STEP_MS
        } else {
            POLL_INTERVAL_MS
        };
        while self.now.steady <= end {
            let drawn = self.next_random();
            self.vendor_sync.on_tick(self.now, &self.replica, drawn);
            for effect in self.vendor_sync.take_effects() {
                match effect {
                    VendorSyncEffect::SendRequest { token, url, request: vendor_call } => {
                        return Some((token, url, vendor_call));
                    }
                    VendorSyncEffect::Propose { token, command } => self.apply(token, command),
                }
            }
            self.advance(step_ms);
        }
        None
    }

    fn apply(&mut self, token: u64, command: Command) {
        let outcomes = self.replica.apply(self.now.steady, &[command]);
        let outcome = outcomes.first().filter(|_| self.delivers_outcomes);
        self.vendor_sync.on_proposed(self.now, token, outcome);
    }

    fn advance(&mut self, elapsed_ms: u64) {
        self.now.steady = self.now.steady + elapsed_ms;
        let heartbeat = Command::Heartbeat { heartbeats: Vec::new(), wall_ms: 1, elapsed_ms };
        self.replica.apply(self.now.steady, &[heartbeat]);
    }

    fn respond(&mut self, token: u64, answer: VendorRequestOutcome) {
        let drawn = self.next_random();
        self.vendor_sync.on_response(self.now, &self.replica, token, answer, drawn);
        for effect in self.vendor_sync.take_effects() {
            match effect {
                VendorSyncEffect::Propose { token, command } => self.apply(token, command),
                VendorSyncEffect::SendRequest { .. } => panic!("the courier sent a second request"),
            }
        }
    }

    /// Answers the report that is due, and returns the report's bytes.
    fn complete_exchange(&mut self) -> Vec<u8> {
        let (token, _, vendor_call) = self.next_request(10_000).expect("a report");
        let VendorRequest::SendReport(sealed) = vendor_call else { panic!("{vendor_call:?}") };
        self.respond(token, VendorRequestOutcome::Reply(StubVendor::new().reply_to(&sealed)));
        sealed
    }

    fn last_outcome(&self) -> Option<&ExchangeOutcome> {
        self.replica.ledger.cloud().exchanges().next_back().map(|exchange| &exchange.outcome)
    }
}

fn failure_at(step: ExchangeStep) -> VendorRequestOutcome {
    VendorRequestOutcome::Failed {
        step,
        message: ShortText::from_text_lossy("no"),
        retry_after_ms: 0,
    }
}

#[test]
fn a_new_enrolment_fetches_the_keys_and_reports_at_once_and_then_each_day() {
    let mut ledger =
        bootstrapped_ledger(&[(1, "east")], vec![production_set("all", &[("cpa", 5)])]);
    apply_ok(&mut ledger, &Command::Cloud(enroll_command(1)));
    let mut bench = VendorSyncFixture::new(ledger);
    let (token, url, vendor_call) = bench.next_request(1_000).unwrap();
    assert_eq!((url.as_str(), vendor_call), (URL, VendorRequest::FetchKeys));
    bench.respond(
        token,
        VendorRequestOutcome::Keys(
            StubVendor::key_set(1).sign(&crate::ledger::tests::fixture::vendor_key()),
        ),
    );
    bench.complete_exchange();
    assert_eq!(bench.last_outcome(), Some(&ExchangeOutcome::Answered(ReportVerdict::Accepted)));
    assert!(
        bench.next_request(REPORT_INTERVAL_MS - 20_000).is_none(),
        "the next report is due after 23 hours"
    );
    assert!(bench.next_request(REPORT_JITTER_MS + 40_000).is_some());
}

#[test]
fn the_next_leader_sends_the_same_report() {
    let mut bench = VendorSyncFixture::new(enrolled_ledger());
    let (_, _, VendorRequest::SendReport(first)) = bench.next_request(1_000).unwrap() else {
        panic!("keys")
    };
    bench.vendor_sync = VendorSync::new(NodeId(2), bench.now);
    let second = bench.complete_exchange();
    assert_ne!(first, second, "each leader encrypts the report itself");
    assert_eq!(StubVendor::decrypt_report(&first), StubVendor::decrypt_report(&second));
}

/// Runs a cluster of three nodes for some days. `reaches` says whether a node reaches the vendor in a
/// certain hour. Returns the hours in which another node became the leader, and those of the replies.
fn simulate_leadership(
    days: u64,
    reaches: impl Fn(u64, NodeId) -> bool,
) -> (Vec<(u64, NodeId)>, Vec<u64>) {
    let mut ledger = ledger_with_usage_of(&["cpa".to_owned()]);
    for node in [2, 3] {
        apply_ok(&mut ledger, &admit(node, "east"));
    }
    let mut bench = VendorSyncFixture::new(ledger);
    let (mut moves, mut replies) = (Vec::new(), Vec::new());
    loop {
        let (token, _, vendor_call) = bench.next_request(2 * DAY_MS).expect("a report");
        let VendorRequest::SendReport(sealed) = vendor_call else { panic!("{vendor_call:?}") };
        let (hour, leader) = (bench.now.steady.0 / HOUR_MS, bench.vendor_sync.node);
        if hour >= days * 24 {
            return (moves, replies);
        }
        if reaches(hour, leader) {
            replies.push(hour);
            bench.respond(token, VendorRequestOutcome::Reply(StubVendor::new().reply_to(&sealed)));
            continue;
        }
        bench.respond(token, failure_at(ExchangeStep::Connect));
        let ledger = &bench.replica.ledger;
        let mut others = (1..=3).map(NodeId).filter(|node| *node != leader);
        if ledger.has_exhausted_report_attempts(leader)
            && let Some(next) = others.find(|node| ledger.is_report_backoff_over(*node))
        {
            moves.push((hour, next));
            bench.vendor_sync = VendorSync::new(next, bench.now);
        }
    }
}

#[test]
fn while_no_node_reaches_the_vendor_leadership_moves_ever_more_rarely() {
    let (moves, _) = simulate_leadership(60, |_, _| false);
    let in_days = |days: std::ops::Range<u64>| {
        moves.iter().filter(|(hour, _)| days.contains(&(hour / 24))).count()
    };
    assert_eq!(in_days(0..1), 2, "each node tries on the first day: {moves:?}");
    assert!(in_days(1..30) <= 15 && in_days(30..60) <= 3, "{moves:?}");
}

/// The way of node 1 is open on each third day. Node 2 has none.
#[test]
fn leadership_stays_at_a_node_that_reaches_the_vendor() {
    let (moves, replies) = simulate_leadership(20, |hour, node| match node {
        NodeId(1) => hour / 24 % 3 == 0,
        node => node == NodeId(3),
    });
    let leaders: Vec<NodeId> = moves.into_iter().map(|(_, node)| node).collect();
    assert_eq!(leaders, [NodeId(2), NodeId(3)]);
    assert!(replies.windows(2).all(|two| two[1] - two[0] < 30), "{replies:?}");
}

#[test]
fn a_way_to_the_vendor_that_opens_later_is_found_before_licenses_lapse() {
    let (_, replies) = simulate_leadership(60, |hour, node| hour > 20 * 24 && node == NodeId(1));
    assert!(replies.first().is_some_and(|hour| *hour < 45 * 24), "{replies:?}");
}

#[test]
fn after_an_unknown_outcome_the_vendor_sync_reads_the_ledger() {
    let mut bench = VendorSyncFixture::new(enrolled_ledger());
    bench.delivers_outcomes = false;
    bench.complete_exchange();
    let cloud = bench.replica.ledger.cloud();
    assert!(cloud.pending_report().is_none() && cloud.last_seq() == 1);
    assert!(bench.next_request(60_000).is_none());
}

#[test]
fn the_vendor_sync_never_stops_trying_all_urls() {
    let mut ledger = enrolled_ledger();
    let urls = ["http://one.example", "http://two.example"].map(|url| url.parse().unwrap());
    apply_ok(&mut ledger, &Command::Cloud(CloudCommand::SetUrls { urls: urls.to_vec() }));
    let mut bench = VendorSyncFixture::new(ledger);
    for round in 0..20 {
        let within_ms = MIN_RETRY_DELAY_MS + MAX_RETRY_JITTER_MS + LONG_WAIT_STEP_MS;
        let (token, url, _) = bench.next_request(within_ms).expect("the courier keeps trying");
        assert_eq!(url, urls[0], "round {round}");
        let drawn = bench.next_random();
        let answer = failure_at(ExchangeStep::Connect);
        bench.vendor_sync.on_response(bench.now, &bench.replica, token, answer, drawn);
        let effects = bench.vendor_sync.take_effects();
        let Some(VendorSyncEffect::SendRequest { token, url, .. }) = effects.front() else {
            panic!("{effects:?}")
        };
        assert_eq!(*url, urls[1]);
        bench.respond(*token, failure_at(ExchangeStep::Tls));
        let Some(ExchangeOutcome::Failed(failures)) = bench.last_outcome() else { panic!("none") };
        let steps: Vec<ExchangeStep> = failures.iter().map(|failure| failure.step).collect();
        assert_eq!(steps, [ExchangeStep::Connect, ExchangeStep::Tls]);
        assert!(
            bench.next_request(MIN_RETRY_DELAY_MS - 2 * POLL_INTERVAL_MS).is_none(),
            "round {round}"
        );
    }
    // A report that an operator asks for is sent at once.
    apply_ok(&mut bench.replica.ledger, &Command::Cloud(CloudCommand::RequestExchange));
    assert!(bench.next_request(0).is_some());
}

/// Two URLs are mistyped. The first one gives no answer, and the second one an error.
#[test]
fn a_corrected_url_is_tried_at_once() {
    let mut bench = VendorSyncFixture::new(enrolled_ledger());
    let reach = |bench: &mut VendorSyncFixture, url: &str| {
        let urls = vec![url.parse().unwrap()];
        apply_ok(&mut bench.replica.ledger, &Command::Cloud(CloudCommand::SetUrls { urls }));
    };
    reach(&mut bench, "http://mistyped.example");
    bench.next_request(1_000).expect("a report");
    reach(&mut bench, "http://mistyped.too.example");
    let (token, url, _) =
        bench.next_request(POLL_INTERVAL_MS).expect("a request during the first one");
    assert_eq!(url.as_str(), "http://mistyped.too.example");
    bench.respond(token, failure_at(ExchangeStep::Connect));
    reach(&mut bench, URL);
    let (_, url, _) = bench.next_request(POLL_INTERVAL_MS).expect("the next URL after the failure");
    assert_eq!(url.as_str(), URL);
}

#[test]
fn a_report_that_is_too_long_is_shortened_at_once_until_it_is_as_short_as_possible() {
    let features: Vec<String> = (0..40).map(|number| format!("f{number:02}")).collect();
    let mut bench = VendorSyncFixture::new(ledger_with_usage_of(&features));
    let too_long = || VendorRequestOutcome::TooLong { message: ShortText::from_text_lossy("413") };
    for rows in [40, 20, 10] {
        let (token, _, vendor_call) = bench.next_request(POLL_INTERVAL_MS).expect("a report");
        let VendorRequest::SendReport(sealed) = vendor_call else { panic!("{vendor_call:?}") };
        assert_eq!(StubVendor::decrypt_report(&sealed).row_count(), rows);
        bench.respond(token, too_long());
    }
    assert!(matches!(bench.last_outcome(), Some(ExchangeOutcome::Failed(_))));
    assert!(bench.next_request(MIN_RETRY_DELAY_MS - 2 * POLL_INTERVAL_MS).is_none());
}

#[test]
fn no_server_can_silence_the_vendor_sync_for_longer_than_six_hours() {
    let mut bench = VendorSyncFixture::new(enrolled_ledger());
    let (token, ..) = bench.next_request(1_000).unwrap();
    let year_ms = 365 * DAY_MS;
    let words = ShortText::from_text_lossy("429");
    bench.respond(
        token,
        VendorRequestOutcome::Failed {
            step: ExchangeStep::Answer,
            message: words,
            retry_after_ms: year_ms,
        },
    );
    assert!(bench.next_request(MAX_RETRY_AFTER_MS - 1_000).is_none());
    assert!(bench.next_request(2_000).is_some());
}

#[test]
fn if_the_vendor_has_erased_a_key_the_vendor_sync_fetches_new_keys_once() {
    let mut bench = VendorSyncFixture::new(enrolled_ledger());
    let (token, _, vendor_call) = bench.next_request(1_000).unwrap();
    assert!(matches!(vendor_call, VendorRequest::SendReport(_)));
    let drawn = bench.next_random();
    bench.vendor_sync.on_response(
        bench.now,
        &bench.replica,
        token,
        VendorRequestOutcome::UnknownKey,
        drawn,
    );
    let effects = bench.vendor_sync.take_effects();
    let Some(VendorSyncEffect::SendRequest { token, request: VendorRequest::FetchKeys, .. }) =
        effects.front()
    else {
        panic!("{effects:?}")
    };
    let CloudCommand::InstallKeys { envelope, .. } = install_keys(2) else { panic!("keys") };
    bench.respond(*token, VendorRequestOutcome::Keys(envelope));
    let (token, _, vendor_call) = bench.next_request(1_000).unwrap();
    assert!(matches!(vendor_call, VendorRequest::SendReport(_)), "encrypted to the new key");
    bench.respond(token, VendorRequestOutcome::UnknownKey);
    assert!(matches!(bench.last_outcome(), Some(ExchangeOutcome::Failed(_))));
}

#[test]
fn after_a_wrong_reply_the_report_is_sent_again() {
    let mut bench = VendorSyncFixture::new(enrolled_ledger());
    let old = bench.complete_exchange();
    apply_ok(&mut bench.replica.ledger, &Command::Cloud(CloudCommand::RequestExchange));
    for wrong in [Vec::new(), b"<html>".to_vec(), StubVendor::new().reply_to(&old)] {
        let (token, ..) = bench.next_request(MAX_RETRY_JITTER_MS + MIN_RETRY_DELAY_MS).unwrap();
        let drawn = bench.next_random();
        let refused = VendorRequestOutcome::Reply(wrong);
        bench.vendor_sync.on_response(bench.now, &bench.replica, token, refused, drawn);
        // The vendor sync first asks whether the vendor has newer keys. The vendor has none.
        let effects = bench.vendor_sync.take_effects();
        let Some(VendorSyncEffect::SendRequest {
            token, request: VendorRequest::FetchKeys, ..
        }) = effects.front()
        else {
            panic!("{effects:?}")
        };
        let CloudCommand::InstallKeys { envelope, .. } = install_keys(1) else { panic!("keys") };
        bench.respond(*token, VendorRequestOutcome::Keys(envelope));
        let Some(ExchangeOutcome::Failed(failures)) = bench.last_outcome() else { panic!("none") };
        assert_eq!(failures[0].step, ExchangeStep::Reply);
        assert!(!failures[0].message.as_str().contains("key set"), "{failures:?}");
        assert!(bench.replica.ledger.cloud().pending_report().is_some());
    }
}
