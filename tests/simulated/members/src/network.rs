//! The in-memory network of the members simulator. It carries whole gRPC requests between node
//! processes, and injects faults: delays, losses, duplicates and partitions.
//!
//! A request reaches the process that listens at its address when it arrives. The peer service of
//! that process checks the header, as in production. A process that has ended sends and answers
//! nothing more, whatever its tasks still do.
//!
//! Each message, and each write of a directory's metadata, is a *crash point*. A step can schedule
//! a process to crash at its nth crash point, to interrupt a join at any place.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use http_body_util::{BodyExt, Full};
use leasehold_consensus::{PeerChannelError, PeerGrpcChannel};
use leasehold_wire::internal::v1::{CallBackResponse, DescribeResponse, ReachResponse};
use prost::Message;
use tokio::time::Instant;
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::{Bytes, StdError, http};
use tower::util::BoxCloneSyncService;
use tower::{Service, ServiceExt, service_fn};

use crate::rng::SeededRng;
use crate::trace::HistoryTrace;

/// The network of one simulated run. Clones share its state.
#[derive(Clone)]
pub(crate) struct MemoryNetwork {
    state: Arc<Mutex<NetworkState>>,
    trace: HistoryTrace,
    /// When the wall clocks of all machines showed 0. Nodes order recoveries, and space replacements,
    /// by these clocks.
    wall_origin: Instant,
}

struct NetworkState {
    keeps_time_of_day: bool,
    rng: SeededRng,
    /// For each address, the process that listens there, and its service.
    listening: BTreeMap<String, (u64, PeerGrpcChannel)>,
    /// For an address that another process has taken, the former listener, if its connections last.
    former_listeners: BTreeMap<String, (u64, PeerGrpcChannel)>,
    running: BTreeSet<u64>,
    /// For each process that is scheduled to crash, the number of crash points until then.
    crash_countdowns: BTreeMap<u64, u64>,
    /// The response that a leader gets when it calls back any joining node to verify its address.
    /// It is set only under the bug `CallbackSkipped`.
    forged_callback: Option<CallBackResponse>,
    /// For an address, what its node seems to say about itself if it can't be reached. It is set
    /// only under the bug `MajorityFounds`.
    forged_descriptions: BTreeMap<String, DescribeResponse>,
    /// For a process, whom all others seem to reach. It is set only under the bug `StepDownIgnoresReach`.
    forged_reach: BTreeMap<u64, ReachResponse>,
    /// One side of a partition. These processes can reach only each other.
    partitioned: BTreeSet<u64>,
    /// The pairs of processes of which the first can't call the second.
    cut_lines: BTreeSet<(u64, u64)>,
    /// Whether losses and duplicates are switched off. Messages are still delayed.
    is_reliable: bool,
    /// Whether the Raft core of any process has failed.
    has_raft_failed: bool,
    /// How long a process keeps running after its Raft core has failed.
    shutdown_time: Duration,
    /// Timeouts that replace the deadlines of requests, by the end of their path.
    timeouts: BTreeMap<&'static str, Duration>,
    /// How long a new connection to an address takes, if not zero.
    connect_times: BTreeMap<String, Duration>,
    /// The last AppendEntries from each process to each address. It is set only under the bug
    /// `FailedLeaderKeepsSending`.
    last_appends: Option<BTreeMap<(u64, String), RecordedRequest>>,
}

type RecordedRequest = (http::request::Parts, Bytes);

/// What happens to one request and its response.
struct DeliveryPlan {
    request_delay: Duration,
    response_delay: Duration,
    is_lost: bool,
    is_response_lost: bool,
    duplicate_after: Option<Duration>,
}

/// The requests for which a node opens a new connection.
const METHODS_ON_NEW_CONNECTIONS: [&str; 3] = ["/Describe", "/Join", "/CallBack"];
/// The compression flag and the length, before each message.
const GRPC_PREFIX_BYTES: usize = 5;
const MAX_DELAY_US: u64 = 20_000;
/// How long a sender waits for a response if its request has no deadline.
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(3);
/// Replaces [`DEFAULT_TIMEOUT`] for an AppendEntries while messages are lost. TCP would retransmit
/// it or break the connection, so the leader's own timeout is too long to recover from losses.
const LOSSY_APPEND_TIMEOUT: Duration = Duration::from_millis(600);
/// The interval of the simulated nodes' Raft heartbeats.
const REPEAT_INTERVAL: Duration = Duration::from_millis(100);

impl MemoryNetwork {
    pub(crate) fn new(rng: SeededRng, trace: HistoryTrace) -> Self {
        let state = NetworkState {
            rng,
            listening: BTreeMap::new(),
            former_listeners: BTreeMap::new(),
            running: BTreeSet::new(),
            crash_countdowns: BTreeMap::new(),
            forged_callback: None,
            forged_descriptions: BTreeMap::new(),
            forged_reach: BTreeMap::new(),
            partitioned: BTreeSet::new(),
            cut_lines: BTreeSet::new(),
            is_reliable: false,
            has_raft_failed: false,
            shutdown_time: Duration::ZERO,
            timeouts: BTreeMap::new(),
            connect_times: BTreeMap::new(),
            last_appends: None,
            keeps_time_of_day: true,
        };
        Self { state: Arc::new(Mutex::new(state)), trace, wall_origin: Instant::now() }
    }

    /// From now on, the wall clock of each new process shows 0 at its start, as without a battery.
    pub(crate) fn lose_time_of_day(&self) {
        self.lock().keeps_time_of_day = false;
    }

    /// When the wall clock of a process that starts now showed 0.
    pub(crate) fn wall_origin(&self) -> Instant {
        if self.lock().keeps_time_of_day { self.wall_origin } else { Instant::now() }
    }

    /// The function with which `process` connects to an address.
    pub(crate) fn dial(&self, process: u64) -> Arc<dyn Fn(&str) -> PeerGrpcChannel + Send + Sync> {
        self.begin_process(process);
        let network = self.clone();
        Arc::new(move |address| {
            let network = network.clone();
            let address = address.to_owned();
            BoxCloneSyncService::new(service_fn(move |request| {
                network.clone().call_with_deadline(process, address.clone(), request)
            }))
        })
    }

    /// Ends `process` at its `count`th crash point from now.
    pub(crate) fn crash_after(&self, process: u64, count: u64) {
        self.lock().crash_countdowns.insert(process, count);
    }

    pub(crate) fn forge_callbacks(&self, response: CallBackResponse) {
        self.lock().forged_callback = Some(response);
    }

    pub(crate) fn forge_description(&self, address: &str, response: DescribeResponse) {
        self.lock().forged_descriptions.insert(address.to_owned(), response);
    }

    /// The connections to the process at `address` last until it ends, even if another process
    /// takes the address. That happens when a DNS record changes.
    pub(crate) fn keep_connections(&self, address: &str) {
        let mut state = self.lock();
        let listener = state.listening.remove_entry(address);
        state.former_listeners.extend(listener);
    }

    /// Counts a crash point of `process`. Returns whether the process still runs.
    pub(crate) fn survives_crash_point(&self, process: u64) -> bool {
        let mut state = self.lock();
        let crashes_now = match state.crash_countdowns.get_mut(&process) {
            Some(remaining) => {
                *remaining = remaining.saturating_sub(1);
                *remaining == 0
            }
            None => false,
        };
        if crashes_now {
            self.trace.record(format_args!("process {process} ends in the middle of a join"));
            state.end_process(process);
        }
        state.running.contains(&process)
    }

    pub(crate) fn listen(&self, process: u64, address: &str, service: PeerGrpcChannel) {
        self.lock().listening.insert(address.to_owned(), (process, service));
    }

    pub(crate) fn begin_process(&self, process: u64) {
        self.lock().running.insert(process);
    }

    pub(crate) fn end_process(&self, process: u64) {
        self.lock().end_process(process);
    }

    /// Ends a process because its Raft core has failed.
    pub(crate) async fn fail_process(&self, process: u64) {
        let shutdown_time = self.lock().shutdown_time;
        if !shutdown_time.is_zero() {
            tokio::time::sleep(shutdown_time).await;
        }
        let mut state = self.lock();
        state.has_raft_failed |= state.running.contains(&process);
        state.end_process(process);
    }

    pub(crate) fn set_shutdown_time(&self, shutdown_time: Duration) {
        self.lock().shutdown_time = shutdown_time;
    }

    /// From now on, the network fails a request to `method` after `timeout`.
    pub(crate) fn set_timeout(&self, method: &'static str, timeout: Duration) {
        self.lock().timeouts.insert(method, timeout);
    }

    pub(crate) fn set_connect_time(&self, address: &str, time: Duration) {
        self.lock().connect_times.insert(address.to_owned(), time);
    }

    pub(crate) fn record_appends(&self) {
        self.lock().last_appends = Some(BTreeMap::new());
    }

    /// Repeats the last recorded AppendEntries of `process` to each follower, until it ends.
    pub(crate) fn repeat_recorded_appends(&self, process: u64) {
        let appends = self.lock().last_appends.take().into_iter().flatten();
        for ((_, address), (head, body)) in appends.filter(|((from, _), _)| *from == process) {
            let network = self.clone();
            tokio::spawn(async move {
                while network.is_running(process) {
                    let (head, body) = (head.clone(), body.clone());
                    drop(network.clone().deliver(process, address.clone(), head, body).await);
                    tokio::time::sleep(REPEAT_INTERVAL).await;
                }
            });
        }
    }

    pub(crate) fn has_raft_failed(&self) -> bool {
        self.lock().has_raft_failed
    }

    pub(crate) fn is_running(&self, process: u64) -> bool {
        self.lock().running.contains(&process)
    }

    pub(crate) fn partition(&self, group: BTreeSet<u64>) {
        self.lock().partitioned = group;
    }

    pub(crate) fn cut_lines(&self, pairs: BTreeSet<(u64, u64)>) {
        self.lock().cut_lines = pairs;
    }

    pub(crate) fn is_cut(&self, from: u64, to: u64) -> bool {
        self.lock().cut_lines.contains(&(from, to))
    }

    pub(crate) fn forge_reach(&self, asking_process: u64, node_ids: Vec<u64>) {
        self.lock().forged_reach.insert(asking_process, ReachResponse { node_ids });
    }

    /// From now on, every message arrives soon, and once.
    pub(crate) fn stop_faults(&self) {
        let mut state = self.lock();
        state.partitioned.clear();
        state.crash_countdowns.clear();
        state.is_reliable = true;
    }

    pub(crate) fn is_reliable(&self) -> bool {
        self.lock().is_reliable
    }

    /// From now on, messages can again be lost and duplicated.
    pub(crate) fn resume_faults(&self) {
        self.lock().is_reliable = false;
    }

    /// Removes the listener at `address`.
    pub(crate) fn stop_listening(&self, address: &str) {
        self.lock().listening.remove(address);
    }

    /// Carries a message between an engine and a node in one direction. Returns whether it arrives.
    pub(crate) async fn transmit_engine_message(&self) -> bool {
        let plan = self.lock().draw_delivery();
        tokio::time::sleep(plan.request_delay).await;
        !plan.is_lost
    }

    /// Carries a request and its response. As with a real connection, the sender gets an error at
    /// its deadline.
    async fn call_with_deadline(
        self,
        from: u64,
        address: String,
        request: http::Request<Body>,
    ) -> Result<http::Response<Body>, PeerChannelError> {
        let timeout = self.lock().timeout_of(&request);
        match tokio::time::timeout(timeout, self.round_trip(from, address, request)).await {
            Ok(result) => result,
            Err(_) => Ok(Status::deadline_exceeded("no answer in time").into_http()),
        }
    }

    /// Carries a request and its response. If either is lost, this never returns.
    async fn round_trip(
        self,
        from: u64,
        address: String,
        request: http::Request<Body>,
    ) -> Result<http::Response<Body>, PeerChannelError> {
        let (head, body) = request.into_parts();
        let body = body.collect().await.map_err(StdError::from)?.to_bytes();
        let method = head.uri.path().rsplit('/').next().unwrap_or_default().to_owned();
        if method == "Append"
            && let Some(appends) = &mut self.lock().last_appends
        {
            appends.insert((from, address.clone()), (head.clone(), body.clone()));
        }
        let plan = self.lock().draw_delivery();
        self.trace.record(format_args!("{from} -> {address} {method} {}", digest(&body)));
        if !self.survives_crash_point(from) || plan.is_lost {
            return std::future::pending().await;
        }
        if let Some(after) = plan.duplicate_after {
            let duplicate = self.clone().deliver(from, address.clone(), head.clone(), body.clone());
            tokio::spawn(async move {
                tokio::time::sleep(after).await;
                drop(duplicate.await);
            });
        }
        let connect_time = self.lock().connect_times.get(&address).copied();
        let connect_time = connect_time.filter(|_| opens_connection(head.uri.path(), &body));
        tokio::time::sleep(connect_time.unwrap_or_default() + plan.request_delay).await;
        let response = self.clone().deliver(from, address, head, body).await?;
        if let Some(reason) = response.headers().get("grpc-message") {
            self.trace
                .record(format_args!("{from} is refused: {}", reason.to_str().unwrap_or_default()));
        }
        tokio::time::sleep(plan.response_delay).await;
        self.survives_crash_point(from);
        if plan.is_response_lost || !self.lock().running.contains(&from) {
            return std::future::pending().await;
        }
        Ok(response)
    }

    /// Calls the service at `address`. This never returns if the request can't reach the service,
    /// or if the response can't get back.
    async fn deliver(
        self,
        from: u64,
        address: String,
        head: http::request::Parts,
        body: Bytes,
    ) -> Result<http::Response<Body>, PeerChannelError> {
        let path = head.uri.path();
        let forged = self.lock().forged_callback;
        if let Some(response) = forged
            && path.ends_with("/CallBack")
        {
            return Ok(build_response(&response));
        }
        let forged = self.lock().forged_reach.get(&from).cloned();
        if let Some(response) = forged.filter(|_| path.ends_with("/Reach")) {
            return Ok(build_response(&response));
        }
        let listener = self.lock().find_listener(from, &address, opens_connection(path, &body));
        let Some((to, mut service)) = listener else {
            let forged = self.lock().forged_descriptions.get(&address).cloned();
            return match forged.filter(|_| path.ends_with("/Describe")) {
                Some(response) => Ok(build_response(&response)),
                None => std::future::pending().await,
            };
        };
        if !self.survives_crash_point(to) {
            return std::future::pending().await;
        }
        let response = service.ready().await?.call(build_request(&head, &body)).await?;
        if self.lock().can_reach(to, from) {
            return Ok(response);
        }
        std::future::pending().await
    }

    fn lock(&self) -> MutexGuard<'_, NetworkState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl NetworkState {
    fn timeout_of(&self, request: &http::Request<Body>) -> Duration {
        let path = request.uri().path();
        match self.timeouts.iter().find(|(method, _)| path.ends_with(**method)) {
            Some((_, timeout)) => *timeout,
            None if path.ends_with("/Append") && !self.is_reliable => LOSSY_APPEND_TIMEOUT,
            None => grpc_timeout(request.headers()).unwrap_or(DEFAULT_TIMEOUT),
        }
    }

    fn end_process(&mut self, process: u64) {
        self.running.remove(&process);
        self.crash_countdowns.remove(&process);
        self.partitioned.remove(&process);
        self.listening.retain(|_, (listener, _)| *listener != process);
        self.former_listeners.retain(|_, (listener, _)| *listener != process);
    }

    /// The process that gets a request from `from`, and its service.
    fn find_listener(
        &self,
        from: u64,
        address: &str,
        is_new_connection: bool,
    ) -> Option<(u64, PeerGrpcChannel)> {
        let former = self.former_listeners.get(address).filter(|_| !is_new_connection);
        let listener = former.or_else(|| self.listening.get(address));
        let is_open = |to| self.can_reach(from, to) && !self.cut_lines.contains(&(from, to));
        listener.filter(|(to, _)| is_open(*to)).cloned()
    }

    fn can_reach(&self, from: u64, to: u64) -> bool {
        let both_run = self.running.contains(&from) && self.running.contains(&to);
        both_run && self.partitioned.contains(&from) == self.partitioned.contains(&to)
    }

    fn draw_delivery(&mut self) -> DeliveryPlan {
        let mut delay = || Duration::from_micros(self.rng.below(MAX_DELAY_US));
        let request_delay = delay();
        let response_delay = delay();
        let duplicate_delay = delay();
        let has_faults = !self.is_reliable;
        DeliveryPlan {
            request_delay,
            response_delay,
            is_lost: self.rng.chance_percent(2) && has_faults,
            is_response_lost: self.rng.chance_percent(2) && has_faults,
            duplicate_after: (self.rng.chance_percent(2) && has_faults)
                .then_some(duplicate_delay * 20),
        }
    }
}

/// A probe is an empty request of the same methods, on the member's standing connection.
fn opens_connection(path: &str, body: &Bytes) -> bool {
    let is_probe = body.len() == GRPC_PREFIX_BYTES;
    !is_probe && METHODS_ON_NEW_CONNECTIONS.iter().any(|method| path.ends_with(method))
}

fn build_request(head: &http::request::Parts, body: &Bytes) -> http::Request<Body> {
    let body = Body::new(Full::new(body.clone()));
    let mut request = http::Request::new(body);
    *request.method_mut() = head.method.clone();
    *request.uri_mut() = head.uri.clone();
    *request.headers_mut() = head.headers.clone();
    *request.version_mut() = head.version;
    request
}

/// A successful gRPC response, framed as a server writes it.
fn build_response(message: &impl Message) -> http::Response<Body> {
    let encoded = message.encode_to_vec();
    let length = u32::try_from(encoded.len()).unwrap_or(0).to_be_bytes();
    // A gRPC frame: the flag for "not compressed", the length, and the message.
    let frame = Bytes::from([&[0], &length[..], &encoded].concat());
    let mut trailers = http::HeaderMap::new();
    trailers.insert("grpc-status", http::HeaderValue::from_static("0"));
    let body = Full::new(frame).with_trailers(std::future::ready(Some(Ok(trailers))));
    let mut response = http::Response::new(Body::new(body));
    let content_type = http::HeaderValue::from_static("application/grpc");
    response.headers_mut().insert(http::header::CONTENT_TYPE, content_type);
    response
}

/// The deadline of a gRPC request, from its header.
fn grpc_timeout(headers: &http::HeaderMap) -> Option<Duration> {
    let text = headers.get("grpc-timeout")?.to_str().ok()?;
    let (number, unit) = text.split_at_checked(text.len().checked_sub(1)?)?;
    let number: u64 = number.parse().ok()?;
    match unit {
        "S" => Some(Duration::from_secs(number)),
        "m" => Some(Duration::from_millis(number)),
        "u" => Some(Duration::from_micros(number)),
        "n" => Some(Duration::from_nanos(number)),
        _ => None,
    }
}

/// The FNV-1a hash of a request's body, which stands for its content in the trace.
fn digest(bytes: &[u8]) -> u64 {
    let mix = |digest: u64, byte: &u8| (digest ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3);
    bytes.iter().fold(0xcbf2_9ce4_8422_2325, mix)
}
