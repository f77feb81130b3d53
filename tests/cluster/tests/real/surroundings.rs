//! Something around all nodes breaks, and the leader dies under load. No call is lost, no unit is
//! granted twice, and new calls are served as quickly as without the breakdown. The nodes show it
//! until it is repaired.
//!
//! `make test` runs the first two tests, and `make chaos` all. They need root.

use std::time::Duration;

use leasehold_cluster_tests::surroundings::{
    Blockage, Breakdown, NODES, ResolverFault, ServerFault, SocketFault, Surroundings,
    is_in_own_namespaces,
};
use leasehold_cluster_tests::{Cluster, Engines, Habits, Shape, assert_clean, until_running};
use leasehold_rig::vendor::production;

#[tokio::test(flavor = "multi_thread")]
async fn failover_works_while_the_first_name_server_is_dead() {
    let name = "failover_works_while_the_first_name_server_is_dead";
    fail_over(name, Breakdown::Resolver(ResolverFault::FirstDead)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn failover_works_while_the_disk_of_the_log_is_full() {
    let name = "failover_works_while_the_disk_of_the_log_is_full";
    fail_over(name, Breakdown::Log(Blockage::Full)).await;
}

macro_rules! tests_of_make_chaos {
    ($($name:ident: $breakdown:expr,)*) => {$(
        #[tokio::test(flavor = "multi_thread")]
        #[ignore = "takes half a minute: make chaos"]
        async fn $name() {
            fail_over(stringify!($name), $breakdown).await;
        }
    )*};
}

tests_of_make_chaos! {
    failover_works_while_all_name_servers_are_dead: Breakdown::Resolver(ResolverFault::AllDead),
    failover_works_while_name_servers_know_no_name: Breakdown::Resolver(ResolverFault::NoSuchName),
    failover_works_while_name_servers_give_a_wrong_address:
        Breakdown::Resolver(ResolverFault::WrongAddress),
    failover_works_while_the_reader_of_the_log_stalls: Breakdown::Log(Blockage::Hangs),
    failover_works_while_the_disk_of_the_audit_file_is_full: Breakdown::AuditFile(Blockage::Full),
    failover_works_while_the_disk_of_the_audit_file_hangs: Breakdown::AuditFile(Blockage::Hangs),
    failover_works_while_the_audit_store_hangs: Breakdown::AuditStore,
    failover_works_while_syslog_has_no_socket: Breakdown::Syslog(SocketFault::Missing),
    failover_works_while_syslog_reads_nothing: Breakdown::Syslog(SocketFault::Unread),
    failover_works_while_journald_has_no_socket: Breakdown::Journald(SocketFault::Missing),
    failover_works_while_journald_reads_nothing: Breakdown::Journald(SocketFault::Unread),
    failover_works_while_the_service_manager_reads_nothing: Breakdown::ServiceManager,
    failover_works_while_the_disk_of_the_history_is_full: Breakdown::History(Blockage::Full),
    failover_works_while_the_disk_of_the_history_hangs: Breakdown::History(Blockage::Hangs),
    failover_works_while_the_history_is_damaged: Breakdown::HistoryDamaged,
    failover_works_while_the_disk_of_the_diagnostics_is_full:
        Breakdown::Diagnostics(Blockage::Full),
    failover_works_while_the_disk_of_the_diagnostics_hangs: Breakdown::Diagnostics(Blockage::Hangs),
    failover_works_while_certificate_files_hang: Breakdown::CertificateFiles,
    failover_works_while_the_proxy_is_dead: Breakdown::Proxy(ServerFault::Dead),
    failover_works_while_the_proxy_does_not_answer: Breakdown::Proxy(ServerFault::Slow),
    failover_works_while_the_proxy_answers_nonsense: Breakdown::Proxy(ServerFault::Nonsense),
    failover_works_while_the_vendor_is_dead: Breakdown::Vendor(ServerFault::Dead),
    failover_works_while_the_vendor_does_not_answer: Breakdown::Vendor(ServerFault::Slow),
    failover_works_while_the_vendor_answers_nonsense: Breakdown::Vendor(ServerFault::Nonsense),
    failover_works_while_scrapers_stall: Breakdown::Scrapers,
    failover_works_while_browsers_stall: Breakdown::Browsers,
    failover_works_while_open_files_are_exhausted: Breakdown::OpenFiles,
    failover_works_while_threads_are_exhausted: Breakdown::Threads,
}

/// Engines want more of the last feature than there is, so a unit that is granted twice shows.
const ENTITLED: [(&str, u64); 3] = [("asr.tier1", 100), ("cpa", 1_000), ("asr.tier4", 4)];
/// These calls run through the whole test.
const LONG: Habits =
    Habits { features: &[("asr.tier1", 1)], calls: 5, call_ms: (600_000, 600_000), wait_ms: 1_000 };
const SCARCE: Habits =
    Habits { features: &[("asr.tier4", 1)], calls: 3, call_ms: (200, 2_000), wait_ms: 500 };
const SOON: Duration = Duration::from_secs(20);

async fn fail_over(test: &str, breakdown: Breakdown) {
    if !is_in_own_namespaces(&format!("surroundings::{test}")) {
        return;
    }
    let mut cluster = Cluster::prepare(Shape { has_host_names: true, ids: 3, ..Shape::quick() });
    let sets = [production("production", None, ENTITLED).unwrap()];
    let mut surroundings = Surroundings::form(&mut cluster, &sets, &[breakdown]).await;
    let mut engines = Engines::new();
    let sites = breakdown.sites_of_engines(cluster.leader(1).await);
    for habits in [LONG, SCARCE] {
        for id in &sites {
            engines.add(1, &cluster.engine_config(&NODES, &format!("site-{id}")), habits);
        }
        until_running(engines.record(), sites.len() * LONG.calls, SOON).await;
    }
    let shown = surroundings.fail_over(&mut cluster, &engines, breakdown).await;
    // The control comes last, because it opens connections that would hide a breakdown.
    let (_, control) = Surroundings::control(&mut cluster, &engines).await;
    println!("while {breakdown}, {shown}. Without that, new calls waited {control}");
    shown.speed.assert_like(control);
    engines.stop().await;
    assert_clean(engines.record(), &ENTITLED);
}
