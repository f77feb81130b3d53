//! A greedy dialer beside a phone menu with a reservation, while one of three sites fails.
//!
//! The dialer always wants 24 units of each of two features. Only its cap keeps it from those of
//! `TTS`, of which there are plenty. Only the menu's reservation keeps it from the last units of
//! `ASR`. The menu needs every reserved unit, and keeps giving some of them back.

use std::ops::Range;
use std::time::Duration;

use leasehold_client::{ClientConfig, PolicyRule};
use leasehold_clock::Clock;
use leasehold_cluster_tests::{
    CallPattern, Cluster, ClusterSettings, EngineGroup, NetworkMode, assert_none_lost,
    assert_not_over_issued_together, run_admin, sleep_for, wait_for_running_calls,
    wait_for_started_calls, wait_until,
};
use leasehold_local_cluster::ca::client_security;
use leasehold_local_cluster::vendor::{backup_set, production_set};
use leasehold_types::entitlement::LicenseSet;

use super::{ASR, TIMEOUT, denying_rule};
use crate::node_ids::{next_node, other_nodes};

const TTS: &str = "tts.emma";
const TTS_CAP: u64 = 10;
const ASR_CAP: u64 = 16;
const RESERVED: u64 = 9;
const SHARED: u64 = 12;
const PRODUCTION: [(&str, u64); 2] = [(ASR, SHARED + RESERVED), (TTS, 100)];
/// Backup sets have no reserved units, so there the dialer's cap protects the menu.
const BACKUP: [(&str, u64); 2] = [(ASR, ASR_CAP + RESERVED), (TTS, 100)];
/// The certificate of the menu's engines, which name no tenant.
const MENU_CLIENT: &str = "canary-engine";
/// One call that lasts through the whole test.
const LONG_CALL: CallPattern = CallPattern {
    features: &[(ASR, 1)],
    concurrent_calls: 1,
    duration_range_ms: (3_600_000, 3_600_000),
    wait_ms: 3_000,
};
const MENU_CALLS: CallPattern =
    CallPattern { concurrent_calls: 2, duration_range_ms: (1_000, 2_000), ..LONG_CALL };
/// They last much longer than a unit travels between nodes, so the dialer is often at its limits.
const DIALER_CALLS: CallPattern =
    CallPattern { concurrent_calls: 7, duration_range_ms: (2_000, 6_000), ..LONG_CALL };

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum SiteFault {
    FollowerDies,
    LeaderDies,
    /// The site's node reaches no other node, and its calls move away.
    CutOff,
    /// The site has the licenses and the engines, and continues alone.
    CutOffWithAutonomy,
    /// Such a site dies, so its licenses and permits stay locked. Calls move to a backup set.
    DiesWithBackupSet,
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cap_and_a_reservation_hold_when_a_node_dies() {
    run(ClusterSettings::quick(), SiteFault::FollowerDies).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes a minute: make slow T=tenants"]
async fn a_cap_and_a_reservation_hold_when_the_leader_dies() {
    run(ClusterSettings::standard(), SiteFault::LeaderDies).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes a minute: make slow T=tenants"]
async fn a_cap_and_a_reservation_hold_when_a_site_is_cut_off() {
    run(ClusterSettings::standard(), SiteFault::CutOff).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes a minute: make slow T=tenants"]
async fn a_cap_and_a_reservation_hold_at_a_site_that_continues_alone() {
    run(ClusterSettings::standard(), SiteFault::CutOffWithAutonomy).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes three minutes: make slow T=tenants"]
async fn both_tenants_continue_on_a_backup_set() {
    run(ClusterSettings::standard(), SiteFault::DiesWithBackupSet).await;
}

async fn run(settings: ClusterSettings, fault: SiteFault) {
    let mut scene = TwoTenants::start(settings, fault).await;
    let before = scene.assert_both_are_served("before the fault").await;
    assert_eq!(peak(&scene.dialer, ASR, &(0..before.end)), SHARED);
    let broken_ms = Clock::Steady.now();
    scene.break_site();
    // By then, each call of the site has moved or ended, and its frozen units are free.
    let timings = settings.timings;
    let failover_ms =
        timings.end_lease_after_ms() + timings.unfreeze_after_ms() + 2 * timings.election_max_ms;
    sleep_for(Duration::from_millis(failover_ms)).await;
    let failover = broken_ms..Clock::Steady.now();
    scene.print("during the failover", &failover);
    // The menu has six callers at a time, so a further one got a unit that another had given back.
    let menu_calls = scene.menu.use_log().summary();
    assert!(menu_calls.count_started_between(failover.start, failover.end) > 6);
    scene.assert_both_are_served("without the site").await;
    scene.repair_site().await;
    scene.assert_both_are_served("after the repair").await;

    let TwoTenants { dialer, menu, .. } = &mut scene;
    tokio::join!(dialer.stop(), menu.stop());
    let use_logs = [&**dialer.use_log(), &**menu.use_log()];
    use_logs.into_iter().for_each(assert_none_lost);
    let has_backup = fault == SiteFault::DiesWithBackupSet;
    assert!(has_backup || peak(dialer, ASR, &(failover.end..u64::MAX)) <= SHARED);
    let backup_units = if has_backup { BACKUP[0].1 } else { 0 };
    assert_not_over_issued_together(
        &use_logs,
        &[(ASR, SHARED + RESERVED + backup_units), PRODUCTION[1]],
    );
    // With a backup set, the three long calls of the failed site don't count until they have moved.
    let uncounted = if has_backup { 3 } else { 0 };
    for (span, excess) in
        [(0..failover.start, 0), (failover.end..u64::MAX, 0), (failover, uncounted)]
    {
        assert!(peak(dialer, TTS, &span) <= TTS_CAP + excess, "above the cap in {span:?}");
        assert!(peak(dialer, ASR, &span) <= ASR_CAP + excess, "above the cap in {span:?}");
    }
    let mut errors = dialer.errors().into_iter();
    assert!(errors.any(|(_, error)| denying_rule(&error) == Some(PolicyRule::CapReached)));
}

struct TwoTenants {
    cluster: Cluster,
    fault: SiteFault,
    /// The only node of the site that fails.
    failing: u64,
    dialer: EngineGroup,
    menu: EngineGroup,
}

impl TwoTenants {
    async fn start(settings: ClusterSettings, fault: SiteFault) -> Self {
        let settings = ClusterSettings { network_mode: NetworkMode::Mesh, ..settings };
        let mut cluster = Cluster::start(settings, 3, &PRODUCTION).await;
        let leader = cluster.leader(1).await;
        let failing = if fault == SiteFault::LeaderDies { leader } else { next_node(leader) };
        let site = format!("site-{failing}");
        cluster.install_sets(license_sets(fault, &site)).await;
        let policy = format!(
            r#"
            [tenants.dialer]
            clients = ["engine"]
            cap = {{ "asr.*" = {ASR_CAP}, "tts.*" = {TTS_CAP} }}

            [tenants.menu]
            default_for = ["{MENU_CLIENT}"]
            reserve = {{ "{ASR}" = {RESERVED} }}
            reserve_site = "{site}"
            "#
        );
        cluster.apply_policy(failing, &policy).await;
        let dialer = EngineGroup::for_tenant("dialer");
        let mut scene = Self { cluster, fault, failing, dialer, menu: EngineGroup::new() };
        scene.start_engines().await;
        scene
    }

    /// The dialer takes all that it can, before the menu has its first caller.
    async fn start_engines(&mut self) {
        let configs = [1, 2, 3].map(|node| self.engine_config(node));
        let for_tts = |pattern| CallPattern { features: &[(TTS, 1)], ..pattern };
        for (pattern, calls) in [(LONG_CALL, 6), (DIALER_CALLS, SHARED + TTS_CAP)] {
            for config in &configs {
                self.dialer.add(1, config, pattern);
                self.dialer.add(1, config, for_tts(pattern));
            }
            wait_for_running_calls(self.dialer.use_log(), calls.try_into().unwrap(), TIMEOUT).await;
        }
        if self.fault == SiteFault::CutOffWithAutonomy {
            // The dialer competes for its cap on both sides of the partition.
            let config = self.cluster.engine_config(&other_nodes(self.failing), "");
            self.dialer.add(2, &config, for_tts(DIALER_CALLS));
        }
        for config in configs {
            let security = client_security(&self.cluster.path("certs"), MENU_CLIENT);
            let config = ClientConfig { security, ..config };
            self.menu.add(1, &config, LONG_CALL);
            self.menu.add(1, &config, MENU_CALLS);
        }
    }

    /// Engines are at the site of `node`, unless the licenses have a home.
    fn engine_config(&mut self, node: u64) -> ClientConfig {
        let (nodes, home) = match self.fault {
            SiteFault::FollowerDies | SiteFault::LeaderDies | SiteFault::CutOff => {
                (vec![1, 2, 3], node)
            }
            SiteFault::CutOffWithAutonomy => (vec![self.failing], self.failing),
            SiteFault::DiesWithBackupSet => (vec![1, 2, 3], self.failing),
        };
        self.cluster.engine_config(&nodes, &format!("site-{home}"))
    }

    fn break_site(&mut self) {
        match self.fault {
            SiteFault::FollowerDies | SiteFault::LeaderDies | SiteFault::DiesWithBackupSet => {
                self.cluster.kill_9(self.failing)
            }
            SiteFault::CutOff | SiteFault::CutOffWithAutonomy => {
                for peer in other_nodes(self.failing) {
                    self.cluster.cut_both_ways(self.failing, peer);
                }
            }
        }
    }

    async fn repair_site(&mut self) {
        let repaired_ms = Clock::Steady.now();
        self.cluster.heal();
        if !self.cluster.is_running(self.failing) {
            self.cluster.start_node(self.failing);
        }
        self.cluster.wait_until_ready(self.failing).await;
        if self.fault == SiteFault::DiesWithBackupSet {
            wait_until("the backup set grants nothing new", 2 * TIMEOUT, async || {
                let status =
                    run_admin(&mut self.cluster, self.failing, &["failover", "status"]).await;
                (!status.contains("spare  active")).then_some(())
            })
            .await;
        }
        self.print("during the repair", &(repaired_ms..Clock::Steady.now()));
    }

    /// The menu gets its whole reservation and no denial, and the dialer its whole cap. Returns the
    /// time in which that was so.
    async fn assert_both_are_served(&self, phase: &str) -> Range<u64> {
        let from_ms = Clock::Steady.now();
        let menu_log = self.menu.use_log();
        wait_for_started_calls(menu_log, menu_log.calls_started() + 12, TIMEOUT).await;
        for (engines, feature, units) in [(&self.menu, ASR, RESERVED), (&self.dialer, TTS, TTS_CAP)]
        {
            wait_until(
                &format!("a tenant has {units} of {feature} {phase}"),
                TIMEOUT,
                async || (peak(engines, feature, &(from_ms..u64::MAX)) >= units).then_some(()),
            )
            .await;
        }
        let span = from_ms..Clock::Steady.now();
        // The last callers may still be waiting for their denial.
        sleep_for(Duration::from_millis(MENU_CALLS.wait_ms)).await;
        self.print(phase, &span);
        assert_eq!(refused_callers(&self.menu, &span), 0, "{phase}: {:?}", self.menu.errors());
        span
    }

    fn print(&self, phase: &str, span: &Range<u64>) {
        println!(
            "{:?}, {phase} ({} ms): the menu began {} calls and was refused {}; the dialer had at \
             most {} of {TTS} and {} of {ASR}",
            self.fault,
            span.end - span.start,
            self.menu.use_log().summary().count_started_between(span.start, span.end),
            refused_callers(&self.menu, span),
            peak(&self.dialer, TTS, span),
            peak(&self.dialer, ASR, span),
        );
        let errors = self.menu.errors();
        if let Some((at_ms, error)) = errors.iter().rfind(|(at_ms, _)| span.contains(at_ms)) {
            println!("  its last refusal, after {} ms: {error}", at_ms - span.start);
        }
    }
}

fn license_sets(fault: SiteFault, site: &str) -> Vec<LicenseSet> {
    let homed = LicenseSet {
        autonomy_s: Some(900),
        ..production_set("homed", Some(site), PRODUCTION).unwrap()
    };
    match fault {
        SiteFault::FollowerDies | SiteFault::LeaderDies | SiteFault::CutOff => {
            vec![production_set("production", None, PRODUCTION).unwrap()]
        }
        SiteFault::CutOffWithAutonomy => {
            vec![homed, production_set("production", None, [PRODUCTION[1]]).unwrap()]
        }
        SiteFault::DiesWithBackupSet => vec![homed, backup_set("spare", &[site], BACKUP).unwrap()],
    }
}

/// The most units that the engines could use at once in this time.
fn peak(engines: &EngineGroup, feature: &str, span: &Range<u64>) -> u64 {
    let mut summary = engines.use_log().summary();
    summary.intervals.retain(|used| used.from_ms < span.end && used.until_ms > span.start);
    summary.peak_in_use(feature)
}

/// The callers who arrived in this time, and got no license.
fn refused_callers(engines: &EngineGroup, span: &Range<u64>) -> usize {
    let refused = engines.use_log().refused_callers();
    refused.iter().filter(|caller| span.contains(&caller.from_ms)).count()
}
