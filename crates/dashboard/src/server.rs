//! The dashboard's HTTP server (axum): routes, cookie sessions, and CSRF protection.
//!
//! There are no passwords. `leasehold dashboard` gets a one-time link from the admin API, and the
//! browser trades it for a session cookie with the role of the operator's certificate.
//!
//! A request that changes something must be a same-origin POST with that cookie and the session's
//! CSRF token. Each request that fails these checks is recorded in the audit trail.

use std::sync::Arc;

use axum::Router;
use axum::body::Body;
use axum::extract::{Request, State};
use axum::http::StatusCode;
use axum::http::header::{CONTENT_TYPE, SET_COOKIE};
use axum::http::request::Parts;
use axum::middleware::map_response;
use axum::response::{IntoResponse, Redirect, Response};
use axum::routing::{get, post};
use leasehold_pages::http::{self, MAX_QUERY_BYTES, html_response, is_same_origin};
use leasehold_pages::{
    Block, Form, HtmlDocument, LiveFragment, Page, PageFrame, PageQuery, Section, build_url,
};
use leasehold_proto::v1;
use leasehold_transport::PeerInfo;
use leasehold_types::limits::ENTITLEMENT_BYTES_MAX;

use crate::api::InProcessApi;
use crate::changes::{self, OperatorActionOutcome};
use crate::live::{self, PageStreams};
use crate::overview::ClusterOverview;
use crate::pages::{self, MENU, PageContext};
use crate::sessions::{Session, UserIdentity};
use crate::view::result_section;
use crate::{DashboardBackend, LINK_LIFETIME};

/// Fits the largest form: an entitlement (the vendor's license file) in Base64, and a few short
/// fields.
const MAX_FORM_BYTES: usize = 2 * ENTITLEMENT_BYTES_MAX;
/// The sign-in form contains only the link's secret.
const MAX_SIGN_IN_BYTES: usize = 1_024;

const PRODUCT: &str = "Leasehold";
const HOW_TO_SIGN_IN: &str =
    "Run `leasehold dashboard` in a terminal, and open the link that it prints.";

pub(crate) struct DashboardServer {
    pub(crate) backend: DashboardBackend,
    pub(crate) streams: PageStreams,
}

/// The authenticated user of a request.
pub(crate) struct SignedInUser {
    pub(crate) session: Arc<Session>,
    /// The secret in the cookie.
    pub(crate) session_secret: String,
    /// A client for the node's admin API that has this user's identity.
    pub(crate) api: InProcessApi,
}

/// An error response that ends a request early.
pub(crate) struct RejectionResponse(Box<Response>);

pub(crate) type HandlerResult = Result<Response, RejectionResponse>;

impl RejectionResponse {
    fn new(status: StatusCode, title: &str, what: &str, advice: &str) -> Self {
        Self(Box::new(render_without_menu(status, &Page::failure(title, what, advice))))
    }
}

impl IntoResponse for RejectionResponse {
    fn into_response(self) -> Response {
        *self.0
    }
}

/// All routes. Each request must have a [`PeerInfo`] in its extensions.
pub fn router(backend: DashboardBackend) -> Router {
    http::assets()
        .route(
            "/live.js",
            get(([(CONTENT_TYPE, "text/javascript")], include_str!("../assets/live.js"))),
        )
        .route("/live", get(live::stream_page))
        .route("/sign-in", get(show_sign_in).post(sign_in))
        .route("/sign-out", post(sign_out))
        .route("/change", get(show_page).post(submit_action))
        .route("/preview", post(preview_upload))
        .route("/diagnose", post(run_diagnostics))
        .fallback(get(show_page))
        .layer(map_response(http::add_security_headers))
        .with_state(Arc::new(DashboardServer { backend, streams: PageStreams::default() }))
}

async fn show_page(State(server): State<Arc<DashboardServer>>, head: Parts) -> HandlerResult {
    let user = server.authenticate(&head)?;
    let context = server.page_context(&user, parse_query(&head)?).await?;
    if context.query.path == "/change" {
        return Ok(render_with_menu(&context, &changes::preview::page(&context, None).await, None));
    }
    Ok(match pages::render(&context).await {
        Some(page) => {
            // With no field changed, this is the page's own URL.
            let page_url = context.query.url_with(&[]);
            let stream_url = build_url("/live", &[("page", &page_url)]);
            render_with_menu(&context, &page, Some(stream_url))
        }
        None => {
            let page = Page::failure("Not found", "There is no such page.", "Use the menu.");
            (StatusCode::NOT_FOUND, render_with_menu(&context, &page, None)).into_response()
        }
    })
}

/// Shows a form that posts the link's secret. The GET itself does not consume the link, because
/// chat programs fetch links to make previews of them.
async fn show_sign_in(head: Parts) -> HandlerResult {
    let link = parse_query(&head)?.text("link").to_owned();
    let submit = "Sign in".to_owned();
    let form = Form { action: "/sign-in".to_owned(), token: Some(link), submit, ..Form::default() };
    let text = Block::text("You get the role of the certificate that asked for this link.");
    let section = Section::new("Your link works once", [text, Block::Form(form)]);
    Ok(render_without_menu(StatusCode::OK, &Page::new("Sign in", [section])))
}

async fn sign_in(State(server): State<Arc<DashboardServer>>, request: Request) -> HandlerResult {
    let (head, body) = request.into_parts();
    let form = read_form(&head, body, MAX_SIGN_IN_BYTES).await?;
    let address = peer_info(&head)?.address.ip();
    if !is_same_origin(&head.headers) {
        return Err(server.reject(&head, None, "SignIn", CROSS_ORIGIN_TEXT));
    }
    let Some((session, secret)) = server.backend.sessions.sign_in(form.text("token"), address)
    else {
        let seconds = LINK_LIFETIME.as_secs();
        let reason = format!(
            "The link was used already, is older than {seconds} s, or is not for this node."
        );
        return Err(server.reject(&head, None, "SignIn", &reason));
    };
    server.record_audit(&head, Some(&session.user), "SignIn", None);
    Ok(([(SET_COOKIE, server.cookie(&secret))], Redirect::to("/")).into_response())
}

async fn sign_out(State(server): State<Arc<DashboardServer>>, request: Request) -> HandlerResult {
    let (head, body) = request.into_parts();
    let (user, _) = server.read_verified_form(&head, body).await?;
    server.backend.sessions.sign_out(&user.session_secret);
    server.record_audit(&head, Some(&user.session.user), "SignOut", None);
    let section = Section::new("To sign in again", [Block::text(HOW_TO_SIGN_IN)]);
    let page = render_without_menu(StatusCode::OK, &Page::new("You have signed out", [section]));
    Ok(([(SET_COOKIE, server.cookie("") + "; Max-Age=0")], page).into_response())
}

async fn submit_action(
    State(server): State<Arc<DashboardServer>>,
    request: Request,
) -> HandlerResult {
    let (head, body) = request.into_parts();
    let (user, form) = server.read_verified_form(&head, body).await?;
    let context = server.page_context(&user, form).await?;
    match changes::perform(&context).await {
        Ok(OperatorActionOutcome { notice, result_page }) => {
            // The page after the redirect shows this as a flash message.
            user.session.replace_notice(Some(notice));
            Ok(Redirect::to(result_page).into_response())
        }
        Err(status) => Ok(render_with_menu(
            &context,
            &changes::preview::page(&context, Some(status)).await,
            None,
        )),
    }
}

/// Shows the preview of an action whose fields are too large for a URL, such as an entitlement.
async fn preview_upload(
    State(server): State<Arc<DashboardServer>>,
    request: Request,
) -> HandlerResult {
    let (head, body) = request.into_parts();
    let (user, form) = server.read_verified_form(&head, body).await?;
    let context = server.page_context(&user, form).await?;
    Ok(render_with_menu(&context, &changes::preview::page(&context, None).await, None))
}

async fn run_diagnostics(
    State(server): State<Arc<DashboardServer>>,
    request: Request,
) -> HandlerResult {
    let (head, body) = request.into_parts();
    let (user, form) = server.read_verified_form(&head, body).await?;
    let request = v1::RunDiagnosticsRequest { all: form.text("from") == "all" };
    match user.api.diagnostics().run_diagnostics(request).await {
        Ok(_) => Ok(Redirect::to("/diagnostics").into_response()),
        Err(status) => {
            let page =
                Page::new("Diagnostics", [result_section("The checks did not run", Err(status))]);
            Ok(render_with_menu(&server.page_context(&user, form).await?, &page, None))
        }
    }
}

const CROSS_ORIGIN_TEXT: &str = "The form came from another site. If a proxy is in front of this node, it \
                          must pass the header Host on unchanged.";

impl DashboardServer {
    /// Finds the session that the request's cookie names.
    pub(crate) fn authenticate(&self, head: &Parts) -> Result<SignedInUser, RejectionResponse> {
        let cookie_name = self.cookie_name();
        let valid_session = http::cookies(&head.headers, &cookie_name)
            .find_map(|secret| Some((self.backend.sessions.find(secret)?, secret.to_owned())));
        let Some((session, session_secret)) = valid_session else {
            let what = "You are not signed in at this node, or your session has ended.";
            return Err(RejectionResponse::new(
                StatusCode::UNAUTHORIZED,
                "Sign in",
                what,
                HOW_TO_SIGN_IN,
            ));
        };
        // The API sees the browser's address, with the identity of the session's certificate.
        let mut peer = peer_info(head)?.clone();
        peer.identity.clone_from(&session.user.identity);
        peer.certificate.clone_from(&session.user.certificate);
        Ok(SignedInUser {
            session,
            session_secret,
            api: InProcessApi { services: self.backend.services.clone(), peer },
        })
    }

    /// Builds the context of a page, with a fresh overview of the cluster.
    async fn page_context(
        &self,
        user: &SignedInUser,
        query: PageQuery,
    ) -> Result<PageContext, RejectionResponse> {
        let overview = ClusterOverview::fetch(&user.api).await.map_err(|status| {
            RejectionResponse::new(
                StatusCode::SERVICE_UNAVAILABLE,
                "No answer",
                status.message(),
                "Try another node.",
            )
        })?;
        Ok(PageContext::new(&self.backend, user, query, Arc::new(overview)))
    }

    /// Reads a posted form, and verifies its session, its origin and its CSRF token.
    async fn read_verified_form(
        &self,
        head: &Parts,
        body: Body,
    ) -> Result<(SignedInUser, PageQuery), RejectionResponse> {
        let user = self.authenticate(head).inspect_err(|_| {
            self.record_audit(head, None, "PostForm", Some("The browser has no session."));
        })?;
        let identity = Some(&user.session.user);
        if !is_same_origin(&head.headers) {
            return Err(self.reject(head, identity, "PostForm", CROSS_ORIGIN_TEXT));
        }
        let form = read_form(head, body, MAX_FORM_BYTES).await?;
        if !user.session.has_csrf_token(form.text("token")) {
            let reason = "The form is not from this session. Open its page again.";
            return Err(self.reject(head, identity, "PostForm", reason));
        }
        Ok((user, form))
    }

    /// Records a refused request in the audit trail, and returns the page that says why.
    fn reject(
        &self,
        head: &Parts,
        user: Option<&UserIdentity>,
        action: &str,
        reason: &str,
    ) -> RejectionResponse {
        self.record_audit(head, user, action, Some(reason));
        let advice = if user.is_none() { HOW_TO_SIGN_IN } else { "Nothing was changed." };
        RejectionResponse::new(StatusCode::FORBIDDEN, "Refused", reason, advice)
    }

    /// Adds an entry to the audit trail. `refusal` says why the action was refused.
    fn record_audit(
        &self,
        head: &Parts,
        user: Option<&UserIdentity>,
        action: &str,
        refusal: Option<&str>,
    ) {
        let result = refusal.map_or(v1::AuditResult::Done, |_| v1::AuditResult::Refused);
        let user_with_certificate = user.filter(|user| user.identity.is_some());
        let holder = user.map(UserIdentity::holder).unwrap_or_default();
        (self.backend.record_audit)(v1::AuditEntry {
            who: holder.name,
            subject: holder.subject,
            fingerprint: holder.fingerprint,
            role: user_with_certificate.map_or("", |user| user.role().as_str()).to_owned(),
            address: peer_info(head).map(|peer| peer.address.to_string()).unwrap_or_default(),
            action: action.to_owned(),
            result: result.into(),
            detail: refusal.unwrap_or_default().to_owned(),
            ..v1::AuditEntry::default()
        });
    }

    fn cookie_name(&self) -> String {
        // Browsers accept a `__Host-` cookie only over TLS, and bind it to this exact host.
        let prefix = if self.backend.is_encrypted { "__Host-" } else { "" };
        format!("{prefix}leasehold-{}-{}", self.backend.node_id, self.backend.port)
    }

    fn cookie(&self, secret: &str) -> String {
        let secure = if self.backend.is_encrypted { "; Secure" } else { "" };
        format!("{}={secret}; Path=/; HttpOnly; SameSite=Strict{secure}", self.cookie_name())
    }
}

fn peer_info(head: &Parts) -> Result<&PeerInfo, RejectionResponse> {
    head.extensions.get().ok_or_else(|| {
        RejectionResponse(Box::new(StatusCode::INTERNAL_SERVER_ERROR.into_response()))
    })
}

pub(crate) fn parse_query(head: &Parts) -> Result<PageQuery, RejectionResponse> {
    let fields = head.uri.query().unwrap_or_default();
    if fields.len() > MAX_QUERY_BYTES {
        let what = format!("The fields of the address have more than {MAX_QUERY_BYTES} bytes.");
        return Err(RejectionResponse::new(
            StatusCode::URI_TOO_LONG,
            "Refused",
            &what,
            "Type a shorter text.",
        ));
    }
    Ok(PageQuery::parse(head.uri.path(), fields.as_bytes()))
}

async fn read_form(
    head: &Parts,
    body: Body,
    max_bytes: usize,
) -> Result<PageQuery, RejectionResponse> {
    let unreadable = || {
        let what = "The form is too large, or has not arrived whole.";
        let advice = "An entitlement has at most 1 MiB. Go back, and check the file.";
        RejectionResponse::new(StatusCode::BAD_REQUEST, "Refused", what, advice)
    };
    http::read_form(head, body, max_bytes).await.ok_or_else(unreadable)
}

/// Renders a page for a signed-in user. `stream` is the URL of its live updates, if it has any.
fn render_with_menu(context: &PageContext, page: &Page, stream: Option<String>) -> Response {
    let Session { user, csrf_token, .. } = &*context.session;
    let frame = PageFrame {
        who: format!("{} ({})", user.name(), user.role().as_str()),
        csrf_token: Some(csrf_token),
        // Takes the flash message, so that it is shown only once.
        notice: context.session.replace_notice(None),
        menu: &MENU,
        path: &context.query.path,
    };
    let live = LiveFragment { headline: Some(context.overview.headline()), page };
    html_response(
        StatusCode::OK,
        &HtmlDocument { product: PRODUCT, live, stream, frame: Some(frame) },
    )
}

/// Renders a page that reveals nothing about the cluster, so it needs no session.
fn render_without_menu(status: StatusCode, page: &Page) -> Response {
    html_response(
        status,
        &HtmlDocument {
            product: PRODUCT,
            live: LiveFragment { headline: None, page },
            stream: None,
            frame: None,
        },
    )
}
