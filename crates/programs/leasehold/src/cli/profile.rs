//! Connection profiles, like the contexts of `kubectl`: named sections of `profiles.toml` with the
//! addresses and certificates of a cluster. `--profile NAME` selects one.
//!
//! A flag on the command line takes precedence over the profile, and the profile over environment
//! variables. If variables name both a profile and other nodes, it is not known which is meant, so that is refused.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use anyhow::Context;
use clap::Args;
use leasehold_client::AddressList;
pub(super) use leasehold_client::PROFILES_FILE;
use leasehold_server::config::DEFAULT_ADMIN_PORT;
use leasehold_transport::{Role, TlsFiles};
use leasehold_types::file_text;
use leasehold_types::limits::SETTINGS_FILE_BYTES_MAX;
use leasehold_types::names::ClusterId;
use serde::{Deserialize, Deserializer, Serialize};

use super::Failure;
use super::admin::CONNECTION_HEADING;
use super::files::expand_home;
use super::members::{LearnedAddresses, with_learned};

/// Names the profile that a command uses.
#[derive(Clone, Debug, Default, Args)]
pub(super) struct ProfileOption {
    /// Takes addresses and certificates from this section of ~/.config/leasehold/profiles.toml or
    /// /etc/leasehold/profiles.toml, instead of from variables.
    #[arg(long, help_heading = CONNECTION_HEADING, env = "LEASEHOLD_PROFILE", value_name = "NAME")]
    profile: Option<String>,
}

/// A section of the file with profiles. Its name is that of the profile.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(deny_unknown_fields, default)]
pub(super) struct Profile {
    /// With this id, commands use no node of another cluster.
    #[serde(deserialize_with = "cluster_id", skip_serializing)]
    pub(super) cluster: Option<ClusterId>,
    /// The addresses of the nodes' admin API.
    #[serde(deserialize_with = "admin_addresses", skip_serializing_if = "Vec::is_empty")]
    pub(super) admin: Vec<String>,
    /// The addresses at which nodes grant licenses to their clients, the speech engines.
    #[serde(deserialize_with = "engine_addresses", skip_serializing_if = "Vec::is_empty")]
    pub(super) engines: Vec<String>,
    pub(super) ca: Option<PathBuf>,
    /// The operator's certificate and its key.
    pub(super) cert: Option<PathBuf>,
    pub(super) key: Option<PathBuf>,
    /// An engine's certificate and its key, for `leasehold checkout` and the like.
    pub(super) engine_cert: Option<PathBuf>,
    pub(super) engine_key: Option<PathBuf>,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(super) plain_text: bool,
    #[serde(skip)]
    pub(super) learned: LearnedAddresses,
}

fn cluster_id<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<ClusterId>, D::Error> {
    String::deserialize(deserializer)?.parse().map(Some).map_err(serde::de::Error::custom)
}

fn admin_addresses<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<String>, D::Error> {
    Ok(AddressList::deserialize(deserializer)?.with_port(DEFAULT_ADMIN_PORT))
}

fn engine_addresses<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<String>, D::Error> {
    Ok(AddressList::deserialize(deserializer)?.with_default_port())
}

type Profiles = BTreeMap<String, Profile>;

impl ProfileOption {
    pub(super) fn named(name: &str) -> Self {
        Self { profile: Some(name.to_owned()) }
    }

    pub(super) fn is_named(&self) -> bool {
        self.profile.as_ref().is_some_and(|name| !name.is_empty())
    }

    /// Reads the profile, if one is named. Returns its name, too.
    pub(super) fn load(&self) -> Result<Option<(&str, Profile)>, Failure> {
        let name = self.profile.as_deref().filter(|name| !name.is_empty());
        name.map(|name| Ok((name, Profile::load(name)?))).transpose()
    }
}

impl Profile {
    /// Has the addresses and the files that this role needs.
    pub(super) fn for_client(
        role: Role,
        files: TlsFiles,
        admin: Vec<String>,
        engines: Vec<String>,
    ) -> Self {
        let TlsFiles { ca, certificate, key, .. } = files;
        let operates = role != Role::Engine;
        let checks_out = matches!(role, Role::Engine | Role::Admin);
        Self {
            admin: if operates { admin } else { Vec::new() },
            engines,
            ca: Some(ca),
            cert: operates.then(|| certificate.clone()),
            key: operates.then(|| key.clone()),
            engine_cert: checks_out.then_some(certificate),
            engine_key: checks_out.then_some(key),
            ..Self::default()
        }
    }

    pub(super) fn to_section(&self, name: &str) -> anyhow::Result<String> {
        Ok(toml::to_string(&BTreeMap::from([(name, self)]))?)
    }

    /// The first profile for operators that fits, with its name.
    pub(super) fn find(fits: impl Fn(&str, &Self) -> bool) -> Option<(String, Self)> {
        let mut profiles =
            profile_paths().into_iter().flat_map(|file| read_profiles(&file)).flatten();
        profiles.find(|(name, profile)| !profile.admin.is_empty() && fits(name, profile))
    }

    /// Reads a profile from the first file that has it.
    fn load(name: &str) -> Result<Self, Failure> {
        let files = profile_paths();
        let mut available_names = Vec::new();
        for file in files.iter().filter(|file| file.exists()) {
            let mut profiles = read_profiles(file)?;
            if let Some(mut profile) = profiles.remove(name) {
                // Only a certificate shows that a learned address is still a node of this cluster.
                if !profile.plain_text && !profile.admin.is_empty() {
                    profile.learned = LearnedAddresses::load(name, &profile.admin);
                }
                if !profile.engines.is_empty() {
                    profile.engines = with_learned(&profile.engines, &profile.learned.engines);
                }
                return Ok(profile);
            }
            available_names.extend(profiles.into_keys());
        }
        let files: Vec<String> = files.iter().map(|file| file.display().to_string()).collect();
        let available_names =
            if available_names.is_empty() { "none".to_owned() } else { available_names.join(", ") };
        Err(Failure::usage(format!(
            "there is no profile `{name}` in {}. The profiles are: {available_names}",
            files.join(" or ")
        )))
    }
}

pub(super) fn first_profile_name(file: &Path) -> Option<String> {
    read_profiles(file).into_iter().flatten().next().map(|(name, _)| name)
}

pub(super) fn read_text(file: &Path) -> anyhow::Result<String> {
    let unreadable = || format!("{} can't be read", file.display());
    let bytes =
        leasehold_host::read_at_most(file, SETTINGS_FILE_BYTES_MAX).with_context(unreadable)?;
    file_text::decode(&bytes).with_context(unreadable)
}

fn parse_profiles(file: &Path, text: &str) -> anyhow::Result<Profiles> {
    toml::from_str(text).map_err(|error| {
        let offset = error.span().map_or(0, |span| span.start);
        let error = error.to_string().trim_end().to_owned();
        let hint = file_text::explain_parse_error(text, offset, &error);
        let message = file_text::shorten_lines(&(error + &hint));
        anyhow::anyhow!("{} is not valid: {message}", file.display())
    })
}

/// Reads a file of profiles. Relative paths in it are resolved against the file's folder, and `~`
/// is the home directory.
fn read_profiles(file: &Path) -> anyhow::Result<Profiles> {
    let mut profiles = parse_profiles(file, &read_text(file)?)?;
    let folder = file.parent().unwrap_or(Path::new(""));
    for profile in profiles.values_mut() {
        let Profile { ca, cert, key, engine_cert, engine_key, .. } = profile;
        for path in [ca, cert, key, engine_cert, engine_key].into_iter().flatten() {
            *path = folder.join(expand_home(path.clone(), folder));
        }
    }
    Ok(profiles)
}

/// The error for a key that a command needs and the profile lacks.
pub(super) fn missing_key_failure(name: &str, key: &str) -> Failure {
    Failure::usage(format!("the profile `{name}` has no `{key}`: add it, or give --{key}"))
}

/// Where profiles are looked for: first the user's own, then those of all users.
fn profile_paths() -> Vec<PathBuf> {
    let folders = user_folder().into_iter().chain([PathBuf::from("/etc/leasehold")]);
    folders.map(|folder| folder.join(PROFILES_FILE)).collect()
}

/// The folder with this user's profiles. `None` if the user has no home.
pub(super) fn user_folder() -> Option<PathBuf> {
    base_directory("XDG_CONFIG_HOME", ".config")
}

/// Our folder in the XDG base directory that `variable` names, or else at this place in the home directory.
pub(super) fn base_directory(variable: &str, in_home: &str) -> Option<PathBuf> {
    let env_path =
        |name| std::env::var_os(name).filter(|value| !value.is_empty()).map(PathBuf::from);
    let base = env_path(variable).or_else(|| Some(env_path("HOME")?.join(in_home)))?;
    Some(expand_home(base, Path::new("")).join("leasehold"))
}

/// The text of `file` with one more profile. `None` if the file has that profile already.
///
/// # Errors
/// The file is not valid, or has another profile of that name.
pub(super) fn text_with_profile(
    file: &Path,
    name: &str,
    profile: &Profile,
) -> anyhow::Result<Option<String>> {
    let section = profile.to_section(name)?;
    if !file.exists() {
        return Ok(Some(section));
    }
    let text = read_text(file)?;
    match parse_profiles(file, &text)?.get(name) {
        None => Ok(Some(format!("{}\n\n{section}", text.trim_end()))),
        Some(existing) if existing == profile => Ok(None),
        Some(_) => anyhow::bail!(
            "{} has another profile `{name}`: choose another name with --profile, or remove it there",
            file.display()
        ),
    }
}

/// The text of `file` with other addresses in one profile, and all else as it is. `None` if the file lacks the profile.
pub(super) fn text_with_addresses(
    file: &Path,
    name: &str,
    admin: Vec<String>,
    engines: Vec<String>,
) -> Option<String> {
    let mut text = read_text(file).ok()?;
    for (key, addresses) in [("admin", admin), ("engines", engines)] {
        let profiles: BTreeMap<String, BTreeMap<String, toml::Spanned<toml::Value>>> =
            toml::from_str(&text).ok()?;
        if let Some(written) = profiles.get(name)?.get(key) {
            text.replace_range(written.span(), &toml::Value::from(addresses).to_string());
        }
    }
    Some(text)
}

/// Refuses the `addresses` from the variable of `option`, if they are not among the `known` ones of the profile or folder,
/// and only a variable names that, too. Otherwise a trial at a development node would change production.
pub(super) fn require_agreement(
    [option, source]: [&str; 2],
    addresses: &[String],
    known: &[String],
) -> Result<(), Failure> {
    let [variable, source_variable] = [option, source]
        .map(|name| format!("LEASEHOLD_{}", name.trim_start_matches('-').to_uppercase()));
    let is_set = std::env::var_os(&variable).is_some_and(|value| !value.is_empty());
    let host = |address: &String| {
        address.split('/').next().unwrap_or_default().trim().to_ascii_lowercase()
    };
    let other = addresses.iter().find(|address| !known.iter().any(|it| host(it) == host(address)));
    match other.filter(|_| {
        is_set && !known.is_empty() && !is_on_command_line(option) && !is_on_command_line(source)
    }) {
        Some(address) => Err(Failure::usage(format!(
            "{variable} has {address}, but {source_variable} names other nodes: unset one of them, or give {source}"
        ))),
        None => Ok(()),
    }
}

/// Returns `value` if `option` is on the command line, and otherwise the profile's value.
pub(super) fn flag_or_profile<Value: Clone>(option: &str, value: &Value, profile: Value) -> Value {
    if is_on_command_line(option) { value.clone() } else { profile }
}

/// Whether an option is on the command line. The parsed value can't tell, because clap also takes
/// values from environment variables. Those must not override the profile, because they may have
/// been set for another cluster. Arguments after `--` are ignored: `leasehold run` passes them to its command.
pub(super) fn is_on_command_line(option: &str) -> bool {
    let mut arguments = std::env::args_os().skip(1).take_while(|argument| argument != "--");
    arguments.any(|argument| argument.to_string_lossy().split('=').next() == Some(option))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_profile_is_read_with_paths_from_its_folder() {
        let home = tempfile::tempdir().unwrap();
        let file = home.path().join("profiles.toml");
        let text = "[test]\nplain_text = true\nengines = \"a:7400, b:7400\"\n\
                    [production]\nadmin = [\"a:7401\", \"b:7401\"]\n\
                    ca = \"ca.pem\"\ncert = \"/keys/alice.pem\"\nkey = \"~/certs/key.pem\"\n";
        std::fs::write(&file, text).unwrap();
        let profiles = read_profiles(&file).unwrap();
        let production = &profiles["production"];
        assert_eq!(production.admin, ["a:7401", "b:7401"]);
        assert_eq!(production.ca, Some(home.path().join("ca.pem")));
        assert_eq!(production.cert, Some("/keys/alice.pem".into()));
        assert_eq!(production.key, std::env::home_dir().map(|home| home.join("certs/key.pem")));
        assert!(profiles["test"].plain_text);
        assert_eq!(profiles["test"].engines, ["a:7400", "b:7400"]);
    }
}
