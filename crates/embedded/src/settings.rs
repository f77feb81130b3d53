//! The client's settings as flat, mostly optional fields, which the C and Python wrappers fill in.
//! `EmbeddedClient::open` validates them and converts them to a [`ClientConfig`].

use std::path::PathBuf;

use leasehold_client::{ClientConfig, Deadlines, Endpoint, Security, TlsFiles};

use crate::SdkError;

/// See [`ClientConfig`] for the meaning of the fields.
#[derive(Clone, Debug)]
pub struct ClientSettings {
    pub nodes: Vec<Endpoint>,
    pub learns_nodes: bool,
    pub site: String,
    /// The CA certificate file. Without it, connections are not encrypted.
    pub ca: Option<PathBuf>,
    pub certificate: Option<PathBuf>,
    pub key: Option<PathBuf>,
    pub server_name: Option<String>,
    pub deadlines: Deadlines,
    /// The day on which the engine was built, `YYYY-MM-DD`.
    pub build_date: Option<String>,
}

impl Default for ClientSettings {
    fn default() -> Self {
        Self {
            nodes: Vec::new(),
            learns_nodes: true,
            site: String::new(),
            ca: None,
            certificate: None,
            key: None,
            server_name: None,
            deadlines: Deadlines::default(),
            build_date: None,
        }
    }
}

impl ClientSettings {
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
            security: self.security()?,
            deadlines: self.deadlines,
        })
    }

    /// Incomplete TLS settings are an error, so that they never fall back to plain text.
    fn security(&self) -> Result<Security, SdkError> {
        if self.certificate.is_some() != self.key.is_some() {
            return Err(invalid_settings_error(
                "give both the engine's certificate and its key, or neither",
            ));
        }
        let identity = self.certificate.clone().zip(self.key.clone());
        let server_name = self.server_name.clone();
        match self.ca.clone() {
            Some(ca) => Ok(Security::Tls(TlsFiles { ca, identity, server_name })),
            None if identity.is_none() && server_name.is_none() => Ok(Security::Plain),
            None => Err(invalid_settings_error(
                "TLS needs the file of the authority that signed the nodes' certificates (ca)",
            )),
        }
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
    use super::*;

    #[test]
    fn incomplete_tls_settings_never_give_plain_text() {
        let nodes = vec![Endpoint { address: "a:1".to_owned(), site: String::new() }];
        let plain = ClientSettings { nodes, ..ClientSettings::default() };
        assert!(matches!(plain.config().unwrap().security, Security::Plain));
        let file = || Some(PathBuf::from("file"));
        for settings in [
            ClientSettings { certificate: file(), key: file(), ..plain.clone() },
            ClientSettings { ca: file(), certificate: file(), ..plain.clone() },
            ClientSettings { server_name: Some("a".to_owned()), ..plain },
        ] {
            assert!(matches!(settings.config(), Err(SdkError::Invalid(_))), "{settings:?}");
        }
    }
}
