//! Certificates that are reloaded when their files change, without a restart.

use std::fmt;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use arc_swap::ArcSwap;
use leasehold_host::{DependencyHealth, run_on_new_thread};
use leasehold_types::certificate::CertificateExpiry;
use leasehold_types::names::NodeId;
use tokio_util::sync::CancellationToken;
use x509_parser::time::ASN1Time;

use crate::certificates::files::{CredentialBytes, CredentialPaths, TlsError};
use crate::certificates::material::{TlsMaterial, format_utc};

/// The certificate of a holder and the authorities that the holder trusts, as last read from valid
/// files. The settings of the holder's listeners and connectors are made from them.
///
/// After the files have changed, all of these listeners and connectors use the new files, or none
/// does. Otherwise, those that kept the old certificate would stop working when it expires.
///
/// New connections use the current settings. Open connections continue, but a listener checks their
/// clients' certificates again with the new files.
pub struct Credentials {
    files: CredentialPaths,
    /// If this is set, the certificate must identify the holder as this node.
    node: Option<NodeId>,
    /// Unix time at which the holder's own certificate expires.
    not_after_unix_s: AtomicI64,
    expiries: ArcSwap<Vec<CertificateExpiry>>,
    consumers: Mutex<Vec<ConfigConsumer>>,
    last_attempt: Mutex<ReloadAttempt>,
    /// Whether a thread is reading the files.
    is_reading: AtomicBool,
    health: DependencyHealth,
}

/// A configuration that is made from [`Credentials`], and made again when the files change.
pub struct ReloadableConfig<C> {
    config: Arc<ArcSwap<C>>,
    credentials: Arc<Credentials>,
}

/// How to make one configuration again from changed files.
struct ConfigConsumer {
    /// Names the purpose in logs and metrics.
    label: &'static str,
    rebuild: Box<RebuildConfigFn>,
}

/// Makes the configuration from new files, and returns a function that puts it to use. So an error
/// in one configuration is found before any other is in use.
type RebuildConfigFn = dyn Fn(&TlsMaterial) -> Result<Box<dyn FnOnce()>, TlsError> + Send + Sync;

/// How often the files are checked. Kubernetes replaces a mounted secret by swapping a symbolic
/// link, which file notification misses. Reading three small files costs nothing.
const RELOAD_POLL_INTERVAL: Duration = Duration::from_secs(5);

/// Time to read three small files.
const FILE_READ_TIMEOUT: Duration = Duration::from_secs(1);

/// The last attempt to use the files.
struct ReloadAttempt {
    /// `None` if the files could not be read.
    contents: Option<CredentialBytes>,
    /// Whether these contents were rejected. Rejected contents are tried again, because a
    /// certificate may become valid later. Their error is logged only once.
    is_rejected: bool,
}

impl Credentials {
    /// # Errors
    /// If the files can't be used now.
    pub fn open(files: impl Into<CredentialPaths>) -> Result<Arc<Self>, TlsError> {
        Self::load(files.into(), None)
    }

    /// Opens the credentials with which this node identifies itself to other nodes.
    ///
    /// # Errors
    /// If the files can't be used now, or other nodes would reject the certificate.
    pub fn open_for_node(
        files: impl Into<CredentialPaths>,
        node: NodeId,
    ) -> Result<Arc<Self>, TlsError> {
        Self::load(files.into(), Some(node))
    }

    fn load(files: CredentialPaths, node: Option<NodeId>) -> Result<Arc<Self>, TlsError> {
        let (contents, unusable) = files.read_at_start()?;
        if let Some(error) = unusable {
            tracing::error!(target: crate::SDK_LOG_TARGET, "the old revocation lists stay in use: {error}");
        }
        let material = TlsMaterial::parse(&files, &contents, node)?;
        material.warn_about_cas();
        files.save_revocation_copy(&contents);
        Ok(Arc::new(Self {
            not_after_unix_s: AtomicI64::new(own_not_after_unix_s(&material)),
            expiries: ArcSwap::from_pointee(material.expiries),
            files,
            node,
            consumers: Mutex::default(),
            last_attempt: Mutex::new(ReloadAttempt {
                contents: Some(contents),
                is_rejected: false,
            }),
            is_reading: AtomicBool::new(false),
            health: DependencyHealth::default(),
        }))
    }

    #[must_use]
    pub fn files(&self) -> &CredentialPaths {
        &self.files
    }

    /// Fails while the files hang, can't be read or are rejected.
    #[must_use]
    pub fn health(&self) -> &DependencyHealth {
        &self.health
    }

    /// Returns when the certificates in the holder's chain of trust expire. The chain includes the
    /// holder's own certificate.
    #[must_use]
    pub fn expiries(&self) -> Vec<CertificateExpiry> {
        self.expiries.load().to_vec()
    }

    /// Makes a configuration from the files, now and whenever they change.
    pub(crate) fn register_config<C: Send + Sync + 'static>(
        self: &Arc<Self>,
        label: &'static str,
        build: impl Fn(&TlsMaterial) -> Result<C, TlsError> + Send + Sync + 'static,
    ) -> Result<ReloadableConfig<C>, TlsError> {
        let (contents, _) = self.files.read_at_start()?;
        let material = TlsMaterial::parse(&self.files, &contents, self.node)?;
        let made = Arc::new(ArcSwap::from_pointee(build(&material)?));
        set_expiry_metrics(label, &material);
        let slot = Arc::clone(&made);
        let renew = move |material: &TlsMaterial| {
            let (slot, renewed) = (Arc::clone(&slot), Arc::new(build(material)?));
            Ok(Box::new(move || slot.store(renewed)) as Box<dyn FnOnce()>)
        };
        let mut uses = self.consumers.lock().unwrap_or_else(PoisonError::into_inner);
        uses.push(ConfigConsumer { label, rebuild: Box::new(renew) });
        Ok(ReloadableConfig { config: made, credentials: Arc::clone(self) })
    }

    /// Puts changed files to use. Returns `false` if nothing has changed.
    ///
    /// # Errors
    /// If the changed files can't be used everywhere. The old ones then stay in use. Later calls
    /// try the same files again, but don't return the same error twice.
    pub fn reload(&self) -> Result<bool, TlsError> {
        let mut tried = self.last_attempt.lock().unwrap_or_else(PoisonError::into_inner);
        let (contents, renewed) = match self.files.read() {
            Ok(contents) if tried.is_in_use(&contents) => return Ok(false),
            Ok(contents) => {
                let renewed = self.rebuild_configs(&contents);
                (Some(contents), renewed)
            }
            Err(error) => (None, Err(error)),
        };
        self.health.record(&renewed);
        // If these contents were tried before, an error has been returned for them already.
        let is_known = tried.contents == contents;
        *tried = ReloadAttempt { contents, is_rejected: renewed.is_err() };
        if renewed.is_err() && is_known {
            return Ok(false);
        }
        let outcome = if renewed.is_ok() { "used" } else { "refused" };
        for ConfigConsumer { label, .. } in
            &*self.consumers.lock().unwrap_or_else(PoisonError::into_inner)
        {
            let labels = [("use", *label), ("outcome", outcome)];
            metrics::counter!("leasehold_tls_reloads_total", &labels).increment(1);
        }
        renewed.map(|()| true)
    }

    fn rebuild_configs(&self, contents: &CredentialBytes) -> Result<(), TlsError> {
        let material = TlsMaterial::parse(&self.files, contents, self.node)?;
        let uses = self.consumers.lock().unwrap_or_else(PoisonError::into_inner);
        let renewed = uses.iter().map(|it| (it.rebuild)(&material));
        // Nothing is put to use before all configurations were made.
        let renewed = renewed.collect::<Result<Vec<_>, TlsError>>()?;
        renewed.into_iter().for_each(|take_into_use| take_into_use());
        material.warn_about_cas();
        uses.iter().for_each(|it| set_expiry_metrics(it.label, &material));
        self.not_after_unix_s.store(own_not_after_unix_s(&material), Ordering::Relaxed);
        self.expiries.store(Arc::new(material.expiries));
        self.files.save_revocation_copy(contents);
        Ok(())
    }

    /// Reloads the files whenever they change, until `stop`. A failure is logged once per change.
    pub async fn watch_files(self: &Arc<Self>, stop: CancellationToken) {
        if let Some(contents) =
            &self.last_attempt.lock().unwrap_or_else(PoisonError::into_inner).contents
        {
            self.files.save_revocation_copy(contents);
        }
        loop {
            tokio::select! {
                biased;
                () = stop.cancelled() => return,
                () = tokio::time::sleep(RELOAD_POLL_INTERVAL) => self.refresh().await,
            }
        }
    }

    /// Puts the current files to use and logs the result. A separate thread reads the files, so a
    /// mount that hangs delays the caller by a second at most. If a thread is reading them already,
    /// this returns at once.
    pub async fn refresh(self: &Arc<Self>) {
        self.refresh_with_timeout(FILE_READ_TIMEOUT).await;
    }

    /// Like [`Credentials::refresh`], and waits for `deadline` at most.
    pub(crate) async fn refresh_with_timeout(self: &Arc<Self>, deadline: Duration) {
        if self.is_reading.swap(true, Ordering::Relaxed) {
            return;
        }
        let reader = Arc::clone(self);
        let read = run_on_new_thread("certificates", move || {
            let reading = reader.health.start_operation();
            reader.reload_and_log();
            drop(reading);
            reader.is_reading.store(false, Ordering::Relaxed);
        });
        match tokio::time::timeout(deadline, read).await {
            Ok(Ok(())) => {}
            Ok(Err(error)) => {
                self.is_reading.store(false, Ordering::Relaxed);
                tracing::error!(target: crate::SDK_LOG_TARGET, %error, "the old certificates stay in use, because the files can't be read");
            }
            Err(_) => tracing::error!(
                target: crate::SDK_LOG_TARGET,
                files = ?self.files,
                "the old certificates stay in use, because the disk with the files does not answer"
            ),
        }
    }

    /// Reads the files. This may wait for the disk.
    fn reload_and_log(&self) {
        match self.reload() {
            Ok(true) => {
                tracing::info!(target: crate::SDK_LOG_TARGET, files = ?self.files, "new certificates are in use")
            }
            Ok(false) => {}
            Err(error) => {
                let cause = std::error::Error::source(&error).map(ToString::to_string);
                tracing::error!(target: crate::SDK_LOG_TARGET, cause, "the old certificates stay in use: {error}");
            }
        }
    }

    /// If the holder's own certificate has expired, returns its file and when it expired.
    #[must_use]
    pub fn expired_certificate(&self) -> Option<(PathBuf, String)> {
        let until = ASN1Time::from_timestamp(self.not_after_unix_s.load(Ordering::Relaxed)).ok()?;
        let (certificate, _) = self.files.certificate_and_key.as_ref()?;
        (until < ASN1Time::now()).then(|| (certificate.clone(), format_utc(until)))
    }
}

impl<C> ReloadableConfig<C> {
    /// Returns what was made from the last good contents.
    #[must_use]
    pub fn get(&self) -> Arc<C> {
        self.config.load_full()
    }

    #[must_use]
    pub fn credentials(&self) -> &Arc<Credentials> {
        &self.credentials
    }
}

impl ReloadAttempt {
    fn is_in_use(&self, contents: &CredentialBytes) -> bool {
        !self.is_rejected && self.contents.as_ref() == Some(contents)
    }
}

impl fmt::Debug for Credentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Credentials").field("files", &self.files).finish_non_exhaustive()
    }
}

impl<C> fmt::Debug for ReloadableConfig<C> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Current").field("credentials", &self.credentials).finish_non_exhaustive()
    }
}

fn own_not_after_unix_s(material: &TlsMaterial) -> i64 {
    material.own.as_ref().map_or(i64::MAX, |own| own.not_after_unix_s)
}

fn set_expiry_metrics(label: &'static str, material: &TlsMaterial) {
    #[allow(clippy::cast_precision_loss, reason = "seconds of this millennium fit into 2^53")]
    let earliest = |time_s: fn(&CertificateExpiry) -> u64| {
        material.expiries.iter().map(time_s).min().unwrap_or(u64::MAX) as f64
    };
    metrics::gauge!("leasehold_tls_certificate_not_after_seconds", "use" => label)
        .set(earliest(|it| it.ends_s));
    metrics::gauge!("leasehold_tls_certificate_warn_from_seconds", "use" => label)
        .set(earliest(|it| it.warn_from_s));
}
