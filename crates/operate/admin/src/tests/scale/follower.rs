//! The admin API of one node in the large cluster. The other nodes are simulated by canned reports
//! and responses, which this node decodes and merges as a real one does.

use std::collections::BTreeMap;
use std::sync::Mutex;

use bytes::Bytes;
use jiff::Timestamp;
use leasehold_history::archive::HistoryArchive;
use leasehold_history::calendar::Calendar;
use leasehold_history::capacity;
use leasehold_history::query;
use leasehold_history::tenant_query::TenantQuery;
use leasehold_ledger::Replica;
use leasehold_ledger::id::NodeId;
use leasehold_ledger::time::Moment;
use leasehold_node::certificates::Certificates;
use leasehold_node::fanout::{NodeResponses, denials, holders};
use leasehold_node::peers::{NodeReports, node_reports};
use leasehold_node::testing::ledgers;
use leasehold_storage::MembershipState;
use leasehold_wire::internal::v1::FiguresResponse;
use leasehold_wire::v1;
use prost::Message;
use tempfile::TempDir;
use tonic::Status;

use super::tenants::{FIRST_TENANT, TenantSources};
use crate::doctor::store::DiagnosticRunStore;
use crate::service::failover;
use crate::service::status::{self, StatusSources};

const NODES: u64 = super::NODE_SITES.len() as u64;
const FEATURE: &str = "engine.voice-0";

/// The node that serves the dashboard, with the encoded responses that other nodes would send it.
pub(super) struct SimulatedFollower {
    replica: Replica,
    archive: HistoryArchive,
    runs: Mutex<DiagnosticRunStore>,
    /// As the leader has them.
    reports: NodeReports,
    holders: Vec<u8>,
    denials: Vec<u8>,
    tenants: TenantSources,
    /// Complete gRPC responses, by method name.
    canned_responses: BTreeMap<&'static str, Bytes>,
}

impl SimulatedFollower {
    pub(super) fn new(
        replica: Replica,
        archive: HistoryArchive,
        home: &TempDir,
        reports: NodeReports,
    ) -> Self {
        let [client, feature, site] = ["ivr-1234.east.example", FEATURE, "a"].map(str::to_owned);
        let tenant = if replica.ledger.policy().is_empty() { "" } else { FIRST_TENANT }.to_owned();
        let holder =
            v1::Holder { client: client.clone(), feature, site, node_id: 1, ..Default::default() };
        let holders = v1::ListHoldersResponse {
            holders: vec![v1::Holder { tenant: tenant.clone(), ..holder }; 50],
            count: 5_000,
            ..Default::default()
        };
        let wanted = vec![v1::WantedUnits { feature: FEATURE.to_owned(), units: 1 }];
        let denied =
            v1::DeniedCheckout { client, tenant, wanted, node_id: 1, ..Default::default() };
        let denials = v1::ListDenialsResponse { denials: vec![denied; 100], ..Default::default() };
        let text = "node 17 at site b has opened a lease with epoch 4711".to_owned();
        let entry =
            v1::AuditEntry { action: "RemoveNode".to_owned(), detail: text, ..Default::default() };
        let mut runs = DiagnosticRunStore::new(home.path().join("diagnostics"));
        runs.add(diagnostic_run(|_| true));
        runs.add(diagnostic_run(|node| reports.contains_key(&NodeId(node))));
        let sets = crate::service::sets::wire_sets(&replica.ledger);
        let canned_responses = [
            ("Events", events()),
            ("ListSessions", sessions()),
            ("UsageTotals", usage_totals()),
            ("ListDiagnostics", earlier_runs()),
            (
                "ListAudit",
                grpc_frame(&v1::ListAuditResponse {
                    entries: vec![entry; 100],
                    ..Default::default()
                }),
            ),
            (
                "ListSets",
                grpc_frame(&v1::ListSetsResponse { sets: sets.clone(), ..Default::default() }),
            ),
            (
                "ShowEntitlement",
                grpc_frame(&v1::ShowEntitlementResponse { sets, ..Default::default() }),
            ),
        ];
        let holders = holders.encode_to_vec();
        let denials = denials.encode_to_vec();
        Self {
            tenants: TenantSources::new(&replica.ledger, &reports),
            replica,
            archive,
            runs: Mutex::new(runs),
            reports,
            holders,
            denials,
            canned_responses: canned_responses.into(),
        }
    }

    pub(super) fn answer(&self, method: &str, request: &[u8]) -> Result<Bytes, Status> {
        Ok(match method {
            "Status" => grpc_frame(&self.status(Message::decode(request).unwrap())),
            "ShowFailover" => grpc_frame(&failover::build_response(&self.replica, Moment(0))),
            "ShowHistory" => grpc_frame(&self.history(&Message::decode(request).unwrap())),
            "ShowCapacity" => grpc_frame(&self.capacity(&Message::decode(request).unwrap())),
            "ListTenants" => grpc_frame(
                &self.tenants.list(&self.replica.ledger, &Message::decode(request).unwrap()),
            ),
            "ShowTenantHistory" => {
                grpc_frame(&self.tenant_history(Message::decode(request).unwrap())?)
            }
            "ShowDiagnostics" => grpc_frame(
                &self.runs.lock().unwrap().show(Message::decode(request).unwrap(), "1").unwrap(),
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
        })
    }

    /// It includes the leader's work, because the leader also serves pages.
    fn status(&self, request: v1::StatusRequest) -> v1::StatusResponse {
        let sent =
            node_reports::pack(self.reports.clone(), BTreeMap::new()).unwrap().encode_to_vec();
        let received = FiguresResponse::decode(Bytes::from(sent)).unwrap();
        let (reports, _): (_, node_reports::ReplicationLag) =
            leasehold_node::peers::decode(&received.payload).unwrap();
        let sources = StatusSources::for_follower(reports);
        let member =
            MembershipState::Member { cluster: ledgers::CLUSTER, generation: Default::default() };
        status::status_from_replica(
            &self.replica,
            member,
            &sources,
            &Certificates::default(),
            request,
        )
    }

    fn tenant_history(
        &self,
        request: v1::ShowTenantHistoryRequest,
    ) -> Result<v1::ShowTenantHistoryResponse, Status> {
        let ledger = &self.replica.ledger;
        let now_s = Timestamp::now().as_second().cast_unsigned();
        let tenant = Some(ledger.tenant_id(&request.tenant).unwrap_or_default());
        let query =
            TenantQuery::of_archive(&Calendar::default(), now_s, tenant, &request.query.unwrap());
        let query = query?.with_max_series(request.max_series);
        let rows = query.rows(&self.archive, |id| ledger.tenant_name(id).cloned())?;
        Ok(v1::ShowTenantHistoryResponse { rows, ..Default::default() })
    }

    fn capacity(&self, request: &v1::ShowCapacityRequest) -> v1::ShowCapacityResponse {
        let now_s = Timestamp::now().as_second().cast_unsigned();
        let response =
            capacity::run_query(&self.archive, None, &Calendar::default(), now_s, request);
        let mut response = response.unwrap();
        capacity::add_licenses(&mut response, request, &self.replica.ledger, 0, now_s);
        response
    }

    fn history(&self, request: &v1::ShowHistoryRequest) -> v1::ShowHistoryResponse {
        let now_s = Timestamp::now().as_second().cast_unsigned();
        query::run_query(&self.archive, None, &Calendar::default(), now_s, request).unwrap()
    }
}

/// A full event log, in which each node has lost its lease and got a new one several times.
fn events() -> Bytes {
    let now_ms = Timestamp::now().as_millisecond();
    let events = (0..1_000).map(|number| {
        let node_id = number % NODES + 1;
        let verb = if (number / NODES).is_multiple_of(2) { "opened" } else { "ended" };
        v1::Event {
            number,
            unix_ms: now_ms - 60_000 * (1_000 - number.cast_signed()),
            kind: format!("lease.{verb}"),
            text: format!("the lease of node {node_id} with epoch 4711 has {verb}"),
            node_id,
            ..Default::default()
        }
    });
    events.flat_map(|event| grpc_frame(&v1::EventsResponse { event: Some(event) })).collect()
}

fn sessions() -> Bytes {
    let sessions = (1..=1_000).map(|number| v1::DashboardSession {
        number,
        who: format!("person-{number}@example.com"),
        role: "viewer".to_owned(),
        address: "192.0.2.17".to_owned(),
        invited_by: "alice".to_owned(),
        is_shared: true,
        ..Default::default()
    });
    grpc_frame(&v1::ListSessionsResponse { sessions: sessions.collect() })
}

fn usage_totals() -> Bytes {
    let counts = ["checkouts", "recognitions"].map(|name| (name.to_owned(), 1_234_567));
    let rows = (0..1_000).map(|number| v1::UsageRow {
        feature: format!("engine.voice-{number}"),
        folded: counts.clone().into(),
        reported: counts.clone().into(),
        acknowledged: counts.clone().into(),
        ..Default::default()
    });
    grpc_frame(&v1::UsageTotalsResponse { rows: rows.collect(), ..Default::default() })
}

fn earlier_runs() -> Bytes {
    let unix_ms = Timestamp::now().as_millisecond();
    let runs = (1..=20).map(|number| v1::DiagnosticRun { number, unix_ms, ..Default::default() });
    grpc_frame(&v1::ListDiagnosticsResponse { runs: runs.collect() })
}

/// A run in which each node that is up has checked its path to each other node.
fn diagnostic_run(is_up: impl Fn(u64) -> bool) -> v1::DiagnosticRun {
    let passed = v1::DiagnosticStep {
        kind: v1::DiagnosticStepKind::Connection.into(),
        result: v1::DiagnosticResult::Passed.into(),
        seen: "connected to 192.0.2.17:7402".to_owned(),
        ..Default::default()
    };
    let path = |(from_node, to_node): (u64, u64)| {
        let mut steps = vec![passed.clone(); 7];
        if !is_up(to_node) {
            steps[1].set_result(v1::DiagnosticResult::Failed);
            steps[1].set_fault(v1::DiagnosticFault::PacketsDropped);
            steps[1].seen =
                format!("packets are dropped: 192.0.2.{to_node}:7402 did not answer in 3 s");
            steps[1].repair = format!(
                "In the firewall, allow TCP from node {from_node} to 192.0.2.{to_node}, port 7402. If \
                 that is allowed, check that the machine of node {to_node} is up."
            );
        }
        v1::DiagnosticPath {
            from_node,
            to_node,
            address: format!("node-{to_node}.example:7402"),
            result: steps[1].result,
            steps,
            round_trip_us: 300 + 12_000 * (from_node % 5).abs_diff(to_node % 5).pow(2),
        }
    };
    let (sources, silent_nodes): (Vec<u64>, _) = (1..=NODES).partition(|node| is_up(*node));
    let pairs = sources.into_iter().flat_map(|from| (1..=NODES).map(move |to| (from, to)));
    let paths = pairs.filter(|(from, to)| from != to).map(path).collect();
    v1::DiagnosticRun { all: true, paths, silent_nodes, ..Default::default() }
}

fn answers_from_all_nodes<T: Message + Default>(answer: &[u8]) -> NodeResponses<T> {
    (1..=NODES).map(|node| (NodeId(node), T::decode(answer).ok())).collect()
}

/// A message as gRPC sends it.
fn grpc_frame(message: &impl Message) -> Bytes {
    let length = u32::try_from(message.encoded_len()).unwrap().to_be_bytes();
    [&[0][..], &length, &message.encode_to_vec()].concat().into()
}
