//! The JSON of installations and clusters, which the API and `installation show --json` share.

use leasehold_office::calendar::timestamp;
use leasehold_office::contracts::written_sets;
use leasehold_office::event::{AsText, ClusterFlag};
use leasehold_office::operations::overview::InstallationOverview;
use leasehold_office::store::clusters::ClusterRecord;
use leasehold_office::store::sales::Installation;
use serde_json::{Value, json};

pub(crate) fn installation_json(installation: &Installation) -> Value {
    json!({
        "id": installation.id,
        "name": installation.name,
        "customer_id": installation.customer_id,
        "customer": installation.customer,
        "external_id": installation.external_id,
        "contact": installation.contact,
        "cluster": installation.cluster.map(AsText),
        "legacy": installation.legacy,
        "serial": installation.serial,
        "contact_days": installation.contact_days,
    })
}

pub(crate) fn cluster_json(cluster: &ClusterRecord, flags: &[ClusterFlag]) -> Value {
    json!({
        "cluster": AsText(cluster.id),
        "installation": cluster.installation,
        "retired": cluster.is_retired,
        "last_contact": timestamp(cluster.last_contact_at),
        "last_report": timestamp(cluster.last_report_at),
        "via": cluster.last_via,
        "serial": cluster.reported_serial,
        "versions": cluster.versions,
        "engine_versions": cluster.engine_versions,
        "flags": flags,
    })
}

pub(crate) fn overview_json(overview: &InstallationOverview) -> Value {
    let clusters = overview.clusters.iter().map(|(silence, flags)| {
        let mut cluster = cluster_json(&silence.cluster, flags);
        cluster["left_days"] = silence.left_days.into();
        cluster
    });
    let mut document = installation_json(&overview.installation);
    document["installation"] = overview.installation.id.into();
    document["problems"] = json!(overview.problems());
    document["sets"] = written_sets::to_json(&overview.sets);
    document["clusters"] = clusters.collect();
    document["codes"] = json!(overview.valid_codes);
    document["events"] = json!(overview.recent_events);
    document
}
