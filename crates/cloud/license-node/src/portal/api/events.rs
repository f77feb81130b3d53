//! The API's feed of events. They are numbered in the sequence of their commits, so a reader that
//! remembers the last number misses none.

use leasehold_office::store::events::EventFilter;
use serde_json::json;

use super::{Answer, ApiRequest, list_page};

pub(super) async fn list(request: ApiRequest) -> Answer {
    let page = request.page()?;
    let filter = EventFilter {
        installation: request.optional("installation")?,
        only_notices: request.optional("notices")?.unwrap_or(false),
        after: Some(page.after.unwrap_or(0)),
    };
    let events = request.office.events(filter, page.sql_limit()).await?;
    let page = page.cut(events, |event| event.number);
    Ok(list_page(page.items.iter().map(|event| json!(event)), page.next))
}
