//! Tells the processor time of node, echo and engines apart, although they share a process.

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
    /// The processor time that the server's threads have taken so far. `None`: it is not known.
    pub(super) fn cpu_time(self) -> Option<Duration> {
        let is_own = match self {
            Self::Node => |name: &str| name != ECHO_THREAD_NAME && name != ENGINE_THREAD_NAME,
            Self::Echo => |name: &str| name == ECHO_THREAD_NAME,
            Self::External => return None,
        };
        let threads = fs::read_dir("/proc/self/task").ok()?.flatten();
        let stats =
            threads.filter_map(|thread| fs::read_to_string(thread.path().join("stat")).ok());
        Some(CLOCK_TICK * stats.filter_map(|stat| thread_cpu_ticks(&stat, is_own)).sum::<u32>())
    }
}

/// The time in user mode and in the kernel are the 12th and the 13th field after the name.
fn thread_cpu_ticks(stat: &str, is_own: fn(&str) -> bool) -> Option<u32> {
    let (name, fields) = stat.split_once('(')?.1.rsplit_once(')')?;
    let ticks = fields.split_whitespace().skip(11).take(2).map(|field| field.parse::<u32>().ok());
    is_own(name).then(|| ticks.sum())?
}

/// Runs engines on so many threads of their own. Their connections must be made in `engines`.
pub(super) async fn run_on_engine_threads<T: Send + 'static>(
    threads: usize,
    engines: impl Future<Output = anyhow::Result<T>> + Send + 'static,
) -> anyhow::Result<T> {
    let runtime = Builder::new_multi_thread()
        .worker_threads(threads)
        .thread_name(ENGINE_THREAD_NAME)
        .enable_all()
        .build()?;
    let done = runtime.spawn(engines).await;
    runtime.shutdown_background();
    done?
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_thread_has_its_time_in_user_mode_and_in_the_kernel() {
        let stat = "71 (a) b) S 1 71 71 0 -1 4194304 90 0 0 0 300 12 7 7 20 0 1 0";
        assert_eq!(thread_cpu_ticks(stat, |name| name == "a) b"), Some(312));
        assert_eq!(thread_cpu_ticks(stat, |name| name == ECHO_THREAD_NAME), None);
    }
}
