//! Live updates by server-sent events. The node renders an open page again about once a second and
//! streams the HTML. The script `assets/live.js` patches what has changed.
//!
//! Semaphores limit the number of streams per signed-in browser (session) and per node, and the
//! number of concurrent renders. A tab that gets no stream, or whose stream a proxy holds back,
//! polls the same endpoint instead.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use askama::Template;
use axum::extract::State;
use axum::http::StatusCode;
use axum::http::request::Parts;
use axum::response::sse::{Event, KeepAlive, Sse};
use axum::response::{Html, IntoResponse};
use futures::stream::{self, StreamExt};
use leasehold_pages::{LiveFragment, PageQuery};
use tokio::sync::{Mutex, Semaphore};
use tokio::time::{Instant, sleep};

use crate::overview::ClusterOverview;
use crate::pages::{self, PageContext};
use crate::server::{DashboardServer, HandlerResult, SignedInUser, parse_query};

/// Nodes report their statistics to the leader once a second, so nothing changes faster.
const REFRESH_INTERVAL: Duration = Duration::from_secs(1);
/// After a render, a stream pauses this many times as long as the render took, up to
/// `MAX_REFRESH_INTERVAL`. So expensive pages refresh less often, such as those that read a long
/// usage history or query all nodes.
const SLOW_PAGE_BACKOFF_FACTOR: u32 = 10;
const MAX_REFRESH_INTERVAL: Duration = Duration::from_secs(10);
/// The interval of keepalives between two updates. They tell the browser that the node is up.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(2);
/// How many pages all streams may render at the same time. This leaves capacity for the command
/// line, which uses the same services.
const MAX_CONCURRENT_RENDERS: usize = 4;
/// A stream ends after this time, and the browser opens the next one. So no connection exceeds the
/// listener's maximum age.
const STREAM_LIFETIME: Duration = Duration::from_secs(300);
/// How long the browser waits before it opens the next stream.
const RECONNECT_DELAY: Duration = Duration::from_millis(500);
/// The limit for the streams of all sessions. Further tabs poll every two seconds.
const MAX_STREAMS_PER_NODE: usize = 64;

/// The state that all streams of a node share.
pub(crate) struct PageStreams {
    stream_permits: Arc<Semaphore>,
    render_permits: Semaphore,
    /// The snapshot of the cluster's state that pages are rendered from. All streams share it, so
    /// the leader is asked only once a second. Sharing is safe because every role may read it.
    cached_overview: Mutex<Option<Arc<ClusterOverview>>>,
}

impl Default for PageStreams {
    fn default() -> Self {
        Self {
            stream_permits: Arc::new(Semaphore::new(MAX_STREAMS_PER_NODE)),
            render_permits: Semaphore::new(MAX_CONCURRENT_RENDERS),
            cached_overview: Mutex::default(),
        }
    }
}

/// Handles `GET /live`: streams the page whose URL is in the query field `page`. If the field
/// `once` is set, the browser is polling, and gets a single render. With the field `ping`, it asks
/// only whether the node is up, while it waits for a slow render.
pub(crate) async fn stream_page(
    State(server): State<Arc<DashboardServer>>,
    head: Parts,
) -> HandlerResult {
    let user = server.authenticate(&head)?;
    let query = parse_query(&head)?;
    let page = PageQuery::from_url(query.text("page"));
    if !query.text("ping").is_empty() {
        return Ok(poll_response(query.number("ping"), "").into_response());
    }
    if !query.text("once").is_empty() {
        let rendered = render(&server, &user, page).await;
        return Ok(rendered
            .map(|(html, _)| poll_response(query.number("once"), &html))
            .ok_or(StatusCode::SERVICE_UNAVAILABLE)
            .into_response());
    }
    let semaphores = [&user.session.stream_permits, &server.streams.stream_permits];
    let [Ok(session_permit), Ok(node_permit)] =
        semaphores.map(|semaphore| Arc::clone(semaphore).try_acquire_owned())
    else {
        // Status 204 tells the browser's `EventSource` not to reconnect. The tab polls instead.
        return Ok(StatusCode::NO_CONTENT.into_response());
    };
    let started_at = Instant::now();
    let shutdown = server.backend.shutdown.clone();
    // The permits are part of the stream's state, so they are released when it is dropped.
    let state = (server, user, page, [session_permit, node_permit]);
    let updates = stream::unfold((state, REFRESH_INTERVAL), move |(state, pause)| async move {
        let (server, user, page, _permits) = &state;
        sleep(pause).await;
        let is_signed_in = server.backend.sessions.find(&user.session_secret).is_some();
        if !is_signed_in || started_at.elapsed() > STREAM_LIFETIME {
            return None;
        }
        let (html, render_time) = render(server, user, page.clone()).await?;
        let pause =
            (render_time * SLOW_PAGE_BACKOFF_FACTOR).clamp(REFRESH_INTERVAL, MAX_REFRESH_INTERVAL);
        // A carriage return would end a line of the event stream. In HTML it means the same as a
        // line feed.
        Some((Event::default().data(html.replace('\r', "\n")), (state, pause)))
    });
    let events = stream::iter([Event::default().retry(RECONNECT_DELAY)]).chain(updates);
    let events = events.take_until(shutdown.cancelled_owned()).map(Ok::<_, Infallible>);
    let keepalive = KeepAlive::new()
        .interval(KEEPALIVE_INTERVAL)
        .event(Event::default().event("alive").data("yes"));
    // The header keeps nginx from buffering the events.
    Ok(([("x-accel-buffering", "no")], Sse::new(events).keep_alive(keepalive)).into_response())
}

/// Begins with the number that the browser chose for its request. So the browser can tell this
/// response from a proxy's own page, and from an older response in a proxy's cache.
fn poll_response(request_number: u64, html: &str) -> Html<String> {
    Html(format!("<!--leasehold {request_number}-->{html}"))
}

/// Returns the page's HTML and its render time, which excludes fetching the overview. Returns
/// `None` if the overview can't be fetched or the page can't be rendered.
async fn render(
    server: &DashboardServer,
    user: &SignedInUser,
    query: PageQuery,
) -> Option<(String, Duration)> {
    let overview = {
        // The lock is held during the fetch, so other streams wait for its result.
        let mut cached = server.streams.cached_overview.lock().await;
        if cached.as_ref().is_none_or(|overview| overview.fetched_at.elapsed() >= REFRESH_INTERVAL)
        {
            *cached = ClusterOverview::fetch(&user.api).await.ok().map(Arc::new);
        }
        cached.clone()?
    };
    let _permit = server.streams.render_permits.acquire().await.ok()?;
    let started_at = Instant::now();
    let context = PageContext::new(&server.backend, user, query, overview);
    let page = pages::render(&context).await?;
    let html =
        LiveFragment { headline: Some(context.overview.headline()), page: &page }.render().ok()?;
    Some((html, started_at.elapsed()))
}
