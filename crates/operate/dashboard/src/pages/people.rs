//! The page "People": who is signed in, which links are unused, and the form with which an
//! administrator invites a person or a wall screen.

use leasehold_pages::Column::{Number, Text};
use leasehold_pages::{Block, Button, Cell, FormField, Input, Page, Section, Table, Tone};
use leasehold_sessions::format_remaining;
use leasehold_wire::v1;
use tonic::{Request, Status};

use super::{PageContext, or_dash};
use crate::changes::OperatorAction;
use crate::view::{failure_block, result_section, time_ago_cell};

const HOUR_MS: u64 = 3_600_000;
const ROLES: [(&str, &str); 3] = [
    ("viewer", "Viewer: changes nothing"),
    ("operator", "Operator: drains and fences"),
    ("admin", "Admin: changes everything"),
];
const LIFETIMES_HOURS: [(&str, &str); 6] = [
    ("8", "8 hours"),
    ("24", "1 day"),
    ("168", "7 days"),
    ("720", "30 days"),
    ("2160", "90 days"),
    ("8760", "365 days"),
];
const SCREENS: [(&str, &str); 2] = [("", "With the menu"), ("wall", "As a wall screen")];
const INVITE_HEADING: &str = "Invite a person or a wall screen";

pub(super) async fn page(context: &PageContext) -> Page {
    let list = fetch_sessions(context).await.map(|sessions| {
        let note = "Use is recorded once a minute, and for invitations every ten minutes. People \
                    who sign in through an identity proxy have no session here.";
        let table = sessions_table(context, &sessions);
        vec![table, Block::Note(note.to_owned()), Block::command("dashboard list")]
    });
    let invite = Section::new(INVITE_HEADING, invite_blocks(context));
    Page::new("People", [invite, result_section("Sessions and links", list)])
}

/// Handles the posted form, and shows the link. `base_url` is where the browser reaches the pages.
pub(crate) async fn invite(context: &PageContext, base_url: &str) -> Page {
    let form = &context.query;
    let mut request = Request::new(v1::CreateInvitationRequest {
        if_missing: false,
        name: form.text("name").to_owned(),
        role: form.text("role").to_owned(),
        lifetime_ms: form.number("hours").saturating_mul(HOUR_MS),
        reason: String::new(),
    });
    if let Some(own_invitation) = context.session.user.invitation {
        request.extensions_mut().insert(own_invitation);
    }
    let invitation = match context.api.dashboard().create_invitation(request).await {
        Ok(response) => response.into_inner(),
        Err(status) => {
            let blocks = [failure_block(&status)].into_iter().chain(invite_blocks(context));
            return Page::new("People", [Section::new(INVITE_HEADING, blocks)]);
        }
    };
    let link = invitation.link.unwrap_or_default();
    let next = if form.text("screen") == "wall" { "&next=%2F%3Fwall%3D1" } else { "" };
    let blocks = [
        Block::text(
            "Copy this link now, because it is shown only once. It signs in the first browser \
             that uses it, so send it privately.",
        ),
        Block::Verbatim(format!("{base_url}{}{next}", link.path)),
        Block::Facts(vec![
            ("Role", form.text("role").into()),
            ("Open it within", format_remaining(link.valid_for_ms).into()),
            ("The session ends in", format_remaining(invitation.lifetime_ms).into()),
        ]),
        Block::Buttons(vec![Button::link("Back to People", "/people")]),
    ];
    Page::new("People", [Section::new(format!("Link for {}", form.text("name")), blocks)])
}

/// Says whose link or session a revocation would end.
pub(crate) async fn revocation_blocks(
    context: &PageContext,
    number: u64,
) -> Result<Vec<Block>, Status> {
    let sessions = fetch_sessions(context).await?;
    let session = sessions.iter().find(|session| session.number == number);
    let message = format!("this node knows no link or session {number}");
    let session = session.ok_or_else(|| Status::not_found(message))?;
    Ok(vec![Block::Facts(vec![
        ("Who", who_cell(session)),
        ("Role", (&session.role).into()),
        ("Signed in from", or_dash(&session.address)),
    ])])
}

async fn fetch_sessions(context: &PageContext) -> Result<Vec<v1::DashboardSession>, Status> {
    let response = context.api.dashboard().list_sessions(v1::ListSessionsRequest {}).await?;
    Ok(response.into_inner().sessions)
}

fn invite_blocks(context: &PageContext) -> Vec<Block> {
    if let Some(role) = context.missing_role("Dashboard/CreateInvitation") {
        return vec![Block::text(format!("Inviting needs the role {}.", role.as_str()))];
    }
    let choice = |name, label: &str, choices: &[(&str, &str)]| {
        let choices = choices.iter().map(|&(value, text)| (value.to_owned(), text.to_owned()));
        FormField::new(name, label, context.query.text(name), Input::Choice(choices.collect()))
    };
    let fields = vec![
        FormField::new("name", "Name", context.query.text("name"), Input::Required),
        choice("role", "Role", &ROLES),
        choice("hours", "Lifetime", &LIFETIMES_HOURS),
        choice("screen", "Opens", &SCREENS),
    ];
    let text = "You get a link that signs one browser in, at every node. The audit trail shows \
                the name, and that the invitation is yours.";
    vec![Block::text(text), Block::Form(context.post_form("/people", fields, "Make link"))]
}

/// The newest first.
fn sessions_table(context: &PageContext, sessions: &[v1::DashboardSession]) -> Block {
    let may_revoke = context.missing_role("Dashboard/EndSession").is_none();
    let rows = sessions.iter().rev().map(|session| {
        let time_if_used = |ms| Cell::from((!session.is_unused_link).then(|| time_ago_cell(ms)));
        let mut row = vec![
            session.number.into(),
            who_cell(session),
            (&session.role).into(),
            state_cell(session),
            or_dash(&session.address),
            time_if_used(session.began_ms_ago),
            time_if_used(session.used_ms_ago),
            Cell::with_sort_key(format_remaining(session.ends_in_ms), session.ends_in_ms),
        ];
        let action = OperatorAction::EndSession { number: session.number };
        row.extend(may_revoke.then(|| Cell::buttons([context.action_button(&action)])));
        row
    });
    let mut headers = vec![
        Text("Number"),
        Text("Who"),
        Text("Role"),
        Text("State"),
        Text("From"),
        Number("Signed in"),
        Number("Last used"),
        Number("Ends in"),
    ];
    headers.extend(may_revoke.then_some(Text("Change")));
    let table = Table::new("sessions", &headers, rows).with_empty_text("There are no sessions.");
    Block::Table(table.apply_query(&context.query))
}

fn who_cell(session: &v1::DashboardSession) -> Cell {
    if !session.invited_by.is_empty() {
        Cell::from(&session.who).with_detail(format!("invited by {}", session.invited_by))
    } else if session.who.is_empty() {
        Cell::from("An operator").with_detail("without a certificate")
    } else {
        Cell::from(&session.who).with_detail("with a certificate")
    }
}

fn state_cell(session: &v1::DashboardSession) -> Cell {
    let state = if session.is_unused_link {
        Cell::pill("unused link", Tone::Plain)
    } else {
        Cell::pill("signed in", Tone::Good)
    };
    if session.is_shared { state } else { state.with_detail("only at this node") }
}
