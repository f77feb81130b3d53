//! Sites and nodes, and one node.

use leasehold_proto::v1::{self, LeaseState};

use super::{Context, events, or_dash};
use crate::changes::Change;
use crate::concerns::{self, SLOW_SYNC_US};
use crate::view::{Block, Cell, Page, Section, Table, Tone};
use crate::words::{milliseconds, plain, roughly};

pub(super) fn all(context: &Context) -> Page {
    let rows = context.overview.nodes().map(|node| {
        [
            context.node_cell(node.node_id),
            (&node.site).into(),
            role(node),
            lease(context, node),
            heartbeat(node),
            node.checkouts.into(),
            node.units_in_use.into(),
            Cell::from(node.units_frozen).warn_if_any(),
            disk(node),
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
    let nodes = Block::Table(Table::new("nodes", &heads, rows).arranged(&context.query));
    let sections = [
        Section::new("Sites", [sites(context)]),
        Section::new("Nodes", [nodes, Block::command("node list")]),
    ];
    Page::new("Sites and nodes", sections)
}

pub(super) fn sites(context: &Context) -> Block {
    let rows = context.overview.status.sites.iter().map(|site| {
        let (state, tone) = match site {
            _ if context.overview.leaderless.is_some() => ("not known", Tone::Warn),
            v1::SiteStatus { drained: true, .. } => ("drained", Tone::Warn),
            v1::SiteStatus { live_nodes: 1.., .. } => ("up", Tone::Good),
            v1::SiteStatus { silent_nodes: 1.., .. } => ("silent", Tone::Warn),
            v1::SiteStatus { .. } => ("down", Tone::Bad),
        };
        let name = site.name.clone();
        let change =
            if site.drained { Change::Resume { site: name } } else { Change::Drain { site: name } };
        [
            (&site.name).into(),
            Cell::from(state).toned(tone),
            Cell::sorted(format!("{} of {}", site.live_nodes, site.nodes), site.live_nodes.into()),
            Some(site.checkouts).filter(|_| site.live_nodes > 0).into(),
            site.units_lent.into(),
            Cell::buttons([context.button(&change)]),
        ]
    });
    let heads = ["Site", "State", "#Live nodes", "#Checkouts", "#Units at its nodes", "Change"];
    Block::Table(Table::new("sites", &heads, rows).arranged(&context.query))
}

pub(super) async fn one(context: &Context) -> Option<Page> {
    let node = context.overview.node(context.query.number("id"))?;
    let concerns = Some(concerns::of_node(context, node)).filter(|it| !it.is_empty());
    let state = Block::Facts(vec![
        ("Site", (&node.site).into()),
        ("Role", role(node)),
        ("Lease", lease(context, node)),
        ("Last heartbeat", heartbeat(node)),
        ("Checkouts", node.checkouts.into()),
        ("Units held", node.units_lent.into()),
        ("Units in use", node.units_in_use.into()),
        ("Units frozen", Cell::from(node.units_frozen).warn_if_any()),
        ("Log entries behind", node.entries_behind.into()),
        ("Disk sync", disk(node)),
    ]);
    let addresses = Block::Facts(vec![
        ("Id", node.node_id.into()),
        ("Version", or_dash(&node.software_version)),
        ("For engines", or_dash(&node.engine_address)),
        ("For operators", or_dash(&node.admin_address)),
        ("For other nodes", or_dash(&node.peer_address)),
    ]);
    let buttons = changes(node).iter().map(|change| context.button(change)).collect();
    let now = concerns.map(Block::Concerns).into_iter().chain([state, Block::Buttons(buttons)]);
    let events = context.events().await.map(|events| {
        vec![events::table(context, events.iter().filter(|event| event.node_id == node.node_id))]
    });
    let sections = [
        Section::new("Now", now),
        Section::new("Addresses", [addresses]),
        Section::of("Events", events),
    ];
    Some(Page::new(format!("Node {}", node.name), sections))
}

/// What can be done with a node in its present state.
fn changes(status: &v1::NodeStatus) -> Vec<Change> {
    let node = status.node_id;
    let mut changes = match status.lease() {
        LeaseState::Removed => return Vec::new(),
        LeaseState::Fenced => vec![Change::Unfence { node }],
        LeaseState::Live => vec![Change::Fence { node, powered_off: false }],
        LeaseState::Unspecified
        | LeaseState::None
        | LeaseState::Ended
        | LeaseState::Silent
        | LeaseState::Alone => {
            [false, true].map(|powered_off| Change::Fence { node, powered_off }).into()
        }
    };
    changes.extend((status.role() == v1::NodeRole::Leader).then_some(Change::StepDown { node }));
    changes.push(Change::Remove { node });
    changes
}

fn role(node: &v1::NodeStatus) -> Cell {
    let role = Some(node.role()).filter(|role| *role != v1::NodeRole::Unspecified);
    role.map(|role| plain(role.as_str_name(), "NODE_ROLE_")).into()
}

fn lease(context: &Context, node: &v1::NodeStatus) -> Cell {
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
    Cell::from(text).toned(tone)
}

fn heartbeat(node: &v1::NodeStatus) -> Cell {
    node.last_beat_ms_ago.map(|ms| Cell::sorted(format!("{} ago", roughly(ms)), ms)).into()
}

fn disk(node: &v1::NodeStatus) -> Cell {
    let tone = |us| if us >= SLOW_SYNC_US { Tone::Warn } else { Tone::Plain };
    node.disk_sync_us.map(|us| Cell::sorted(milliseconds(us), us).toned(tone(us))).into()
}
