//! Tells the processor time of node, echo and engines apart, although they share a process.

use std::fs;
use std::time::Duration;

use tokio::runtime::Builder;

/// Names of threads. All other threads of the process are the node's.
pub(super) const ECHO: &str = "bench-echo";
const ENGINES: &str = "bench-engines";

/// Linux counts a thread's time in these ticks.
const TICK: Duration = Duration::from_millis(10);

/// The server whose time is measured.
#[derive(Clone, Copy, Debug)]
pub(super) enum Server {
    Node,
    Echo,
    /// It runs in another process.
    Elsewhere,
}

impl Server {
    /// The processor time that the server's threads have taken so far. `None`: it is not known.
    pub(super) fn cpu(self) -> Option<Duration> {
        let is_own = match self {
            Self::Node => |name: &str| name != ECHO && name != ENGINES,
            Self::Echo => |name: &str| name == ECHO,
            Self::Elsewhere => return None,
        };
        let threads = fs::read_dir("/proc/self/task").ok()?.flatten();
        let stats =
            threads.filter_map(|thread| fs::read_to_string(thread.path().join("stat")).ok());
        Some(TICK * stats.filter_map(|stat| ticks_if(&stat, is_own)).sum::<u32>())
    }
}

/// The time in user mode and in the kernel are the 12th and the 13th field after the name.
fn ticks_if(stat: &str, is_own: fn(&str) -> bool) -> Option<u32> {
    let (name, fields) = stat.split_once('(')?.1.rsplit_once(')')?;
    let ticks = fields.split_whitespace().skip(11).take(2).map(|field| field.parse::<u32>().ok());
    is_own(name).then(|| ticks.sum())?
}

/// Runs engines on so many threads of their own. Their connections must be made in `engines`.
pub(super) async fn as_engines<T: Send + 'static>(
    threads: usize,
    engines: impl Future<Output = anyhow::Result<T>> + Send + 'static,
) -> anyhow::Result<T> {
    let runtime = Builder::new_multi_thread()
        .worker_threads(threads)
        .thread_name(ENGINES)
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
        assert_eq!(ticks_if(stat, |name| name == "a) b"), Some(312));
        assert_eq!(ticks_if(stat, |name| name == ECHO), None);
    }
}
