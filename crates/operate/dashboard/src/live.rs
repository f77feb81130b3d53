//! Live updates by server-sent events. The node renders an open page again about once a second and
//! streams the HTML. The script `assets/live.js` patches what has changed.
//!
//! Semaphores limit the number of streams per signed-in browser (session) and per node, and the
//! number of concurrent renders. A tab that gets no stream, or whose stream a proxy holds back,
//! polls the same endpoint instead.

use std::sync::Arc;
use std::time::Duration;

use askama::Template;
use axum::extract::State;
use axum::http::StatusCode;
use axum::http::request::Parts;
use axum::response::sse::{Event, KeepAlive, Sse};
use axum::response::{Html, IntoResponse};
use futures::stream::{self, StreamExt};
use leasehold_health::ClusterOverview;
use leasehold_pages::assets::{self, Asset};
use leasehold_pages::{LiveFragment, LiveUpdates, PageQuery, build_url};
use leasehold_sessions::SessionStore;
use tokio::sync::{Mutex, Semaphore};
use tokio::time::{Instant, sleep};

use crate::authentication::SignedInUser;
use crate::overview;
use crate::pages::{self, PageContext};
use crate::server::{DashboardServer, HandlerResult, parse_query};

pub(crate) static SCRIPT: Asset = Asset::script("/live.js", include_str!("../assets/live.js"));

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
const STREAM_LIFETIME: Duration = Duration::from_mins(5);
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

/// The URLs with which a page keeps itself up to date.
pub(crate) fn updates_of(page: &PageQuery) -> LiveUpdates {
    // With no field changed, this is the page's own URL.
    let url = build_url("./live", &[("page", &page.url_with(&[])), ("assets", &assets_version())]);
    LiveUpdates { url, script_url: SCRIPT.url() }
}

fn assets_version() -> String {
    let hash = SCRIPT.content_hash() ^ assets::SCRIPT.content_hash() ^ assets::STYLE.content_hash();
    format!("{hash:x}")
}

/// Handles `GET /live`: streams the page whose URL is in the query field `page`. If the field
/// `once` is set, the browser is polling, and gets a single render. With the field `ping`, it asks
/// only whether the node is up, while it waits for a slow render.
pub(crate) async fn stream_page(
    State(server): State<Arc<DashboardServer>>,
    head: Parts,
) -> HandlerResult {
    let user = server.authenticate(&head).await?;
    let query = parse_query(&head)?;
    let page = PageQuery::from_url(query.text("page"));
    if !query.text("ping").is_empty() {
        return Ok(poll_response(query.number("ping"), "").into_response());
    }
    // A wall screen stays open across upgrades, and must then load the new style and scripts.
    let is_upgraded = query.has("assets") && query.text("assets") != assets_version();
    if !query.text("once").is_empty() {
        let header = is_upgraded.then_some([("leasehold-upgraded", "yes")]);
        let rendered = render(&server, &user, page).await;
        return Ok(rendered
            .map(|(html, _)| (header, poll_response(query.number("once"), &html)))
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
    let signed_out =
        wait_for_session_end(server.backend.sessions.clone(), user.session_secret.clone());
    // The permits are part of the stream's state, so they are released when it is dropped.
    let state = (server, user, page, [session_permit, node_permit]);
    let updates = stream::unfold((state, REFRESH_INTERVAL), move |(state, pause)| async move {
        let (server, user, page, _permits) = &state;
        sleep(pause).await;
        if started_at.elapsed() > STREAM_LIFETIME {
            return None;
        }
        let (html, render_time) = render(server, user, page.clone()).await?;
        let pause =
            (render_time * SLOW_PAGE_BACKOFF_FACTOR).clamp(REFRESH_INTERVAL, MAX_REFRESH_INTERVAL);
        // A carriage return would end a line of the event stream. In HTML it means the same as a
        // line feed.
        Some((Event::default().data(html.replace('\r', "\n")), (state, pause)))
    });
    let mut first_events = vec![Event::default().retry(RECONNECT_DELAY)];
    if is_upgraded {
        first_events.push(Event::default().event("upgraded").data("yes"));
    }
    let events = stream::iter(first_events).chain(updates).take_until(signed_out);
    let events = events.take_until(shutdown.cancelled_owned()).map(Ok::<_, !>);
    let keepalive = KeepAlive::new()
        .interval(KEEPALIVE_INTERVAL)
        .event(Event::default().event("alive").data("yes"));
    // The header keeps nginx from buffering the events.
    Ok(([("x-accel-buffering", "no")], Sse::new(events).keep_alive(keepalive)).into_response())
}

/// Never completes for a user of the identity proxy, which checks them at their next stream.
async fn wait_for_session_end(sessions: SessionStore, secret: Option<String>) {
    let Some(secret) = secret else { return std::future::pending().await };
    while sessions.find(&secret).await.is_ok() {
        sleep(REFRESH_INTERVAL).await;
    }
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
            *cached = overview::fetch(&user.api).await.ok().map(Arc::new);
        }
        cached.clone()?
    };
    let _permit = server.streams.render_permits.acquire().await.ok()?;
    let started_at = Instant::now();
    let context = PageContext::new(user, query, overview);
    let page = pages::render(&context).await?;
    let html = LiveFragment { headline: Some(overview::headline(&context.overview)), page: &page }
        .render()
        .ok()?;
    Some((html, started_at.elapsed()))
}
