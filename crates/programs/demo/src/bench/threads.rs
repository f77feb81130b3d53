//! Per-thread CPU accounting for the benchmark. The node, the echo server and the load-generating
//! clients (engines) share one process. So this module reads the CPU time of each thread from
//! `/proc/self/task/*/stat`, and attributes it by thread name.

use std::fs;
use std::time::Duration;

use tokio::runtime::Builder;

/// Names of threads. All other threads of the process are the node's.
pub(super) const ECHO_THREAD_NAME: &str = "bench-echo";
const ENGINE_THREAD_NAME: &str = "bench-engines";

/// Linux counts a thread's time in these ticks.
const CLOCK_TICK: Duration = Duration::from_millis(10);

/// The server whose time is measured.
#[derive(Clone, Copy, Debug)]
pub(super) enum MeasuredServer {
    Node,
    Echo,
    /// It runs in another process.
    External,
}

impl MeasuredServer {
    /// Returns the CPU time that the server's threads have used so far, or `None` if it is unknown.
    pub(super) fn cpu_time(self) -> Option<Duration> {
        let is_server_thread = match self {
            Self::Node => |name: &str| name != ECHO_THREAD_NAME && name != ENGINE_THREAD_NAME,
            Self::Echo => |name: &str| name == ECHO_THREAD_NAME,
            Self::External => return None,
        };
        let threads = fs::read_dir("/proc/self/task").ok()?.flatten();
        let stats =
            threads.filter_map(|thread| fs::read_to_string(thread.path().join("stat")).ok());
        let ticks: u32 = stats.filter_map(|stat| thread_cpu_ticks(&stat, is_server_thread)).sum();
        Some(CLOCK_TICK * ticks)
    }
}

/// Parses a thread's `stat` line and returns its user plus kernel time, which are the 12th and 13th
/// field after the name. Returns `None` for a thread that is not the server's.
fn thread_cpu_ticks(stat: &str, is_server_thread: fn(&str) -> bool) -> Option<u32> {
    // The name is in parentheses, and may itself contain a `)`.
    let (name, fields) = stat.split_once('(')?.1.rsplit_once(')')?;
    if !is_server_thread(name) {
        return None;
    }
    let ticks = fields.split_whitespace().skip(11).take(2).map(|field| field.parse::<u32>().ok());
    ticks.sum()
}

/// Runs `engines` on a separate runtime with `threads` threads, so that their CPU time is not
/// counted as the server's. The future must open its connections itself, so that these run on the
/// same threads.
pub(super) async fn run_on_engine_threads<T: Send + 'static>(
    threads: usize,
    engines: impl Future<Output = anyhow::Result<T>> + Send + 'static,
) -> anyhow::Result<T> {
    let runtime = Builder::new_multi_thread()
        .worker_threads(threads)
        .thread_name(ENGINE_THREAD_NAME)
        .enable_all()
        .build()?;
    let joined = runtime.spawn(engines).await;
    runtime.shutdown_background();
    joined?
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_threads_cpu_time_is_user_time_plus_kernel_time() {
        let stat = "71 (a) b) S 1 71 71 0 -1 4194304 90 0 0 0 300 12 7 7 20 0 1 0";
        assert_eq!(thread_cpu_ticks(stat, |name| name == "a) b"), Some(312));
        assert_eq!(thread_cpu_ticks(stat, |name| name == ECHO_THREAD_NAME), None);
    }
}
