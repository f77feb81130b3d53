//! Request coalescing for `/metrics`. A page takes milliseconds of processor time, so scrapers that
//! ask without a pause would take the processors away from the Raft log.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::Mutex;
use tokio::time::{Instant, sleep_until};

/// The pause after a page is this many times as long as the page took. So pages take a twentieth
/// of one processor at most.
const PAUSE_FACTOR: u32 = 19;
/// A scrape never waits for longer, even if one page was very slow.
const MAX_PAUSE: Duration = Duration::from_secs(1);

/// The newest page. Clones share it.
#[derive(Clone, Default)]
pub(super) struct ScrapeCoalescer(Arc<Mutex<Option<RenderedMetrics>>>);

struct RenderedMetrics {
    text: Bytes,
    began: Instant,
    next_render_at: Instant,
}

impl ScrapeCoalescer {
    /// Returns a page that was begun after this call, so it is never older than the request. All
    /// requests that wait get the same one.
    pub(super) async fn get_or_render(&self, render: impl FnOnce() -> String) -> Bytes {
        let asked = Instant::now();
        let mut newest = self.0.lock().await;
        if let Some(page) = &*newest {
            if page.began > asked {
                return page.text.clone();
            }
            sleep_until(page.next_render_at).await;
        }
        let began = Instant::now();
        let text = Bytes::from(render());
        let next_at = Instant::now() + MAX_PAUSE.min(began.elapsed() * PAUSE_FACTOR);
        newest.insert(RenderedMetrics { text, began, next_render_at: next_at }).text.clone()
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use futures::future::join_all;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn requests_that_come_during_a_pause_share_one_new_page() {
        let next_at = Instant::now() + MAX_PAUSE;
        let old =
            RenderedMetrics { text: Bytes::new(), began: Instant::now(), next_render_at: next_at };
        let (page, renders) = (ScrapeCoalescer(Arc::new(Mutex::new(Some(old)))), Cell::new(0));
        let render = || format!("page {}", renders.replace(renders.get() + 1));
        assert_eq!(join_all((0..100).map(|_| page.get_or_render(render))).await, ["page 0"; 100]);
        assert_eq!(Instant::now(), next_at);
        assert_eq!(page.get_or_render(render).await, "page 1");
    }
}
