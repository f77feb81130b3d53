//! Watches the engine's own certificate: finds a renewed one, and warns before it expires.

use std::sync::Arc;

use leasehold_transport::Credentials;

use crate::PemSource;

pub(crate) struct CertificateWatch {
    credentials: Arc<Credentials>,
    is_from_file: bool,
    next_check_ms: u64,
    /// The last warning, and when it was logged.
    logged: Option<(String, u64)>,
}

/// As at the nodes.
const CHECK_INTERVAL_MS: u64 = 5_000;
const WARNING_INTERVAL_MS: u64 = 86_400_000;

impl CertificateWatch {
    pub(crate) fn new(credentials: &Arc<Credentials>, certificate: &PemSource) -> Self {
        let is_from_file = matches!(certificate, PemSource::File(_));
        Self { credentials: Arc::clone(credentials), is_from_file, next_check_ms: 0, logged: None }
    }

    /// If a check is due, starts it, and returns how often earlier ones have found new files.
    pub(crate) fn poll(&mut self, now_ms: u64) -> Option<u64> {
        if now_ms < self.next_check_ms {
            return None;
        }
        let is_first_check = self.next_check_ms == 0;
        self.next_check_ms = now_ms + CHECK_INTERVAL_MS;
        if let Some(warning) = self.credentials.expiry_warning()
            && self.logged.as_ref().is_none_or(|(logged, at_ms)| {
                *logged != warning || at_ms + WARNING_INTERVAL_MS <= now_ms
            })
        {
            tracing::warn!("this engine gets no licenses without a valid certificate: {warning}");
            self.logged = Some((warning, now_ms));
        }
        if self.is_from_file && !is_first_check {
            let credentials = Arc::clone(&self.credentials);
            tokio::spawn(async move { credentials.refresh().await });
        }
        Some(self.credentials.reload_count())
    }
}
