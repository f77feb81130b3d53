//! A node with engines that make calls. It measures how a client that misbehaves affects these
//! calls.

use std::process::{Child, Command};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use leasehold_cluster_tests::{
    CallPattern, Cluster, ClusterSettings, EngineGroup, assert_no_loss_or_over_issue, cpu_time,
    http_get, parse_metric, sleep_for, wait_for_running_calls,
};
use leasehold_local_cluster::ca::{CertificateSubject, DevelopmentCa, ValidityPeriod};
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
/// How long the misbehavior lasts: longer than the lifetime of a checkout without renewals.
const ATTACK_S: u64 = 10;
/// How long the waits of new calls are measured without misbehavior, for comparison.
const BASELINE_DURATION: Duration = Duration::from_secs(2);
/// How long the node may take to recover afterwards.
const RECOVERY_TIME: Duration = Duration::from_secs(2);
/// A wait that no caller notices. This is the limit if the test has the machine for itself.
const UNNOTICEABLE_WAIT: Duration = Duration::from_millis(100);

pub(crate) struct AttackFixture {
    cluster: Cluster,
    /// Another authority that the node trusts.
    extra_ca: DevelopmentCa,
    engines: EngineGroup,
    _serial_guard: MutexGuard<'static, ()>,
}

/// Each test holds this lock, because it measures times that other tests would change.
pub(crate) static SERIAL_LOCK: Mutex<()> = Mutex::const_new(());

/// A running `leasehold-attack`. Dropping this ends the process.
pub(crate) struct AttackProcess(Child);

impl AttackProcess {
    pub(crate) fn spawn(arguments: &[&str]) -> Self {
        let mut command = Command::new(env!("CARGO_BIN_EXE_leasehold-attack"));
        Self(command.args(arguments).spawn().expect("the program can be run"))
    }

    pub(crate) fn is_running(&mut self) -> bool {
        self.0.try_wait().expect("a child").is_none()
    }
}

impl Drop for AttackProcess {
    fn drop(&mut self) {
        // An error means that the process has ended by itself.
        let _ = self.0.kill();
        let _ = self.0.wait();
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

    async fn start(shape: ClusterSettings) -> Self {
        let isolated = SERIAL_LOCK.lock().await;
        let mut cluster = Cluster::prepare(shape);
        let authority =
            DevelopmentCa::create("Of thieves", ValidityPeriod::days(1)).expect("an authority");
        cluster.trust_ca(&authority);
        cluster.form(1, &ENTITLED).await;
        let config = cluster.engine_config(&[1], "");
        let mut engines = EngineGroup::new();
        engines.add(2, &config, LONG_CALLS);
        engines.add(1, &config, SHORT_CALLS);
        wait_for_running_calls(engines.use_log(), 100, Duration::from_secs(20)).await;
        Self { cluster, extra_ca: authority, engines, _serial_guard: isolated }
    }

    /// The files of a certificate that belongs to another engine than those of the test.
    pub(crate) fn issue_stolen_certificate(&mut self) -> [String; 2] {
        let (identity, validity) = (Identity::new(Role::Engine, "stolen"), ValidityPeriod::days(1));
        let issued = self.extra_ca.issue(&CertificateSubject { identity, hosts: vec![], validity });
        let files = issued.expect("a certificate").write(&self.cluster.path("certs"), "stolen");
        let files = files.expect("files");
        [files.certificate, files.key].map(|file| file.display().to_string())
    }

    /// Runs `leasehold-attack` with these arguments for a while, and checks the effects:
    ///
    /// * No running call is lost.
    /// * The node's lease always has half of its time left.
    /// * New calls wait at most three times as long as beside other work on all processors.
    /// * The node takes at most `memory_max_mib` more memory.
    /// * The node had at least `connections_least` connections at the same time.
    #[expect(clippy::print_stdout, reason = "what is measured stands in docs/testing")]
    pub(crate) async fn assert_withstands(
        mut self,
        attack: &str,
        connections_least: f64,
        memory_max_mib: u64,
        arguments: &[&str],
    ) {
        let (control, processor_share) = self.measure_baseline().await;
        // An attack keeps the node busy, so waits grow as other programs take processor time.
        let unfelt = UNNOTICEABLE_WAIT.div_f64(processor_share);
        let process = self.cluster.process(1).id();
        let before = memory_mib(process);
        let ports = self.cluster.layout(1).ports;
        let [engines, admin, peers] =
            [ports.engines, ports.admin, ports.peers].map(|address| address.to_string());
        let ca = self.cluster.path("certs").join("ca.pem").display().to_string();
        let known = ["--node", &engines, "--ca", &ca, "--guarded", &admin, "--guarded", &peers];
        let lasts = std::env::var("LEASEHOLD_ATTACK_SECONDS");
        let lasts = Duration::from_secs(lasts.map_or(ATTACK_S, |it| it.parse().expect("seconds")));
        let limit = format!("--seconds={}", lasts.as_secs() + 60);
        let (cpu_before, items_before) = (cpu_time(process), self.items_served().await);
        let mut running = AttackProcess::spawn(&[arguments, &known, &[&limit]].concat());
        let began = Instant::now();
        let (mut memory, mut lease_left_s, mut connections) = (before, f64::MAX, 0.0_f64);
        while began.elapsed() < lasts {
            sleep_for(Duration::from_millis(100)).await;
            memory = memory.max(memory_mib(process));
            // Monitoring must work during the load, too.
            let (_, page) = http_get(ports.http, "/metrics").await.expect("the node answers");
            let value =
                |series: &str| parse_metric::<f64>(&page, series).expect("it is on the page");
            lease_left_s = lease_left_s.min(value("leasehold_lease_left_seconds"));
            let open = ["engines", "admin", "peers"].map(|listener| {
                value(&format!("leasehold_connections_open{{listener=\"{listener}\"}}"))
            });
            connections = connections.max(open.iter().sum());
        }
        let worked = cpu_time(process) - cpu_before;
        let items = self.items_served().await - items_before;
        let (calls, felt) = self.take_call_stats();
        assert!(running.is_running(), "leasehold-attack has ended by itself");
        drop(running);
        sleep_for(RECOVERY_TIME).await;
        self.take_call_stats();
        sleep_for(BASELINE_DURATION).await;
        let (_, after) = self.take_call_stats();
        let memory = memory - before;
        println!(
            "attack: {attack}: {} s, {connections} connections, {calls} calls, 99 of 100 within {felt:?} (beside other work {control:?}, 2 s \
             later {after:?}), lease {lease_left_s:.1} s at least, {memory} MiB, {worked:?} of CPU, {items} checkouts and check-ins",
            lasts.as_secs()
        );
        self.engines.stop().await;
        assert_no_loss_or_over_issue(self.engines.use_log(), &ENTITLED);
        let lease_s = ClusterSettings::quick().timings.lease_ms as f64 / 1_000.0;
        assert!(lease_left_s > lease_s / 2.0, "the lease had only {lease_left_s} s left");
        let limit = (3 * control).max(unfelt);
        assert!(felt < limit, "new calls: {felt:?}, limit {limit:?}, before {control:?}");
        let limit = control.max(unfelt);
        assert!(after < limit, "new calls: {after:?} afterwards, limit {limit:?}");
        assert!(memory < memory_max_mib, "the memory grew by {memory} MiB");
        assert!(connections >= connections_least, "only {connections} connections at once");
    }

    /// The number of checkouts and check-ins that the node has served, for all clients.
    async fn items_served(&mut self) -> u64 {
        let http = self.cluster.layout(1).ports.http;
        let (_, page) = http_get(http, "/metrics").await.expect("the node answers");
        let counted = ["leasehold_checkouts_granted_total", "leasehold_checkouts_returned_total"];
        counted.iter().filter_map(|series| parse_metric::<u64>(&page, series)).sum()
    }

    /// The waits of new calls while busy threads of this test use all processors. Also returns
    /// the share of these processors that test and node get: 0.5 if another program has one of two.
    async fn measure_baseline(&mut self) -> (Duration, f64) {
        let processes = [std::process::id(), self.cluster.process(1).id()];
        let used = || processes.into_iter().map(cpu_time).sum::<Duration>();
        let (began, used_before) = (Instant::now(), used());
        let is_over = Arc::new(AtomicBool::new(false));
        let processors = std::thread::available_parallelism().map_or(1, usize::from);
        let work = || {
            let is_over = Arc::clone(&is_over);
            std::thread::spawn(move || while !is_over.load(Ordering::Relaxed) {})
        };
        let work: Vec<_> = std::iter::repeat_with(work).take(processors).collect();
        self.take_call_stats();
        sleep_for(BASELINE_DURATION).await;
        let (_, waited) = self.take_call_stats();
        let share = (used() - used_before).div_duration_f64(began.elapsed()) / processors as f64;
        is_over.store(true, Ordering::Relaxed);
        for thread in work {
            thread.join().expect("it does nothing");
        }
        (waited, share.min(1.0))
    }

    /// The number of new calls since the last use of this function, and the 99th percentile of
    /// their waits.
    fn take_call_stats(&self) -> (usize, Duration) {
        let waits = self.engines.waits().take_sorted();
        (waits.len(), *waits.get(waits.len() * 99 / 100).expect("calls are made"))
    }
}

/// The resident memory of a process.
pub(crate) fn memory_mib(process: u32) -> u64 {
    let status = std::fs::read_to_string(format!("/proc/{process}/status"));
    let status = status.expect("it runs");
    let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:"));
    let kib = line.and_then(|line| line.trim().strip_suffix(" kB")?.parse::<u64>().ok());
    kib.expect("a size") / 1_024
}
