//! Certificates that are reloaded when their files change, without a restart.

use std::fmt;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use arc_swap::ArcSwap;
use leasehold_host::{DependencyHealth, on_new_thread};
use leasehold_terms::certificate::CertificateExpiry;
use leasehold_terms::names::NodeId;
use tokio_util::sync::CancellationToken;
use x509_parser::time::ASN1Time;

use crate::certificates::files::{Contents, Files, TlsError};
use crate::certificates::material::{Material, in_utc};

/// The certificate of a holder and the authorities that the holder trusts, as last read from valid
/// files. The settings of the holder's listeners and connectors are made from them.
///
/// After the files have changed, all of these listeners and connectors use the new files, or none
/// does. Otherwise, those that kept the old certificate would stop working when it expires.
///
/// New connections use the current settings. Open connections continue, but a listener checks their
/// clients' certificates again with the new files.
pub struct Credentials {
    files: Files,
    /// If this is set, the certificate must identify the holder as this node.
    node: Option<NodeId>,
    /// Unix time at which the holder's own certificate expires.
    own_until_s: AtomicI64,
    expiries: ArcSwap<Vec<CertificateExpiry>>,
    uses: Mutex<Vec<Use>>,
    last_attempt: Mutex<LastAttempt>,
    /// Whether a thread is reading the files.
    is_reading: AtomicBool,
    health: DependencyHealth,
}

/// A configuration that is made from [`Credentials`], and made again when the files change.
pub struct Current<C> {
    made: Arc<ArcSwap<C>>,
    credentials: Arc<Credentials>,
}

/// How to make one configuration again from changed files.
struct Use {
    /// Names the purpose in logs and metrics.
    label: &'static str,
    renew: Box<Renew>,
}

/// Makes the configuration from new files, and returns a function that puts it to use. So an error
/// in one configuration is found before any other is in use.
type Renew = dyn Fn(&Material) -> Result<Box<dyn FnOnce()>, TlsError> + Send + Sync;

/// How often the files are checked. Kubernetes replaces a mounted secret by swapping a symbolic
/// link, which file notification misses. Reading three small files costs nothing.
const POLL: Duration = Duration::from_secs(5);

/// Time to read three small files.
const READ_DEADLINE: Duration = Duration::from_secs(1);

/// The last attempt to use the files.
struct LastAttempt {
    /// `None` if the files could not be read.
    contents: Option<Contents>,
    /// Whether these contents were rejected. Rejected contents are tried again, because a
    /// certificate may become valid later. Their error is logged only once.
    is_refused: bool,
}

impl Credentials {
    /// # Errors
    /// If the files can't be used now.
    pub fn open(files: impl Into<Files>) -> Result<Arc<Self>, TlsError> {
        Self::of(files.into(), None)
    }

    /// Opens the credentials with which this node identifies itself to other nodes.
    ///
    /// # Errors
    /// If the files can't be used now, or other nodes would reject the certificate.
    pub fn of_node(files: impl Into<Files>, node: NodeId) -> Result<Arc<Self>, TlsError> {
        Self::of(files.into(), Some(node))
    }

    fn of(files: Files, node: Option<NodeId>) -> Result<Arc<Self>, TlsError> {
        let (contents, unusable) = files.read_at_start()?;
        if let Some(error) = unusable {
            tracing::error!("the old revocation lists stay in use: {error}");
        }
        let material = Material::parse(&files, &contents, node)?;
        material.warn_of_authorities();
        files.keep_revoked(&contents);
        Ok(Arc::new(Self {
            own_until_s: AtomicI64::new(own_until_s(&material)),
            expiries: ArcSwap::from_pointee(material.expiries),
            files,
            node,
            uses: Mutex::default(),
            last_attempt: Mutex::new(LastAttempt { contents: Some(contents), is_refused: false }),
            is_reading: AtomicBool::new(false),
            health: DependencyHealth::default(),
        }))
    }

    #[must_use]
    pub fn files(&self) -> &Files {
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
    pub(crate) fn make<C: Send + Sync + 'static>(
        self: &Arc<Self>,
        label: &'static str,
        build: impl Fn(&Material) -> Result<C, TlsError> + Send + Sync + 'static,
    ) -> Result<Current<C>, TlsError> {
        let (contents, _) = self.files.read_at_start()?;
        let material = Material::parse(&self.files, &contents, self.node)?;
        let made = Arc::new(ArcSwap::from_pointee(build(&material)?));
        set_end_metric(label, &material);
        let slot = Arc::clone(&made);
        let renew = move |material: &Material| {
            let (slot, renewed) = (Arc::clone(&slot), Arc::new(build(material)?));
            Ok(Box::new(move || slot.store(renewed)) as Box<dyn FnOnce()>)
        };
        let mut uses = self.uses.lock().unwrap_or_else(PoisonError::into_inner);
        uses.push(Use { label, renew: Box::new(renew) });
        Ok(Current { made, credentials: Arc::clone(self) })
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
                let renewed = self.renew(&contents);
                (Some(contents), renewed)
            }
            Err(error) => (None, Err(error)),
        };
        self.health.record(&renewed);
        // If these contents were tried before, an error has been returned for them already.
        let is_known = tried.contents == contents;
        *tried = LastAttempt { contents, is_refused: renewed.is_err() };
        if renewed.is_err() && is_known {
            return Ok(false);
        }
        let outcome = if renewed.is_ok() { "used" } else { "refused" };
        for Use { label, .. } in &*self.uses.lock().unwrap_or_else(PoisonError::into_inner) {
            let labels = [("use", *label), ("outcome", outcome)];
            metrics::counter!("leasehold_tls_reloads_total", &labels).increment(1);
        }
        renewed.map(|()| true)
    }

    fn renew(&self, contents: &Contents) -> Result<(), TlsError> {
        let material = Material::parse(&self.files, contents, self.node)?;
        let uses = self.uses.lock().unwrap_or_else(PoisonError::into_inner);
        let renewed = uses.iter().map(|it| (it.renew)(&material));
        // Nothing is put to use before all configurations were made.
        let renewed = renewed.collect::<Result<Vec<_>, TlsError>>()?;
        renewed.into_iter().for_each(|take_into_use| take_into_use());
        material.warn_of_authorities();
        uses.iter().for_each(|it| set_end_metric(it.label, &material));
        self.own_until_s.store(own_until_s(&material), Ordering::Relaxed);
        self.expiries.store(Arc::new(material.expiries));
        self.files.keep_revoked(contents);
        Ok(())
    }

    /// Reloads the files whenever they change, until `stop`. A failure is logged once per change.
    pub async fn follow(self: &Arc<Self>, stop: CancellationToken) {
        if let Some(contents) =
            &self.last_attempt.lock().unwrap_or_else(PoisonError::into_inner).contents
        {
            self.files.keep_revoked(contents);
        }
        loop {
            tokio::select! {
                biased;
                () = stop.cancelled() => return,
                () = tokio::time::sleep(POLL) => self.refresh().await,
            }
        }
    }

    /// Puts the current files to use and logs the result. A separate thread reads the files, so a
    /// mount that hangs delays the caller by a second at most. If a thread is reading them already,
    /// this returns at once.
    pub async fn refresh(self: &Arc<Self>) {
        self.refresh_within(READ_DEADLINE).await;
    }

    /// Like [`Credentials::refresh`], and waits for `deadline` at most.
    pub(crate) async fn refresh_within(self: &Arc<Self>, deadline: Duration) {
        if self.is_reading.swap(true, Ordering::Relaxed) {
            return;
        }
        let reader = Arc::clone(self);
        let read = on_new_thread("certificates", move || {
            let reading = reader.health.begin();
            reader.reload_and_log();
            drop(reading);
            reader.is_reading.store(false, Ordering::Relaxed);
        });
        match tokio::time::timeout(deadline, read).await {
            Ok(Ok(())) => {}
            Ok(Err(error)) => {
                self.is_reading.store(false, Ordering::Relaxed);
                tracing::error!(%error, "the old certificates stay in use, because the files can't be read");
            }
            Err(_) => tracing::error!(
                files = ?self.files,
                "the old certificates stay in use, because the disk with the files does not answer"
            ),
        }
    }

    /// Reads the files. This may wait for the disk.
    fn reload_and_log(&self) {
        match self.reload() {
            Ok(true) => tracing::info!(files = ?self.files, "new certificates are in use"),
            Ok(false) => {}
            Err(error) => {
                let cause = std::error::Error::source(&error).map(ToString::to_string);
                tracing::error!(cause, "the old certificates stay in use: {error}");
            }
        }
    }

    /// If the holder's own certificate has expired, returns its file and when it expired.
    #[must_use]
    pub fn expired(&self) -> Option<(PathBuf, String)> {
        let until = ASN1Time::from_timestamp(self.own_until_s.load(Ordering::Relaxed)).ok()?;
        let (certificate, _) = self.files.own.as_ref()?;
        (until < ASN1Time::now()).then(|| (certificate.clone(), in_utc(until)))
    }
}

impl<C> Current<C> {
    /// Returns what was made from the last good contents.
    #[must_use]
    pub fn get(&self) -> Arc<C> {
        self.made.load_full()
    }

    #[must_use]
    pub fn credentials(&self) -> &Arc<Credentials> {
        &self.credentials
    }
}

impl LastAttempt {
    fn is_in_use(&self, contents: &Contents) -> bool {
        !self.is_refused && self.contents.as_ref() == Some(contents)
    }
}

impl fmt::Debug for Credentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Credentials").field("files", &self.files).finish_non_exhaustive()
    }
}

impl<C> fmt::Debug for Current<C> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Current").field("credentials", &self.credentials).finish_non_exhaustive()
    }
}

fn own_until_s(material: &Material) -> i64 {
    material.own.as_ref().map_or(i64::MAX, |own| own.not_after_unix_s)
}

fn set_end_metric(label: &'static str, material: &Material) {
    #[allow(clippy::cast_precision_loss, reason = "seconds of this millennium fit into 2^53")]
    let earliest = |time_s: fn(&CertificateExpiry) -> u64| {
        material.expiries.iter().map(time_s).min().unwrap_or(u64::MAX) as f64
    };
    metrics::gauge!("leasehold_tls_certificate_not_after_seconds", "use" => label)
        .set(earliest(|it| it.ends_s));
    metrics::gauge!("leasehold_tls_certificate_warn_from_seconds", "use" => label)
        .set(earliest(|it| it.warn_from_s));
}
