//! The page "People": who is signed in, which links are unused, and the form with which an
//! administrator invites a person or a wall screen.

use leasehold_display::{
    ONE_ADDRESS_NOTE, Operation, format_remaining, session_holder, sessions_table, to_sentence,
};
use leasehold_pages::{Block, Button, Cell, Column, Form, FormField, Input, Page, Section};
use leasehold_wire::v1;
use tonic::{Request, Status};

use super::{PageContext, or_dash};
use crate::changes::OperatorAction;
use crate::view::{failure_block, result_section};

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
        let table = sessions_block(context, sessions);
        vec![table, Block::Note(note.to_owned()), Block::command("dashboard list")]
    });
    let invite = Section::new(INVITE_HEADING, invite_blocks(context));
    Page::new("People", [invite, result_section("Sessions and links", list)])
}

/// Handles the posted form, and shows the link. `base_url` is where the browser reaches the pages.
///
/// A reload posts the form again, so it makes no invitation while this name and role have one.
pub(crate) async fn invite(context: &PageContext, base_url: &str) -> Page {
    let form = &context.query;
    let mut request = Request::new(v1::CreateInvitationRequest {
        if_missing: !wants_another(context).await,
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
    let Some(link) = invitation.link else {
        return already_invited_page(context, invitation.number);
    };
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
    ];
    let note = link.url.is_empty().then(|| Block::Note(to_sentence(ONE_ADDRESS_NOTE)));
    let back = Block::Buttons(vec![Button::link("Back to People", "/people")]);
    let blocks = blocks.into_iter().chain(note).chain([back]);
    Page::new("People", [Section::new(format!("Link for {}", form.text("name")), blocks)])
}

/// Whether the form asks for a link in addition to the invitation `besides`, and has not made one yet.
async fn wants_another(context: &PageContext) -> bool {
    let form = &context.query;
    let besides = form.number("besides");
    let is_newer = |session: &v1::DashboardSession| {
        session.number > besides
            && !session.invited_by.is_empty()
            && session.who == form.text("name").trim()
            && session.role == form.text("role")
    };
    besides > 0
        && fetch_sessions(context).await.is_ok_and(|sessions| !sessions.iter().any(is_newer))
}

fn already_invited_page(context: &PageContext, number: u64) -> Page {
    let fields = ["name", "role", "hours", "screen"];
    let fields = fields.map(|name| (name.to_owned(), context.query.text(name).to_owned()));
    let hidden = fields.into_iter().chain([("besides".to_owned(), number.to_string())]).collect();
    let name = context.query.text("name");
    let blocks = [
        Block::text(format!(
            "{name} has the invitation {number} already, so nothing was changed. Its link can't be \
             shown again. If the link is lost, revoke it."
        )),
        Block::Buttons(vec![
            Button::link("Back to People", "/people"),
            context.action_button(&OperatorAction::EndSession { number }),
        ]),
        Block::Form(Form {
            hidden,
            ..context.post_form("/people", Vec::new(), "Make another link")
        }),
    ];
    Page::new("People", [Section::new(format!("Link for {name}"), blocks)])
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
        ("Who", session_holder(session).into()),
        ("Invited by", or_dash(&session.invited_by)),
        ("Role", (&session.role).into()),
        ("Signed in from", or_dash(&session.address)),
    ])])
}

async fn fetch_sessions(context: &PageContext) -> Result<Vec<v1::DashboardSession>, Status> {
    let response = context.api.dashboard().list_sessions(v1::ListSessionsRequest {}).await?;
    Ok(response.into_inner().sessions)
}

fn invite_blocks(context: &PageContext) -> Vec<Block> {
    if let Some(role) = context.missing_role(Operation::CreateInvitation) {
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
    let text = "You get a link that signs one browser in. The audit trail shows \
                the name, and that the invitation is yours.";
    vec![Block::text(text), Block::Form(context.post_form("/people", fields, "Make link"))]
}

/// The newest first.
fn sessions_block(context: &PageContext, mut sessions: Vec<v1::DashboardSession>) -> Block {
    sessions.reverse();
    let mut table = sessions_table(&sessions);
    if context.missing_role(Operation::EndSession).is_none() {
        let buttons = sessions.iter().map(|&v1::DashboardSession { number, .. }| {
            Cell::buttons([context.action_button(&OperatorAction::EndSession { number })])
        });
        table.insert_column(table.labels().count(), Column::Text("Change"), buttons);
    }
    Block::Table(table.apply_query(&context.query))
}
