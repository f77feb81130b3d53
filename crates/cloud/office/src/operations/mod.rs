//! What the vendor's staff can do. An operation takes a request, and returns data. It prints nothing
//! and asks nothing: the program does that.
//!
//! A change is one transaction, which includes its event. Lists only read, and the long ones pass
//! their rows to a callback, so their memory doesn't grow with the usage.
//!
//! | module | operations |
//! |---|---|
//! | [`customers`] | customers, installations and activation codes |
//! | [`orders`] | the preview of an order, and placing it |
//! | [`clusters`] | clusters, their usage, and repairs of their records |
//! | [`overview`] | all that a support call needs |
//! | `people`, `report_files` | who may use the pages, and what they have uploaded |
//! | [`statements`] | closing a month |
//! | [`submission`] | forms that are sent twice, or from a stale page |
//! | [`tokens`] | the tokens of the API |

pub mod clusters;
pub mod customers;
pub mod delivery;
pub mod orders;
pub mod overview;
mod paid_twice;
mod people;
mod report_files;
pub mod statements;
pub mod submission;
pub mod tokens;

use self::submission::Submission;
use crate::store::events::{self, EventFilter, EventRecord};
use crate::store::{VendorDatabase, WriteTransaction};

/// The database, as one person uses it.
pub struct Office {
    pub store: VendorDatabase,
    /// The name under which the audit trail lists the changes.
    pub actor: String,
    /// The form that asks for the change. Commands and the API have none.
    pub submission: Option<Submission>,
}

impl Office {
    /// Returns at most `limit` events, the oldest first.
    pub async fn events(
        &self,
        filter: EventFilter,
        limit: i64,
    ) -> anyhow::Result<Vec<EventRecord>> {
        events::list(&mut *self.store.read().await?, filter, limit).await
    }

    async fn write(&self) -> anyhow::Result<WriteTransaction> {
        self.store.follow_timeline().await?;
        self.store.write(&self.actor).await
    }
}
