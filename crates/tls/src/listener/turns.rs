//! Turns at work that takes a processor. The next is that of the client for whom least was done, however many calls and
//! connections wait behind another's. Nothing is refused for it, and nobody is slower while there is no other who waits.
//!
//! This is start-time fair queueing (P. Goyal, H. M. Vin and H. Cheng, "Start-Time Fair Queuing", SIGCOMM 1996), where an
//! item's length is the time that it took.

use std::collections::{BTreeSet, HashMap, VecDeque};
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll};
use std::time::Duration;
use std::{io, iter};

use leasehold_terms::names::ClientId;
use metrics::Counter;
use pin_project_lite::pin_project;
use tokio::runtime::{Builder, Handle, Runtime};
use tokio::sync::oneshot;
use tokio::time::Instant;

use crate::listener::budget::limit_reached;
use crate::listener::handshakes::Silence;

#[derive(Clone, Debug)]
pub(crate) struct Turns(Arc<Shared>);

/// The right to work, until it is dropped: that tells how long it took.
#[derive(Debug)]
pub(crate) struct Turn {
    turns: Turns,
    client: ClientId,
    began: Instant,
}

pin_project! {
    /// A task of which each step is done in a turn.
    #[derive(Debug)]
    pub(crate) struct InTurns<F> {
        turns: Option<Turns>,
        client: ClientId,
        urgency: Urgency,
        asked: Option<Asked>,
        silence: Option<Silence>,
        #[pin]
        work: F,
    }
}

/// For a turn: when, and what had been done for the client by then.
#[derive(Debug)]
struct Asked {
    at: Instant,
    done: Duration,
    granted: oneshot::Receiver<Turn>,
}

/// Among the steps that wait for one client.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Urgency {
    /// In the order in which they came.
    Usual,
    /// The same, but each further step comes before whatever is new: what was begun keeps memory until it is done.
    OnceBegun,
    Begun,
}

#[derive(Debug)]
struct Shared {
    waits: Counter,
    state: Mutex<State>,
}

#[derive(Debug)]
struct State {
    /// How many may work at a time, and how many do.
    most: usize,
    at_work: usize,
    /// Who was there last, and who before him; and when.
    seen: [(ClientId, Option<Instant>); 2],
    accounts: HashMap<ClientId, Account>,
    /// Those who wait, by what was done for them. Whoever comes anew has as much as the last who had a turn: the past
    /// is nobody's credit.
    order: BTreeSet<(Duration, ClientId)>,
    last: Duration,
    /// With so many accounts, those are forgotten that say nothing.
    accounts_max: usize,
}

#[derive(Debug, Default)]
struct Account {
    done: Duration,
    begun: VecDeque<oneshot::Sender<Turn>>,
    new: VecDeque<oneshot::Sender<Turn>>,
}

/// Who waits for so long behind himself is at his limit.
const WAIT_COUNTED: Duration = Duration::from_millis(100);
/// Nothing that a task does at once takes longer: the machine, or the process, has paused.
const WORK_MAX: Duration = Duration::from_millis(100);
/// For so long a client counts as there. Running calls are renewed every ten seconds.
const PRESENCE: Duration = Duration::from_secs(30);
const ACCOUNTS_MAX: usize = 1_024;

/// A runtime for listeners. It has a thread more than there are processors, so that one is free to find out whose turn
/// it is.
///
/// # Errors
/// If the system gives no threads.
pub fn runtime() -> io::Result<Runtime> {
    let processors = std::thread::available_parallelism().map_or(1, usize::from);
    Builder::new_multi_thread().worker_threads(processors + 1).enable_all().build()
}

impl Turns {
    pub(crate) fn new(listener: &'static str) -> Self {
        let state = State {
            most: 1,
            at_work: 0,
            seen: [(ClientId::default(), None); 2],
            accounts: HashMap::new(),
            order: BTreeSet::new(),
            last: Duration::ZERO,
            accounts_max: ACCOUNTS_MAX,
        };
        Self(Arc::new(Shared { waits: limit_reached(listener, "time"), state: Mutex::new(state) }))
    }

    /// To be said on the runtime that does the work. One of its threads is always free to find out who waits.
    pub(crate) fn begin(&self) {
        let threads = Handle::current().metrics().num_workers();
        self.state().most = threads.saturating_sub(1).max(1);
    }

    /// A turn, or else what will bring it.
    fn ask(&self, client: ClientId, urgency: Urgency) -> Result<Turn, oneshot::Receiver<Turn>> {
        let mut state = self.state();
        let last = state.last;
        let account = state.account(client);
        if !account.waits() {
            account.done = account.done.max(last);
        }
        let done = account.done;
        // Every connection has such steps; one who shakes hands has another name yet.
        if urgency == Urgency::Usual {
            state.see(client);
        }
        if state.at_work < state.most_now() {
            (state.at_work, state.last) = (state.at_work + 1, last.max(done));
            return Ok(self.turn(client));
        }
        let (turn, granted) = oneshot::channel();
        // Nobody is forgotten between this and what was found out above.
        let account = state.accounts.entry(client).or_default();
        let queue = if urgency == Urgency::Begun { &mut account.begun } else { &mut account.new };
        queue.push_back(turn);
        state.order.insert((done, client));
        Err(granted)
    }

    fn done_for(&self, client: ClientId) -> Duration {
        self.state().accounts.get(&client).map_or(Duration::ZERO, |account| account.done)
    }

    fn turn(&self, client: ClientId) -> Turn {
        Turn { turns: self.clone(), client, began: Instant::now() }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl State {
    fn account(&mut self, client: ClientId) -> &mut Account {
        if self.accounts.len() >= self.accounts_max {
            let last = self.last;
            self.accounts.retain(|_, it| it.done > last || it.waits());
            self.accounts_max = ACCOUNTS_MAX.max(2 * self.accounts.len());
        }
        self.accounts.entry(client).or_default()
    }

    fn spend(&mut self, client: ClientId, worked: Duration) {
        let account = self.account(client);
        let before = (account.done, client);
        account.done += worked.min(WORK_MAX);
        let after = (account.done, client);
        if self.order.remove(&before) {
            self.order.insert(after);
        }
    }

    fn see(&mut self, client: ClientId) {
        if self.seen[0].0 != client {
            self.seen.swap(0, 1);
        }
        self.seen[0] = (client, Some(Instant::now()));
    }

    /// Where several want to be served, they leave a processor to the rest of the node.
    fn most_now(&self) -> usize {
        let [last, other] = self.seen.map(|(_, at)| at);
        let are_several = other.is_some_and(|other| last < Some(other + PRESENCE));
        if are_several { self.most.saturating_sub(1).max(1) } else { self.most }
    }

    /// The next who waits still.
    fn next(&mut self) -> Option<(ClientId, oneshot::Sender<Turn>)> {
        while let Some(&(done, client)) = self.order.first() {
            let account = self.account(client);
            let next = account.next();
            if !account.waits() {
                self.order.pop_first();
            }
            if let Some(turn) = next {
                self.last = self.last.max(done);
                return Some((client, turn));
            }
        }
        None
    }
}

impl Account {
    fn waits(&self) -> bool {
        !self.begun.is_empty() || !self.new.is_empty()
    }

    /// The first who waits still.
    fn next(&mut self) -> Option<oneshot::Sender<Turn>> {
        let queues = [&mut self.begun, &mut self.new];
        let mut waiting = queues.into_iter().flat_map(|queue| iter::from_fn(|| queue.pop_front()));
        waiting.find(|turn| !turn.is_closed())
    }
}

impl Turn {
    /// Whoever was granted it has heard of it now.
    fn begins(mut self) -> Self {
        self.began = Instant::now();
        self
    }
}

impl Drop for Turn {
    fn drop(&mut self) {
        let worked = self.began.elapsed();
        let next = {
            let mut state = self.turns.state();
            state.spend(self.client, worked);
            state.at_work -= 1;
            let next = if state.at_work < state.most_now() { state.next() } else { None };
            state.at_work += usize::from(next.is_some());
            next
        };
        // Whoever has gone just now drops the turn, and so it goes on to another.
        if let Some((client, next)) = next {
            let _ = next.send(self.turns.turn(client));
        }
    }
}

impl<F: Future> InTurns<F> {
    /// Without turns it never waits.
    pub(crate) fn new(turns: Option<Turns>, client: ClientId, urgency: Urgency, work: F) -> Self {
        Self { turns, client, urgency, asked: None, silence: None, work }
    }

    /// Tells how long it has waited for something else than its turn.
    pub(crate) fn telling(self, silence: Silence) -> Self {
        Self { silence: Some(silence), ..self }
    }
}

impl<F: Future> Future for InTurns<F> {
    type Output = F::Output;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<F::Output> {
        let this = self.project();
        let Some(turns) = this.turns else { return this.work.poll(cx) };
        if let Some(silence) = this.silence {
            silence.ends();
        }
        let asked = match this.asked.take() {
            Some(asked) => Err(asked),
            None => turns.ask(*this.client, *this.urgency).map_err(|granted| {
                let (at, done) = (Instant::now(), turns.done_for(*this.client));
                Asked { at, done, granted }
            }),
        };
        let turn = match asked {
            Ok(turn) => turn,
            Err(mut asked) => match Pin::new(&mut asked.granted).poll(cx) {
                Poll::Ready(turn) => {
                    if asked.at.elapsed() > WAIT_COUNTED
                        && turns.done_for(*this.client) > asked.done
                    {
                        turns.0.waits.increment(1);
                    }
                    // Nobody drops a queue.
                    turn.unwrap_or_else(|_| turns.turn(*this.client)).begins()
                }
                Poll::Pending => {
                    *this.asked = Some(asked);
                    return Poll::Pending;
                }
            },
        };
        let polled = this.work.poll(cx);
        if let Some(silence) = this.silence {
            silence.begins();
        }
        drop(turn);
        if *this.urgency == Urgency::OnceBegun {
            *this.urgency = Urgency::Begun;
        }
        polled
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;
    use std::sync::atomic::{AtomicU64, Ordering};

    use super::*;

    const MS: Duration = Duration::from_millis(1);

    /// Lets those who wait work, so long each, and tells in which order they did.
    async fn work(mut waiting: Vec<(ClientId, Duration, oneshot::Receiver<Turn>)>) -> Vec<u64> {
        let mut order = Vec::new();
        while let Some(next) = waiting.iter_mut().position(|(.., turn)| !turn.is_empty()) {
            let (client, takes, mut turn) = waiting.remove(next);
            let turn = turn.try_recv().unwrap().begins();
            tokio::time::advance(takes).await;
            drop(turn);
            order.push(client.0);
        }
        assert!(waiting.is_empty(), "somebody waits for ever");
        order
    }

    #[tokio::test(start_paused = true)]
    async fn next_comes_for_whom_least_was_done_and_the_past_is_no_credit() {
        let turns = Turns::new("engines");
        let [busy, calm, late] = [1, 2, 3].map(ClientId);
        let asks = |client, times, takes: Duration| {
            let ask = |_| (client, takes, turns.ask(client, Urgency::Usual).unwrap_err());
            (0..times).map(ask).collect::<Vec<_>>()
        };
        let first = turns.ask(busy, Urgency::Usual).unwrap();
        let waiting = asks(busy, 2, 9 * MS).into_iter().chain(asks(calm, 7, 3 * MS)).collect();
        tokio::time::advance(9 * MS).await;
        drop(first);
        assert_eq!(work(waiting).await, [2, 2, 2, 1, 2, 2, 2, 1, 2]);
        let first = turns.ask(busy, Urgency::Usual).unwrap();
        let waiting = asks(busy, 2, 3 * MS).into_iter().chain(asks(late, 3, 3 * MS)).collect();
        drop(first);
        assert_eq!(work(waiting).await, [1, 3, 1, 3, 3]);
    }

    #[tokio::test(start_paused = true)]
    async fn who_is_alone_has_all_threads_but_one_and_several_leave_another() {
        let turns = Turns::new("engines");
        turns.state().most = 2;
        let at_once = |client| {
            let asked: Vec<_> = (0..3).map(|_| turns.ask(client, Urgency::Usual)).collect();
            asked.iter().filter(|it| it.is_ok()).count()
        };
        let [one, other] = [1, 2].map(ClientId);
        assert_eq!([at_once(one), at_once(other), at_once(one)], [2, 1, 1]);
        tokio::time::advance(PRESENCE + MS).await;
        assert_eq!([at_once(one), at_once(one)], [2, 2]);
    }

    #[tokio::test]
    async fn who_has_gone_is_passed_over() {
        let turns = Turns::new("engines");
        let first = turns.ask(ClientId(1), Urgency::Usual).unwrap();
        let mut waiting: Vec<_> =
            (0..3).map(|_| turns.ask(ClientId(2), Urgency::Usual).unwrap_err()).collect();
        drop(waiting.remove(0));
        drop(first);
        let granted = waiting.remove(0).await.unwrap();
        drop(waiting);
        drop(granted);
        let state = turns.state();
        assert!(state.at_work == 0 && state.order.is_empty());
    }

    /// A crowd's tasks wait while another client's goes on, though all are woken at once.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_crowd_keeps_nobody_waiting() {
        const CROWD: u64 = 2_000;
        let turns = Turns::new("engines");
        let steps = Arc::new(AtomicU64::new(0));
        let task = |client, steps: Arc<AtomicU64>| {
            let work = poll_fn::<(), _>(move |cx| {
                std::thread::sleep(MS / 10);
                steps.fetch_add(1, Ordering::Relaxed);
                cx.waker().wake_by_ref();
                Poll::Pending
            });
            InTurns::new(Some(turns.clone()), client, Urgency::Usual, work)
        };
        let mut tasks = tokio::task::JoinSet::new();
        (0..CROWD).for_each(|_| drop(tasks.spawn(task(ClientId(1), Arc::clone(&steps)))));
        let own = Arc::new(AtomicU64::new(0));
        tasks.spawn(task(ClientId(2), Arc::clone(&own)));
        let done = || [&steps, &own].map(|it| it.load(Ordering::Relaxed));
        // From then on all know that they are not alone.
        let until = async |count| {
            while done()[0] < count {
                tokio::time::sleep(MS).await;
            }
            done()
        };
        let before = until(2 * CROWD).await;
        let after = until(3 * CROWD).await;
        let [crowd, own] = [0, 1].map(|client| after[client] - before[client]);
        assert!(own > crowd / 20, "{own} steps of one, {crowd} of the crowd");
    }

    /// One who was forgotten while he asked would come first for as long as the process has run.
    #[tokio::test(start_paused = true)]
    async fn whoever_asks_has_the_place_of_his_account() {
        let turns = Turns::new("engines");
        let first = turns.ask(ClientId(0), Urgency::Usual).unwrap();
        tokio::time::advance(WORK_MAX).await;
        drop(first);
        let _first = turns.ask(ClientId(0), Urgency::Usual).unwrap();
        let clients = 1..2 * ACCOUNTS_MAX as u64;
        let asks = clients.map(|client| turns.ask(ClientId(client), Urgency::Usual).unwrap_err());
        let _waiting: Vec<_> = asks.collect();
        let state = turns.state();
        let is_right = |(done, client): &(Duration, ClientId)| state.accounts[client].done == *done;
        assert!(state.order.iter().all(is_right) && state.order.first().unwrap().0 == WORK_MAX);
    }

    #[test]
    fn those_who_have_gone_are_forgotten() {
        let turns = Turns::new("engines");
        let mut state = turns.state();
        for client in 0..100 * ACCOUNTS_MAX as u64 {
            state.spend(ClientId(client), Duration::ZERO);
        }
        assert!(state.accounts.len() <= ACCOUNTS_MAX);
    }
}
