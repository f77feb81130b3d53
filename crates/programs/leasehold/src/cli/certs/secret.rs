//! `leasehold certs secret`: writes the three files with a cluster's authorities, which the
//! crate `leasehold-authority` describes.

use std::path::{Path, PathBuf};

use clap::Args;
use leasehold_authority::Authorities;
use leasehold_transport::{Callers, Role};
use leasehold_types::file_text::parse_output_path;
use serde::Serialize;

use super::issue::{CertificateRequest, IssuedFiles, PERSON_DAYS, ProfileOptions, is_valid_name};
use crate::cli::print::Effect;
use crate::cli::setup::folder::Folder;
use crate::cli::setup::plan::Plan;
use crate::cli::{Failure, Output};

#[derive(Debug, Args)]
pub(in crate::cli) struct SecretOptions {
    /// The folder for the files, which is made if it is missing. No file is overwritten.
    #[arg(long, value_name = "DIR", value_parser = parse_output_path)]
    out: PathBuf,
    #[command(flatten)]
    profile: ProfileOptions,
}

#[derive(Debug, Serialize)]
struct SecretOutput {
    #[serde(flatten)]
    files: AuthorityFiles,
    /// The certificate of the person who ran the command. `null` without `--host`.
    administrator: Option<IssuedFiles>,
}

#[derive(Debug, Serialize)]
pub(in crate::cli) struct AuthorityFiles {
    pub(in crate::cli) secret: PathBuf,
    pub(in crate::cli) authority: PathBuf,
    pub(in crate::cli) ca: PathBuf,
}

pub(super) fn create(options: &SecretOptions, output: Output) -> Result<(), Failure> {
    let files = AuthorityFiles::in_folder(&options.out);
    let paths = [&files.secret, &files.authority, &files.ca];
    if paths.iter().all(|file| file.exists()) {
        let unchanged = SecretOutput { files, administrator: None };
        return output.print_change(Effect::of(false), &unchanged, |_| {
            "unchanged: the files exist. For a new cluster, name another folder\n".to_owned()
        });
    }
    if let Some(file) = paths.iter().find(|file| file.exists()) {
        return Err(Failure::failed(format!(
            "{} exists, and a running cluster may depend on it. For a new cluster, name another folder",
            file.display()
        )));
    }
    let authorities = Authorities::generate().map_err(anyhow::Error::from)?;
    let request = CertificateRequest {
        role: Role::Admin,
        name: &user_name(),
        days: PERSON_DAYS,
        out: None,
        profile: &options.profile,
        may_replace: false,
    };
    // Everything is checked before the first write, so that a mistake leaves no files.
    let administrator = options.profile.has_hosts().then(|| request.prepare(&authorities));
    let administrator = administrator.transpose()?;
    let mut plan = Plan::default();
    Folder::read(&options.out, authorities)?.plan_authorities(&mut plan);
    plan.carry_out()?;
    let administrator = administrator.map(|prepared| prepared.write()).transpose()?;
    output.print_change(
        Effect::CHANGED,
        &SecretOutput { files, administrator },
        |SecretOutput { files, administrator }| {
            format!(
                "{}: copy it to each node. Keep it private, because it lets any machine join\n\
             {}: keep it safe, and away from the nodes. `leasehold certs issue` needs it\n\
             {}: give it to engines and to Prometheus\n{}",
                files.secret.display(),
                files.authority.display(),
                files.ca.display(),
                administrator.as_ref().map(IssuedFiles::text).unwrap_or_default()
            )
        },
    )
}

impl AuthorityFiles {
    pub(in crate::cli) fn in_folder(folder: &Path) -> Self {
        Self {
            secret: folder.join(Authorities::file_name(Callers::Nodes)),
            authority: folder.join(Authorities::file_name(Callers::Clients)),
            ca: folder.join("ca.pem"),
        }
    }
}

/// The name under which the audit trail shows this person.
pub(in crate::cli) fn user_name() -> String {
    let name = std::env::var("USER").ok().filter(|name| is_valid_name(name));
    name.unwrap_or_else(|| "admin".to_owned())
}
