//! `leasehold dashboard`: prints a one-time link that signs a browser in to a node's web dashboard,
//! with the role of the operator's certificate. The node returns only the link's path, so this
//! command works out its origin (scheme, host and port).

use std::net::SocketAddr;

use clap::Args;
use leasehold_display::format_duration;
use leasehold_proto::v1;
use serde::Serialize;

use super::admin::AdminOptions;
use super::print::print_notice;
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
    let target = options.connection.target().await?;
    let request = v1::CreateSignInLinkRequest {};
    let response = target.call(target.dashboard().create_sign_in_link(request)).await?;
    let origin =
        options.url.clone().unwrap_or_else(|| dashboard_origin(&response, &target.address()));
    print_notice(&format!(
        "open this link within {}. It works once",
        format_duration(response.valid_for_ms)
    ));
    let link =
        SignInLinkOutput { link: origin + &response.path, valid_for_ms: response.valid_for_ms };
    output.print(&link, |link| format!("{}\n", link.link))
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
            let response =
                v1::CreateSignInLinkResponse { listen, is_encrypted, ..Default::default() };
            assert_eq!(dashboard_origin(&response, "east.example:7401"), expected);
        }
        assert_eq!(parse_origin("http://localhost:8080/").as_deref(), Ok("http://localhost:8080"));
        assert!(parse_origin("localhost:8080").is_err() && parse_origin("https://a/b").is_err());
    }
}
