//! Sites and nodes, and one node.

use leasehold_display::{format_enum_name, format_rough_duration, format_us_as_ms};
use leasehold_proto::v1::{self, LeaseState};

use super::{PageContext, events, or_dash};
use crate::changes::OperatorAction;
use crate::concerns::{self, SLOW_SYNC_US};
use crate::view::{Block, Cell, Page, Section, Table, Tone};

pub(super) fn list_page(context: &PageContext) -> Page {
    let rows = context.overview.nodes().map(|node| {
        [
            context.node_cell(node.node_id),
            (&node.site).into(),
            role_cell(node),
            lease_cell(context, node),
            heartbeat_cell(node),
            node.checkouts.into(),
            node.units_in_use.into(),
            Cell::from(node.units_frozen).warn_if_any(),
            disk_sync_cell(node),
            or_dash(&node.software_version),
        ]
    });
    let heads = [
        "Node",
        "Site",
        "Role",
        "Lease",
        "#Last heartbeat",
        "#Checkouts",
        "#Units in use",
        "#Frozen",
        "#Disk sync",
        "Version",
    ];
    let nodes = Block::Table(Table::new("nodes", &heads, rows).apply_query(&context.query));
    let sections = [
        Section::new("Sites", [sites_table(context)]),
        Section::new("Nodes", [nodes, Block::command("node list")]),
    ];
    Page::new("Sites and nodes", sections)
}

pub(super) fn sites_table(context: &PageContext) -> Block {
    let rows = context.overview.status.sites.iter().map(|site| {
        let (state, tone) = match site {
            _ if context.overview.leaderless.is_some() => ("not known", Tone::Warn),
            v1::SiteStatus { drained: true, .. } => ("drained", Tone::Warn),
            v1::SiteStatus { live_nodes: 1.., .. } => ("up", Tone::Good),
            v1::SiteStatus { silent_nodes: 1.., .. } => ("silent", Tone::Warn),
            v1::SiteStatus { .. } => ("down", Tone::Bad),
        };
        let name = site.name.clone();
        let change = if site.drained {
            OperatorAction::Resume { site: name }
        } else {
            OperatorAction::Drain { site: name }
        };
        [
            (&site.name).into(),
            Cell::from(state).with_tone(tone),
            Cell::with_sort_key(
                format!("{} of {}", site.live_nodes, site.nodes),
                site.live_nodes.into(),
            ),
            Some(site.checkouts).filter(|_| site.live_nodes > 0).into(),
            site.units_lent.into(),
            Cell::buttons([context.action_button(&change)]),
        ]
    });
    let heads = ["Site", "State", "#Live nodes", "#Checkouts", "#Units at its nodes", "Change"];
    Block::Table(Table::new("sites", &heads, rows).apply_query(&context.query))
}

pub(super) async fn detail_page(context: &PageContext) -> Option<Page> {
    let node = context.overview.node(context.query.number("id"))?;
    let concerns = Some(concerns::node_concerns(context, node)).filter(|it| !it.is_empty());
    let state = Block::Facts(vec![
        ("Site", (&node.site).into()),
        ("Role", role_cell(node)),
        ("Lease", lease_cell(context, node)),
        ("Last heartbeat", heartbeat_cell(node)),
        ("Checkouts", node.checkouts.into()),
        ("Units held", node.units_lent.into()),
        ("Units in use", node.units_in_use.into()),
        ("Units frozen", Cell::from(node.units_frozen).warn_if_any()),
        ("Log entries behind", node.entries_behind.into()),
        ("Disk sync", disk_sync_cell(node)),
    ]);
    let addresses = Block::Facts(vec![
        ("Id", node.node_id.into()),
        ("Version", or_dash(&node.software_version)),
        ("For engines", or_dash(&node.engine_address)),
        ("For operators", or_dash(&node.admin_address)),
        ("For other nodes", or_dash(&node.peer_address)),
    ]);
    let buttons =
        available_actions(node).iter().map(|change| context.action_button(change)).collect();
    let now = concerns.map(Block::Concerns).into_iter().chain([state, Block::Buttons(buttons)]);
    let events = context.fetch_events().await.map(|events| {
        vec![events::events_table(
            context,
            events.iter().filter(|event| event.node_id == node.node_id),
        )]
    });
    let sections = [
        Section::new("Now", now),
        Section::new("Addresses", [addresses]),
        Section::from_result("Events", events),
    ];
    Some(Page::new(format!("Node {}", node.name), sections))
}

/// What can be done with a node in its present state.
fn available_actions(status: &v1::NodeStatus) -> Vec<OperatorAction> {
    let node = status.node_id;
    let mut changes = match status.lease() {
        LeaseState::Removed => return Vec::new(),
        LeaseState::Fenced => vec![OperatorAction::Unfence { node }],
        LeaseState::Live => vec![OperatorAction::Fence { node, powered_off: false }],
        LeaseState::Unspecified
        | LeaseState::None
        | LeaseState::Ended
        | LeaseState::Silent
        | LeaseState::Alone => {
            [false, true].map(|powered_off| OperatorAction::Fence { node, powered_off }).into()
        }
    };
    changes.extend(
        (status.role() == v1::NodeRole::Leader).then_some(OperatorAction::StepDown { node }),
    );
    changes.push(OperatorAction::Remove { node });
    changes
}

fn role_cell(node: &v1::NodeStatus) -> Cell {
    let role = Some(node.role()).filter(|role| *role != v1::NodeRole::Unspecified);
    role.map(|role| format_enum_name(role.as_str_name(), "NODE_ROLE_")).into()
}

fn lease_cell(context: &PageContext, node: &v1::NodeStatus) -> Cell {
    let (text, tone) = match node.lease() {
        LeaseState::Live if context.overview.leaderless.is_some() => ("not known", Tone::Warn),
        LeaseState::Live => ("live", Tone::Good),
        LeaseState::Silent => ("silent", Tone::Warn),
        LeaseState::Alone => ("isolated", Tone::Warn),
        LeaseState::Fenced => ("fenced", Tone::Warn),
        LeaseState::Ended => ("ended", Tone::Bad),
        LeaseState::Removed => ("removed", Tone::Plain),
        LeaseState::None | LeaseState::Unspecified => ("none", Tone::Warn),
    };
    Cell::from(text).with_tone(tone)
}

fn heartbeat_cell(node: &v1::NodeStatus) -> Cell {
    node.last_beat_ms_ago
        .map(|ms| Cell::with_sort_key(format!("{} ago", format_rough_duration(ms)), ms))
        .into()
}

fn disk_sync_cell(node: &v1::NodeStatus) -> Cell {
    let tone = |us| if us >= SLOW_SYNC_US { Tone::Warn } else { Tone::Plain };
    node.disk_sync_us
        .map(|us| Cell::with_sort_key(format_us_as_ms(us), us).with_tone(tone(us)))
        .into()
}
