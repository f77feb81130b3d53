//! Requests to the grantor actor.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use leasehold_actor::{AskError, CombiningLock, Inbox, Mailbox, ReplyTo, mailbox};
use leasehold_core::entitlement::Date;
use leasehold_core::grantor::message::{
    AssignedWork, CheckoutItem, Denial, DenialKind, EngineUsage, FeatureUnits, GrantorResponse,
    HandOverOutcome, Recall,
};
use leasehold_core::grantor::{CheckoutPage, DeniedCheckout, DryRun, GrantorStatus};
use leasehold_core::id::{CheckoutId, ClientId, NodeId, PoolId};
use leasehold_core::ledger::command::Command;
use leasehold_core::limits::{ITEMS_IN_FLIGHT_MAX, WAIT_MS_MAX};
use leasehold_core::usage::UsageCounts;
use leasehold_transport::{FairPermit, FairSemaphore};
use tokio::sync::watch;

use super::client_names::ClientName;
use super::state::GrantorState;

/// The most requests that wait until the grantor puts them on its agenda. The grantor does that between
/// any two turns of work.
pub(super) const MAILBOX_CAPACITY: usize = 8_192;
/// How long to wait for the answers to checkouts: the longest wait in the grantor's queue, and one
/// more second. An answer that takes longer is a bug.
const CHECKOUT_TIMEOUT: Duration = Duration::from_millis(WAIT_MS_MAX + 1_000);
/// How long to wait for other answers. A renewal takes longest, because it may first have to move a
/// checkout to this node.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// If the grantor takes longer than this, an operator gets the state that it published last.
const STATUS_TIMEOUT: Duration = Duration::from_millis(500);
/// How many turns a caller works at most, for itself and for those that came meanwhile. Its thread has
/// other clients to serve, so the actor's own thread does the rest.
const MAX_CALLER_BATCHES: usize = 3;
/// The grantor looks up this many names in a fraction of a millisecond, and engines wait for it.
const MAX_NAMES_PER_REQUEST: usize = 500;

#[derive(Debug)]
pub(crate) enum GrantorRequest {
    Items {
        client: ClientId,
        /// The client's name, for operators. `None`: the items are not from an engine.
        name: Option<ClientName>,
        items: Vec<GrantorItem>,
        /// The client's share of all items under way. It is held until the last item is answered,
        /// even if the caller stops waiting. `None`: the items are not from an engine.
        share: Option<FairPermit>,
        reply: ReplyTo<Vec<GrantorResponse>>,
    },
    Recall {
        recalls: Vec<Recall>,
        reply: ReplyTo<Vec<(PoolId, u64)>>,
    },
    Retire {
        reply: ReplyTo<Option<Command>>,
    },
    TakeUsage {
        reply: ReplyTo<(UsageCounts, Vec<CheckoutId>)>,
    },
    RememberCheckedIn(BTreeSet<CheckoutId>),
    AssignWork {
        reports: Vec<Checkin>,
        share: FairPermit,
        reply: ReplyTo<Vec<Result<AssignedWork, DenialKind>>>,
    },
    Status {
        reply: ReplyTo<GrantorStatus>,
    },
    ReadCheckouts {
        from: usize,
        reply: ReplyTo<CheckoutPage>,
    },
    Denials {
        reply: ReplyTo<Vec<DeniedCheckout>>,
    },
    ClientNames {
        clients: Vec<ClientId>,
        reply: ReplyTo<Vec<Option<String>>>,
    },
    DryRun {
        wanted: FeatureUnits,
        build: Option<Date>,
        reply: ReplyTo<DryRun>,
    },
}

/// One part of a request, which gets an answer of its own.
#[derive(Debug)]
pub(crate) enum GrantorItem {
    Checkout(CheckoutItem),
    /// The item could not be parsed. The denial is its answer.
    Malformed(Denial),
    Renew(Renewal),
    Checkin(Checkin),
    /// A check-in that another node has received from an engine.
    ForwardedCheckin {
        receipt: Bytes,
    },
    HandOver {
        receipt: Bytes,
        to: NodeId,
    },
}

/// A receipt that an engine wants to renew.
#[derive(Clone, Debug)]
pub struct Renewal {
    /// The client that presents the receipt.
    pub bearer: ClientId,
    pub receipt: Bytes,
    /// The receipt's age on the engine's clock.
    pub age_ms: u64,
    pub usage: EngineUsage,
}

/// A receipt that an engine gives back.
#[derive(Clone, Debug)]
pub struct Checkin {
    /// The client that presents the receipt.
    pub bearer: ClientId,
    pub receipt: Bytes,
    pub usage: EngineUsage,
}

/// The client that sends a request.
#[derive(Clone, Debug)]
pub struct NamedClient {
    pub id: ClientId,
    pub name: Option<ClientName>,
}

impl From<ClientId> for NamedClient {
    fn from(id: ClientId) -> Self {
        Self { id, name: None }
    }
}

#[derive(Clone, Debug)]
pub struct GrantorHandle {
    mailbox: Mailbox<GrantorRequest>,
    combining_lock: Arc<CombiningLock<GrantorState>>,
    /// Limits the items of engines' requests that are under way. The mailbox limits only the number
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
    pub async fn checkout(
        &self,
        client: impl Into<NamedClient>,
        items: Vec<Result<CheckoutItem, Denial>>,
    ) -> Result<Vec<GrantorResponse>, AskError> {
        self.submit_engine_items(client, items, GrantorItem::Checkout, CHECKOUT_TIMEOUT).await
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

    /// Gives checkouts back. Items and answers are as for [`GrantorHandle::checkout`].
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

    /// Ends checkouts that engines have given back at another node. Returns whether
    /// each has ended here.
    ///
    /// # Errors
    /// Overloaded, stopped, or no answer in time.
    pub async fn handle_forwarded_checkins(
        &self,
        receipts: Vec<Bytes>,
    ) -> Result<Vec<bool>, AskError> {
        let receipts = receipts.into_iter();
        let items = receipts.map(|receipt| GrantorItem::ForwardedCheckin { receipt });
        let answers = self.submit_items(ClientId::ANYONE.into(), items, None, REQUEST_TIMEOUT);
        Ok(answers.await?.into_iter().map(|answer| answer == GrantorResponse::Accepted).collect())
    }

    /// Gives running checkouts to the node `to`. One answer per receipt, in order.
    ///
    /// # Errors
    /// Overloaded, stopped, or no answer in time.
    pub async fn hand_over(
        &self,
        receipts: Vec<Bytes>,
        to: NodeId,
    ) -> Result<Vec<HandOverOutcome>, AskError> {
        let receipts = receipts.into_iter();
        let items = receipts.map(|receipt| GrantorItem::HandOver { receipt, to });
        let answers = self.submit_items(ClientId::ANYONE.into(), items, None, REQUEST_TIMEOUT);
        let answer = |answer| match answer {
            GrantorResponse::HandOver(answer) => answer,
            GrantorResponse::Granted { .. }
            | GrantorResponse::Renewed { .. }
            | GrantorResponse::Accepted
            | GrantorResponse::Denied(_) => HandOverOutcome::NotNow,
        };
        Ok(answers.await?.into_iter().map(answer).collect())
    }

    /// Makes the grantor give idle units back to the reserve. Returns how many units of each pool the
    /// grantor will give back.
    ///
    /// # Errors
    /// Overloaded, stopped, or no answer in time.
    pub async fn recall(&self, recalls: Vec<Recall>) -> Result<Vec<(PoolId, u64)>, AskError> {
        self.ask_actor_thread(REQUEST_TIMEOUT, |reply| GrantorRequest::Recall { recalls, reply })
            .await
    }

    /// Makes the grantor stop granting and renewing. Returns the command that ends the node's lease in
    /// the ledger. `None`: there is no lease to end.
    ///
    /// # Errors
    /// Overloaded, stopped, or no answer in time.
    pub async fn retire(&self) -> Result<Option<Command>, AskError> {
        self.ask_actor_thread(REQUEST_TIMEOUT, |reply| GrantorRequest::Retire { reply }).await
    }

    /// Returns the usage that the grantor has counted since the last call of this function, and the
    /// checkouts that engines have given back since then.
    ///
    /// # Errors
    /// Overloaded, stopped, or no answer in time.
    pub async fn take_usage(&self) -> Result<(UsageCounts, Vec<CheckoutId>), AskError> {
        self.ask_actor_thread(REQUEST_TIMEOUT, |reply| GrantorRequest::TakeUsage { reply }).await
    }

    /// Tells the grantor which checkouts were given back to the process before this one.
    pub fn remember_checked_in(&self, before: BTreeSet<CheckoutId>) {
        // A stopped grantor renews nothing anyway.
        let _ = self.mailbox.try_send(GrantorRequest::RememberCheckedIn(before));
        self.combining_lock.wake();
    }

    /// Finds out what reports count for. Returns one answer for each, in order.
    ///
    /// # Errors
    /// Overloaded, stopped, or no answer in time.
    pub async fn assign_work(
        &self,
        client: ClientId,
        reports: Vec<Checkin>,
    ) -> Result<Vec<Result<AssignedWork, DenialKind>>, AskError> {
        let share = self.reserve_items(client, reports.len())?;
        self.ask_actor_thread(REQUEST_TIMEOUT, |reply| GrantorRequest::AssignWork {
            reports,
            share,
            reply,
        })
        .await
    }

    fn reserve_items(&self, client: ClientId, items: usize) -> Result<FairPermit, AskError> {
        let overloaded = AskError::Overloaded { actor: "desk", capacity: ITEMS_IN_FLIGHT_MAX };
        self.item_budget.try_acquire(client, items).ok_or(overloaded)
    }

    /// Sends the items of an engine, if its share of all items under way has room for them.
    async fn submit_engine_items<T>(
        &self,
        client: impl Into<NamedClient>,
        items: Vec<Result<T, Denial>>,
        item_of: fn(T) -> GrantorItem,
        deadline: Duration,
    ) -> Result<Vec<GrantorResponse>, AskError> {
        let client = client.into();
        let share = self.reserve_items(client.id, items.len())?;
        let items = items.into_iter().map(|item| item.map_or_else(GrantorItem::Malformed, item_of));
        self.submit_items(client, items, Some(share), deadline).await
    }

    async fn submit_items(
        &self,
        NamedClient { id: client, name }: NamedClient,
        items: impl Iterator<Item = GrantorItem>,
        share: Option<FairPermit>,
        deadline: Duration,
    ) -> Result<Vec<GrantorResponse>, AskError> {
        // Requests of other nodes arrive on the threads of the log, which must not work for engines.
        let (items, may_work) = (items.collect(), share.is_some());
        let request = |reply| GrantorRequest::Items { client, name, items, share, reply };
        self.mailbox.ask_with_hook(deadline, request, || self.run_inline_or_wake(may_work)).await
    }

    /// Works the grantor on this thread if it is free. If it is taken, whoever has it finds the request.
    fn run_inline_or_wake(&self, may_work: bool) {
        for _ in 0..if may_work { MAX_CALLER_BATCHES } else { 0 } {
            match self.combining_lock.try_with_state(GrantorState::run_on_caller_thread) {
                Some(true) => break,
                Some(false) if !self.mailbox.is_empty() => {}
                Some(false) | None => return,
            }
        }
        self.combining_lock.wake();
    }

    async fn ask_actor_thread<A>(
        &self,
        deadline: Duration,
        request: impl FnOnce(ReplyTo<A>) -> GrantorRequest,
    ) -> Result<A, AskError> {
        self.mailbox.ask_with_hook(deadline, request, || self.combining_lock.wake()).await
    }

    /// Reads the part of the book that begins at `from`.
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

    /// Returns the last denied checkouts, the oldest first.
    ///
    /// # Errors
    /// Overloaded, stopped, or no answer in time.
    pub async fn denied_checkouts(&self) -> Result<Vec<DeniedCheckout>, AskError> {
        self.ask_actor_thread(REQUEST_TIMEOUT, |reply| GrantorRequest::Denials { reply }).await
    }

    /// Returns the names of clients, in order. `None`: the client is not known here any longer.
    ///
    /// # Errors
    /// Overloaded, stopped, or no answer in time.
    pub async fn client_names(
        &self,
        clients: Vec<ClientId>,
    ) -> Result<Vec<Option<String>>, AskError> {
        let mut names = Vec::with_capacity(clients.len());
        for clients in clients.chunks(MAX_NAMES_PER_REQUEST).map(<[_]>::to_vec) {
            let request = |reply| GrantorRequest::ClientNames { clients, reply };
            names.extend(self.ask_actor_thread(REQUEST_TIMEOUT, request).await?);
        }
        Ok(names)
    }

    /// Returns what a checkout would be told now.
    ///
    /// # Errors
    /// Overloaded, stopped, or no answer in time.
    pub async fn dry_run(
        &self,
        wanted: FeatureUnits,
        build: Option<Date>,
    ) -> Result<DryRun, AskError> {
        self.ask_actor_thread(REQUEST_TIMEOUT, |reply| GrantorRequest::DryRun {
            wanted,
            build,
            reply,
        })
        .await
    }

    /// Returns the grantor's state at this moment. If the grantor is too busy to answer, this is the
    /// state that it published last.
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

/// The grantor's mailbox. It is made before the grantor, because grantor and allocator need each
/// other's handles.
pub struct GrantorInbox {
    pub(crate) inbox: Inbox<GrantorRequest>,
    pub(crate) mailbox: Mailbox<GrantorRequest>,
    pub(crate) combining_lock: Arc<CombiningLock<GrantorState>>,
    pub(crate) status: watch::Sender<GrantorStatus>,
}

#[must_use]
pub fn grantor_mailbox() -> (GrantorHandle, GrantorInbox) {
    let (mailbox, inbox) = mailbox("desk", MAILBOX_CAPACITY);
    let (status, observed) = watch::channel(GrantorStatus::default());
    let items = FairSemaphore::new(ITEMS_IN_FLIGHT_MAX, "engines", "items");
    let seat = Arc::default();
    let inbox =
        GrantorInbox { inbox, mailbox: mailbox.clone(), combining_lock: Arc::clone(&seat), status };
    (GrantorHandle { mailbox, combining_lock: seat, item_budget: items, status: observed }, inbox)
}
