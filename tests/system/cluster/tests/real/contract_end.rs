//! On the day after a contract's last day, a renewal takes over at midnight, and a set without one lasts until noon.

use std::fs;
use std::time::Duration;

use leasehold_client::{CheckoutError, DenialCause};
use leasehold_clock::Clock;
use leasehold_cluster_tests::{Cluster, ClusterSettings, EngineGroup, wait_until};
use leasehold_local_cluster::vendor::production_set;
use leasehold_types::entitlement::{Date, LicenseSet};

use crate::wrong_clock::{faketime_launcher, set_clock_offset};

const TIMEOUT: Duration = Duration::from_secs(40);

#[tokio::test(flavor = "multi_thread")]
async fn a_term_without_a_successor_lasts_until_noon_and_terms_never_overlap() {
    let last_day = Date::from_unix_ms(Clock::Steady.wall_ms()).unwrap().add_days(2).unwrap();
    let next_day = last_day.add_days(1).unwrap();
    let set = |name: &str, line| production_set(name, None, [line]).unwrap();
    let ending = |set| LicenseSet { contract_end: last_day, maintenance_until: last_day, ..set };
    let sets = vec![
        ending(set("lapsing", ("tts", 5))),
        ending(set("main", ("asr", 2))),
        LicenseSet { starts: next_day, ..set(&format!("main-{next_day}"), ("asr", 3)) },
    ];
    let settings = ClusterSettings { certificate_years: 1, ..ClusterSettings::quick() };
    let mut cluster = Cluster::prepare(settings);
    let offset_file = cluster.path("date");
    fs::write(&offset_file, "+0").unwrap();
    cluster.set_launcher(1, faketime_launcher(offset_file.to_str().unwrap()));
    cluster.form_with_sets(1, sets).await;
    let engine = EngineGroup::new().client(&cluster.engine_config(&[1], ""));
    let travel_to_hour = |hour: i64| {
        let ahead_ms = next_day.start_ms().cast_signed() - Clock::Steady.wall_ms();
        set_clock_offset(&offset_file, &format!("+{}", ahead_ms / 1_000 + hour * 3_600));
    };

    travel_to_hour(11);
    let _renewed =
        wait_until("the new term", TIMEOUT, async || engine.checkout(&[("asr", 3)]).await.ok())
            .await;
    assert!(engine.checkout(&[("asr", 1)]).await.is_err(), "the old term adds no unit");
    let running = engine.checkout(&[("tts", 1)]).await.unwrap();

    travel_to_hour(12);
    wait_until("the end", TIMEOUT, async || {
        let Err(CheckoutError::Denied(denial)) = engine.checkout(&[("tts", 1)]).await else {
            return None;
        };
        (denial.cause() == DenialCause::ContractEnded).then_some(())
    })
    .await;
    assert!(running.is_valid());
}
