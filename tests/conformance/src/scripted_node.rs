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

use crate::books::Books;

pub(crate) struct ScriptedNode {
    pub(crate) address: SocketAddr,
    service: Service,
    /// `None` while the node is dead.
    runtime: Option<Runtime>,
    /// The node is frozen until this is dropped.
    frozen: Option<mpsc::Sender<()>>,
}

#[derive(Clone)]
struct Service {
    name: &'static str,
    script: watch::Sender<Script>,
    books: watch::Sender<Books>,
}

#[derive(Debug, Default)]
struct Script {
    lifetime_ms: u64,
    /// The reason with which checkouts are denied. It may be one that no SDK knows.
    denies: Option<i32>,
    /// Requests of this kind are done, but their answers wait.
    holds: String,
    /// Requests of this kind are done, but their answers are lost.
    loses: String,
    /// How many items of each kind have arrived.
    counts: BTreeMap<String, usize>,
    tls: Option<Arc<ServerConfig>>,
}

impl ScriptedNode {
    pub(crate) fn start(
        name: &'static str,
        address: SocketAddr,
        books: watch::Sender<Books>,
    ) -> Result<Self> {
        let script = watch::Sender::new(Script { lifetime_ms: 60_000, ..Script::default() });
        let mut node =
            Self { address, service: Service { name, script, books }, runtime: None, frozen: None };
        node.listen()?;
        Ok(node)
    }

    /// For connections that are opened from now on.
    pub(crate) fn set_tls(&self, tls: Arc<ServerConfig>) {
        self.service.script.send_modify(|script| script.tls = Some(tls));
    }

    /// Does a step of a scenario, and returns its result.
    pub(crate) fn step(&mut self, words: &[&str]) -> Result<String> {
        let script = self.service.script.clone();
        match *words {
            ["dies"] => (self.frozen, self.runtime) = (None, None),
            ["starts"] => self.listen()?,
            ["freezes"] => self.freeze()?,
            ["grants", "for", ms, "ms"] => {
                let lifetime_ms = ms.parse()?;
                script.send_modify(|it| (it.lifetime_ms, it.denies) = (lifetime_ms, None));
            }
            ["denies", reason] => {
                let known = Reason::from_str_name(&format!("REASON_{reason}"));
                let reason = known.map_or_else(|| reason.parse(), |it| Ok(it.into()))?;
                script.send_modify(|it| it.denies = Some(reason));
            }
            ["holds", kind] => script.send_modify(|it| kind.clone_into(&mut it.holds)),
            ["loses", kind] => script.send_modify(|it| kind.clone_into(&mut it.loses)),
            ["got", kind] => return Ok(script.borrow().counts.get(kind).unwrap_or(&0).to_string()),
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
        let ((thaw, thawed), (froze, has_frozen)) = (mpsc::channel(), mpsc::channel());
        self.runtime.as_ref().context("the node is dead")?.spawn(async move {
            let _ = (froze.send(()), thawed.recv());
        });
        self.frozen = Some(thaw);
        Ok(has_frozen.recv()?)
    }
}

impl Drop for ScriptedNode {
    fn drop(&mut self) {
        // The runtime waits for its thread.
        self.frozen = None;
    }
}

impl Service {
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
    async fn each<Item, Answer>(
        &self,
        kind: &str,
        items: &[Item],
        work: impl Fn(&Script, &mut Books, &Item) -> Answer,
    ) -> Result<Vec<Answer>, Status> {
        let mut answers = Vec::new();
        self.script.send_modify(|script| {
            *script.counts.entry(kind.to_owned()).or_default() += items.len();
            self.books.send_modify(|books| {
                answers.extend(items.iter().map(|it| work(script, books, it)))
            });
        });
        let is_lost = self
            .script
            .subscribe()
            .wait_for(|it| it.holds != kind)
            .await
            .is_ok_and(|it| it.loses == kind);
        if is_lost { Err(Status::unavailable("the answer is lost")) } else { Ok(answers) }
    }
}

fn denied(reason: i32) -> v1::Denied {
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

type Answered<T> = Result<Response<T>, Status>;

#[tonic::async_trait]
impl Licensing for Service {
    async fn checkout(
        &self,
        request: Request<v1::CheckoutRequest>,
    ) -> Answered<v1::CheckoutResponse> {
        let answers = self.each("checkouts", &request.get_ref().items, |script, books, item| {
            let lifetime = Duration::from_millis(script.lifetime_ms);
            let answer = match script.denies {
                Some(reason) => checkout_answer::Answer::Denied(denied(reason)),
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

    async fn renew(&self, request: Request<v1::RenewRequest>) -> Answered<v1::RenewResponse> {
        let answers = self.each("renewals", &request.get_ref().items, |script, books, item| {
            let valid_for_ms = script.lifetime_ms;
            let answer =
                match books.renew(self.name, &item.receipt, Duration::from_millis(valid_for_ms)) {
                    Some(receipt) => renew_answer::Answer::Renewed(v1::Renewed {
                        receipt: receipt.into(),
                        valid_for_ms,
                    }),
                    None => renew_answer::Answer::Denied(denied(Reason::ReceiptExpired.into())),
                };
            v1::RenewAnswer { answer: Some(answer) }
        });
        Ok(Response::new(v1::RenewResponse { answers: answers.await?, uncounted: Vec::new() }))
    }

    async fn checkin(&self, request: Request<v1::CheckinRequest>) -> Answered<v1::CheckinResponse> {
        let answers = self.each("check-ins", &request.get_ref().items, |_, books, item| {
            books.check_in(&item.receipt);
            v1::CheckinAnswer { answer: Some(checkin_answer::Answer::Accepted(v1::Accepted {})) }
        });
        Ok(Response::new(v1::CheckinResponse { answers: answers.await?, uncounted: Vec::new() }))
    }

    async fn report(&self, request: Request<v1::ReportRequest>) -> Answered<v1::ReportResponse> {
        self.each("reports", &[request.into_inner()], |_, books, report| books.bill(report))
            .await?;
        Ok(Response::new(v1::ReportResponse { uncounted: Vec::new(), next_after_ms: 10_000 }))
    }

    async fn list_nodes(
        &self,
        _: Request<v1::ListNodesRequest>,
    ) -> Answered<v1::ListNodesResponse> {
        Ok(Response::new(v1::ListNodesResponse::default()))
    }
}
