//! Request coalescing and rate limiting for `/metrics`.
//!
//! Rendering the page takes milliseconds of CPU time, so scrapers that poll without a pause would
//! starve Raft. Each render is therefore followed by a pause, and all requests that arrive during
//! the pause share the next page.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::Mutex;
use tokio::time::{Instant, sleep_until};

/// The pause after a render is this many times as long as the render took, so rendering uses a
/// twentieth of one core at most. For example, a render of 5 ms is followed by 95 ms of pause.
const PAUSE_FACTOR: u32 = 19;
/// The limit on the pause, even after a very slow render.
const MAX_PAUSE: Duration = Duration::from_secs(1);

/// Holds the most recently rendered `/metrics` page. Clones share it.
#[derive(Clone, Default)]
pub(super) struct ScrapeCoalescer(Arc<Mutex<Option<RenderedMetrics>>>);

struct RenderedMetrics {
    text: Bytes,
    began: Instant,
    next_render_at: Instant,
}

impl ScrapeCoalescer {
    /// Returns a page whose rendering began after this call, so it is never older than the request.
    /// All requests that wait get the same page.
    pub(super) async fn get_or_render(&self, render: impl Future<Output = String>) -> Bytes {
        let requested_at = Instant::now();
        let mut newest = self.0.lock().await;
        if let Some(page) = &*newest {
            // Another request rendered this page while this one waited for the lock.
            if page.began > requested_at {
                return page.text.clone();
            }
            // The lock is held during the pause, so later requests queue up behind this one.
            sleep_until(page.next_render_at).await;
        }
        let began = Instant::now();
        let text = Bytes::from(render.await);
        let next_render_at = Instant::now() + MAX_PAUSE.min(began.elapsed() * PAUSE_FACTOR);
        newest.insert(RenderedMetrics { text, began, next_render_at }).text.clone()
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use futures::future::join_all;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn requests_that_come_during_a_pause_share_one_new_page() {
        let next_render_at = Instant::now() + MAX_PAUSE;
        let old = RenderedMetrics { text: Bytes::new(), began: Instant::now(), next_render_at };
        let page = ScrapeCoalescer(Arc::new(Mutex::new(Some(old))));
        let renders = Cell::new(0);
        let render = async || format!("page {}", renders.replace(renders.get() + 1));
        assert_eq!(join_all((0..100).map(|_| page.get_or_render(render()))).await, ["page 0"; 100]);
        assert_eq!(Instant::now(), next_render_at);
        assert_eq!(page.get_or_render(render()).await, "page 1");
    }
}
