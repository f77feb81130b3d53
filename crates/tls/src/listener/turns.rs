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

use leasehold_terms::names::ClientId;
use metrics::Counter;
use slab::Slab;
use tokio::sync::oneshot;
use tokio::task::{coop, yield_now};
use tokio::time::Instant;

use crate::listener::budget::limit_reached;
use crate::listener::handshakes::Silence;

/// Starts tasks on one thread. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Turns {
    queue: Weak<Mutex<Queue>>,
    /// Counts the clones.
    users: Arc<()>,
}

/// Has the tasks, and runs them. Dropping it ends them.
pub(crate) struct TurnTaker {
    queue: Arc<Mutex<Queue>>,
    waits: Counter,
}

/// The order among the steps of one client.
#[derive(Clone, Debug)]
pub(crate) enum Urgency {
    /// Each step waits behind all others. So a connection sends the answers of many requests together.
    Connection,
    /// Each step but the first comes before what is new, because begun work keeps memory until it is done.
    Request,
    /// Like a request. It also notes how long it has waited for its client.
    Handshake(Silence),
}

type Work = Pin<Box<dyn Future<Output = ()> + Send>>;

struct Task {
    client: ClientId,
    urgency: Urgency,
    /// Its place in `Queue::tasks`.
    key: usize,
    is_queued: AtomicBool,
    /// `None` when it has ended. Only the [`TurnTaker`] takes this lock.
    work: Mutex<Option<Work>>,
    queue: Weak<Mutex<Queue>>,
}

#[derive(Default)]
struct Queue {
    tasks: Slab<Arc<Task>>,
    accounts: HashMap<ClientId, Account, foldhash::fast::RandomState>,
    /// The clients with steps that wait, by what was done for them.
    order: BTreeSet<(Duration, ClientId)>,
    /// What was done for the client that had the last turn. A client that begins to wait starts there at
    /// least, so it can't catch up on time that it did not use.
    last: Duration,
    /// With so many accounts, those that make no difference are forgotten.
    accounts_max: usize,
    /// Set while the [`TurnTaker`] has nothing to do.
    idle: Option<Waker>,
}

#[derive(Default)]
struct Account {
    done: Duration,
    begun: VecDeque<Arc<Task>>,
    /// Each with what had been done for the client when it began to wait.
    new: VecDeque<(Duration, Arc<Task>)>,
}

/// After this much work, tokio looks for input. So the thread soon knows that another client waits.
const LOOK_EVERY: Duration = Duration::from_micros(100);
/// A client is at its limit if a step waits for this much of the client's own work.
const WAIT_COUNTED: Duration = Duration::from_millis(100);
/// No step takes longer, unless the machine or the process has paused.
const WORK_MAX: Duration = Duration::from_millis(100);
const ACCOUNTS_MAX: usize = 1_024;

impl Turns {
    /// Grows by one with each connection of this thread, because each one keeps a clone.
    pub(crate) fn load(&self) -> usize {
        Arc::strong_count(&self.users)
    }

    /// Starts a task. If the [`TurnTaker`] is gone, the task is dropped.
    pub(crate) fn spawn(
        &self,
        client: ClientId,
        urgency: Urgency,
        work: impl Future<Output = ()> + Send + 'static,
    ) {
        let Some(queue) = self.queue.upgrade() else { return };
        let (work, home) = (Mutex::new(Some(Box::pin(work) as _)), self.queue.clone());
        let mut queue = locked(&queue);
        let key = queue.tasks.vacant_key();
        let task =
            Arc::new(Task { client, urgency, key, is_queued: true.into(), work, queue: home });
        queue.tasks.insert(Arc::clone(&task));
        enqueue(queue, task, false);
    }

    /// Starts a task, and returns a future that ends with it. Dropping that future ends the task.
    pub(crate) fn spawn_watched<F: Future<Output = ()> + Send + 'static>(
        &self,
        client: ClientId,
        urgency: Urgency,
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

impl std::fmt::Debug for Turns {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Turns")
    }
}

impl TurnTaker {
    pub(crate) fn new(listener: &'static str) -> Self {
        Self { queue: Arc::default(), waits: limit_reached(listener, "time") }
    }

    pub(crate) fn turns(&self) -> Turns {
        Turns { queue: Arc::downgrade(&self.queue), users: Arc::default() }
    }

    /// Never returns.
    pub(crate) async fn run(self) {
        loop {
            let first = poll_fn(|cx| self.next_or_wait(cx)).await;
            if self.take_turns(first) {
                yield_now().await;
            }
        }
    }

    fn next_or_wait(&self, cx: &Context<'_>) -> Poll<Arc<Task>> {
        let mut queue = locked(&self.queue);
        let next = queue.next(&self.waits);
        queue.idle = next.is_none().then(|| cx.waker().clone());
        next.map_or(Poll::Pending, Poll::Ready)
    }

    /// Takes steps for a short time. Returns whether steps are left.
    fn take_turns(&self, mut task: Arc<Task>) -> bool {
        let began = Instant::now();
        let mut before = began;
        loop {
            let has_ended = task.step();
            let now = Instant::now();
            let mut queue = locked(&self.queue);
            queue.spend(task.client, now - std::mem::replace(&mut before, now));
            if has_ended {
                queue.tasks.remove(task.key);
            }
            // Without tokio's budget, no task could read or write.
            if now - began >= LOOK_EVERY || !coop::has_budget_remaining() {
                return !queue.order.is_empty();
            }
            let Some(next) = queue.next(&self.waits) else { return false };
            task = next;
        }
    }
}

impl Drop for TurnTaker {
    fn drop(&mut self) {
        // Sockets and timers have wakers of their tasks, so a task would keep itself.
        let tasks = std::mem::take(&mut locked(&self.queue).tasks);
        tasks.into_iter().for_each(|(_, task)| end(&mut locked(&task.work)));
    }
}

impl Task {
    /// Polls the work once. Returns whether that has ended it. A panic ends only this task.
    fn step(self: &Arc<Self>) -> bool {
        let mut work = locked(&self.work);
        let Some(future) = work.as_mut() else { return false };
        self.is_queued.swap(false, Ordering::AcqRel);
        let waker = Waker::from(Arc::clone(self));
        let polled = catch_unwind(AssertUnwindSafe(|| {
            future.as_mut().poll(&mut Context::from_waker(&waker))
        }));
        if matches!(polled, Ok(Poll::Pending)) {
            if let Urgency::Handshake(silence) = &self.urgency {
                silence.begins_unless(|| self.is_queued.load(Ordering::Acquire));
            }
            return false;
        }
        self.is_queued.store(true, Ordering::Release);
        end(&mut work);
        true
    }
}

/// After a panic in a connection, its requests panic when they are dropped.
fn end(work: &mut Option<Work>) {
    let _ = catch_unwind(AssertUnwindSafe(|| drop(work.take())));
}

impl Wake for Task {
    fn wake(self: Arc<Self>) {
        if self.is_queued.swap(true, Ordering::AcqRel) {
            return;
        }
        if let Urgency::Handshake(silence) = &self.urgency {
            silence.ends();
        }
        if let Some(queue) = self.queue.upgrade() {
            let is_begun = !matches!(self.urgency, Urgency::Connection);
            enqueue(locked(&queue), self, is_begun);
        }
    }
}

fn enqueue(mut queue: MutexGuard<'_, Queue>, task: Arc<Task>, is_begun: bool) {
    queue.add(task, is_begun);
    let idle = queue.idle.take();
    drop(queue);
    idle.into_iter().for_each(Waker::wake);
}

impl Queue {
    fn add(&mut self, task: Arc<Task>, is_begun: bool) {
        let (client, last) = (task.client, self.last);
        let account = self.account(client);
        let is_first = !account.waits();
        if is_first {
            account.done = account.done.max(last);
        }
        let done = account.done;
        if is_begun {
            account.begun.push_back(task)
        } else {
            account.new.push_back((done, task))
        }
        if is_first {
            self.order.insert((done, client));
        }
    }

    fn next(&mut self, waits: &Counter) -> Option<Arc<Task>> {
        let &(done, client) = self.order.first()?;
        self.last = self.last.max(done);
        let account = self.accounts.get_mut(&client)?;
        let task = account.begun.pop_front().or_else(|| {
            let (before, task) = account.new.pop_front()?;
            if done - before > WAIT_COUNTED {
                waits.increment(1);
            }
            Some(task)
        });
        if !account.waits() {
            self.order.pop_first();
        }
        task
    }

    fn spend(&mut self, client: ClientId, worked: Duration) {
        let account = self.account(client);
        let before = account.done;
        account.done += worked.min(WORK_MAX);
        let done = account.done;
        if account.waits() {
            self.order.remove(&(before, client));
            self.order.insert((done, client));
        }
    }

    fn account(&mut self, client: ClientId) -> &mut Account {
        if self.accounts.len() >= self.accounts_max {
            let last = self.last;
            self.accounts.retain(|_, it| it.done > last || it.waits());
            self.accounts_max = ACCOUNTS_MAX.max(2 * self.accounts.len());
        }
        self.accounts.entry(client).or_default()
    }
}

impl Account {
    fn waits(&self) -> bool {
        !self.begun.is_empty() || !self.new.is_empty()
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
    fn order_of(taker: &TurnTaker, tasks: &[(u64, usize, Duration)]) -> Vec<u64> {
        for &(client, count, _) in tasks {
            (0..count)
                .for_each(|_| taker.turns().spawn(ClientId(client), Urgency::Request, async {}));
        }
        let mut queue = locked(&taker.queue);
        let next = || {
            let client = queue.next(&taker.waits)?.client;
            queue.spend(client, tasks.iter().find(|it| it.0 == client.0)?.2);
            Some(client.0)
        };
        std::iter::from_fn(next).collect()
    }

    #[test]
    fn the_client_for_which_least_was_done_is_next_and_idle_time_is_no_credit() {
        let taker = TurnTaker::new("engines");
        assert_eq!(
            order_of(&taker, &[(1, 3, 9 * MS), (2, 7, 3 * MS)]),
            [1, 2, 2, 2, 1, 2, 2, 2, 1, 2]
        );
        assert_eq!(order_of(&taker, &[(2, 2, 3 * MS), (3, 3, 3 * MS)]), [3, 2, 3, 2, 3]);
    }

    #[test]
    fn a_client_is_at_its_limit_only_if_it_waits_long_for_its_own_work() {
        let waits = Arc::new(AtomicU64::new(0));
        let taker =
            TurnTaker { queue: Arc::default(), waits: Counter::from_arc(Arc::clone(&waits)) };
        order_of(&taker, &[(1, 1, WAIT_COUNTED), (2, 1, WAIT_COUNTED), (3, 2, WAIT_COUNTED)]);
        assert_eq!(waits.load(Ordering::Relaxed), 0);
        order_of(&taker, &[(4, 3, WAIT_COUNTED)]);
        assert_eq!(waits.load(Ordering::Relaxed), 1);
    }

    #[tokio::test]
    async fn begun_requests_come_first_and_a_connection_waits_for_all_of_them() {
        let taker = TurnTaker::new("engines");
        let (note, mut noted) = mpsc::unbounded_channel();
        for (name, urgency) in
            [("connection", Urgency::Connection), ("a", Urgency::Request), ("b", Urgency::Request)]
        {
            let (note, mut steps) = (note.clone(), 0..2);
            taker.turns().spawn(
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
        let taker = TurnTaker::new("engines");
        let turns = taker.turns();
        tokio::spawn(taker.run());
        for _ in 0..2_000 {
            turns.spawn(
                ClientId(1),
                Urgency::Request,
                poll_fn(|cx| {
                    cx.waker().wake_by_ref();
                    Poll::Pending
                }),
            );
        }
        turns.spawn_watched(ClientId(2), Urgency::Request, async { panic!("a bug") }).await;
        struct PanicsWhenDropped;
        impl Drop for PanicsWhenDropped {
            fn drop(&mut self) {
                panic!("another bug");
            }
        }
        let held = PanicsWhenDropped;
        turns.spawn(
            ClientId(2),
            Urgency::Request,
            poll_fn(move |_| {
                let _held = &held;
                Poll::Ready(())
            }),
        );
        let (done, is_done) = oneshot::channel();
        turns.spawn(ClientId(2), Urgency::Request, async move {
            yield_now().await;
            done.send(()).unwrap();
        });
        is_done.await.unwrap();
    }

    #[tokio::test]
    async fn a_task_ends_with_its_watcher_and_all_end_with_the_thread() {
        let taker = TurnTaker::new("engines");
        let [(first, first_ended), (second, second_ended)] =
            [(); 2].map(|()| oneshot::channel::<()>());
        let holding = async |_held| pending().await;
        let watcher = taker.turns().spawn_watched(ClientId(1), Urgency::Connection, holding(first));
        taker.turns().spawn(ClientId(1), Urgency::Connection, holding(second));
        let thread = tokio::spawn(taker.run());
        drop(watcher);
        assert!(first_ended.await.is_err());
        thread.abort();
        assert!(second_ended.await.is_err());
    }

    #[test]
    fn clients_that_have_gone_are_forgotten() {
        let mut queue = Queue::default();
        (0..100 * ACCOUNTS_MAX as u64)
            .for_each(|client| queue.spend(ClientId(client), Duration::ZERO));
        assert!(queue.accounts.len() <= ACCOUNTS_MAX);
    }
}
