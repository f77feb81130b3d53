//! The exchange with the vendor: reports, replies, enrolment, and how long the vendor has not
//! answered. [`Vendor`] is a small License Node, which the courier's tests and the fuzzer use, too.

use leasehold_terms::exchange::sealed::{Message, OpeningKey, seal};
use leasehold_terms::exchange::{
    ActivationCode, KeySet, KeyUse, NamedKey, PARSER, PublicKey, Report, ReportVerdict, VendorReply,
};

use super::command::{CloudCommand, CloudEvent, CloudRefusal, FailedAttempt, Step};
use super::*;
use crate::entitlement::{Date, Entitlement, SetKind};
use crate::id::{EngineId, NodeId};
use crate::ledger::command::Command;
use crate::ledger::command::{Outcome, Refusal};
use crate::ledger::tests::fixture::*;
use crate::ledger::{Level, check_transition};
use crate::limits::REPORT_ROWS_MAX;
use crate::usage::{Counter, Counts, EngineReport, Segment, Series, Tally};

/// A License Node that answers each report as the test has set it up.
pub(crate) struct Vendor {
    pub(crate) verdict: ReportVerdict,
    pub(crate) entitlement: Option<Entitlement>,
    pub(crate) keys: Option<KeySet>,
    pub(crate) has_forgotten: bool,
}

pub(crate) const URL: &str = "https://licenses.example";
/// The vendor's key that signs entitlements: see [`signer`].
const ISSUER: u8 = 21;
/// The vendor's key that signs replies.
const REPLIER: u8 = 22;
/// The seed of the key to which clusters encrypt their reports.
const EXCHANGE: [u8; 32] = [23; 32];

impl Vendor {
    pub(crate) fn new() -> Self {
        Self {
            verdict: ReportVerdict::Accepted,
            entitlement: None,
            keys: None,
            has_forgotten: false,
        }
    }

    /// The vendor's key set. It is valid once it is signed with [`key`].
    pub(crate) fn key_set(version: u64) -> KeySet {
        let signing = [(ISSUER, KeyUse::Entitlement), (REPLIER, KeyUse::Reply)];
        let signing = signing.map(|(number, used_for)| {
            let public = PublicKey(signer(number).verifying_key().to_bytes());
            NamedKey { public, used_for }
        });
        KeySet::new(version, signing.to_vec(), vec![OpeningKey::of(&EXCHANGE).public()])
    }

    /// Decrypts a report.
    pub(crate) fn read(sealed: &[u8]) -> Report {
        Self::try_read(sealed).unwrap()
    }

    /// `None` if the report is damaged, or for another key.
    pub(crate) fn try_read(sealed: &[u8]) -> Option<Report> {
        let envelope = OpeningKey::of(&EXCHANGE).open(Message::Report, sealed).ok()?;
        Report::decode_unverified(&envelope).ok()
    }

    /// The encrypted reply to an encrypted report.
    pub(crate) fn answer(&self, sealed: &[u8]) -> Vec<u8> {
        let report = Self::read(sealed);
        let digest = Report::digest(&report.payload());
        let Report { cluster, series, seq, reply_key, .. } = report;
        let mut reply = VendorReply::new(cluster, series, seq, digest, self.verdict);
        reply.has_forgotten = self.has_forgotten;
        let text = |bytes: Vec<u8>| String::from_utf8(bytes).unwrap();
        reply.entitlement = self.entitlement.as_ref().map(|it| text(it.seal(&signer(ISSUER))));
        reply.keys = self.keys.as_ref().map(|keys| text(keys.seal(&key())));
        let envelope = reply.seal(&signer(REPLIER));
        seal(Message::Reply(digest), &envelope, &reply_key, [9; 32]).unwrap()
    }
}

fn signer(number: u8) -> SigningKey {
    SigningKey::from_bytes(&[number; 32])
}

/// Enrols the cluster with an activation code and an identity that are both made from `identity`.
pub(crate) fn enrol(identity: u8) -> CloudCommand {
    let (urls, code) = (vec![URL.parse().unwrap()], ActivationCode::of([identity; 15]));
    CloudCommand::Enrol { urls, code, identity: Secret([identity; 32]) }
}

pub(crate) fn install_keys(version: u64) -> CloudCommand {
    let envelope = Vendor::key_set(version).seal(&key());
    CloudCommand::InstallKeys { envelope, parser: PARSER }
}

/// A cluster of one node that has entered an activation code. The vendor has not answered it yet.
pub(crate) fn enrolled() -> Ledger {
    let mut ledger = cluster(&[(1, "east")], vec![set("all", &[("cpa", 5), ("asr", 5)])]);
    done(&mut ledger, &announce(1, 1));
    opened(&mut ledger, 1, 1);
    done(&mut ledger, &Command::Cloud(enrol(1)));
    done(&mut ledger, &Command::Cloud(install_keys(1)));
    ledger
}

/// An enrolled cluster that has used each of these features.
pub(crate) fn with_usage_of(features: &[String]) -> Ledger {
    let lines: Vec<(&str, u64)> = features.iter().map(|it| (it.as_str(), 1)).collect();
    let mut ledger = cluster(&[(1, "east")], vec![set("all", &lines)]);
    ledger.level = Level(2);
    done(&mut ledger, &Command::Cloud(enrol(1)));
    done(&mut ledger, &Command::Cloud(install_keys(1)));
    for (number, feature) in (1..).zip(features) {
        count(&mut ledger, number, feature, 1);
    }
    ledger
}

/// Makes, sends and settles one report. Returns what the vendor has read.
fn exchange(ledger: &mut Ledger, vendor: &Vendor) -> Report {
    let (cut, drawn) = (ledger.next_cut(Drawn([5; 32])), Drawn([6; 32]));
    done(ledger, &Command::Cloud(cut));
    let sealed = ledger.sealed_report(drawn).unwrap();
    let settle = ledger.settlement(&vendor.answer(&sealed.bytes), Series(99)).unwrap();
    done(ledger, &Command::Cloud(settle));
    Vendor::read(&sealed.bytes)
}

/// Why the ledger refuses the command. Also checks that the command changes nothing.
fn refused(ledger: &mut Ledger, command: CloudCommand) -> CloudRefusal {
    let mut after = ledger.clone();
    let outcome = after.apply(&Command::Cloud(command));
    let Outcome::Refused(Refusal::Cloud(refusal)) = outcome else { panic!("{outcome:?}") };
    assert_eq!(after.cloud, ledger.cloud, "{refusal}");
    refusal
}

/// How often the event log contains this event.
fn count_of(ledger: &Ledger, event: &CloudEvent) -> usize {
    ledger.events().filter(|it| it.kind == EventKind::Cloud(event.clone())).count()
}

/// Adds segment `number` of node 1 to the totals: `count` recognitions with `feature`.
fn count(ledger: &mut Ledger, number: u64, feature: &str, count: u64) {
    let mut counted = Tally::default();
    let counts = Counts::of(Counter::Recognitions, count).and(&Counts::of(Counter::Checkouts, 1));
    counted.add(&feature.parse().unwrap(), SetKind::Production, &counts);
    let segment = Segment { series: ledger.usage().totals.series, number, counted, day: None };
    done(ledger, &Command::Fold { node: NodeId(1), segment });
}

#[test]
fn usage_is_reported_until_the_vendor_acknowledges_it() {
    let mut ledger = enrolled();
    let rows = |report: &Report| -> Vec<(String, u64)> {
        report.usage.iter().map(|row| (row.feature.to_string(), row.recognitions)).collect()
    };
    count(&mut ledger, 1, "cpa", 3);
    let report = exchange(&mut ledger, &Vendor::new());
    assert_eq!((report.seq, rows(&report)), (1, vec![("cpa".into(), 3)]));
    assert!(report.code.is_some() && report.nodes.len() == 1 && !report.test);
    count(&mut ledger, 2, "asr", 1);
    count(&mut ledger, 3, "cpa", 4);
    let cut = ledger.next_cut(Drawn([7; 32]));
    done(&mut ledger, &Command::Cloud(cut));
    // Usage that arrives while the report is in progress belongs to the next report.
    count(&mut ledger, 4, "cpa", 5);
    let flight = ledger.cloud().flight().unwrap().report().unwrap();
    assert_eq!(rows(&flight), [("asr".into(), 1), ("cpa".into(), 7)]);
    assert_eq!(flight.code, None, "only the first report has the activation code");
    let sealed = ledger.sealed_report(Drawn([8; 32])).unwrap();
    let settle = ledger.settlement(&Vendor::new().answer(&sealed.bytes), Series(99)).unwrap();
    done(&mut ledger, &Command::Cloud(settle));
    assert_eq!(rows(&ledger.next_report(Drawn::default())), [("cpa".into(), 12)]);
}

#[test]
fn each_day_is_reported_until_the_vendor_has_all_of_it() {
    let mut ledger = enrolled();
    done(&mut ledger, &announce(1, 2));
    done(&mut ledger, &Command::RaiseLevel { from: Level(1), to: Level(2) });
    let mut numbers = 1..;
    let mut count_on = |ledger: &mut Ledger, day: &str, count: u64| {
        let mut counted = Tally::default();
        let counts = Counts::of(Counter::Recognitions, count);
        counted.add(&"cpa".parse().unwrap(), SetKind::Production, &counts);
        let (series, number) = (ledger.usage().totals.series, numbers.next().unwrap());
        let segment = Segment { series, number, counted, day: Some(date(day)) };
        done(ledger, &Command::Fold { node: NodeId(1), segment });
    };
    let days = |report: &Report| -> Vec<(String, u64)> {
        let name = |day: Option<Date>| day.map_or("unknown".to_owned(), |day| day.to_string());
        report.days.iter().map(|it| (name(it.day), it.usage[0].recognitions)).collect()
    };
    count_on(&mut ledger, "2026-12-23", 3);
    count_on(&mut ledger, "2026-12-24", 4);
    // An engine could report this only days later.
    let mut counted = Tally::default();
    counted.add(
        &"cpa".parse().unwrap(),
        SetKind::Production,
        &Counts::of(Counter::Recognitions, 5),
    );
    let (engine, series) = (EngineId([1; 16]), ledger.usage().totals.series);
    let late = EngineReport { engine, number: 1, received_ms: 0, series, counted, day: None };
    done(&mut ledger, &Command::CountReports { node: NodeId(1), reports: vec![late] });
    let report = exchange(&mut ledger, &Vendor::new());
    let [eve, christmas] = ["2026-12-23", "2026-12-24"].map(str::to_owned);
    let all = [("unknown".to_owned(), 5), (eve, 3), (christmas.clone(), 4)];
    assert_eq!(days(&report), all);
    count_on(&mut ledger, "2026-12-24", 6);
    assert_eq!(days(&exchange(&mut ledger, &Vendor::new())), [(christmas, 10)]);
    assert_eq!(days(&ledger.next_report(Drawn::default())), []);
}

#[test]
fn rows_without_room_in_a_report_follow_in_the_next_one() {
    let features: Vec<String> = (0..REPORT_ROWS_MAX + 9).map(|it| format!("f{it:05}")).collect();
    let sets = features.chunks(250).enumerate().map(|(number, features)| {
        let features: Vec<(&str, u64)> = features.iter().map(|it| (it.as_str(), 1)).collect();
        set(&format!("set-{number}"), &features)
    });
    let mut ledger = cluster(&[(1, "east")], sets.collect());
    done(&mut ledger, &Command::Cloud(enrol(1)));
    done(&mut ledger, &Command::Cloud(install_keys(1)));
    for round in 0..3 {
        for (number, feature) in (1..).zip(&features) {
            let number = round * 10_000 + number;
            count(&mut ledger, number, feature, 1);
        }
        let first = exchange(&mut ledger, &Vendor::new());
        assert!(first.usage.len() == REPORT_ROWS_MAX && ledger.has_rows_left());
        exchange(&mut ledger, &Vendor::new());
        assert!(!ledger.has_rows_left());
        assert!(ledger.next_report(Drawn::default()).usage.is_empty(), "all rows were reported");
    }
}

/// A proxy refuses each report with more than 20 rows. The License Node is of version 0.1, and takes the
/// replaced reports for lost ones.
#[test]
fn a_report_that_is_too_long_for_a_proxy_is_replaced_by_shorter_ones() {
    let features: Vec<String> = (0..60).map(|it| format!("f{it:02}")).collect();
    let mut ledger = with_usage_of(&features);
    let mut reported = Vec::new();
    let mut refused = 0;
    let cut = ledger.next_cut(Drawn([1; 32]));
    done(&mut ledger, &Command::Cloud(cut));
    while let Some(flight) = ledger.cloud().flight() {
        let report = flight.report().unwrap();
        let next = if report.row_count() > 20 {
            refused += 1;
            ledger.shorter_cut(Drawn([2; 32])).unwrap()
        } else {
            reported.extend(report.usage.iter().map(|row| row.feature.to_string()));
            let sealed = ledger.sealed_report(Drawn([3; 32])).unwrap();
            assert_eq!(report.replaces, if reported.len() == 15 { 2 } else { 0 });
            let vendor = Vendor { has_forgotten: report.replaces > 0, ..Vendor::new() };
            ledger.settlement(&vendor.answer(&sealed.bytes), Series(99)).unwrap()
        };
        done(&mut ledger, &Command::Cloud(next));
        if ledger.cloud().flight().is_none() && ledger.has_rows_left() {
            let cut = ledger.next_cut(Drawn([1; 32]));
            done(&mut ledger, &Command::Cloud(cut));
        }
    }
    assert_eq!(reported, features, "each feature was reported once");
    assert_eq!(refused, 2);
}

#[test]
fn a_refused_cloud_command_changes_nothing() {
    let mut bare = cluster(&[(1, "east")], vec![]);
    for command in [CloudCommand::Ask, CloudCommand::Reach { urls: Vec::new() }] {
        assert_eq!(refused(&mut bare, command), CloudRefusal::NotEnrolled);
    }
    let mut ledger = enrolled();
    let urls = vec![URL.parse().unwrap(); CLOUD_URLS_MAX + 1];
    let most = CLOUD_URLS_MAX;
    assert_eq!(
        refused(&mut ledger, CloudCommand::Reach { urls }),
        CloudRefusal::TooManyUrls { most }
    );
    let words = refused(&mut ledger, install_keys(1)).to_string();
    assert!(words.contains("key set 1 is not above 1"), "{words}");
    let CloudCommand::Cut { body, reply_seed, .. } = ledger.next_cut(Drawn([1; 32])) else {
        panic!("a cut")
    };
    let cut = |seq, body: &[u8]| CloudCommand::Cut { seq, body: body.to_vec(), reply_seed };
    assert_eq!(refused(&mut ledger, cut(2, &body)), CloudRefusal::OutOfTurn { next: 1 });
    assert_eq!(refused(&mut ledger, cut(1, b"{}")), CloudRefusal::Malformed);
    let settle =
        |reply: Vec<u8>| CloudCommand::Settle { reply, parser: PARSER, next_series: Series(1) };
    assert_eq!(refused(&mut ledger, settle(vec![])), CloudRefusal::NotUnderWay);
    done(&mut ledger, &Command::Cloud(cut(1, &body)));
    assert_eq!(refused(&mut ledger, cut(2, &body)), CloudRefusal::OutOfTurn { next: 2 });
    let report = ledger.cloud().flight().unwrap().report().unwrap();
    let digest = Report::digest(&body);
    let Report { cluster, series, .. } = report;
    let reply = VendorReply::new(cluster, series, 1, digest, ReportVerdict::Accepted);
    let words = refused(&mut ledger, settle(reply.seal(&signer(ISSUER)))).to_string();
    assert!(words.contains("signed with unknown key"), "{words}");
    done(&mut ledger, &Command::Cloud(settle(reply.seal(&signer(REPLIER)))));
    let late = refused(&mut ledger, settle(reply.seal(&signer(REPLIER))));
    assert_eq!(late, CloudRefusal::NotUnderWay, "the reply was applied before");
}

#[test]
fn a_reply_renews_the_contact_even_if_its_entitlement_is_refused() {
    let mut ledger = enrolled();
    let newer = entitlement(2, vec![set("all", &[("cpa", 25)])]);
    let keys = Vendor::key_set(2);
    let vendor = Vendor { entitlement: Some(newer), keys: Some(keys), ..Vendor::new() };
    exchange(&mut ledger, &vendor);
    assert_eq!((ledger.entitlement_serial(), ledger.cloud().keys().unwrap().version), (Some(2), 2));
    pass_days(&mut ledger, 8);
    assert_eq!(ledger.contact(ledger.clock_ms()).state, ContactState::Overdue);
    let of_another_cluster = Entitlement { cluster: Default::default(), ..entitlement(3, vec![]) };
    let vendor = Vendor { entitlement: Some(of_another_cluster), ..Vendor::new() };
    exchange(&mut ledger, &vendor);
    assert_eq!(ledger.contact(ledger.clock_ms()).state, ContactState::Current);
    assert_eq!(ledger.entitlement_serial(), Some(2));
    let is_refusal =
        |kind: &EventKind| matches!(kind, EventKind::Cloud(CloudEvent::Refused { .. }));
    assert!(ledger.events().any(|event| is_refusal(&event.kind)));
}

/// Serials must rise slowly. Otherwise a thief of the issuer's key could install an entitlement
/// with the highest serial, and the vendor could never replace it.
#[test]
fn a_serial_far_above_the_one_in_force_is_refused() {
    let mut ledger = cluster(&[(1, "east")], vec![]);
    let serial = 20_261_222;
    assert_eq!(ledger.apply(&install(serial, vec![])), Outcome::Installed { serial });
    let Outcome::Refused(refusal) = ledger.apply(&install(u64::MAX, vec![])) else {
        panic!("an entitlement with the highest serial was installed")
    };
    assert!(refusal.to_string().contains("is too far above 20261222"), "{refusal}");
}

#[test]
fn after_a_fork_new_totals_begin_and_the_old_series_is_still_reported() {
    let mut ledger = enrolled();
    let old = ledger.usage().totals.series;
    count(&mut ledger, 1, "cpa", 3);
    let fork = Vendor { verdict: ReportVerdict::Fork, ..Vendor::new() };
    exchange(&mut ledger, &fork);
    assert_eq!(ledger.usage().totals.series, Series(99));
    let report = ledger.next_report(Drawn::default());
    assert_eq!(report.earlier[0].series, old);
    assert!(report.usage.is_empty() && count_of(&ledger, &CloudEvent::Enrolled) == 1);
}

#[test]
fn usage_that_the_vendor_has_lost_is_reported_again() {
    let mut ledger = enrolled();
    ledger.level = Level(2);
    count(&mut ledger, 1, "cpa", 3);
    exchange(&mut ledger, &Vendor::new());
    let before = ledger.clone();
    let report = exchange(&mut ledger, &Vendor { has_forgotten: true, ..Vendor::new() });
    assert!(report.usage.is_empty(), "all usage was acknowledged before");
    check_transition(&before, &ledger).unwrap();
    let report = exchange(&mut ledger, &Vendor::new());
    let installed = String::from_utf8(ledger.installed().unwrap().envelope.clone()).unwrap();
    assert_eq!((report.usage[0].recognitions, report.entitlement), (3, Some(installed)));
    let report = exchange(&mut ledger, &Vendor::new());
    assert!(report.usage.is_empty() && report.entitlement.is_none(), "reported again once");
}

/// The courier writes a report, and before it is committed, an operator enters another code.
#[test]
fn a_report_written_before_a_new_enrolment_is_refused() {
    let mut ledger = enrolled();
    let CloudCommand::Cut { seq, body, reply_seed } = ledger.next_cut(Drawn([5; 32])) else {
        panic!("a cut")
    };
    done(&mut ledger, &Command::Cloud(enrol(2)));
    let refusal = refused(&mut ledger, CloudCommand::Cut { seq, body, reply_seed });
    assert_eq!(refusal, CloudRefusal::OutdatedIdentity);
}

/// An operator enters the code again because the answer to the first report was lost, perhaps with
/// another URL. The vendor may already know the identity of that report.
#[test]
fn entering_the_same_activation_code_again_keeps_the_identity() {
    let mut ledger = enrolled();
    let cut = ledger.next_cut(Drawn([5; 32]));
    done(&mut ledger, &Command::Cloud(cut));
    let CloudCommand::Enrol { code, .. } = enrol(1) else { panic!("a code") };
    let before = ledger.cloud.clone();
    let again = CloudCommand::Enrol { urls: Vec::new(), code, identity: Secret([9; 32]) };
    done(&mut ledger, &Command::Cloud(again));
    let enrolment = ledger.cloud().enrolment().unwrap();
    assert_eq!(enrolment.identity(), before.enrolment().unwrap().identity());
    assert!(enrolment.urls().is_empty() && ledger.cloud().flight() == before.flight());
}

#[test]
fn the_former_enrolment_is_in_force_again_after_the_vendor_refuses_a_code() {
    let mut ledger = enrolled();
    exchange(&mut ledger, &Vendor::new());
    let identity = ledger.cloud().enrolment().unwrap().identity();
    for code in [2, 3] {
        done(&mut ledger, &Command::Cloud(enrol(code)));
    }
    assert_ne!(ledger.cloud().enrolment().unwrap().identity(), identity);
    let refusing = Vendor { verdict: ReportVerdict::ActivationRefused, ..Vendor::new() };
    exchange(&mut ledger, &refusing);
    assert_eq!(ledger.cloud().enrolment().unwrap().identity(), identity);
    assert!(!ledger.cloud().enrolment().unwrap().is_new());

    let mut new = enrolled();
    exchange(&mut new, &refusing);
    assert!(new.cloud().enrolment().is_none(), "there was no former enrolment");
}

#[test]
fn a_new_identity_is_announced_first_and_then_signs_beside_the_old_one() {
    let mut ledger = enrolled();
    exchange(&mut ledger, &Vendor::new());
    let old = ledger.cloud().enrolment().unwrap().identity();
    let identity = Secret([7; 32]);
    done(&mut ledger, &Command::Cloud(CloudCommand::Rekey { identity }));
    let report = exchange(&mut ledger, &Vendor::new());
    assert_eq!(report.identity, public(identity));
    let enrolment = ledger.cloud().enrolment().unwrap();
    assert_eq!(enrolment.identity(), public(identity));
    let signers: Vec<PublicKey> =
        enrolment.signers().iter().map(|it| PublicKey(it.verifying_key().to_bytes())).collect();
    assert_eq!(signers, [public(identity), old], "the vendor might know only the old key");
}

#[test]
fn nodes_grant_nothing_new_after_60_days_without_contact_until_the_vendor_answers() {
    let mut ledger = enrolled();
    exchange(&mut ledger, &Vendor::new());
    let version = ledger.catalog_version();
    for (day, left_days) in [(7, 53), (30, 30), (50, 10), (57, 3), (59, 1)] {
        pass_to_day(&mut ledger, day);
        let told = CloudEvent::NoContact { days: day, left_days };
        assert_eq!(count_of(&ledger, &told), 1, "day {day}");
        assert!(!ledger.catalog().has_lapsed && ledger.catalog_version() == version);
    }
    pass_to_day(&mut ledger, 60);
    assert!(ledger.catalog().has_lapsed && ledger.catalog_version() > version);
    assert_eq!(ledger.contact(ledger.clock_ms()).state, ContactState::Lapsed);
    exchange(&mut ledger, &Vendor::new());
    assert!(!ledger.catalog().has_lapsed && count_of(&ledger, &CloudEvent::ContactRestored) == 1);
}

/// If a cluster can't reach the vendor, an operator can install an entitlement with a higher limit
/// as a file.
#[test]
fn an_entitlement_from_a_file_is_no_contact_but_its_limit_applies_at_once() {
    let mut ledger = cluster(&[(1, "east")], vec![set("all", &[("cpa", 5)])]);
    pass_days(&mut ledger, 60);
    assert!(ledger.has_lapsed(), "the limit holds even if the cluster was never enrolled");
    let with_90_days = Entitlement { contact_days: 90, ..entitlement(2, vec![]) };
    let with_90_days = Command::install(with_90_days.seal(&key()));
    assert_eq!(ledger.apply(&with_90_days), Outcome::Installed { serial: 2 });
    assert!(!ledger.has_lapsed());
    pass_days(&mut ledger, 29);
    assert!(!ledger.has_lapsed() && ledger.would_lapse_with(60) && !ledger.would_lapse_with(90));
    assert_eq!(ledger.apply(&install(3, vec![])), Outcome::Installed { serial: 3 });
    assert!(ledger.has_lapsed() && count_of(&ledger, &CloudEvent::ContactLapsed) == 2);
}

#[test]
fn the_ledger_keeps_only_the_latest_exchanges() {
    let mut ledger = enrolled();
    let (node, step) = (NodeId(1), Step::Connect);
    let words = Words::of("refused");
    let failures = vec![FailedAttempt { node, url: URL.parse().unwrap(), step, words }];
    for _ in 0..EXCHANGES_KEPT_MAX + 5 {
        let note = CloudCommand::NoteFailures { failures: failures.clone() };
        done(&mut ledger, &Command::Cloud(note));
    }
    assert_eq!(ledger.cloud().exchanges().count(), EXCHANGES_KEPT_MAX);
}

/// Lets days pass that last a minute each, as in clusters for testing.
fn pass_days(ledger: &mut Ledger, days: u64) {
    ledger.founding.as_mut().unwrap().contact_day_ms = MINUTE_MS;
    pass(ledger, days * MINUTE_MS);
}

/// Lets time pass until the vendor has not answered for `day` days. Checks that the last
/// millisecond causes an event.
fn pass_to_day(ledger: &mut Ledger, day: u64) {
    ledger.founding.as_mut().unwrap().contact_day_ms = MINUTE_MS;
    let age_ms = ledger.contact(ledger.clock_ms()).age_ms;
    pass(ledger, day * MINUTE_MS - age_ms - 1);
    let before = ledger.events().count();
    pass(ledger, 1);
    assert_eq!(ledger.events().count(), before + 1, "day {day}");
}

const MINUTE_MS: u64 = 60_000;
