//! Reads the folder that operators give to an engine.
//!
//! | from | certificate files | addresses |
//! |---|---|---|
//! | `leasehold setup`, `leasehold certs issue` | those that `profiles.toml` names, or `ca.pem`, `NAME.pem` and `NAME-key.pem` | `profiles.toml` |
//! | the chart's Secret | `ca.crt`, `tls.crt` and `tls.key` | `nodes.toml` |
//!
//! `nodes.toml` has the site of each address. Without it, the client learns the sites from the cluster. The vendor's
//! keys never come from a folder, or a customer could switch the proof off.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use leasehold_types::file_text;
use leasehold_types::limits::SETTINGS_FILE_BYTES_MAX;
use serde::Deserialize;
use serde::de::DeserializeOwned;

use crate::config::{
    AddressList, ClientConfig, Deadlines, Endpoint, InvalidConfig, Security, TlsFiles,
};

/// The file with the site of each node, by its address.
pub const NODES_FILE: &str = "nodes.toml";
pub const PROFILES_FILE: &str = "profiles.toml";

/// What engines need of a profile of the command line.
#[derive(Default, Deserialize)]
#[serde(default)]
struct EngineProfile {
    cluster: Option<String>,
    engines: AddressList,
    ca: Option<PathBuf>,
    cert: Option<PathBuf>,
    engine_cert: Option<PathBuf>,
    engine_key: Option<PathBuf>,
    plain_text: bool,
}

impl ClientConfig {
    /// The settings in an engine's folder. `site` is the engine's own. If the folder has no addresses, add some.
    ///
    /// # Errors
    /// If the folder can't be read, or is no engine's.
    pub fn from_folder(folder: impl AsRef<Path>, site: &str) -> Result<Self, InvalidConfig> {
        let given = folder.as_ref();
        let (endpoints, security) =
            read_folder(given).map_err(|problem| InvalidConfig::Folder {
                folder: leasehold_transport::redacted(given).to_owned(),
                problem,
            })?;
        let (site, deadlines) = (site.to_owned(), Deadlines::default());
        Ok(Self { endpoints, learns_nodes: true, site, security, deadlines })
    }
}

fn read_folder(folder: &Path) -> Result<(Vec<Endpoint>, Security), String> {
    // The client reads the certificates again later, when the working directory may be another.
    let folder = std::path::absolute(folder).map_err(|error| error.to_string())?;
    let entries = std::fs::read_dir(&folder).map_err(|error| error.to_string())?;
    let names =
        Vec::from_iter(entries.flatten().filter_map(|it| it.file_name().into_string().ok()));
    let mut profiles: BTreeMap<String, EngineProfile> = read_toml(&folder, PROFILES_FILE)?;
    if profiles.len() > 1 {
        let names = Vec::from_iter(profiles.into_keys()).join(", ");
        return Err(format!("{PROFILES_FILE} has the profiles {names}: expected one"));
    }
    let profile = profiles.pop_first().map_or_default(|(_, profile)| profile);
    if profile.cert.is_some() && profile.engine_cert.is_none() {
        return Err(
            "its certificate is an operator's: expected one with the role engine".to_owned()
        );
    }
    let sites: BTreeMap<String, String> = read_toml(&folder, NODES_FILE)?;
    let mut addresses = profile.engines.with_default_port();
    if addresses.is_empty() {
        addresses.extend(sites.keys().cloned());
    }
    let labeled = addresses.into_iter().map(|address| Endpoint {
        site: sites.get(&address).cloned().unwrap_or_default(),
        address,
    });
    let mut endpoints = Vec::from_iter(labeled);
    if let Some((first, cluster)) = endpoints.first_mut().zip(profile.cluster.as_ref()) {
        first.address = format!("{}/{cluster}", first.host_and_port());
    }
    if profile.plain_text {
        return Ok((endpoints, Security::Plain));
    }
    let (ca, identity) = match profile.ca {
        Some(ca) => (ca, profile.engine_cert.zip(profile.engine_key)),
        None => find_certificates(&names)?,
    };
    let identity = identity.map(|(certificate, key)| (folder.join(certificate), folder.join(key)));
    Ok((endpoints, Security::Tls(TlsFiles { ca: folder.join(ca), identity, server_name: None })))
}

/// The file of the CA, and those of the engine's certificate and key, among these names.
fn find_certificates(names: &[String]) -> Result<(PathBuf, Option<(PathBuf, PathBuf)>), String> {
    let has = |name: &str| names.iter().any(|it| it == name);
    if has("authority.secret") || has("cluster.secret") {
        return Err(
            "it has the cluster's secrets: give engines only the folder `engine`".to_owned()
        );
    }
    if has("ca.crt") {
        return Ok(("ca.crt".into(), has("tls.crt").then(|| ("tls.crt".into(), "tls.key".into()))));
    }
    let mut owners = Vec::from_iter(names.iter().filter_map(|name| name.strip_suffix("-key.pem")));
    owners.sort_unstable();
    match owners[..] {
        _ if !has("ca.pem") => {
            Err("it has no ca.pem: expected the folder `engine` that `leasehold setup` writes"
                .to_owned())
        }
        [] => Ok(("ca.pem".into(), None)),
        [owner] => Ok((
            "ca.pem".into(),
            Some((format!("{owner}.pem").into(), format!("{owner}-key.pem").into())),
        )),
        _ => Err(format!("it has the keys of {}: expected one", owners.join(", "))),
    }
}

/// A missing file is an empty one.
fn read_toml<T: DeserializeOwned + Default>(folder: &Path, name: &str) -> Result<T, String> {
    let bytes = match leasehold_host::read_at_most(&folder.join(name), SETTINGS_FILE_BYTES_MAX) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(T::default()),
        read => read.map_err(|error| format!("{name}: {error}"))?,
    };
    let text = file_text::decode(&bytes).map_err(|error| format!("{name}: {error}"))?;
    toml::from_str(&text).map_err(|error| {
        format!("{name}: {}", file_text::shorten_lines(error.to_string().trim_end()))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The addresses with their sites, and the names of the TLS files, or else the error.
    fn read(files: &[(&str, &str)]) -> String {
        let folder = tempfile::tempdir().unwrap();
        for (name, text) in files {
            std::fs::write(folder.path().join(name), text).unwrap();
        }
        let config = match ClientConfig::from_folder(folder.path(), "east") {
            Ok(config) => config,
            Err(error) => return error.to_string(),
        };
        let Security::Tls(TlsFiles { ca, identity, .. }) = config.security else { panic!() };
        let paths = [ca].into_iter().chain(identity.into_iter().flat_map(<[PathBuf; 2]>::from));
        let names = paths.map(|path| path.strip_prefix(&folder).unwrap().display().to_string());
        let nodes = config.endpoints.iter().map(|node| format!("{}@{}", node.address, node.site));
        Vec::from_iter(nodes.chain(names)).join(" ")
    }

    #[test]
    fn each_kind_of_folder_is_read_and_a_wrong_one_is_named() {
        let profile = "\u{feff}[production]\r\nengines = 'a:7400, b'\r\nca = 'ca.pem'\r\n\
                       engine_cert = 'e.pem'\r\nengine_key = 'e-key.pem'\r\n";
        let (profile, nodes) = ((PROFILES_FILE, profile), (NODES_FILE, "'b:7400' = 'west'"));
        for (files, expected) in [
            (&[profile, nodes][..], "a:7400@ b:7400@west ca.pem e.pem e-key.pem"),
            (&[profile], "a:7400@ b:7400@ ca.pem e.pem e-key.pem"),
            (&[("ca.crt", ""), ("tls.crt", ""), nodes], "b:7400@west ca.crt tls.crt tls.key"),
            (&[("ca.pem", ""), ("ivr-key.pem", "")], "ca.pem ivr.pem ivr-key.pem"),
            (
                &[nodes],
                "it has no ca.pem: expected the folder `engine` that `leasehold setup` writes",
            ),
            (&[("ca.pem", ""), ("cluster.secret", "")], "give engines only the folder `engine`"),
            (
                &[("ca.pem", ""), ("a-key.pem", ""), ("b-key.pem", "")],
                "the keys of a, b: expected one",
            ),
            (&[(PROFILES_FILE, "[a]\ncert = 'bob.pem'")], "expected one with the role engine"),
            (&[(PROFILES_FILE, "[a]\n[b]")], "has the profiles a, b: expected one"),
        ] {
            assert!(read(files).ends_with(expected), "{}", read(files));
        }
    }
}
