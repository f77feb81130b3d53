//! `leasehold certs`: the secret from which nodes issue their own certificates, certificates for
//! people and engines, their revocation, and throwaway certificates for tests.

mod dev;
pub(super) mod issue;
pub(super) mod list;
mod revoke;
mod rotate;
pub(super) mod secret;

use std::fs::DirBuilder;
use std::os::unix::fs::DirBuilderExt;
use std::path::Path;
use std::sync::Once;

use anyhow::Context;
use clap::Subcommand;
use leasehold_client::Security;
use leasehold_transport::{Credentials, Role, TlsFiles};

pub(super) use self::revoke::read_id;
use super::print::{Code, print_notice};
use super::{Failure, Output};

#[derive(Debug, Subcommand)]
pub(super) enum CertsCommand {
    /// Makes a certificate for a person or an engine, and a profile for the command line.
    Issue(issue::IssueOptions),
    /// Lists the certificates of engines and people that the nodes have seen. Each node remembers the 5,000
    /// that were used last.
    List(list::ListOptions),
    /// Makes all nodes reject a certificate for good, and ends its connections, dashboard sessions and
    /// invitations within 5 seconds. A node that is cut off follows when it returns. A new certificate
    /// under the same name works.
    Revoke(revoke::RevokeOptions),
    /// Replaces both secrets of a running cluster, as when an administrator leaves. Each run checks the last step at the
    /// nodes, takes the next, and says what to copy where.
    Rotate(rotate::RotateOptions),
    /// Makes only the secrets of a new cluster, for Helm or an installation by hand. `leasehold setup` makes them, too.
    Secret(secret::SecretOptions),
    /// Makes a certificate authority, and certificates for nodes, an operator and an engine. Not
    /// for production: the authority's private key is among the files.
    Dev(dev::DevOptions),
}

pub(super) async fn run(command: &CertsCommand, output: Output) -> Result<(), Failure> {
    match command {
        CertsCommand::Secret(options) => secret::create(options, output),
        CertsCommand::Issue(options) => Box::pin(issue::run(options, output)).await,
        CertsCommand::List(options) => list::run(options, output).await,
        CertsCommand::Revoke(options) => revoke::run(options, output).await,
        CertsCommand::Rotate(options) => Box::pin(rotate::run(options, output)).await,
        CertsCommand::Dev(options) => dev::run(options, output),
    }
}

/// Warns once, although a command may connect to several nodes.
pub(super) fn warn_of_own_expiry(credentials: &Credentials) {
    static WARNED: Once = Once::new();
    if let Some(warning) = credentials.expiry_warning() {
        WARNED.call_once(|| print_notice(Code::CertificateExpires, &warning));
    }
}

/// Files that can't be used are reported when the command connects.
pub(super) fn warn_of_engine_expiry(security: &Security) {
    if let Security::Tls(files) = security
        && let Some((certificate, key)) = files.identity.clone()
        && let Ok(credentials) =
            Credentials::open(TlsFiles { ca: files.ca.clone(), certificate, key, revoked: None })
    {
        warn_of_own_expiry(&credentials);
    }
}

fn parse_client(text: &str) -> Result<(Role, String), String> {
    let expected = || {
        "expected ROLE=NAME, such as viewer=alice. The roles are viewer, operator, admin and engine"
            .to_owned()
    };
    let (role, name) = text.split_once('=').ok_or_else(expected)?;
    // The role `peer` is only for nodes.
    let role = Role::from_name(role).filter(|role| *role != Role::Peer).ok_or_else(expected)?;
    Ok((role, name.to_owned()))
}

pub(super) fn create_private_folder(folder: &Path) -> anyhow::Result<()> {
    let created = DirBuilder::new().recursive(true).mode(0o700).create(folder);
    created.with_context(|| format!("{} can't be created", folder.display()))
}
