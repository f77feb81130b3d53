//! `leasehold certs issue`: a certificate for a person or an engine, and the profile with which the
//! command line finds it and the nodes.

use std::collections::BTreeMap;
use std::net::Ipv6Addr;
use std::path::{Path, PathBuf};

use anyhow::Context;
use clap::Args;
use leasehold_authority::{
    Authorities, CERTIFICATE_MODE, CertificateSubject, IssuedCertificate, KEY_MODE, ValidityPeriod,
    tls_files_of,
};
use leasehold_server::config::{DEFAULT_ADMIN_PORT, DEFAULT_ENGINES_PORT};
use leasehold_transport::{Callers, Credentials, Identity, Role, TlsFiles, parse_certificates};
use leasehold_types::file_text::parse_output_path;
use leasehold_types::names::Address;
use serde::Serialize;

use super::{create_private_folder, parse_client};
use crate::cli::files::replace_file;
use crate::cli::print::Effect;
use crate::cli::profile::{PROFILES_FILE, Profile, text_with_profile, user_folder};
use crate::cli::{Failure, Output};

#[derive(Debug, Args)]
pub(in crate::cli) struct IssueOptions {
    /// Who gets the certificate, such as viewer=alice. The roles are viewer, operator, admin and engine.
    #[arg(value_name = "ROLE=NAME", value_parser = parse_client)]
    client: (Role, String),
    /// The file authority.secret, which `leasehold certs secret` has written.
    #[arg(long, value_name = "FILE")]
    authority: PathBuf,
    /// A folder to hand over, with the certificate, its key, ca.pem and the profile. Without this option,
    /// they are for you, and go to ~/.config/leasehold.
    #[arg(long, value_name = "DIR", value_parser = parse_output_path)]
    out: Option<PathBuf>,
    #[command(flatten)]
    profile: ProfileOptions,
    /// For how many days the certificate is valid. By default, a person's lasts 365 days. That of an
    /// engine, or of a viewer with `prometheus` or `proxy` in its name, lasts as long as the authority.
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..=10_950))]
    days: Option<u32>,
    /// Replaces the files of an earlier certificate, to renew it. The earlier one stays valid until you revoke
    /// it, and is kept as NAME.pem.ID.
    #[arg(long)]
    replace: bool,
}

#[derive(Debug, Args)]
pub(in crate::cli) struct ProfileOptions {
    /// The hosts of the nodes, without ports. With them, the command writes a profile, and `certs secret`
    /// also makes you an administrator.
    #[arg(long, value_name = "HOST,..", value_delimiter = ',', value_parser = parse_host)]
    pub(in crate::cli) host: Vec<String>,
    /// The name of the profile.
    #[arg(long, value_name = "NAME", default_value = "production", value_parser = parse_profile_name)]
    pub(in crate::cli) profile: String,
}

pub(in crate::cli) const PERSON_DAYS: u32 = 365;
const MAX_NAME_BYTES: usize = 64;

pub(in crate::cli) struct CertificateRequest<'a> {
    pub(in crate::cli) role: Role,
    pub(in crate::cli) name: &'a str,
    pub(in crate::cli) days: u32,
    /// `None`: the folder with this user's profiles.
    pub(in crate::cli) out: Option<&'a Path>,
    pub(in crate::cli) profile: &'a ProfileOptions,
    pub(in crate::cli) may_replace: bool,
}

/// A certificate whose files can be written without harm.
pub(in crate::cli) struct PreparedFiles {
    /// Each path with its content and its permissions.
    pub(in crate::cli) contents: Vec<(PathBuf, String, u32)>,
    summary: IssuedFiles,
}

#[derive(Debug, Serialize)]
pub(in crate::cli) struct IssuedFiles {
    role: &'static str,
    name: String,
    days: u32,
    ca: PathBuf,
    certificate: PathBuf,
    key: PathBuf,
    /// The copy of the certificate that this one replaces.
    replaced: Option<PathBuf>,
    /// The profile's name and its file. `null` without `--host`.
    profile: Option<String>,
    profiles_file: Option<PathBuf>,
    #[serde(skip)]
    is_for_this_user: bool,
}

pub(in crate::cli) fn run(options: &IssueOptions, output: Output) -> Result<(), Failure> {
    let IssueOptions { client: (role, name), authority, out, profile, days, replace } = options;
    let authorities =
        Authorities::read(authority, Callers::Clients).map_err(anyhow::Error::from)?;
    let request = CertificateRequest {
        role: *role,
        name,
        days: days.unwrap_or_else(|| default_days(*role, name, &authorities)),
        out: out.as_deref(),
        profile,
        may_replace: *replace,
    };
    if let Some(certificate) = request.find_issued(&authorities)?.filter(|_| !replace) {
        let text =
            format!("unchanged: {} exists. To renew it, add --replace\n", certificate.display());
        return output.print_change(
            Effect::of(false),
            &serde_json::json!({ "certificate": certificate }),
            |_| text,
        );
    }
    output.print_change(
        Effect::CHANGED,
        &request.prepare(&authorities)?.write()?,
        IssuedFiles::text,
    )
}

/// No program renews its own certificate, so an expiry would only cause an outage. A revocation ends it.
pub(in crate::cli) fn default_days(role: Role, name: &str, authorities: &Authorities) -> u32 {
    let is_service = ["prometheus", "proxy"].iter().any(|word| name.to_lowercase().contains(word));
    if role == Role::Engine || (role == Role::Viewer && is_service) {
        authorities.days_left(Callers::Clients).max(1)
    } else {
        PERSON_DAYS
    }
}

impl ProfileOptions {
    pub(in crate::cli) fn has_hosts(&self) -> bool {
        !self.host.is_empty()
    }
}

impl CertificateRequest<'_> {
    /// The folder of the profile, at which its paths start, and the subfolder of the certificate.
    fn location(&self) -> anyhow::Result<(PathBuf, &str)> {
        Ok(match self.out {
            Some(out) => (out.to_owned(), ""),
            None => {
                (user_folder().context("HOME is not set: give --out")?, &self.profile.profile[..])
            }
        })
    }

    /// The certificate that an earlier run of this request has written, if it is still valid.
    pub(in crate::cli) fn find_issued(
        &self,
        authorities: &Authorities,
    ) -> anyhow::Result<Option<PathBuf>> {
        let (base, folder) = self.location()?;
        let files = tls_files_of(&base.join(folder), self.name);
        let certificate = files.certificate.clone();
        let chain =
            parse_certificates(&certificate, &std::fs::read(&certificate).unwrap_or_default());
        let identity = chain.ok().and_then(|chain| Identity::from_certificate(chain.first()?).ok());
        let is_valid = identity.is_some_and(|identity| identity.roles.contains(&self.role))
            && is_of_cluster(&files.ca, authorities)
            && Credentials::open(files).is_ok();
        Ok(is_valid.then_some(certificate))
    }

    pub(in crate::cli) fn prepare(
        &self,
        authorities: &Authorities,
    ) -> Result<PreparedFiles, Failure> {
        let Self { role, name, days, .. } = *self;
        // The key of `x` and the certificate of `x-key` would have the same file.
        if !is_valid_name(name) || name == "ca" || name.ends_with("-key") {
            return Err(Failure::usage(format!(
                "`{name}` can't be a name here: expected up to {MAX_NAME_BYTES} letters, digits, `.`, `-`, `_` \
                 and `@`, but not `ca` or `…-key`"
            )));
        }
        let (base, folder) = self.location()?;
        let relative = tls_files_of(Path::new(folder), name);
        let TlsFiles { ca, certificate, key, .. } = tls_files_of(&base.join(folder), name);
        require_same_cluster(&ca, authorities)?;
        if let Some(file) =
            [&certificate, &key].iter().find(|file| file.exists() && !self.may_replace)
        {
            let file = file.display();
            return Err(Failure::failed(format!("{file} exists: to renew it, add --replace")));
        }
        let issued = self.issue(authorities)?;
        let mut contents = vec![
            (ca.clone(), authorities.public_pem(), CERTIFICATE_MODE),
            (key.clone(), issued.key, KEY_MODE),
            (certificate.clone(), issued.certificate, CERTIFICATE_MODE),
        ];
        let earlier = copy_of_earlier(&certificate);
        let replaced = earlier.as_ref().map(|(file, ..)| file.clone());
        contents.splice(..0, earlier);
        let profile = self.profile.has_hosts().then(|| self.profile.profile.clone());
        let profiles_file = profile.as_ref().map(|_| base.join(PROFILES_FILE));
        if let Some((name, file)) = profile.as_ref().zip(profiles_file.as_ref()) {
            let text = text_with_profile(file, name, &self.profile_for(relative))?;
            contents.extend(text.map(|text| (file.clone(), text, CERTIFICATE_MODE)));
        }
        let summary = IssuedFiles {
            role: role.as_str(),
            name: name.to_owned(),
            days,
            ca,
            certificate,
            key,
            replaced,
            profile,
            profiles_file,
            is_for_this_user: self.out.is_none(),
        };
        Ok(PreparedFiles { contents, summary })
    }

    /// A file of profiles that has only this one, for the folder of the certificate.
    pub(in crate::cli) fn profile_text(&self) -> anyhow::Result<String> {
        let profile = self.profile_for(tls_files_of(Path::new(""), self.name));
        Ok(toml::to_string(&BTreeMap::from([(&self.profile.profile, profile)]))?)
    }

    fn issue(&self, authorities: &Authorities) -> anyhow::Result<IssuedCertificate> {
        let subject = CertificateSubject {
            identity: Identity::new(self.role, self.name),
            hosts: Vec::new(),
            validity: ValidityPeriod::days(self.days),
        };
        Ok(authorities.signer(Callers::Clients)?.issue(&subject)?)
    }

    fn profile_for(&self, TlsFiles { ca, certificate, key, .. }: TlsFiles) -> Profile {
        let at_port =
            |port| self.profile.host.iter().map(|host| format!("{host}:{port}")).collect();
        let operates = self.role != Role::Engine;
        let checks_out = matches!(self.role, Role::Engine | Role::Admin);
        Profile {
            admin: if operates { at_port(DEFAULT_ADMIN_PORT) } else { Vec::new() },
            engines: at_port(DEFAULT_ENGINES_PORT),
            ca: Some(ca),
            cert: operates.then(|| certificate.clone()),
            key: operates.then(|| key.clone()),
            engine_cert: checks_out.then_some(certificate),
            engine_key: checks_out.then_some(key),
            ..Profile::default()
        }
    }
}

/// Without a copy, a replaced certificate that no node has seen could never be revoked.
fn copy_of_earlier(certificate: &Path) -> Option<(PathBuf, String, u32)> {
    let id = super::revoke::read_id(certificate).ok()?;
    Some((
        certificate.with_extension(format!("pem.{id}")),
        std::fs::read_to_string(certificate).ok()?,
        CERTIFICATE_MODE,
    ))
}

/// Whether the file has one of these authorities.
pub(in crate::cli) fn is_of_cluster(ca: &Path, authorities: &Authorities) -> bool {
    let existing =
        parse_certificates(ca, &std::fs::read(ca).unwrap_or_default()).unwrap_or_default();
    let own = parse_certificates(ca, authorities.public_pem().as_bytes()).unwrap_or_default();
    existing.iter().any(|certificate| own.contains(certificate))
}

/// A file `ca.pem` is brought up to date, unless other certificates need it for another cluster.
fn require_same_cluster(ca: &Path, authorities: &Authorities) -> Result<(), Failure> {
    if !ca.exists() || is_of_cluster(ca, authorities) {
        return Ok(());
    }
    Err(Failure::failed(format!(
        "{} is for another cluster: choose another --profile or folder, or remove the old one",
        ca.display()
    )))
}

impl PreparedFiles {
    pub(in crate::cli) fn write(self) -> anyhow::Result<IssuedFiles> {
        for (file, content, mode) in &self.contents {
            create_private_folder(file.parent().unwrap_or(Path::new("")))?;
            replace_file(file, content.as_bytes(), *mode)?;
        }
        Ok(self.summary)
    }
}

impl IssuedFiles {
    pub(in crate::cli) fn text(&self) -> String {
        let Self { role, name, days, .. } = self;
        let usage = match self.profile.as_ref().zip(self.profiles_file.as_ref()) {
            Some((profile, _)) if self.is_for_this_user => {
                format!(
                    "Add `--profile {profile}` to your commands, or set LEASEHOLD_PROFILE={profile}.\n"
                )
            }
            Some(_) if *role == Role::Engine.as_str() => {
                "Give this folder to the engines.\n".to_owned()
            }
            Some((profile, file)) => format!(
                "{}: the profile `{profile}`. It works once these files are in ~/.config/leasehold\n",
                file.display()
            ),
            None => String::new(),
        };
        let replaced = self.replaced.as_ref().map_or_else(String::new, |file| {
            format!(
                "The earlier one stays valid. Revoke it once nothing uses it: see `leasehold certs revoke {} --dry-run`.\n",
                file.display()
            )
        });
        format!(
            "{}: {name} as {role}, good for {days} days. Its key and ca.pem are beside it\n{replaced}{usage}",
            self.certificate.display()
        )
    }
}

/// Names become parts of paths and of URIs.
pub(in crate::cli) fn is_valid_name(name: &str) -> bool {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b".-_@".contains(&byte);
    name.len() <= MAX_NAME_BYTES
        && name.starts_with(|first: char| first.is_ascii_alphanumeric())
        && name.bytes().all(is_allowed)
}

pub(in crate::cli) fn parse_profile_name(text: &str) -> Result<String, &'static str> {
    is_valid_name(text).then(|| text.to_owned()).ok_or("expected letters, digits, `.`, `-` and `_`")
}

/// Returns the host as it stands before a port.
pub(in crate::cli) fn parse_host(text: &str) -> Result<String, &'static str> {
    let host = text.trim();
    if let Ok(address) = host.trim_matches(['[', ']']).parse::<Ipv6Addr>() {
        return Ok(format!("[{address}]"));
    }
    let is_host = !host.contains(':') && format!("{host}:1").parse::<Address>().is_ok();
    is_host.then(|| host.to_owned()).ok_or(
        "expected a host without a port, such as a.example. For other ports than 7400 and 7401, edit the profile",
    )
}
