//! Checks a step of `leasehold certs rotate` before it is written: each node must work with a node that
//! has the next secret already.

use std::io::Write;
use std::path::Path;

use anyhow::Context;
use leasehold_authority::Authorities;
use leasehold_server::secret_check::{SecretVerdict, try_secret};
use leasehold_transport::Callers;
use leasehold_types::names::NodeId;
use leasehold_wire::v1;
use tempfile::NamedTempFile;

use crate::cli::admin::AdminOptions;
use crate::cli::print::print_notice;
use crate::cli::{Failure, status};

/// A node that can't be asked only causes a notice, because the secrets may be kept offline.
pub(super) async fn require_accepted(
    next: &Authorities,
    folder: &Path,
    connection: &AdminOptions,
) -> Result<(), Failure> {
    let status = async { status::fetch(&connection.target().await?).await };
    let nodes = match status.await {
        Ok(status) => status.nodes,
        Err(failure) => {
            print_notice(&format!("the nodes were not checked for the previous step: {failure}"));
            return Ok(());
        }
    };
    let cannot_write = || format!("{} can't be written", folder.display());
    let mut secret = NamedTempFile::new_in(folder).with_context(cannot_write)?;
    secret.write_all(next.secret_pem(Callers::Nodes).as_bytes()).with_context(cannot_write)?;
    let mut behind = Vec::new();
    for node in nodes.into_iter().filter(|node| node.lease() != v1::LeaseState::Removed) {
        let v1::NodeStatus { node_id, name, peer_address, .. } = node;
        match try_secret(secret.path(), NodeId(node_id), &peer_address)
            .await
            .map_err(anyhow::Error::from)?
        {
            SecretVerdict::Accepted => {}
            SecretVerdict::Rejected => behind.push(name),
            SecretVerdict::Unreachable => {
                print_notice(&format!(
                    "{name} was not checked for the previous step: {peer_address} does not answer"
                ));
            }
        }
    }
    if behind.is_empty() {
        return Ok(());
    }
    Err(Failure::failed(format!(
        "nothing was changed, because this step would cut off {}. Copy {} there, wait some seconds, and repeat this",
        behind.join(", "),
        folder.join(Authorities::file_name(Callers::Nodes)).display()
    )))
}
