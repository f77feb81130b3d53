//! Checks a step of a rotation before it is written: each node must have the step before, and no client may depend on
//! an authority that is retired.

use std::io::Write as _;

use anyhow::Context as _;
use futures::future::try_join_all;
use leasehold_display::format_list;
use leasehold_server::secret_check::{SecretVerdict, try_secret};
use leasehold_transport::{CLIENT_AUTHORITY_NAME, Callers, Role};
use leasehold_types::certificate::RotationStep;
use leasehold_types::names::NodeId;
use leasehold_wire::v1;
use tempfile::NamedTempFile;

use super::where_secret_goes;
use crate::cli::admin::AdminTarget;
use crate::cli::certs::list;
use crate::cli::print::{Code, Failure, print_notice};
use crate::cli::setup::folder::Folder;
use crate::cli::setup::running::{SETUP_CLIENT, refusal, reported_step};

/// The members that must have each step. A fenced one may be the reason for the rotation.
pub(super) fn members_to_check(nodes: Vec<v1::NodeStatus>) -> Vec<v1::NodeStatus> {
    let members = nodes.into_iter().filter(|node| node.lease() != v1::LeaseState::Removed);
    let (fenced, others): (Vec<_>, _) =
        members.partition(|node| node.lease() == v1::LeaseState::Fenced);
    for v1::NodeStatus { name, .. } in fenced {
        let message = format!(
            "{name} was not checked, because it is fenced. Without the new secret, it will be cut off"
        );
        print_notice(Code::Incomplete, &message);
    }
    others
}

/// Whether the node has reported the folder's newest authority, with at least this step.
pub(super) fn has_step(
    folder: &Folder,
    node: &v1::NodeStatus,
    callers: Callers,
    step: RotationStep,
) -> Option<bool> {
    let (authority, reported) = reported_step(node, callers)?;
    Some(
        folder.authorities.rotation_state(callers)?.authority.as_str() == authority
            && reported >= step,
    )
}

/// `next` has taken `step`. Returns whether any node has confirmed the step before. One that can't be asked only causes
/// a notice.
pub(super) async fn require_accepted(
    next: &Folder,
    (callers, step): (Callers, RotationStep),
    members: &[v1::NodeStatus],
) -> Result<bool, Failure> {
    let before =
        if step == RotationStep::Retire { RotationStep::Switch } else { RotationStep::Add };
    let judge = async |node: &v1::NodeStatus| {
        let tried = match callers {
            Callers::Nodes => try_at_peer_port(next, node).await?,
            Callers::Clients => SecretVerdict::Unreachable,
        };
        // A firewall often keeps operators from that port.
        anyhow::Ok(match tried {
            SecretVerdict::Unreachable => has_step(next, node, callers, before),
            SecretVerdict::Accepted => Some(true),
            SecretVerdict::Rejected => Some(false),
        })
    };
    let verdicts = try_join_all(members.iter().map(judge)).await?;
    let with = |wanted| {
        members
            .iter()
            .zip(&verdicts)
            .filter(move |(_, it)| **it == wanted)
            .map(|(node, _)| &node.name)
    };
    for name in with(None) {
        print_notice(
            Code::Incomplete,
            &format!("{name} was not checked for the previous step: it does not answer"),
        );
    }
    if verdicts.contains(&Some(false)) {
        return Err(refusal(&format!(
            "this step would cut off {}. {}, wait some seconds, and repeat this. But give no secret to a machine that has \
             left your control: run `leasehold node fence NAME` instead",
            format_list(with(Some(false))),
            where_secret_goes(next)
        )));
    }
    Ok(verdicts.contains(&Some(true)))
}

async fn try_at_peer_port(next: &Folder, node: &v1::NodeStatus) -> anyhow::Result<SecretVerdict> {
    let cannot_write = || format!("{} can't be written", next.path.display());
    let mut secret = NamedTempFile::new_in(&next.path).with_context(cannot_write)?;
    secret
        .write_all(next.authorities.secret_pem(Callers::Nodes).as_bytes())
        .with_context(cannot_write)?;
    Ok(try_secret(secret.path(), NodeId(node.node_id), &node.peer_address).await?)
}

/// Refuses while a program uses a certificate of the old authority. A person who is not connected is only named, because
/// one who has left will never renew.
pub(super) async fn require_clients_renewed(
    folder: &Folder,
    target: &AdminTarget,
) -> Result<(), Failure> {
    let newest = folder
        .authorities
        .rotation_state(Callers::Clients)
        .context("the secret has no authority")?;
    let listed = list::fetch(target).await?;
    crate::cli::fanout::warn_of_silent_nodes(
        &listed.silent_nodes,
        "certificates that only they have seen are",
    );
    let (programs, people): (Vec<_>, Vec<_>) =
        still_in_use(&listed.certificates, newest.authority.as_str()).partition(|row| {
            row.connections > 0
                || ![Role::Admin, Role::Operator]
                    .iter()
                    .any(|role| row.roles.iter().any(|it| it == role.as_str()))
        });
    let names = |rows: Vec<&v1::ClientCertificate>| {
        Vec::from_iter(rows.iter().map(|row| format!("{} ({})", row.name, row.id))).join(", ")
    };
    if !programs.is_empty() {
        return Err(refusal(&format!(
            "certificates of the old authority are in use: {}. Give these clients their new files, and repeat this once they \
             have connected. Revoke a certificate that nothing needs",
            names(programs)
        )));
    }
    if !people.is_empty() {
        let message = format!(
            "these people lose their access, until you issue them a new certificate: {}",
            names(people)
        );
        print_notice(Code::Risk, &message);
    }
    Ok(())
}

/// Each node judges by what it has seen, so it misses a successor that has only used other nodes.
fn still_in_use<'a>(
    rows: &'a [v1::ClientCertificate],
    newest: &'a str,
) -> impl Iterator<Item = &'a v1::ClientCertificate> {
    let has_successor = move |old: &v1::ClientCertificate| {
        let of_holder = rows.iter().filter(|row| row.name == old.name && row.roles == old.roles);
        old.connections == 0
            && of_holder
                .into_iter()
                .any(|row| row.issuer == newest && row.last_use_unix_s >= old.last_use_unix_s)
    };
    let working = rows.iter().filter(|row| row.is_in_use && !row.is_revoked && !row.has_expired);
    working.filter(move |row| {
        row.issuer.contains(CLIENT_AUTHORITY_NAME)
            && row.issuer != newest
            && row.name != SETUP_CLIENT
            && !has_successor(row)
    })
}
