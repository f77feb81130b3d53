//! The handle and mailbox of the grantor actor, which grants license units to engines (the
//! clients). The gRPC services and the node's other actors call the grantor through
//! [`GrantorHandle`].
//!
//! A *checkout* is a time-limited grant of units to an engine. The engine gets a *receipt* as its
//! proof, and presents the receipt at any node to renew the checkout or to end it (a *check-in*).
//!
//! A request may carry many *items*, such as checkouts or renewals, and each gets its own response.
//! A semaphore limits the items in flight, with a fair share for each client.
//!
//! Engines' items use flat combining: after the caller has put its request into the mailbox, it
//! tries to lock the grantor's state and process the request on its own thread. All other requests
//! wake the actor's thread.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use leasehold_actor::{AskError, CombiningLock, Inbox, Mailbox, ReplyTo, mailbox};
use leasehold_grantor::message::{
    AttributedUsage, CheckoutItem, EngineUsage, FeatureWork, GrantorResponse,
};
use leasehold_grantor::{
    CheckoutPage, DryRun, EngineProcess, EngineSlot, GrantorStatus, NodeOffer, RecentRequest,
    ReportedFailure,
};
use leasehold_ledger::command::Command;
use leasehold_ledger::id::{
    CheckoutId, ClientId, EngineId, NodeId, PoolId, RequestId, SiteName, TenantName,
};
use leasehold_ledger::usage::MeteredUsage;
use leasehold_messages::activity::{ActivityPage, ActivityRequest, CallRecord};
use leasehold_messages::{Denial, DenialKind, FeatureUnits, HandOverOutcome, Recall};
use leasehold_transport::{FairPermit, FairSemaphore, Identity};
use leasehold_types::entitlement::Date;
use leasehold_types::limits::{ITEMS_IN_FLIGHT_MAX, WAIT_MS_MAX};
use tokio::sync::watch;

use super::state::GrantorState;

/// Metric labels and error messages call the grantor "desk".
const ACTOR_NAME: &str = "desk";
/// The maximum number of requests in the mailbox. The grantor moves them to its scheduler before
/// each batch of work.
pub(super) const MAILBOX_CAPACITY: usize = 8_192;
/// How long to wait for the answers to checkouts: the longest wait in the grantor's queue, and one
/// more second. An answer that takes longer is a bug.
const CHECKOUT_TIMEOUT: Duration = Duration::from_millis(WAIT_MS_MAX + 1_000);
/// How long to wait for other answers. A renewal takes longest, because this node may first have to
/// take over the checkout from the node that granted it.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// If the grantor takes longer than this, an operator gets the state that it published last.
const STATUS_TIMEOUT: Duration = Duration::from_millis(500);
/// The maximum number of batches that a caller processes, for itself and for callers that arrived
/// meanwhile. Its thread has other clients to serve, so the actor's thread does the rest.
const MAX_CALLER_BATCHES: usize = 3;
/// Engines are looked up in chunks of this size, because engines' requests wait during a
/// lookup. One chunk takes a fraction of a millisecond.
const MAX_ENGINES_PER_REQUEST: usize = 500;
/// A start check counts as this many items in flight, because it examines every feature of the
/// site. So checks can fill at most a quarter of the mailbox.
const ITEMS_PER_START_CHECK: usize = 64;

#[derive(Debug)]
pub(crate) enum GrantorRequest {
    Items {
        client: NamedClient,
        items: Vec<GrantorItem>,
        /// The client's permit for these items in flight. It is held until the last item is
        /// answered, even if the caller stops waiting. `None`: the items are not from an engine.
        permit: Option<FairPermit>,
        reply: ReplyTo<Vec<GrantorResponse>>,
    },
    /// The leader wants idle units back, for other nodes.
    Recall {
        recalls: Vec<Recall>,
        reply: ReplyTo<Vec<(PoolId, u64)>>,
    },
    /// The node is stopping, and gives up its lease.
    Retire {
        reply: ReplyTo<Vec<Command>>,
    },
    Renounce {
        reply: ReplyTo<Vec<Command>>,
    },
    TakeUsage {
        reply: ReplyTo<(MeteredUsage, Vec<CheckoutId>)>,
    },
    /// Restores the list of checkouts that were checked in before this node restarted.
    RestoreCheckedIn(BTreeSet<CheckoutId>),
    /// Splits reported usage by the features in each receipt.
    AttributeUsage {
        reports: Vec<ReceiptUsage>,
        permit: FairPermit,
        reply: ReplyTo<Vec<Result<AttributedUsage, DenialKind>>>,
    },
    Status {
        reply: ReplyTo<GrantorStatus>,
    },
    ReadCheckouts {
        from: usize,
        reply: ReplyTo<CheckoutPage>,
    },
    RecentCalls {
        reply: ReplyTo<Vec<Arc<CallRecord>>>,
    },
    RecentRequests {
        reply: ReplyTo<Vec<RecentRequest>>,
    },
    Engines {
        slots: Vec<EngineSlot>,
        reply: ReplyTo<Vec<Option<EngineProcess>>>,
    },
    ReadActivity {
        request: ActivityRequest,
        reply: ReplyTo<ActivityPage>,
    },
    StartCheck {
        client: ClientId,
        build: Option<Date>,
        permit: FairPermit,
        reply: ReplyTo<NodeOffer>,
    },
    DryRun {
        requested: FeatureUnits,
        build: Option<Date>,
        client: Option<ClientId>,
        tenant: Option<TenantName>,
        reply: ReplyTo<DryRun>,
    },
}

/// One part of a request, which gets an answer of its own.
#[derive(Debug)]
pub(crate) enum GrantorItem {
    Checkout(NewCheckout),
    /// The item could not be parsed. The denial is its answer.
    Malformed(Denial),
    Failure(ReportedFailure),
    Renew(Renewal),
    Checkin(Checkin),
    /// A check-in that another node has received from an engine.
    ForwardedCheckin {
        receipt: Bytes,
    },
    /// Another node asks to take over a running checkout.
    HandOver {
        receipt: Bytes,
        to: NodeId,
    },
}

/// An engine's request for a checkout.
#[derive(Clone, Debug)]
pub struct NewCheckout {
    pub item: CheckoutItem,
    /// The last receipt of a running call whose checkout has expired. Empty for a new call.
    pub replaced_receipt: Bytes,
}

impl From<CheckoutItem> for NewCheckout {
    fn from(item: CheckoutItem) -> Self {
        Self { item, replaced_receipt: Bytes::new() }
    }
}

/// An engine's request to renew a checkout. The receipt is its proof of the checkout.
#[derive(Clone, Debug)]
pub struct Renewal {
    /// The client that presents the receipt.
    pub bearer: ClientId,
    pub receipt: Bytes,
    /// The receipt's age on the engine's clock.
    pub age_ms: u64,
    /// The call has ended.
    pub is_last: bool,
    pub usage: EngineUsage,
}

/// A receipt with the usage under it, from an engine's usage report.
#[derive(Clone, Debug)]
pub struct ReceiptUsage {
    /// The client that presents the receipt.
    pub bearer: ClientId,
    pub receipt: Bytes,
    pub work: Vec<FeatureWork>,
    /// How long the engine has worked without a valid checkout.
    pub overrun_ms: u64,
}

/// An engine's request to end a checkout. `bearer` is the client that presents the receipt.
#[derive(Clone, Debug)]
pub enum Checkin {
    Receipt {
        bearer: ClientId,
        receipt: Bytes,
        usage: EngineUsage,
        /// The engine got the receipt while its license was valid, and before any attempt to check in.
        is_unbroken: bool,
    },
    /// The engine got no answer to this request, and uses `kept_receipt` instead, if any.
    Unanswered { bearer: ClientId, request: RequestId, kept_receipt: Bytes },
}

/// The client that sends a request.
#[derive(Clone, Debug)]
pub struct NamedClient {
    pub id: ClientId,
    /// `None`: the request is not from an engine.
    pub engine: Option<EngineDetails>,
}

/// What tells operators which process has sent a request.
#[derive(Clone, Debug)]
pub struct EngineDetails {
    pub identity: Option<Arc<Identity>>,
    pub address: IpAddr,
    pub instance: Option<EngineId>,
    pub sdk_version: String,
    /// `None`: the request states no site of this cluster.
    pub site: Option<SiteName>,
}

impl From<ClientId> for NamedClient {
    fn from(id: ClientId) -> Self {
        Self { id, engine: None }
    }
}

#[derive(Clone, Debug)]
pub struct GrantorHandle {
    mailbox: Mailbox<GrantorRequest>,
    combining_lock: Arc<CombiningLock<GrantorState>>,
    /// Limits the items of engines' requests that are in flight. The mailbox limits only the number
    /// of requests, and each request may have many items.
    item_budget: FairSemaphore,
    status: watch::Receiver<GrantorStatus>,
}

impl GrantorHandle {
    /// Asks for checkouts. Returns one answer per item, in order. An item that could not be parsed
    /// is an `Err`, and its denial is the answer.
    ///
    /// # Errors
    /// Overloaded, stopped, or no answer in time.
    pub async fn checkout<Item: Into<NewCheckout>>(
        &self,
        client: impl Into<NamedClient>,
        items: Vec<Result<Item, Denial>>,
    ) -> Result<Vec<GrantorResponse>, AskError> {
        let into_item = |item: Item| GrantorItem::Checkout(item.into());
        self.submit_engine_items(client, items, into_item, CHECKOUT_TIMEOUT).await
    }

    /// Renews checkouts. Items and answers are as for [`GrantorHandle::checkout`].
    ///
    /// # Errors
    /// Overloaded, stopped, or no answer in time.
    pub async fn renew(
        &self,
        client: impl Into<NamedClient>,
        items: Vec<Result<Renewal, Denial>>,
    ) -> Result<Vec<GrantorResponse>, AskError> {
        self.submit_engine_items(client, items, GrantorItem::Renew, REQUEST_TIMEOUT).await
    }

    /// Ends checkouts. Items and answers are as for [`GrantorHandle::checkout`].
    ///
    /// # Errors
    /// Overloaded, stopped, or no answer in time.
    pub async fn checkin(
        &self,
        client: impl Into<NamedClient>,
        items: Vec<Result<Checkin, Denial>>,
    ) -> Result<Vec<GrantorResponse>, AskError> {
        self.submit_engine_items(client, items, GrantorItem::Checkin, REQUEST_TIMEOUT).await
    }

    /// Ends checkouts that engines have checked in at another node. Returns whether
    /// each has ended here.
    ///
    /// # Errors
    /// Overloaded, stopped, or no answer in time.
    pub async fn handle_forwarded_checkins(
        &self,
        receipts: Vec<Bytes>,
    ) -> Result<Vec<bool>, AskError> {
        let receipts = receipts.into_iter();
        // The sender is a node and not a client, so it gets the placeholder id `ANYONE`.
        let items = receipts.map(|receipt| GrantorItem::ForwardedCheckin { receipt });
        let answers = self.submit_items(ClientId::ANYONE.into(), items, None, REQUEST_TIMEOUT);
        Ok(answers.await?.into_iter().map(|answer| answer == GrantorResponse::Accepted).collect())
    }

    /// Transfers running checkouts to the node `to`, because their engines now renew them there.
    /// Returns one answer per receipt, in order.
    ///
    /// # Errors
    /// Overloaded, stopped, or no answer in time.
    pub async fn hand_over(
        &self,
        receipts: Vec<Bytes>,
        to: NodeId,
    ) -> Result<Vec<HandOverOutcome>, AskError> {
        let receipts = receipts.into_iter();
        // The sender is a node and not a client, so it gets the placeholder id `ANYONE`.
        let items = receipts.map(|receipt| GrantorItem::HandOver { receipt, to });
        let answers = self.submit_items(ClientId::ANYONE.into(), items, None, REQUEST_TIMEOUT);
        let into_outcome = |answer| match answer {
            GrantorResponse::HandOver(outcome) => outcome,
            GrantorResponse::Granted { .. }
            | GrantorResponse::Renewed { .. }
            | GrantorResponse::Accepted
            | GrantorResponse::Denied(_) => HandOverOutcome::NotNow,
        };
        Ok(answers.await?.into_iter().map(into_outcome).collect())
    }

    /// Makes the grantor return idle units to the cluster, for use by other nodes. Returns how many
    /// units it will return of each pool (one feature of one license set).
    ///
    /// # Errors
    /// Overloaded, stopped, or no answer in time.
    pub async fn recall(&self, recalls: Vec<Recall>) -> Result<Vec<(PoolId, u64)>, AskError> {
        self.ask_actor_thread(REQUEST_TIMEOUT, |reply| GrantorRequest::Recall { recalls, reply })
            .await
    }

    /// Makes the grantor stop granting and renewing. Returns the command that ends the node's lease
    /// in the ledger. `None`: there is no lease to end.
    ///
    /// # Errors
    /// Overloaded, stopped, or no answer in time.
    pub async fn retire(&self) -> Result<Vec<Command>, AskError> {
        self.ask_actor_thread(REQUEST_TIMEOUT, |reply| GrantorRequest::Retire { reply }).await
    }

    /// Like [`GrantorHandle::retire`], and erases the node's unlimited units from its disk.
    ///
    /// # Errors
    /// Overloaded, stopped, or the disk was not written in time.
    pub async fn renounce(&self) -> Result<(), AskError> {
        self.ask_actor_thread(REQUEST_TIMEOUT, |reply| GrantorRequest::Renounce { reply })
            .await
            .map(drop)
    }

    /// Returns the usage that the grantor has counted since the last call of this function, and the
    /// checkouts that engines have checked in since then.
    ///
    /// # Errors
    /// Overloaded, stopped, or no answer in time.
    pub async fn take_usage(&self) -> Result<(MeteredUsage, Vec<CheckoutId>), AskError> {
        self.ask_actor_thread(REQUEST_TIMEOUT, |reply| GrantorRequest::TakeUsage { reply }).await
    }

    /// Tells the grantor which checkouts were checked in before this node restarted. Their receipts
    /// still look valid, so the grantor needs this list to deny a late renewal.
    pub fn restore_checked_in(&self, checkouts: BTreeSet<CheckoutId>) {
        // The error is ignored: if the grantor has stopped, it gets no renewals to deny.
        let _ = self.mailbox.try_send(GrantorRequest::RestoreCheckedIn(checkouts));
        self.combining_lock.wake();
    }

    /// Verifies the receipt of each report, and splits the reported usage, such as a number of
    /// speech recognitions, by the features in that receipt. The grantor only returns the counts,
    /// and does not add them to its own. Returns one result per report, in order.
    ///
    /// # Errors
    /// Overloaded, stopped, or no answer in time.
    pub async fn attribute_usage(
        &self,
        client: ClientId,
        reports: Vec<ReceiptUsage>,
    ) -> Result<Vec<Result<AttributedUsage, DenialKind>>, AskError> {
        let permit = self.reserve_items(client, reports.len())?;
        self.ask_actor_thread(REQUEST_TIMEOUT, |reply| GrantorRequest::AttributeUsage {
            reports,
            permit,
            reply,
        })
        .await
    }

    /// Acquires the client's permit for this many items, or fails at once (backpressure).
    fn reserve_items(&self, client: ClientId, items: usize) -> Result<FairPermit, AskError> {
        let overloaded = AskError::Overloaded { actor: ACTOR_NAME, capacity: ITEMS_IN_FLIGHT_MAX };
        self.item_budget.try_acquire(client, items).ok_or(overloaded)
    }

    /// Submits the items of an engine, unless they exceed its share of the items in flight.
    async fn submit_engine_items<T>(
        &self,
        client: impl Into<NamedClient>,
        items: Vec<Result<T, Denial>>,
        into_item: fn(T) -> GrantorItem,
        timeout: Duration,
    ) -> Result<Vec<GrantorResponse>, AskError> {
        let client = client.into();
        let permit = self.reserve_items(client.id, items.len())?;
        let items =
            items.into_iter().map(|item| item.map_or_else(GrantorItem::Malformed, into_item));
        self.submit_items(client, items, Some(permit), timeout).await
    }

    async fn submit_items(
        &self,
        client: NamedClient,
        items: impl Iterator<Item = GrantorItem>,
        permit: Option<FairPermit>,
        timeout: Duration,
    ) -> Result<Vec<GrantorResponse>, AskError> {
        // Only engines' requests have a permit. Requests of other nodes arrive on the threads that
        // also replicate the Raft log. Those threads must not run the grantor, because a batch may
        // include the items of engines. A flood of engines' requests would then delay replication.
        let may_run_inline = permit.is_some();
        let items = items.collect();
        let request = |reply| GrantorRequest::Items { client, items, permit, reply };
        self.mailbox
            .ask_with_hook(timeout, request, || self.run_inline_or_wake(may_run_inline))
            .await
    }

    /// Runs the grantor on this thread if that is allowed and its lock is free. Wakes the actor's
    /// thread for any work that remains.
    fn run_inline_or_wake(&self, may_run_inline: bool) {
        let max_batches = if may_run_inline { MAX_CALLER_BATCHES } else { 0 };
        for _ in 0..max_batches {
            let Some(needs_actor_thread) =
                self.combining_lock.try_with_state(GrantorState::run_on_caller_thread)
            else {
                // The lock's holder checks the mailbox after it unlocks, so it finds the request.
                return;
            };
            if needs_actor_thread {
                break;
            }
            // Other callers may have left requests while this thread held the lock.
            if self.mailbox.is_empty() {
                return;
            }
        }
        self.combining_lock.wake();
    }

    /// Sends a request that only the actor's thread handles, and wakes that thread.
    async fn ask_actor_thread<A>(
        &self,
        timeout: Duration,
        request: impl FnOnce(ReplyTo<A>) -> GrantorRequest,
    ) -> Result<A, AskError> {
        self.mailbox.ask_with_hook(timeout, request, || self.combining_lock.wake()).await
    }

    /// Reads one page of the grantor's checkout table, starting at position `from`.
    ///
    /// # Errors
    /// Overloaded, stopped, or no answer in time.
    pub async fn read_checkouts(&self, from: usize) -> Result<CheckoutPage, AskError> {
        self.ask_actor_thread(REQUEST_TIMEOUT, |reply| GrantorRequest::ReadCheckouts {
            from,
            reply,
        })
        .await
    }

    /// Returns the last denied callers and lost calls.
    ///
    /// # Errors
    /// Overloaded, stopped, or no answer in time.
    pub async fn recent_calls(&self) -> Result<Vec<Arc<CallRecord>>, AskError> {
        self.ask_actor_thread(REQUEST_TIMEOUT, |reply| GrantorRequest::RecentCalls { reply }).await
    }

    pub(crate) async fn recent_requests(&self) -> Result<Vec<RecentRequest>, AskError> {
        self.ask_actor_thread(REQUEST_TIMEOUT, |reply| GrantorRequest::RecentRequests { reply })
            .await
    }

    /// Returns the process of each slot, in order. `None`: it is not known.
    ///
    /// # Errors
    /// Overloaded, stopped, or no answer in time.
    pub async fn engines(
        &self,
        slots: &[EngineSlot],
    ) -> Result<Vec<Option<EngineProcess>>, AskError> {
        let mut engines = Vec::with_capacity(slots.len());
        for slots in slots.chunks(MAX_ENGINES_PER_REQUEST).map(<[_]>::to_vec) {
            let request = |reply| GrantorRequest::Engines { slots, reply };
            engines.extend(self.ask_actor_thread(REQUEST_TIMEOUT, request).await?);
        }
        Ok(engines)
    }

    /// Answers the leader's poll of the activity log.
    ///
    /// # Errors
    /// Overloaded, stopped, or no answer in time.
    pub async fn read_activity(&self, request: ActivityRequest) -> Result<ActivityPage, AskError> {
        let request = |reply| GrantorRequest::ReadActivity { request, reply };
        self.ask_actor_thread(REQUEST_TIMEOUT, request).await
    }

    /// Adds failures to the activity log.
    ///
    /// # Errors
    /// Overloaded, stopped, or no answer in time.
    pub async fn record_failures(
        &self,
        client: NamedClient,
        failures: Vec<ReportedFailure>,
    ) -> Result<(), AskError> {
        let items = failures.into_iter().map(Ok).collect();
        self.submit_engine_items(client, items, GrantorItem::Failure, REQUEST_TIMEOUT)
            .await
            .map(drop)
    }

    /// Returns the response that a checkout would get now, without granting anything. `build` is
    /// the engine's build date.
    ///
    /// # Errors
    /// Overloaded, stopped, or no answer in time.
    pub async fn dry_run(
        &self,
        requested: FeatureUnits,
        build: Option<Date>,
        client: Option<ClientId>,
        tenant: Option<TenantName>,
    ) -> Result<DryRun, AskError> {
        self.ask_actor_thread(REQUEST_TIMEOUT, |reply| GrantorRequest::DryRun {
            requested,
            build,
            client,
            tenant,
            reply,
        })
        .await
    }

    /// Returns the features that an engine with this build date may use, without granting anything.
    ///
    /// # Errors
    /// Overloaded, stopped, or no answer in time.
    pub async fn start_check(
        &self,
        client: ClientId,
        build: Option<Date>,
    ) -> Result<NodeOffer, AskError> {
        let permit = self.reserve_items(client, ITEMS_PER_START_CHECK)?;
        let request = |reply| GrantorRequest::StartCheck { client, build, permit, reply };
        self.ask_actor_thread(REQUEST_TIMEOUT, request).await
    }

    /// Returns the grantor's state at this moment. If the grantor is too busy to answer, this is
    /// the state that it published last.
    pub async fn status(&self) -> GrantorStatus {
        let status =
            self.ask_actor_thread(STATUS_TIMEOUT, |reply| GrantorRequest::Status { reply }).await;
        status.unwrap_or_else(|_| self.status.borrow().clone())
    }

    /// The grantor's observable state, published twice a second.
    #[must_use]
    pub fn subscribe_status(&self) -> watch::Receiver<GrantorStatus> {
        self.status.clone()
    }
}

/// The grantor's mailbox. It is created before the grantor, because the grantor and the allocator
/// (the actor that divides the units among the nodes) need each other's handles.
pub struct GrantorInbox {
    pub(crate) inbox: Inbox<GrantorRequest>,
    pub(crate) mailbox: Mailbox<GrantorRequest>,
    pub(crate) combining_lock: Arc<CombiningLock<GrantorState>>,
    pub(crate) status: watch::Sender<GrantorStatus>,
}

#[must_use]
pub fn grantor_mailbox() -> (GrantorHandle, GrantorInbox) {
    let (mailbox, inbox) = mailbox(ACTOR_NAME, MAILBOX_CAPACITY);
    let (status, status_receiver) = watch::channel(GrantorStatus::default());
    // The two strings label the metric that counts rejections: the listener and the limit.
    let item_budget = FairSemaphore::new(ITEMS_IN_FLIGHT_MAX, "engines", "items");
    let combining_lock = Arc::default();
    let inbox = GrantorInbox {
        inbox,
        mailbox: mailbox.clone(),
        combining_lock: Arc::clone(&combining_lock),
        status,
    };
    (GrantorHandle { mailbox, combining_lock, item_budget, status: status_receiver }, inbox)
}
