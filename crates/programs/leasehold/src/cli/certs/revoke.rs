//! `leasehold certs revoke`: finds a certificate's id, and has the cluster reject it. The cluster's folder records
//! the revocation, too, so that it outlasts a restore or a replacement.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, ensure};
use clap::Args;
use clap::builder::NonEmptyStringValueParser;
use leasehold_authority::Authorities;
use leasehold_display::{format_count, format_engine_instance, format_list};
use leasehold_transport::{Identity, Role, certificate_id, parse_certificates};
use leasehold_types::client_certificate::CertificateId;
use leasehold_wire::v1;
use serde::Serialize;

use crate::cli::admin::{AdminOptions, AdminTarget};
use crate::cli::print::{Code, Effect, Failure, Output, non_empty, print_notice};
use crate::cli::setup::clients::find_profile;
use crate::cli::setup::folder::{DEFAULT_FOLDER, certificates_of, record_revocations};
use crate::cli::setup::running::{refusal, require_current};
use crate::cli::status;

#[derive(Debug, Args)]
pub(in crate::cli) struct RevokeOptions {
    /// The id or name that `leasehold certs list` shows, the name of a fleet, or the certificate's file. A name must belong to
    /// only one certificate.
    #[arg(value_name = "ID|NAME|FILE", value_parser = NonEmptyStringValueParser::new())]
    certificate: String,
    /// The cluster's folder, which then keeps the revocation for a restored or new cluster. Default: `cluster`, if that is
    /// this cluster's.
    #[arg(long, value_name = "DIR")]
    dir: Option<PathBuf>,
    /// Why, for the event log: at most 200 bytes.
    #[arg(long, value_name = "TEXT")]
    reason: Option<String>,
    /// Also revokes your own certificate, or an id that no node has seen.
    #[arg(long)]
    force: bool,
    /// Only shows the connections and running calls that this would cut off.
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    connection: AdminOptions,
}

#[derive(Debug, Serialize)]
struct RevokeOutput {
    id: String,
    /// `null` if no node has seen the certificate.
    name: Option<String>,
    silent_nodes: Vec<u64>,
    /// `false` in a dry run.
    revoked: bool,
    /// The open connections with this certificate.
    connections: u64,
    /// If it has connections: the engines under its name that have running calls, those with the most first.
    engines: Vec<AffectedEngine>,
    /// The cluster's folder, if it has recorded the revocation.
    folder: Option<PathBuf>,
}

#[derive(Debug, Serialize)]
struct AffectedEngine {
    address: String,
    instance: Option<String>,
    running_calls: u64,
}

/// The most rows that a node returns.
const HOLDERS_MAX: u32 = 10_000;
/// The text names at most so many engines.
const LISTED_ENGINES_MAX: usize = 10;

const WITHOUT_FOLDER: &str = "no folder has recorded this, so a new cluster with the same secret, or one from an older \
    backup, would accept the certificate again. Repeat the command with --dir and the cluster's folder";

/// Fits a long chain with the text that openssl prints.
const FILE_BYTES_MAX: u64 = 1 << 20;

pub(super) async fn run(options: &RevokeOptions, output: Output) -> Result<(), Failure> {
    let (target, folder) = options.connect().await?;
    let v1::ListCertificatesResponse { certificates, silent_nodes } =
        super::list::fetch(&target).await?;
    let parsed_id = options.find_id(&certificates, folder)?;
    let (id, earlier) = (parsed_id.to_string(), super::list::revoked_ids(&certificates));
    let row = certificates.into_iter().find(|row| row.id == id).unwrap_or_default();
    // A stolen certificate must be revoked even if this list is missing.
    let engines = match find_engines(&target, &row).await {
        Err(failure) if !options.dry_run => {
            print_notice(Code::Incomplete, &format!("the running calls are not known: {failure}"));
            Vec::new()
        }
        engines => engines?,
    };
    let mut was_so = row.is_revoked;
    if !options.dry_run {
        let reason = options.reason.clone().unwrap_or_default();
        let request = v1::RevokeCertificateRequest { id: id.clone(), reason, force: options.force };
        was_so =
            target.call(target.client_certificates().revoke_certificate(request)).await?.was_so;
        match folder {
            Some(folder) => record_revocations(folder, earlier.into_iter().chain([parsed_id]))
                .context("the cluster has revoked the certificate, but its folder lacks that")?,
            None => print_notice(Code::Risk, WITHOUT_FOLDER),
        }
    }
    if !silent_nodes.is_empty() {
        let effect = if options.dry_run {
            "Their connections and calls are missing"
        } else {
            "They accept the certificate until they reach the cluster"
        };
        print_notice(
            Code::Incomplete,
            &format!(
                "nodes that did not answer: {}. {effect}",
                crate::cli::members::node_names(&silent_nodes)
            ),
        );
    }
    let (name, connections, revoked) = (non_empty(row.name), row.connections, !options.dry_run);
    let folder = folder.filter(|_| revoked).map(Path::to_owned);
    let result = RevokeOutput { id, name, silent_nodes, revoked, connections, engines, folder };
    output.print_change(Effect::new(!was_so, options.dry_run), &result, RevokeOutput::text)
}

/// Nodes know the name behind a checkout, but not which certificate of that name its engine uses.
async fn find_engines(
    target: &AdminTarget,
    certificate: &v1::ClientCertificate,
) -> Result<Vec<AffectedEngine>, Failure> {
    if certificate.connections == 0 {
        return Ok(Vec::new());
    }
    let request = v1::ListHoldersRequest {
        client: certificate.name.clone(),
        by_engine: true,
        without_sums: true,
        limit: HOLDERS_MAX,
        ..v1::ListHoldersRequest::default()
    };
    // A call with several features is in the row of each.
    let mut rows: BTreeMap<_, BTreeMap<String, u64>> = BTreeMap::new();
    for holder in target.call(target.engines().list_holders(request)).await?.holders {
        let by_feature = rows.entry((holder.address, holder.engine_instance)).or_default();
        *by_feature.entry(holder.feature).or_default() += holder.checkouts;
    }
    let engines = rows.into_iter().map(|((address, instance), by_feature)| AffectedEngine {
        address,
        instance: non_empty(format_engine_instance(&instance)),
        running_calls: by_feature.into_values().max().unwrap_or(0),
    });
    let mut engines: Vec<_> = engines.collect();
    engines.sort_by_key(|engine| Reverse(engine.running_calls));
    Ok(engines)
}

impl RevokeOutput {
    fn text(&self) -> String {
        let Self { id, name, revoked, connections, engines, .. } = self;
        let holder = name.as_ref().map(|name| format!(" of {name}")).unwrap_or_default();
        let mut text = if *revoked {
            format!(
                "certificate {id}{holder} is revoked. Its connections and dashboard sessions end within 5 s\n"
            )
        } else {
            let connections = format_count(*connections, "open connection");
            format!("nothing was changed. Certificate {id}{holder} has {connections}\n")
        };
        if let Some(folder) = &self.folder {
            text += &format!(
                "{} has recorded that. Update your backup of this folder\n",
                folder.display()
            );
        }
        if engines.is_empty() {
            return text;
        }
        let calls = engines.iter().map(|engine| engine.running_calls).sum();
        text += &format!(
            "{} with at least {} use this name. Without a newer certificate, their calls {} their licenses:\n",
            format_count(engines.len() as u64, "engine"),
            format_count(calls, "running call"),
            if *revoked { "lose" } else { "would lose" },
        );
        for engine in engines.iter().take(LISTED_ENGINES_MAX) {
            let process = engine.instance.as_ref().map(|id| format!(", process {id}"));
            let calls = format_count(engine.running_calls, "call");
            text += &format!("  {}{}: {calls}\n", engine.address, process.unwrap_or_default());
        }
        if engines.len() > LISTED_ENGINES_MAX {
            text += "  `leasehold who --by engine` lists the others\n";
        }
        text
    }
}

impl RevokeOptions {
    /// Also returns the folder, if it is this cluster's. A named one must be.
    async fn connect(&self) -> Result<(AdminTarget, Option<&Path>), Failure> {
        let folder = self.dir.as_deref().unwrap_or(Path::new(DEFAULT_FOLDER));
        let authorities = Authorities::read_folder(folder).map_err(anyhow::Error::from);
        let profile =
            authorities.as_ref().ok().filter(|_| self.dir.is_some()).and_then(find_profile);
        let target = self
            .connection
            .or_profile(profile.as_ref().map(|(name, _)| name.as_str()))
            .target()
            .await?;
        let checked = async {
            let (authorities, nodes) = (authorities?, status::fetch(&target).await?.nodes);
            if nodes.iter().all(|node| node.node_authority.is_none()) {
                return Err(refusal(
                    "no node reports a cluster.secret, which a folder would belong to",
                ));
            }
            require_current(folder, &authorities, &nodes)
        };
        match checked.await {
            Ok(()) => Ok((target, Some(folder))),
            Err(_) if self.dir.is_none() => Ok((target, None)),
            Err(failure) => Err(failure),
        }
    }

    fn find_id(
        &self,
        known: &[v1::ClientCertificate],
        folder: Option<&Path>,
    ) -> anyhow::Result<CertificateId> {
        let text = self.certificate.trim();
        if let Ok(id) = text.parse::<CertificateId>() {
            ensure!(
                self.force || known.iter().any(|row| row.id == id.to_string()),
                "no node has seen certificate {id}: check the id, or add --force"
            );
            return Ok(id);
        }
        // Revoked ones count, so that a repeated command can't hit the successor.
        let seen =
            known.iter().filter(|row| row.name == text).filter_map(|row| row.id.parse().ok());
        let named: BTreeSet<_> = seen
            .chain(folder.into_iter().flat_map(|folder| certificates_of(folder, text)))
            .collect();
        match Vec::from_iter(&named)[..] {
            [id] => Ok(*id),
            [] if Path::new(text).is_file() => read_id(Path::new(text)),
            [] => anyhow::bail!(
                "`{text:.100}` is no file, no fleet in the cluster's folder, and no name or id in `leasehold certs list`"
            ),
            _ => anyhow::bail!(
                "{text} has the certificates {}: see `leasehold certs list`, and give one id or file",
                format_list(named)
            ),
        }
    }
}

/// The id of the client certificate in a file.
pub(in crate::cli) fn read_id(file: &Path) -> anyhow::Result<CertificateId> {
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
