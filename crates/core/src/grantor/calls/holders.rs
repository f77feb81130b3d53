//! Reads which clients hold which units, for operators.

use crate::grantor::Grantor;
use crate::grantor::calls::checkout_table::CheckoutState;
use crate::id::ClientId;
use crate::receipt::ReceiptLines;
use crate::time::Moment;

/// How many records of the book are read at a time. This takes a fraction of a millisecond, and
/// engines wait for it.
const MAX_RECORDS_PER_PAGE: usize = 4_096;

/// A running checkout.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RunningCheckout {
    pub client: ClientId,
    pub lines: ReceiptLines,
    /// When this grantor granted the checkout, or took it over from another node.
    pub since: Moment,
}

/// A part of the book.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CheckoutPage {
    pub checkouts: Vec<RunningCheckout>,
    /// Where the next part begins. `None`: this is the last part.
    pub next: Option<usize>,
}

impl Grantor {
    /// Reads the part of the book that begins at `from`. The first part begins at 0. A checkout that
    /// runs during the whole reading is in exactly one part.
    #[must_use]
    pub fn read_checkout_page(&self, from: usize) -> CheckoutPage {
        let (records, next) = self.checkouts.page(from, MAX_RECORDS_PER_PAGE);
        let running = records.filter(|checkout| checkout.state != CheckoutState::Ended);
        let held = running.map(|checkout| RunningCheckout {
            client: checkout.origin.client,
            lines: checkout.lines.clone(),
            since: checkout.issued_at,
        });
        CheckoutPage { checkouts: held.collect(), next }
    }

    /// Whether a client holds or awaits anything here, or is named in one of the last denials.
    #[must_use]
    pub fn knows_client(&self, client: ClientId) -> bool {
        self.checkouts.units_held_by(client) > 0
            || self.queue.units_awaited_by(client) > 0
            || self.denials.has_client(client)
    }
}
