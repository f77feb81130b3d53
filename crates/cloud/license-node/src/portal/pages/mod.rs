//! The pages for the vendor's sales, support and billing. They need no script, and a server keeps
//! nothing between two requests except its rate limits and one closed statement.
//!
//! A form is posted to the path of its page. If the change is rejected, the same function builds the
//! page again from the posted fields, so it shows what was typed. Pages read from the store, and make
//! their changes through the [`leasehold_office::operations::Office`]. Each form is a [`Submission`],
//! so it is safe to send twice, and from a stale page.

mod attention;
mod cells;
mod codes;
mod customers;
mod installation;
mod order_forms;
mod orders;
mod set_forms;
mod sign_in;
mod statements;
mod support;
mod usage;
mod visit;

use std::sync::Arc;
use std::time::Instant;

use axum::Router;
use axum::body::Body;
use axum::extract::{Request, State};
use axum::http::header::{ALLOW, RETRY_AFTER};
use axum::http::request::Parts;
use axum::http::{Method, StatusCode};
use axum::middleware::map_response;
use axum::response::{IntoResponse, Response};
use leasehold_office::access::Permission;
use leasehold_office::operations::submission::Submission;
use leasehold_office::rejection::{Rejection, RejectionKind};
use leasehold_office::store::{is_unavailable, with_deadline};
use leasehold_pages::http::{self, MAX_QUERY_BYTES};
use leasehold_pages::{
    Block, HtmlDocument, Icon, LiveFragment, MenuGroup, Page, PageFrame, PageQuery, Section, Tone,
    to_sentence,
};
use leasehold_types::limits::ENTITLEMENT_BYTES_MAX;
use leasehold_types::names::ClientId;

use self::statements::StatementLoader;
use self::visit::{Answer, NONCE_FIELD, Visit, submission};
use super::Portal;
use crate::service::rate_limiter::ClientRateLimiter;

pub(super) use sign_in::SignInOptions;

const MENU: [MenuGroup; 1] = [MenuGroup {
    heading: "",
    links: &[
        ("/", "Attention", Icon::Pulse),
        ("/search", "Customers", Icon::People),
        ("/statements", "Statements", Icon::Document),
        ("/events", "Events", Icon::Clock),
    ],
}];
/// Fits a report file, and the text of a sets file, whose encoding in a form may triple it.
const FORM_BYTES_MAX: usize = 3 * ENTITLEMENT_BYTES_MAX + (16 << 10);
/// Far more than a person can click.
const REQUESTS_PER_MINUTE: u32 = 600;

struct PageServer {
    portal: Portal,
    sign_in: SignInOptions,
    failed_sign_ins: ClientRateLimiter,
    requests: ClientRateLimiter,
    statements: StatementLoader,
}

/// Ends a request before it reaches a page.
#[derive(Debug, thiserror::Error)]
#[error("{1}")]
struct Refusal(StatusCode, String);

fn refuse(status: StatusCode, reason: impl Into<String>) -> anyhow::Error {
    Refusal(status, reason.into()).into()
}

pub(super) fn router(portal: Portal, options: &SignInOptions) -> Router {
    let server = PageServer {
        failed_sign_ins: ClientRateLimiter::with_trusted_proxies(&portal.proxies),
        portal,
        sign_in: options.clone(),
        requests: ClientRateLimiter::per_minute(REQUESTS_PER_MINUTE),
        statements: StatementLoader::default(),
    };
    http::assets()
        .fallback(handle_request)
        .layer(map_response(http::add_security_headers))
        .with_state(Arc::new(server))
}

async fn handle_request(State(server): State<Arc<PageServer>>, request: Request) -> Response {
    let (head, body) = request.into_parts();
    if ![Method::GET, Method::HEAD, Method::POST].contains(&head.method) {
        return (StatusCode::METHOD_NOT_ALLOWED, [(ALLOW, "GET, HEAD, POST")]).into_response();
    }
    Box::pin(server.respond(&head, body)).await.unwrap_or_else(|error| render_error(&error, None))
}

impl PageServer {
    async fn respond(&self, head: &Parts, body: Body) -> anyhow::Result<Response> {
        if head.uri.path() == "/sign-in" {
            return self.handle_sign_in(head, body).await;
        }
        let (person, session) = match with_deadline(self.authenticate(head)).await {
            Err(error) if sign_in::is_repeated_sign_out(head, &error) => {
                return Ok(sign_in::signed_out_page());
            }
            result => result?,
        };
        if !self.requests.admit(ClientId::from_name(&person.name), Instant::now()) {
            let reason =
                format!("You have sent {REQUESTS_PER_MINUTE} requests in a minute. Wait a minute.");
            return Err(refuse(StatusCode::TOO_MANY_REQUESTS, reason));
        }
        let fields = read_fields(head, body, FORM_BYTES_MAX).await?;
        let office = self.portal.office(&person.name);
        let mut visit = Visit { office, person, session, fields, nonce: Submission::new_nonce()? };
        let result = if head.method == Method::POST {
            self.handle_form(head, &mut visit).await
        } else {
            self.show(&visit).await
        };
        Ok(match result {
            Ok(Answer::Page(page)) => render(StatusCode::OK, &page, Some(&visit)),
            Ok(Answer::Other(response)) => response,
            Err(error) => render_error(&error, Some(&visit)),
        })
    }

    async fn show(&self, visit: &Visit) -> anyhow::Result<Answer> {
        Ok(Answer::Page(match visit.fields.path.as_str() {
            "/" => attention::page(visit).await?,
            "/events" => attention::events_page(visit).await?,
            "/search" => customers::search_page(visit).await?,
            "/customer" => customers::customer_page(visit).await?,
            "/installation" => installation::page(visit).await?,
            "/order" => orders::page(visit).await?,
            "/move" => installation::move_page(visit).await?,
            "/code" => codes::page(visit).await?,
            "/flags" => support::flags_page(visit).await?,
            "/key-set.json" => return support::key_set(visit).await,
            "/statements" => statements::list_page(visit).await?,
            "/statement" | "/statement.csv" | "/statement.json" => {
                let rejection: Rejection = match statements::show(visit, &self.statements).await {
                    Ok(answer) => return Ok(answer),
                    Err(error) => error.downcast()?,
                };
                return Ok(show_rejection(visit, statements::list_page(visit).await?, &rejection));
            }
            _ => return Err(refuse(StatusCode::NOT_FOUND, "There is no such page. Use the menu.")),
        }))
    }

    async fn change(&self, head: &Parts, visit: &Visit) -> anyhow::Result<Answer> {
        use Permission::{CloseMonths, MakeCodes, Sell, ServeClusters};
        match visit.fields.path.as_str() {
            "/sign-out" => self.sign_out(head, visit).await,
            "/search" => customers::add(visit.require(Sell)?).await,
            "/customer" => customers::change(visit.require(Sell)?).await,
            "/installation" => {
                support::answer_report(visit.require(ServeClusters)?, &self.portal.reports).await
            }
            "/move" => installation::move_or_rename(visit.require(Sell)?).await,
            "/order" => orders::submit(visit.require(Sell)?).await,
            "/code" => codes::make(visit.require(MakeCodes)?).await,
            "/flags" => support::clear_flags(visit.require(ServeClusters)?).await,
            "/statement" => statements::close(visit.require(CloseMonths)?, &self.statements).await,
            _ => Err(refuse(StatusCode::NOT_FOUND, "There is no such form.")),
        }
    }

    /// Makes the change, or shows the form again with the reason why it was rejected.
    async fn handle_form(&self, head: &Parts, visit: &mut Visit) -> anyhow::Result<Answer> {
        if !visit.person.has_csrf_token(visit.fields.text("token")) {
            let reason = "The form is not from this session. Open its page again.";
            return Err(refuse(StatusCode::FORBIDDEN, reason));
        }
        visit.office.submission = Some(submission(&visit.fields)?);
        // Links repeat the fields of their page, so they must not get a secret or a file.
        visit.fields.set("token", String::new());
        visit.fields.set(NONCE_FIELD, String::new());
        let rejection: Rejection = match self.change(head, visit).await {
            Ok(answer) => return Ok(answer),
            Err(error) => error.downcast()?,
        };
        visit.fields.set(support::REPORT_FIELD, String::new());
        let Answer::Page(page) = self.show(visit).await? else { return Err(rejection.into()) };
        Ok(show_rejection(visit, page, &rejection))
    }
}

/// Shows the reason at the top of the page, and at its field.
fn show_rejection(visit: &Visit, mut page: Page, rejection: &Rejection) -> Answer {
    let message = to_sentence(&rejection.message);
    let text = match page.mark_field(&rejection.field, &message) {
        Some(label) => {
            format!("Check “{label}”. {}", message.lines().next().unwrap_or_default())
        }
        None => message,
    };
    page.sections.insert(0, Section::new("Nothing was changed", [Block::notice(Tone::Bad, text)]));
    Answer::Other(render(status_of(rejection), &page, Some(visit)))
}

/// Returns the query of a GET, or the form of a same-origin POST.
async fn read_fields(head: &Parts, body: Body, bytes_max: usize) -> anyhow::Result<PageQuery> {
    let fields = if head.method == Method::POST {
        if !http::is_same_origin(&head.headers, None) {
            let reason = "The form came from another site. If a proxy is in front of the License \
                          Node, it must pass the header Host on unchanged.";
            return Err(refuse(StatusCode::FORBIDDEN, reason));
        }
        let reason = "The form is too large, or has not arrived whole. A file may have 1 MiB. Go \
                      back, and check the file.";
        let form = http::read_form(head, body, bytes_max).await;
        form.ok_or_else(|| refuse(StatusCode::PAYLOAD_TOO_LARGE, reason))?
    } else {
        let query = head.uri.query().unwrap_or_default();
        if query.len() > MAX_QUERY_BYTES {
            let reason =
                format!("The address has more than {MAX_QUERY_BYTES} bytes. Type a shorter text.");
            return Err(refuse(StatusCode::URI_TOO_LONG, reason));
        }
        PageQuery::parse(head.uri.path(), query.as_bytes())
    };
    // PostgreSQL can't even compare such a text.
    if let Some((name, _)) = fields.fields_except(&[]).iter().find(|(_, text)| text.contains('\0'))
    {
        let reason = format!("The field {name} has a NUL character. Go back, and remove it.");
        return Err(refuse(StatusCode::BAD_REQUEST, reason));
    }
    Ok(fields)
}

fn status_of(rejection: &Rejection) -> StatusCode {
    match rejection.kind {
        RejectionKind::Invalid => StatusCode::BAD_REQUEST,
        RejectionKind::NotFound => StatusCode::NOT_FOUND,
        RejectionKind::Conflict => StatusCode::CONFLICT,
    }
}

fn render_error(error: &anyhow::Error, visit: Option<&Visit>) -> Response {
    let (status, what) = if let Some(Refusal(status, reason)) = error.downcast_ref() {
        (*status, reason.clone())
    } else if let Some(rejection) = error.downcast_ref::<Rejection>() {
        (
            status_of(rejection),
            to_sentence(&format!("field {}: {}", rejection.field, rejection.message)),
        )
    } else if is_unavailable(error) {
        let what = "The database can't be reached. Reload this page in a few seconds.";
        (StatusCode::SERVICE_UNAVAILABLE, what.to_owned())
    } else {
        tracing::error!("a page failed: {error:#}");
        (StatusCode::INTERNAL_SERVER_ERROR, "The server's log says why this failed.".to_owned())
    };
    let (title, retry_after_s) = match status {
        StatusCode::UNAUTHORIZED => ("Sign in", None),
        StatusCode::NOT_FOUND => ("Not found", None),
        StatusCode::TOO_MANY_REQUESTS => ("Too many requests", Some("60")),
        StatusCode::SERVICE_UNAVAILABLE => ("Not available", Some("5")),
        StatusCode::INTERNAL_SERVER_ERROR => ("Internal error", None),
        _ => ("Refused", None),
    };
    let retry_after = retry_after_s.map(|seconds| [(RETRY_AFTER, seconds)]);
    (retry_after, render(status, &Page::failure(title, &what, ""), visit)).into_response()
}

fn render(status: StatusCode, page: &Page, visit: Option<&Visit>) -> Response {
    let frame = visit.map(|Visit { person, session, fields, .. }| PageFrame {
        who: format!("{} ({})", person.name, person.role.as_str()),
        csrf_token: session.as_ref().map(|_| person.csrf_token.as_str()),
        notice: fields.has("saved").then(|| "Your change is saved.".to_owned()),
        menu: &MENU,
        path: &fields.path,
    });
    let live = LiveFragment { headline: None, page };
    http::html_response(
        status,
        &HtmlDocument {
            product: "License Node",
            label: None,
            is_wall: false,
            live,
            stream: None,
            frame,
        },
    )
}
