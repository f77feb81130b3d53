//! The dashboard's HTTP server (axum): its routes, and the document around each page.
//!
//! All pages are on one level and link to each other with relative URLs, so they work under any
//! sub-path. A request needs nothing that an earlier one left in a node's memory, except a session
//! of one node. So a load balancer may send each request to another node.

use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::body::Body;
use axum::extract::{Request, State};
use axum::http::StatusCode;
use axum::http::header::{CONTENT_DISPOSITION, CONTENT_TYPE, ORIGIN, REFERER};
use axum::http::request::Parts;
use axum::middleware::map_response;
use axum::response::{IntoResponse, Redirect, Response};
use axum::routing::{get, post};
use leasehold_pages::http::{self, MAX_QUERY_BYTES, html_response};
use leasehold_pages::{HtmlDocument, LiveFragment, LiveUpdates, Page, PageFrame, PageQuery};
use leasehold_sessions::Session;
use leasehold_wire::v1;
use tonic::Code;
use tower::ServiceExt;

use crate::authentication::SignedInUser;
use crate::changes::{self, OperatorActionOutcome};
use crate::cookies::CookieKind;
use crate::live::{self, PageStreams};
use crate::overview;
use crate::pages::{self, MENU, PageContext};
use crate::view::result_section;
use crate::{DashboardBackend, sign_in};

const PRODUCT: &str = "Leasehold";
/// Enough for the browser to follow a redirect, even if the proxy first tries a dead node.
const NOTICE_LIFETIME: Duration = Duration::from_mins(1);
/// The notice goes into a cookie in Base64, and nginx allows 4 KiB for all headers of a response.
const MAX_NOTICE_BYTES: usize = 2_000;

pub(crate) struct DashboardServer {
    pub(crate) backend: DashboardBackend,
    pub(crate) streams: PageStreams,
}

/// An error response that ends a request early.
pub(crate) struct RejectionResponse(Box<Response>);

pub(crate) type HandlerResult = Result<Response, RejectionResponse>;

impl RejectionResponse {
    pub(crate) fn new(status: StatusCode, title: &str, what: &str, advice: &str) -> Self {
        Self(Box::new(render_without_menu(status, None, &Page::failure(title, what, advice))))
    }

    /// With this status, a load balancer can retry at another node.
    pub(crate) fn unavailable(what: &str) -> Self {
        let advice = "Reload this page, or try another node.";
        Self::new(StatusCode::SERVICE_UNAVAILABLE, "No answer", what, advice)
    }
}

impl IntoResponse for RejectionResponse {
    fn into_response(self) -> Response {
        *self.0
    }
}

/// All routes. Each request must have a [`leasehold_transport::PeerInfo`] in its extensions.
pub fn router(backend: DashboardBackend) -> Router {
    let sub_path = backend.settings.sub_path.clone();
    let routes: Router = http::assets()
        .merge(live::SCRIPT.route())
        .route("/live", get(live::stream_page))
        .route("/sign-in", get(sign_in::show_form).post(sign_in::sign_in))
        .route("/sign-out", post(sign_in::sign_out))
        .route("/change", get(show_page).post(submit_action))
        .route("/people", get(show_page).post(invite))
        .route("/preview", post(preview_upload))
        .route("/diagnose", post(run_diagnostics))
        .route("/capacity.csv", get(download_capacity))
        .fallback(get(show_page))
        .layer(map_response(http::add_security_headers))
        .with_state(Arc::new(DashboardServer { backend, streams: PageStreams::default() }));
    Router::new().fallback_service(
        routes.map_request(move |request: Request| strip_sub_path(request, &sub_path)),
    )
}

/// For proxies that pass the whole path on.
fn strip_sub_path(mut request: Request, sub_path: &str) -> Request {
    let rest = request.uri().path_and_query().and_then(|url| url.as_str().strip_prefix(sub_path));
    if let Some(uri) = rest.filter(|rest| rest.starts_with('/')).and_then(|rest| rest.parse().ok())
    {
        *request.uri_mut() = uri;
    }
    request
}

async fn show_page(State(server): State<Arc<DashboardServer>>, head: Parts) -> HandlerResult {
    let query = parse_query(&head)?;
    if let Some(path) = corrected_path(&query.path, &server.backend.settings.sub_path) {
        let fields = head.uri.query().unwrap_or_default().as_bytes();
        return Ok(Redirect::to(&PageQuery::parse(&path, fields).url_with(&[])).into_response());
    }
    let mut cookies = server.cookies(&head);
    let user = match server.authenticate(&head).await {
        Ok(user) => user,
        Err(rejection) => {
            sign_in::remember_page(&mut cookies, &head);
            return Ok(cookies.attach_to(rejection));
        }
    };
    let context = server.page_context(&user, query).await?;
    if let Some(secret) = &user.new_form_secret {
        cookies.set(CookieKind::FormSecret, secret, None);
        server.record_audit(&head, Some(&user.session.user), "SignIn", None);
    }
    if context.query.path == "/change" {
        let page = changes::preview::page(&context, None).await;
        return Ok(cookies.attach_to(server.render_static(&user, &context, &page)));
    }
    let Some(page) = pages::render(&context).await else {
        let page = Page::failure("Not found", "There is no such page.", "Use the menu.");
        return Ok(cookies
            .attach_to((StatusCode::NOT_FOUND, server.render_static(&user, &context, &page))));
    };
    let notice =
        cookies.take(CookieKind::Notice).and_then(|sealed| user.session.open_notice(sealed));
    let updates = Some(live::updates_of(&context.query));
    Ok(cookies.attach_to(server.render(&user, &context, &page, updates, notice)))
}

/// Relative links work only on the level of the pages. So this leads from `/features/` to
/// `/features`, and from the sub-path `/leasehold` to `/leasehold/`.
fn corrected_path(path: &str, sub_path: &str) -> Option<String> {
    let is_page =
        |path: &str| MENU.iter().flat_map(|group| group.links).any(|(page, ..)| *page == path);
    if path == sub_path && !is_page(path) {
        return Some(format!("{sub_path}/"));
    }
    path.strip_suffix('/').filter(|page| is_page(page)).map(|page| format!("..{page}"))
}

async fn submit_action(
    State(server): State<Arc<DashboardServer>>,
    request: Request,
) -> HandlerResult {
    let (head, body) = request.into_parts();
    let (user, form) = server.read_verified_form(&head, body).await?;
    let context = server.page_context(&user, form).await?;
    let removes_own_node = context.query.text("what") == "remove"
        && context.query.number("of") == context.overview.status.answering_node;
    match changes::perform(&context).await {
        // This node is ending, so it could not answer the request that follows a redirect.
        Ok(_) if removes_own_node => {
            Ok(server.render_static(&user, &context, &pages::nodes::removed_page(&context)))
        }
        Ok(OperatorActionOutcome { mut notice, result_page }) => {
            if notice.len() > MAX_NOTICE_BYTES {
                notice.truncate(notice.floor_char_boundary(MAX_NOTICE_BYTES));
                notice.push('…');
            }
            let mut cookies = server.cookies(&head);
            cookies.set(
                CookieKind::Notice,
                &user.session.seal_notice(&notice),
                Some(NOTICE_LIFETIME),
            );
            Ok(cookies.attach_to(http::redirect(result_page)))
        }
        Err(status) => {
            let page = changes::preview::page(&context, Some(status)).await;
            Ok(server.render_static(&user, &context, &page))
        }
    }
}

async fn invite(State(server): State<Arc<DashboardServer>>, request: Request) -> HandlerResult {
    let (head, body) = request.into_parts();
    let (user, form) = server.read_verified_form(&head, body).await?;
    let context = server.page_context(&user, form).await?;
    let page = pages::people::invite(&context, &server.public_url(&head)).await;
    Ok(server.render_static(&user, &context, &page))
}

/// Shows the preview of an action whose fields are too large for a URL, such as an entitlement.
async fn preview_upload(
    State(server): State<Arc<DashboardServer>>,
    request: Request,
) -> HandlerResult {
    let (head, body) = request.into_parts();
    let (user, form) = server.read_verified_form(&head, body).await?;
    let context = server.page_context(&user, form).await?;
    Ok(server.render_static(&user, &context, &changes::preview::page(&context, None).await))
}

async fn run_diagnostics(
    State(server): State<Arc<DashboardServer>>,
    request: Request,
) -> HandlerResult {
    let (head, body) = request.into_parts();
    let (user, form) = server.read_verified_form(&head, body).await?;
    let request = v1::RunDiagnosticsRequest { all: form.text("from") == "all" };
    match user.api.diagnostics().run_diagnostics(request).await {
        Ok(_) => Ok(http::redirect("/diagnostics")),
        Err(status) => {
            let page =
                Page::new("Diagnostics", [result_section("The checks did not run", Err(status))]);
            Ok(server.render_static(&user, &server.page_context(&user, form).await?, &page))
        }
    }
}

async fn download_capacity(
    State(server): State<Arc<DashboardServer>>,
    head: Parts,
) -> HandlerResult {
    let user = server.authenticate(&head).await?;
    let query = parse_query(&head)?;
    let context = server.page_context(&user, query).await?;
    let (file_name, text) = pages::capacity_csv(&context).await.map_err(|status| {
        if status.code() == Code::InvalidArgument {
            return RejectionResponse::new(
                StatusCode::BAD_REQUEST,
                "Refused",
                status.message(),
                "",
            );
        }
        RejectionResponse::unavailable(status.message())
    })?;
    let disposition = format!("attachment; filename=\"{file_name}\"");
    let headers =
        [(CONTENT_TYPE, "text/csv; charset=utf-8"), (CONTENT_DISPOSITION, disposition.as_str())];
    Ok((headers, text).into_response())
}

impl DashboardServer {
    /// Builds the context of a page, with a fresh overview of the cluster.
    async fn page_context(
        &self,
        user: &SignedInUser,
        query: PageQuery,
    ) -> Result<PageContext, RejectionResponse> {
        let overview = overview::fetch(&user.api).await;
        let overview =
            overview.map_err(|status| RejectionResponse::unavailable(status.message()))?;
        Ok(PageContext::new(user, query, Arc::new(overview)))
    }

    /// The configured URL, or else that from which a verified form came. It has no final slash.
    fn public_url(&self, head: &Parts) -> String {
        let settings = &self.backend.settings;
        if let Some(origin) = &settings.origin {
            return format!("{origin}{}", settings.sub_path);
        }
        let [origin, referrer] = [ORIGIN, REFERER].map(|name| {
            head.headers.get(name).and_then(|value| value.to_str().ok()).unwrap_or_default()
        });
        let page = referrer.strip_prefix(origin).and_then(|rest| rest.split('?').next());
        let sub_path = page.and_then(|page| page.rsplit_once('/')).map_or("", |(path, _)| path);
        format!("{origin}{sub_path}")
    }

    fn render_static(&self, user: &SignedInUser, context: &PageContext, page: &Page) -> Response {
        self.render(user, context, page, None, None)
    }

    fn render(
        &self,
        user: &SignedInUser,
        context: &PageContext,
        page: &Page,
        stream: Option<LiveUpdates>,
        notice: Option<String>,
    ) -> Response {
        let Session { user: identity, csrf_token, .. } = &*user.session;
        let frame = PageFrame {
            who: format!("{} ({})", identity.name(), identity.role().as_str()),
            csrf_token: user.session_secret.is_some().then_some(csrf_token.as_str()),
            notice,
            menu: &MENU,
            path: &context.query.path,
        };
        let default_label = || Some(format!("Cluster {:.8}", self.backend.sessions.cluster_id()?));
        let label = self.backend.settings.label.clone().or_else(default_label);
        let document = HtmlDocument {
            product: PRODUCT,
            label: label.as_deref(),
            is_wall: context.query.text("wall") == "1",
            live: LiveFragment { headline: Some(overview::headline(&context.overview)), page },
            stream,
            frame: Some(frame),
        };
        html_response(StatusCode::OK, &document)
    }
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

pub(crate) async fn read_form(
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

/// Renders a page that reveals nothing about the cluster except its label, so it needs no session.
pub(crate) fn render_without_menu(
    status: StatusCode,
    label: Option<&str>,
    page: &Page,
) -> Response {
    let live = LiveFragment { headline: None, page };
    let document =
        HtmlDocument { product: PRODUCT, label, is_wall: false, live, stream: None, frame: None };
    html_response(status, &document)
}
