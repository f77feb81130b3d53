//! Sends an open page again and again, as server-sent events.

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
use tokio::sync::{Mutex, Semaphore};
use tokio::time::{Instant, sleep};

use crate::overview::ClusterOverview;
use crate::pages::{self, PageContext};
use crate::query::PageQuery;
use crate::server::{DashboardServer, HandlerResult, SignedInUser, parse_query};
use crate::view::LiveFragment;

/// Nodes report once a second, so nothing changes faster.
const REFRESH_INTERVAL: Duration = Duration::from_secs(1);
/// A page that took long to make waits this many times as long, up to `MAX_REFRESH_INTERVAL`. Such a page has read
/// much history, or many checkouts at all nodes.
const SLOW_PAGE_BACKOFF_FACTOR: u32 = 10;
const MAX_REFRESH_INTERVAL: Duration = Duration::from_secs(10);
/// Between two pages, the node says this often that it still runs.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(2);
/// Pages that streams make at the same time. This leaves room for commands, which ask the same services.
const MAX_CONCURRENT_RENDERS: usize = 4;
/// A stream ends after this time, and the browser opens the next one. So no connection becomes too old
/// for its listener.
const STREAM_LIFETIME: Duration = Duration::from_secs(300);
/// How long the browser waits before it opens the next stream.
const RECONNECT_DELAY: Duration = Duration::from_millis(500);
/// Streams of all sessions. Further tabs ask every two seconds.
const MAX_STREAMS_PER_NODE: usize = 64;

pub(crate) struct PageStreams {
    stream_permits: Arc<Semaphore>,
    render_permits: Semaphore,
    /// All streams share one overview, so that the leader is asked only once a second. Every role may
    /// read it.
    cached_overview: Mutex<Option<Arc<ClusterOverview>>>,
}

impl Default for PageStreams {
    fn default() -> Self {
        let (free, rendering) = (
            Arc::new(Semaphore::new(MAX_STREAMS_PER_NODE)),
            Semaphore::new(MAX_CONCURRENT_RENDERS),
        );
        Self { stream_permits: free, render_permits: rendering, cached_overview: Mutex::default() }
    }
}

/// Answers with a stream of the page in the field `page`. With the field `once`, answers with that page.
pub(crate) async fn stream_page(
    State(server): State<Arc<DashboardServer>>,
    head: Parts,
) -> HandlerResult {
    let (visitor, query) = (server.authenticate(&head)?, parse_query(&head)?);
    let page = PageQuery::from_url(query.text("page"));
    if !query.text("once").is_empty() {
        let page = render(&server, &visitor, page).await;
        return Ok(page
            .map(|(html, _)| Html(html))
            .ok_or(StatusCode::SERVICE_UNAVAILABLE)
            .into_response());
    }
    let places = [&visitor.session.stream_permits, &server.streams.stream_permits];
    let [Ok(of_session), Ok(of_node)] = places.map(|it| Arc::clone(it).try_acquire_owned()) else {
        // After this status a browser does not ask for the stream again.
        return Ok(StatusCode::NO_CONTENT.into_response());
    };
    let (began, stop) = (Instant::now(), server.backend.shutdown.clone());
    let state = (server, visitor, page, [of_session, of_node]);
    let pages = stream::unfold((state, REFRESH_INTERVAL), move |(state, pause)| async move {
        let (server, visitor, page, _places) = &state;
        sleep(pause).await;
        let is_open = server.backend.sessions.find(&visitor.session_secret).is_some();
        if !is_open || began.elapsed() > STREAM_LIFETIME {
            return None;
        }
        let (html, took) = render(server, visitor, page.clone()).await?;
        let pause = (took * SLOW_PAGE_BACKOFF_FACTOR).clamp(REFRESH_INTERVAL, MAX_REFRESH_INTERVAL);
        // A carriage return would end a line of the stream. In HTML it means the same as a line feed.
        Some((Event::default().data(html.replace('\r', "\n")), (state, pause)))
    });
    let events = stream::iter([Event::default().retry(RECONNECT_DELAY)]).chain(pages);
    let events = events.take_until(stop.cancelled_owned()).map(Ok::<_, Infallible>);
    let alive = KeepAlive::new()
        .interval(KEEPALIVE_INTERVAL)
        .event(Event::default().event("alive").data("yes"));
    // The header keeps nginx from holding events back.
    Ok(([("x-accel-buffering", "no")], Sse::new(events).keep_alive(alive)).into_response())
}

/// Returns the page, and how long it took in addition to the overview.
async fn render(
    server: &DashboardServer,
    visitor: &SignedInUser,
    query: PageQuery,
) -> Option<(String, Duration)> {
    let overview = {
        let mut shared = server.streams.cached_overview.lock().await;
        if shared.as_ref().is_none_or(|overview| overview.fetched_at.elapsed() >= REFRESH_INTERVAL)
        {
            *shared = ClusterOverview::fetch(&visitor.api).await.ok().map(Arc::new);
        }
        shared.clone()?
    };
    let _turn = server.streams.render_permits.acquire().await.ok()?;
    let began = Instant::now();
    let context = PageContext::new(&server.backend, visitor, query, overview);
    let page = pages::render(&context).await?;
    let html =
        LiveFragment { headline: Some(context.overview.headline()), page: &page }.render().ok()?;
    Some((html, began.elapsed()))
}
