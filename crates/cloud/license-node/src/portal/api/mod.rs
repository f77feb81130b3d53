//! The HTTP API for CRM and billing systems. `openapi.yaml`, beside `Cargo.toml`, describes it, and
//! `tests/system/office-api` compares the two.
//!
//! Each request passes [`gate`], which checks its token, rate and role. [`request`] parses it, a
//! handler calls the office, and [`error`] turns any failure into JSON.

mod body;
mod clusters;
mod customers;
mod error;
mod events;
mod gate;
mod orders;
mod request;
mod statements;

use std::sync::Arc;

use axum::extract::{Request, State};
use axum::http::header::{CACHE_CONTROL, CONTENT_TYPE, X_CONTENT_TYPE_OPTIONS};
use axum::http::{Method, StatusCode};
use axum::response::{IntoResponse, Response};
use axum::routing::{self, MethodFilter, MethodRouter};
use axum::{Json, Router, middleware};
use futures::FutureExt as _;
use futures::future::BoxFuture;
use leasehold_office::access::Permission::{
    self, CloseMonths, MakeCodes, Read, Sell, ServeClusters,
};
use serde::Serialize;
use serde_json::{Value, json};

use self::error::{ApiError, ErrorCode};
use self::gate::Gate;
use self::request::ApiRequest;
use super::Portal;

const OPENAPI: &str = include_str!("../../../openapi.yaml");

type Answer = anyhow::Result<Response>;
type Operation = MethodRouter<Arc<Gate>>;
/// The names of the query parameters that an operation accepts.
type QueryNames = &'static [&'static str];

pub(super) fn router(portal: Portal) -> Router {
    let mut router = Router::new();
    for (path, operation) in operations() {
        router = router.route(&format!("/v1{path}"), operation);
    }
    let router = router
        .method_not_allowed_fallback(async |method: Method| {
            ErrorCode::MethodNotAllowed.with(format!("this path has no {method}"))
        })
        .fallback(async || ErrorCode::NotFound.with("no such path: see /api/v1/openapi.yaml"))
        .layer(middleware::map_response(async |response: Response| {
            ([(CACHE_CONTROL, "no-store"), (X_CONTENT_TYPE_OPTIONS, "nosniff")], response)
        }));
    Router::new().nest("/api", router.with_state(Arc::new(Gate::new(portal))))
}

/// The answer to a request that the server can't handle now.
pub(super) fn unavailable() -> Response {
    ApiError::unavailable().into_response()
}

fn operations() -> Vec<(&'static str, Operation)> {
    const INSTALLATIONS: QueryNames = &["after", "limit", "customer_id", "legacy"];
    const USAGE: QueryNames = &["after", "limit", "customer_id", "installation", "month"];
    vec![
        ("/openapi.yaml", routing::get(([(CONTENT_TYPE, "application/yaml")], OPENAPI))),
        ("/customers", get(&["after", "limit", "name", "external_id"], customers::list)),
        ("/customers", post(Sell, customers::add)),
        ("/customers/{customer_id}", get(&[], customers::show)),
        ("/customers/{customer_id}", patch(Sell, customers::change)),
        ("/installations", get(INSTALLATIONS, customers::list_installations)),
        ("/installations", post(Sell, customers::add_installation)),
        ("/installations/{installation}", get(&[], customers::show_installation)),
        ("/installations/{installation}", patch(Sell, customers::change_installation)),
        ("/installations/{installation}/codes", post(MakeCodes, customers::make_code)),
        ("/installations/{installation}/order-previews", post(Read, orders::preview)),
        ("/installations/{installation}/orders", get(&["after", "limit"], orders::list)),
        ("/installations/{installation}/orders", post(Sell, orders::place)),
        ("/clusters", get(&["after", "limit", "customer_id", "installation"], clusters::list)),
        ("/clusters/{cluster}", get(&[], clusters::show)),
        ("/clusters/{cluster}/retire", post(ServeClusters, clusters::retire)),
        ("/clusters/{cluster}/reconcile", post(ServeClusters, clusters::reconcile)),
        ("/usage", get(USAGE, clusters::usage)),
        ("/statements", get(&["after", "limit"], statements::list)),
        ("/statements", post(CloseMonths, statements::close)),
        ("/statements/{month}", get(&["customer_id"], statements::show)),
        ("/statements/{month}/csv", get(&["customer_id", "by_set"], statements::show_csv)),
        ("/statements/{month}/preview", get(&[], statements::preview)),
        ("/events", get(&["after", "limit", "installation", "notices"], events::list)),
    ]
}

/// An `async fn` that answers a request. As a trait object, it spares the build one copy of axum's
/// generic code for each operation.
trait ApiHandler: Send + Sync + 'static {
    fn handle(&self, request: ApiRequest) -> BoxFuture<'static, Answer>;
}

impl<Function, Work> ApiHandler for Function
where
    Function: Fn(ApiRequest) -> Work + Send + Sync + 'static,
    Work: Future<Output = Answer> + Send + 'static,
{
    fn handle(&self, request: ApiRequest) -> BoxFuture<'static, Answer> {
        self(request).boxed()
    }
}

fn get(query: QueryNames, handler: impl ApiHandler) -> Operation {
    operation(MethodFilter::GET, Read, query, Arc::new(handler))
}

fn post(permission: Permission, handler: impl ApiHandler) -> Operation {
    operation(MethodFilter::POST, permission, &[], Arc::new(handler))
}

fn patch(permission: Permission, handler: impl ApiHandler) -> Operation {
    operation(MethodFilter::PATCH, permission, &[], Arc::new(handler))
}

fn operation(
    method: MethodFilter,
    permission: Permission,
    query: QueryNames,
    handler: Arc<dyn ApiHandler>,
) -> Operation {
    routing::on(method, move |State(gate): State<Arc<Gate>>, request: Request| async move {
        let office = gate.admit(request.headers(), permission).await?;
        let request = ApiRequest::read(office, request, query).await?;
        handler.handle(request).await.map_err(ApiError::from)
    })
}

fn ok(body: impl Serialize) -> Response {
    Json(body).into_response()
}

fn created(body: impl Serialize) -> Response {
    (StatusCode::CREATED, Json(body)).into_response()
}

fn list_page(items: impl Iterator<Item = Value>, next: Option<impl Serialize>) -> Response {
    ok(Value::from_iter([("items", items.collect()), ("next", json!(next))]))
}

fn with_warnings(mut answer: Value, warnings: Vec<String>) -> Value {
    if !warnings.is_empty() {
        answer["warnings"] = warnings.into();
    }
    answer
}
