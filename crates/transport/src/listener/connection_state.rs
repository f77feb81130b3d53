//! What a connection has under way, and when it has to end though its client keeps it open.

use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, SystemTime};

use hyper::body::Bytes;
use leasehold_types::names::ClientId;
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::listener::fair_scheduler::{ScheduledTaskKind, SchedulerHandle};
use crate::listener::fair_semaphore::{FairPermit, FairSemaphore, limit_reached_counter};

/// A connection, for as long as it is open.
#[derive(Debug)]
pub(crate) struct ConnectionState {
    client: ClientId,
    listener_state: ListenerState,
    /// The worker of the connection and its requests. `None`: they wait for no turn.
    scheduler: Option<SchedulerHandle>,
    timeouts: ConnectionTimeouts,
    /// After this time, the client is asked to connect again.
    max_age: Duration,
    /// Until when the client's certificate is good.
    certificate_expiry: Option<SystemTime>,
    opened_at: Instant,
    /// When the client last sent anything, in milliseconds after `opened`.
    last_read_ms: AtomicU64,
    activity: Mutex<ConnectionActivity>,
}

/// What all connections of a listener share.
#[derive(Clone, Debug)]
pub(crate) struct ListenerState {
    pub(crate) bytes: FairSemaphore,
    pub(crate) listener: &'static str,
}

/// Why a connection has to end.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum CloseReason {
    #[error("the client's certificate has expired")]
    CertificateExpired,
    #[error("the client has made no request, and sends nothing")]
    NoFirstRequest,
    #[error("the client does not take its answers")]
    SlowReader,
    #[error("the client has asked for nothing for long")]
    Idle,
}

/// How long a connection may be of no use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ConnectionTimeouts {
    /// How long a client that has not asked for anything yet may send nothing. gRPC clients may connect
    /// long before their first request: they send pings, or answer those of the node.
    pub first_request: Duration,
    /// Without a call under way. Engines renew every ten seconds; one without calls connects again with the next.
    pub idle: Duration,
    /// For a client to take answers that are there: what waits for it is kept in memory.
    pub unread_response: Duration,
    /// After this the client is asked to connect again, and is looked at anew: its certificate may be good no more.
    /// Calls under way go on. Each connection gets up to a tenth more or less, so that clients
    /// which connected together don't connect again together.
    pub max_age: Duration,
}

/// A client that reads slower than this is none. Large answers have more time for it, and up to a minute.
pub(crate) const MIN_BYTES_PER_SECOND: usize = 64 << 10;
const MAX_EXTRA_RESPONSE_TIME: Duration = Duration::from_secs(60);

/// What takes no answers is found out this late at most.
const CHECK_INTERVAL: Duration = Duration::from_secs(10);

#[derive(Debug)]
struct ConnectionActivity {
    has_sent_request: bool,
    in_flight: usize,
    /// Parts of answers that are there, and not yet sent; and their bytes.
    unsent_chunks: usize,
    unsent_bytes: usize,
    /// When there was the last progress: a call began or ended, something became ready, or was sent.
    last_progress: Instant,
}

/// A call, until nothing is left of its answer.
#[derive(Debug)]
pub(crate) struct InFlightRequest {
    connection: Arc<ConnectionState>,
    permit: FairPermit,
    /// Bytes of the share that are kept for the answer.
    reserved_response_bytes: AtomicUsize,
}

/// Part of an answer, until it is sent.
#[derive(Debug)]
pub(crate) struct ResponseChunk {
    data: Bytes,
    request: Arc<InFlightRequest>,
}

impl Default for ConnectionTimeouts {
    fn default() -> Self {
        let [first_request, idle, answer, age] =
            [30, 15 * 60, 10, 60 * 60].map(Duration::from_secs);
        Self { first_request, idle, unread_response: answer, max_age: age }
    }
}

impl ConnectionState {
    pub(crate) fn new(
        client: ClientId,
        room: ListenerState,
        turns: Option<SchedulerHandle>,
        limits: ConnectionTimeouts,
        expires: Option<SystemTime>,
    ) -> Arc<Self> {
        let state = ConnectionActivity {
            has_sent_request: false,
            in_flight: 0,
            unsent_chunks: 0,
            unsent_bytes: 0,
            last_progress: Instant::now(),
        };
        let age = add_jitter(limits.max_age);
        let (opened, heard_ms, state) = (state.last_progress, AtomicU64::new(0), Mutex::new(state));
        Arc::new(Self {
            client,
            listener_state: room,
            scheduler: turns,
            timeouts: limits,
            max_age: age,
            certificate_expiry: expires,
            opened_at: opened,
            last_read_ms: heard_ms,
            activity: state,
        })
    }

    /// The client has sent something.
    pub(crate) fn record_read(&self, now: Instant) {
        let after = now.saturating_duration_since(self.opened_at).as_millis();
        self.last_read_ms.store(u64::try_from(after).unwrap_or(u64::MAX), Ordering::Relaxed);
    }

    /// A request of so many bytes begins, unless this client has too much under way.
    pub(crate) fn try_begin_request(self: &Arc<Self>, bytes: usize) -> Option<InFlightRequest> {
        let share = self.listener_state.bytes.try_acquire(self.client, bytes)?;
        let mut state = self.activity();
        state.has_sent_request = true;
        state.in_flight += 1;
        if state.unsent_chunks == 0 {
            state.last_progress = Instant::now();
        }
        drop(state);
        Some(InFlightRequest {
            connection: Arc::clone(self),
            permit: share,
            reserved_response_bytes: AtomicUsize::new(0),
        })
    }

    /// When to ask again, unless the connection has to end now.
    pub(crate) fn check_timeouts(&self, now: Instant) -> Result<Instant, CloseReason> {
        let left = self.certificate_expiry.map(|expires| expires.duration_since(SystemTime::now()));
        let latest = match left.transpose() {
            Ok(left) => now + left.unwrap_or(CHECK_INTERVAL).min(CHECK_INTERVAL),
            Err(_) => return Err(CloseReason::CertificateExpired),
        };
        let (state, limits) = (self.activity(), self.timeouts);
        let heard = Duration::from_millis(self.last_read_ms.load(Ordering::Relaxed));
        let (within, reason) = match *state {
            ConnectionActivity { has_sent_request: false, .. }
                if heard + limits.first_request < limits.idle =>
            {
                (heard + limits.first_request, CloseReason::NoFirstRequest)
            }
            ConnectionActivity { unsent_chunks: 1.., unsent_bytes: ready_bytes, .. } => {
                let for_bytes = ready_bytes / MIN_BYTES_PER_SECOND;
                let within = limits.unread_response
                    + Duration::from_secs(for_bytes as u64).min(MAX_EXTRA_RESPONSE_TIME);
                (within, CloseReason::SlowReader)
            }
            ConnectionActivity { in_flight: 1.., .. } => return Ok(latest),
            ConnectionActivity { .. } => (limits.idle, CloseReason::Idle),
        };
        let until = state.last_progress + within;
        if until > now {
            return Ok(until.min(latest));
        }
        match reason {
            CloseReason::NoFirstRequest => {
                limit_reached_counter(self.listener_state.listener, "first_request").increment(1)
            }
            CloseReason::SlowReader => {
                limit_reached_counter(self.listener_state.listener, "answers").increment(1)
            }
            // Nobody's fault.
            CloseReason::CertificateExpired | CloseReason::Idle => {}
        }
        Err(reason)
    }

    /// Starts the task of a request.
    pub(crate) fn spawn_request(&self, work: impl Future<Output = ()> + Send + 'static) {
        match &self.scheduler {
            Some(turns) => turns.spawn(self.client, ScheduledTaskKind::Request, work),
            None => drop(tokio::spawn(work)),
        }
    }

    /// Starts the task of the connection. It ends when `open` drops it.
    pub(crate) fn spawn_connection(
        &self,
        open: &mut JoinSet<()>,
        work: impl Future<Output = ()> + Send + 'static,
    ) {
        match &self.scheduler {
            Some(turns) => open.spawn(turns.spawn_abort_on_drop(
                self.client,
                ScheduledTaskKind::Connection,
                work,
            )),
            None => open.spawn(work),
        };
    }

    /// Ends when the connection is too old.
    pub(crate) async fn wait_for_max_age(&self) {
        tokio::time::sleep(self.max_age).await;
    }

    fn activity(&self) -> MutexGuard<'_, ConnectionActivity> {
        self.activity.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// For each byte of a request, this many bytes are kept for its answer: a renewed receipt may be twice
/// as long as the old one. Then no answer finds the client's share full when the work is done.
const RESPONSE_RESERVE_FACTOR: usize = 2;
/// This much is enough for the answer to the largest request of an engine.
const MAX_RESPONSE_RESERVE_BYTES: usize = 2 << 20;

impl InFlightRequest {
    /// More of the request has come, or was announced. Returns false if that is too much.
    #[must_use]
    pub(crate) fn try_charge_request(&self, bytes: usize) -> bool {
        let kept = self.reserved_response_bytes.load(Ordering::Relaxed);
        let for_answer =
            (bytes * RESPONSE_RESERVE_FACTOR).min(MAX_RESPONSE_RESERVE_BYTES.saturating_sub(kept));
        let has_room = self.permit.try_grow(bytes + for_answer);
        if has_room {
            self.reserved_response_bytes.fetch_add(for_answer, Ordering::Relaxed);
        }
        has_room
    }

    /// Part of the answer is ready, and the client has to take it. `None` if that is too much.
    pub(crate) fn try_charge_response(self: &Arc<Self>, data: Bytes) -> Option<Bytes> {
        let rest = |kept: usize| Some(kept.saturating_sub(data.len()));
        let kept =
            self.reserved_response_bytes.fetch_update(Ordering::Relaxed, Ordering::Relaxed, rest);
        let more = data.len().saturating_sub(kept.unwrap_or_default());
        if more > 0 && !self.permit.try_grow(more) {
            return None;
        }
        let mut state = self.connection.activity();
        state.unsent_chunks += 1;
        state.unsent_bytes += data.len();
        if state.unsent_chunks == 1 {
            state.last_progress = Instant::now();
        }
        drop(state);
        Some(Bytes::from_owner(ResponseChunk { data, request: Arc::clone(self) }))
    }
}

impl Drop for InFlightRequest {
    fn drop(&mut self) {
        let mut state = self.connection.activity();
        state.in_flight -= 1;
        state.last_progress = Instant::now();
    }
}

impl AsRef<[u8]> for ResponseChunk {
    fn as_ref(&self) -> &[u8] {
        &self.data
    }
}

impl Drop for ResponseChunk {
    fn drop(&mut self) {
        let mut state = self.request.connection.activity();
        state.unsent_chunks -= 1;
        state.unsent_bytes -= self.data.len();
        state.last_progress = Instant::now();
    }
}

/// Returns a random duration from 90 % to 110 % of `duration`.
fn add_jitter(duration: Duration) -> Duration {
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
        let ages: Vec<Duration> = (0..1_000).map(|_| add_jitter(hour)).collect();
        let (shortest, longest) = (ages.iter().min().unwrap(), ages.iter().max().unwrap());
        assert!((54 * 60..55 * 60).contains(&shortest.as_secs()), "{shortest:?}");
        assert!((65 * 60..=66 * 60).contains(&longest.as_secs()), "{longest:?}");
    }

    const SECOND: Duration = Duration::from_secs(1);

    /// Otherwise an engine would report the same work again, because the node says that it did nothing.
    #[tokio::test]
    async fn an_answer_has_room_although_the_client_has_used_up_its_share() {
        let room = ListenerState {
            bytes: FairSemaphore::new(60, "engines", "bytes"),
            listener: "engines",
        };
        let visit = ConnectionState::new(
            ClientId::default(),
            room,
            None,
            ConnectionTimeouts::default(),
            None,
        );
        let call = Arc::new(visit.try_begin_request(0).unwrap());
        assert!(call.try_charge_request(5));
        assert!(
            !call.try_charge_request(6) && call.try_charge_request(5),
            "half of the budget is for other clients"
        );
        assert!(visit.try_begin_request(1).is_none(), "nothing is left");
        let answer = call.try_charge_response(Bytes::from_static(&[0; 20])).unwrap();
        assert!(call.try_charge_response(answer.slice(..1)).is_none());
    }

    #[tokio::test(start_paused = true)]
    async fn a_connection_ends_that_is_of_no_use_and_none_that_is() {
        let listener = "engines";
        let room = ListenerState { bytes: FairSemaphore::new(10, listener, "bytes"), listener };
        let visit = ConnectionState::new(
            ClientId::default(),
            room,
            None,
            ConnectionTimeouts::default(),
            None,
        );
        let ended = |after_s: u32| {
            let now = Instant::now() + after_s * SECOND;
            visit.check_timeouts(now).err()
        };
        assert_eq!((ended(29), ended(30)), (None, Some(CloseReason::NoFirstRequest)));
        // A client that sends pings is alive.
        for after_s in [20, 40, 880] {
            visit.record_read(Instant::now() + after_s * SECOND);
            let until = (after_s + 30).min(900);
            assert!(ended(until - 1).is_none() && ended(until).is_some());
        }
        let call = Arc::new(visit.try_begin_request(2).unwrap());
        assert!(ended(100_000).is_none(), "a call may wait for units");
        let answer = call.try_charge_response(Bytes::from_static(b"abc")).unwrap();
        assert!(call.try_charge_response(answer.clone()).is_none(), "too much");
        assert_eq!((ended(9), ended(10)), (None, Some(CloseReason::SlowReader)));
        tokio::time::advance(9 * SECOND).await;
        drop(answer);
        assert!(ended(100_000).is_none(), "more may follow");
        drop(call);
        assert_eq!((ended(899), ended(900)), (None, Some(CloseReason::Idle)));
    }
}
