//! A deadline for a request that may become a transfer. A small request gets its time once, for
//! resolving, connecting and the answer together. A large one gets it anew while it makes progress.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use tokio::time::error::Elapsed;
use tokio::time::timeout;

/// Counts the bytes that a request has moved. Clones share the count.
#[derive(Clone, Debug, Default)]
pub struct Progress(Arc<AtomicUsize>);

impl Progress {
    /// Less than this within one period is no progress.
    pub const STEP_BYTES: usize = 64 << 10;

    pub fn record(&self, bytes: usize) {
        self.0.fetch_add(bytes, Ordering::Relaxed);
    }

    /// Waits for `request`.
    ///
    /// # Errors
    /// If a whole `period` passes without progress.
    pub async fn limit<F: Future>(
        &self,
        period: Duration,
        request: F,
    ) -> Result<F::Output, Elapsed> {
        let mut request = pin!(request);
        loop {
            let before = self.bytes();
            let result = timeout(period, &mut request).await;
            if result.is_ok() || self.bytes().wrapping_sub(before) < Self::STEP_BYTES {
                return result;
            }
        }
    }

    fn bytes(&self) -> usize {
        self.0.load(Ordering::Relaxed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_a_transfer_that_makes_progress_outlasts_its_period() {
        for (bytes_per_second, is_finished) in [(0, false), (100, false), (40_000, true)] {
            let progress = Progress::default();
            let transfer = async {
                for _ in 0..20 {
                    progress.record(bytes_per_second);
                    tokio::time::sleep(Duration::from_secs(1)).await;
                }
            };
            let result = progress.limit(Duration::from_millis(2_500), transfer).await;
            assert_eq!(result.is_ok(), is_finished, "{bytes_per_second}");
        }
    }
}
