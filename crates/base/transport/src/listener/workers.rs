//! A listener's worker pool. Each worker runs one [`FairScheduler`], either on a dedicated thread
//! (thread-per-core) or as a task of a shared runtime.
//!
//! A new connection goes to the worker with the fewest connections. It stays there with its
//! handshake and all its requests, so a request is read and answered without a thread switch.

use std::io;
use std::sync::Arc;

use leasehold_host::{Watchdog, runtime_with_reserved_threads};
use tokio::runtime::{Builder, Handle, Runtime};
use tokio::sync::mpsc;
use tokio_util::sync::{CancellationToken, DropGuard};

use crate::listener::fair_scheduler::{FairScheduler, SchedulerHandle};

/// Dropping this ends the workers and their tasks.
#[derive(Debug)]
pub(crate) struct ListenerWorkers {
    pub(crate) balancer: WorkerBalancer,
    stop: DropGuard,
    /// Each worker holds a sender, so this channel closes when all workers have ended.
    ended: mpsc::Receiver<()>,
}

/// Chooses a worker for each connection.
#[derive(Clone, Debug)]
pub(crate) struct WorkerBalancer(Arc<[SchedulerHandle]>);

/// The limit for dedicated threads. Each thread's runtime needs a few open files, which are not
/// included in the listeners' limits. More threads would not help either: a single actor grants all
/// licenses of a node, and this many threads already serve far more requests than it can handle.
const THREADS_MAX: usize = 32;

/// Builds a runtime for listeners that have no threads of their own. It has one thread more than
/// there are processors. A listener starts at least one worker, which can keep a thread busy. So
/// even with a single processor, the runtime has a thread left for other tasks.
///
/// # Errors
/// If the OS can't start the threads.
pub fn build_runtime() -> io::Result<Runtime> {
    runtime_with_reserved_threads(cpu_count() + 1)
}

impl ListenerWorkers {
    /// With a `thread_watchdog`, each processor gets a thread with a runtime of its own, which that
    /// watchdog watches. Otherwise the workers are tasks of the current runtime.
    pub(crate) fn start(listener: &'static str, thread_watchdog: Option<&Watchdog>) -> Self {
        // A shared runtime has one thread more than there are processors (see `build_runtime`).
        // With two workers fewer than threads, a listener leaves one processor to other tasks.
        let shared_workers = Handle::current().metrics().num_workers().saturating_sub(2).max(1);
        let stop = CancellationToken::new();
        let (running, ended) = mpsc::channel(1);
        // Returns the handle of a new scheduler, and the future that runs it.
        let new_worker = || {
            let scheduler = FairScheduler::new(listener);
            let stop = stop.clone();
            let running = running.clone();
            (scheduler.handle(), async move {
                stop.run_until_cancelled(scheduler.run()).await;
                drop(running);
            })
        };
        let start_on_this_runtime = || {
            let (handle, worker) = new_worker();
            tokio::spawn(worker);
            handle
        };
        let start_on_new_thread = |watchdog: &Watchdog| {
            let (handle, worker) = new_worker();
            let worker = watchdog.clone().watch(listener, worker);
            spawn_thread(listener, worker).map(|()| handle).unwrap_or_else(|error| {
                tracing::error!(%error, listener, "a listener got no thread of its own, so it shares others");
                start_on_this_runtime()
            })
        };
        let handles = match thread_watchdog {
            Some(watchdog) => {
                (0..cpu_count().min(THREADS_MAX)).map(|_| start_on_new_thread(watchdog)).collect()
            }
            None => std::iter::repeat_with(start_on_this_runtime).take(shared_workers).collect(),
        };
        Self { balancer: WorkerBalancer(handles), stop: stop.drop_guard(), ended }
    }

    /// Stops the workers, and returns when all of their tasks have been dropped.
    pub(crate) async fn stop(mut self) {
        drop(self.stop);
        self.ended.recv().await;
    }
}

impl WorkerBalancer {
    /// The worker with the fewest connections.
    pub(crate) fn least_loaded(&self) -> SchedulerHandle {
        self.0.iter().min_by_key(|worker| worker.load()).unwrap_or(&self.0[0]).clone()
    }
}

/// Runs `work` on a new thread with a runtime of its own. Blocks until that runtime is built.
fn spawn_thread(name: &str, work: impl Future<Output = ()> + Send + 'static) -> io::Result<()> {
    let (result_sender, build_result) = std::sync::mpsc::channel();
    std::thread::Builder::new().name(name.to_owned()).spawn(move || {
        match Builder::new_current_thread().enable_all().build() {
            Ok(runtime) => {
                let _ = result_sender.send(Ok(()));
                runtime.block_on(work);
            }
            Err(error) => drop(result_sender.send(Err(error))),
        }
    })?;
    build_result.recv().map_err(io::Error::other)?
}

fn cpu_count() -> usize {
    std::thread::available_parallelism().map_or(1, usize::from)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_lived_connections_are_balanced_although_short_ones_come_between() {
        let balancer =
            WorkerBalancer([(); 2].map(|()| FairScheduler::new("engines").handle()).into());
        let connect_after_a_probe = |_| {
            drop(balancer.least_loaded());
            balancer.least_loaded()
        };
        let long_lived: Vec<SchedulerHandle> = (0..6).map(connect_after_a_probe).collect();
        // Each worker has the balancer's own handle, and three connections.
        assert!(long_lived.iter().all(|worker| worker.load() == 1 + 3));
    }
}
