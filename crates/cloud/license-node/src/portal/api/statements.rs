//! The API's handlers for monthly statements. A statement is one document, and has no pages.

use axum::http::header::CONTENT_TYPE;
use axum::response::IntoResponse as _;
use leasehold_office::billing::Statement;
use leasehold_office::billing::csv::write_csv;
use leasehold_office::calendar::Month;
use serde::Deserialize;
use serde_json::json;

use super::{Answer, ApiRequest, created, list_page, ok};

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct ClosingBody {
    month: Month,
}

pub(super) async fn list(request: ApiRequest) -> Answer {
    let page = request.page()?;
    let mut summaries = request.office.statements().await?;
    summaries.retain(|summary| Some(summary.month) > page.after);
    let page = page.cut(summaries, |summary| summary.month);
    let items = page.items.iter().map(|summary| {
        json!({
            "month": summary.month,
            "closed_at": summary.closed_at,
            "rows": summary.row_count,
            "unreported": summary.unreported_count,
        })
    });
    Ok(list_page(items, page.next))
}

pub(super) async fn close(request: ApiRequest) -> Answer {
    let ClosingBody { month } = request.json()?;
    Ok(created(request.office.close_statement(month).await?))
}

pub(super) async fn preview(request: ApiRequest) -> Answer {
    Ok(ok(request.office.preview_statement(request.required("month")?).await?))
}

pub(super) async fn show(request: ApiRequest) -> Answer {
    Ok(ok(closed_statement(&request).await?))
}

pub(super) async fn show_csv(request: ApiRequest) -> Answer {
    let mut csv = Vec::new();
    let by_set = request.optional("by_set")?.unwrap_or(false);
    write_csv(&closed_statement(&request).await?, by_set, &mut csv)?;
    Ok(([(CONTENT_TYPE, "text/csv; charset=utf-8")], csv).into_response())
}

async fn closed_statement(request: &ApiRequest) -> anyhow::Result<Statement> {
    let month = request.required("month")?;
    let customer = match request.optional("customer_id")? {
        Some(id) => Some(request.office.customer(id).await?.name),
        None => None,
    };
    request.office.statement(month, customer.as_deref()).await
}
