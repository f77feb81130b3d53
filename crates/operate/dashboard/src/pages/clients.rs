//! The clients on the page "Engines": one row for each, with the totals of its processes.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use leasehold_display::{
    UNLISTED_CALLS_NOTE, format_list, format_rough_duration, ms_since, to_sentence,
};
use leasehold_pages::Column::{MinorNumber, MinorText, Number, Text};
use leasehold_pages::{Block, Button, Cell, Table, Tone};
use leasehold_wire::v1;
use tonic::Status;

use super::PageContext;

/// The API has a row for each client, feature and node. More would make each update of the page slow.
const MAX_HOLDERS: u32 = 2_000;

#[derive(Debug, Default)]
struct ClientTotals<'a> {
    units: u64,
    units_by_feature: BTreeMap<&'a str, u64>,
    sites: BTreeSet<&'a str>,
    oldest_age_ms: Option<u64>,
}

pub(super) async fn blocks(
    context: &PageContext,
    filter: v1::ListHoldersRequest,
) -> Result<Vec<Block>, Status> {
    let (by_name, by_age) = (filter.sort_by_name, filter.oldest_first);
    let request = v1::ListHoldersRequest { limit: MAX_HOLDERS, without_sums: true, ..filter };
    let response = context.api.engines().list_holders(request).await?.into_inner();
    let mut clients = Vec::from_iter(totals_by_client(&response.holders));
    if !by_name {
        clients
            .sort_by_key(|(_, it)| Reverse(if by_age { it.oldest_age_ms } else { Some(it.units) }));
    }
    let mut blocks = Vec::from_iter(context.silent_nodes_notice(&response.silent_nodes));
    if response.may_lack_calls && blocks.is_empty() {
        blocks.push(Block::notice(Tone::Warn, to_sentence(UNLISTED_CALLS_NOTE)));
    }
    if response.count > response.holders.len() as u64 {
        let text = "There are too many holders, so these totals lack some. Choose a client, a feature or a site.";
        blocks.push(Block::notice(Tone::Warn, text));
    }
    let units = clients.iter().map(|(_, totals)| totals.units).fold(0, u64::saturating_add);
    let table = Table::without_rows(
        "clients",
        &[
            Text("Client"),
            Number("Units"),
            Text("Features"),
            MinorText("Served at"),
            MinorNumber("Oldest call"),
        ],
    )
    .with_empty_text("No such client holds a license.")
    .fill_page(&clients, |(name, totals)| client_row(context, name, totals), &context.query);
    let processes_url = context.query.url_with(&[("processes", "yes")]) + "#processes";
    blocks.extend([
        Block::Facts(vec![
            ("Clients", (clients.len() as u64).into()),
            ("Units in use", units.into()),
        ]),
        Block::Table(table),
        Block::Buttons(vec![Button::link("Show the processes", processes_url)]),
    ]);
    blocks.extend(who_command(context, "", &response.holders));
    Ok(blocks)
}

/// `None` if a part of a name has found the holders, because the command takes only whole names.
pub(super) fn who_command(
    context: &PageContext,
    flags: &str,
    holders: &[v1::Holder],
) -> Option<Block> {
    let client = context.query.text("client");
    let is_whole = |holder: &v1::Holder| holder.client == client || holder.address == client;
    let order = if context.query.text("order") == "oldest" { " --oldest" } else { "" };
    let command = context.command("who", &["feature", "client", "tenant", "site"]) + flags + order;
    (client.is_empty() || holders.iter().all(is_whole)).then(|| Block::command(command))
}

fn totals_by_client(holders: &[v1::Holder]) -> BTreeMap<&str, ClientTotals<'_>> {
    let mut clients: BTreeMap<&str, ClientTotals<'_>> = BTreeMap::new();
    for holder in holders {
        let totals = clients.entry(&holder.client).or_default();
        totals.units = totals.units.saturating_add(holder.units);
        let of_feature = totals.units_by_feature.entry(&holder.feature).or_default();
        *of_feature = of_feature.saturating_add(holder.units);
        totals.sites.insert(&holder.site);
        let age_ms = (holder.since_unix_ms > 0).then(|| ms_since(holder.since_unix_ms));
        totals.oldest_age_ms = totals.oldest_age_ms.max(age_ms);
    }
    clients
}

fn client_row(context: &PageContext, name: &str, totals: &ClientTotals<'_>) -> [Cell; 5] {
    let mut features = Vec::from_iter(&totals.units_by_feature);
    features.sort_by_key(|(_, units)| Reverse(**units));
    let fields = [("client", name), ("whole", "yes"), ("clients.page", ""), ("holders.page", "")];
    let url = context.query.url_with(&fields) + "#processes";
    [
        if name.is_empty() { Cell::unknown() } else { Cell::from(name).with_link(url) },
        totals.units.into(),
        Cell::prose(format_list(
            features.iter().map(|(feature, units)| format!("{feature} ({units})")),
        )),
        format_list(&totals.sites).into(),
        totals.oldest_age_ms.map(|ms| Cell::with_sort_key(format_rough_duration(ms), ms)).into(),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_client_has_one_row_for_all_its_features_and_nodes() {
        let holders = [
            ("ivr", "cpa", "east"),
            ("ivr", "cpa", "west"),
            ("ivr", "tts", "east"),
            ("bot", "cpa", "east"),
        ];
        let holders = holders.map(|(client, feature, site)| v1::Holder {
            client: client.to_owned(),
            feature: feature.to_owned(),
            site: site.to_owned(),
            units: 2,
            ..Default::default()
        });
        let clients = totals_by_client(&holders);
        let ivr = &clients["ivr"];
        assert_eq!(
            (clients.len(), ivr.units, ivr.units_by_feature["cpa"], ivr.sites.len()),
            (2, 6, 4, 2)
        );
    }
}
