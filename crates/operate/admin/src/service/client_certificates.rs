//! The `ClientCertificates` gRPC service: `leasehold certs list` and `leasehold certs revoke`. Each node
//! knows only the certificates that it has seen, so both fan out to all members.

use std::collections::{BTreeMap, BTreeSet};

use leasehold_display::format_list;
use leasehold_ledger::command::Command;
use leasehold_ledger::id::ShortText;
use leasehold_node::actors::node_context::NodeContext;
use leasehold_transport::{PeerInfo, Role, unix_now_s};
use leasehold_types::client_certificate::{CertificateId, SeenCertificate};
use leasehold_wire::v1::client_certificates_server::ClientCertificates;
use leasehold_wire::{parse_field, v1};
use tonic::{Request, Response, Status};

use super::orders::{carry_out, parse_order, require_cluster};

#[derive(Clone)]
pub(crate) struct ClientCertificatesService {
    pub(crate) context: NodeContext,
}

#[tonic::async_trait]
impl ClientCertificates for ClientCertificatesService {
    async fn list_certificates(
        &self,
        _request: Request<v1::ListCertificatesRequest>,
    ) -> Result<Response<v1::ListCertificatesResponse>, Status> {
        Ok(Response::new(self.survey().await))
    }

    async fn revoke_certificate(
        &self,
        request: Request<v1::RevokeCertificateRequest>,
    ) -> Result<Response<v1::RevokeCertificateResponse>, Status> {
        let v1::RevokeCertificateRequest { id, reason, force } = request.get_ref();
        let id: CertificateId = parse_field("id", id)?;
        let order = parse_order(&request, reason)?;
        self.context.consensus.read(|replica| require_cluster(&replica.ledger))?;

        let known = self.survey().await.certificates.into_iter();
        let (revoked, others): (Vec<_>, Vec<_>) = known.partition(|row| row.id == id.to_string());
        // The caller is an administrator, so no other certificate can be the last one.
        let peer = request.extensions().get::<PeerInfo>();
        if !force && peer.and_then(|peer| peer.certificate.as_ref()?.id()) == Some(id) {
            return Err(lockout_warning(&others));
        }
        let holder = ShortText::from_text_lossy(&describe_holder(revoked.first()));
        let was_so =
            carry_out(&self.context, order, Command::RevokeCertificate { id, holder }).await?;
        self.context.clients.revoke(&BTreeSet::from([id]));
        Ok(Response::new(v1::RevokeCertificateResponse { was_so }))
    }
}

impl ClientCertificatesService {
    async fn survey(&self) -> v1::ListCertificatesResponse {
        let mut rows = BTreeMap::<CertificateId, v1::ClientCertificate>::new();
        let mut silent_nodes = Vec::new();
        for (node, known) in self.context.survey(|node| self.context.fetch_certificates(node)).await
        {
            let Some(known) = known else {
                silent_nodes.push(node.0);
                continue;
            };
            for seen in known.seen {
                add_sighting(rows.entry(seen.id).or_default(), &seen);
            }
            for id in known.revoked {
                rows.entry(id).or_default().is_revoked = true;
            }
        }
        let rows =
            rows.into_iter().map(|(id, row)| v1::ClientCertificate { id: id.to_string(), ..row });
        let mut certificates: Vec<_> = rows.collect();
        certificates.sort_by_key(|row| row.ends_unix_s);
        v1::ListCertificatesResponse { certificates, silent_nodes }
    }
}

fn add_sighting(row: &mut v1::ClientCertificate, seen: &SeenCertificate) {
    if seen.last_use_s.cast_signed() > row.last_use_unix_s {
        row.last_use_unix_s = seen.last_use_s.cast_signed();
        row.name = seen.name.to_string();
        row.roles = seen.roles.as_str().split(',').map(str::to_owned).collect();
        row.issuer = seen.issuer.to_string();
        row.ends_unix_s = seen.expiry.ends_s.cast_signed();
        row.has_expired = seen.has_expired(unix_now_s());
    }
    row.connections = row.connections.saturating_add(seen.connections);
    row.is_in_use |= seen.is_in_use;
    row.needs_renewal |= seen.needs_renewal();
}

fn lockout_warning(others: &[v1::ClientCertificate]) -> Status {
    let admins = others
        .iter()
        .filter(|row| has_role(row, Role::Admin) && !row.is_revoked && !row.has_expired);
    let names: BTreeSet<&str> = admins.map(|row| row.name.as_str()).collect();
    let effect = if names.is_empty() {
        "the last administrator that the nodes know".to_owned()
    } else {
        format!("you. The nodes know other administrator certificates of {}", format_list(names))
    };
    Status::failed_precondition(format!(
        "nothing was changed, because this is your own certificate, and revoking it locks out {effect}. \
         Repeat this with a new certificate, or add --force"
    ))
}

/// The event log is stored at every node, so it names no engine.
fn describe_holder(row: Option<&v1::ClientCertificate>) -> String {
    match row {
        None => "a client that no node remembers".to_owned(),
        Some(row) if has_role(row, Role::Engine) => "an engine".to_owned(),
        Some(row) => format!("{} ({})", row.name, row.roles.join(",")),
    }
}

fn has_role(row: &v1::ClientCertificate, role: Role) -> bool {
    row.roles.iter().any(|name| name == role.as_str())
}
