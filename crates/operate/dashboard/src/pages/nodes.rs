//! The page "Sites and nodes", and the page of one node with the actions that it allows.
//!
//! A site is a data center. A node may grant licenses only while it has a *lease*, which its
//! heartbeats renew. A *checkout* is one grant of license units to a client. When a node's lease
//! ends, its units are *frozen* until clients must have stopped using them. An operator can *fence*
//! a node, which ends its lease, or *drain* a site, which stops new grants there.

use leasehold_display::{
    SiteState, describe_drain, format_list, format_us_as_ms, is_site_fenced, lease_state_name,
    node_role_label,
};
use leasehold_health::{SLOW_SYNC_US, node_problems};
use leasehold_pages::Column::{MinorNumber, MinorText, Number, Text};
use leasehold_pages::{Block, Cell, Page, Section, Table, Tone};
use leasehold_wire::v1::{self, LeaseState};

use super::{PageContext, events, or_dash};
use crate::changes::OperatorAction;
use crate::view::problem::problem_view;
use crate::view::{node_state, result_section, time_ago_cell};

pub(super) fn list_page(context: &PageContext) -> Page {
    let rows = context.overview.nodes().map(|node| {
        let calls = context.overview.running_calls(node);
        [
            context.node_cell(node.node_id),
            (&node.site).into(),
            state_cell(context, node),
            role_cell(node),
            heartbeat_cell(node),
            calls.into(),
            calls.and(node.units_in_use).into(),
            Cell::from(node.units_frozen).warn_if_any(),
            disk_sync_cell(node),
            or_dash(&node.software_version),
        ]
    });
    let headers = [
        Text("Node"),
        Text("Site"),
        Text("State"),
        MinorText("Role"),
        MinorNumber("Last heard"),
        Number("Checkouts"),
        MinorNumber("Units in use"),
        MinorNumber("Frozen"),
        MinorNumber("Disk sync"),
        MinorText("Version"),
    ];
    let nodes = Block::Table(Table::new("nodes", &headers, rows).apply_query(&context.query));
    let sections = [
        Section::new("Sites", [sites_table(context)]),
        Section::new("Nodes", [nodes, Block::command("node list")]),
    ];
    Page::new("Sites and nodes", sections)
}

fn sites_table(context: &PageContext) -> Block {
    let rows = context.overview.status.sites.iter().map(|site| {
        let nodes = context.overview.nodes().filter(|node| node.site == site.name);
        let running_fenced = nodes.filter(|node| is_running_fenced(node)).count() as u64;
        let nodes_up = u64::from(site.live_nodes) + running_fenced;
        let drain = context.drain_of(&site.name);
        let actions = [
            drain.map(|_| OperatorAction::Resume { site: site.name.clone() }),
            drain
                .is_none_or(|drain| drain.ends_in_ms.is_some())
                .then(|| OperatorAction::Drain { site: site.name.clone() }),
        ];
        [
            (&site.name).into(),
            site_state_cell(context, site),
            Cell::with_sort_key(format!("{nodes_up} of {}", site.nodes), nodes_up),
            (site.live_nodes > 0).then_some(site.checkouts).into(),
            Cell::buttons(actions.iter().flatten().map(|action| context.action_button(action))),
        ]
    });
    let headers =
        [Text("Site"), Text("State"), Number("Nodes up"), MinorNumber("Checkouts"), Text("Change")];
    Block::Table(Table::new("sites", &headers, rows).apply_query(&context.query))
}

fn site_state_cell(context: &PageContext, site: &v1::SiteStatus) -> Cell {
    // Without a leader no heartbeat is committed, so the state may be out of date.
    if context.overview.leaderless.is_some() {
        return Cell::pill("not known", Tone::Warn);
    }
    let state = SiteState::from_status(site);
    if state == SiteState::Down && is_site_fenced(&context.overview.status, &site.name) {
        return Cell::pill("fenced", Tone::Warn);
    }
    let tone = match state {
        SiteState::Up => Tone::Good,
        SiteState::Drained => Tone::Warn,
        SiteState::Silent | SiteState::Down => Tone::Bad,
    };
    let cell = Cell::pill(state.label(), tone);
    match context.drain_of(&site.name) {
        Some(drain) => cell.with_detail(describe_drain(drain)),
        None => cell,
    }
}

/// Returns `None` if the URL names no known node.
pub(super) async fn detail_page(context: &PageContext) -> Option<Page> {
    let node = context.overview.node(context.query.number("id"))?;
    let concerns = Vec::from_iter(
        node_problems(&context.overview, node).into_iter().map(|it| problem_view(context, it)),
    );
    let concerns_block = (!concerns.is_empty()).then_some(Block::Concerns(concerns));
    let calls = context.overview.running_calls(node);
    let state = Block::Facts(vec![
        ("Site", (&node.site).into()),
        ("State", state_cell(context, node)),
        ("Last heard", heartbeat_cell(node)),
        ("Checkouts", calls.into()),
        ("Units in use", calls.and(node.units_in_use).into()),
        ("Units frozen", Cell::from(node.units_frozen).warn_if_any()),
        ("Disk sync", disk_sync_cell(node)),
    ]);
    let is_isolated = node.lease() == LeaseState::Alone;
    let lease = if is_isolated { "isolated" } else { lease_state_name(node.lease()) };
    let protocol = Block::Facts(vec![
        ("Role", role_cell(node)),
        ("Lease", lease.into()),
        ("Units held", node.units_lent.into()),
        ("Log entries behind", node.entries_behind.filter(|_| node.is_up).into()),
    ]);
    let addresses = Block::Facts(vec![
        ("Id", node.node_id.into()),
        ("Version", or_dash(&node.software_version)),
        ("For engines", or_dash(&node.engine_address)),
        ("For operators", or_dash(&node.admin_address)),
        ("For other nodes", or_dash(&node.peer_address)),
    ]);
    let buttons =
        available_actions(node).iter().map(|action| context.action_button(action)).collect();
    let now = concerns_block.into_iter().chain([state, Block::Buttons(buttons)]);
    let events = context.fetch_events().await.map(|events| {
        vec![events::events_table(
            context,
            events.iter().filter(|event| event.node_id == node.node_id),
        )]
    });
    let sections = [
        Section::new("Now", now),
        Section::new("Details", [addresses, protocol]),
        result_section("Events", events),
    ];
    Some(Page::new(format!("Node {}", node.name), sections))
}

/// The last page of a node that was removed through its own dashboard.
pub(crate) fn removed_page(context: &PageContext) -> Page {
    let own = context.overview.status.answering_node;
    let others = context.overview.nodes().filter(|node| node.node_id != own);
    let text = format!(
        "Node {} was removed, and its dashboard ends with it. Open the dashboard of a member: {}.",
        context.overview.node_name(own),
        format_list(others.map(|node| &node.name))
    );
    Page::new("Node removed", [Section::new("Done", [Block::notice(Tone::Good, text)])])
}

/// What can be done with a node in its present state.
fn available_actions(status: &v1::NodeStatus) -> Vec<OperatorAction> {
    let node = status.node_id;
    let mut actions = match status.lease() {
        LeaseState::Removed => return Vec::new(),
        LeaseState::Fenced => vec![OperatorAction::Unfence { node }],
        LeaseState::Live => vec![OperatorAction::Fence { node, powered_off: false }],
        LeaseState::Unspecified
        | LeaseState::None
        | LeaseState::Ended
        | LeaseState::Silent
        | LeaseState::Alone => {
            // No heartbeats arrive (`Alone` means isolated), so the machine may be off. Also offer
            // the fence that confirms this, so other nodes can take over its checkouts at once.
            [false, true].map(|powered_off| OperatorAction::Fence { node, powered_off }).into()
        }
    };
    if status.role() == v1::NodeRole::Leader {
        actions.push(OperatorAction::StepDown { node });
    }
    actions.push(OperatorAction::Remove { node });
    actions
}

fn role_cell(node: &v1::NodeStatus) -> Cell {
    node_role_label(node.role()).into()
}

fn state_cell(context: &PageContext, node: &v1::NodeStatus) -> Cell {
    let (tone, state) = node_state(&context.overview, node);
    Cell::pill(state, tone)
}

/// Such a node sends no heartbeats, but has just answered a probe.
fn is_running_fenced(node: &v1::NodeStatus) -> bool {
    node.lease() == LeaseState::Fenced && node.is_up
}

fn heartbeat_cell(node: &v1::NodeStatus) -> Cell {
    if is_running_fenced(node) {
        return Cell::with_sort_key("now".to_owned(), 0);
    }
    node.last_beat_ms_ago.map(time_ago_cell).into()
}

fn disk_sync_cell(node: &v1::NodeStatus) -> Cell {
    let tone = |us| if us >= SLOW_SYNC_US { Tone::Warn } else { Tone::Plain };
    node.disk_sync_us
        .map(|us| Cell::with_sort_key(format_us_as_ms(us), us).with_tone(tone(us)))
        .into()
}
