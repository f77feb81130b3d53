//! The load of the benchmark `many_tenants`, at five real nodes: each tenant has a cap of
//! 5, and callers for 4 calls at a time, who arrive at any node and don't wait.

use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use leasehold_client::Client;
use leasehold_cluster_tests::{Cluster, ClusterSettings, EngineGroup, assert_none_lost, cpu_time};
use leasehold_local_cluster::rng::SeededRng;
use tokio::task::JoinSet;

use super::{ASR, check_out};

const TENANTS: u32 = 1_000;
const NODES: u64 = 5;
const CAP: u64 = 5;
const OFFERED_ERLANGS: u32 = 4;
const MEAN_CALL: Duration = Duration::from_secs(30);
/// They arrive in two and a half minutes.
const CALLERS: usize = 20_000;

#[derive(Default)]
struct TenantUse {
    running: u64,
    peak: u64,
    /// When the tenant last fell below its cap.
    full_until: Option<Instant>,
    denied: usize,
    /// The errors of callers whose tenant was below its cap from the request to the answer.
    denied_below_cap: Vec<String>,
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes three minutes: make slow T=tenants"]
async fn a_thousand_small_caps_deny_fewer_than_one_in_a_thousand_callers_below_the_cap() {
    let mut cluster = Cluster::start(ClusterSettings::standard(), NODES, &[(ASR, 100_000)]).await;
    let rules = format!(r#"{{ clients = ["engine"], cap = {{ "asr.*" = {CAP} }} }}"#);
    let lines: Vec<_> = (0..TENANTS).map(|index| format!("tenants.t{index} = {rules}")).collect();
    cluster.apply_policy(1, &lines.join("\n")).await;
    let engines = EngineGroup::new();
    let clients: Vec<_> =
        (1..=NODES).map(|node| engines.client(&cluster.engine_config(&[node], ""))).collect();
    let tenants: Vec<Arc<Mutex<TenantUse>>> = (0..TENANTS).map(|_| Arc::default()).collect();
    let mut rng = SeededRng::new(1);
    let mut calls = JoinSet::new();
    let mut arrival = tokio::time::Instant::now();
    for _ in 0..CALLERS {
        arrival += rng.exponential(MEAN_CALL / OFFERED_ERLANGS / TENANTS);
        tokio::time::sleep_until(arrival).await;
        let index = usize::try_from(rng.below(TENANTS.into())).unwrap();
        let client = clients[usize::try_from(rng.below(NODES)).unwrap()].clone();
        calls.spawn(call(client, index, Arc::clone(&tenants[index]), rng.exponential(MEAN_CALL)));
    }
    calls.shutdown().await;

    let tenants: Vec<_> = tenants.iter().map(|tenant| tenant.lock().unwrap()).collect();
    let denied: usize = tenants.iter().map(|tenant| tenant.denied).sum();
    let below_cap: Vec<_> = tenants.iter().flat_map(|tenant| &tenant.denied_below_cap).collect();
    let cpu: Vec<_> = (1..=NODES).map(|node| cpu_time(cluster.process(node).id())).collect();
    println!("{denied} of {CALLERS} denied, {} below the cap; CPU: {cpu:?}", below_cap.len());
    assert_eq!(tenants.iter().map(|tenant| tenant.peak).max(), Some(CAP));
    assert_none_lost(engines.use_log());
    assert!(below_cap.len() < CALLERS / 1_000, "{:#?}", &below_cap[..10]);
}

async fn call(client: Client, index: usize, tenant: Arc<Mutex<TenantUse>>, duration: Duration) {
    let arrived_at = Instant::now();
    match check_out(&client, &format!("t{index}"), 1).await {
        Ok(_license) => {
            tenant.lock().unwrap().begin_call();
            tokio::time::sleep(duration).await;
            tenant.lock().unwrap().end_call();
        }
        Err(error) => {
            let mut tenant = tenant.lock().unwrap();
            tenant.denied += 1;
            if tenant.running < CAP && tenant.full_until < Some(arrived_at) {
                tenant.denied_below_cap.push(error.to_string());
            }
        }
    }
}

impl TenantUse {
    fn begin_call(&mut self) {
        self.running += 1;
        self.peak = self.peak.max(self.running);
    }

    fn end_call(&mut self) {
        if self.running == CAP {
            self.full_until = Some(Instant::now());
        }
        self.running -= 1;
    }
}
