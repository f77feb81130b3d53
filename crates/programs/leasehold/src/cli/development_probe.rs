//! The default of commands that get neither certificates nor `--plain-text`: they may use a
//! development node on this machine, and no other node.
//!
//! A harmless read tells whether the node is one, before the command sends anything else. So a
//! forgotten setting can't change a production node, even one that allows plain text on loopback.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use leasehold_transport::{Connector, was_never_connected};
use leasehold_wire::v1;
use leasehold_wire::v1::admin_client::AdminClient;
use leasehold_wire::v1::licensing_client::LicensingClient;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Status};

use super::Failure;
use super::print::{self, print_notice};

/// How long to retry while the port is closed. A script may have started the node a moment ago.
const OPEN_PORT_TIMEOUT: Duration = Duration::from_secs(2);
const RETRY_INTERVAL: Duration = Duration::from_millis(20);
/// A starting node accepts connections, but answers only when it is ready.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(20);

/// Which of a node's APIs a command uses.
#[derive(Clone, Copy, Debug)]
pub(super) enum Api {
    Engines,
    Admin,
}

/// Checks that `addresses` is the one address of a development node, and tells the user so.
///
/// # Errors
/// A usage error that names the options for other nodes.
pub(super) async fn require_development_node(
    addresses: &[String],
    api: Api,
) -> Result<(), Failure> {
    let options = api.missing_options();
    let address = match addresses {
        [address] if is_loopback(address.trim()) => address.trim(),
        _ => return Err(Failure::usage(options)),
    };
    let endpoint =
        Endpoint::from_shared(format!("http://{address}")).map_err(anyhow::Error::from)?;
    let channel = endpoint.connect_with_connector_lazy(Connector::plain_text());
    let problem = match tokio::time::timeout(ANSWER_TIMEOUT, probe(channel, api)).await {
        Ok(Ok(true)) => {
            print_notice(print::Code::Note, &format!("using the development node at {address}"));
            return Ok(());
        }
        Ok(Err(status)) if was_never_connected(&status) => {
            format!("no node runs at {address}. To try Leasehold, start `leasehold serve --dev`")
        }
        Ok(Err(status)) if status.code() == Code::Unimplemented => {
            return Err(Failure::usage(format!("{address} {}", api.wrong_port())));
        }
        Ok(Ok(false)) => format!("{address} is no development node"),
        Ok(Err(_)) => format!(
            "{address} does not answer in plain text, so it needs certificates, or {}",
            api.other_port()
        ),
        Err(_) => format!("{address} gave no answer in {} s", ANSWER_TIMEOUT.as_secs()),
    };
    Err(Failure::usage(format!("{problem}. For other nodes, {options}")))
}

/// Decides without a resolver, so that no other name leads to a connection in plain text.
fn is_loopback(address: &str) -> bool {
    let address = address.replacen("localhost:", "127.0.0.1:", 1);
    address.parse::<SocketAddr>().is_ok_and(|address| address.ip().is_loopback())
}

async fn probe(channel: Channel, api: Api) -> Result<bool, Status> {
    let started_at = Instant::now();
    loop {
        match api.is_development(channel.clone()).await {
            Err(status)
                if was_never_connected(&status) && started_at.elapsed() < OPEN_PORT_TIMEOUT =>
            {
                tokio::time::sleep(RETRY_INTERVAL).await;
            }
            result => return result,
        }
    }
}

impl Api {
    async fn is_development(self, channel: Channel) -> Result<bool, Status> {
        Ok(match self {
            Self::Engines => {
                let mut client = LicensingClient::new(channel);
                client.list_nodes(v1::ListNodesRequest {}).await?.get_ref().is_development
            }
            Self::Admin => {
                let mut client = AdminClient::new(channel);
                client.status(v1::StatusRequest::default()).await?.get_ref().is_development
            }
        })
    }

    fn other_port(self) -> &'static str {
        match self {
            Self::Engines => "is not the engines' port (7400 by default)",
            Self::Admin => "is not the operators' port (7401 by default)",
        }
    }

    fn wrong_port(self) -> &'static str {
        match self {
            Self::Engines => {
                "does not serve engines: is it the operators' port? The engines' is 7400 by default"
            }
            Self::Admin => {
                "does not serve operators: is it the engines' port? The operators' is 7401 by default"
            }
        }
    }

    /// Names the options with which a command reaches a production node.
    pub(super) fn missing_options(self) -> String {
        let certificates = match self {
            Self::Engines => "--ca (or LEASEHOLD_CA)",
            Self::Admin => {
                "--ca, --cert and --key (or LEASEHOLD_CA, LEASEHOLD_CERT and LEASEHOLD_KEY)"
            }
        };
        format!(
            "give {certificates}; for a node on this machine without certificates give --plain-text"
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_loopback_addresses_and_localhost_are_probed() {
        for address in ["127.0.0.1:7400", "127.8.9.1:1", "[::1]:7400", "localhost:7400"] {
            assert!(is_loopback(address), "{address}");
        }
        for address in ["10.0.0.1:7400", "0.0.0.0:7400", "east:7400", "notlocalhost:7400", ""] {
            assert!(!is_loopback(address), "{address}");
        }
    }
}
