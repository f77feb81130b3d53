//! The client's settings as flat, mostly optional fields, which the C and Python wrappers fill in.
//! `EmbeddedClient::open` validates them and converts them to a [`ClientConfig`].

use std::fmt;
use std::path::PathBuf;

use leasehold_client::{
    ClientConfig, Deadlines, Endpoint, PemSource, Security, TlsSources, VendorKeys,
};
use leasehold_types::exchange::BuildVersion;

use crate::SdkError;

/// See [`ClientConfig`] for the meaning of the fields.
#[derive(Clone)]
pub struct ClientSettings {
    /// The folder from the operators. It supplies the nodes and the TLS files, unless these are given.
    pub folder: Option<PathBuf>,
    /// See [`leasehold_client::Client::set_state_dir`].
    pub state_dir: Option<PathBuf>,
    pub nodes: Vec<Endpoint>,
    pub learns_nodes: bool,
    pub site: String,
    /// The CA certificate file. Without it or `ca_pem`, connections are not encrypted.
    pub ca: Option<PathBuf>,
    pub certificate: Option<PathBuf>,
    pub key: Option<PathBuf>,
    /// The contents of the file `ca`, in place of its path. Files and contents may be mixed.
    pub ca_pem: Option<Vec<u8>>,
    pub certificate_pem: Option<Vec<u8>>,
    pub key_pem: Option<Vec<u8>>,
    pub server_name: Option<String>,
    /// The contents of the vendor's public key files, from the engine's code. Only `None` turns the
    /// proof off. An empty list is an error.
    pub vendor_keys: Option<Vec<Vec<u8>>>,
    pub deadlines: Deadlines,
    /// The day on which the engine was built, `YYYY-MM-DD`.
    pub build_date: Option<String>,
    /// The version of the engine for reports to the vendor, such as `14.1.100`.
    pub engine_version: Option<String>,
}

impl Default for ClientSettings {
    fn default() -> Self {
        Self {
            folder: None,
            state_dir: None,
            nodes: Vec::new(),
            learns_nodes: true,
            site: String::new(),
            ca: None,
            certificate: None,
            key: None,
            ca_pem: None,
            certificate_pem: None,
            key_pem: None,
            server_name: None,
            vendor_keys: None,
            deadlines: Deadlines::default(),
            build_date: None,
            engine_version: None,
        }
    }
}

/// Shows no key, even if one was given in place of a path.
impl fmt::Debug for ClientSettings {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ClientSettings")
            .field("state_dir", &self.state_dir)
            .field("nodes", &self.nodes)
            .field("learns_nodes", &self.learns_nodes)
            .field("site", &self.site)
            .field("tls", &self.tls())
            .field("vendor_key_count", &self.vendor_keys.as_ref().map(Vec::len))
            .field("deadlines", &self.deadlines)
            .field("build_date", &self.build_date)
            .field("engine_version", &self.engine_version)
            .finish()
    }
}

impl ClientSettings {
    /// The same settings, with what the folder adds.
    pub(crate) fn with_folder(mut self) -> Result<Self, SdkError> {
        let Some(folder) = self.folder.take() else { return Ok(self) };
        let config = ClientConfig::from_folder(&folder, &self.site);
        let ClientConfig { endpoints, security, .. } =
            config.map_err(|error| SdkError::Invalid(error.to_string()))?;
        if self.nodes.is_empty() {
            if endpoints.is_empty() {
                return Err(SdkError::Invalid(format!(
                    "the folder {} names no node: ask for one from `leasehold certs issue --host`, or name a node",
                    folder.display()
                )));
            }
            self.nodes = endpoints;
        }
        if let Security::Tls(files) = security
            && self.ca.is_none()
            && self.ca_pem.is_none()
        {
            self.ca = Some(files.ca);
            if self.certificate.is_none() && self.certificate_pem.is_none() {
                (self.certificate, self.key) = files.identity.unzip();
            }
        }
        Ok(self)
    }

    /// All settings except those of [`Self::tls`].
    pub(crate) fn config(&self) -> Result<ClientConfig, SdkError> {
        if self.nodes.is_empty() {
            return Err(invalid_settings_error(
                "the client has no node: name at least one, as host:port",
            ));
        }
        if let Some(date) = &self.build_date
            && !has_date_format(date)
        {
            return Err(invalid_settings_error(&format!(
                "the build date `{date}` is not valid: expected YYYY-MM-DD"
            )));
        }
        Ok(ClientConfig {
            endpoints: self.nodes.clone(),
            learns_nodes: self.learns_nodes,
            site: self.site.clone(),
            security: Security::Plain,
            deadlines: self.deadlines,
        })
    }

    pub(crate) fn parse_vendor_keys(&self) -> Result<Option<VendorKeys>, SdkError> {
        let parsed = self.vendor_keys.as_deref().map(VendorKeys::parse).transpose();
        parsed.map_err(|error| SdkError::Invalid(error.to_string()))
    }

    pub(crate) fn parse_engine_version(&self) -> Result<Option<[u16; 3]>, SdkError> {
        let Some(text) = &self.engine_version else { return Ok(None) };
        BuildVersion::of_engine(text).numbers().map(Some).ok_or_else(|| {
            invalid_settings_error(&format!(
                "the engine version `{text}` is not valid: expected one to three numbers up to 65535, \
                 such as 14.1.100"
            ))
        })
    }

    /// The same settings for a forked child, which may change its working directory.
    pub(crate) fn with_absolute_paths(&self) -> Self {
        let mut settings = self.clone();
        for path in [
            &mut settings.ca,
            &mut settings.certificate,
            &mut settings.key,
            &mut settings.state_dir,
        ] {
            *path = path.take().map(|path| std::path::absolute(&path).unwrap_or(path));
        }
        settings
    }

    /// `None` means plain text. Incomplete TLS settings are an error, so that they never fall back
    /// to that.
    pub(crate) fn tls(&self) -> Result<Option<TlsSources>, SdkError> {
        let ca = pem_source("ca", &self.ca, &self.ca_pem)?;
        let certificate = pem_source("certificate", &self.certificate, &self.certificate_pem)?;
        let key = pem_source("key", &self.key, &self.key_pem)?;
        if certificate.is_some() != key.is_some() {
            return Err(invalid_settings_error(
                "give both the engine's certificate and its key, or neither",
            ));
        }
        let identity = certificate.zip(key);
        let server_name = self.server_name.clone();
        match ca {
            Some(ca) => Ok(Some(TlsSources { ca, identity, server_name })),
            None if identity.is_none() && server_name.is_none() => Ok(None),
            None => Err(invalid_settings_error(
                "TLS needs the file of the authority that signed the nodes' certificates (ca)",
            )),
        }
    }
}

fn pem_source(
    name: &str,
    path: &Option<PathBuf>,
    bytes: &Option<Vec<u8>>,
) -> Result<Option<PemSource>, SdkError> {
    match (path, bytes) {
        (None, None) => Ok(None),
        (Some(path), None) => Ok(Some(PemSource::File(path.clone()))),
        (None, Some(bytes)) => Ok(Some(PemSource::Bytes(bytes.clone()))),
        (Some(_), Some(_)) => Err(invalid_settings_error(&format!(
            "`{name}` is given as a file and as bytes: give only one of them"
        ))),
    }
}

/// Checks only the shape `YYYY-MM-DD`, by replacing each digit with 0. Nodes check whether the date
/// exists.
fn has_date_format(text: &str) -> bool {
    text.bytes().map(|byte| if byte.is_ascii_digit() { b'0' } else { byte }).eq(*b"0000-00-00")
}

fn invalid_settings_error(text: &str) -> SdkError {
    SdkError::Invalid(text.to_owned())
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    #[test]
    fn an_engine_version_begins_with_numbers() {
        let parse = |text: &str| {
            let engine_version = Some(text.to_owned());
            ClientSettings { engine_version, ..ClientSettings::default() }.parse_engine_version()
        };
        assert_eq!(parse("v14.1").unwrap(), Some([14, 1, 0]));
        for text in ["", "acme", "1..2", "1.2.65536"] {
            assert!(parse(text).is_err(), "{text}");
        }
    }

    #[test]
    fn unusable_vendor_keys_never_turn_the_proof_off() {
        let key = "-----BEGIN PUBLIC KEY-----\n\
                   MCowBQYDK2VwAyEA1xfBPCzWgFRYx8XB+ZBogd1gi5SSQnt78tXMBG1Zl8I=\n\
                   -----END PUBLIC KEY-----\n";
        let parse = |keys: &[&str]| {
            let vendor_keys = Some(keys.iter().map(|key| key.as_bytes().to_vec()).collect());
            ClientSettings { vendor_keys, ..ClientSettings::default() }.parse_vendor_keys()
        };
        assert!(parse(&[key]).unwrap().is_some());
        for keys in [&[][..], &[""], &[key, "vendor.public.pem"], &[key; 17]] {
            assert_matches!(parse(keys), Err(SdkError::Invalid(_)), "{keys:?}");
        }
    }

    #[test]
    fn incomplete_tls_settings_never_give_plain_text() {
        let nodes = vec![Endpoint { address: "a:1".to_owned(), site: String::new() }];
        let plain = ClientSettings { nodes, ..ClientSettings::default() };
        assert!(plain.tls().unwrap().is_none());
        let file = || Some(PathBuf::from("file"));
        for settings in [
            ClientSettings { certificate: file(), key: file(), ..plain.clone() },
            ClientSettings { ca: file(), certificate: file(), ..plain.clone() },
            ClientSettings { key_pem: Some(Vec::new()), ..plain.clone() },
            ClientSettings { ca: file(), ca_pem: Some(Vec::new()), ..plain.clone() },
            ClientSettings { server_name: Some("a".to_owned()), ..plain },
        ] {
            assert_matches!(settings.tls(), Err(SdkError::Invalid(_)), "{settings:?}");
        }
    }

    #[test]
    fn no_error_or_debug_text_shows_a_key() {
        let key = "-----BEGIN PRIVATE KEY-----\nc2VjcmV0\n-----END PRIVATE KEY-----\n";
        let nodes = vec![Endpoint { address: "a:1".to_owned(), site: String::new() }];
        let plain = ClientSettings { nodes, ..ClientSettings::default() };
        let path = || Some(PathBuf::from(key));
        let bytes = || Some(key.as_bytes().to_vec());
        for settings in [
            ClientSettings { ca: path(), certificate: path(), key: path(), ..plain.clone() },
            ClientSettings { vendor_keys: Some(vec![key.into()]), ..plain.clone() },
            ClientSettings { ca_pem: bytes(), certificate_pem: bytes(), key_pem: bytes(), ..plain },
        ] {
            let error = crate::EmbeddedClient::open(&settings).unwrap_err();
            let text = format!("{settings:?} {error} {error:?}");
            assert!(!text.contains("c2VjcmV0") && !text.contains("45, 45"), "{text}");
        }
    }
}
