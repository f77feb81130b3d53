//! Hot reloading of TLS certificates: changed files take effect without a restart.
//!
//! Each listener and connector registers a function that builds its rustls configuration from the
//! files. A reload has two phases: it builds all configurations first, and swaps them in only if
//! all were built. Servers poll the files every 5 s, and connectors check them for each connection.

use std::fmt;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use arc_swap::ArcSwap;
use leasehold_host::{DependencyHealth, run_on_new_thread};
use leasehold_types::certificate::CertificateExpiry;
use leasehold_types::names::NodeId;
use tokio_util::sync::CancellationToken;
use x509_parser::time::ASN1Time;

use super::expiry::unix_now_s;
use crate::certificates::files::{CredentialBytes, CredentialPaths, CredentialReader, TlsError};
use crate::certificates::issuer::{Callers, CertificateIssuer};
use crate::certificates::material::{TlsMaterial, format_utc};
use crate::certificates::source::PemSource;

/// This process's certificate and the CAs that it trusts, as last read from valid files. The
/// settings of its listeners and connectors are built from them.
///
/// After the files have changed, all of these listeners and connectors use the new files, or none
/// does. After a partial reload, some of them would still fail when the old certificate expires.
///
/// New connections use the current settings. Existing connections stay open, but the other side's
/// certificate is verified again, against the new files.
pub struct Credentials {
    reader: CredentialReader,
    /// If this is set, the certificate must be that of this node.
    node: Option<NodeId>,
    /// Unix time at which this process's own certificate expires.
    not_after_unix_s: AtomicI64,
    /// How often changed files were taken into use.
    reload_count: AtomicU64,
    expiries: ArcSwap<Vec<CertificateExpiry>>,
    /// The configurations to rebuild at a reload.
    consumers: Mutex<Vec<ConfigConsumer>>,
    last_attempt: Mutex<ReloadAttempt>,
    /// Whether a thread is reading the files.
    is_reading: AtomicBool,
    health: DependencyHealth,
}

/// A configuration that is built from [`Credentials`], and rebuilt when the files change.
pub struct ReloadableConfig<C> {
    config: Arc<ArcSwap<C>>,
    credentials: Arc<Credentials>,
}

/// How to rebuild one configuration from changed files.
struct ConfigConsumer {
    /// Names the purpose in logs and metrics.
    label: &'static str,
    rebuild: Box<RebuildConfigFn>,
}

/// Builds the configuration from new files, and returns a function that swaps it in. So an error in
/// one configuration is found before any other is in use.
type RebuildConfigFn = dyn Fn(&TlsMaterial) -> Result<Box<dyn FnOnce()>, TlsError> + Send + Sync;

/// How often the files are checked. Kubernetes replaces a mounted secret by swapping a symbolic
/// link, which file notification misses. Reading three small files costs nothing.
const RELOAD_POLL_INTERVAL: Duration = Duration::from_secs(5);

/// Time to read three small files.
const FILE_READ_TIMEOUT: Duration = Duration::from_secs(1);

/// The last attempt to load the files.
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
        Self::load(CredentialReader::from_paths(files.into()), None)
    }

    /// Like [`Credentials::open`], but each part may be given as bytes. `identity` is the
    /// certificate and its key, in this order.
    ///
    /// # Errors
    /// If the files or bytes can't be used now.
    pub fn from_sources(
        ca: PemSource,
        identity: Option<(PemSource, PemSource)>,
    ) -> Result<Arc<Self>, TlsError> {
        Self::load(CredentialReader::from_sources(ca, identity), None)
    }

    /// Opens the credentials with which this node identifies itself to other nodes.
    ///
    /// # Errors
    /// If the files can't be used now, or other nodes would reject the certificate.
    pub fn open_for_node(
        files: impl Into<CredentialPaths>,
        node: NodeId,
    ) -> Result<Arc<Self>, TlsError> {
        Self::load(CredentialReader::from_paths(files.into()), Some(node))
    }

    /// Opens credentials that `issuer` makes. Of `files`, only the revocation lists are read, and
    /// the other paths stand in messages.
    ///
    /// # Errors
    /// If the issuer fails, or the revocation lists can't be used now.
    pub fn from_issuer(
        issuer: Arc<dyn CertificateIssuer>,
        callers: Callers,
        files: CredentialPaths,
    ) -> Result<Arc<Self>, TlsError> {
        let mut reader = CredentialReader::from_paths(files);
        reader.issuer = Some((issuer, callers));
        Self::load(reader, None)
    }

    fn load(reader: CredentialReader, node: Option<NodeId>) -> Result<Arc<Self>, TlsError> {
        let (contents, revocation_error) = reader.read_at_start()?;
        if let Some(error) = revocation_error {
            tracing::error!(target: crate::SDK_LOG_TARGET, "the old revocation lists stay in use: {error}");
        }
        let material = TlsMaterial::parse(&reader.paths, &contents, node)?;
        material.warn_about_cas();
        reader.save_revocation_copy(&contents);
        Ok(Arc::new(Self {
            not_after_unix_s: AtomicI64::new(own_not_after_unix_s(&material)),
            reload_count: AtomicU64::new(0),
            expiries: ArcSwap::from_pointee(material.expiries),
            reader,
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
        &self.reader.paths
    }

    /// Whose certificates these credentials accept. `None`: those of every CA in their file.
    #[must_use]
    pub fn callers(&self) -> Option<Callers> {
        self.reader.issuer.as_ref().map(|(_, callers)| *callers)
    }

    /// The health of the files. It is bad while a read hangs or fails, or the files are rejected.
    #[must_use]
    pub fn health(&self) -> &DependencyHealth {
        &self.health
    }

    /// Returns when the certificates in this process's chain of trust expire, including its own.
    #[must_use]
    pub fn expiries(&self) -> Vec<CertificateExpiry> {
        self.expiries.load().to_vec()
    }

    /// Builds a configuration from the files, now and whenever they change.
    pub(crate) fn register_config<C: Send + Sync + 'static>(
        self: &Arc<Self>,
        label: &'static str,
        build: impl Fn(&TlsMaterial) -> Result<C, TlsError> + Send + Sync + 'static,
    ) -> Result<ReloadableConfig<C>, TlsError> {
        let (contents, _revocation_error) = self.reader.read_at_start()?;
        let material = TlsMaterial::parse(&self.reader.paths, &contents, self.node)?;
        let config = Arc::new(ArcSwap::from_pointee(build(&material)?));
        set_expiry_metrics(label, &material);
        let slot = Arc::clone(&config);
        let rebuild = move |material: &TlsMaterial| {
            let slot = Arc::clone(&slot);
            let new_config = Arc::new(build(material)?);
            Ok(Box::new(move || slot.store(new_config)) as Box<dyn FnOnce()>)
        };
        let mut consumers = self.consumers.lock().unwrap_or_else(PoisonError::into_inner);
        consumers.push(ConfigConsumer { label, rebuild: Box::new(rebuild) });
        Ok(ReloadableConfig { config, credentials: Arc::clone(self) })
    }

    /// Reads the files, and applies them if they have changed. Returns whether it has applied them.
    ///
    /// # Errors
    /// If the changed files can't be used everywhere. The old ones then stay in use. Later calls
    /// try the same files again, but don't return the same error twice.
    pub fn reload(&self) -> Result<bool, TlsError> {
        let mut last_attempt = self.last_attempt.lock().unwrap_or_else(PoisonError::into_inner);
        let (contents, result) = match self.reader.read() {
            Ok(contents) if last_attempt.is_in_use(&contents) => return Ok(false),
            Ok(contents) => {
                let result = self.rebuild_configs(&contents);
                (Some(contents), result)
            }
            Err(error) => (None, Err(error)),
        };
        self.health.record(&result);
        // If these contents were tried before, an error has been returned for them already.
        let is_retry = last_attempt.contents == contents;
        *last_attempt = ReloadAttempt { contents, is_rejected: result.is_err() };
        if result.is_err() && is_retry {
            return Ok(false);
        }
        let outcome = if result.is_ok() { "used" } else { "refused" };
        for ConfigConsumer { label, .. } in
            &*self.consumers.lock().unwrap_or_else(PoisonError::into_inner)
        {
            let labels = [("use", *label), ("outcome", outcome)];
            metrics::counter!("leasehold_tls_reloads_total", &labels).increment(1);
        }
        result.map(|()| true)
    }

    /// Rebuilds all configurations from `contents`, and swaps in either all of them or none.
    fn rebuild_configs(&self, contents: &CredentialBytes) -> Result<(), TlsError> {
        let material = TlsMaterial::parse(&self.reader.paths, contents, self.node)?;
        let consumers = self.consumers.lock().unwrap_or_else(PoisonError::into_inner);
        // Build all configurations before any of them is swapped in.
        let swaps = consumers
            .iter()
            .map(|consumer| (consumer.rebuild)(&material))
            .collect::<Result<Vec<_>, TlsError>>()?;
        for swap_in in swaps {
            swap_in();
        }
        material.warn_about_cas();
        for consumer in consumers.iter() {
            set_expiry_metrics(consumer.label, &material);
        }
        self.not_after_unix_s.store(own_not_after_unix_s(&material), Ordering::Relaxed);
        self.expiries.store(Arc::new(material.expiries));
        self.reload_count.fetch_add(1, Ordering::Release);
        self.reader.save_revocation_copy(contents);
        Ok(())
    }

    /// Reloads the files whenever they change, until `stop`. A failure is logged once per change.
    pub async fn watch_files(self: &Arc<Self>, stop: CancellationToken) {
        // A node keeps a fallback copy of its revocation lists. `load` can't save it if the folder
        // does not exist yet, as on a new node. So try again here.
        if let Some(contents) =
            &self.last_attempt.lock().unwrap_or_else(PoisonError::into_inner).contents
        {
            self.reader.save_revocation_copy(contents);
        }
        loop {
            tokio::select! {
                biased;
                () = stop.cancelled() => return,
                () = tokio::time::sleep(RELOAD_POLL_INTERVAL) => self.refresh().await,
            }
        }
    }

    /// Reloads the files and logs the result. A separate thread reads the files, so a
    /// mount that hangs delays the caller by a second at most. If a thread is reading them already,
    /// this returns at once.
    pub async fn refresh(self: &Arc<Self>) {
        self.refresh_with_timeout(FILE_READ_TIMEOUT).await;
    }

    /// Like [`Credentials::refresh`], but waits for at most `timeout`.
    pub(crate) async fn refresh_with_timeout(self: &Arc<Self>, timeout: Duration) {
        if self.is_reading.swap(true, Ordering::Relaxed) {
            return;
        }
        let credentials = Arc::clone(self);
        let read = run_on_new_thread("certificates", move || {
            let operation = credentials.health.start_operation();
            credentials.reload_and_log();
            drop(operation);
            credentials.is_reading.store(false, Ordering::Relaxed);
        });
        match tokio::time::timeout(timeout, read).await {
            Ok(Ok(())) => {}
            Ok(Err(error)) => {
                // No thread was started, so nothing else clears the flag.
                self.is_reading.store(false, Ordering::Relaxed);
                tracing::error!(target: crate::SDK_LOG_TARGET, %error, "the old certificates stay in use, because the files can't be read");
            }
            Err(_) => tracing::error!(
                target: crate::SDK_LOG_TARGET,
                files = ?self.reader.paths,
                "the old certificates stay in use, because the disk with the files does not answer"
            ),
        }
    }

    /// Reloads the files and logs the result. This may block on the disk.
    fn reload_and_log(&self) {
        match self.reload() {
            Ok(true) if self.callers().is_some() => {
                let until = ASN1Time::from_timestamp(self.not_after_unix_s.load(Ordering::Relaxed));
                let callers = self.callers().map(tracing::field::debug);
                let until = until.ok().map(format_utc);
                tracing::info!(target: crate::SDK_LOG_TARGET, callers, until, "this node has renewed its certificate");
            }
            Ok(true) => {
                tracing::info!(target: crate::SDK_LOG_TARGET, files = ?self.reader.paths, "new certificates are in use")
            }
            Ok(false) => {}
            Err(error) => {
                let cause = std::error::Error::source(&error).map(ToString::to_string);
                tracing::error!(target: crate::SDK_LOG_TARGET, cause, "the old certificates stay in use: {error}");
            }
        }
    }

    /// Rises whenever changed files are taken into use.
    #[must_use]
    pub fn reload_count(&self) -> u64 {
        self.reload_count.load(Ordering::Acquire)
    }

    /// What to tell the holder, if its own certificate is close to its end or past it.
    #[must_use]
    pub fn expiry_warning(&self) -> Option<String> {
        let (file, _) = self.reader.paths.certificate_and_key.as_ref()?;
        let now_s = unix_now_s();
        let expiry = CertificateExpiry::most_urgent(self.expiries(), now_s)?;
        let end = format_utc(ASN1Time::from_timestamp(expiry.ends_s.try_into().ok()?).ok()?);
        let verb = if expiry.ends_s < now_s { "has expired" } else { "expires" };
        expiry
            .is_warning_due(now_s)
            .then(|| format!("{}, or what issued it, {verb} on {end}: renew it", file.display()))
    }

    /// If this process's own certificate has expired, returns its file and when it expired.
    #[must_use]
    pub fn expired_certificate(&self) -> Option<(PathBuf, String)> {
        let not_after =
            ASN1Time::from_timestamp(self.not_after_unix_s.load(Ordering::Relaxed)).ok()?;
        let (certificate, _) = self.reader.paths.certificate_and_key.as_ref()?;
        (not_after < ASN1Time::now()).then(|| (certificate.clone(), format_utc(not_after)))
    }
}

impl<C> ReloadableConfig<C> {
    /// Returns the configuration that was built from the last valid files.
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
        f.debug_struct("Credentials").field("files", &self.reader.paths).finish_non_exhaustive()
    }
}

impl<C> fmt::Debug for ReloadableConfig<C> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ReloadableConfig")
            .field("credentials", &self.credentials)
            .finish_non_exhaustive()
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
        .set(earliest(|expiry| expiry.ends_s));
    metrics::gauge!("leasehold_tls_certificate_warn_from_seconds", "use" => label)
        .set(earliest(|expiry| expiry.warn_from_s));
}
