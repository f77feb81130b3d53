//! The API's handlers for customers' clusters and their usage.

use leasehold_office::event::AsText;
use leasehold_office::store::clusters::ClusterFilter;
use leasehold_office::store::usage::{UsageDetail, UsageRow};
use serde_json::{Value, json};

use super::{Answer, ApiRequest, list_page, ok};
use crate::json::cluster_json;

pub(super) async fn list(request: ApiRequest) -> Answer {
    let page = request.office.cluster_page(filter(&request)?, request.page()?).await?;
    let items = page.items.iter().map(|(cluster, flags)| cluster_json(cluster, flags));
    Ok(list_page(items, page.next.map(AsText)))
}

pub(super) async fn show(request: ApiRequest) -> Answer {
    let details = request.office.cluster_details(request.required("cluster")?).await?;
    let mut document = cluster_json(&details.cluster, &details.flags);
    document["backup_sets"] = json!(details.backup_sets);
    document["holders"] = json!(details.holders);
    Ok(ok(document))
}

pub(super) async fn retire(request: ApiRequest) -> Answer {
    request.office.retire(request.required("cluster")?).await?;
    show(request).await
}

pub(super) async fn reconcile(request: ApiRequest) -> Answer {
    request.office.reconcile(request.required("cluster")?).await?;
    show(request).await
}

pub(super) async fn usage(request: ApiRequest) -> Answer {
    let detail = request.optional("month")?.map_or(UsageDetail::Totals, UsageDetail::DaysOf);
    let page = request.office.usage_page(filter(&request)?, detail, request.page()?).await?;
    let items = page.items.iter().map(|(cluster, rows)| {
        let mut item =
            json!({ "cluster": AsText(cluster.id), "installation": cluster.installation });
        item["rows"] = rows.iter().map(usage_json).collect();
        item
    });
    Ok(list_page(items, page.next.map(AsText)))
}

fn usage_json(UsageRow { day, usage, burst_seconds, burst_peak_sum }: &UsageRow) -> Value {
    let mut row = json!(usage);
    row["day"] = (!day.is_empty()).then_some(day.as_str()).into();
    row["burst_seconds"] = json!(burst_seconds);
    row["burst_peak_sum"] = json!(burst_peak_sum);
    row
}

fn filter(request: &ApiRequest) -> anyhow::Result<ClusterFilter> {
    Ok(ClusterFilter {
        customer: request.optional("customer_id")?,
        installation: request.optional("installation")?,
    })
}
