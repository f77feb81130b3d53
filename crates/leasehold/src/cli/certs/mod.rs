//! `leasehold certs`: the secret from which nodes issue their own certificates, certificates for
//! people and engines, and throwaway certificates for tests.

mod dev;
mod issue;
mod rotation_check;
mod secret;

use std::fs::DirBuilder;
use std::os::unix::fs::DirBuilderExt;
use std::path::Path;

use anyhow::Context;
use clap::Subcommand;
use leasehold_transport::Role;

use super::{Failure, Output};

#[derive(Debug, Subcommand)]
pub(super) enum CertsCommand {
    /// Makes the secret of a new cluster, and the authority that issues certificates to people and
    /// engines.
    Secret(secret::SecretOptions),
    /// Makes a certificate for a person or an engine, and a profile for the command line.
    Issue(issue::IssueOptions),
    /// Replaces the secret of a running cluster, in three steps.
    Rotate(secret::RotateOptions),
    /// Makes a certificate authority, and certificates for nodes, an operator and an engine. Not
    /// for production: the authority's private key is among the files.
    Dev(dev::DevOptions),
}

pub(super) async fn run(command: &CertsCommand, output: Output) -> Result<(), Failure> {
    match command {
        CertsCommand::Secret(options) => secret::create(options, output),
        CertsCommand::Issue(options) => issue::run(options, output),
        CertsCommand::Rotate(options) => secret::rotate(options, output).await,
        CertsCommand::Dev(options) => dev::run(options, output),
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

fn create_private_folder(folder: &Path) -> anyhow::Result<()> {
    let created = DirBuilder::new().recursive(true).mode(0o700).create(folder);
    created.with_context(|| format!("{} can't be created", folder.display()))
}
