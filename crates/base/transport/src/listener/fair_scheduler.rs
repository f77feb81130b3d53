//! A single-threaded async executor that divides CPU time fairly between clients. Each worker of a
//! listener runs one, with the tasks of its handshakes, connections and requests. To tokio, all of
//! these tasks are one task.
//!
//! The algorithm is start-time fair queueing (P. Goyal, H. M. Vin and H. Cheng, "Start-Time Fair
//! Queuing", SIGCOMM 1996), much like Linux's CFS. Each client has a *virtual runtime*, which grows
//! by the time that each poll of its tasks takes. The scheduler always polls a task of the client
//! with the lowest virtual runtime, however many requests and connections another client has. It
//! rejects nothing, and it doesn't slow a client down while no other client is waiting.
//!
//! For example, client A has 3 tasks of 9 ms each, and client B has 7 tasks of 3 ms each. On a tie
//! the lower client id wins, here A:
//!
//! ```text
//! task polled             A  B  B  B   A   B   B   B   A   B
//! A's runtime afterwards  9  9  9  9  18  18  18  18  27  27
//! B's runtime afterwards  0  3  6  9   9  12  15  18  18  21
//! ```
//!
//! If client C arrives now, it starts at the scheduler's *virtual time* of 18 ms: the runtime that
//! B had when it was last chosen. If C started at 0, it could keep the thread to itself for 21 ms.
//!
//! The scheduler also tells services when it is [overloaded](super::overload), so that they can shed load.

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
use crate::listener::overload::{StandingQueue, Starvation};

/// Spawns tasks on one [`FairScheduler`]. Cheap to clone.
#[derive(Clone)]
pub(crate) struct SchedulerHandle {
    queue: Weak<Mutex<RunQueue>>,
    /// Its reference count is the number of clones of this handle.
    handle_count: Arc<()>,
}

/// Owns the tasks and polls them. Dropping it drops them.
pub(crate) struct FairScheduler {
    queue: Arc<Mutex<RunQueue>>,
    /// Counts tasks that waited longer than [`LONG_WAIT_THRESHOLD`].
    long_waits: Counter,
}

/// Decides the order among the tasks of one client.
#[derive(Clone, Debug)]
pub(crate) enum ScheduledTaskKind {
    /// Always queues behind the client's other tasks. So a connection sends the responses to many
    /// requests in one batch.
    Connection,
    /// After its first poll, runs before new tasks, because a request that has started holds memory
    /// until it is done.
    Request,
    /// Is scheduled like a request. Its timer runs while the task waits for the client.
    Handshake(StallTimer),
}

/// Which of a client's two queues a task joins.
#[derive(Clone, Copy)]
enum TaskPriority {
    /// Runs first.
    Resumed,
    New,
}

type TaskFuture = Pin<Box<dyn Future<Output = ()> + Send>>;

struct ScheduledTask {
    client: ClientId,
    kind: ScheduledTaskKind,
    /// The task's key in `RunQueue::tasks`.
    key: usize,
    /// Set while the task is queued, and after it has finished, so that a wakeup does nothing.
    is_queued: AtomicBool,
    /// `None` after the task has finished. Only the [`FairScheduler`] takes this lock.
    future: Mutex<Option<TaskFuture>>,
    queue: Weak<Mutex<RunQueue>>,
}

#[derive(Default)]
struct RunQueue {
    /// All unfinished tasks, whether they are queued or wait for a wakeup.
    tasks: Slab<Arc<ScheduledTask>>,
    accounts: HashMap<ClientId, CpuAccount, foldhash::fast::RandomState>,
    /// The clients that have queued tasks, ordered by virtual runtime. The first one runs next.
    runnable_clients: BTreeSet<(Duration, ClientId)>,
    /// The virtual runtime that the last client had when it was chosen; never decreases. A client
    /// that becomes runnable starts at least here, so it can't catch up on time it did not use.
    virtual_time: Duration,
    /// When there are this many accounts, those that don't affect the order are removed.
    prune_threshold: usize,
    /// Set while the [`FairScheduler`] has nothing to do.
    idle_waker: Option<Waker>,
    starvation: Starvation,
}

/// One client's CPU usage and queued tasks.
#[derive(Default)]
struct CpuAccount {
    virtual_runtime: Duration,
    /// Requests and handshakes that were woken after a poll. They run before `new_tasks`.
    resumed_tasks: VecDeque<Arc<ScheduledTask>>,
    /// Tasks that were never polled, and connections. Each is stored with the client's virtual
    /// runtime at the time when it was queued, and with that time.
    new_tasks: VecDeque<(Duration, Instant, Arc<ScheduledTask>)>,
    standing_queue: StandingQueue,
}

/// After this much work, the scheduler yields so that tokio can poll for I/O. So it soon learns
/// that another client is waiting.
const TIME_SLICE: Duration = Duration::from_micros(100);
/// If a client uses more than this much CPU time while one of its new tasks is queued, the client
/// has a backlog. The metrics record that as a limit that was reached.
const LONG_WAIT_THRESHOLD: Duration = Duration::from_millis(100);
/// The most that one poll adds to a client's virtual runtime. A poll takes longer only if the
/// machine or the process was paused, which is not the client's fault.
const MAX_CHARGE_PER_POLL: Duration = Duration::from_millis(100);
/// The lowest value of `RunQueue::prune_threshold` after a pruning.
const MIN_PRUNE_THRESHOLD: usize = 1_024;

impl SchedulerHandle {
    /// A measure of this scheduler's load: the number of clones of this handle. Each scheduled
    /// connection keeps one clone.
    pub(crate) fn load(&self) -> usize {
        Arc::strong_count(&self.handle_count)
    }

    pub(crate) fn is_overloaded(&self, client: ClientId) -> bool {
        let Some(queue) = self.queue.upgrade() else { return false };
        let queue = locked(&queue);
        queue.starvation.is_overloaded()
            || queue.accounts.get(&client).is_some_and(|it| it.standing_queue.is_overloaded())
    }

    /// Starts a task. If the [`FairScheduler`] is gone, the task is dropped.
    pub(crate) fn spawn(
        &self,
        client: ClientId,
        kind: ScheduledTaskKind,
        future: impl Future<Output = ()> + Send + 'static,
    ) {
        let Some(queue) = self.queue.upgrade() else { return };
        let future = Mutex::new(Some(Box::pin(future) as TaskFuture));
        let weak_queue = self.queue.clone();
        let mut queue = locked(&queue);
        let key = queue.tasks.vacant_key();
        let task = Arc::new(ScheduledTask {
            client,
            kind,
            key,
            is_queued: true.into(),
            future,
            queue: weak_queue,
        });
        queue.tasks.insert(Arc::clone(&task));
        enqueue(queue, task, TaskPriority::New);
    }

    /// Starts a task, and returns a future that completes when the task ends. Dropping that future
    /// aborts the task.
    pub(crate) fn spawn_abort_on_drop<F: Future<Output = ()> + Send + 'static>(
        &self,
        client: ClientId,
        kind: ScheduledTaskKind,
        future: F,
    ) -> impl Future<Output = ()> + use<F> {
        // Nothing is sent on this channel. Each side only notices when the other is dropped.
        let (mut sender, receiver) = oneshot::channel::<()>();
        self.spawn(client, kind, async move {
            tokio::select! {
                biased;
                () = sender.closed() => {}
                () = future => {}
            }
        });
        async move { drop(receiver.await) }
    }
}

impl std::fmt::Debug for SchedulerHandle {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("SchedulerHandle")
    }
}

impl FairScheduler {
    pub(crate) fn new(listener: &'static str) -> Self {
        Self { queue: Arc::default(), long_waits: limit_reached_counter(listener, "time") }
    }

    pub(crate) fn handle(&self) -> SchedulerHandle {
        SchedulerHandle { queue: Arc::downgrade(&self.queue), handle_count: Arc::default() }
    }

    /// Runs the tasks. Never returns.
    pub(crate) async fn run(self) {
        loop {
            let first_task = poll_fn(|cx| self.poll_next_task(cx)).await;
            let has_more_tasks = self.run_time_slice(first_task);
            if has_more_tasks {
                let yielded_at = Instant::now();
                yield_now().await;
                locked(&self.queue).starvation.on_step(yielded_at, Instant::now());
            }
        }
    }

    fn poll_next_task(&self, cx: &Context<'_>) -> Poll<Arc<ScheduledTask>> {
        let mut queue = locked(&self.queue);
        let next = queue.pop(Instant::now(), &self.long_waits);
        queue.idle_waker = next.is_none().then(|| cx.waker().clone());
        next.map_or(Poll::Pending, Poll::Ready)
    }

    /// Polls `task`, then further tasks, for about one [`TIME_SLICE`]. Returns whether tasks are
    /// still queued.
    fn run_time_slice(&self, mut task: Arc<ScheduledTask>) -> bool {
        let slice_start = Instant::now();
        let mut poll_start = slice_start;
        loop {
            let has_finished = task.poll_once();
            let now = Instant::now();
            let mut queue = locked(&self.queue);
            queue.charge(task.client, now - poll_start);
            queue.starvation.on_step(poll_start, now);
            poll_start = now;
            if has_finished {
                queue.tasks.remove(task.key);
            }
            // Once tokio's cooperative budget is used up, no task can read or write until we yield.
            if now - slice_start >= TIME_SLICE || !coop::has_budget_remaining() {
                return !queue.runnable_clients.is_empty();
            }
            let Some(next) = queue.pop(now, &self.long_waits) else { return false };
            task = next;
        }
    }
}

impl Drop for FairScheduler {
    fn drop(&mut self) {
        // A task's future owns sockets and timers, whose wakers point back to the task. Dropping
        // the futures breaks these reference cycles.
        let tasks = std::mem::take(&mut locked(&self.queue).tasks);
        for (_, task) in tasks {
            drop_future(&mut locked(&task.future));
        }
    }
}

impl ScheduledTask {
    /// Polls the future once. Returns whether this poll has finished it. A panic ends only this
    /// task.
    fn poll_once(self: &Arc<Self>) -> bool {
        let mut future_slot = locked(&self.future);
        let Some(future) = future_slot.as_mut() else { return false };
        // Clear the flag before the poll, so that a wakeup during the poll queues the task again.
        self.is_queued.swap(false, Ordering::AcqRel);
        let waker = Waker::from(Arc::clone(self));
        let polled = catch_unwind(AssertUnwindSafe(|| {
            future.as_mut().poll(&mut Context::from_waker(&waker))
        }));
        if matches!(polled, Ok(Poll::Pending)) {
            if let ScheduledTaskKind::Handshake(stall_timer) = &self.kind {
                // Unless the task was woken during the poll, it now waits for its client.
                stall_timer.start_unless(|| self.is_queued.load(Ordering::Acquire));
            }
            return false;
        }
        // The task has completed or panicked. With the flag set, later wakeups are ignored.
        self.is_queued.store(true, Ordering::Release);
        drop_future(&mut future_slot);
        true
    }
}

/// Drops a task's future, and catches any panic from the drop. If a connection's task has panicked,
/// the futures of its requests panic when they are dropped.
fn drop_future(future_slot: &mut Option<TaskFuture>) {
    let _ = catch_unwind(AssertUnwindSafe(|| drop(future_slot.take())));
}

impl Wake for ScheduledTask {
    fn wake(self: Arc<Self>) {
        if self.is_queued.swap(true, Ordering::AcqRel) {
            return;
        }
        if let ScheduledTaskKind::Handshake(stall_timer) = &self.kind {
            stall_timer.stop();
        }
        if let Some(queue) = self.queue.upgrade() {
            let priority = match self.kind {
                ScheduledTaskKind::Connection => TaskPriority::New,
                ScheduledTaskKind::Request | ScheduledTaskKind::Handshake(_) => {
                    TaskPriority::Resumed
                }
            };
            enqueue(locked(&queue), self, priority);
        }
    }
}

/// Queues a task, and wakes the scheduler if it is idle.
fn enqueue(mut queue: MutexGuard<'_, RunQueue>, task: Arc<ScheduledTask>, priority: TaskPriority) {
    queue.push(task, priority);
    let idle_waker = queue.idle_waker.take();
    drop(queue);
    if let Some(waker) = idle_waker {
        waker.wake();
    }
}

impl RunQueue {
    fn push(&mut self, task: Arc<ScheduledTask>, priority: TaskPriority) {
        let client = task.client;
        let virtual_time = self.virtual_time;
        let account = self.account(client);
        let was_idle = !account.has_queued_tasks();
        if was_idle {
            // A client gets no credit for the time in which it was idle.
            account.virtual_runtime = account.virtual_runtime.max(virtual_time);
        }
        let runtime = account.virtual_runtime;
        match priority {
            TaskPriority::Resumed => account.resumed_tasks.push_back(task),
            TaskPriority::New => account.new_tasks.push_back((runtime, Instant::now(), task)),
        }
        if was_idle {
            self.runnable_clients.insert((runtime, client));
        }
    }

    /// Takes the next task of the client with the lowest virtual runtime.
    fn pop(&mut self, now: Instant, long_waits: &Counter) -> Option<Arc<ScheduledTask>> {
        let &(runtime, client) = self.runnable_clients.first()?;
        self.virtual_time = self.virtual_time.max(runtime);
        let account = self.accounts.get_mut(&client)?;
        let task = account.resumed_tasks.pop_front().or_else(|| {
            let (runtime_when_queued, queued_at, task) = account.new_tasks.pop_front()?;
            account.standing_queue.on_dequeued(now, queued_at);
            if runtime - runtime_when_queued > LONG_WAIT_THRESHOLD {
                long_waits.increment(1);
            }
            Some(task)
        });
        if !account.has_queued_tasks() {
            self.runnable_clients.pop_first();
        }
        task
    }

    /// Adds the duration of a poll to the client's virtual runtime.
    fn charge(&mut self, client: ClientId, poll_duration: Duration) {
        let account = self.account(client);
        let old_runtime = account.virtual_runtime;
        account.virtual_runtime += poll_duration.min(MAX_CHARGE_PER_POLL);
        let new_runtime = account.virtual_runtime;
        if account.has_queued_tasks() {
            self.runnable_clients.remove(&(old_runtime, client));
            self.runnable_clients.insert((new_runtime, client));
        }
    }

    /// Returns the client's account, and creates it if needed.
    fn account(&mut self, client: ClientId) -> &mut CpuAccount {
        if self.accounts.len() >= self.prune_threshold {
            // An idle client that is not ahead of the virtual time would restart there anyway, so
            // its account can be removed.
            let virtual_time = self.virtual_time;
            self.accounts.retain(|_, account| {
                account.virtual_runtime > virtual_time || account.has_queued_tasks()
            });
            // With a doubled threshold, pruning takes amortized constant time.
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

    /// Each row of `tasks` is a client, its number of tasks, and the duration of each. Queues these
    /// tasks, pops and charges them without polling, and returns their clients in that order.
    fn scheduling_order(scheduler: &FairScheduler, tasks: &[(u64, usize, Duration)]) -> Vec<u64> {
        for &(client, count, _) in tasks {
            (0..count).for_each(|_| {
                scheduler.handle().spawn(ClientId(client), ScheduledTaskKind::Request, async {})
            });
        }
        let mut queue = locked(&scheduler.queue);
        let next = || {
            let client = queue.pop(Instant::now(), &scheduler.long_waits)?.client;
            let (_, _, duration) = tasks.iter().find(|(id, ..)| *id == client.0)?;
            queue.charge(client, *duration);
            Some(client.0)
        };
        std::iter::from_fn(next).collect()
    }

    #[test]
    fn the_client_with_the_lowest_runtime_is_next_and_idle_time_earns_no_credit() {
        let scheduler = FairScheduler::new("engines");
        assert_eq!(
            scheduling_order(&scheduler, &[(1, 3, 9 * MS), (2, 7, 3 * MS)]),
            [1, 2, 2, 2, 1, 2, 2, 2, 1, 2]
        );
        assert_eq!(
            scheduling_order(&scheduler, &[(2, 2, 3 * MS), (3, 3, 3 * MS)]),
            [3, 2, 3, 2, 3]
        );
    }

    #[test]
    fn a_client_is_at_its_limit_only_if_it_waits_long_for_its_own_work() {
        let long_waits = Arc::new(AtomicU64::new(0));
        let scheduler = FairScheduler {
            queue: Arc::default(),
            long_waits: Counter::from_arc(long_waits.clone()),
        };
        scheduling_order(
            &scheduler,
            &[
                (1, 1, LONG_WAIT_THRESHOLD),
                (2, 1, LONG_WAIT_THRESHOLD),
                (3, 2, LONG_WAIT_THRESHOLD),
            ],
        );
        assert_eq!(long_waits.load(Ordering::Relaxed), 0);
        scheduling_order(&scheduler, &[(4, 3, LONG_WAIT_THRESHOLD)]);
        assert_eq!(long_waits.load(Ordering::Relaxed), 1);
    }

    #[tokio::test]
    async fn resumed_requests_run_first_and_a_connection_waits_for_all_of_them() {
        let scheduler = FairScheduler::new("engines");
        let (poll_sender, mut polls) = mpsc::unbounded_channel();
        for (name, kind) in [
            ("connection", ScheduledTaskKind::Connection),
            ("a", ScheduledTaskKind::Request),
            ("b", ScheduledTaskKind::Request),
        ] {
            let poll_sender = poll_sender.clone();
            let mut poll_numbers = 0..2;
            scheduler.handle().spawn(
                ClientId(1),
                kind,
                poll_fn(move |cx| {
                    poll_sender.send(name).unwrap();
                    cx.waker().wake_by_ref();
                    if poll_numbers.next() == Some(0) { Poll::Pending } else { Poll::Ready(()) }
                }),
            );
        }
        drop(poll_sender);
        tokio::spawn(scheduler.run());
        for expected in ["connection", "a", "a", "b", "b", "connection"] {
            assert_eq!(polls.recv().await, Some(expected));
        }
        assert_eq!(polls.recv().await, None);
    }

    #[tokio::test]
    async fn tasks_that_never_wait_or_that_panic_leave_the_thread_to_others() {
        let scheduler = FairScheduler::new("engines");
        let handle = scheduler.handle();
        tokio::spawn(scheduler.run());
        for _ in 0..2_000 {
            handle.spawn(
                ClientId(1),
                ScheduledTaskKind::Request,
                poll_fn(|cx| {
                    cx.waker().wake_by_ref();
                    Poll::Pending
                }),
            );
        }
        handle
            .spawn_abort_on_drop(ClientId(2), ScheduledTaskKind::Request, async { panic!("a bug") })
            .await;
        struct PanicsWhenDropped;
        impl Drop for PanicsWhenDropped {
            fn drop(&mut self) {
                panic!("another bug");
            }
        }
        let held = PanicsWhenDropped;
        handle.spawn(
            ClientId(2),
            ScheduledTaskKind::Request,
            poll_fn(move |_| {
                let _held = &held;
                Poll::Ready(())
            }),
        );
        let (done, is_done) = oneshot::channel();
        handle.spawn(ClientId(2), ScheduledTaskKind::Request, async move {
            yield_now().await;
            done.send(()).unwrap();
        });
        is_done.await.unwrap();
    }

    #[tokio::test]
    async fn a_task_ends_with_its_abort_guard_and_all_end_with_the_scheduler() {
        let scheduler = FairScheduler::new("engines");
        let [(first, first_ended), (second, second_ended)] =
            [(); 2].map(|()| oneshot::channel::<()>());
        let holding = async |_held| pending().await;
        let abort_guard = scheduler.handle().spawn_abort_on_drop(
            ClientId(1),
            ScheduledTaskKind::Connection,
            holding(first),
        );
        scheduler.handle().spawn(ClientId(1), ScheduledTaskKind::Connection, holding(second));
        let thread = tokio::spawn(scheduler.run());
        drop(abort_guard);
        assert!(first_ended.await.is_err());
        thread.abort();
        assert!(second_ended.await.is_err());
    }

    #[test]
    fn accounts_of_idle_clients_are_pruned() {
        let mut queue = RunQueue::default();
        (0..100 * MIN_PRUNE_THRESHOLD as u64)
            .for_each(|client| queue.charge(ClientId(client), Duration::ZERO));
        assert!(queue.accounts.len() <= MIN_PRUNE_THRESHOLD);
    }
}
