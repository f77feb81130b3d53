//! `make slow T=soak`: the features work together for an hour, and no process grows.
//!
//! A self-formed cluster with default timings has production, backup and burst sets, and two tenants. Engines
//! verify the vendor, and reach the nodes only through HAProxy. Each round has a rush of new engines and the
//! death of one site. The other two nodes and the License Node never restart, so a leak would add up there.

use std::time::{Duration, Instant};

use leasehold_client::ClientConfig;
use leasehold_cluster_tests::{
    CallPattern, EngineGroup, RedialPolicy, assert_none_lost, assert_not_over_issued,
    assert_not_over_issued_together, http_get, leasehold_program, memory_mib, vendor_key,
    vendor_keys, wait_for_started_calls, wait_until,
};
use leasehold_local_cluster::license_node::LicenseNode;
use leasehold_local_cluster::vendor::{backup_set, production_set};
use leasehold_types::entitlement::{LicenseSet, SetKind};
use leasehold_wire::v1;
use serde_json::Value;

use super::fixture::{Deployment, MACHINES};
use crate::balancer::start_haproxy;

const RECOGNITION: &str = "asr.tier1";
/// Engines want more of it than there is, which reveals a double grant.
const SCARCE: (&str, u64) = ("cpa", 12);
const DIALER_CAP: u64 = 5;
const ENGINES: usize = 6;
/// Together, they use 90 of the 100 bought units.
const LONG_CALLS: CallPattern = CallPattern {
    features: &[(RECOGNITION, 1)],
    concurrent_calls: 5,
    duration_range_ms: (60_000, 240_000),
    wait_ms: 0,
};
const SHORT_CALLS: CallPattern =
    CallPattern { concurrent_calls: 10, duration_range_ms: (1_000, 5_000), ..LONG_CALLS };
const SCARCE_CALLS: CallPattern = CallPattern { features: &[(SCARCE.0, 1)], ..SHORT_CALLS };
const CALLS_IN_A_RUSH: usize = 1_500;
const FAILING_MACHINE: usize = 2;
/// A backup set drains until its longest call has ended.
const TIMEOUT: Duration = Duration::from_mins(10);

/// What may fluctuate without a leak: RocksDB's write buffers, connections, and threads for blocking calls.
const TOLERANCES: [(&str, u64); 3] = [("MiB of memory", 16), ("open files", 16), ("threads", 4)];
const WATCHED: [&str; 3] = ["machine 0", "machine 1", "License Node"];

/// For each of [`WATCHED`], the values that [`TOLERANCES`] names.
type Sample = [[u64; 3]; 3];

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes an hour: make slow T=soak"]
async fn the_features_work_together_and_no_process_grows() {
    let minutes = std::env::var("LEASEHOLD_MINUTES").map_or(60, |minutes| minutes.parse().unwrap());
    let mut deployment = Deployment::with_secret().await;
    let vendor = form_and_enroll(&mut deployment).await;
    let (address, _haproxy) =
        start_haproxy(&deployment.path("haproxy.cfg"), deployment.ports, "leastconn").await;
    let mut config = deployment.engine_config(0);
    config.endpoints.truncate(1);
    config.endpoints[0].address = address.to_string();

    let [mut menu, mut dialer, mut others] = ["menu", "dialer", ""]
        .map(|tenant| EngineGroup::trusting(vendor_keys()).with_tenant(tenant).with_usage());
    menu.add(ENGINES, &config, LONG_CALLS);
    menu.add(ENGINES, &config, SHORT_CALLS);
    dialer.add_engine(&config, SCARCE_CALLS, RedialPolicy::Never);
    others.add_engine(&config, SCARCE_CALLS, RedialPolicy::Never);
    let pids =
        [deployment.process(0).id(), deployment.process(1).id(), vendor.process().unwrap().id()];
    let began = Instant::now();
    let mut samples = Vec::new();
    while began.elapsed() < Duration::from_mins(minutes) {
        run_round(&mut deployment, &menu, &config).await;
        let sample = pids.map(measure);
        println!(
            "soak: after {} s, {sample:?}, {} denied",
            began.elapsed().as_secs(),
            menu.errors().len()
        );
        samples.push(sample);
    }

    for engines in [&mut menu, &mut dialer, &mut others] {
        engines.stop().await;
        assert_none_lost(engines.use_log());
    }
    assert_not_over_issued(dialer.use_log(), &[(SCARCE.0, DIALER_CAP)]);
    assert_not_over_issued_together(&[dialer.use_log(), others.use_log()], &[SCARCE]);
    assert_billed(&deployment, &vendor, menu.use_log().calls_started()).await;
    assert_level(&samples);
    assert_eq!(menu.errors(), []);
}

async fn form_and_enroll(deployment: &mut Deployment) -> LicenseNode {
    for machine in MACHINES {
        deployment.edit_config(machine, |text| {
            text.split_inclusive('\n').filter(|line| !line.contains("_ms = ")).collect()
        });
    }
    deployment.form().await;
    let mut vendor =
        LicenseNode::prepare(&leasehold_program(), deployment.path("vendor"), Some(&vendor_key()))
            .unwrap();
    let sets = [
        production_set("all", None, [(RECOGNITION, 100), SCARCE]).unwrap(),
        backup_set("spare", &[&format!("site-{FAILING_MACHINE}")], [(RECOGNITION, 40)]).unwrap(),
        LicenseSet {
            kind: SetKind::Burst,
            ..production_set("extra", None, [(RECOGNITION, 500)]).unwrap()
        },
    ];
    vendor.order_sets("first", &sets).unwrap();
    vendor.start(&[]).await.unwrap();
    let policy = format!(
        "[tenants.menu]\nclients = ['*']\nreserve = {{ '{RECOGNITION}' = 20 }}\n\
         [tenants.dialer]\nclients = ['*']\ncap = {{ cpa = {DIALER_CAP} }}\n[tenants.default]"
    );
    std::fs::write(deployment.path("policy.toml"), policy).unwrap();
    let enroll =
        format!("cloud enroll --url {} {}", vendor.url(), vendor.new_activation_code().unwrap());
    for command in [&enroll, "cloud sync", "policy apply policy.toml"] {
        operate(deployment, command).await;
    }
    let issue = "certs issue engine=engine --authority secrets/authority.secret --out engine";
    deployment.run(issue).await.assert_exit(0, "engine as engine");
    vendor
}

async fn run_round(deployment: &mut Deployment, menu: &EngineGroup, config: &ClientConfig) {
    let mut rush = menu.successor_group();
    rush.add(ENGINES, config, SHORT_CALLS);
    wait_for_started_calls(
        menu.use_log(),
        menu.use_log().calls_started() + CALLS_IN_A_RUSH,
        TIMEOUT,
    )
    .await;
    deployment.kill(FAILING_MACHINE);
    wait_for_backup_set(deployment, v1::SetState::Active).await;
    rush.stop().await;
    deployment.start(FAILING_MACHINE);
    wait_for_backup_set(deployment, v1::SetState::Standby).await;
    for command in ["cloud sync", "who", "denials", "history", "usage totals"] {
        operate(deployment, command).await;
    }
    for ports in deployment.ports {
        assert_eq!(http_get(ports.http, "/metrics").await.unwrap().0, 200);
    }
}

async fn wait_for_backup_set(deployment: &Deployment, state: v1::SetState) {
    let operator = deployment.operator(0);
    wait_until(&format!("the backup set is {state:?}"), TIMEOUT, async || {
        let pools = operator.status().await.ok()?.pools;
        pools.iter().any(|pool| pool.set == "spare" && pool.state() == state).then_some(())
    })
    .await;
}

async fn operate(deployment: &Deployment, command: &str) -> String {
    let output = deployment.run(&format!("{command} --profile production")).await;
    assert_eq!(output.code, Some(0), "{command}");
    output.stdout
}

/// Each call has reported one recognition.
async fn assert_billed(deployment: &Deployment, vendor: &LicenseNode, calls: usize) {
    let calls = u64::try_from(calls).unwrap();
    let billed = wait_until(
        &format!("the vendor knows of {calls} calls"),
        Duration::from_mins(2),
        async || {
            deployment.run("cloud sync --profile production").await;
            Some(vendor.recognitions().unwrap()[RECOGNITION]).filter(|billed| *billed >= calls)
        },
    )
    .await;
    let burst: Value = operate(deployment, "set show extra --output json").await.parse().unwrap();
    let unit_seconds = burst["set"]["burst_use"][0]["unit_seconds"].as_u64().unwrap();
    println!("soak: {calls} calls, {billed} billed, {unit_seconds} unit-seconds of the burst set");
    assert_eq!(billed, calls);
    assert!(unit_seconds > 0);
}

fn measure(pid: u32) -> [u64; 3] {
    let count = |folder: &str| {
        std::fs::read_dir(format!("/proc/{pid}/{folder}")).unwrap().count().try_into().unwrap()
    };
    [memory_mib(pid), count("fd"), count("task")]
}

/// Compares the peaks of both halves of the run. In the first one, buffers and caches fill.
fn assert_level(samples: &[Sample]) {
    let (early, late) = samples.split_at(samples.len().div_ceil(2));
    for (process, name) in WATCHED.iter().enumerate() {
        for (resource, (unit, tolerance)) in TOLERANCES.iter().enumerate() {
            let [before, after] = [early, late].map(|half| {
                half.iter()
                    .map(|sample| sample[process][resource])
                    .max()
                    .expect("two rounds or more")
            });
            println!(
                "soak: {name} has {before} {unit} in the first half, and {after} in the second"
            );
            assert!(after <= before + tolerance, "{name} grows");
        }
    }
}
