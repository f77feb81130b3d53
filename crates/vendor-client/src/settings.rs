//! A node's settings for the connection to the vendor.

use std::path::{Path, PathBuf};

use serde::Deserialize;

/// The section `[cloud]` of a node's configuration. The URLs of the License Nodes are not in it,
/// because they are the same for the whole cluster and are kept in the ledger.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct CloudSettings {
    /// `http://HOST:PORT` of a proxy that this node has to use.
    pub(crate) proxy: Option<String>,
    pub(crate) proxy_user: Option<String>,
    /// The file with the password of `proxy_user`.
    pub(crate) proxy_password_file: Option<PathBuf>,
    /// A file of certificate authorities to trust in addition to those of the machine. An
    /// example is the authority of a site that inspects TLS, or the vendor's authority.
    pub(crate) ca_file: Option<PathBuf>,
    /// Trust only the authorities in `ca_file`.
    pub(crate) ca_only: bool,
}

/// Why the settings can't be used.
#[derive(Debug, thiserror::Error)]
pub enum CloudSettingsError {
    #[error(
        "cloud.proxy = \"{proxy}\": expected http://HOST:PORT, such as http://proxy.example:3128"
    )]
    InvalidProxy { proxy: String },
    #[error("cloud.proxy_user and cloud.proxy_password_file need each other, and cloud.proxy")]
    IncompleteProxyUser,
    #[error("cloud.ca_only needs the authorities to trust: name their file in cloud.ca_file")]
    MissingCaFile,
    #[error("{} can't be read", path.display())]
    Unreadable { path: PathBuf, source: std::io::Error },
    #[error("the proxy has refused the user and password in {}: correct them", path.display())]
    RejectedPassword { path: PathBuf },
    #[error("cloud.proxy_user or the password in {} can't be sent to a proxy", path.display())]
    InvalidPassword { path: PathBuf },
    #[error(transparent)]
    InvalidCaFile(#[from] leasehold_transport::TlsError),
    #[error("the HTTP client can't be made from the settings in [cloud]")]
    HttpClient(#[from] reqwest::Error),
}

impl CloudSettings {
    /// Checks the settings, but does not read the files that they name, because these may be
    /// created or renewed later.
    ///
    /// # Errors
    /// The first key that can't be used.
    pub fn validate(&self) -> Result<(), CloudSettingsError> {
        let is_proxy = |proxy: &str| {
            let host = proxy.strip_prefix("http://").map(|rest| rest.trim_end_matches('/'));
            host.is_some_and(|host| {
                let port = host.rsplit_once(':').and_then(|(_, port)| port.parse::<u16>().ok());
                port.is_some_and(|port| port > 0) && !host.contains(['@', '/', ' '])
            })
        };
        if let Some(proxy) = self.proxy.as_ref().filter(|proxy| !is_proxy(proxy)) {
            return Err(CloudSettingsError::InvalidProxy { proxy: proxy.clone() });
        }
        let has_user = self.proxy_user.is_some();
        if has_user != self.proxy_password_file.is_some() || (has_user && self.proxy.is_none()) {
            return Err(CloudSettingsError::IncompleteProxyUser);
        }
        if self.ca_only && self.ca_file.is_none() {
            return Err(CloudSettingsError::MissingCaFile);
        }
        Ok(())
    }

    /// The settings that are text or paths, by their keys. `None`: not set.
    #[must_use]
    pub fn values(&self) -> [(&'static str, Option<String>); 4] {
        let path = |path: &Option<PathBuf>| path.as_ref().map(|it| it.display().to_string());
        [
            ("proxy", self.proxy.clone()),
            ("proxy_user", self.proxy_user.clone()),
            ("proxy_password_file", path(&self.proxy_password_file)),
            ("ca_file", path(&self.ca_file)),
        ]
    }

    /// `HOST:PORT` of the proxy, if this node has to use one.
    #[must_use]
    pub fn proxy_address(&self) -> Option<&str> {
        Some(self.proxy.as_ref()?.trim_start_matches("http://").trim_end_matches('/'))
    }

    /// The user that this node names to the proxy, if there is one.
    #[must_use]
    pub fn proxy_user(&self) -> Option<&str> {
        self.proxy_user.as_deref()
    }

    #[must_use]
    pub fn trusts_only_ca_file(&self) -> bool {
        self.ca_only
    }

    /// Makes relative paths start at `directory`.
    pub fn resolve_paths(&mut self, directory: &Path) {
        for file in [&mut self.proxy_password_file, &mut self.ca_file].into_iter().flatten() {
            *file = directory.join(&file);
        }
    }
}
