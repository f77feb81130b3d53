//! Runs the tasks of one thread so that clients take turns. The next step is one of the client for which
//! least was done, however many requests and connections another client has. Nothing is refused for that,
//! and a client is not slowed while no other one waits.
//!
//! This is start-time fair queueing (P. Goyal, H. M. Vin and H. Cheng, "Start-Time Fair Queuing", SIGCOMM
//! 1996), where an item's length is the time that it took. To tokio, all of these tasks are one task.

use std::collections::{BTreeSet, HashMap, VecDeque};
use std::future::poll_fn;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::task::{Context, Poll, Wake, Waker};
use std::time::Duration;

use leasehold_types::names::ClientId;
use metrics::Counter;
use slab::Slab;
use tokio::sync::oneshot;
use tokio::task::{coop, yield_now};
use tokio::time::Instant;

use crate::listener::fair_semaphore::limit_reached_counter;
use crate::listener::handshakes::StallTimer;

/// Starts tasks on one thread. Cheap to clone.
#[derive(Clone)]
pub(crate) struct SchedulerHandle {
    queue: Weak<Mutex<RunQueue>>,
    /// Counts the clones.
    handle_count: Arc<()>,
}

/// Has the tasks, and runs them. Dropping it ends them.
pub(crate) struct FairScheduler {
    queue: Arc<Mutex<RunQueue>>,
    long_waits: Counter,
}

/// The order among the steps of one client.
#[derive(Clone, Debug)]
pub(crate) enum ScheduledTaskKind {
    /// Each step waits behind all others. So a connection sends the answers of many requests together.
    Connection,
    /// Each step but the first comes before what is new, because begun work keeps memory until it is done.
    Request,
    /// Like a request. It also notes how long it has waited for its client.
    Handshake(StallTimer),
}

type TaskFuture = Pin<Box<dyn Future<Output = ()> + Send>>;

struct ScheduledTask {
    client: ClientId,
    kind: ScheduledTaskKind,
    /// Its place in `RunQueue::tasks`.
    key: usize,
    is_queued: AtomicBool,
    /// `None` when it has ended. Only the [`FairScheduler`] takes this lock.
    future: Mutex<Option<TaskFuture>>,
    queue: Weak<Mutex<RunQueue>>,
}

#[derive(Default)]
struct RunQueue {
    tasks: Slab<Arc<ScheduledTask>>,
    accounts: HashMap<ClientId, CpuAccount, foldhash::fast::RandomState>,
    /// The clients with steps that wait, by what was done for them.
    runnable_clients: BTreeSet<(Duration, ClientId)>,
    /// What was done for the client that had the last turn. A client that begins to wait starts there at
    /// least, so it can't catch up on time that it did not use.
    virtual_time: Duration,
    /// With so many accounts, those that make no difference are forgotten.
    prune_threshold: usize,
    /// Set while the [`FairScheduler`] has nothing to do.
    idle_waker: Option<Waker>,
}

#[derive(Default)]
struct CpuAccount {
    virtual_runtime: Duration,
    resumed_tasks: VecDeque<Arc<ScheduledTask>>,
    /// Each with what had been done for the client when it began to wait.
    new_tasks: VecDeque<(Duration, Arc<ScheduledTask>)>,
}

/// After this much work, tokio looks for input. So the thread soon knows that another client waits.
const TIME_SLICE: Duration = Duration::from_micros(100);
/// A client is at its limit if a step waits for this much of the client's own work.
const LONG_WAIT_THRESHOLD: Duration = Duration::from_millis(100);
/// No step takes longer, unless the machine or the process has paused.
const MAX_CHARGE_PER_POLL: Duration = Duration::from_millis(100);
const MIN_PRUNE_THRESHOLD: usize = 1_024;

impl SchedulerHandle {
    /// Grows by one with each connection of this thread, because each one keeps a clone.
    pub(crate) fn load(&self) -> usize {
        Arc::strong_count(&self.handle_count)
    }

    /// Starts a task. If the [`FairScheduler`] is gone, the task is dropped.
    pub(crate) fn spawn(
        &self,
        client: ClientId,
        urgency: ScheduledTaskKind,
        work: impl Future<Output = ()> + Send + 'static,
    ) {
        let Some(queue) = self.queue.upgrade() else { return };
        let (work, home) = (Mutex::new(Some(Box::pin(work) as _)), self.queue.clone());
        let mut queue = locked(&queue);
        let key = queue.tasks.vacant_key();
        let task = Arc::new(ScheduledTask {
            client,
            kind: urgency,
            key,
            is_queued: true.into(),
            future: work,
            queue: home,
        });
        queue.tasks.insert(Arc::clone(&task));
        enqueue(queue, task, false);
    }

    /// Starts a task, and returns a future that ends with it. Dropping that future ends the task.
    pub(crate) fn spawn_abort_on_drop<F: Future<Output = ()> + Send + 'static>(
        &self,
        client: ClientId,
        urgency: ScheduledTaskKind,
        work: F,
    ) -> impl Future<Output = ()> + use<F> {
        let (mut watcher, ended) = oneshot::channel::<()>();
        self.spawn(client, urgency, async move {
            tokio::select! {
                biased;
                () = watcher.closed() => {}
                () = work => {}
            }
        });
        async move { drop(ended.await) }
    }
}

impl std::fmt::Debug for SchedulerHandle {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Turns")
    }
}

impl FairScheduler {
    pub(crate) fn new(listener: &'static str) -> Self {
        Self { queue: Arc::default(), long_waits: limit_reached_counter(listener, "time") }
    }

    pub(crate) fn handle(&self) -> SchedulerHandle {
        SchedulerHandle { queue: Arc::downgrade(&self.queue), handle_count: Arc::default() }
    }

    /// Never returns.
    pub(crate) async fn run(self) {
        loop {
            let first = poll_fn(|cx| self.poll_next_task(cx)).await;
            if self.run_time_slice(first) {
                yield_now().await;
            }
        }
    }

    fn poll_next_task(&self, cx: &Context<'_>) -> Poll<Arc<ScheduledTask>> {
        let mut queue = locked(&self.queue);
        let next = queue.pop(&self.long_waits);
        queue.idle_waker = next.is_none().then(|| cx.waker().clone());
        next.map_or(Poll::Pending, Poll::Ready)
    }

    /// Takes steps for a short time. Returns whether steps are left.
    fn run_time_slice(&self, mut task: Arc<ScheduledTask>) -> bool {
        let began = Instant::now();
        let mut before = began;
        loop {
            let has_ended = task.poll_once();
            let now = Instant::now();
            let mut queue = locked(&self.queue);
            queue.charge(task.client, now - std::mem::replace(&mut before, now));
            if has_ended {
                queue.tasks.remove(task.key);
            }
            // Without tokio's budget, no task could read or write.
            if now - began >= TIME_SLICE || !coop::has_budget_remaining() {
                return !queue.runnable_clients.is_empty();
            }
            let Some(next) = queue.pop(&self.long_waits) else { return false };
            task = next;
        }
    }
}

impl Drop for FairScheduler {
    fn drop(&mut self) {
        // Sockets and timers have wakers of their tasks, so a task would keep itself.
        let tasks = std::mem::take(&mut locked(&self.queue).tasks);
        tasks.into_iter().for_each(|(_, task)| drop_future(&mut locked(&task.future)));
    }
}

impl ScheduledTask {
    /// Polls the work once. Returns whether that has ended it. A panic ends only this task.
    fn poll_once(self: &Arc<Self>) -> bool {
        let mut work = locked(&self.future);
        let Some(future) = work.as_mut() else { return false };
        self.is_queued.swap(false, Ordering::AcqRel);
        let waker = Waker::from(Arc::clone(self));
        let polled = catch_unwind(AssertUnwindSafe(|| {
            future.as_mut().poll(&mut Context::from_waker(&waker))
        }));
        if matches!(polled, Ok(Poll::Pending)) {
            if let ScheduledTaskKind::Handshake(silence) = &self.kind {
                silence.start_unless(|| self.is_queued.load(Ordering::Acquire));
            }
            return false;
        }
        self.is_queued.store(true, Ordering::Release);
        drop_future(&mut work);
        true
    }
}

/// After a panic in a connection, its requests panic when they are dropped.
fn drop_future(work: &mut Option<TaskFuture>) {
    let _ = catch_unwind(AssertUnwindSafe(|| drop(work.take())));
}

impl Wake for ScheduledTask {
    fn wake(self: Arc<Self>) {
        if self.is_queued.swap(true, Ordering::AcqRel) {
            return;
        }
        if let ScheduledTaskKind::Handshake(silence) = &self.kind {
            silence.stop();
        }
        if let Some(queue) = self.queue.upgrade() {
            let is_begun = !matches!(self.kind, ScheduledTaskKind::Connection);
            enqueue(locked(&queue), self, is_begun);
        }
    }
}

fn enqueue(mut queue: MutexGuard<'_, RunQueue>, task: Arc<ScheduledTask>, is_begun: bool) {
    queue.push(task, is_begun);
    let idle = queue.idle_waker.take();
    drop(queue);
    idle.into_iter().for_each(Waker::wake);
}

impl RunQueue {
    fn push(&mut self, task: Arc<ScheduledTask>, is_begun: bool) {
        let (client, last) = (task.client, self.virtual_time);
        let account = self.account(client);
        let is_first = !account.has_queued_tasks();
        if is_first {
            account.virtual_runtime = account.virtual_runtime.max(last);
        }
        let done = account.virtual_runtime;
        if is_begun {
            account.resumed_tasks.push_back(task)
        } else {
            account.new_tasks.push_back((done, task))
        }
        if is_first {
            self.runnable_clients.insert((done, client));
        }
    }

    fn pop(&mut self, waits: &Counter) -> Option<Arc<ScheduledTask>> {
        let &(done, client) = self.runnable_clients.first()?;
        self.virtual_time = self.virtual_time.max(done);
        let account = self.accounts.get_mut(&client)?;
        let task = account.resumed_tasks.pop_front().or_else(|| {
            let (before, task) = account.new_tasks.pop_front()?;
            if done - before > LONG_WAIT_THRESHOLD {
                waits.increment(1);
            }
            Some(task)
        });
        if !account.has_queued_tasks() {
            self.runnable_clients.pop_first();
        }
        task
    }

    fn charge(&mut self, client: ClientId, worked: Duration) {
        let account = self.account(client);
        let before = account.virtual_runtime;
        account.virtual_runtime += worked.min(MAX_CHARGE_PER_POLL);
        let done = account.virtual_runtime;
        if account.has_queued_tasks() {
            self.runnable_clients.remove(&(before, client));
            self.runnable_clients.insert((done, client));
        }
    }

    fn account(&mut self, client: ClientId) -> &mut CpuAccount {
        if self.accounts.len() >= self.prune_threshold {
            let last = self.virtual_time;
            self.accounts.retain(|_, it| it.virtual_runtime > last || it.has_queued_tasks());
            self.prune_threshold = MIN_PRUNE_THRESHOLD.max(2 * self.accounts.len());
        }
        self.accounts.entry(client).or_default()
    }
}

impl CpuAccount {
    fn has_queued_tasks(&self) -> bool {
        !self.resumed_tasks.is_empty() || !self.new_tasks.is_empty()
    }
}

fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use std::future::pending;
    use std::sync::atomic::AtomicU64;

    use tokio::sync::mpsc;

    use super::*;

    const MS: Duration = Duration::from_millis(1);

    /// Lets each task that waits work for its client's time. Returns their clients in that order.
    fn scheduling_order(taker: &FairScheduler, tasks: &[(u64, usize, Duration)]) -> Vec<u64> {
        for &(client, count, _) in tasks {
            (0..count).for_each(|_| {
                taker.handle().spawn(ClientId(client), ScheduledTaskKind::Request, async {})
            });
        }
        let mut queue = locked(&taker.queue);
        let next = || {
            let client = queue.pop(&taker.long_waits)?.client;
            queue.charge(client, tasks.iter().find(|it| it.0 == client.0)?.2);
            Some(client.0)
        };
        std::iter::from_fn(next).collect()
    }

    #[test]
    fn the_client_for_which_least_was_done_is_next_and_idle_time_is_no_credit() {
        let taker = FairScheduler::new("engines");
        assert_eq!(
            scheduling_order(&taker, &[(1, 3, 9 * MS), (2, 7, 3 * MS)]),
            [1, 2, 2, 2, 1, 2, 2, 2, 1, 2]
        );
        assert_eq!(scheduling_order(&taker, &[(2, 2, 3 * MS), (3, 3, 3 * MS)]), [3, 2, 3, 2, 3]);
    }

    #[test]
    fn a_client_is_at_its_limit_only_if_it_waits_long_for_its_own_work() {
        let waits = Arc::new(AtomicU64::new(0));
        let taker = FairScheduler {
            queue: Arc::default(),
            long_waits: Counter::from_arc(Arc::clone(&waits)),
        };
        scheduling_order(
            &taker,
            &[
                (1, 1, LONG_WAIT_THRESHOLD),
                (2, 1, LONG_WAIT_THRESHOLD),
                (3, 2, LONG_WAIT_THRESHOLD),
            ],
        );
        assert_eq!(waits.load(Ordering::Relaxed), 0);
        scheduling_order(&taker, &[(4, 3, LONG_WAIT_THRESHOLD)]);
        assert_eq!(waits.load(Ordering::Relaxed), 1);
    }

    #[tokio::test]
    async fn begun_requests_come_first_and_a_connection_waits_for_all_of_them() {
        let taker = FairScheduler::new("engines");
        let (note, mut noted) = mpsc::unbounded_channel();
        for (name, urgency) in [
            ("connection", ScheduledTaskKind::Connection),
            ("a", ScheduledTaskKind::Request),
            ("b", ScheduledTaskKind::Request),
        ] {
            let (note, mut steps) = (note.clone(), 0..2);
            taker.handle().spawn(
                ClientId(1),
                urgency,
                poll_fn(move |cx| {
                    note.send(name).unwrap();
                    cx.waker().wake_by_ref();
                    if steps.next() == Some(0) { Poll::Pending } else { Poll::Ready(()) }
                }),
            );
        }
        drop(note);
        tokio::spawn(taker.run());
        for expected in ["connection", "a", "a", "b", "b", "connection"] {
            assert_eq!(noted.recv().await, Some(expected));
        }
        assert_eq!(noted.recv().await, None);
    }

    #[tokio::test]
    async fn tasks_that_never_wait_or_that_panic_leave_the_thread_to_others() {
        let taker = FairScheduler::new("engines");
        let turns = taker.handle();
        tokio::spawn(taker.run());
        for _ in 0..2_000 {
            turns.spawn(
                ClientId(1),
                ScheduledTaskKind::Request,
                poll_fn(|cx| {
                    cx.waker().wake_by_ref();
                    Poll::Pending
                }),
            );
        }
        turns
            .spawn_abort_on_drop(ClientId(2), ScheduledTaskKind::Request, async { panic!("a bug") })
            .await;
        struct PanicsWhenDropped;
        impl Drop for PanicsWhenDropped {
            fn drop(&mut self) {
                panic!("another bug");
            }
        }
        let held = PanicsWhenDropped;
        turns.spawn(
            ClientId(2),
            ScheduledTaskKind::Request,
            poll_fn(move |_| {
                let _held = &held;
                Poll::Ready(())
            }),
        );
        let (done, is_done) = oneshot::channel();
        turns.spawn(ClientId(2), ScheduledTaskKind::Request, async move {
            yield_now().await;
            done.send(()).unwrap();
        });
        is_done.await.unwrap();
    }

    #[tokio::test]
    async fn a_task_ends_with_its_watcher_and_all_end_with_the_thread() {
        let taker = FairScheduler::new("engines");
        let [(first, first_ended), (second, second_ended)] =
            [(); 2].map(|()| oneshot::channel::<()>());
        let holding = async |_held| pending().await;
        let watcher = taker.handle().spawn_abort_on_drop(
            ClientId(1),
            ScheduledTaskKind::Connection,
            holding(first),
        );
        taker.handle().spawn(ClientId(1), ScheduledTaskKind::Connection, holding(second));
        let thread = tokio::spawn(taker.run());
        drop(watcher);
        assert!(first_ended.await.is_err());
        thread.abort();
        assert!(second_ended.await.is_err());
    }

    #[test]
    fn clients_that_have_gone_are_forgotten() {
        let mut queue = RunQueue::default();
        (0..100 * MIN_PRUNE_THRESHOLD as u64)
            .for_each(|client| queue.charge(ClientId(client), Duration::ZERO));
        assert!(queue.accounts.len() <= MIN_PRUNE_THRESHOLD);
    }
}
