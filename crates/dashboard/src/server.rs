//! The HTTP server: routes, the sign-in, and the checks of each request.
//!
//! A request that changes something must be a POST from a page of this dashboard, with the cookie of a
//! session and its form token. Each refusal is in the audit trail.

use std::sync::Arc;
use std::time::Duration;

use askama::Template;
use axum::Router;
use axum::body::{Body, to_bytes};
use axum::extract::{Request, State};
use axum::http::header::{CONTENT_TYPE, COOKIE, HOST, ORIGIN, SET_COOKIE};
use axum::http::request::Parts;
use axum::http::{HeaderMap, HeaderValue, StatusCode};
use axum::middleware::map_response;
use axum::response::{Html, IntoResponse, Redirect, Response};
use axum::routing::{get, post};
use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use leasehold_proto::v1;
use leasehold_terms::limits::ENTITLEMENT_BYTES_MAX;
use leasehold_terms::names::Words;
use leasehold_tls::PeerInfo;

use crate::api::Api;
use crate::changes::{self, Performed};
use crate::live::{self, Streams};
use crate::overview::Overview;
use crate::pages::{self, Context, MENU};
use crate::query::{Query, url};
use crate::sessions::{Person, Session};
use crate::view::{Block, Document, Form, Frame, Live, Page, Section};
use crate::{Backend, LINK_LIFETIME};

/// Pages load nothing from elsewhere, run no inline code, and can't be framed or cached.
const HEADERS: [(&str, &str); 5] = [
    (
        "content-security-policy",
        "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; \
         connect-src 'self'; form-action 'self'; base-uri 'none'; frame-ancestors 'none'; \
         require-trusted-types-for 'script'; trusted-types leasehold",
    ),
    ("cross-origin-opener-policy", "same-origin"),
    // With `no-referrer`, browsers would hide the origin of a form from this node, too.
    ("referrer-policy", "same-origin"),
    ("x-content-type-options", "nosniff"),
    ("cache-control", "no-store"),
];
/// The largest form: an entitlement in Base64, and a few short fields.
const FORM_BYTES_MAX: usize = 2 * ENTITLEMENT_BYTES_MAX;
/// The form of the sign-in has one secret.
const SIGN_IN_BYTES_MAX: usize = 1_024;
/// Enough for the largest form on a slow line.
const FORM_DEADLINE: Duration = Duration::from_secs(60);
/// Longer URLs come from no page. Each link of a page repeats the fields of its URL.
const FIELDS_BYTES_MAX: usize = 2_048;

const HOW_TO_SIGN_IN: &str =
    "Run `leasehold dashboard` in a terminal, and open the link that it prints.";

pub(crate) struct Server {
    pub(crate) backend: Backend,
    pub(crate) streams: Streams,
}

/// A request of a person who has signed in.
pub(crate) struct Visitor {
    pub(crate) session: Arc<Session>,
    /// The secret in the cookie.
    pub(crate) secret: String,
    pub(crate) api: Api,
}

/// A response that ends a request early.
pub(crate) struct Refusal(Box<Response>);

pub(crate) type Answer = Result<Response, Refusal>;

impl Refusal {
    fn new(status: StatusCode, title: &str, what: &str, advice: &str) -> Self {
        Self(Box::new(bare(status, &Page::failure(title, what, advice))))
    }
}

impl IntoResponse for Refusal {
    fn into_response(self) -> Response {
        *self.0
    }
}

/// All routes. Each request must have a [`PeerInfo`] in its extensions.
pub fn router(backend: Backend) -> Router {
    let asset = |kind: &'static str, text: &'static str| get(([(CONTENT_TYPE, kind)], text));
    Router::new()
        .route("/style.css", asset("text/css; charset=utf-8", include_str!("../assets/style.css")))
        .route("/live.js", asset("text/javascript", include_str!("../assets/live.js")))
        .route("/icon.svg", asset("image/svg+xml", include_str!("../assets/icon.svg")))
        .route("/live", get(live::follow))
        .route("/sign-in", get(offer_sign_in).post(sign_in))
        .route("/sign-out", post(sign_out))
        .route("/change", get(show).post(change))
        .route("/preview", post(preview_upload))
        .route("/diagnose", post(diagnose))
        .fallback(get(show))
        .layer(map_response(async |mut response: Response| {
            for (name, value) in HEADERS {
                response.headers_mut().insert(name, HeaderValue::from_static(value));
            }
            response
        }))
        .with_state(Arc::new(Server { backend, streams: Streams::default() }))
}

async fn show(State(server): State<Arc<Server>>, head: Parts) -> Answer {
    let visitor = server.visitor(&head)?;
    let context = server.context(&visitor, query_of(&head)?).await?;
    if context.query.path == "/change" {
        return Ok(framed(&context, &changes::preview::page(&context, None).await, None));
    }
    Ok(match pages::render(&context).await {
        Some(page) => {
            framed(&context, &page, Some(url("/live", &[("page", &context.query.with(&[]))])))
        }
        None => {
            let page = Page::failure("Not found", "There is no such page.", "Use the menu.");
            (StatusCode::NOT_FOUND, framed(&context, &page, None)).into_response()
        }
    })
}

/// Opening a link uses nothing up, because chat programs open links to make previews of them.
async fn offer_sign_in(head: Parts) -> Answer {
    let link = query_of(&head)?.text("link").to_owned();
    let submit = "Sign in".to_owned();
    let form = Form { action: "/sign-in".to_owned(), token: Some(link), submit, ..Form::default() };
    let text = Block::text("You get the role of the certificate that asked for this link.");
    let section = Section::new("Your link works once", [text, Block::Form(form)]);
    Ok(bare(StatusCode::OK, &Page::new("Sign in", [section])))
}

async fn sign_in(State(server): State<Arc<Server>>, request: Request) -> Answer {
    let (head, body) = request.into_parts();
    let form = read_form(&head, body, SIGN_IN_BYTES_MAX).await?;
    let address = peer_of(&head)?.address.ip();
    if !is_same_origin(&head.headers) {
        return Err(server.refuse(&head, None, "SignIn", OTHER_SITE));
    }
    let Some((session, secret)) = server.backend.sessions.sign_in(form.text("token"), address)
    else {
        let seconds = LINK_LIFETIME.as_secs();
        let why = format!(
            "The link was used already, is older than {seconds} s, or is not for this node."
        );
        return Err(server.refuse(&head, None, "SignIn", &why));
    };
    server.note(&head, Some(&session.person), "SignIn", None);
    Ok(([(SET_COOKIE, server.cookie(&secret))], Redirect::to("/")).into_response())
}

async fn sign_out(State(server): State<Arc<Server>>, request: Request) -> Answer {
    let (head, body) = request.into_parts();
    let (visitor, _) = server.posted(&head, body).await?;
    server.backend.sessions.sign_out(&visitor.secret);
    server.note(&head, Some(&visitor.session.person), "SignOut", None);
    let section = Section::new("To sign in again", [Block::text(HOW_TO_SIGN_IN)]);
    let page = bare(StatusCode::OK, &Page::new("You have signed out", [section]));
    Ok(([(SET_COOKIE, server.cookie("") + "; Max-Age=0")], page).into_response())
}

async fn change(State(server): State<Arc<Server>>, request: Request) -> Answer {
    let (head, body) = request.into_parts();
    let (visitor, form) = server.posted(&head, body).await?;
    let context = server.context(&visitor, form).await?;
    match changes::perform(&context).await {
        Ok(Performed { notice, next }) => {
            visitor.session.replace_notice(Some(notice));
            Ok(Redirect::to(next).into_response())
        }
        Err(status) => {
            Ok(framed(&context, &changes::preview::page(&context, Some(status)).await, None))
        }
    }
}

/// Shows what a change would do whose fields are too large for a URL.
async fn preview_upload(State(server): State<Arc<Server>>, request: Request) -> Answer {
    let (head, body) = request.into_parts();
    let (visitor, form) = server.posted(&head, body).await?;
    let context = server.context(&visitor, form).await?;
    Ok(framed(&context, &changes::preview::page(&context, None).await, None))
}

async fn diagnose(State(server): State<Arc<Server>>, request: Request) -> Answer {
    let (head, body) = request.into_parts();
    let (visitor, form) = server.posted(&head, body).await?;
    let request = v1::RunDiagnosticsRequest { all: form.text("from") == "all" };
    match visitor.api.diagnostics().run_diagnostics(request).await {
        Ok(_) => Ok(Redirect::to("/diagnostics").into_response()),
        Err(status) => {
            let page =
                Page::new("Diagnostics", [Section::of("The checks did not run", Err(status))]);
            Ok(framed(&server.context(&visitor, form).await?, &page, None))
        }
    }
}

const OTHER_SITE: &str = "The form came from another site. If a proxy is in front of this node, it \
                          must pass the header Host on unchanged.";

impl Server {
    /// Finds the session of a request.
    pub(crate) fn visitor(&self, head: &Parts) -> Result<Visitor, Refusal> {
        let name = self.cookie_name();
        let cookies = head.headers.get_all(COOKIE).iter().filter_map(|it| it.to_str().ok());
        let cookies =
            cookies.flat_map(|it| it.split(';')).filter_map(|it| it.trim().split_once('='));
        let mut secrets = cookies.filter(|(known, _)| *known == name).map(|(_, secret)| secret);
        let found = secrets.find_map(|it| Some((self.backend.sessions.find(it)?, it.to_owned())));
        let Some((session, secret)) = found else {
            let what = "You are not signed in at this node, or your session has ended.";
            return Err(Refusal::new(StatusCode::UNAUTHORIZED, "Sign in", what, HOW_TO_SIGN_IN));
        };
        let mut peer = peer_of(head)?.clone();
        peer.identity.clone_from(&session.person.identity);
        Ok(Visitor { session, secret, api: Api { services: self.backend.services.clone(), peer } })
    }

    /// What a page needs, with a new overview of the cluster.
    async fn context(&self, visitor: &Visitor, query: Query) -> Result<Context, Refusal> {
        let overview = Overview::ask(&visitor.api).await.map_err(|status| {
            Refusal::new(
                StatusCode::SERVICE_UNAVAILABLE,
                "No answer",
                status.message(),
                "Try another node.",
            )
        })?;
        Ok(Context::new(&self.backend, visitor, query, Arc::new(overview)))
    }

    /// Checks a form that a person has posted, and reads it.
    async fn posted(&self, head: &Parts, body: Body) -> Result<(Visitor, Query), Refusal> {
        let visitor = self.visitor(head).inspect_err(|_| {
            self.note(head, None, "PostForm", Some("The browser has no session."));
        })?;
        let person = Some(&visitor.session.person);
        if !is_same_origin(&head.headers) {
            return Err(self.refuse(head, person, "PostForm", OTHER_SITE));
        }
        let form = read_form(head, body, FORM_BYTES_MAX).await?;
        if !visitor.session.has_form_token(form.text("token")) {
            let why = "The form is not from this session. Open its page again.";
            return Err(self.refuse(head, person, "PostForm", why));
        }
        Ok((visitor, form))
    }

    fn refuse(&self, head: &Parts, person: Option<&Person>, action: &str, why: &str) -> Refusal {
        self.note(head, person, action, Some(why));
        let advice = if person.is_none() { HOW_TO_SIGN_IN } else { "Nothing was changed." };
        Refusal::new(StatusCode::FORBIDDEN, "Refused", why, advice)
    }

    /// Adds an entry to the audit trail. `refusal` says why the action was refused.
    fn note(&self, head: &Parts, person: Option<&Person>, action: &str, refusal: Option<&str>) {
        let result = refusal.map_or(v1::AuditResult::Done, |_| v1::AuditResult::Refused);
        let with_certificate = person.filter(|person| person.identity.is_some());
        (self.backend.audit)(v1::AuditEntry {
            who: person.map(|it| Words::of(&it.name()).into()).unwrap_or_default(),
            role: with_certificate.map_or("", |it| it.role().as_str()).to_owned(),
            address: peer_of(head).map(|peer| peer.address.to_string()).unwrap_or_default(),
            action: action.to_owned(),
            result: result.into(),
            detail: refusal.unwrap_or_default().to_owned(),
            ..v1::AuditEntry::default()
        });
    }

    fn cookie_name(&self) -> String {
        let prefix = if self.backend.is_encrypted { "__Host-" } else { "" };
        format!("{prefix}leasehold-{}-{}", self.backend.node, self.backend.port)
    }

    fn cookie(&self, secret: &str) -> String {
        let secure = if self.backend.is_encrypted { "; Secure" } else { "" };
        format!("{}={secret}; Path=/; HttpOnly; SameSite=Strict{secure}", self.cookie_name())
    }
}

fn peer_of(head: &Parts) -> Result<&PeerInfo, Refusal> {
    head.extensions
        .get()
        .ok_or_else(|| Refusal(Box::new(StatusCode::INTERNAL_SERVER_ERROR.into_response())))
}

pub(crate) fn query_of(head: &Parts) -> Result<Query, Refusal> {
    let fields = head.uri.query().unwrap_or_default();
    if fields.len() > FIELDS_BYTES_MAX {
        let what = format!("The fields of the address have more than {FIELDS_BYTES_MAX} bytes.");
        return Err(Refusal::new(
            StatusCode::URI_TOO_LONG,
            "Refused",
            &what,
            "Type a shorter text.",
        ));
    }
    Ok(Query::parse(head.uri.path(), fields.as_bytes()))
}

/// Whether the browser says that a page of this dashboard has sent the request.
fn is_same_origin(headers: &HeaderMap) -> bool {
    let text = |name: &str| headers.get(name).and_then(|value| value.to_str().ok());
    let origin = text(ORIGIN.as_str()).and_then(|it| it.split_once("://")).map(|(_, host)| host);
    origin.is_some()
        && origin == text(HOST.as_str())
        && text("sec-fetch-site").is_none_or(|site| site == "same-origin")
}

/// Reads a form. The content of a file becomes a field in Base64.
async fn read_form(head: &Parts, body: Body, bytes_max: usize) -> Result<Query, Refusal> {
    let unreadable = || {
        let what = "The form is too large, or has not arrived whole.";
        let advice = "An entitlement has at most 1 MiB. Go back, and check the file.";
        Refusal::new(StatusCode::BAD_REQUEST, "Refused", what, advice)
    };
    let read = tokio::time::timeout(FORM_DEADLINE, to_bytes(body, bytes_max)).await;
    let bytes = read.ok().and_then(Result::ok).ok_or_else(unreadable)?;
    let kind = head.headers.get(CONTENT_TYPE).and_then(|it| it.to_str().ok()).unwrap_or_default();
    let Ok(boundary) = multer::parse_boundary(kind) else {
        return Ok(Query::parse(head.uri.path(), &bytes));
    };
    let mut parts = multer::Multipart::new(Body::from(bytes).into_data_stream(), boundary);
    let mut form = Query::of_url(head.uri.path());
    while let Some(part) = parts.next_field().await.map_err(|_| unreadable())? {
        let name = part.name().unwrap_or_default().to_owned();
        let text = match part.file_name() {
            Some(_) => part.bytes().await.map(|file| URL_SAFE_NO_PAD.encode(file)),
            None => part.text().await,
        };
        form.set(&name, text.map_err(|_| unreadable())?);
    }
    Ok(form)
}

/// A page with the menu around it.
fn framed(context: &Context, page: &Page, stream: Option<String>) -> Response {
    let Session { person, form_token, .. } = &*context.session;
    let frame = Frame {
        who: format!("{} ({})", person.name(), person.role().as_str()),
        form_token,
        notice: context.session.replace_notice(None),
        menu: &MENU,
        path: &context.query.path,
    };
    let live = Live { headline: Some(context.overview.headline()), page };
    html(StatusCode::OK, &Document { live, stream, frame: Some(frame) })
}

/// A page that says nothing about the cluster.
fn bare(status: StatusCode, page: &Page) -> Response {
    html(status, &Document { live: Live { headline: None, page }, stream: None, frame: None })
}

fn html(status: StatusCode, document: &Document<'_>) -> Response {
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
