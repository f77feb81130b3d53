//! Checks a step of `leasehold certs rotate` before it is written: each node must have the step before,
//! and no client may depend on an authority that is retired.

use std::io::Write as _;
use std::path::Path;

use anyhow::Context as _;
use futures::future::try_join_all;
use leasehold_authority::Authorities;
use leasehold_display::format_list;
use leasehold_server::secret_check::{SecretVerdict, try_secret};
use leasehold_transport::Callers;
use leasehold_types::certificate::{RotationState, RotationStep};
use leasehold_types::names::NodeId;
use leasehold_wire::v1;
use tempfile::NamedTempFile;

use crate::cli::admin::AdminOptions;
use crate::cli::print::{Code, Failure, print_notice};
use crate::cli::status;

/// One node that can't be asked only causes a notice, because it may be the reason for the rotation.
pub(super) async fn require_accepted(
    next: &Authorities,
    callers: Callers,
    folder: &Path,
    connection: &AdminOptions,
    is_offline: bool,
) -> Result<(), Failure> {
    let status = async { status::fetch(&connection.target().await?).await };
    let nodes = match status.await {
        Ok(status) => status.nodes,
        Err(failure) => return unconfirmed(&failure.to_string(), is_offline),
    };
    let state = next.rotation_state(callers).context("the secret has no authority")?;
    let members = nodes.iter().filter(|node| node.lease() != v1::LeaseState::Removed);
    let (fenced, members): (Vec<_>, Vec<_>) =
        members.partition(|node| node.lease() == v1::LeaseState::Fenced);
    for node in fenced {
        print_notice(
            Code::Incomplete,
            &format!(
                "{} was not checked, because it is fenced. Without the new secret, it will be cut off",
                node.name
            ),
        );
    }
    let judge = async |node: &v1::NodeStatus| match callers {
        Callers::Clients => anyhow::Ok(judge_report(node.client_authority.as_ref(), &state)),
        Callers::Nodes => Ok(match try_at_peer_port(next, folder, node).await? {
            // A firewall often keeps operators from that port.
            SecretVerdict::Unreachable => judge_report(node.node_authority.as_ref(), &state),
            verdict @ (SecretVerdict::Accepted | SecretVerdict::Rejected) => verdict,
        }),
    };
    let verdicts = try_join_all(members.iter().map(|node| judge(node))).await?;
    let is_confirmed = verdicts.contains(&SecretVerdict::Accepted);
    let mut behind = Vec::new();
    for (node, verdict) in members.into_iter().zip(verdicts) {
        match verdict {
            SecretVerdict::Accepted => {}
            SecretVerdict::Rejected => behind.push(node.name.as_str()),
            SecretVerdict::Unreachable => print_notice(
                Code::Incomplete,
                &format!("{} was not checked for the previous step: it does not answer", node.name),
            ),
        }
    }
    if !behind.is_empty() {
        return Err(Failure::failed(format!(
            "nothing was changed, because this step would cut off {}. Copy {} there, wait some seconds, and repeat this. \
             But give no secret to a machine that has left your control: run `leasehold node fence NAME` instead",
            behind.join(", "),
            folder.join(Authorities::file_name(Callers::Nodes)).display()
        )));
    }
    if !is_confirmed {
        unconfirmed("no member answers", is_offline)?;
    }
    if callers == Callers::Clients && state.step == RotationStep::Retire {
        require_clients_renewed(&state, connection).await?;
    }
    Ok(())
}

fn unconfirmed(cause: &str, is_offline: bool) -> Result<(), Failure> {
    if is_offline {
        return Ok(());
    }
    Err(Failure::failed(format!(
        "nothing was changed, because no node has confirmed the previous step: {cause}. If this machine \
         can't reach the nodes, check each with `leasehold status`, and add --offline"
    )))
}

fn judge_report(reported: Option<&v1::AuthorityRotation>, next: &RotationState) -> SecretVerdict {
    let Some(reported) = reported else { return SecretVerdict::Unreachable };
    let lacks_switch =
        next.step == RotationStep::Retire && reported.step == RotationStep::Add.as_str();
    if reported.authority != next.authority.as_str() || lacks_switch {
        SecretVerdict::Rejected
    } else {
        SecretVerdict::Accepted
    }
}

async fn try_at_peer_port(
    next: &Authorities,
    folder: &Path,
    node: &v1::NodeStatus,
) -> anyhow::Result<SecretVerdict> {
    let cannot_write = || format!("{} can't be written", folder.display());
    let mut secret = NamedTempFile::new_in(folder).with_context(cannot_write)?;
    secret.write_all(next.secret_pem(Callers::Nodes).as_bytes()).with_context(cannot_write)?;
    Ok(try_secret(secret.path(), NodeId(node.node_id), &node.peer_address).await?)
}

async fn require_clients_renewed(
    next: &RotationState,
    connection: &AdminOptions,
) -> Result<(), Failure> {
    let mut old = super::list::fetch(&connection.target().await?).await?.certificates;
    old.retain(|row| {
        row.is_in_use
            && !row.is_revoked
            && !row.has_expired
            && Authorities::is_subject_for(Callers::Clients, &row.issuer)
            && row.issuer != next.authority.as_str()
    });
    if old.is_empty() {
        return Ok(());
    }
    Err(Failure::failed(format!(
        "nothing was changed, because certificates of the old authority are in use: {}. Renew or revoke them, and repeat this",
        format_list(old.iter().map(|row| format!("{} ({})", row.name, row.id)))
    )))
}
