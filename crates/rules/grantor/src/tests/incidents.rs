//! Tests of the failures that count only when they come together: expiries, and unknown features.

use leasehold_ledger::id::{ClientId, EngineId};
use leasehold_ledger::testing::fixture::*;
use leasehold_messages::activity::CallFailure;
use serde_json::json;

use super::harness::*;
use super::recorded_scene::Scene;
use crate::message::CheckoutItem;
use crate::{EngineKey, EngineSlot};

fn register(scene: &mut Scene, process: u8) -> EngineSlot {
    let instance = Some(EngineId([process; 16]));
    let key = EngineKey { client: ClientId(1), address: [192, 0, 2, 1].into(), instance };
    scene.node.grantor.register_engine(scene.node.now().steady, key, None, "0.5.0")
}

#[test]
fn expired_checkouts_are_lost_calls_if_several_processes_fall_silent() {
    for (case, processes, are_alive, lost) in [
        ("a crash", &[1, 1, 1, 1][..], false, 0),
        ("a crash, and a forgotten checkout", &[1, 1, 2], false, 0),
        ("engines that forget checkouts", &[1, 2, 3], true, 0),
        ("a fleet of jobs", &[1, 2, 3, 4], false, 4),
        ("two large engines", &[1, 1, 2, 2, 2], false, 5),
    ] {
        let mut scene = Scene::new(json!({}));
        for (request, process) in (1..).zip(processes) {
            let engine = register(&mut scene, *process);
            scene.node.submit(CheckoutItem { engine, ..checkout_item(request, &[("cpa", 1)]) });
        }
        scene.run_for_s(25);
        for process in processes.iter().filter(|_| are_alive) {
            register(&mut scene, *process);
        }
        scene.run_for_s(200);
        let health = scene.recorder.current().state.unwrap().health;
        assert_eq!(scene.counts().0, lost, "{case}");
        assert_eq!(health.engines_silent_from_s.is_some(), lost > 0, "{case}");
        assert!(!health.is_exact(CallFailure::LostLicense), "{case}");

        scene.node.expect_granted(99, &[("cpa", 1)]);
        scene.run_for_s(3);
        assert_eq!(scene.recorder.current().state.unwrap().health.engines_silent_from_s, None);
    }
}

#[test]
fn callers_of_an_unknown_feature_count_from_the_fourth_on() {
    let mut scene = Scene::new(json!({}));
    for (request, counted) in [(1, 0), (2, 0), (3, 0), (4, 4), (5, 5)] {
        scene.node.checkout(request, &[("cap", 1)]);
        scene.run_for_s(5);
        assert_eq!(scene.counts().0, counted);
        let history = scene.recorder.current().record.used;
        assert!(counted > 0 || history.keys().all(|feature| feature.as_str() == "cpa"));
        assert_eq!(scene.node.grantor.recent_calls().len() as u64, request);
    }
}

#[test]
fn a_feature_that_the_cluster_once_had_is_no_typo() {
    let mut scene = Scene::new(json!({}));
    for serial in [2, 3] {
        let sets = vec![production_set("other", &[("asr", serial)])];
        scene.node.replica.ledger.apply(&install(serial, sets));
    }
    scene.node.deliver_catalog();
    scene.node.checkout(1, &[("cpa", 1)]);
    scene.run_for_s(5);
    assert_eq!(scene.counts().0, 1);
}
