//! A node that answers as a scenario says. It has a thread of its own, so that it can freeze and die.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Arc, mpsc};
use std::time::Duration;

use anyhow::{Context, Result, bail};
use hyper::server::conn::http2;
use hyper_util::rt::{TokioExecutor, TokioIo};
use hyper_util::service::TowerToHyperService;
use leasehold_proto::v1::licensing_server::{Licensing, LicensingServer};
use leasehold_proto::v1::{self, Reason, checkin_answer, checkout_answer, renew_answer};
use rustls::ServerConfig;
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::{Builder, Runtime};
use tokio::sync::watch;
use tokio_rustls::TlsAcceptor;
use tonic::{Request, Response, Status};

use crate::cluster_state::ScriptedClusterState;

pub(crate) struct ScriptedNode {
    pub(crate) address: SocketAddr,
    service: ScriptedService,
    /// `None` while the node is dead.
    runtime: Option<Runtime>,
    /// The node is frozen until this is dropped.
    freeze_guard: Option<mpsc::Sender<()>>,
}

#[derive(Clone)]
struct ScriptedService {
    name: &'static str,
    script: watch::Sender<NodeScript>,
    cluster_state: watch::Sender<ScriptedClusterState>,
}

#[derive(Debug, Default)]
struct NodeScript {
    lifetime_ms: u64,
    /// The reason with which checkouts are denied. It may be one that no SDK knows.
    denial_reason: Option<i32>,
    /// Requests of this kind are done, but their answers wait.
    delayed_kind: String,
    /// Requests of this kind are done, but their answers are lost.
    dropped_kind: String,
    /// How many items of each kind have arrived.
    item_counts: BTreeMap<String, usize>,
    tls: Option<Arc<ServerConfig>>,
}

impl ScriptedNode {
    pub(crate) fn start(
        name: &'static str,
        address: SocketAddr,
        books: watch::Sender<ScriptedClusterState>,
    ) -> Result<Self> {
        let script =
            watch::Sender::new(NodeScript { lifetime_ms: 60_000, ..NodeScript::default() });
        let mut node = Self {
            address,
            service: ScriptedService { name, script, cluster_state: books },
            runtime: None,
            freeze_guard: None,
        };
        node.listen()?;
        Ok(node)
    }

    /// For connections that are opened from now on.
    pub(crate) fn set_tls(&self, tls: Arc<ServerConfig>) {
        self.service.script.send_modify(|script| script.tls = Some(tls));
    }

    /// Does a step of a scenario, and returns its result.
    pub(crate) fn run_step(&mut self, words: &[&str]) -> Result<String> {
        let script = self.service.script.clone();
        match *words {
            ["dies"] => (self.freeze_guard, self.runtime) = (None, None),
            ["starts"] => self.listen()?,
            ["freezes"] => self.freeze()?,
            ["grants", "for", ms, "ms"] => {
                let lifetime_ms = ms.parse()?;
                script.send_modify(|it| (it.lifetime_ms, it.denial_reason) = (lifetime_ms, None));
            }
            ["denies", reason] => {
                let known = Reason::from_str_name(&format!("REASON_{reason}"));
                let reason = known.map_or_else(|| reason.parse(), |it| Ok(it.into()))?;
                script.send_modify(|it| it.denial_reason = Some(reason));
            }
            ["holds", kind] => script.send_modify(|it| kind.clone_into(&mut it.delayed_kind)),
            ["loses", kind] => script.send_modify(|it| kind.clone_into(&mut it.dropped_kind)),
            ["got", kind] => {
                return Ok(script.borrow().item_counts.get(kind).unwrap_or(&0).to_string());
            }
            _ => bail!("a node has no such step"),
        }
        Ok("ok".to_owned())
    }

    fn listen(&mut self) -> Result<()> {
        let runtime = Builder::new_multi_thread().worker_threads(1).enable_all().build()?;
        let listener = runtime.block_on(TcpListener::bind(self.address))?;
        self.address = listener.local_addr()?;
        let service = self.service.clone();
        runtime.spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                tokio::spawn(service.clone().serve(stream));
            }
        });
        self.runtime = Some(runtime);
        Ok(())
    }

    /// Blocks the node's only thread. The kernel still accepts connections, as for a stopped process.
    fn freeze(&mut self) -> Result<()> {
        let ((unfreeze, unfrozen), (froze, has_frozen)) = (mpsc::channel(), mpsc::channel());
        self.runtime.as_ref().context("the node is dead")?.spawn(async move {
            let _ = (froze.send(()), unfrozen.recv());
        });
        self.freeze_guard = Some(unfreeze);
        Ok(has_frozen.recv()?)
    }
}

impl Drop for ScriptedNode {
    fn drop(&mut self) {
        // The runtime waits for its thread.
        self.freeze_guard = None;
    }
}

impl ScriptedService {
    async fn serve(self, stream: TcpStream) -> Result<()> {
        stream.set_nodelay(true)?;
        let tls = self.script.borrow().tls.clone();
        let mut http = http2::Builder::new(TokioExecutor::new());
        http.max_concurrent_streams(1_024);
        let service = TowerToHyperService::new(LicensingServer::new(self));
        Ok(match tls {
            Some(tls) => {
                let stream = TlsAcceptor::from(tls).accept(stream).await?;
                http.serve_connection(TokioIo::new(stream), service).await
            }
            None => http.serve_connection(TokioIo::new(stream), service).await,
        }?)
    }

    /// Does `work` for each item of a request, and returns the answers when the script allows it.
    async fn handle_items<Item, Answer>(
        &self,
        kind: &str,
        items: &[Item],
        work: impl Fn(&NodeScript, &mut ScriptedClusterState, &Item) -> Answer,
    ) -> Result<Vec<Answer>, Status> {
        let mut answers = Vec::new();
        self.script.send_modify(|script| {
            *script.item_counts.entry(kind.to_owned()).or_default() += items.len();
            self.cluster_state.send_modify(|books| {
                answers.extend(items.iter().map(|it| work(script, books, it)))
            });
        });
        let is_lost = self
            .script
            .subscribe()
            .wait_for(|it| it.delayed_kind != kind)
            .await
            .is_ok_and(|it| it.dropped_kind == kind);
        if is_lost { Err(Status::unavailable("the answer is lost")) } else { Ok(answers) }
    }
}

fn sample_denial(reason: i32) -> v1::Denied {
    let (retry_after_ms, feature) = (250, "asr.tier1".to_owned());
    let [units_in_use, units_frozen, units_entitled] = [7, 3, 10];
    v1::Denied {
        reason,
        retry_after_ms,
        feature,
        units_in_use,
        units_frozen,
        units_entitled,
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
        let answers =
            self.handle_items("checkouts", &request.get_ref().items, |script, books, item| {
                let lifetime = Duration::from_millis(script.lifetime_ms);
                let answer = match script.denial_reason {
                    Some(reason) => checkout_answer::Answer::Denied(sample_denial(reason)),
                    None => checkout_answer::Answer::Granted(v1::Granted {
                        receipt: books.check_out(self.name, &item.request_id, lifetime).into(),
                        valid_for_ms: script.lifetime_ms,
                        takes_reports: true,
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
            self.handle_items("renewals", &request.get_ref().items, |script, books, item| {
                let valid_for_ms = script.lifetime_ms;
                let answer = match books.renew(
                    self.name,
                    &item.receipt,
                    Duration::from_millis(valid_for_ms),
                ) {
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
        let answers = self.handle_items("check-ins", &request.get_ref().items, |_, books, item| {
            books.check_in(&item.receipt);
            v1::CheckinAnswer { answer: Some(checkin_answer::Answer::Accepted(v1::Accepted {})) }
        });
        Ok(Response::new(v1::CheckinResponse { answers: answers.await?, uncounted: Vec::new() }))
    }

    async fn report(
        &self,
        request: Request<v1::ReportRequest>,
    ) -> ScriptedResponse<v1::ReportResponse> {
        self.handle_items("reports", &[request.into_inner()], |_, books, report| {
            books.bill(report)
        })
        .await?;
        Ok(Response::new(v1::ReportResponse { uncounted: Vec::new(), next_after_ms: 10_000 }))
    }

    async fn list_nodes(
        &self,
        _: Request<v1::ListNodesRequest>,
    ) -> ScriptedResponse<v1::ListNodesResponse> {
        Ok(Response::new(v1::ListNodesResponse::default()))
    }
}
