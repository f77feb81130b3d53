//! A fake license server node with fault injection, for the SDK conformance suite.
//!
//! It serves the real gRPC licensing API. Steps of a scenario, such as `a denies EXHAUSTED`, change
//! its [`NodeScript`]: it can deny checkouts, and delay or drop responses. Each node has its own
//! single-threaded runtime, so that it can crash (the runtime is dropped) or hang (its thread is
//! blocked). The checkouts themselves are in the [`ScriptedClusterState`], which all nodes share.

use std::collections::BTreeMap;
use std::net::{Shutdown, SocketAddr};
use std::os::fd::AsFd;
use std::sync::{Arc, mpsc};
use std::time::Duration;

use anyhow::{Context, Result};
use hyper::body::Incoming;
use hyper::server::conn::http2;
use hyper::service::{Service, service_fn};
use hyper_util::rt::{TokioExecutor, TokioIo};
use hyper_util::service::TowerToHyperService;
use leasehold_wire::v1::failures_server::{self, Failures, FailuresServer};
use leasehold_wire::v1::licensing_server::{Licensing, LicensingServer};
use leasehold_wire::v1::start_check_server::{self, StartCheck, StartCheckServer};
use leasehold_wire::v1::{self, PolicyRule, Reason, checkin_answer, checkout_answer, renew_answer};
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::{Builder, Runtime};
use tokio::sync::watch;
use tonic::codegen::BoxFuture;
use tonic::{Request, Response, Status};
use tonic_health::ServingStatus;
use tonic_health::pb::health_server;
use tonic_health::server::health_reporter;

use crate::cluster_state::ScriptedClusterState;
use crate::handshake::{Handshake, NodeTls};
use crate::vendor;

pub(crate) struct ScriptedNode {
    pub(crate) address: SocketAddr,
    service: ScriptedService,
    /// `None` while the node is dead.
    runtime: Option<Runtime>,
    /// A second descriptor of the listening socket. It is a stream, because only streams have
    /// `shutdown`. `None` while the node is dead.
    listening_socket: Option<std::net::TcpStream>,
    /// The node is frozen until this is dropped.
    freeze_guard: Option<mpsc::Sender<()>>,
}

#[derive(Clone)]
struct ScriptedService {
    name: &'static str,
    script: watch::Sender<NodeScript>,
    cluster_state: watch::Sender<ScriptedClusterState>,
}

/// How the node answers, and what it has received.
#[derive(Debug, Default)]
struct NodeScript {
    lifetime_ms: u64,
    /// The reason with which checkouts are denied. It may be one that no SDK knows.
    denial_reason: Option<i32>,
    /// The rule in these denials, or 0.
    denial_rule: i32,
    /// The frozen units in these denials.
    units_frozen: u64,
    /// The rule with which renewals, and replacements of expired checkouts, are denied.
    eviction_rule: Option<i32>,
    /// Requests of this kind, such as "renewals", are executed, but their responses are held back.
    delayed_kind: String,
    /// Requests of this kind are executed, but the SDK gets an error instead of the response.
    dropped_kind: String,
    /// How many items of each kind have arrived.
    item_counts: BTreeMap<String, usize>,
    tls: Option<Arc<NodeTls>>,
    handshake: Handshake,
    /// Makes the answer to a start check provisional.
    is_isolated: bool,
    /// The answer to `ListNodes`.
    listed_nodes: Vec<v1::EngineNode>,
}

impl NodeScript {
    fn denial(&self) -> Option<v1::Denied> {
        let (rule, units_frozen) = (self.denial_rule, self.units_frozen);
        Some(v1::Denied { rule, units_frozen, ..sample_denial(self.denial_reason?) })
    }

    fn eviction(&self) -> Option<v1::Denied> {
        let reason = Reason::ReceiptExpired.into();
        Some(v1::Denied { reason, rule: self.eviction_rule?, ..Default::default() })
    }

    fn count(&mut self, kind: &str, items: usize) {
        *self.item_counts.entry(kind.to_owned()).or_default() += items;
    }
}

impl ScriptedNode {
    pub(crate) fn start(
        name: &'static str,
        address: SocketAddr,
        cluster_state: watch::Sender<ScriptedClusterState>,
    ) -> Result<Self> {
        let script =
            watch::Sender::new(NodeScript { lifetime_ms: 60_000, ..NodeScript::default() });
        let mut node = Self {
            address,
            service: ScriptedService { name, script, cluster_state },
            runtime: None,
            listening_socket: None,
            freeze_guard: None,
        };
        node.listen()?;
        Ok(node)
    }

    /// Enables TLS with this configuration for new connections.
    pub(crate) fn set_tls(&self, tls: NodeTls) {
        self.service.script.send_modify(|script| script.tls = Some(Arc::new(tls)));
    }

    /// Runs a step of a scenario, and returns its result.
    pub(crate) fn run_step(&mut self, tokens: &[&str]) -> Result<String> {
        let script = self.service.script.clone();
        match *tokens {
            ["dies"] => self.die()?,
            ["starts"] => self.listen()?,
            ["freezes"] => self.freeze()?,
            ["grants", "for", ms, "ms"] => {
                let lifetime_ms = ms.parse()?;
                script.send_modify(|script| {
                    script.lifetime_ms = lifetime_ms;
                    script.denial_reason = None;
                });
            }
            ["denies", reason, ref rule @ ..] => {
                // The reason is a name, or a number for a reason that no SDK knows.
                let reason = match Reason::from_str_name(&format!("REASON_{reason}")) {
                    Some(named_reason) => named_reason.into(),
                    None => reason.parse()?,
                };
                let rule = rule.first().map_or(Ok(0), |rule| parse_rule(rule))?;
                script.send_modify(|script| {
                    script.denial_reason = Some(reason);
                    script.denial_rule = rule;
                });
            }
            ["has", units, "frozen"] => {
                let units = units.parse()?;
                script.send_modify(|script| script.units_frozen = units);
            }
            ["evicts", "as", rule] => {
                let rule = parse_rule(rule)?;
                script.send_modify(|script| script.eviction_rule = Some(rule));
            }
            ["is", "isolated"] => script.send_modify(|script| script.is_isolated = true),
            ["lists", address, "at", site] => {
                let node = v1::EngineNode { address: address.to_owned(), site: site.to_owned() };
                script.send_modify(|script| script.listed_nodes.push(node));
            }
            ["holds", kind] => {
                script.send_modify(|script| kind.clone_into(&mut script.delayed_kind))
            }
            ["loses", kind] => {
                script.send_modify(|script| kind.clone_into(&mut script.dropped_kind))
            }
            ["got", kind] => {
                return Ok(script.borrow().item_counts.get(kind).unwrap_or(&0).to_string());
            }
            _ => {
                let handshake = Handshake::from_step(tokens)?;
                script.send_modify(|script| script.handshake = handshake);
            }
        }
        Ok("ok".to_owned())
    }

    fn listen(&mut self) -> Result<()> {
        let runtime = Builder::new_multi_thread().worker_threads(1).enable_all().build()?;
        let listener = runtime.block_on(TcpListener::bind(self.address))?;
        // Keep the port, so that a restarted node has the same address.
        self.address = listener.local_addr()?;
        self.listening_socket = Some(listener.as_fd().try_clone_to_owned()?.into());
        let service = self.service.clone();
        runtime.spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                tokio::spawn(service.clone().serve(stream));
            }
        });
        self.runtime = Some(runtime);
        Ok(())
    }

    fn die(&mut self) -> Result<()> {
        // Unfreeze first, because dropping the runtime waits for its thread.
        self.freeze_guard = None;
        self.runtime = None;
        // Closing the socket would not always free the port. Other threads start runners, and each
        // new process has a copy of all descriptors until it calls `exec`.
        if let Some(socket) = self.listening_socket.take() {
            socket.shutdown(Shutdown::Read)?;
        }
        Ok(())
    }

    /// Blocks the node's only thread, and returns once it is blocked. The kernel still accepts
    /// connections, as it does for a stopped process.
    fn freeze(&mut self) -> Result<()> {
        let (unfreeze, unfrozen) = mpsc::channel();
        let (froze, has_frozen) = mpsc::channel();
        self.runtime.as_ref().context("the node is dead")?.spawn(async move {
            let _ = froze.send(());
            // This blocks until `freeze_guard` is dropped.
            let _ = unfrozen.recv();
        });
        self.freeze_guard = Some(unfreeze);
        Ok(has_frozen.recv()?)
    }
}

impl Drop for ScriptedNode {
    fn drop(&mut self) {
        // Unfreeze first, because dropping the runtime waits for its thread.
        self.freeze_guard = None;
    }
}

impl ScriptedService {
    async fn serve(self, stream: TcpStream) -> Result<()> {
        stream.set_nodelay(true)?;
        self.script.send_modify(|script| script.count("connections", 1));
        let tls = self.script.borrow().tls.clone();
        let handshake = self.script.borrow().handshake;
        let mut http = http2::Builder::new(TokioExecutor::new());
        http.max_concurrent_streams(1_024);
        let licensing = TowerToHyperService::new(LicensingServer::new(self.clone()));
        let start_check = TowerToHyperService::new(StartCheckServer::new(self.clone()));
        let failures = TowerToHyperService::new(FailuresServer::new(self.clone()));
        let (reporter, health) = health_reporter();
        reporter
            .set_service_status("leasehold.v1.Licensing/Checkout", ServingStatus::Serving)
            .await;
        let health = TowerToHyperService::new(health);
        let service = service_fn(move |request: hyper::Request<Incoming>| -> BoxFuture<_, _> {
            self.script.send_modify(|script| script.count("requests", 1));
            if handshake == Handshake::OperatorsPort {
                return Box::pin(async { Ok(Status::unimplemented("").into_http()) });
            }
            match request.uri().path().split('/').nth(1) {
                Some(start_check_server::SERVICE_NAME) => Box::pin(start_check.call(request)),
                Some(failures_server::SERVICE_NAME) => Box::pin(failures.call(request)),
                Some(health_server::SERVICE_NAME) => Box::pin(health.call(request)),
                _ => Box::pin(licensing.call(request)),
            }
        });
        Ok(match tls {
            Some(tls) => {
                let Some(stream) = Box::pin(handshake.run(&tls, stream)).await? else {
                    return Ok(());
                };
                http.serve_connection(TokioIo::new(stream), service).await
            }
            None => http.serve_connection(TokioIo::new(stream), service).await,
        }?)
    }

    /// Runs `handle` for each item of a request. Then delays or drops the answers, if the script
    /// says so for this `kind` of request.
    async fn handle_items<Item, Answer>(
        &self,
        kind: &str,
        items: &[Item],
        handle: impl Fn(&NodeScript, &mut ScriptedClusterState, &Item) -> Answer,
    ) -> Result<Vec<Answer>, Status> {
        let mut answers = Vec::new();
        self.script.send_modify(|script| {
            script.count(kind, items.len());
            self.cluster_state.send_modify(|cluster_state| {
                answers.extend(items.iter().map(|item| handle(script, cluster_state, item)))
            });
        });
        let mut script_changes = self.script.subscribe();
        let is_lost = script_changes
            .wait_for(|script| script.delayed_kind != kind)
            .await
            .is_ok_and(|script| script.dropped_kind == kind);
        if is_lost { Err(Status::unavailable("the answer is lost")) } else { Ok(answers) }
    }
}

/// A name such as `CAP_REACHED`, or a number for a rule that no SDK knows.
fn parse_rule(text: &str) -> Result<i32> {
    match PolicyRule::from_str_name(&format!("POLICY_RULE_{text}")) {
        Some(rule) => Ok(rule.into()),
        None => Ok(text.parse()?),
    }
}

/// A denial with fixed values, which scenarios expect the SDK to pass on.
fn sample_denial(reason: i32) -> v1::Denied {
    v1::Denied {
        reason,
        retry_after_ms: 250,
        feature: "asr.tier1".to_owned(),
        units_in_use: 7,
        units_entitled: 10,
        ..Default::default()
    }
}

type ScriptedResponse<T> = Result<Response<T>, Status>;

#[tonic::async_trait]
impl Licensing for ScriptedService {
    async fn checkout(
        &self,
        request: Request<v1::CheckoutRequest>,
    ) -> ScriptedResponse<v1::CheckoutResponse> {
        let optional = request.get_ref().items.iter().filter(|item| item.is_optional).count();
        self.script.send_modify(|script| script.count("optional-checkouts", optional));
        let answers =
            self.handle_items("checkouts", &request.get_ref().items, |script, cluster, item| {
                let lifetime = Duration::from_millis(script.lifetime_ms);
                cluster.record_tenant(&item.tenant);
                let eviction = script.eviction().filter(|_| !item.replaced_receipt.is_empty());
                let answer = match eviction.or_else(|| script.denial()) {
                    Some(denied) => checkout_answer::Answer::Denied(denied),
                    None => checkout_answer::Answer::Granted(v1::Granted {
                        receipt: cluster.check_out(self.name, &item.request_id, lifetime).into(),
                        valid_for_ms: script.lifetime_ms,
                    }),
                };
                v1::CheckoutAnswer { answer: Some(answer) }
            });
        Ok(Response::new(v1::CheckoutResponse { answers: answers.await? }))
    }

    async fn renew(
        &self,
        request: Request<v1::RenewRequest>,
    ) -> ScriptedResponse<v1::RenewResponse> {
        let answers =
            self.handle_items("renewals", &request.get_ref().items, |script, cluster, item| {
                if let Some(denied) = script.eviction() {
                    return v1::RenewAnswer { answer: Some(renew_answer::Answer::Denied(denied)) };
                }
                let valid_for_ms = script.lifetime_ms;
                let lifetime = Duration::from_millis(valid_for_ms);
                let answer = match cluster.renew(self.name, &item.receipt, lifetime) {
                    Some(receipt) => renew_answer::Answer::Renewed(v1::Renewed {
                        receipt: receipt.into(),
                        valid_for_ms,
                    }),
                    None => {
                        renew_answer::Answer::Denied(sample_denial(Reason::ReceiptExpired.into()))
                    }
                };
                v1::RenewAnswer { answer: Some(answer) }
            });
        Ok(Response::new(v1::RenewResponse { answers: answers.await?, uncounted: Vec::new() }))
    }

    async fn checkin(
        &self,
        request: Request<v1::CheckinRequest>,
    ) -> ScriptedResponse<v1::CheckinResponse> {
        let answers =
            self.handle_items("check-ins", &request.get_ref().items, |_, cluster, item| {
                cluster.check_in(&item.receipt);
                v1::CheckinAnswer {
                    answer: Some(checkin_answer::Answer::Accepted(v1::Accepted {})),
                }
            });
        Ok(Response::new(v1::CheckinResponse { answers: answers.await?, uncounted: Vec::new() }))
    }

    async fn report(
        &self,
        request: Request<v1::ReportRequest>,
    ) -> ScriptedResponse<v1::ReportResponse> {
        self.handle_items("reports", &[request.into_inner()], |_, cluster, report| {
            cluster.bill(report)
        })
        .await?;
        Ok(Response::new(v1::ReportResponse { uncounted: Vec::new(), next_after_ms: 10_000 }))
    }

    async fn list_nodes(
        &self,
        _: Request<v1::ListNodesRequest>,
    ) -> ScriptedResponse<v1::ListNodesResponse> {
        self.script.send_modify(|script| script.count("discoveries", 1));
        let nodes = self.script.borrow().listed_nodes.clone();
        let cluster_id = vendor::CLUSTER.to_string();
        Ok(Response::new(v1::ListNodesResponse { nodes, cluster_id, ..Default::default() }))
    }
}

#[tonic::async_trait]
impl StartCheck for ScriptedService {
    async fn check_cluster(
        &self,
        _: Request<v1::CheckClusterRequest>,
    ) -> ScriptedResponse<v1::CheckClusterResponse> {
        let denied = self.script.borrow().denial();
        let features = ["asr.tier1", "tts.emma"]
            .map(|name| v1::UsableFeature { name: name.to_owned(), units: 10 });
        Ok(Response::new(v1::CheckClusterResponse {
            cluster_id: vendor::CLUSTER.to_string(),
            site: if self.name == "a" { "east" } else { "west" }.to_owned(),
            features: if denied.is_some() { Vec::new() } else { features.to_vec() },
            denied,
            is_provisional: self.script.borrow().is_isolated,
            ..Default::default()
        }))
    }
}

#[tonic::async_trait]
impl Failures for ScriptedService {
    async fn report_failures(
        &self,
        _: Request<v1::ReportFailuresRequest>,
    ) -> ScriptedResponse<v1::ReportFailuresResponse> {
        Ok(Response::new(v1::ReportFailuresResponse {}))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_restarts_on_its_port_while_a_child_process_has_a_copy_of_the_socket() {
        let address = SocketAddr::from(([127, 0, 0, 2], 0));
        let mut node = ScriptedNode::start("a", address, watch::Sender::default()).unwrap();
        let _inherited = node.listening_socket.as_ref().unwrap().try_clone().unwrap();
        node.run_step(&["dies"]).unwrap();
        node.run_step(&["starts"]).unwrap();
    }
}
