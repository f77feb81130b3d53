//! An engine without the SDK, on the generated gRPC client. It asks node after node under one request
//! id, and never reports a failure to the cluster. It notes its calls as the SDK does.

use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use leasehold_client::{ClientConfig, Observer, Use, new_request_id};
use leasehold_clock::Clock;
use leasehold_cluster_tests::wait_until;
use leasehold_local_cluster::use_log::UseObserver;
use leasehold_wire::v1::licensing_client::LicensingClient;
use leasehold_wire::v1::{self, checkin_answer, checkout_answer, renew_answer};
use tonic::transport::{Channel, ClientTlsConfig, Endpoint};

use super::scenario::TIMEOUT;

pub(super) const VERSION: &str = "plain";
/// The deadline that the API recommends.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
/// A caller asks all nodes twice, with a pause in which a unit may become free.
const ROUNDS: usize = 2;
const ROUND_PAUSE: Duration = Duration::from_secs(1);
const RENEWAL_INTERVAL: Duration = Duration::from_secs(3);

pub(super) struct PlainEngine {
    nodes: Vec<LicensingClient<Channel>>,
    /// The index of the node to ask first.
    home: AtomicUsize,
    instance: Vec<u8>,
    observer: Arc<UseObserver>,
    next_guard: AtomicU64,
    lapsed: Mutex<Vec<PlainLicense>>,
}

pub(super) struct PlainLicense {
    guard: u64,
    receipt: Vec<u8>,
    /// When the request was sent that last granted or renewed the license.
    sent_ms: u64,
    valid_until_ms: u64,
}

impl PlainEngine {
    pub(super) fn new(
        config: &ClientConfig,
        tls: &ClientTlsConfig,
        observer: Arc<UseObserver>,
    ) -> Self {
        let nodes = config.endpoints.iter().map(|node| {
            let endpoint = Endpoint::from_shared(format!("https://{}", node.address)).unwrap();
            LicensingClient::new(endpoint.tls_config(tls.clone()).unwrap().connect_lazy())
        });
        let home = config.endpoints.iter().position(|node| node.site == config.site).unwrap();
        Self {
            nodes: nodes.collect(),
            home: home.into(),
            instance: new_request_id().unwrap().to_vec(),
            observer,
            next_guard: AtomicU64::default(),
            lapsed: Mutex::default(),
        }
    }

    /// Each running call moves to the next node with its next renewal.
    pub(super) fn prefer_next_node(&self) {
        self.home.fetch_add(1, Ordering::Relaxed);
    }

    pub(super) async fn checkout(&self, feature: &str) -> Option<PlainLicense> {
        let request = v1::CheckoutRequest {
            items: vec![v1::CheckoutItem {
                request_id: new_request_id().unwrap().to_vec().into(),
                lines: vec![v1::CheckoutLine { feature: feature.to_owned(), units: 1 }],
                ..v1::CheckoutItem::default()
            }],
            engine_instance: self.instance.clone().into(),
            sdk_version: VERSION.to_owned(),
            ..Default::default()
        };
        for _ in 0..ROUNDS {
            for mut node in self.nodes_in_order() {
                let sent_ms = Clock::Steady.now();
                let response = in_time(node.checkout(request.clone())).await;
                let answer = response.and_then(|mut response| response.answers.pop()?.answer);
                let Some(checkout_answer::Answer::Granted(granted)) = answer else { continue };
                let guard = self.next_guard.fetch_add(1, Ordering::Relaxed);
                let lines = vec![(feature.to_owned(), 1)];
                let at_ms = Clock::Steady.now();
                let valid_until_ms = deadline_ms(sent_ms, granted.valid_for_ms);
                self.observer.on_use(&Use::Began { guard, lines, sent_ms, at_ms, valid_until_ms });
                let receipt = granted.receipt.to_vec();
                return Some(PlainLicense { guard, receipt, sent_ms, valid_until_ms });
            }
            tokio::time::sleep(ROUND_PAUSE).await;
        }
        None
    }

    /// Renews the license until `end`. The engine hangs up if the license lapses before that.
    pub(super) async fn hold(&self, mut license: PlainLicense, end: impl Future<Output = ()>) {
        let guard = license.guard;
        tokio::pin!(end);
        while tokio::time::timeout(RENEWAL_INTERVAL, &mut end).await.is_err() {
            let left_ms = license.valid_until_ms.saturating_sub(Clock::Steady.now());
            if left_ms == 0 {
                self.lapsed.lock().unwrap().push(license);
                return self.observer.on_use(&Use::Lapsed { guard, at_ms: Clock::Steady.now() });
            }
            // An answer after the deadline extends nothing.
            let _ = tokio::time::timeout(Duration::from_millis(left_ms), self.renew(&mut license))
                .await;
        }
        self.observer.on_use(&Use::Ended { guard, at_ms: Clock::Steady.now() });
        let item = v1::CheckinItem { receipt: license.receipt.into(), ..Default::default() };
        let request = v1::CheckinRequest { items: vec![item], ..Default::default() };
        for mut node in self.nodes_in_order() {
            let response = in_time(node.checkin(request.clone())).await;
            let answer = response.and_then(|mut response| response.answers.pop()?.answer);
            if !matches!(answer, None | Some(checkin_answer::Answer::Denied(_))) {
                return;
            }
        }
    }

    pub(super) async fn renew_lapsed(&self) {
        let lapsed = std::mem::take(&mut *self.lapsed.lock().unwrap());
        for mut license in lapsed {
            // The first request on each connection may only find that it is broken.
            let is_answered = async || self.renew(&mut license).await.then_some(());
            wait_until("a node answers the renewal", TIMEOUT, is_answered).await;
        }
    }

    /// Returns whether any node has answered.
    async fn renew(&self, license: &mut PlainLicense) -> bool {
        let mut is_answered = false;
        for mut node in self.nodes_in_order() {
            let sent_ms = Clock::Steady.now();
            let request = v1::RenewRequest {
                items: vec![v1::RenewItem {
                    receipt: license.receipt.clone().into(),
                    age_ms: sent_ms - license.sent_ms,
                    ..v1::RenewItem::default()
                }],
                engine_instance: self.instance.clone().into(),
                sdk_version: VERSION.to_owned(),
                ..Default::default()
            };
            let response = in_time(node.renew(request)).await;
            let answer = response.and_then(|mut response| response.answers.pop()?.answer);
            is_answered |= answer.is_some();
            let Some(renew_answer::Answer::Renewed(renewed)) = answer else { continue };
            if !renewed.receipt.is_empty() {
                license.receipt = renewed.receipt.to_vec();
            }
            license.sent_ms = sent_ms;
            license.valid_until_ms = deadline_ms(sent_ms, renewed.valid_for_ms);
            self.observer.on_use(&Use::Extended {
                guard: license.guard,
                at_ms: Clock::Steady.now(),
                valid_until_ms: license.valid_until_ms,
            });
            break;
        }
        is_answered
    }

    fn nodes_in_order(&self) -> Vec<LicensingClient<Channel>> {
        let mut nodes = self.nodes.clone();
        nodes.rotate_left(self.home.load(Ordering::Relaxed) % self.nodes.len());
        nodes
    }
}

/// An engine subtracts 1 % for the error of clocks.
fn deadline_ms(sent_ms: u64, valid_for_ms: u64) -> u64 {
    sent_ms + valid_for_ms * 99 / 100
}

async fn in_time<T>(request: impl Future<Output = tonic::Result<tonic::Response<T>>>) -> Option<T> {
    Some(tokio::time::timeout(REQUEST_TIMEOUT, request).await.ok()?.ok()?.into_inner())
}
