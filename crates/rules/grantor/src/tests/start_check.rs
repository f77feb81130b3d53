//! Tests of the start check, by which an engine asks a grantor which features it may use.
//! `denial_reasons.rs` compares it with real checkouts, and `isolation.rs` runs it in a partition.

use leasehold_ledger::testing::fixture::*;
use leasehold_messages::DenialKind;

use super::harness::*;

#[test]
fn a_start_check_lists_features_even_if_they_are_in_use_and_has_no_effect() {
    let mut fixture = GrantorFixture::with_lease(vec![
        production_set("first", &[("cpa", 2), ("asr.tier1", 1)]),
        production_set("second", &[("cpa", 3)]),
    ]);
    fixture.expect_granted(1, &[("asr.tier1", 1)]);
    let before = format!("{:?}", fixture.grantor.status());
    let offer = fixture.grantor.start_check(fixture.now(), Default::default(), None);
    assert_eq!(offer.site.as_str(), "east");
    assert!(offer.cluster.is_some());
    let features = offer.features.unwrap();
    assert_eq!(features.usable, checkout_item(0, &[("asr.tier1", 1), ("cpa", 5)]).lines);
    assert!(features.unavailable.is_empty() && !features.is_provisional);
    assert!(fixture.grantor.take_effects().is_empty());
    assert_eq!(format!("{:?}", fixture.grantor.status()), before);
}

#[test]
fn a_node_that_grants_nothing_denies_the_start_check() {
    let reason = |fixture: &mut GrantorFixture| {
        fixture
            .grantor
            .start_check(fixture.now(), Default::default(), None)
            .features
            .unwrap_err()
            .reason
    };
    let sets = || vec![production_set("all", &[("cpa", 2)])];
    assert_eq!(reason(&mut GrantorFixture::without_lease(sets())), DenialKind::NotReady);
    let mut fixture = GrantorFixture::with_lease(sets());
    fixture.is_connected = false;
    fixture.advance(AFTER_LEASE_MS);
    assert_eq!(reason(&mut fixture), DenialKind::CutOff);
    fixture.grantor.drain(fixture.now());
    assert_eq!(reason(&mut fixture), DenialKind::Draining);
}
