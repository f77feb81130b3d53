//! The HTTP side of pages: assets, security headers, cookies, and the checks of posted forms.

use std::time::Duration;

use askama::Template;
use axum::Router;
use axum::body::{Body, to_bytes};
use axum::http::header::{CONTENT_TYPE, COOKIE, HOST, ORIGIN};
use axum::http::request::Parts;
use axum::http::{HeaderMap, HeaderValue, StatusCode};
use axum::response::{Html, IntoResponse, Response};
use axum::routing::get;
use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;

use crate::{HtmlDocument, PageQuery};

/// Pages load nothing from elsewhere, run no inline code, and can't be framed or cached.
const SECURITY_HEADERS: [(&str, &str); 5] = [
    (
        "content-security-policy",
        "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; \
         connect-src 'self'; form-action 'self'; base-uri 'none'; frame-ancestors 'none'; \
         require-trusted-types-for 'script'; trusted-types leasehold",
    ),
    ("cross-origin-opener-policy", "same-origin"),
    // With `no-referrer`, browsers would send `Origin: null` with forms, and `is_same_origin` would
    // reject them.
    ("referrer-policy", "same-origin"),
    ("x-content-type-options", "nosniff"),
    ("cache-control", "no-store"),
];
/// Enough for the largest form on a slow connection.
const FORM_READ_TIMEOUT: Duration = Duration::from_secs(60);
/// No page produces a longer query. The limit also bounds the size of a page, because each of its
/// links repeats the query.
pub const MAX_QUERY_BYTES: usize = 2_048;

/// The routes of the files that each page loads.
pub fn assets<S: Clone + Send + Sync + 'static>() -> Router<S> {
    let asset = |content_type: &'static str, text: &'static str| {
        get(([(CONTENT_TYPE, content_type)], text))
    };
    Router::new()
        .route("/style.css", asset("text/css; charset=utf-8", include_str!("../assets/style.css")))
        .route("/icon.svg", asset("image/svg+xml", include_str!("../assets/icon.svg")))
}

/// For [`axum::middleware::map_response`].
pub async fn add_security_headers(mut response: Response) -> Response {
    for (name, value) in SECURITY_HEADERS {
        response.headers_mut().insert(name, HeaderValue::from_static(value));
    }
    response
}

/// The values of the request's cookies that are called `name`.
pub fn cookies<'a>(headers: &'a HeaderMap, name: &'a str) -> impl Iterator<Item = &'a str> {
    let lines = headers.get_all(COOKIE).iter().filter_map(|line| line.to_str().ok());
    lines
        .flat_map(|line| line.split(';'))
        .filter_map(move |cookie| cookie.trim().strip_prefix(name)?.strip_prefix('='))
}

/// Whether a page of this server has sent the request: `Origin` must match `Host`, and
/// `Sec-Fetch-Site` must agree if the browser sends it.
pub fn is_same_origin(headers: &HeaderMap) -> bool {
    let header = |name: &str| headers.get(name).and_then(|value| value.to_str().ok());
    let origin =
        header(ORIGIN.as_str()).and_then(|url| url.split_once("://")).map(|(_, host)| host);
    origin.is_some()
        && origin == header(HOST.as_str())
        && header("sec-fetch-site").is_none_or(|site| site == "same-origin")
}

/// Reads a URL-encoded or multipart form. The content of a file becomes a field in Base64. Returns
/// `None` if the form is too large, malformed or incomplete.
pub async fn read_form(head: &Parts, body: Body, max_bytes: usize) -> Option<PageQuery> {
    let read = tokio::time::timeout(FORM_READ_TIMEOUT, to_bytes(body, max_bytes)).await;
    let bytes = read.ok()?.ok()?;
    let content_type =
        head.headers.get(CONTENT_TYPE).and_then(|value| value.to_str().ok()).unwrap_or_default();
    let Ok(boundary) = multer::parse_boundary(content_type) else {
        // Without a multipart boundary, the form is URL-encoded.
        return Some(PageQuery::parse(head.uri.path(), &bytes));
    };
    let mut parts = multer::Multipart::new(Body::from(bytes).into_data_stream(), boundary);
    let mut form = PageQuery::from_url(head.uri.path());
    while let Some(part) = parts.next_field().await.ok()? {
        let name = part.name().unwrap_or_default().to_owned();
        let text = match part.file_name() {
            Some(_) => part.bytes().await.map(|file| URL_SAFE_NO_PAD.encode(file)),
            None => part.text().await,
        };
        form.set(&name, text.ok()?);
    }
    Some(form)
}

pub fn html_response(status: StatusCode, document: &HtmlDocument<'_>) -> Response {
    match document.render() {
        Ok(text) => (status, Html(text)).into_response(),
        Err(error) => (StatusCode::INTERNAL_SERVER_ERROR, error.to_string()).into_response(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_form_of_the_same_host_and_port_is_accepted() {
        for (origin, site, is_accepted) in [
            (Some("https://east:7404"), Some("same-origin"), true),
            (Some("https://east:7404"), None, true),
            (Some("https://east:7404"), Some("same-site"), false),
            (Some("https://east:8080"), None, false),
            (Some("null"), None, false),
            (None, None, false),
        ] {
            let headers =
                [("host", Some("east:7404")), ("origin", origin), ("sec-fetch-site", site)];
            let headers = headers.into_iter().filter_map(|(name, value)| {
                Some((name.parse().unwrap(), HeaderValue::from_static(value?)))
            });
            assert_eq!(is_same_origin(&headers.collect()), is_accepted, "{origin:?} {site:?}");
        }
    }
}
