//! Tests of a node's watchdog: one thread hangs while the others run. The liveness and readiness
//! checks must fail, and the process must exit.
//!
//! The preloaded library `hang_thread.c` makes a thread hang forever when it gets SIGUSR2.

use std::fs;
use std::time::Duration;

use leasehold_cluster_tests::{
    Cluster, ClusterSettings, compile_preload_library, http_get, wait_until,
};
use rustix::process::{Pid, Signal, kill_process};

/// The checks fail after 3 s, and the process ends after 5 s.
const HEALTH_FAILURE_TIMEOUT: Duration = Duration::from_secs(5);
const TIMEOUT: Duration = Duration::from_secs(20);

#[tokio::test(flavor = "multi_thread")]
async fn a_node_whose_grantor_listener_or_supervisor_hangs_fails_its_checks_and_ends() {
    // The grantor, which serves checkouts, is called "desk" in thread names and health checks.
    tokio::join!(
        assert_hang_detected("desk", "desk"),
        assert_hang_detected("engines", "engines"),
        assert_hang_detected("leasehold", "supervisor")
    );
}

/// Makes the thread `thread_name` hang. `/livez` must report it as `actor`.
async fn assert_hang_detected(thread_name: &str, actor: &str) {
    let mut cluster = Cluster::prepare(ClusterSettings::quick());
    let library = cluster.path("hang_thread.so");
    compile_preload_library("tests/real/hang_thread.c", &library);
    let preload = format!("LD_PRELOAD={}", library.display());
    cluster.set_launcher(1, ["prlimit", "--core=0", "env", &preload].map(str::to_owned).to_vec());
    cluster.form(1, &[("cpa", 5)]).await;
    let http = cluster.layout(1).ports.http;
    assert_eq!(http_get(http, "/livez").await, Some((200, "ok\n".to_owned())));

    // Linux gives a signal that is sent to a thread's id to that very thread.
    kill_process(thread_named(cluster.process(1).id(), thread_name), Signal::USR2).unwrap();
    let failed_liveness =
        async || http_get(http, "/livez").await.filter(|(status, _)| *status == 503);
    let (_, page) = wait_until("/livez fails", HEALTH_FAILURE_TIMEOUT, failed_liveness).await;
    assert_eq!(page, format!("{actor} hangs\n"));
    assert_eq!(http_get(http, "/readyz").await.unwrap().0, 503);
    assert!(!cluster.process(1).wait_for_exit(TIMEOUT).await.expect("it ends").success());
    assert!(cluster.log_since(1, 0).contains("a part of this node hangs"));
}

/// The first thread of a process with this name.
fn thread_named(process: u32, name: &str) -> Pid {
    let threads = fs::read_dir(format!("/proc/{process}/task")).unwrap();
    let mut threads = threads.map(|thread| thread.unwrap().path());
    let has_name = |thread: &std::path::PathBuf| {
        fs::read_to_string(thread.join("comm")).is_ok_and(|thread_comm| thread_comm.trim() == name)
    };
    let thread = threads.find(has_name).unwrap();
    Pid::from_raw(thread.file_name().unwrap().to_str().unwrap().parse().unwrap()).unwrap()
}
