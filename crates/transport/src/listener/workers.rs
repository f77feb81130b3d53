//! The threads that serve a listener's connections. A connection stays with one of them, with its
//! handshake and all its requests, so a request is read and answered without a change of thread.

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
    /// Closes when all workers have ended.
    ended: mpsc::Receiver<()>,
}

/// Chooses a worker for each connection.
#[derive(Clone, Debug)]
pub(crate) struct WorkerBalancer(Arc<[SchedulerHandle]>);

/// Each runtime has some open files, which the limits of listeners don't count. So many threads answer
/// far more requests than one grantor can.
const THREADS_MAX: usize = 32;

/// A runtime for listeners that have no threads of their own. It has one thread more than there are
/// processors, so that a listener never takes all of its threads.
///
/// # Errors
/// If the system gives no threads.
pub fn build_runtime() -> io::Result<Runtime> {
    runtime_with_reserved_threads(cpu_count() + 1)
}

impl ListenerWorkers {
    /// With `own_threads`, each processor gets a thread with a runtime of its own, which that
    /// watchdog watches. Otherwise the workers are tasks of the current runtime.
    pub(crate) fn start(listener: &'static str, own_threads: Option<&Watchdog>) -> Self {
        // On a shared runtime, a listener leaves a processor and a thread to the other tasks.
        let shared = Handle::current().metrics().num_workers().saturating_sub(2).max(1);
        let (stop, (running, ended)) = (CancellationToken::new(), mpsc::channel(1));
        let worker = || {
            let (taker, stop, running) =
                (FairScheduler::new(listener), stop.clone(), running.clone());
            (taker.handle(), async move {
                stop.run_until_cancelled(taker.run()).await;
                drop(running);
            })
        };
        let on_this_runtime = || {
            let (turns, work) = worker();
            tokio::spawn(work);
            turns
        };
        let on_own_thread = |watchdog: &Watchdog| {
            let (turns, work) = worker();
            let work = watchdog.clone().watch(listener, work);
            spawn_thread(listener, work).map(|()| turns).unwrap_or_else(|error| {
                tracing::error!(%error, listener, "a listener got no thread of its own, so it shares others");
                on_this_runtime()
            })
        };
        let all = match own_threads {
            Some(watchdog) => {
                (0..cpu_count().min(THREADS_MAX)).map(|_| on_own_thread(watchdog)).collect()
            }
            None => std::iter::repeat_with(on_this_runtime).take(shared).collect(),
        };
        Self { balancer: WorkerBalancer(all), stop: stop.drop_guard(), ended }
    }

    /// Returns when all tasks have been dropped.
    pub(crate) async fn stop(mut self) {
        drop(self.stop);
        self.ended.recv().await;
    }
}

impl WorkerBalancer {
    /// The worker with the fewest connections.
    pub(crate) fn least_loaded(&self) -> SchedulerHandle {
        self.0.iter().min_by_key(|turns| turns.load()).unwrap_or(&self.0[0]).clone()
    }
}

fn spawn_thread(name: &str, work: impl Future<Output = ()> + Send + 'static) -> io::Result<()> {
    let (built, is_built) = std::sync::mpsc::channel();
    std::thread::Builder::new().name(name.to_owned()).spawn(move || {
        match Builder::new_current_thread().enable_all().build() {
            Ok(runtime) => {
                let _ = built.send(Ok(()));
                runtime.block_on(work);
            }
            Err(error) => drop(built.send(Err(error))),
        }
    })?;
    is_built.recv().map_err(io::Error::other)?
}

fn cpu_count() -> usize {
    std::thread::available_parallelism().map_or(1, usize::from)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn connections_that_end_at_once_dont_send_the_lasting_ones_to_one_worker() {
        let choice =
            WorkerBalancer([(); 2].map(|()| FairScheduler::new("engines").handle()).into());
        let after_a_probe = |_| {
            drop(choice.least_loaded());
            choice.least_loaded()
        };
        let lasting: Vec<SchedulerHandle> = (0..6).map(after_a_probe).collect();
        assert!(lasting.iter().all(|turns| turns.load() == 1 + 3));
    }
}
