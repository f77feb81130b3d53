//! `leasehold dashboard`: a link that signs a browser in.

use std::net::SocketAddr;

use clap::Args;
use leasehold_proto::v1;
use serde::Serialize;

use super::admin::AdminOptions;
use super::print::print_notice;
use super::timespan::words;
use super::{Failure, Output};

#[derive(Debug, Args)]
pub(super) struct DashboardOptions {
    /// Where your browser reaches the dashboard, if that is through a tunnel or a proxy, such as
    /// http://localhost:8080.
    #[arg(long, value_name = "URL", value_parser = parse_origin)]
    url: Option<String>,
    #[command(flatten)]
    connection: AdminOptions,
}

#[derive(Debug, Serialize)]
struct SignInLinkOutput {
    link: String,
    valid_for_ms: u64,
}

pub(super) async fn run(options: &DashboardOptions, output: Output) -> Result<(), Failure> {
    let target = options.connection.target()?;
    let request = v1::CreateSignInLinkRequest {};
    let answer = target.call(target.dashboard().create_sign_in_link(request)).await?;
    let origin =
        options.url.clone().unwrap_or_else(|| dashboard_origin(&answer, &target.address()));
    print_notice(&format!("open this link within {}. It works once", words(answer.valid_for_ms)));
    let link = SignInLinkOutput { link: origin + &answer.path, valid_for_ms: answer.valid_for_ms };
    output.print(&link, |it| format!("{}\n", it.link))
}

/// Where a browser reaches the dashboard. With TLS, that is the host at which this command has reached
/// the node, because the node's certificate is valid for it.
fn dashboard_origin(answer: &v1::CreateSignInLinkResponse, admin: &str) -> String {
    let host = admin.rsplit_once(':').map_or(admin, |(host, _)| host);
    match answer.listen.parse::<SocketAddr>() {
        Ok(listen) if answer.is_encrypted && !listen.ip().is_loopback() => {
            format!("https://{host}:{}", listen.port())
        }
        _ if answer.is_encrypted => format!("https://{}", answer.listen),
        _ => format!("http://{}", answer.listen),
    }
}

fn parse_origin(text: &str) -> Result<String, String> {
    let text = text.trim().trim_end_matches('/');
    let host = text.strip_prefix("https://").or_else(|| text.strip_prefix("http://"));
    let is_origin = host.is_some_and(|host| !host.is_empty() && !host.contains(['/', '?', '#']));
    is_origin
        .then(|| text.to_owned())
        .ok_or_else(|| "expected a URL without a path, such as http://localhost:8080".to_owned())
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
            let answer =
                v1::CreateSignInLinkResponse { listen, is_encrypted, ..Default::default() };
            assert_eq!(dashboard_origin(&answer, "east.example:7401"), expected);
        }
        assert_eq!(parse_origin("http://localhost:8080/").as_deref(), Ok("http://localhost:8080"));
        assert!(parse_origin("localhost:8080").is_err() && parse_origin("https://a/b").is_err());
    }
}
