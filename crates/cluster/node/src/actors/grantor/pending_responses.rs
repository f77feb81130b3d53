//! Gathers the per-item answers of the grantor (the actor that grants license units) into one
//! response per request.
//!
//! A request may have many items, such as checkouts, and the grantor answers each separately, under
//! a ticket. [`PendingResponses`] sends the response when the last answer has arrived. A ticket
//! encodes both positions: item 3 of the request in slab slot 2 has the ticket `2 << 16 | 3`.

use leasehold_actor::ReplyTo;
use leasehold_grantor::message::GrantorResponse;
use leasehold_messages::ResponseTicket;
use leasehold_transport::FairPermit;
use slab::Slab;

/// The low bits of a ticket, which hold the item's index in its request. The other bits hold the
/// request's slab key. A request has far fewer items than 16 bits can count.
const ITEM_BITS: u32 = 16;

#[derive(Default)]
pub(crate) struct PendingResponses {
    open: Slab<PendingResponse>,
}

struct PendingResponse {
    answers: Vec<Option<GrantorResponse>>,
    /// Items that have no answer yet.
    unanswered: usize,
    /// The client's permit for these items in flight. It is released when this struct is dropped.
    _permit: Option<FairPermit>,
    reply: ReplyTo<Vec<GrantorResponse>>,
}

impl PendingResponses {
    /// Registers a request, and returns the ticket of its first item. The following items have
    /// consecutive tickets. An empty request is answered at once, and gets `ResponseTicket::MAX`,
    /// which must not be incremented.
    pub(crate) fn open(
        &mut self,
        item_count: usize,
        permit: Option<FairPermit>,
        reply: ReplyTo<Vec<GrantorResponse>>,
    ) -> ResponseTicket {
        if item_count == 0 {
            reply.send(Vec::new());
            return ResponseTicket::MAX;
        }
        let pending = PendingResponse {
            answers: vec![None; item_count],
            unanswered: item_count,
            _permit: permit,
            reply,
        };
        (self.open.insert(pending) as u64) << ITEM_BITS
    }

    /// Whether the caller of any open request has stopped waiting.
    pub(crate) fn has_abandoned(&self) -> bool {
        self.open.iter().any(|(_, pending)| pending.reply.is_abandoned())
    }

    /// Whether the caller of this ticket's request has stopped waiting.
    pub(crate) fn is_abandoned(&self, ticket: ResponseTicket) -> bool {
        let pending =
            usize::try_from(ticket >> ITEM_BITS).ok().and_then(|index| self.open.get(index));
        pending.is_some_and(|pending| pending.reply.is_abandoned())
    }

    /// Records an answer. If it was the last one of a request whose caller has stopped waiting,
    /// this returns all answers of that request, so that the grantor can take back what it granted.
    pub(crate) fn record_answer(
        &mut self,
        ticket: ResponseTicket,
        answer: GrantorResponse,
    ) -> Vec<GrantorResponse> {
        self.take_if_complete(ticket, answer).map_or_else(Vec::new, |pending| {
            let answers = pending.answers.into_iter().flatten().collect();
            pending.reply.try_send(answers).err().unwrap_or_default()
        })
    }

    /// Stores an answer. If it was the last one missing, removes the request and returns it.
    fn take_if_complete(
        &mut self,
        ticket: ResponseTicket,
        answer: GrantorResponse,
    ) -> Option<PendingResponse> {
        let index = usize::try_from(ticket >> ITEM_BITS).ok()?;
        let item = usize::from(u16::try_from(ticket & ((1 << ITEM_BITS) - 1)).unwrap_or(u16::MAX));
        let pending = self.open.get_mut(index)?;
        if pending.answers.get_mut(item)?.replace(answer).is_none() {
            pending.unanswered -= 1;
        }
        (pending.unanswered == 0).then(|| self.open.remove(index))
    }
}
