//! A benchmark of the usage history and the dashboard at scale: 1,000 features, all in use at 100
//! nodes in five sites. It prints CPU times and sizes (`make slow T=scale`).
//!
//! It first records a simulated day of history, and then requests each dashboard page nine times.
//! The other nodes are simulated by canned reports and responses. Everything that the serving node
//! does with them is real, from decoding their bytes to writing the page to a socket.

#![allow(clippy::print_stdout)] // Figures for people.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use http_body_util::{BodyExt, Full};
use leasehold_actor::CancellationToken;
use leasehold_consensus::{Backup, BackupHeader};
use leasehold_core::activity::{
    Activity, ActivityCursor, ActivityPage, ActivityRequest, ActivitySnapshot, NodeStanding,
};
use leasehold_core::entitlement::{Date, FeatureLine, LicenseSet, SetKind};
use leasehold_core::grantor::message::{GrantorReport, PoolUse};
use leasehold_core::id::{Incarnation, NodeId, ProcessId};
use leasehold_core::ledger::command::{AllocationAction, Command, OperatorOrder};
use leasehold_core::ledger::{Ledger, RecoveryEdit, RecoveryMode, Replica};
use leasehold_core::time::{Moment, Now};
use leasehold_core::units::Units;
use leasehold_core::usage::history::{ClusterRoster, HistoryRecorder, MinuteRecord};
use leasehold_core::usage::{CounterValues, Segment, Series, UsageCounter, UsageCounts};
use leasehold_dashboard::{AdminServices, DashboardBackend, SessionStore};
use leasehold_local_cluster::rng::SeededRng;
use leasehold_node::actors::history::archive::HistoryArchive;
use leasehold_node::actors::history::query;
use leasehold_node::calendar::Calendar;
use leasehold_node::certificates::Certificates;
use leasehold_node::fanout::{NodeResponses, denials, holders};
use leasehold_node::peers::{AgedReport, NodeReports, node_reports};
use leasehold_node::testing::ledgers;
use leasehold_proto::internal::v1::FiguresResponse;
use leasehold_proto::v1;
use leasehold_storage::{DataDirectory, DirectoryOpenOptions, MembershipState};
use leasehold_transport::{Listener, ListenerKind, ListenerLimits, Transport, serve_http};
use prost::Message;
use rustix::time::{ClockId, clock_gettime};
use tempfile::TempDir;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tonic::body::Body;
use tonic::codegen::http::{HeaderMap, Request, Response};

use crate::access::required_role;
use crate::doctor::store::DiagnosticRunStore;
use crate::service::status::{self, StatusSources};

/// The start of the simulated day as Unix time: 2026-12-20, midnight.
const DAY_START_S: u64 = 1_797_724_800;
const NODES: u64 = 100;
const FEATURE: &str = "engine.voice-0";
const PAGES: [&str; 14] = [
    "/",
    "/features",
    "/feature?name=engine.voice-0",
    "/nodes",
    "/node?id=1",
    "/sets",
    "/engines",
    "/denials",
    "/usage",
    "/events",
    "/diagnostics",
    "/diagnostics?run=1&compare=2",
    "/vendor",
    "/settings",
];

#[tokio::test]
#[ignore = "measures a release build: make slow T=scale"]
async fn a_day_of_a_large_cluster() {
    let home = tempfile::tempdir().unwrap();
    let replica = Replica { ledger: large_ledger(), ..Replica::default() };
    let reports = record_a_day(&mut open_archive(&home), &replica.ledger);
    let files = std::fs::read_dir(home.path().join("history")).unwrap();
    let bytes: u64 = files.map(|file| file.unwrap().metadata().unwrap().len()).sum();
    println!("a day of history takes {} kB on the disk of each node", bytes / 1_000);

    let node = Arc::new(SimulatedFollower::new(replica, &home, reports));
    let began = thread_cpu_time();
    node.history(&v1::ShowHistoryRequest { last_s: 86_400, ..Default::default() });
    println!("the peaks of all features in that day take {:?}", thread_cpu_time() - began);
    let (address, cookie) = serve_dashboard(node).await;
    for page in PAGES {
        let mut times = Vec::new();
        let mut bytes = 0;
        for _ in 0..9 {
            let began = thread_cpu_time();
            let response = http_request(address, &format!("GET {page}"), &cookie, "").await;
            times.push(thread_cpu_time() - began);
            assert!(response.starts_with("HTTP/1.1 200"), "{page}: {response}");
            bytes = response.len();
        }
        times.sort();
        let [median, max] = [times[4], times[8]].map(|time| time.as_millis());
        println!("{page:<30} {:>4} KiB {median:>4} ms, at most {max} ms", bytes.div_ceil(1_024));
    }
}

/// A backup delays a checkout only while it copies the ledger, because no entry is applied then.
#[test]
#[ignore = "measures a release build: make slow T=scale"]
fn a_backup_of_a_large_cluster() {
    let mut ledger = large_ledger();
    ledger.recover(&keep_all_members(&ledger));
    let mut counted = UsageCounts::default();
    for pool in ledger.pools().values() {
        counted.add(
            &pool.spec.feature,
            SetKind::Production,
            &CounterValues::single(UsageCounter::Recognitions, 9),
        );
    }
    let series = ledger.usage().totals.series;
    for number in 1..=400 {
        let day = Date::from_unix_ms(1_000 * (DAY_START_S + number * 86_400).cast_signed());
        let segment = Segment { series, number, counted: counted.clone(), day };
        ledgers::apply(&mut ledger, &Command::AggregateUsage { node: NodeId(1), segment });
    }
    let (cluster, node, level) = (ledgers::CLUSTER, NodeId(1), ledger.level());
    let header = BackupHeader { cluster, node, term: 1, index: 1, saved_unix_ms: 0, level };
    for _ in 0..5 {
        let began = thread_cpu_time();
        let backup = Backup { header, ledger: ledger.without_allocations() };
        let copy_time = thread_cpu_time() - began;
        let bytes = backup.to_bytes().unwrap();
        Backup::from_bytes(&bytes).unwrap();
        let whole_time = thread_cpu_time() - began;
        println!(
            "a backup of {} kB: {copy_time:?} to copy, {whole_time:?} with its check",
            bytes.len() / 1_000
        );
        assert!(copy_time < Duration::from_millis(10) && whole_time < Duration::from_secs(1));
    }
}

/// A recovery that only raises the format level, so that the ledger stores usage by day.
fn keep_all_members(ledger: &Ledger) -> RecoveryEdit {
    RecoveryEdit {
        mode: RecoveryMode::Takeover,
        survivors: ledger
            .nodes()
            .map(|(id, node)| (id, (node.site.clone(), node.name.clone())))
            .collect(),
        closed_leases: Vec::new(),
        order: OperatorOrder::default(),
        wall_ms: 0,
        next_series: Series::default(),
    }
}

fn open_archive(home: &TempDir) -> HistoryArchive {
    let options = DirectoryOpenOptions {
        node: NodeId(1),
        incarnation: Incarnation([1; 16]),
        was_moved: false,
        was_restored: false,
        is_rehearsal: false,
    };
    let directory = DataDirectory::open(home.path(), options).unwrap();
    HistoryArchive::open(directory.history().open().unwrap()).unwrap()
}

/// The processor time of this thread, which does all the work.
fn thread_cpu_time() -> Duration {
    clock_gettime(ClockId::ThreadCPUTime).try_into().unwrap()
}

/// A ledger with 50 license sets of 20 features each, in which every node holds 300 units of every
/// feature.
fn large_ledger() -> Ledger {
    let mut ledger = ledgers::cluster_ledger(&["a", "b", "c", "d", "e"].repeat(20));
    let sets = (0..50).map(|set| {
        let feature = |number| format!("engine.voice-{}", 20 * set + number).parse().unwrap();
        let features =
            (0..20).map(|number| FeatureLine { feature: feature(number), units: 30_000 }).collect();
        LicenseSet {
            features,
            ..ledgers::production_set(&format!("set-{set}"), "2026-01-01", "2028-01-01", 1)
        }
    });
    ledgers::apply(&mut ledger, &ledgers::install_command(1, sets.collect()));
    let units = Units::new(300).unwrap();
    let draws: Vec<AllocationAction> =
        ledger.pools().keys().map(|pool| AllocationAction::Draw { pool: *pool, units }).collect();
    for (node, epoch) in
        ledger.leases().map(|(node, lease)| (node, lease.epoch)).collect::<Vec<_>>()
    {
        for (operation, actions) in (1..).zip(draws.chunks(500).map(<[_]>::to_vec)) {
            ledgers::apply(&mut ledger, &Command::Operate { node, epoch, operation, actions });
        }
    }
    ledger
}

/// Records a day with few calls at night. Returns the last reports.
fn record_a_day(archive: &mut HistoryArchive, ledger: &Ledger) -> NodeReports {
    let roster = ClusterRoster::from_ledger(ledger);
    let at = |second: u64| Now {
        steady: Moment(second * 1_000),
        wall_ms: (second * 1_000).cast_signed(),
    };
    let mut recorder = HistoryRecorder::resume(MinuteRecord::default(), at(DAY_START_S));
    let mut rng = SeededRng::new(7);
    let report = |epoch| AgedReport { epoch, age_ms: 0, report: GrantorReport::default() };
    let mut reports: NodeReports =
        ledger.leases().map(|(node, lease)| (node, report(lease.epoch))).collect();
    let mut recording = Duration::ZERO;
    let mut storing = Duration::ZERO;
    for half_minute in 0..=2 * 1_440 {
        let is_day = (8..20).contains(&(half_minute / 120));
        let now = at(DAY_START_S + 30 * (half_minute + 1));
        for (node, request) in recorder.requests(now, &roster) {
            let report = &mut reports.get_mut(&node).unwrap().report;
            let entries = change_use(report, ledger, is_day, &mut rng);
            recorder.add_page(node, page(&request, entries, now), now.steady.0..now.steady.0);
        }
        let began = thread_cpu_time();
        let finished_minutes = recorder.advance(now, &roster, &BTreeMap::new(), &BTreeSet::new());
        recording += thread_cpu_time() - began;
        let began = thread_cpu_time();
        finished_minutes.iter().for_each(|minute| archive.store_minute(minute).unwrap());
        storing += thread_cpu_time() - began;
    }
    println!("the leader takes {:?} to record a second", recording / 86_400);
    println!("a node takes {:?} to keep a minute", storing / 1_440);
    reports
}

/// Simulates 30 s of calls at one node, and returns the changes.
fn change_use(
    report: &mut GrantorReport,
    ledger: &Ledger,
    is_day: bool,
    rng: &mut SeededRng,
) -> Vec<Activity> {
    let mut changes = Vec::new();
    let pool_uses = (1..).zip(ledger.pools().keys()).map(|(rank, pool)| {
        // Popularity follows Zipf's law: the first feature has 200 calls per node by day, the second
        // 100, and so on.
        let mean_milli_calls = if is_day { 200_000 } else { 20_000 } / rank;
        let before = report.pools.get_or_default(*pool).in_use;
        let in_use = in_use_after_half_a_minute(rng, before, mean_milli_calls);
        changes
            .extend((in_use != before).then_some(Activity::InUse { pool: *pool, units: in_use }));
        (*pool, PoolUse { in_use, free: 0 })
    });
    report.pools = pool_uses.collect();
    changes
}

/// A page whose entries are spread over the last 30 s.
fn page(request: &ActivityRequest, entries: Vec<Activity>, now: Now) -> ActivityPage {
    let standing = NodeStanding { is_serving: true, is_leased: true };
    let count = entries.len() as u64;
    let times_ms = (0..).map(|index| now.steady.0 - 30_000 + 30_000 * index / count.max(1));
    ActivityPage {
        first: request.cursor.unwrap_or(ActivityCursor { process: ProcessId::default(), next: 0 }),
        snapshot: request
            .needs_snapshot
            .then(|| ActivitySnapshot { standing, ..Default::default() }),
        entries: times_ms.zip(entries).collect(),
        complete_until_ms: now.steady.0,
        read_at_ms: now.steady.0,
        process_started_ms: 0,
    }
}

/// Simulates 30 s of calls, which last three minutes on average. `mean_milli_calls` is the average
/// number of concurrent calls, in thousandths.
fn in_use_after_half_a_minute(rng: &mut SeededRng, in_use: u64, mean_milli_calls: u64) -> u64 {
    // Each running call ends with a probability of a sixth.
    let ended: u64 = (0..in_use).map(|_| u64::from(rng.below(6) == 0)).sum();
    // A sixth of the calls begin in that time. Thousandths are rounded up or down by chance.
    let begun = (rng.below(mean_milli_calls / 3 + 1) + rng.below(1_000)) / 1_000;
    in_use - ended + begun
}

/// The node that serves the dashboard, with the encoded responses that other nodes would send it.
struct SimulatedFollower {
    replica: Replica,
    archive: HistoryArchive,
    runs: Mutex<DiagnosticRunStore>,
    node_reports: Bytes,
    holders: Vec<u8>,
    denials: Vec<u8>,
    /// Complete gRPC responses, by method name.
    canned_responses: BTreeMap<&'static str, Bytes>,
}

impl SimulatedFollower {
    fn new(replica: Replica, home: &TempDir, reports: NodeReports) -> Self {
        let [client, feature, site] = ["ivr-1234.east.example", FEATURE, "a"].map(str::to_owned);
        let holder =
            v1::Holder { client: client.clone(), feature, site, node_id: 1, ..Default::default() };
        let holders = v1::ListHoldersResponse {
            holders: vec![holder; 50],
            count: 5_000,
            ..Default::default()
        };
        let wanted = vec![v1::WantedUnits { feature: FEATURE.to_owned(), units: 1 }];
        let denied = v1::DeniedCheckout { client, wanted, node_id: 1, ..Default::default() };
        let denials = v1::ListDenialsResponse { denials: vec![denied; 100], ..Default::default() };
        let text = "node 17 at site b has opened a lease with epoch 4711".to_owned();
        let event = v1::Event {
            text: text.clone(),
            kind: "lease.opened".to_owned(),
            node_id: 1,
            ..Default::default()
        };
        let entry =
            v1::AuditEntry { action: "RemoveNode".to_owned(), detail: text, ..Default::default() };
        let mut runs = DiagnosticRunStore::new(NodeId(1), home.path().join("diagnostics"));
        for _ in 0..2 {
            runs.add(full_diagnostic_run());
        }
        let sets = status::wire_sets(&replica.ledger);
        let canned_responses = [
            ("Events", grpc_frame(&v1::EventsResponse { event: Some(event) }).repeat(1_000).into()),
            (
                "ListAudit",
                grpc_frame(&v1::ListAuditResponse {
                    entries: vec![entry; 100],
                    ..Default::default()
                }),
            ),
            ("ListSets", grpc_frame(&v1::ListSetsResponse { sets: sets.clone() })),
            (
                "ShowEntitlement",
                grpc_frame(&v1::ShowEntitlementResponse { sets, ..Default::default() }),
            ),
        ];
        let holders = holders.encode_to_vec();
        let denials = denials.encode_to_vec();
        Self {
            replica,
            archive: open_archive(home),
            runs: Mutex::new(runs),
            node_reports: node_reports::pack((reports, BTreeMap::new()), true)
                .unwrap()
                .encode_to_vec()
                .into(),
            holders,
            denials,
            canned_responses: canned_responses.into(),
        }
    }

    fn answer(&self, method: &str, request: &[u8]) -> Bytes {
        match method {
            "Status" => {
                let response = FiguresResponse::decode(self.node_reports.clone()).unwrap();
                let sources =
                    StatusSources::for_follower(node_reports::unpack(response).unwrap().0);
                let membership_state = MembershipState::Member {
                    cluster: ledgers::CLUSTER,
                    generation: Default::default(),
                };
                grpc_frame(&status::status_from_replica(
                    &self.replica,
                    membership_state,
                    &sources,
                    &Certificates::default(),
                ))
            }
            "ShowHistory" => grpc_frame(&self.history(&Message::decode(request).unwrap())),
            "ShowDiagnostics" => grpc_frame(
                &self.runs.lock().unwrap().show(Message::decode(request).unwrap()).unwrap(),
            ),
            "ListHolders" => grpc_frame(&holders::merge_responses(
                answers_from_all_nodes(&self.holders),
                &Message::decode(request).unwrap(),
            )),
            "ListDenials" => grpc_frame(&denials::merge_responses(
                answers_from_all_nodes(&self.denials),
                &Message::decode(request).unwrap(),
            )),
            other => self.canned_responses.get(other).cloned().unwrap_or_else(|| grpc_frame(&())),
        }
    }

    fn history(&self, request: &v1::ShowHistoryRequest) -> v1::ShowHistoryResponse {
        query::run_query(&self.archive, None, &Calendar::default(), DAY_START_S + 86_400, request)
            .unwrap()
    }
}

/// A run in which each node has checked its path to each other node.
fn full_diagnostic_run() -> v1::DiagnosticRun {
    let result = v1::DiagnosticResult::Passed.into();
    let step = v1::DiagnosticStep {
        result,
        seen: "connected to 192.0.2.17:7402".to_owned(),
        ..Default::default()
    };
    let paths = (0..NODES * NODES).map(|number| v1::DiagnosticPath {
        from_node: number / NODES + 1,
        to_node: number % NODES + 1,
        address: "node-17.b.example:7402".to_owned(),
        result,
        steps: vec![step.clone(); 7],
        ..Default::default()
    });
    v1::DiagnosticRun { paths: paths.collect(), ..Default::default() }
}

fn answers_from_all_nodes<T: Message + Default>(answer: &[u8]) -> NodeResponses<T> {
    (1..=NODES).map(|node| (NodeId(node), T::decode(answer).ok())).collect()
}

/// A message as gRPC sends it.
fn grpc_frame(message: &impl Message) -> Bytes {
    let length = u32::try_from(message.encoded_len()).unwrap().to_be_bytes();
    [&[0][..], &length, &message.encode_to_vec()].concat().into()
}

/// Serves the dashboard, and signs in. Returns its address and the cookie.
async fn serve_dashboard(node: Arc<SimulatedFollower>) -> (SocketAddr, String) {
    let services = AdminServices::new(tower::service_fn(move |request: Request<Body>| {
        let node = Arc::clone(&node);
        async move {
            let (head, body) = request.into_parts();
            let request = body.collect().await.unwrap().to_bytes();
            let response = node.answer(head.uri.path().rsplit('/').next().unwrap(), &request[5..]);
            let ok = HeaderMap::from_iter([("grpc-status".parse().unwrap(), 0.into())]);
            let body = Full::new(response).with_trailers(std::future::ready(Some(Ok(ok))));
            Ok::<_, Infallible>(Response::new(Body::new(body)))
        }
    }));
    let kind = ListenerKind::Dashboard;
    let sessions = SessionStore::default();
    let stop = CancellationToken::new();
    let listener = Listener::bind(
        kind,
        ([127, 0, 0, 1], 0).into(),
        Transport::PlainText,
        ListenerLimits::for_kind(kind),
    )
    .unwrap();
    let address = listener.address();
    let link = sessions.create_link(None, None).unwrap();
    let record_audit = Arc::new(drop);
    let backend = DashboardBackend {
        services,
        required_role,
        record_audit,
        sessions,
        node_id: 1,
        port: 0,
        is_encrypted: false,
        shutdown: stop.clone(),
    };
    tokio::spawn(serve_http(listener, leasehold_dashboard::router(backend), stop));
    let response = http_request(address, "POST /sign-in", "", &format!("token={link}")).await;
    let (_, cookie) = response.split_once("set-cookie: ").unwrap();
    (address, cookie.split(';').next().unwrap().to_owned())
}

async fn http_request(address: SocketAddr, request: &str, cookie: &str, body: &str) -> String {
    let length = body.len();
    let request = format!(
        "{request} HTTP/1.1\r\nhost: node\r\norigin: http://node\r\ncookie: {cookie}\r\n\
         content-length: {length}\r\nconnection: close\r\n\r\n{body}"
    );
    let mut stream = TcpStream::connect(address).await.unwrap();
    let mut response = String::new();
    stream.write_all(request.as_bytes()).await.unwrap();
    stream.read_to_string(&mut response).await.unwrap();
    response
}
