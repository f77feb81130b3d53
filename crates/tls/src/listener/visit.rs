//! What a connection has under way, and when it has to end though its client keeps it open.

use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, SystemTime};

use hyper::body::Bytes;
use leasehold_terms::names::ClientId;
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::listener::budget::{Budget, Share, limit_reached};
use crate::listener::turns::{Turns, Urgency};

/// A connection, for as long as it is open.
#[derive(Debug)]
pub(crate) struct Visit {
    client: ClientId,
    room: Room,
    /// The worker of the connection and its requests. `None`: they wait for no turn.
    turns: Option<Turns>,
    limits: VisitLimits,
    /// After this time, the client is asked to connect again.
    age: Duration,
    /// Until when the client's certificate is good.
    expires: Option<SystemTime>,
    opened: Instant,
    /// When the client last sent anything, in milliseconds after `opened`.
    heard_ms: AtomicU64,
    state: Mutex<State>,
}

/// What all connections of a listener share.
#[derive(Clone, Debug)]
pub(crate) struct Room {
    pub(crate) bytes: Budget,
    pub(crate) listener: &'static str,
}

/// Why a connection has to end.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Useless {
    #[error("the client's certificate has expired")]
    Expired,
    #[error("the client has made no request, and sends nothing")]
    Silent,
    #[error("the client does not take its answers")]
    TakesNothing,
    #[error("the client has asked for nothing for long")]
    Idle,
}

/// How long a connection may be of no use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct VisitLimits {
    /// How long a client that has not asked for anything yet may send nothing. gRPC clients may connect
    /// long before their first request: they send pings, or answer those of the node.
    pub first_request: Duration,
    /// Without a call under way. Engines renew every ten seconds; one without calls connects again with the next.
    pub idle: Duration,
    /// For a client to take answers that are there: what waits for it is kept in memory.
    pub answer: Duration,
    /// After this the client is asked to connect again, and is looked at anew: its certificate may be good no more.
    /// Calls under way go on. Each connection gets up to a tenth more or less, so that clients
    /// which connected together don't connect again together.
    pub age: Duration,
}

/// A client that reads slower than this is none. Large answers have more time for it, and up to a minute.
pub(crate) const BYTES_PER_SECOND_LEAST: usize = 64 << 10;
const ANSWER_MAX: Duration = Duration::from_secs(60);

/// What takes no answers is found out this late at most.
const LOOK_EVERY: Duration = Duration::from_secs(10);

#[derive(Debug)]
struct State {
    has_asked: bool,
    under_way: usize,
    /// Parts of answers that are there, and not yet sent; and their bytes.
    ready: usize,
    ready_bytes: usize,
    /// When there was the last progress: a call began or ended, something became ready, or was sent.
    since: Instant,
}

/// A call, until nothing is left of its answer.
#[derive(Debug)]
pub(crate) struct Call {
    visit: Arc<Visit>,
    share: Share,
    /// Bytes of the share that are kept for the answer.
    for_answer: AtomicUsize,
}

/// Part of an answer, until it is sent.
#[derive(Debug)]
pub(crate) struct Part {
    data: Bytes,
    call: Arc<Call>,
}

impl Default for VisitLimits {
    fn default() -> Self {
        let [first_request, idle, answer, age] =
            [30, 15 * 60, 10, 60 * 60].map(Duration::from_secs);
        Self { first_request, idle, answer, age }
    }
}

impl Visit {
    pub(crate) fn new(
        client: ClientId,
        room: Room,
        turns: Option<Turns>,
        limits: VisitLimits,
        expires: Option<SystemTime>,
    ) -> Arc<Self> {
        let state = State {
            has_asked: false,
            under_way: 0,
            ready: 0,
            ready_bytes: 0,
            since: Instant::now(),
        };
        let age = vary(limits.age);
        let (opened, heard_ms, state) = (state.since, AtomicU64::new(0), Mutex::new(state));
        Arc::new(Self { client, room, turns, limits, age, expires, opened, heard_ms, state })
    }

    /// The client has sent something.
    pub(crate) fn hear(&self, now: Instant) {
        let after = now.saturating_duration_since(self.opened).as_millis();
        self.heard_ms.store(u64::try_from(after).unwrap_or(u64::MAX), Ordering::Relaxed);
    }

    /// A request of so many bytes begins, unless this client has too much under way.
    pub(crate) fn begin(self: &Arc<Self>, bytes: usize) -> Option<Call> {
        let share = self.room.bytes.take(self.client, bytes)?;
        let mut state = self.state();
        state.has_asked = true;
        state.under_way += 1;
        if state.ready == 0 {
            state.since = Instant::now();
        }
        drop(state);
        Some(Call { visit: Arc::clone(self), share, for_answer: AtomicUsize::new(0) })
    }

    /// When to ask again, unless the connection has to end now.
    pub(crate) fn look(&self, now: Instant) -> Result<Instant, Useless> {
        let left = self.expires.map(|expires| expires.duration_since(SystemTime::now()));
        let latest = match left.transpose() {
            Ok(left) => now + left.unwrap_or(LOOK_EVERY).min(LOOK_EVERY),
            Err(_) => return Err(Useless::Expired),
        };
        let (state, limits) = (self.state(), self.limits);
        let heard = Duration::from_millis(self.heard_ms.load(Ordering::Relaxed));
        let (within, reason) = match *state {
            State { has_asked: false, .. } if heard + limits.first_request < limits.idle => {
                (heard + limits.first_request, Useless::Silent)
            }
            State { ready: 1.., ready_bytes, .. } => {
                let for_bytes = ready_bytes / BYTES_PER_SECOND_LEAST;
                let within = limits.answer + Duration::from_secs(for_bytes as u64).min(ANSWER_MAX);
                (within, Useless::TakesNothing)
            }
            State { under_way: 1.., .. } => return Ok(latest),
            State { .. } => (limits.idle, Useless::Idle),
        };
        let until = state.since + within;
        if until > now {
            return Ok(until.min(latest));
        }
        match reason {
            Useless::Silent => limit_reached(self.room.listener, "first_request").increment(1),
            Useless::TakesNothing => limit_reached(self.room.listener, "answers").increment(1),
            // Nobody's fault.
            Useless::Expired | Useless::Idle => {}
        }
        Err(reason)
    }

    /// Starts the task of a request.
    pub(crate) fn spawn_request(&self, work: impl Future<Output = ()> + Send + 'static) {
        match &self.turns {
            Some(turns) => turns.spawn(self.client, Urgency::Request, work),
            None => drop(tokio::spawn(work)),
        }
    }

    /// Starts the task of the connection. It ends when `open` drops it.
    pub(crate) fn spawn_connection(
        &self,
        open: &mut JoinSet<()>,
        work: impl Future<Output = ()> + Send + 'static,
    ) {
        match &self.turns {
            Some(turns) => open.spawn(turns.spawn_watched(self.client, Urgency::Connection, work)),
            None => open.spawn(work),
        };
    }

    /// Ends when the connection is too old.
    pub(crate) async fn until_must_close(&self) {
        tokio::time::sleep(self.age).await;
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// For each byte of a request, this many bytes are kept for its answer: a renewed receipt may be twice
/// as long as the old one. Then no answer finds the client's share full when the work is done.
const ANSWER_PER_REQUEST: usize = 2;
/// This much is enough for the answer to the largest request of an engine.
const FOR_ANSWER_MAX: usize = 2 << 20;

impl Call {
    /// More of the request has come, or was announced. Returns false if that is too much.
    #[must_use]
    pub(crate) fn takes(&self, bytes: usize) -> bool {
        let kept = self.for_answer.load(Ordering::Relaxed);
        let for_answer = (bytes * ANSWER_PER_REQUEST).min(FOR_ANSWER_MAX.saturating_sub(kept));
        let has_room = self.share.grow(bytes + for_answer);
        if has_room {
            self.for_answer.fetch_add(for_answer, Ordering::Relaxed);
        }
        has_room
    }

    /// Part of the answer is ready, and the client has to take it. `None` if that is too much.
    pub(crate) fn answer(self: &Arc<Self>, data: Bytes) -> Option<Bytes> {
        let rest = |kept: usize| Some(kept.saturating_sub(data.len()));
        let kept = self.for_answer.fetch_update(Ordering::Relaxed, Ordering::Relaxed, rest);
        let more = data.len().saturating_sub(kept.unwrap_or_default());
        if more > 0 && !self.share.grow(more) {
            return None;
        }
        let mut state = self.visit.state();
        state.ready += 1;
        state.ready_bytes += data.len();
        if state.ready == 1 {
            state.since = Instant::now();
        }
        drop(state);
        Some(Bytes::from_owner(Part { data, call: Arc::clone(self) }))
    }
}

impl Drop for Call {
    fn drop(&mut self) {
        let mut state = self.visit.state();
        state.under_way -= 1;
        state.since = Instant::now();
    }
}

impl AsRef<[u8]> for Part {
    fn as_ref(&self) -> &[u8] {
        &self.data
    }
}

impl Drop for Part {
    fn drop(&mut self) {
        let mut state = self.call.visit.state();
        state.ready -= 1;
        state.ready_bytes -= self.data.len();
        state.since = Instant::now();
    }
}

/// Returns a random duration from 90 % to 110 % of `duration`.
fn vary(duration: Duration) -> Duration {
    // Without random numbers, all connections get the same age, which is harmless.
    let random = getrandom::u32().unwrap_or(u32::MAX / 2);
    duration.mul_f64(0.9 + 0.2 * f64::from(random) / f64::from(u32::MAX))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn connections_that_began_together_end_spread_over_a_fifth_of_their_age() {
        let hour = Duration::from_secs(3_600);
        let ages: Vec<Duration> = (0..1_000).map(|_| vary(hour)).collect();
        let (shortest, longest) = (ages.iter().min().unwrap(), ages.iter().max().unwrap());
        assert!((54 * 60..55 * 60).contains(&shortest.as_secs()), "{shortest:?}");
        assert!((65 * 60..=66 * 60).contains(&longest.as_secs()), "{longest:?}");
    }

    const SECOND: Duration = Duration::from_secs(1);

    /// Otherwise an engine would report the same work again, because the node says that it did nothing.
    #[tokio::test]
    async fn an_answer_has_room_although_the_client_has_used_up_its_share() {
        let room = Room { bytes: Budget::new(60, "engines", "bytes"), listener: "engines" };
        let visit = Visit::new(ClientId::default(), room, None, VisitLimits::default(), None);
        let call = Arc::new(visit.begin(0).unwrap());
        assert!(call.takes(5));
        assert!(!call.takes(6) && call.takes(5), "half of the budget is for other clients");
        assert!(visit.begin(1).is_none(), "nothing is left");
        let answer = call.answer(Bytes::from_static(&[0; 20])).unwrap();
        assert!(call.answer(answer.slice(..1)).is_none());
    }

    #[tokio::test(start_paused = true)]
    async fn a_connection_ends_that_is_of_no_use_and_none_that_is() {
        let listener = "engines";
        let room = Room { bytes: Budget::new(10, listener, "bytes"), listener };
        let visit = Visit::new(ClientId::default(), room, None, VisitLimits::default(), None);
        let ended = |after_s: u32| {
            let now = Instant::now() + after_s * SECOND;
            visit.look(now).err()
        };
        assert_eq!((ended(29), ended(30)), (None, Some(Useless::Silent)));
        // A client that sends pings is alive.
        for after_s in [20, 40, 880] {
            visit.hear(Instant::now() + after_s * SECOND);
            let until = (after_s + 30).min(900);
            assert!(ended(until - 1).is_none() && ended(until).is_some());
        }
        let call = Arc::new(visit.begin(2).unwrap());
        assert!(ended(100_000).is_none(), "a call may wait for units");
        let answer = call.answer(Bytes::from_static(b"abc")).unwrap();
        assert!(call.answer(answer.clone()).is_none(), "too much");
        assert_eq!((ended(9), ended(10)), (None, Some(Useless::TakesNothing)));
        tokio::time::advance(9 * SECOND).await;
        drop(answer);
        assert!(ended(100_000).is_none(), "more may follow");
        drop(call);
        assert_eq!((ended(899), ended(900)), (None, Some(Useless::Idle)));
    }
}
