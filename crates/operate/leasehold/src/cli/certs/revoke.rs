//! `leasehold certs revoke`: finds a certificate's id, and has the cluster reject it.

use std::path::Path;

use anyhow::{Context as _, ensure};
use clap::Args;
use clap::builder::NonEmptyStringValueParser;
use leasehold_display::format_list;
use leasehold_transport::{Identity, Role, certificate_id, parse_certificates};
use leasehold_types::client_certificate::CertificateId;
use leasehold_wire::v1;
use serde::Serialize;

use crate::cli::admin::AdminOptions;
use crate::cli::print::{Failure, Output, non_empty, print_notice};

#[derive(Debug, Args)]
pub(in crate::cli) struct RevokeOptions {
    /// The id or name that `leasehold certs list` shows, or the certificate's file. A name must belong to
    /// only one certificate.
    #[arg(value_name = "ID|NAME|FILE", value_parser = NonEmptyStringValueParser::new())]
    certificate: String,
    /// Why, for the event log: at most 200 bytes.
    #[arg(long, value_name = "TEXT")]
    reason: Option<String>,
    /// Also revokes your own certificate, or an id that no node has seen.
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    connection: AdminOptions,
}

#[derive(Debug, Serialize)]
struct RevokeOutput {
    id: String,
    /// `null` if no node has seen the certificate.
    name: Option<String>,
    silent_nodes: Vec<u64>,
}

/// Fits a long chain with the text that openssl prints.
const FILE_BYTES_MAX: u64 = 1 << 20;

pub(super) async fn run(options: &RevokeOptions, output: Output) -> Result<(), Failure> {
    let target = options.connection.target().await?;
    let v1::ListCertificatesResponse { certificates, silent_nodes } =
        super::list::fetch(&target).await?;
    let id = options.find_id(&certificates)?;
    let reason = options.reason.clone().unwrap_or_default();
    let request = v1::RevokeCertificateRequest { id: id.clone(), reason, force: options.force };
    target.call(target.client_certificates().revoke_certificate(request)).await?;

    if !silent_nodes.is_empty() {
        let nodes = format_list(&silent_nodes);
        print_notice(&format!(
            "nodes that did not answer: {nodes}. They accept the certificate until they reach the cluster"
        ));
    }
    let name =
        certificates.into_iter().find(|row| row.id == id).and_then(|row| non_empty(row.name));
    output.print(&RevokeOutput { id, name, silent_nodes }, |RevokeOutput { id, name, .. }| {
        let holder = name.as_ref().map(|name| format!(" of {name}")).unwrap_or_default();
        format!("certificate {id}{holder} is revoked. Its connections and dashboard sessions end within 5 s\n")
    })
}

impl RevokeOptions {
    fn find_id(&self, known: &[v1::ClientCertificate]) -> anyhow::Result<String> {
        let text = self.certificate.trim();
        if let Ok(id) = text.parse::<CertificateId>().map(|id| id.to_string()) {
            ensure!(
                self.force || known.iter().any(|row| row.id == id),
                "no node has seen certificate {id}: check the id, or add --force"
            );
            return Ok(id);
        }
        // Revoked ones count, so that a repeated command can't hit the successor.
        let named: Vec<&String> =
            known.iter().filter(|row| row.name == text).map(|row| &row.id).collect();
        match named[..] {
            [id] => Ok(id.clone()),
            [] if Path::new(text).is_file() => Ok(read_id(Path::new(text))?.to_string()),
            [] => anyhow::bail!(
                "`{text:.100}` is no file, and no name or id in `leasehold certs list`"
            ),
            _ => anyhow::bail!(
                "{text} has the certificates {}: see `leasehold certs list`, and give one id",
                format_list(named)
            ),
        }
    }
}

/// The id of the client certificate in a file.
pub(super) fn read_id(file: &Path) -> anyhow::Result<CertificateId> {
    let name = file.display();
    let unreadable = || format!("{name} can't be read");
    ensure!(
        file.metadata().with_context(unreadable)?.len() <= FILE_BYTES_MAX,
        "{name} is no certificate: it has more than 1 MiB"
    );
    let chain = parse_certificates(file, &std::fs::read(file).with_context(unreadable)?)?;
    let identity = Identity::from_certificate(&chain[0])?;
    ensure!(
        identity.is_client() && !identity.has_any_role(&[Role::Peer]),
        "{name} is not the certificate of an engine or a person. For a node or an authority, use \
         `leasehold certs rotate` or a revocation file"
    );
    certificate_id(&chain[0]).with_context(unreadable)
}
