//! `leasehold dashboard`: prints a one-time link that signs a browser in to the web dashboard, with
//! the role of the operator's certificate. Its subcommands invite other people, and list and revoke
//! links and sessions.

use std::net::SocketAddr;

use clap::{Args, Subcommand};
use leasehold_display::{
    ONE_ADDRESS_NOTE, format_duration, format_rough_duration, format_table, sessions_table,
};
use leasehold_wire::v1;
use serde::Serialize;

use super::admin::AdminOptions;
use super::leaderless::LeaderCheck;
use super::print::{Code, Effect, non_empty, print_notice};
use super::{Failure, Output, timespan};

#[derive(Debug, Args)]
#[command(args_conflicts_with_subcommands = true)]
pub(super) struct DashboardOptions {
    #[command(subcommand)]
    command: Option<DashboardCommand>,
    #[command(flatten)]
    link: LinkOptions,
}

#[derive(Debug, Subcommand)]
enum DashboardCommand {
    /// Prints a link that signs in another person or a wall screen. It works once, within 7 days.
    Invite(Box<InviteOptions>),
    /// Lists the sessions, and the links that are not used yet.
    List(Box<AdminOptions>),
    /// Ends a link or a session. If it invited an administrator, their own invitations end too.
    Revoke(Box<RevokeAccessOptions>),
}

#[derive(Debug, Args)]
struct LinkOptions {
    /// Where the browser reaches the dashboard, if that is through a tunnel or a proxy, such as
    /// https://ops.example/leasehold. The default is the node's `dashboard.url`, or its address.
    #[arg(long, value_name = "URL", value_parser = parse_url)]
    url: Option<String>,
    /// The page that opens after the sign-in, such as `/capacity`, or `/?wall=1` for a wall screen.
    #[arg(long, value_name = "PAGE", value_parser = parse_page)]
    page: Option<String>,
    #[command(flatten)]
    connection: AdminOptions,
}

#[derive(Debug, Args)]
struct InviteOptions {
    /// Who gets the link, as the audit trail will name them: at most 80 bytes.
    name: String,
    /// What the person may do.
    #[arg(long, default_value = "viewer", value_parser = ["viewer", "operator", "admin"])]
    role: String,
    /// When the session ends, counted from now, such as `8h` or `180d`: at most 400 days.
    #[arg(long = "for", value_name = "TIME", default_value = "7d", value_parser = timespan::parse)]
    lifetime_ms: u64,
    /// Why, for the audit trail: at most 200 bytes.
    #[arg(long, value_name = "TEXT", default_value = "")]
    reason: String,
    /// Makes another link even if this name has a valid invitation with this role.
    #[arg(long)]
    again: bool,
    #[command(flatten)]
    link: LinkOptions,
}

#[derive(Debug, Args)]
struct RevokeAccessOptions {
    /// The number in `leasehold dashboard list`.
    number: u64,
    /// Why, for the audit trail: at most 200 bytes.
    #[arg(long, value_name = "TEXT", default_value = "")]
    reason: String,
    #[command(flatten)]
    connection: AdminOptions,
}

#[derive(Debug, Serialize)]
struct SignInLinkOutput {
    link: String,
    valid_for_ms: u64,
    /// `false`: the link works only at the node that made it.
    shared: bool,
}

#[derive(Debug, Serialize)]
struct InvitationOutput {
    #[serde(flatten)]
    link: Option<SignInLinkOutput>,
    number: u64,
    lifetime_ms: u64,
}

#[derive(Debug, Serialize)]
struct SessionListOutput {
    sessions: Vec<SessionRow>,
}

#[derive(Debug, Serialize)]
struct SessionRow {
    number: u64,
    who: Option<String>,
    role: String,
    invited_by: Option<String>,
    /// `false`: an unused link.
    signed_in: bool,
    address: Option<String>,
    used_ms_ago: Option<u64>,
    ends_in_ms: u64,
    shared: bool,
}

#[derive(Debug, Serialize)]
struct RevokedAccessOutput {
    revoked: u64,
}

pub(super) async fn run(options: &DashboardOptions, output: Output) -> Result<(), Failure> {
    match &options.command {
        None => print_own_link(&options.link, output).await,
        Some(DashboardCommand::Invite(options)) => invite(options, output).await,
        Some(DashboardCommand::List(connection)) => list(connection, output).await,
        Some(DashboardCommand::Revoke(options)) => revoke(options, output).await,
    }
}

async fn print_own_link(options: &LinkOptions, output: Output) -> Result<(), Failure> {
    let target = options.connection.target().await?;
    let request = v1::CreateSignInLinkRequest {};
    let response = target.call(target.dashboard().create_sign_in_link(request)).await?;
    let time = format_duration(response.valid_for_ms);
    let scope = if response.is_shared { "" } else { ", and only at this node" };
    print_notice(Code::Note, &format!("open this link within {time}. It works once{scope}"));
    if !response.is_shared && options.url.is_none() && !response.url.is_empty() {
        let url = &response.url;
        print_notice(
            Code::Note,
            &format!("if your proxy always leads to this node, you can add `--url {url}`"),
        );
    }
    output
        .print(&options.to_output(&response, &target.address()), |link| format!("{}\n", link.link))
}

async fn invite(options: &InviteOptions, output: Output) -> Result<(), Failure> {
    let target = options.link.connection.target().await?;
    let request = v1::CreateInvitationRequest {
        name: options.name.clone(),
        role: options.role.clone(),
        lifetime_ms: options.lifetime_ms,
        reason: options.reason.clone(),
        if_missing: !options.again,
    };
    let v1::CreateInvitationResponse { link, number, lifetime_ms, was_so } =
        target.call(target.dashboard().create_invitation(request)).await?;
    if was_so {
        let name = &options.name;
        print_notice(
            Code::SecretNotRepeated,
            &format!(
                "unchanged: {name} has the invitation {number}, whose link can't be shown again. For another one, add --again"
            ),
        );
        let earlier = InvitationOutput { link: None, number, lifetime_ms };
        return output.print_change(Effect::of(false), &earlier, |_| String::new());
    }
    let link = link.unwrap_or_default();
    if options.link.url.is_none() && link.url.is_empty() {
        print_notice(Code::Note, ONE_ADDRESS_NOTE);
    }
    let link = options.link.to_output(&link, &target.address());
    print_notice(
        Code::Note,
        &format!(
            "link {number} works once, within {}. Its session has the role {}, and ends in {}",
            format_rough_duration(link.valid_for_ms),
            options.role,
            format_rough_duration(lifetime_ms),
        ),
    );
    let text = format!("{}\n", link.link);
    output.print_change(
        Effect::CHANGED,
        &InvitationOutput { link: Some(link), number, lifetime_ms },
        |_| text,
    )
}

async fn list(connection: &AdminOptions, output: Output) -> Result<(), Failure> {
    let target = connection.target().await?;
    let leader_check = LeaderCheck::fetch(&target).await?;
    let response =
        target.call(target.dashboard().list_sessions(v1::ListSessionsRequest {})).await?;
    let sessions = response.sessions.iter().cloned().map(SessionRow::from).collect();
    leader_check.print(output, &SessionListOutput { sessions }, |_| match &response.sessions[..] {
        [] => "there are no sessions or unused links\n".to_owned(),
        sessions => format_table(&sessions_table(sessions)),
    })
}

async fn revoke(options: &RevokeAccessOptions, output: Output) -> Result<(), Failure> {
    let target = options.connection.target().await?;
    let request = v1::EndSessionRequest { number: options.number, reason: options.reason.clone() };
    let was_so = target.call(target.dashboard().end_session(request)).await?.was_so;
    let done = RevokedAccessOutput { revoked: options.number };
    output.print_change(Effect::of(!was_so), &done, |done| {
        format!("revoked access {}\n", done.revoked)
    })
}

impl LinkOptions {
    fn to_output(
        &self,
        response: &v1::CreateSignInLinkResponse,
        admin_address: &str,
    ) -> SignInLinkOutput {
        // The public URL may lead to any node, so it is of no use for a link of one node.
        let public = (response.is_shared && !response.url.is_empty()).then_some(&response.url);
        let url = self.url.as_ref().or(public).cloned();
        let url = url.unwrap_or_else(|| dashboard_origin(response, admin_address));
        let next = self.page.as_ref().map(|page| format!("&next={page}")).unwrap_or_default();
        let link = format!("{url}{}{next}", response.path);
        SignInLinkOutput { link, valid_for_ms: response.valid_for_ms, shared: response.is_shared }
    }
}

impl From<v1::DashboardSession> for SessionRow {
    fn from(session: v1::DashboardSession) -> Self {
        Self {
            number: session.number,
            who: non_empty(session.who),
            role: session.role,
            invited_by: non_empty(session.invited_by),
            signed_in: !session.is_unused_link,
            address: non_empty(session.address),
            used_ms_ago: (!session.is_unused_link).then_some(session.used_ms_ago),
            ends_in_ms: session.ends_in_ms,
            shared: session.is_shared,
        }
    }
}

/// The origin at which a browser reaches the dashboard. With TLS, the host must match the node's
/// certificate, so it is taken from `admin_address`, where this command has just reached the node.
/// Without TLS, or if the dashboard listens only on loopback, the listen address is used.
fn dashboard_origin(response: &v1::CreateSignInLinkResponse, admin_address: &str) -> String {
    let host = admin_address.rsplit_once(':').map_or(admin_address, |(host, _)| host);
    match response.listen.parse::<SocketAddr>() {
        Ok(listen) if response.is_encrypted && !listen.ip().is_loopback() => {
            format!("https://{host}:{}", listen.port())
        }
        _ if response.is_encrypted => format!("https://{}", response.listen),
        _ => format!("http://{}", response.listen),
    }
}

fn parse_url(text: &str) -> Result<String, String> {
    let text = text.trim().trim_end_matches('/');
    let rest = text.strip_prefix("https://").or_else(|| text.strip_prefix("http://"));
    let is_valid = rest.is_some_and(|rest| !rest.starts_with('/') && !rest.contains(['?', '#']));
    is_valid.then(|| text.to_owned()).ok_or_else(|| {
        "expected a URL without a query, such as https://ops.example/leasehold".to_owned()
    })
}

/// Returns the page percent-encoded, as the value of a query field.
fn parse_page(text: &str) -> Result<String, String> {
    if !text.starts_with('/') || text.starts_with("//") {
        return Err("expected the path of a page, such as /capacity".to_owned());
    }
    let encoded = text.bytes().map(|byte| {
        if byte.is_ascii_alphanumeric() { char::from(byte).into() } else { format!("%{byte:02X}") }
    });
    Ok(encoded.collect::<Vec<String>>().concat())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_link_has_the_host_at_which_the_node_was_reached_unless_it_listens_on_loopback() {
        for (listen, is_encrypted, expected) in [
            ("0.0.0.0:7404", true, "https://east.example:7404"),
            ("[::1]:7404", true, "https://[::1]:7404"),
            ("127.0.0.1:7404", false, "http://127.0.0.1:7404"),
        ] {
            let listen = listen.to_owned();
            let response =
                v1::CreateSignInLinkResponse { listen, is_encrypted, ..Default::default() };
            assert_eq!(dashboard_origin(&response, "east.example:7401"), expected);
        }
    }

    #[test]
    fn a_url_may_have_a_path_and_a_page_is_encoded() {
        assert_eq!(parse_url("http://localhost:8080/").as_deref(), Ok("http://localhost:8080"));
        assert_eq!(parse_url("https://a/b/").as_deref(), Ok("https://a/b"));
        for wrong in ["localhost:8080", "https://", "https:///b", "https://a/b?c"] {
            assert!(parse_url(wrong).is_err(), "{wrong}");
        }
        assert_eq!(parse_page("/?wall=1").as_deref(), Ok("%2F%3Fwall%3D1"));
        assert!(parse_page("capacity").is_err());
    }
}
