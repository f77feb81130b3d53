//! Asks the running nodes whether a folder is theirs, and no older copy. A folder that fails this would lock out
//! engines, cut off nodes, or let a former administrator in again.

use std::path::Path;

use futures::future::join_all;
use leasehold_authority::Authorities;
use leasehold_transport::{
    Callers, Connector, Credentials, PemSource, Role, UnverifiedCertificate,
};
use leasehold_types::certificate::RotationStep;
use leasehold_types::client_certificate::CertificateId;
use leasehold_wire::v1;

use super::folder::Folder;
use crate::cli::admin::AdminTarget;
use crate::cli::certs::issue::issue_to;
use crate::cli::print::{Code, Exit, Failure, print_notice};
use crate::cli::{certs, status};

/// The viewer as which `setup` asks. Its key exists only in memory, so the answer depends on no profile.
pub(in crate::cli) const SETUP_CLIENT: &str = "leasehold-setup";

pub(super) struct RunningCluster {
    pub(super) members: Vec<v1::NodeStatus>,
    pub(super) revoked: Vec<CertificateId>,
}

/// Asks at the admin addresses of the folder's `known` hosts, and of `new` ones. `None` if no node of the folder answers.
pub(super) async fn ask(
    folder: &Folder,
    known: &[String],
    new: &[String],
) -> Result<Option<RunningCluster>, Failure> {
    let addresses = find_own_nodes(&folder.path, &folder.authorities, known, new).await?;
    if addresses.is_empty() {
        return Ok(None);
    }
    let target = AdminTarget::new(&addresses, connector(&folder.authorities)?, None)?;
    let mut members = match status::fetch(&target).await {
        Ok(status) => status.nodes,
        Err(failure) if failure.exit() == Exit::Unreachable => return Ok(None),
        Err(failure) => {
            let folder = folder.path.display();
            return Err(refusal(&format!(
                "the nodes reject {folder}, which may be an older copy: {failure}"
            )));
        }
    };
    require_current(&folder.path, &folder.authorities, &members)?;
    members.retain(|node| node.lease() != v1::LeaseState::Removed);
    let certificates = certs::list::fetch(&target).await?.certificates;
    Ok(Some(RunningCluster { members, revoked: certs::list::revoked_ids(&certificates) }))
}

/// The addresses at which a node shows a certificate of these authorities, which are from `source`. Refuses if a `new`
/// address has another node, or if all that answer do.
pub(in crate::cli) async fn find_own_nodes(
    source: &Path,
    authorities: &Authorities,
    known: &[String],
    new: &[String],
) -> Result<Vec<String>, Failure> {
    let shown = join_all(known.iter().chain(new).map(async |address| {
        let certificate =
            UnverifiedCertificate::fetch_at(address).await.filter(|it| it.is_for_host)?;
        Some((address.clone(), authorities.has_subject(&certificate.issuer)))
    }));
    let (own, foreign): (Vec<_>, Vec<_>) =
        shown.await.into_iter().flatten().partition(|(_, is_own)| *is_own);
    for (address, _) in foreign {
        let cause = format!("the node at {address} has another secret than {}", source.display());
        // The folder may be the remedy for a single node that has missed a rotation.
        if own.is_empty() || !known.contains(&address) {
            return Err(refusal(&format!(
                "{cause}. Use the newest copy of that cluster's folder. To give the host to this cluster, stop that node first"
            )));
        }
        print_notice(Code::Risk, &cause);
    }
    Ok(own.into_iter().map(|(address, _)| address).collect())
}

fn connector(authorities: &Authorities) -> anyhow::Result<Connector> {
    let issued = issue_to(authorities, Role::Viewer, SETUP_CLIENT, 1)?;
    let [ca, certificate, key] = [authorities.public_pem(), issued.certificate, issued.key]
        .map(|pem| PemSource::Bytes(pem.into()));
    Ok(Connector::from_credentials(
        "admin client",
        &Credentials::from_sources(ca, Some((certificate, key)))?,
    )?)
}

/// Refuses a folder that is another cluster's, or that lacks a step of a rotation that a node has.
pub(in crate::cli) fn require_current(
    folder: &Path,
    authorities: &Authorities,
    nodes: &[v1::NodeStatus],
) -> Result<(), Failure> {
    let folder = folder.display();
    for callers in [Callers::Nodes, Callers::Clients] {
        let reports = Vec::from_iter(
            nodes.iter().filter_map(|node| Some((node, reported_step(node, callers)?))),
        );
        let is_ahead = |(authority, step): (&str, RotationStep)| match authorities
            .rotation_state(callers)
        {
            Some(own) if own.authority.as_str() == authority => step > own.step,
            // An authority that is alone, and unknown, may also be a retired one.
            Some(_) | None => step != RotationStep::Retire && !authorities.has_subject(authority),
        };
        if let Some((node, _)) = reports.iter().find(|(_, report)| is_ahead(*report)) {
            return Err(refusal(&format!(
                "{folder} is an older copy: node {} has a later step of a rotation. Use the folder in which that was taken",
                node.name
            )));
        }
        if !reports.is_empty()
            && !reports.iter().any(|(_, (authority, _))| authorities.has_subject(authority))
        {
            return Err(refusal(&format!(
                "{folder} is the folder of another cluster, or a copy from before a rotation"
            )));
        }
    }
    Ok(())
}

/// The node's newest authority for `callers`, and the last step that it has.
pub(in crate::cli) fn reported_step(
    node: &v1::NodeStatus,
    callers: Callers,
) -> Option<(&str, RotationStep)> {
    let reported = match callers {
        Callers::Nodes => node.node_authority.as_ref(),
        Callers::Clients => node.client_authority.as_ref(),
    }?;
    let steps = [RotationStep::Add, RotationStep::Switch, RotationStep::Retire];
    Some((&reported.authority, steps.into_iter().find(|step| step.as_str() == reported.step)?))
}

pub(in crate::cli) fn refusal(cause: &str) -> Failure {
    Failure::failed(format!("nothing was changed, because {cause}")).with_code(Code::Refused)
}

#[cfg(test)]
mod tests {
    use RotationStep::{Add, Retire, Switch};

    use super::*;

    #[test]
    fn a_folder_may_be_a_step_ahead_of_the_nodes_but_not_behind_or_foreign() {
        let mut history = vec![Authorities::generate().unwrap()];
        for step in [Add, Switch, Retire] {
            let mut next = history.last().unwrap().clone();
            next.rotate(Callers::Clients, step).unwrap();
            history.push(next);
        }
        let is_accepted = |folder: &Authorities, at_node: &Authorities| {
            let state = at_node.rotation_state(Callers::Clients).unwrap();
            let (authority, step) = (state.authority.to_string(), state.step.as_str().to_owned());
            let client_authority = Some(v1::AuthorityRotation { authority, step });
            require_current(
                "".as_ref(),
                folder,
                &[v1::NodeStatus { client_authority, ..Default::default() }],
            )
            .is_ok()
        };
        for (taken, at_node) in history.iter().enumerate() {
            for (copied, folder) in history.iter().enumerate().take(taken + 2) {
                assert_eq!(
                    is_accepted(folder, at_node),
                    copied >= taken,
                    "{copied} of {taken} steps"
                );
            }
            assert!(!is_accepted(&Authorities::generate().unwrap(), at_node));
        }
    }
}
