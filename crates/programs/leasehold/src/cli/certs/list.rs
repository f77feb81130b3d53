//! `leasehold certs list`: the certificates of engines and people that the nodes have seen.

use clap::Args;
use leasehold_display::Column::{Number, Text};
use leasehold_display::{Cell, format_rows, format_timestamp};
use leasehold_types::client_certificate::CertificateId;
use leasehold_wire::v1;
use serde::Serialize;

use crate::cli::admin::{AdminOptions, AdminTarget};
use crate::cli::fanout::warn_of_silent_nodes;
use crate::cli::print::{Failure, Output, non_empty};
use crate::cli::setup::running::SETUP_CLIENT;

#[derive(Debug, Args)]
pub(in crate::cli) struct ListOptions {
    #[command(flatten)]
    connection: AdminOptions,
}

#[derive(Debug, Serialize)]
struct CertificatesOutput {
    certificates: Vec<CertificateRow>,
    silent_nodes: Vec<u64>,
}

/// A revoked certificate that no node remembers has only its id and its state.
#[derive(Debug, Serialize)]
struct CertificateRow {
    id: String,
    name: Option<String>,
    roles: Vec<String>,
    issuer: Option<String>,
    ends: Option<String>,
    last_use: Option<String>,
    connections: u64,
    /// `revoked`, `expired`, `expires_soon`, `in_use` or `unused`.
    state: &'static str,
}

pub(super) async fn run(options: &ListOptions, output: Output) -> Result<(), Failure> {
    let v1::ListCertificatesResponse { certificates, silent_nodes } =
        fetch(&options.connection.target().await?).await?;
    warn_of_silent_nodes(&silent_nodes, "certificates that only they have seen are");
    // Each run of `setup` has its own, and the list ends with the newest.
    let is_of_setup = |row: &v1::ClientCertificate| {
        row.name == SETUP_CLIENT && row.roles == ["viewer"] && row.connections == 0
    };
    let newest = certificates.iter().rfind(|row| is_of_setup(row)).map(|row| row.id.clone());
    let certificates = certificates
        .into_iter()
        .filter(|row| !is_of_setup(row) || Some(&row.id) == newest.as_ref());
    let certificates = certificates.map(CertificateRow::from).collect();
    output.print(&CertificatesOutput { certificates, silent_nodes }, CertificatesOutput::text)
}

pub(in crate::cli) async fn fetch(
    target: &AdminTarget,
) -> Result<v1::ListCertificatesResponse, Failure> {
    target
        .call(target.client_certificates().list_certificates(v1::ListCertificatesRequest {}))
        .await
}

pub(in crate::cli) fn revoked_ids(rows: &[v1::ClientCertificate]) -> Vec<CertificateId> {
    rows.iter().filter(|row| row.is_revoked).filter_map(|row| row.id.parse().ok()).collect()
}

impl From<v1::ClientCertificate> for CertificateRow {
    fn from(row: v1::ClientCertificate) -> Self {
        let state = match row {
            v1::ClientCertificate { is_revoked: true, .. } => "revoked",
            v1::ClientCertificate { has_expired: true, .. } => "expired",
            v1::ClientCertificate { needs_renewal: true, .. } => "expires_soon",
            v1::ClientCertificate { is_in_use: true, .. } => "in_use",
            v1::ClientCertificate { .. } => "unused",
        };
        Self {
            id: row.id,
            name: non_empty(row.name),
            roles: row.roles,
            issuer: non_empty(row.issuer),
            ends: format_timestamp(row.ends_unix_s.saturating_mul(1_000)),
            last_use: format_timestamp(row.last_use_unix_s.saturating_mul(1_000)),
            connections: row.connections,
            state,
        }
    }
}

impl CertificatesOutput {
    fn text(&self) -> String {
        if self.certificates.is_empty() {
            return "the nodes have seen no client certificate\n".to_owned();
        }
        let columns = [
            Text("Id"),
            Text("Name"),
            Text("Role"),
            Text("Ends"),
            Text("Last use"),
            Number("Connections"),
            Text("State"),
        ];
        let rows = self.certificates.iter().map(|row| {
            [
                Cell::from(&row.id),
                row.name.as_ref().into(),
                non_empty(row.roles.join(",")).into(),
                row.ends.as_ref().into(),
                row.last_use.as_ref().into(),
                row.connections.to_string().into(),
                row.state.replace('_', " ").into(),
            ]
        });
        format_rows(&columns, rows)
    }
}
