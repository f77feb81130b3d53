//! Reads which clients hold which units, for operators.

use crate::desk::Desk;
use crate::desk::calls::book::CheckoutState;
use crate::id::ClientId;
use crate::receipt::ReceiptLines;
use crate::time::Moment;

/// How many records of the book are read at a time. This takes a fraction of a millisecond, and
/// engines wait for it.
const READ_MAX: usize = 4_096;

/// A running checkout.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HeldCheckout {
    pub client: ClientId,
    pub lines: ReceiptLines,
    /// When this desk granted the checkout, or took it over from another node.
    pub since: Moment,
}

/// A part of the book.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct BookPart {
    pub held: Vec<HeldCheckout>,
    /// Where the next part begins. `None`: this is the last part.
    pub next: Option<usize>,
}

impl Desk {
    /// Reads the part of the book that begins at `from`. The first part begins at 0. A checkout that
    /// runs during the whole reading is in exactly one part.
    #[must_use]
    pub fn read_book(&self, from: usize) -> BookPart {
        let (records, next) = self.book.part(from, READ_MAX);
        let running = records.filter(|checkout| checkout.state != CheckoutState::Ended);
        let held = running.map(|checkout| HeldCheckout {
            client: checkout.origin.client,
            lines: checkout.lines.clone(),
            since: checkout.issued,
        });
        BookPart { held: held.collect(), next }
    }

    /// Whether a client holds or awaits anything here, or is named in one of the last denials.
    #[must_use]
    pub fn knows(&self, client: ClientId) -> bool {
        self.book.units_of(client) > 0
            || self.queue.units_of(client) > 0
            || self.denials.has(client)
    }
}
