//! All actors of a process: stages of actors, the task that watches each actor, and the ways in
//! which an actor can fail. The actors run until a signal comes, or until an actor of
//! [`Stage::spawn`] fails. Then they stop, one stage after another.

use std::collections::BTreeMap;
use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{mpsc, watch};
use tokio::task::{JoinError, JoinHandle};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tracing::Instrument;

/// Stages of actors. Invariant: a stage is told to stop only after every actor of the earlier
/// stages has ended or was aborted. When [`System::run`] returns, all stages have been told to
/// stop.
#[derive(Debug)]
pub struct System {
    stages: Vec<Stage>,
    report: Report,
    failures: mpsc::Receiver<ActorFailed>,
}

/// Actors that stop together. An actor can own a clone, to start further actors in this stage.
#[derive(Clone, Debug)]
pub struct Stage {
    name: &'static str,
    /// Tells the actors to stop. Each actor has a child of this token.
    stop: CancellationToken,
    /// Aborts the actors that did not stop.
    abort: CancellationToken,
    tasks: TaskTracker,
    report: Report,
}

/// A handle to a running actor. If the handle is dropped, the actor continues.
#[derive(Debug)]
pub struct Actor {
    stop: CancellationToken,
    watcher: JoinHandle<()>,
}

/// An actor's state. [`System::observe`] lists the states by name. `run` counts the runs of the
/// actor, from 1. An actor in the state `Waiting` has failed because of `cause`, and is started
/// again after a wait.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ActorState {
    Running { run: u32 },
    Waiting { run: u32, cause: String },
    Ended,
}

/// Where the tasks that watch actors report failures and states.
#[derive(Clone, Debug)]
struct Report {
    failures: mpsc::Sender<ActorFailed>,
    states: Arc<watch::Sender<BTreeMap<&'static str, ActorState>>>,
}

/// The wait before an actor is started again by [`Stage::spawn_restarted`]. It doubles with each
/// failure, from `least` up to `most`. After a run that lasted for `most` or longer, the wait is
/// `least` again.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Backoff {
    pub least: Duration,
    pub most: Duration,
}

/// What an actor's `run` may fail with.
pub type BoxError = Box<dyn std::error::Error + Send + Sync>;

/// How an actor failed. If it was started with [`Stage::spawn`], the process has to end, because
/// only a restart gives a known state.
#[derive(Debug, thiserror::Error)]
pub enum ActorFailed {
    #[error("{actor} panicked: {message}")]
    Panicked { actor: &'static str, message: String },
    #[error("{actor} failed")]
    Failed { actor: &'static str, source: BoxError },
    #[error("{actor} ended although nothing had told it to")]
    Ended { actor: &'static str },
    /// The async runtime has ended the actor's task.
    #[error("{actor} was cancelled")]
    Cancelled { actor: &'static str },
}

impl Default for System {
    fn default() -> Self {
        Self::new()
    }
}

impl System {
    #[must_use]
    pub fn new() -> Self {
        // The channel has one place, because only the first failure is reported.
        let (sender, failures) = mpsc::channel(1);
        let states = Arc::new(watch::Sender::new(BTreeMap::new()));
        Self { stages: Vec::new(), report: Report { failures: sender, states }, failures }
    }

    /// Adds a stage. Stages stop in the order in which they were added.
    pub fn stage(&mut self, name: &'static str) -> Stage {
        let stage = Stage {
            name,
            stop: CancellationToken::new(),
            abort: CancellationToken::new(),
            tasks: TaskTracker::new(),
            report: self.report.clone(),
        };
        self.stages.push(stage.clone());
        stage
    }

    /// The state of every actor by its name.
    #[must_use]
    pub fn observe(&self) -> watch::Receiver<BTreeMap<&'static str, ActorState>> {
        self.report.states.subscribe()
    }

    /// Runs until `signal` completes, or until an actor of [`Stage::spawn`] fails. Then it stops
    /// one stage after another, all within `deadline`.
    ///
    /// # Errors
    /// The first failure of an actor that must not fail, before or during the stop.
    pub async fn run(
        mut self,
        signal: impl Future<Output = ()>,
        deadline: Duration,
    ) -> Result<(), ActorFailed> {
        let failed = tokio::select! {
            biased;
            failed = self.failures.recv() => failed,
            () = signal => None,
        };
        tracing::info!(?deadline, failed = failed.is_some(), "this process is stopping");
        self.stop_stages(deadline).await;
        match failed.or_else(|| self.failures.try_recv().ok()) {
            Some(failed) => Err(failed),
            None => Ok(()),
        }
    }

    async fn stop_stages(&self, deadline: Duration) {
        let end = Instant::now() + deadline;
        for (index, stage) in self.stages.iter().enumerate() {
            let is_last = index + 1 == self.stages.len();
            let left = end.saturating_duration_since(Instant::now());
            // Each stage but the last may take half of the remaining time. So a stage that hangs
            // leaves time to the stages after it.
            stage.stop_within(if is_last { left } else { left / 2 }).await;
        }
    }
}

impl Actor {
    /// Tells the actor to stop, and waits until it has. This is for actors that end before their
    /// stage does, such as those of a leader.
    pub async fn stop(self) {
        self.stop.cancel();
        // The watcher can fail only if the runtime ends.
        let _ = self.watcher.await;
    }
}

impl Stage {
    /// Runs an actor that must not fail. The system stops if the actor returns an error, panics, or
    /// ends before it is told to stop.
    pub fn spawn<F>(
        &self,
        name: &'static str,
        actor: impl FnOnce(CancellationToken) -> F + Send + 'static,
    ) -> Actor
    where
        F: Future<Output = Result<(), BoxError>> + Send + 'static,
    {
        let stage = self.clone();
        self.watch(name, |stop| async move {
            if let Err(failed) = stage.run_once(name, 1, &stop, actor).await {
                let line = failed.one_line();
                // The report comes first, because the log may be what has failed.
                stage.report.fail(failed);
                tracing::error!(actor = name, "{line}");
            }
        })
    }

    /// Runs an edge actor, which is an actor that may fail. Whenever it ends before it is told to
    /// stop, it is started again after a wait.
    pub fn spawn_restarted<F>(
        &self,
        name: &'static str,
        backoff: Backoff,
        mut actor: impl FnMut(CancellationToken) -> F + Send + 'static,
    ) -> Actor
    where
        F: Future<Output = Result<(), BoxError>> + Send + 'static,
    {
        let stage = self.clone();
        self.watch(name, |stop| async move {
            let mut wait = Duration::ZERO;
            for run in 1.. {
                let began = Instant::now();
                let ended = stage.run_once(name, run, &stop, &mut actor).await;
                let Err(failed) = ended else { return };
                if stop.is_cancelled() {
                    tracing::warn!(
                        actor = name,
                        "an actor failed while it was stopping: {}",
                        failed.one_line()
                    );
                    return;
                }
                wait = backoff.next_wait(wait, began.elapsed());
                stage.wait_to_restart(name, run, &failed, wait, &stop).await;
                if stop.is_cancelled() {
                    return;
                }
            }
        })
    }

    /// Spawns `watcher`, the future that runs the actor and handles its failures.
    fn watch<W>(&self, name: &'static str, watcher: impl FnOnce(CancellationToken) -> W) -> Actor
    where
        W: Future<Output = ()> + Send + 'static,
    {
        let stop = self.stop.child_token();
        let (watcher, report) = (watcher(stop.clone()), self.report.clone());
        // An actor that is spawned before the stop has to run, so that it can clean up. So the
        // decision is made here, and not in the task, which may begin after the stop.
        let starts = !stop.is_cancelled();
        let watcher = self.tasks.spawn(async move {
            // The watcher has a task of its own, so that its panic is noticed. The actor would
            // otherwise run, or stay dead, without supervision.
            if starts && let Err(error) = tokio::spawn(watcher).await {
                report.fail(ActorFailed::of(name, Err(error)));
            }
            report.set(name, ActorState::Ended);
        });
        Actor { stop, watcher }
    }

    /// Runs an actor once, in a task of its own, so that a panic ends nothing else.
    async fn run_once<F>(
        &self,
        name: &'static str,
        run: u32,
        stop: &CancellationToken,
        actor: impl FnOnce(CancellationToken) -> F,
    ) -> Result<(), ActorFailed>
    where
        F: Future<Output = Result<(), BoxError>> + Send + 'static,
    {
        self.report.set(name, ActorState::Running { run });
        let span = tracing::info_span!("actor", task = name, incarnation = run);
        let mut task = tokio::spawn(actor(stop.clone()).instrument(span));
        let ended = tokio::select! {
            biased;
            ended = &mut task => ended,
            () = self.abort.cancelled() => {
                // Don't wait for the end of the task. A task that blocks its thread does not notice
                // that it was aborted.
                task.abort();
                tracing::warn!(actor = name, stage = self.name, "an actor did not stop in time, and was aborted");
                return Ok(());
            }
        };
        match ended {
            Ok(Ok(())) if stop.is_cancelled() => Ok(()),
            ended => Err(ActorFailed::of(name, ended)),
        }
    }

    async fn wait_to_restart(
        &self,
        name: &'static str,
        run: u32,
        failed: &ActorFailed,
        wait: Duration,
        stop: &CancellationToken,
    ) {
        let cause = failed.one_line();
        tracing::warn!(actor = name, incarnation = run, rest = ?wait, "{cause}. It starts again after a pause");
        metrics::counter!("leasehold_actor_restarts_total", "actor" => name).increment(1);
        self.report.set(name, ActorState::Waiting { run, cause });
        tokio::select! {
            biased;
            () = stop.cancelled() => {}
            () = tokio::time::sleep(wait) => {}
        }
    }

    async fn stop_within(&self, allowed: Duration) {
        tracing::debug!(stage = self.name, ?allowed, "stopping");
        self.stop.cancel();
        self.tasks.close();
        if tokio::time::timeout(allowed, self.tasks.wait()).await.is_err() {
            self.abort.cancel();
            self.tasks.wait().await;
        }
    }
}

impl Report {
    fn fail(&self, failed: ActorFailed) {
        // If the channel is full, another actor failed first, and its failure is the one to report.
        let _ = self.failures.try_send(failed);
    }

    fn set(&self, name: &'static str, state: ActorState) {
        self.states.send_modify(|states| {
            states.insert(name, state);
        });
    }
}

impl Default for Backoff {
    /// Operators don't notice a wait of a second. A wait of a minute keeps a lasting failure from
    /// filling the log.
    fn default() -> Self {
        Self { least: Duration::from_secs(1), most: Duration::from_secs(60) }
    }
}

impl Backoff {
    /// The wait after a run that lasted `ran_for`. `last_wait` is the wait before that run.
    fn next_wait(&self, last_wait: Duration, ran_for: Duration) -> Duration {
        if ran_for >= self.most {
            return self.least;
        }
        last_wait.saturating_mul(2).clamp(self.least, self.most)
    }
}

impl ActorFailed {
    /// The failure of an actor whose task has `ended` although nothing had told the actor to stop.
    fn of(actor: &'static str, ended: Result<Result<(), BoxError>, JoinError>) -> Self {
        match ended.map_err(JoinError::try_into_panic) {
            Ok(Ok(())) => Self::Ended { actor },
            Ok(Err(source)) => Self::Failed { actor, source },
            Err(Ok(panic)) => Self::Panicked { actor, message: panic_message(&*panic) },
            Err(Err(_)) => Self::Cancelled { actor },
        }
    }

    /// The error with its causes on one line, for logs and for [`ActorState`].
    fn one_line(&self) -> String {
        let mut line = self.to_string();
        let mut cause = std::error::Error::source(self);
        while let Some(error) = cause {
            line = format!("{line}: {error}");
            cause = error.source();
        }
        line
    }
}

fn panic_message(panic: &(dyn std::any::Any + Send)) -> String {
    let text = panic.downcast_ref::<&str>().map(|text| (*text).to_owned());
    text.or_else(|| panic.downcast_ref::<String>().cloned())
        .unwrap_or_else(|| "without a message".to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn waits_double_up_to_the_maximum_and_start_over_after_a_long_run() {
        let seconds = Duration::from_secs;
        let backoff = Backoff { least: seconds(1), most: seconds(5) };
        let mut wait = Duration::ZERO;
        let waits: Vec<u64> = [0, 0, 4, 0, 5, 0]
            .map(|ran_for| {
                wait = backoff.next_wait(wait, seconds(ran_for));
                wait.as_secs()
            })
            .to_vec();
        assert_eq!(waits, [1, 2, 4, 5, 1, 2]);
    }
}
