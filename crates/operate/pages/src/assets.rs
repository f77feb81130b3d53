//! The static files that pages load, with cache busting: a file's URL has a hash of its content.
//!
//! During an upgrade, a load balancer may send that URL to a server with another version of the
//! file. That server answers with its own version, but forbids caching it. So no cache ever holds
//! the wrong content under a hash.

use std::hash::{DefaultHasher, Hasher};
use std::sync::OnceLock;

use axum::Router;
use axum::http::Uri;
use axum::http::header::{CACHE_CONTROL, CONTENT_TYPE};
use axum::routing::get;

pub static STYLE: Asset = Asset::new(
    "/style.css",
    "text/css; charset=utf-8",
    concat!(
        include_str!("../assets/style.css"),
        include_str!("../assets/frame.css"),
        include_str!("../assets/controls.css"),
        include_str!("../assets/chart.css"),
        include_str!("../assets/map.css"),
        include_str!("../assets/matrix.css"),
    ),
);
pub static SCRIPT: Asset = Asset::script("/page.js", include_str!("../assets/chart.js"));
pub static ICON: Asset =
    Asset::new("/icon.svg", "image/svg+xml", include_str!("../assets/icon.svg"));

pub struct Asset {
    path: &'static str,
    content_type: &'static str,
    text: &'static str,
    hash: OnceLock<u64>,
}

impl Asset {
    pub const fn script(path: &'static str, text: &'static str) -> Self {
        Self::new(path, "text/javascript; charset=utf-8", text)
    }

    const fn new(path: &'static str, content_type: &'static str, text: &'static str) -> Self {
        Self { path, content_type, text, hash: OnceLock::new() }
    }

    /// The URL, relative to a page.
    pub fn url(&self) -> String {
        format!(".{}?{}", self.path, self.query())
    }

    /// All processes of one build compute the same value.
    pub fn content_hash(&self) -> u64 {
        *self.hash.get_or_init(|| {
            let mut hasher = DefaultHasher::new();
            hasher.write(self.text.as_bytes());
            hasher.finish()
        })
    }

    pub fn route<S: Clone + Send + Sync + 'static>(&'static self) -> Router<S> {
        let respond = move |uri: Uri| async move {
            let is_this_version = uri.query() == Some(self.query().as_str());
            let caching = if is_this_version { "max-age=31536000, immutable" } else { "no-store" };
            ([(CONTENT_TYPE, self.content_type), (CACHE_CONTROL, caching)], self.text)
        };
        Router::new().route(self.path, get(respond))
    }

    fn query(&self) -> String {
        format!("v={:016x}", self.content_hash())
    }
}
