//! A request may have many items, and the grantor answers each item by itself. [`PendingResponses`] collects
//! these answers, and sends the response when the last one is there.

use leasehold_actor::ReplyTo;
use leasehold_core::grantor::message::{GrantorResponse, ResponseTicket};
use leasehold_transport::FairPermit;
use slab::Slab;

/// How many bits of a ticket hold the item's place in its batch. These are the lowest bits, and the
/// others hold the number of the batch. A batch has far fewer items than 16 bits can count.
const ITEM_BITS: u32 = 16;

#[derive(Default)]
pub(crate) struct PendingResponses {
    open: Slab<PendingResponse>,
}

struct PendingResponse {
    answers: Vec<Option<GrantorResponse>>,
    /// Items that have no answer yet.
    unanswered: usize,
    /// The client's share of all items under way. It is given back when the batch is dropped.
    _permit: Option<FairPermit>,
    reply: ReplyTo<Vec<GrantorResponse>>,
}

impl PendingResponses {
    /// Begins a batch, and returns the ticket of its first item. The next items have the next
    /// numbers. An empty batch gets `ResponseTicket::MAX`, which must not be incremented.
    pub(crate) fn open(
        &mut self,
        items: usize,
        share: Option<FairPermit>,
        reply: ReplyTo<Vec<GrantorResponse>>,
    ) -> ResponseTicket {
        if items == 0 {
            reply.send(Vec::new());
            return ResponseTicket::MAX;
        }
        let batch = PendingResponse {
            answers: vec![None; items],
            unanswered: items,
            _permit: share,
            reply,
        };
        (self.open.insert(batch) as u64) << ITEM_BITS
    }

    /// Whether the caller of any open request has stopped waiting.
    pub(crate) fn has_abandoned(&self) -> bool {
        self.open.iter().any(|(_, batch)| batch.reply.is_abandoned())
    }

    pub(crate) fn is_abandoned(&self, ticket: ResponseTicket) -> bool {
        let batch = usize::try_from(ticket >> ITEM_BITS).ok().and_then(|it| self.open.get(it));
        batch.is_some_and(|batch| batch.reply.is_abandoned())
    }

    /// Records an answer. If it was the last one of a request whose caller has stopped waiting,
    /// this returns all answers of that request, so that the grantor can take back what it granted.
    pub(crate) fn record_answer(
        &mut self,
        ticket: ResponseTicket,
        answer: GrantorResponse,
    ) -> Vec<GrantorResponse> {
        self.take_if_complete(ticket, answer).map_or_else(Vec::new, |batch| {
            let answers = batch.answers.into_iter().flatten().collect();
            batch.reply.try_send(answers).err().unwrap_or_default()
        })
    }

    fn take_if_complete(
        &mut self,
        ticket: ResponseTicket,
        answer: GrantorResponse,
    ) -> Option<PendingResponse> {
        let index = usize::try_from(ticket >> ITEM_BITS).ok()?;
        let item = usize::from(u16::try_from(ticket & ((1 << ITEM_BITS) - 1)).unwrap_or(u16::MAX));
        let batch = self.open.get_mut(index)?;
        if batch.answers.get_mut(item)?.replace(answer).is_none() {
            batch.unanswered -= 1;
        }
        (batch.unanswered == 0).then(|| self.open.remove(index))
    }
}
