//! Tests of what a grantor tells operators and the leader about calls: who holds units, which units
//! are in use, and which calls it has failed.

use core::net::IpAddr;

use leasehold_ledger::id::{ClientId, EngineId, NodeId, ProcessId};
use leasehold_ledger::testing::fixture::*;
use leasehold_messages::DenialKind;
use leasehold_messages::activity::{
    Activity, ActivityRequest, CallFailure, CallRecord, Evidence, StaleCopy,
};
use leasehold_types::limits::FEATURES_PER_CHECKOUT_MAX;

use super::claims::with_call_at_node_2;
use super::harness::*;
use super::slow_moves::renew_in_vain;
use crate::message::{CheckoutItem, GrantorResponse};
use crate::{EngineKey, EngineSlot};

fn grantor_with_units(units: u64) -> GrantorFixture {
    GrantorFixture::with_lease(vec![production_set("all", &[("cpa", units)])])
}

fn item_for_client(client: u64, request: u64) -> CheckoutItem {
    CheckoutItem { client: ClientId(client), ..checkout_item(request, &[("cpa", 1)]) }
}

pub(super) fn read_activity(
    fixture: &mut GrantorFixture,
    request: ActivityRequest,
) -> Vec<Activity> {
    let page = fixture.grantor.read_activity(fixture.now(), ProcessId::default(), request);
    page.entries.into_iter().map(|(_, activity)| activity).collect()
}

/// The reason and the evidence of each lost license in the log.
fn losses(fixture: &mut GrantorFixture) -> Vec<(Option<DenialKind>, Evidence)> {
    let entries = read_activity(fixture, ActivityRequest::default()).into_iter();
    let losses = entries.filter_map(|activity| {
        let Activity::Failed { call, evidence } = activity else { return None };
        (call.failure == CallFailure::LostLicense).then_some((call.reason, evidence))
    });
    losses.collect()
}

/// The units in use, those held back, and the checkouts that operators see.
fn use_of(fixture: &GrantorFixture) -> (u64, u64, usize) {
    let report = fixture.grantor.status().report;
    let listed = fixture.grantor.read_checkout_page(fixture.now().steady, 0).checkouts.len();
    (report.pool_use(FIRST_POOL).in_use, report.held_back.values().sum(), listed)
}

fn register(fixture: &mut GrantorFixture, address: &str, instance: u8) -> EngineSlot {
    let address: IpAddr = address.parse().unwrap();
    let client = ClientId::from_address(address);
    let key = EngineKey { client, address, instance: Some(EngineId([instance; 16])) };
    fixture.grantor.register_engine(fixture.now().steady, key, None, "0.3.0")
}

#[test]
fn an_expired_checkout_is_a_lost_call_and_stops_counting_before_its_replacement_can_begin() {
    let mut fixture = grantor_with_units(9);
    let renewed = fixture.expect_granted(1, &[("cpa", 2)]);
    let checked_in = fixture.expect_granted(2, &[("cpa", 1)]);
    fixture.advance(1_000);
    fixture.expect_renewed(&renewed);
    fixture.checkin(&checked_in);
    fixture.advance(100);
    fixture.expect_granted(3, &[("cpa", 1)]);
    fixture.advance(29_000);
    assert_eq!(use_of(&fixture), (3, 0, 2));
    fixture.advance(600);
    assert_eq!(use_of(&fixture), (0, 3, 0));
    fixture.advance(1_000);
    assert_eq!(use_of(&fixture), (0, 0, 0));
    assert_eq!(losses(&mut fixture), [(None, Evidence::Unconfirmed); 2]);
}

#[test]
fn a_renewal_loses_its_call_only_if_it_is_denied_for_good_and_the_call_has_not_ended() {
    let mut fixture = grantor_with_units(9);
    let checked_in = fixture.expect_granted(1, &[("cpa", 1)]);
    fixture.checkin(&checked_in);
    fixture.renew(&checked_in, 1);
    let too_late = fixture.expect_granted(2, &[("cpa", 1)]);
    fixture.renew(&too_late, 31_000);
    fixture.renew(b"not a receipt of this cluster", 1);
    let expected = [
        (Some(DenialKind::ReceiptExpired), Evidence::Final),
        (Some(DenialKind::ReceiptInvalid), Evidence::Unconfirmed),
    ];
    assert_eq!(losses(&mut fixture), expected);
    assert_eq!(fixture.grantor.recent_calls().len(), 2);
}

#[test]
fn a_checkout_that_continues_at_another_node_is_neither_in_use_nor_lost() {
    let mut fixture = grantor_with_units(9);
    let [left, returned] = [1, 2].map(|request| fixture.expect_granted(request, &[("cpa", 1)]));
    fixture.advance(10_000);
    fixture.expect_renewed(&returned);
    let stale_copies = [&left, &returned].map(|receipt| StaleCopy {
        checkout: decode_receipt(receipt).checkout,
        continued_at: NodeId(2),
        ago_ms: 500,
    });
    read_activity(
        &mut fixture,
        ActivityRequest { stale_copies: stale_copies.into(), ..Default::default() },
    );
    assert_eq!(use_of(&fixture), (1, 1, 1));
    let at_other_node = Activity::Duplicated { checkout: stale_copies[1].checkout, at: NodeId(2) };
    assert!(read_activity(&mut fixture, ActivityRequest::default()).contains(&at_other_node));
    fixture.advance(25_000);
    assert_eq!((use_of(&fixture), losses(&mut fixture)), ((1, 0, 1), Vec::new()));
}

#[test]
fn a_missed_grant_is_in_use_if_its_engine_comes_back_for_it_right_after_a_denial_elsewhere() {
    let mut fixture = grantor_with_units(9);
    let checkout = decode_receipt(&fixture.expect_granted(1, &[("cpa", 1)])).checkout;
    fixture.advance(2_000);
    fixture.expect_granted(1, &[("cpa", 1)]);
    fixture.advance(3_000);
    // The denial came just before the retry, but the poll took 5 ms to get here.
    let stale_copies = vec![StaleCopy { checkout, continued_at: NodeId(2), ago_ms: 2_996 }];
    read_activity(&mut fixture, ActivityRequest { stale_copies, ..Default::default() });
    assert_eq!(use_of(&fixture), (1, 0, 1));
}

#[test]
fn the_list_may_lack_a_call_until_a_renewal_has_shown_which_of_two_grants_its_engine_uses() {
    let mut fixture = grantor_with_units(9);
    let checkout = decode_receipt(&fixture.expect_granted(1, &[("cpa", 1)])).checkout;
    fixture.advance(3_000);
    let stale_copies = vec![StaleCopy { checkout, continued_at: NodeId(2), ago_ms: 2_000 }];
    read_activity(&mut fixture, ActivityRequest { stale_copies, ..Default::default() });
    for may_lack_calls in [true, false] {
        let page = fixture.grantor.read_checkout_page(fixture.now().steady, 0);
        assert_eq!((page.checkouts.len(), page.has_moving_calls), (0, may_lack_calls));
        fixture.advance(12_000);
    }
}

#[test]
fn units_that_arrive_after_their_renewal_was_denied_are_in_use_only_with_the_next_one() {
    let (mut fixture, receipt) = with_call_at_node_2();
    fixture.freeze(2);
    fixture.advance(AFTER_HEARTBEAT_MS);
    renew_in_vain(&mut fixture, &receipt);
    fixture.is_connected = true;
    fixture.deliver_operation(&fixture.unanswered_operation());
    assert_eq!(use_of(&fixture), (0, 1, 0));
    fixture.renew(&receipt, 12_000);
    assert_eq!(use_of(&fixture), (1, 0, 1));
    let checkout = decode_receipt(&receipt).checkout;
    let takeover = Activity::TakenOver { checkout, from: NodeId(2) };
    assert!(read_activity(&mut fixture, ActivityRequest::default()).contains(&takeover));
}

#[test]
fn the_log_has_the_end_of_a_lease_at_its_moment() {
    let mut fixture = grantor_with_units(9);
    fixture.is_connected = false;
    let grant_until = fixture.grantor.status().grant_until.unwrap();
    fixture.advance(AFTER_LEASE_MS);
    let request = ActivityRequest::default();
    let page = fixture.grantor.read_activity(fixture.now(), ProcessId::default(), request);
    let lapse = (grant_until.0, Activity::Standing(Default::default()));
    assert_eq!(page.entries.last(), Some(&lapse));
}

#[test]
fn engines_of_one_ipv6_network_keep_their_own_addresses_for_as_long_as_they_hold_units() {
    let mut fixture = grantor_with_units(9);
    let holding = register(&mut fixture, "2001:db8::1", 1);
    let idle = register(&mut fixture, "2001:db8::2", 2);
    assert_eq!(register(&mut fixture, "2001:db8::1", 1), holding);
    let name = |fixture: &GrantorFixture, slot| {
        fixture.grantor.engine(slot).map(|engine| engine.name.to_string())
    };
    assert_eq!(name(&fixture, idle).as_deref(), Some("2001:db8::2"));
    let ticket = fixture.submit(CheckoutItem { engine: holding, ..item_for_client(1, 1) });
    let Some(GrantorResponse::Granted { receipt, .. }) = fixture.answer(ticket).cloned() else {
        panic!("not granted");
    };
    for _ in 0..15 {
        fixture.advance(10_000);
        fixture.expect_renewed(&receipt);
        fixture.grantor.forget_idle_engines(fixture.now().steady);
    }
    assert_eq!(
        fixture.grantor.read_checkout_page(fixture.now().steady, 0).checkouts[0].engine,
        holding
    );
    assert_eq!(
        [holding, idle].map(|slot| name(&fixture, slot)),
        [Some("2001:db8::1".into()), None]
    );
}

#[test]
fn the_last_denied_callers_are_listed_once_each_and_take_little_memory() {
    let mut fixture = grantor_with_units(1);
    for request in (1..=1_200).chain([1_200]) {
        fixture.checkout(request, &[("cpa", 1); 100]);
    }
    let calls = fixture.grantor.recent_calls();
    assert_eq!((calls.len(), calls[999].denial_count), (1_000, 2));
    assert_eq!(calls[0].lines.capacity(), FEATURES_PER_CHECKOUT_MAX);
}

#[test]
fn paging_through_the_checkout_table_returns_each_checkout_once() {
    const CHECKOUTS: u64 = 5_000;
    let mut fixture =
        GrantorFixture::with_lease(vec![production_set("all", &[("cpa", CHECKOUTS)])]);
    for request in 1..=CHECKOUTS {
        let ticket = fixture.next_ticket();
        fixture.grantor.handle_checkout(fixture.now(), item_for_client(request, request), ticket);
    }
    fixture.run_effects();
    let mut clients = Vec::new();
    let mut cursor = Some(0);
    let mut page_count = 0;
    while let Some(position) = cursor {
        let page = fixture.grantor.read_checkout_page(fixture.now().steady, position);
        clients.extend(page.checkouts.iter().map(|checkout| checkout.client.0));
        cursor = page.next;
        page_count += 1;
    }
    clients.sort_unstable();
    assert!(clients.into_iter().eq(1..=CHECKOUTS));
    assert_eq!(page_count, 2);
}

#[test]
fn the_report_counts_running_checkouts_of_engines_at_other_sites() {
    let mut fixture = grantor_with_units(9);
    let guests = |fixture: &GrantorFixture| fixture.grantor.status().report.guest_checkouts;
    for (instance, site) in [(1, "east"), (2, "west"), (3, "west")] {
        let engine = register(&mut fixture, "192.0.2.1", instance);
        fixture.grantor.set_engine_site(engine, &site.parse().unwrap());
        fixture.submit(CheckoutItem { engine, ..item_for_client(1, instance.into()) });
    }
    assert_eq!(guests(&fixture), [("west".parse().unwrap(), 2)].into());
    fixture.advance(150_000);
    assert!(guests(&fixture).is_empty());
    // The next engine gets the slot of a guest, but not its site.
    fixture.grantor.forget_idle_engines(fixture.now().steady);
    let engine = register(&mut fixture, "192.0.2.1", 4);
    fixture.submit(CheckoutItem { engine, ..item_for_client(1, 4) });
    assert_eq!((fixture.grantor.status().running, guests(&fixture).len()), (1, 0));
}

#[test]
fn a_list_says_that_it_lacks_a_call_that_is_moving() {
    let mut fixture = grantor_with_units(9);
    let receipt = fixture.expect_granted(1, &[("cpa", 1)]);
    let listed = |fixture: &GrantorFixture| {
        let page = fixture.grantor.read_checkout_page(fixture.now().steady, 0);
        (page.checkouts.len(), page.has_moving_calls)
    };
    assert_eq!(listed(&fixture), (1, false));
    fixture.is_connected = false;
    fixture.hand_over(&receipt, 2);
    assert_eq!(listed(&fixture), (0, true));
}

#[test]
fn a_list_says_that_it_lacks_a_call_whose_renewal_may_come_at_the_last_moment() {
    let mut fixture = grantor_with_units(9);
    fixture.expect_granted(1, &[("cpa", 1)]);
    for (wait_ms, may_lack_calls) in [(29_600, true), (500, false)] {
        fixture.advance(wait_ms);
        let page = fixture.grantor.read_checkout_page(fixture.now().steady, 0);
        assert_eq!((page.checkouts.len(), page.has_moving_calls), (0, may_lack_calls));
    }
}

#[test]
fn an_abandoned_checkout_of_a_running_engine_without_the_sdk_may_be_a_failure() {
    for (sdk_version, is_alive, is_uncertain) in
        [("", true, true), ("", false, false), ("0.3.0", true, false)]
    {
        let mut fixture = grantor_with_units(9);
        let key = EngineKey { client: ClientId(1), address: [192, 0, 2, 1].into(), instance: None };
        let engine = fixture.grantor.register_engine(fixture.now().steady, key, None, sdk_version);
        fixture.submit(CheckoutItem { engine, ..item_for_client(1, 1) });
        fixture.advance(AFTER_EXPIRY_MS);
        if is_alive {
            fixture.grantor.register_engine(fixture.now().steady, key, None, sdk_version);
        }
        let verdicts = read_activity(&mut fixture, ActivityRequest::default())
            .into_iter()
            .filter_map(|activity| {
                let Activity::Failed { call, .. } = activity else { return None };
                Some(CallRecord { is_abandoned: true, ..CallRecord::clone(&call) })
            });
        let log = read_activity(
            &mut fixture,
            ActivityRequest { verdicts: verdicts.collect(), ..Default::default() },
        );
        assert_eq!(log.contains(&Activity::Uncertain(CallFailure::Denied)), is_uncertain);
    }
}
