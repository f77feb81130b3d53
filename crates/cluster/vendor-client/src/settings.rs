//! The section `[cloud]` of a node's configuration file, and its validation. It names the proxy and
//! the CAs with which this node connects to the vendor's servers (License Nodes).

use std::path::{Path, PathBuf};

use serde::Deserialize;

/// The section `[cloud]` of a node's configuration. The URLs of the License Nodes are not in it,
/// because they are the same for the whole cluster and are stored in its replicated state.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct CloudSettings {
    /// `http://HOST:PORT` of a proxy that this node has to use.
    pub(crate) proxy: Option<String>,
    pub(crate) proxy_user: Option<String>,
    /// The file with the password of `proxy_user`.
    pub(crate) proxy_password_file: Option<PathBuf>,
    /// A PEM file of CAs to trust in addition to the system's, such as the CA of a site that
    /// inspects TLS, or the vendor's CA.
    pub(crate) ca_file: Option<PathBuf>,
    /// Trust only the CAs in `ca_file`.
    pub(crate) ca_only: bool,
}

/// Why the settings can't be used.
#[derive(Debug, thiserror::Error)]
pub enum CloudSettingsError {
    #[error(
        "cloud.proxy = \"{proxy}\": expected http://HOST:PORT, such as http://proxy.example:3128"
    )]
    InvalidProxy { proxy: String },
    /// This omits the URL, because it may have a password.
    #[error(
        "cloud.proxy has a user or password: expected http://HOST:PORT. Set cloud.proxy_user and \
         cloud.proxy_password_file instead"
    )]
    CredentialsInProxy,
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
    #[error("{} is not in UTF-8 or UTF-16: save the file as UTF-8", path.display())]
    PasswordEncoding { path: PathBuf },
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
    /// For the first setting that is invalid.
    pub fn validate(&self) -> Result<(), CloudSettingsError> {
        if self.proxy.as_ref().is_some_and(|proxy| proxy.contains('@')) {
            return Err(CloudSettingsError::CredentialsInProxy);
        }
        if let Some(proxy) = &self.proxy
            && !is_valid_proxy_url(proxy)
        {
            return Err(CloudSettingsError::InvalidProxy { proxy: proxy.clone() });
        }
        let has_user = self.proxy_user.is_some();
        let has_password = self.proxy_password_file.is_some();
        if has_user != has_password || (has_user && self.proxy.is_none()) {
            return Err(CloudSettingsError::IncompleteProxyUser);
        }
        if self.ca_only && self.ca_file.is_none() {
            return Err(CloudSettingsError::MissingCaFile);
        }
        Ok(())
    }

    /// Returns the key and the value of each setting that is a text or a path. The value is `None`
    /// if it is not set.
    #[must_use]
    pub fn values(&self) -> [(&'static str, Option<String>); 4] {
        let path = |path: &Option<PathBuf>| path.as_ref().map(|path| path.display().to_string());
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

    /// The user name for proxy authentication, if there is one.
    #[must_use]
    pub fn proxy_user(&self) -> Option<&str> {
        self.proxy_user.as_deref()
    }

    #[must_use]
    pub fn trusts_only_ca_file(&self) -> bool {
        self.ca_only
    }

    /// Resolves relative paths against `directory`.
    pub fn resolve_paths(&mut self, directory: &Path) {
        for file in [&mut self.proxy_password_file, &mut self.ca_file].into_iter().flatten() {
            *file = directory.join(&file);
        }
    }
}

/// Whether `url` has the form `http://HOST:PORT`, without credentials or a path.
fn is_valid_proxy_url(url: &str) -> bool {
    let Some(address) = url.strip_prefix("http://") else { return false };
    let address = address.trim_end_matches('/');
    let port = address.rsplit_once(':').and_then(|(_, port)| port.parse::<u16>().ok());
    port.is_some_and(|port| port > 0) && !address.contains(['@', '/', ' '])
}
