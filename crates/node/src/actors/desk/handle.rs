//! Requests to the desk actor.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use leasehold_actor::{AskError, Inbox, Mailbox, ReplyTo, Seat, mailbox};
use leasehold_core::desk::message::{
    Answer, AssignedWork, CheckoutItem, Denial, FeatureUnits, HandOver, Reason, Recall, Usage,
};
use leasehold_core::desk::{BookPart, DeniedCheckout, DeskStatus, Outlook};
use leasehold_core::entitlement::Date;
use leasehold_core::id::{CheckoutId, ClientId, NodeId, PoolId};
use leasehold_core::ledger::command::Command;
use leasehold_core::limits::{ITEMS_UNDER_WAY_MAX, WAIT_MS_MAX};
use leasehold_core::usage::Tally;
use tokio::sync::watch;

use super::names::ClientName;
use super::workplace::Workplace;
use crate::tls::{Budget, Share};

/// The most requests that wait until the desk puts them on its agenda. The desk does that between
/// any two turns of work.
pub(super) const MAILBOX_CAPACITY: usize = 8_192;
/// How long to wait for the answers to checkouts: the longest wait in the desk's queue, and one
/// more second. An answer that takes longer is a bug.
const CHECKOUT_DEADLINE: Duration = Duration::from_millis(WAIT_MS_MAX + 1_000);
/// How long to wait for other answers. A renewal takes longest, because it may first have to move a
/// checkout to this node.
const DEADLINE: Duration = Duration::from_secs(5);
/// If the desk takes longer than this, an operator gets the state that it published last.
const STATUS_DEADLINE: Duration = Duration::from_millis(500);
/// How many turns a caller works at most, for itself and for those that came meanwhile. Its thread has
/// other clients to serve, so the actor's own thread does the rest.
const CALLER_TURNS_MAX: usize = 3;
/// The desk looks up this many names in a fraction of a millisecond, and engines wait for it.
const NAMES_AT_A_TIME: usize = 500;

#[derive(Debug)]
pub(crate) enum DeskRequest {
    Items {
        client: ClientId,
        /// The client's name, for operators. `None`: the items are not from an engine.
        name: Option<ClientName>,
        items: Vec<Item>,
        /// The client's share of all items under way. It is held until the last item is answered,
        /// even if the caller stops waiting. `None`: the items are not from an engine.
        share: Option<Share>,
        reply: ReplyTo<Vec<Answer>>,
    },
    Recall {
        recalls: Vec<Recall>,
        reply: ReplyTo<Vec<(PoolId, u64)>>,
    },
    Retire {
        reply: ReplyTo<Option<Command>>,
    },
    TakeUsage {
        reply: ReplyTo<(Tally, Vec<CheckoutId>)>,
    },
    RememberCheckedIn(BTreeSet<CheckoutId>),
    AssignWork {
        reports: Vec<Checkin>,
        share: Share,
        reply: ReplyTo<Vec<Result<AssignedWork, Reason>>>,
    },
    Status {
        reply: ReplyTo<DeskStatus>,
    },
    ReadBook {
        from: usize,
        reply: ReplyTo<BookPart>,
    },
    Denials {
        reply: ReplyTo<Vec<DeniedCheckout>>,
    },
    Names {
        clients: Vec<ClientId>,
        reply: ReplyTo<Vec<Option<String>>>,
    },
    Outlook {
        wanted: FeatureUnits,
        build: Option<Date>,
        reply: ReplyTo<Outlook>,
    },
}

/// One part of a request, which gets an answer of its own.
#[derive(Debug)]
pub(crate) enum Item {
    Checkout(CheckoutItem),
    /// The item could not be parsed. The denial is its answer.
    Malformed(Denial),
    Renew(Renewal),
    Checkin(Checkin),
    /// A check-in that another node has received from an engine.
    PassedCheckin {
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
    pub by: ClientId,
    pub receipt: Bytes,
    /// The receipt's age on the engine's clock.
    pub age_ms: u64,
    pub usage: Usage,
}

/// A receipt that an engine gives back.
#[derive(Clone, Debug)]
pub struct Checkin {
    /// The client that presents the receipt.
    pub by: ClientId,
    pub receipt: Bytes,
    pub usage: Usage,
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
pub struct DeskHandle {
    mailbox: Mailbox<DeskRequest>,
    seat: Arc<Seat<Workplace>>,
    /// Limits the items of engines' requests that are under way. The mailbox limits only the number
    /// of requests, and each request may have many items.
    items: Budget,
    status: watch::Receiver<DeskStatus>,
}

impl DeskHandle {
    /// Asks for checkouts. Returns one answer per item, in order. An item that could not be parsed
    /// is an `Err`, and its denial is the answer.
    ///
    /// # Errors
    /// Overloaded, stopped, or no answer in time.
    pub async fn checkout(
        &self,
        client: impl Into<NamedClient>,
        items: Vec<Result<CheckoutItem, Denial>>,
    ) -> Result<Vec<Answer>, AskError> {
        self.ask_for(client, items, Item::Checkout, CHECKOUT_DEADLINE).await
    }

    /// Renews checkouts. Items and answers are as for [`DeskHandle::checkout`].
    ///
    /// # Errors
    /// Overloaded, stopped, or no answer in time.
    pub async fn renew(
        &self,
        client: impl Into<NamedClient>,
        items: Vec<Result<Renewal, Denial>>,
    ) -> Result<Vec<Answer>, AskError> {
        self.ask_for(client, items, Item::Renew, DEADLINE).await
    }

    /// Gives checkouts back. Items and answers are as for [`DeskHandle::checkout`].
    ///
    /// # Errors
    /// Overloaded, stopped, or no answer in time.
    pub async fn checkin(
        &self,
        client: impl Into<NamedClient>,
        items: Vec<Result<Checkin, Denial>>,
    ) -> Result<Vec<Answer>, AskError> {
        self.ask_for(client, items, Item::Checkin, DEADLINE).await
    }

    /// Ends checkouts that engines have given back at another node. Returns whether
    /// each has ended here.
    ///
    /// # Errors
    /// Overloaded, stopped, or no answer in time.
    pub async fn take_passed_checkins(&self, receipts: Vec<Bytes>) -> Result<Vec<bool>, AskError> {
        let receipts = receipts.into_iter();
        let items = receipts.map(|receipt| Item::PassedCheckin { receipt });
        let answers = self.ask(ClientId::ANYONE.into(), items, None, DEADLINE);
        Ok(answers.await?.into_iter().map(|answer| answer == Answer::Accepted).collect())
    }

    /// Gives running checkouts to the node `to`. One answer per receipt, in order.
    ///
    /// # Errors
    /// Overloaded, stopped, or no answer in time.
    pub async fn hand_over(
        &self,
        receipts: Vec<Bytes>,
        to: NodeId,
    ) -> Result<Vec<HandOver>, AskError> {
        let receipts = receipts.into_iter();
        let items = receipts.map(|receipt| Item::HandOver { receipt, to });
        let answers = self.ask(ClientId::ANYONE.into(), items, None, DEADLINE);
        let answer = |answer| match answer {
            Answer::HandOver(answer) => answer,
            Answer::Granted { .. }
            | Answer::Renewed { .. }
            | Answer::Accepted
            | Answer::Denied(_) => HandOver::NotNow,
        };
        Ok(answers.await?.into_iter().map(answer).collect())
    }

    /// Makes the desk give idle units back to the reserve. Returns how many units of each pool the
    /// desk will give back.
    ///
    /// # Errors
    /// Overloaded, stopped, or no answer in time.
    pub async fn recall(&self, recalls: Vec<Recall>) -> Result<Vec<(PoolId, u64)>, AskError> {
        self.ask_own_thread(DEADLINE, |reply| DeskRequest::Recall { recalls, reply }).await
    }

    /// Makes the desk stop granting and renewing. Returns the command that ends the node's lease in
    /// the ledger. `None`: there is no lease to end.
    ///
    /// # Errors
    /// Overloaded, stopped, or no answer in time.
    pub async fn retire(&self) -> Result<Option<Command>, AskError> {
        self.ask_own_thread(DEADLINE, |reply| DeskRequest::Retire { reply }).await
    }

    /// Returns the usage that the desk has counted since the last call of this function, and the
    /// checkouts that engines have given back since then.
    ///
    /// # Errors
    /// Overloaded, stopped, or no answer in time.
    pub async fn take_usage(&self) -> Result<(Tally, Vec<CheckoutId>), AskError> {
        self.ask_own_thread(DEADLINE, |reply| DeskRequest::TakeUsage { reply }).await
    }

    /// Tells the desk which checkouts were given back to the process before this one.
    pub fn remember_checked_in(&self, before: BTreeSet<CheckoutId>) {
        // A stopped desk renews nothing anyway.
        let _ = self.mailbox.try_send(DeskRequest::RememberCheckedIn(before));
        self.seat.ring();
    }

    /// Finds out what reports count for. Returns one answer for each, in order.
    ///
    /// # Errors
    /// Overloaded, stopped, or no answer in time.
    pub async fn assign_work(
        &self,
        client: ClientId,
        reports: Vec<Checkin>,
    ) -> Result<Vec<Result<AssignedWork, Reason>>, AskError> {
        let share = self.take_share(client, reports.len())?;
        self.ask_own_thread(DEADLINE, |reply| DeskRequest::AssignWork { reports, share, reply })
            .await
    }

    fn take_share(&self, client: ClientId, items: usize) -> Result<Share, AskError> {
        let overloaded = AskError::Overloaded { actor: "desk", capacity: ITEMS_UNDER_WAY_MAX };
        self.items.take(client, items).ok_or(overloaded)
    }

    /// Sends the items of an engine, if its share of all items under way has room for them.
    async fn ask_for<T>(
        &self,
        client: impl Into<NamedClient>,
        items: Vec<Result<T, Denial>>,
        item_of: fn(T) -> Item,
        deadline: Duration,
    ) -> Result<Vec<Answer>, AskError> {
        let client = client.into();
        let share = self.take_share(client.id, items.len())?;
        let items = items.into_iter().map(|item| item.map_or_else(Item::Malformed, item_of));
        self.ask(client, items, Some(share), deadline).await
    }

    async fn ask(
        &self,
        NamedClient { id: client, name }: NamedClient,
        items: impl Iterator<Item = Item>,
        share: Option<Share>,
        deadline: Duration,
    ) -> Result<Vec<Answer>, AskError> {
        // Requests of other nodes arrive on the threads of the log, which must not work for engines.
        let (items, may_work) = (items.collect(), share.is_some());
        let request = |reply| DeskRequest::Items { client, name, items, share, reply };
        self.mailbox.ask_and(deadline, request, || self.work_or_ring(may_work)).await
    }

    /// Works the desk on this thread if it is free. If it is taken, whoever has it finds the request.
    fn work_or_ring(&self, may_work: bool) {
        for _ in 0..if may_work { CALLER_TURNS_MAX } else { 0 } {
            match self.seat.try_work(Workplace::work_for_caller) {
                Some(true) => break,
                Some(false) if !self.mailbox.is_empty() => {}
                Some(false) | None => return,
            }
        }
        self.seat.ring();
    }

    async fn ask_own_thread<A>(
        &self,
        deadline: Duration,
        request: impl FnOnce(ReplyTo<A>) -> DeskRequest,
    ) -> Result<A, AskError> {
        self.mailbox.ask_and(deadline, request, || self.seat.ring()).await
    }

    /// Reads the part of the book that begins at `from`.
    ///
    /// # Errors
    /// Overloaded, stopped, or no answer in time.
    pub async fn read_book(&self, from: usize) -> Result<BookPart, AskError> {
        self.ask_own_thread(DEADLINE, |reply| DeskRequest::ReadBook { from, reply }).await
    }

    /// Returns the last denied checkouts, the oldest first.
    ///
    /// # Errors
    /// Overloaded, stopped, or no answer in time.
    pub async fn denied_checkouts(&self) -> Result<Vec<DeniedCheckout>, AskError> {
        self.ask_own_thread(DEADLINE, |reply| DeskRequest::Denials { reply }).await
    }

    /// Returns the names of clients, in order. `None`: the client is not known here any longer.
    ///
    /// # Errors
    /// Overloaded, stopped, or no answer in time.
    pub async fn names(&self, clients: Vec<ClientId>) -> Result<Vec<Option<String>>, AskError> {
        let mut names = Vec::with_capacity(clients.len());
        for clients in clients.chunks(NAMES_AT_A_TIME).map(<[_]>::to_vec) {
            let request = |reply| DeskRequest::Names { clients, reply };
            names.extend(self.ask_own_thread(DEADLINE, request).await?);
        }
        Ok(names)
    }

    /// Returns what a checkout would be told now.
    ///
    /// # Errors
    /// Overloaded, stopped, or no answer in time.
    pub async fn outlook(
        &self,
        wanted: FeatureUnits,
        build: Option<Date>,
    ) -> Result<Outlook, AskError> {
        self.ask_own_thread(DEADLINE, |reply| DeskRequest::Outlook { wanted, build, reply }).await
    }

    /// Returns the desk's state at this moment. If the desk is too busy to answer, this is the
    /// state that it published last.
    pub async fn status(&self) -> DeskStatus {
        let status =
            self.ask_own_thread(STATUS_DEADLINE, |reply| DeskRequest::Status { reply }).await;
        status.unwrap_or_else(|_| self.status.borrow().clone())
    }

    /// The desk's observable state, published twice a second.
    #[must_use]
    pub fn observe(&self) -> watch::Receiver<DeskStatus> {
        self.status.clone()
    }
}

/// The desk's mailbox. It is made before the desk, because desk and steward need each
/// other's handles.
pub struct DeskInbox {
    pub(crate) inbox: Inbox<DeskRequest>,
    pub(crate) mailbox: Mailbox<DeskRequest>,
    pub(crate) seat: Arc<Seat<Workplace>>,
    pub(crate) status: watch::Sender<DeskStatus>,
}

#[must_use]
pub fn desk_mailbox() -> (DeskHandle, DeskInbox) {
    let (mailbox, inbox) = mailbox("desk", MAILBOX_CAPACITY);
    let (status, observed) = watch::channel(DeskStatus::default());
    let items = Budget::new(ITEMS_UNDER_WAY_MAX, "engines", "items");
    let seat = Arc::default();
    let inbox = DeskInbox { inbox, mailbox: mailbox.clone(), seat: Arc::clone(&seat), status };
    (DeskHandle { mailbox, seat, items, status: observed }, inbox)
}
