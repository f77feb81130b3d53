//! The fixture of the overload tests: one node, and well-behaved engines (SDK clients) whose calls
//! each hold a license.
//!
//! [`AttackFixture::assert_withstands`] measures a baseline, runs the misbehaving client
//! `leasehold-attack` against the node, and checks the effect on the engines' calls, on the node's
//! lease and on its memory.

use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use leasehold_cluster_tests::{
    CallPattern, ChildGuard, Cluster, ClusterSettings, EngineGroup, assert_no_loss_or_over_issue,
    cpu_time, http_get, leasehold_program, memory_mib, parse_metric, sleep_for,
    wait_for_running_calls,
};
use leasehold_local_cluster::ca::{CertificateAuthority, CertificateSubject, ValidityPeriod};
use leasehold_transport::{Identity, Role};
use tokio::sync::{Mutex, MutexGuard};

/// The engines use the first two features. The client that misbehaves asks for `cpa`.
const ENTITLED: [(&str, u64); 3] = [("asr.tier1", 100), ("tts.chris", 20), ("cpa", 100_000)];
/// Calls that run during the whole test.
const LONG_CALLS: CallPattern = CallPattern {
    features: &[("asr.tier1", 1)],
    concurrent_calls: 50,
    duration_range_ms: (900_000, 900_000),
    wait_ms: 0,
};
/// Short calls, so that the engines make about a hundred new ones a second.
const SHORT_CALLS: CallPattern = CallPattern {
    features: &[("tts.chris", 1)],
    concurrent_calls: 4,
    duration_range_ms: (20, 60),
    wait_ms: 0,
};
/// The default duration of an attack, in seconds. It is longer than the checkout TTL, so running
/// calls need renewals.
const ATTACK_S: u64 = 10;
/// How long the waits of new calls are measured before and after the attack, for comparison.
const BASELINE_DURATION: Duration = Duration::from_secs(2);
/// How long the node may take to recover afterwards.
const RECOVERY_TIME: Duration = Duration::from_secs(2);
/// A wait that no caller notices. This is the limit if the test has the machine for itself.
const UNNOTICEABLE_WAIT: Duration = Duration::from_millis(100);
/// How many times slower than the release build a development build may be.
const DEVELOPMENT_SLOWDOWN: u32 = 3;

pub(crate) struct AttackFixture {
    cluster: Cluster,
    /// A second CA that the node trusts, with which tests can issue certificates.
    extra_ca: CertificateAuthority,
    engines: EngineGroup,
    _serial_guard: MutexGuard<'static, ()>,
}

/// The extreme values that a node has shown during an attack.
struct NodeExtremes {
    peak_memory_mib: u64,
    min_lease_left_s: f64,
    peak_connections: f64,
}

/// Each test holds this lock, because it measures times that other tests would change.
pub(crate) static SERIAL_LOCK: Mutex<()> = Mutex::const_new(());

/// A running `leasehold-attack`. Dropping this ends the process.
pub(crate) struct AttackProcess(ChildGuard);

impl AttackProcess {
    pub(crate) fn spawn(arguments: &[&str]) -> Self {
        let mut command = Command::new(env!("CARGO_BIN_EXE_leasehold-attack"));
        Self(ChildGuard(command.args(arguments).spawn().expect("the program can be run")))
    }

    pub(crate) fn is_running(&mut self) -> bool {
        self.0.0.try_wait().expect("a child").is_none()
    }
}

impl AttackFixture {
    /// A node whose engines connect without certificates.
    pub(crate) async fn start_plain() -> Self {
        Self::start(ClusterSettings { has_plain_engines: true, ..ClusterSettings::quick() }).await
    }

    /// A node whose engines need certificates.
    pub(crate) async fn start_with_certificates() -> Self {
        Self::start(ClusterSettings::quick()).await
    }

    async fn start(settings: ClusterSettings) -> Self {
        let serial_guard = SERIAL_LOCK.lock().await;
        let mut cluster = Cluster::prepare(settings);
        let extra_ca = CertificateAuthority::create("Of thieves", ValidityPeriod::days(1))
            .expect("an authority");
        cluster.trust_ca(&extra_ca);
        cluster.form(1, &ENTITLED).await;
        let config = cluster.engine_config(&[1], "");
        let mut engines = EngineGroup::new();
        engines.add(2, &config, LONG_CALLS);
        engines.add(1, &config, SHORT_CALLS);
        wait_for_running_calls(engines.use_log(), 100, Duration::from_secs(20)).await;
        Self { cluster, extra_ca, engines, _serial_guard: serial_guard }
    }

    /// Issues a valid certificate for an engine that is not one of the measured engines. Returns
    /// the paths of the certificate and its key.
    pub(crate) fn issue_stolen_certificate(&mut self) -> [String; 2] {
        let identity = Identity::new(Role::Engine, "stolen");
        let validity = ValidityPeriod::days(1);
        let issued = self.extra_ca.issue(&CertificateSubject { identity, hosts: vec![], validity });
        let files = issued.expect("a certificate").write(&self.cluster.path("certs"), "stolen");
        let files = files.expect("files");
        [files.certificate, files.key].map(|file| file.display().to_string())
    }

    /// Runs `leasehold-attack` with these arguments for a while, and checks the effects:
    ///
    /// * No running call is lost.
    /// * The node's lease always has half of its time left.
    /// * New calls wait at most three times as long as when other work keeps all processors busy.
    /// * The node takes at most `max_memory_growth_mib` more memory.
    /// * The node had at least `min_connections` connections at the same time.
    pub(crate) async fn assert_withstands(
        mut self,
        attack_name: &str,
        min_connections: f64,
        max_memory_growth_mib: u64,
        arguments: &[&str],
    ) {
        let (baseline_p99, processor_share) = self.measure_baseline().await;
        // An attack keeps the node busy, so waits grow as other programs take processor time.
        let unnoticeable_wait = UNNOTICEABLE_WAIT.div_f64(processor_share) * slowdown_of_build();
        let pid = self.cluster.process(1).id();
        let memory_before = memory_mib(pid);
        let duration = attack_duration();
        let cpu_before = cpu_time(pid);
        let items_before = self.items_served().await;

        let mut attack_process = self.spawn_attack(arguments, duration);
        let NodeExtremes { peak_memory_mib, min_lease_left_s, peak_connections } =
            self.sample_node(pid, memory_before, duration).await;
        let cpu_used = cpu_time(pid) - cpu_before;
        let items = self.items_served().await - items_before;
        let (calls, attack_p99) = self.take_call_stats();
        assert!(attack_process.is_running(), "leasehold-attack has ended by itself");
        drop(attack_process);

        sleep_for(RECOVERY_TIME).await;
        // Discards the calls that were made during the recovery.
        self.take_call_stats();
        sleep_for(BASELINE_DURATION).await;
        let (_, recovered_p99) = self.take_call_stats();
        let memory_growth_mib = peak_memory_mib - memory_before;
        println!(
            "attack: {attack_name}: {} s, {peak_connections} connections, {calls} calls, 99 of 100 within {attack_p99:?} (beside other work {baseline_p99:?}, 2 s \
             later {recovered_p99:?}), lease {min_lease_left_s:.1} s at least, {memory_growth_mib} MiB, {cpu_used:?} of CPU, {items} checkouts and check-ins",
            duration.as_secs()
        );

        self.engines.stop().await;
        assert_no_loss_or_over_issue(self.engines.use_log(), &ENTITLED);
        let lease_s = ClusterSettings::quick().timings.lease_ms as f64 / 1_000.0;
        assert!(min_lease_left_s > lease_s / 2.0, "the lease had only {min_lease_left_s} s left");
        let limit = (3 * baseline_p99).max(unnoticeable_wait);
        assert!(
            attack_p99 < limit,
            "new calls: {attack_p99:?}, limit {limit:?}, before {baseline_p99:?}"
        );
        let limit = baseline_p99.max(unnoticeable_wait);
        assert!(recovered_p99 < limit, "new calls: {recovered_p99:?} afterwards, limit {limit:?}");
        assert!(
            memory_growth_mib < max_memory_growth_mib,
            "the memory grew by {memory_growth_mib} MiB"
        );
        assert!(peak_connections >= min_connections, "only {peak_connections} connections at once");
    }

    /// Starts `leasehold-attack` against the node. The process outlasts `duration` by a minute, so
    /// that it is the test that ends it.
    fn spawn_attack(&mut self, arguments: &[&str], duration: Duration) -> AttackProcess {
        let ports = self.cluster.layout(1).ports;
        let [engines, admin, peers] =
            [ports.engines, ports.admin, ports.peers].map(|address| address.to_string());
        let ca = self.cluster.path("certs").join("ca.pem").display().to_string();
        let target = ["--node", &engines, "--ca", &ca, "--guarded", &admin, "--guarded", &peers];
        let time_limit = format!("--seconds={}", duration.as_secs() + 60);
        AttackProcess::spawn(&[arguments, &target, &[&time_limit]].concat())
    }

    /// Samples the node's memory and metrics every 100 ms for `duration`.
    async fn sample_node(
        &mut self,
        pid: u32,
        memory_before: u64,
        duration: Duration,
    ) -> NodeExtremes {
        let http = self.cluster.layout(1).ports.http;
        let started_at = Instant::now();
        let mut peak_memory_mib = memory_before;
        let mut min_lease_left_s = f64::MAX;
        let mut peak_connections = 0.0_f64;
        while started_at.elapsed() < duration {
            sleep_for(Duration::from_millis(100)).await;
            peak_memory_mib = peak_memory_mib.max(memory_mib(pid));
            // Monitoring must work during the load, too.
            let (_, page) = http_get(http, "/metrics").await.expect("the node answers");
            let metric =
                |series: &str| parse_metric::<f64>(&page, series).expect("it is on the page");
            min_lease_left_s = min_lease_left_s.min(metric("leasehold_lease_left_seconds"));
            let open_connections = ["engines", "admin", "peers"].map(|listener| {
                metric(&format!("leasehold_connections_open{{listener=\"{listener}\"}}"))
            });
            peak_connections = peak_connections.max(open_connections.iter().sum());
        }
        NodeExtremes { peak_memory_mib, min_lease_left_s, peak_connections }
    }

    /// The number of checkouts and check-ins that the node has served, for all clients.
    async fn items_served(&mut self) -> u64 {
        let http = self.cluster.layout(1).ports.http;
        let (_, page) = http_get(http, "/metrics").await.expect("the node answers");
        let counters = ["leasehold_checkouts_granted_total", "leasehold_checkouts_returned_total"];
        counters.iter().filter_map(|series| parse_metric::<u64>(&page, series)).sum()
    }

    /// The 99th percentile of the waits of new calls, while spinning threads of this test keep all
    /// processors busy. Also returns the share of the processors that the test and the node get:
    /// 0.5 if another program occupies one of two.
    async fn measure_baseline(&mut self) -> (Duration, f64) {
        let pids = [std::process::id(), self.cluster.process(1).id()];
        let total_cpu_time = || pids.into_iter().map(cpu_time).sum::<Duration>();
        let started_at = Instant::now();
        let cpu_before = total_cpu_time();
        let should_stop = Arc::new(AtomicBool::new(false));
        let processors = std::thread::available_parallelism().map_or(1, usize::from);
        let spawn_spinner = || {
            let should_stop = Arc::clone(&should_stop);
            std::thread::spawn(move || while !should_stop.load(Ordering::Relaxed) {})
        };
        let spinners: Vec<_> = std::iter::repeat_with(spawn_spinner).take(processors).collect();
        self.take_call_stats();
        sleep_for(BASELINE_DURATION).await;
        let (_, p99_wait) = self.take_call_stats();
        let share = (total_cpu_time() - cpu_before).div_duration_f64(started_at.elapsed())
            / processors as f64;
        should_stop.store(true, Ordering::Relaxed);
        for thread in spinners {
            thread.join().expect("it does nothing");
        }
        (p99_wait, share.min(1.0))
    }

    /// The number of new calls since the last use of this function, and the 99th percentile of
    /// their waits.
    fn take_call_stats(&self) -> (usize, Duration) {
        let waits = self.engines.take_waits();
        (waits.len(), *waits.get(waits.len() * 99 / 100).expect("calls are made"))
    }
}

/// How long an attack lasts. `LEASEHOLD_ATTACK_SECONDS` overrides the default.
fn attack_duration() -> Duration {
    let configured = std::env::var("LEASEHOLD_ATTACK_SECONDS");
    Duration::from_secs(configured.map_or(ATTACK_S, |seconds| seconds.parse().expect("seconds")))
}

fn slowdown_of_build() -> u32 {
    if leasehold_program().ends_with("debug/leasehold") { DEVELOPMENT_SLOWDOWN } else { 1 }
}
