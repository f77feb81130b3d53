//! `leasehold certs issue`: a certificate for a person or an engine, and the profile with which the
//! command line finds it and the nodes.

use std::net::{IpAddr, Ipv4Addr};
use std::path::{Path, PathBuf};

use anyhow::Context;
use clap::Args;
use leasehold_authority::{
    Authorities, CERTIFICATE_MODE, CertificateSubject, IssuedCertificate, KEY_MODE, LOOPBACK_HOSTS,
    ValidityPeriod, tls_files_of,
};
use leasehold_server::config::{DEFAULT_ADMIN_PORT, DEFAULT_ENGINES_PORT};
use leasehold_transport::{Callers, Credentials, Identity, Role, TlsFiles, parse_certificates};
use leasehold_types::file_text::parse_output_path;
use serde::Serialize;

use super::{create_private_folder, parse_client};
use crate::cli::files::replace_file;
use crate::cli::print::{Code, Effect, print_notice};
use crate::cli::profile::{PROFILES_FILE, Profile, text_with_profile, user_folder};
use crate::cli::setup::running::find_own_nodes;
use crate::cli::{Failure, Output};

#[derive(Debug, Args)]
pub(in crate::cli) struct IssueOptions {
    /// Who gets the certificate, such as viewer=alice. The roles are viewer, operator, admin and engine.
    #[arg(value_name = "ROLE=NAME", value_parser = parse_client)]
    client: (Role, String),
    /// The file authority.secret, in the cluster's folder.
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

pub(super) struct CertificateRequest<'a> {
    pub(super) role: Role,
    pub(super) name: &'a str,
    pub(super) days: u32,
    /// `None`: the folder with this user's profiles.
    pub(super) out: Option<&'a Path>,
    pub(super) profile: &'a ProfileOptions,
    pub(super) may_replace: bool,
}

/// A certificate whose files can be written without harm.
pub(super) struct PreparedFiles {
    /// Each path with its content and its permissions.
    contents: Vec<(PathBuf, String, u32)>,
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

pub(in crate::cli) async fn run(options: &IssueOptions, output: Output) -> Result<(), Failure> {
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
    // Every node has a certificate for these, and a forwarded port may lead to another cluster for now.
    let hosts =
        profile.host.iter().filter(|host| !LOOPBACK_HOSTS.contains(&host.trim_matches(['[', ']'])));
    let addresses = Vec::from_iter(hosts.map(|host| format!("{host}:{DEFAULT_ADMIN_PORT}")));
    let answering = find_own_nodes(authority, &authorities, &addresses, &[]).await?;
    for address in addresses.iter().filter(|address| !answering.contains(address)) {
        print_notice(
            Code::Incomplete,
            &format!("{address} was not checked, because no node of this cluster answers there"),
        );
    }
    if let Some(certificate) = request.find_issued(&authorities)?.filter(|_| !replace) {
        let text =
            format!("unchanged: {} exists. To renew it, add --replace\n", certificate.display());
        return output.print_change(
            Effect::of(false),
            &serde_json::json!({ "certificate": certificate }),
            |_| text,
        );
    }
    let issued = request.prepare(&authorities)?.write()?;
    if *replace && issued.replaced.is_none() {
        print_notice(
            Code::Note,
            &format!("there was no certificate of {name} to replace, so this one is new"),
        );
    }
    output.print_change(Effect::CHANGED, &issued, IssuedFiles::text)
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
    fn find_issued(&self, authorities: &Authorities) -> anyhow::Result<Option<PathBuf>> {
        let (base, folder) = self.location()?;
        let files = tls_files_of(&base.join(folder), self.name);
        let identity = read_chain(&files.certificate)
            .first()
            .and_then(|der| Identity::from_certificate(der).ok());
        let has_role = identity.is_some_and(|identity| identity.roles.contains(&self.role));
        Ok((has_role && is_current(&files, authorities)).then_some(files.certificate))
    }

    pub(super) fn prepare(&self, authorities: &Authorities) -> Result<PreparedFiles, Failure> {
        let Self { role, name, days, .. } = *self;
        parse_client_name(name).map_err(Failure::usage)?;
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
        let issued = issue_to(authorities, role, name, days)?;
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

    fn profile_for(&self, files: TlsFiles) -> Profile {
        let at_port =
            |port| self.profile.host.iter().map(|host| format!("{host}:{port}")).collect();
        Profile::for_client(
            self.role,
            files,
            at_port(DEFAULT_ADMIN_PORT),
            at_port(DEFAULT_ENGINES_PORT),
        )
    }
}

pub(in crate::cli) fn issue_to(
    authorities: &Authorities,
    role: Role,
    name: &str,
    days: u32,
) -> anyhow::Result<IssuedCertificate> {
    let subject = CertificateSubject {
        identity: Identity::new(role, name),
        hosts: Vec::new(),
        validity: ValidityPeriod::days(days),
    };
    Ok(authorities.signer(Callers::Clients)?.issue(&subject)?)
}

/// Whether the files can be used, and the authority that signs now has issued the certificate.
pub(in crate::cli) fn is_current(files: &TlsFiles, authorities: &Authorities) -> bool {
    read_chain(&files.certificate).first().is_some_and(|der| authorities.is_of_client_signer(der))
        && Credentials::open(files.clone()).is_ok()
}

/// Empty if the file has no certificate.
pub(in crate::cli) fn read_chain(file: &Path) -> Vec<Vec<u8>> {
    let chain = parse_certificates(file, &std::fs::read(file).unwrap_or_default());
    chain.iter().flatten().map(|der| der.to_vec()).collect()
}

/// Without a copy, a replaced certificate that no node has seen could never be revoked.
pub(in crate::cli) fn copy_of_earlier(certificate: &Path) -> Option<(PathBuf, String, u32)> {
    let id = super::revoke::read_id(certificate).ok()?;
    Some((
        certificate.with_extension(format!("pem.{id}")),
        std::fs::read_to_string(certificate).ok()?,
        CERTIFICATE_MODE,
    ))
}

/// Whether the file has one of these authorities.
pub(in crate::cli) fn is_of_cluster(ca: &Path, authorities: &Authorities) -> bool {
    let own = parse_certificates(ca, authorities.public_pem().as_bytes()).unwrap_or_default();
    read_chain(ca).iter().any(|der| own.iter().any(|it| it[..] == der[..]))
}

/// A file `ca.pem` is brought up to date, unless other certificates need it for another cluster.
pub(in crate::cli) fn require_same_cluster(
    ca: &Path,
    authorities: &Authorities,
) -> anyhow::Result<()> {
    anyhow::ensure!(
        !ca.exists() || is_of_cluster(ca, authorities),
        "{} is for another cluster, or a rotation lies between it and these secrets. If these are the newest, delete that \
         file. For another cluster, choose another --profile or folder",
        ca.display()
    );
    Ok(())
}

impl PreparedFiles {
    pub(super) fn write(self) -> anyhow::Result<IssuedFiles> {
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
                "The earlier one is not revoked. Revoke it once nothing uses it: see `leasehold certs revoke {} --dry-run`.\n",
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

pub(in crate::cli) fn parse_client_name(name: &str) -> Result<String, String> {
    // The key of `x` and the certificate of `x-key` would have the same file.
    let is_valid = is_valid_name(name) && name != "ca" && !name.ends_with("-key");
    is_valid.then(|| name.to_owned()).ok_or_else(|| {
        format!(
            "`{name}` can't be a name here: expected up to {MAX_NAME_BYTES} letters, digits, `.`, `-`, `_` and `@`, but not \
             `ca` or `…-key`"
        )
    })
}

/// Returns the host as it stands before a port, and as certificates have it: in lower case, and without a final dot.
pub(in crate::cli) fn parse_host(text: &str) -> Result<String, &'static str> {
    let host = text.trim().trim_suffix('.').to_ascii_lowercase();
    if let Ok(address) = host.trim_matches(['[', ']']).parse::<IpAddr>() {
        return match address {
            _ if address.is_unspecified()
                || address.is_multicast()
                || address == Ipv4Addr::BROADCAST =>
            {
                Err("expected the address of one machine")
            }
            IpAddr::V4(_) => Ok(address.to_string()),
            IpAddr::V6(_) => Ok(format!("[{address}]")),
        };
    }
    if host.bytes().all(|byte| byte.is_ascii_digit() || byte == b'.') {
        return Err("expected an IP address of four numbers up to 255, without leading zeros");
    }
    // TLS has the strictest rules for a name.
    let is_host = leasehold_transport::is_dns_name(&host) && !host.ends_with('.');
    is_host.then_some(host).ok_or(
        "expected a host without a port, such as a.example. Other ports need an edit of the files",
    )
}
