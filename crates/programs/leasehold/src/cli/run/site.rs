//! Looks up the nodes of `--site` before the checkout, which may need a set that only they grant.

use futures::future::select_ok;
use leasehold_client::connection::Connection;
use leasehold_client::{ClientConfig, Deadlines, Endpoint, unknown_site_warning};
use leasehold_wire::v1::EngineNode;

use crate::cli::Failure;
use crate::cli::engine::request_failure;
use crate::cli::fallback_connector::RESOLVER_TIMEOUT;
use crate::cli::print::{Code, print_notice};

/// Gives `config` a node of its site. The client finds the others by itself.
pub(super) async fn add_own_node(config: &mut ClientConfig) -> Result<(), Failure> {
    let (answering, mut nodes) = list_nodes_at_first_answering(config).await?;
    if let Some(warning) = unknown_site_warning(&config.site, &nodes) {
        print_notice(Code::Configuration, &warning);
    }
    nodes.retain(|node| node.site == config.site);
    for given in &mut config.endpoints {
        if nodes.iter().any(|node| node.address == given.host_and_port()) {
            given.site.clone_from(&config.site);
        }
    }
    if nodes.iter().any(|node| node.address == answering) {
        return Ok(());
    }
    let is_given =
        |address: &str| config.endpoints.iter().any(|given| given.host_and_port() == address);
    nodes.retain(|node| !is_given(&node.address));
    if nodes.is_empty() {
        return Ok(());
    }
    let endpoints =
        nodes.into_iter().map(|EngineNode { address, site }| Endpoint { address, site });
    let others = ClientConfig { endpoints: endpoints.collect(), ..config.clone() };
    // Behind a load balancer, the nodes' own addresses may not work.
    if let Ok((address, _)) = list_nodes_at_first_answering(&others).await {
        // If it is of another cluster than the first address, the client finds that out.
        config.endpoints.push(Endpoint { address, site: config.site.clone() });
    }
    Ok(())
}

/// Asks all addresses at once, so that a silent one costs no time. Returns the address, too.
async fn list_nodes_at_first_answering(
    config: &ClientConfig,
) -> Result<(String, Vec<EngineNode>), Failure> {
    // When many jobs start together, their handshakes are slow, and beginning again would only add to that.
    let checkout_ms = config.deadlines.checkout_ms;
    let deadlines = Deadlines { connect_ms: checkout_ms, call_ms: checkout_ms, checkout_ms };
    let config = ClientConfig { deadlines, ..config.clone() };
    let nodes = Connection::to_all(&config).map_err(anyhow::Error::from)?;
    let requests = nodes.into_iter().map(|node| {
        Box::pin(async move {
            // After a timeout, the request reports it.
            let _ = tokio::time::timeout(RESOLVER_TIMEOUT, node.wait_for_resolver()).await;
            node.list_nodes().await.map(|list| (node.address().to_owned(), list))
        })
    });
    select_ok(requests).await.map(|(answer, _)| answer).map_err(|error| request_failure(&error))
}
