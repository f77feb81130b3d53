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

use crate::overview::Overview;
use crate::pages::{self, Context};
use crate::query::Query;
use crate::server::{Answer, Server, Visitor, query_of};
use crate::view::Live;

/// Nodes report once a second, so nothing changes faster.
const EVERY: Duration = Duration::from_secs(1);
/// A page that took long to make waits this many times as long, up to `PAUSE_MAX`. Such a page has read
/// much history, or many checkouts at all nodes.
const PAUSE_FACTOR: u32 = 10;
const PAUSE_MAX: Duration = Duration::from_secs(10);
/// Between two pages, the node says this often that it still runs.
const ALIVE_EVERY: Duration = Duration::from_secs(2);
/// Pages that streams make at the same time. This leaves room for commands, which ask the same services.
const RENDERING_MAX: usize = 4;
/// A stream ends after this time, and the browser opens the next one. So no connection becomes too old
/// for its listener.
const LIFETIME: Duration = Duration::from_secs(300);
/// How long the browser waits before it opens the next stream.
const RETRY: Duration = Duration::from_millis(500);
/// Streams of all sessions. Further tabs ask every two seconds.
const STREAMS_MAX: usize = 64;

pub(crate) struct Streams {
    free: Arc<Semaphore>,
    rendering: Semaphore,
    /// All streams share one overview, so that the leader is asked only once a second. Every role may
    /// read it.
    overview: Mutex<Option<Arc<Overview>>>,
}

impl Default for Streams {
    fn default() -> Self {
        let (free, rendering) =
            (Arc::new(Semaphore::new(STREAMS_MAX)), Semaphore::new(RENDERING_MAX));
        Self { free, rendering, overview: Mutex::default() }
    }
}

/// Answers with a stream of the page in the field `page`. With the field `once`, answers with that page.
pub(crate) async fn follow(State(server): State<Arc<Server>>, head: Parts) -> Answer {
    let (visitor, query) = (server.visitor(&head)?, query_of(&head)?);
    let page = Query::of_url(query.text("page"));
    if !query.text("once").is_empty() {
        let page = render(&server, &visitor, page).await;
        return Ok(page
            .map(|(html, _)| Html(html))
            .ok_or(StatusCode::SERVICE_UNAVAILABLE)
            .into_response());
    }
    let places = [&visitor.session.streams, &server.streams.free];
    let [Ok(of_session), Ok(of_node)] = places.map(|it| Arc::clone(it).try_acquire_owned()) else {
        // After this status a browser does not ask for the stream again.
        return Ok(StatusCode::NO_CONTENT.into_response());
    };
    let (began, stop) = (Instant::now(), server.backend.stop.clone());
    let state = (server, visitor, page, [of_session, of_node]);
    let pages = stream::unfold((state, EVERY), move |(state, pause)| async move {
        let (server, visitor, page, _places) = &state;
        sleep(pause).await;
        let is_open = server.backend.sessions.find(&visitor.secret).is_some();
        if !is_open || began.elapsed() > LIFETIME {
            return None;
        }
        let (html, took) = render(server, visitor, page.clone()).await?;
        let pause = (took * PAUSE_FACTOR).clamp(EVERY, PAUSE_MAX);
        // A carriage return would end a line of the stream. In HTML it means the same as a line feed.
        Some((Event::default().data(html.replace('\r', "\n")), (state, pause)))
    });
    let events = stream::iter([Event::default().retry(RETRY)]).chain(pages);
    let events = events.take_until(stop.cancelled_owned()).map(Ok::<_, Infallible>);
    let alive =
        KeepAlive::new().interval(ALIVE_EVERY).event(Event::default().event("alive").data("yes"));
    // The header keeps nginx from holding events back.
    Ok(([("x-accel-buffering", "no")], Sse::new(events).keep_alive(alive)).into_response())
}

/// Returns the page, and how long it took in addition to the overview.
async fn render(server: &Server, visitor: &Visitor, query: Query) -> Option<(String, Duration)> {
    let overview = {
        let mut shared = server.streams.overview.lock().await;
        if shared.as_ref().is_none_or(|overview| overview.answered.elapsed() >= EVERY) {
            *shared = Overview::ask(&visitor.api).await.ok().map(Arc::new);
        }
        shared.clone()?
    };
    let _turn = server.streams.rendering.acquire().await.ok()?;
    let began = Instant::now();
    let context = Context::new(&server.backend, visitor, query, overview);
    let page = pages::render(&context).await?;
    let html = Live { headline: Some(context.overview.headline()), page: &page }.render().ok()?;
    Some((html, began.elapsed()))
}
