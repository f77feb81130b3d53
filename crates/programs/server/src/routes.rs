//! gRPC routing: which services and tower middleware each listener gets.
//!
//! Engines (the programs that check out licenses) get the licensing service and gRPC health.
//! Operators get the admin services behind the role check, and the dashboard calls the same
//! services in process. Other nodes get the internal services.

use std::sync::{Arc, LazyLock};

use futures::future::Either;
use leasehold_actor::{BoxError, CancellationToken};
use leasehold_admin::access::{ADMIN_SERVICES, AccessLayer};
use leasehold_admin::doctor::service::DoctorService;
use leasehold_admin::monitor::LICENSING_SERVICE;
use leasehold_admin::routes::unguarded_routes;
use leasehold_admin::service::AdminService;
use leasehold_admin::service::dashboard::DashboardService;
use leasehold_dashboard::{AdminServices, DashboardBackend, DashboardSettings, SessionStore};
use leasehold_node::config::DashboardOptions;
use leasehold_node::services::licensing::LicensingService;
use leasehold_transport::{Listener, MeteringLayer, serve_grpc, serve_http};
use leasehold_types::limits::ENGINE_REQUEST_BYTES_MAX;
use leasehold_wire::FILE_DESCRIPTOR_SET;
use leasehold_wire::v1::failures_server::FailuresServer;
use leasehold_wire::v1::licensing_server::LicensingServer;
use leasehold_wire::v1::start_check_server::StartCheckServer;
use tonic::body::Body;
use tonic::codegen::http::{Request, Response};
use tonic::service::Routes;
use tonic::{Code, Status};
use tonic_health::pb::health_server::{Health, HealthServer};
use tower::util::MapResponseLayer;
use tower::{Layer, Service, ServiceBuilder};

use crate::cluster_check::{ClusterCheck, OwnCluster};

const FAILURES_SERVICE: &str = "leasehold.v1.Failures";
const START_CHECK_SERVICE: &str = "leasehold.v1.StartCheck";
const HEALTH_SERVICE: &str = "grpc.health.v1.Health";
const REFLECTION_SERVICES: [&str; 2] =
    ["grpc.reflection.v1.ServerReflection", "grpc.reflection.v1alpha.ServerReflection"];

pub(crate) async fn serve_engines<H: Health>(
    listener: Listener,
    licensing: LicensingService,
    health: HealthServer<H>,
    own: OwnCluster,
    stop: CancellationToken,
) -> Result<(), BoxError> {
    let failures =
        FailuresServer::new(licensing.clone()).max_decoding_message_size(ENGINE_REQUEST_BYTES_MAX);
    let start_check = StartCheckServer::new(licensing.clone())
        .max_decoding_message_size(ENGINE_REQUEST_BYTES_MAX);
    let licensing =
        LicensingServer::new(licensing).max_decoding_message_size(ENGINE_REQUEST_BYTES_MAX);
    let services = &[LICENSING_SERVICE, FAILURES_SERVICE, START_CHECK_SERVICE, HEALTH_SERVICE];
    let router = Routes::new(health).add_service(failures).add_service(start_check);
    let router = with_reflection(router, services);
    // The hot path: licensing requests bypass the router, which costs several heap allocations for
    // each request.
    let routes = tower::service_fn(move |request: Request<Body>| {
        if request.uri().path().split('/').nth(1) == Some(LICENSING_SERVICE) {
            Either::Left(licensing.clone().call(request))
        } else {
            Either::Right(router.clone().call(request))
        }
    });
    serve_with_explanations(listener, ClusterCheck { own, inner: routes }, stop).await;
    Ok(())
}

/// The services for operators, behind the role check. The command line calls them over gRPC, and
/// the dashboard calls them in process.
#[derive(Clone)]
pub(crate) struct OperatorsApi {
    services: AdminServices,
    access: AccessLayer,
    sessions: SessionStore,
    own: OwnCluster,
}

impl OperatorsApi {
    pub(crate) fn new(
        admin: AdminService,
        dashboard: DashboardService,
        doctor: DoctorService,
    ) -> Self {
        let AdminService { clock, context, .. } = &admin;
        let access =
            AccessLayer { node: context.node, clock: clock.clone(), audit: context.audit.clone() };
        let own = OwnCluster::new(context.consensus.clone());
        let sessions = dashboard.sessions.clone();
        let routes = with_reflection(unguarded_routes(admin, dashboard, doctor), &ADMIN_SERVICES);
        Self { services: AdminServices::new(access.layer(routes)), access, sessions, own }
    }

    pub(crate) async fn serve(
        self,
        listener: Listener,
        stop: CancellationToken,
    ) -> Result<(), BoxError> {
        listener.report_rejections(Box::new(move |peer, reason, holder| {
            self.access.record_rejected(peer, reason, holder)
        }));
        serve_with_explanations(
            listener,
            ClusterCheck { own: self.own, inner: self.services },
            stop,
        )
        .await;
        Ok(())
    }

    pub(crate) async fn serve_dashboard(
        self,
        listener: Listener,
        options: DashboardOptions,
        stop: CancellationToken,
    ) -> Result<(), BoxError> {
        let Self { services, access, sessions, .. } = self;
        let (origin, sub_path) = options.url.map(|url| (url.origin, url.path)).unzip();
        let settings = DashboardSettings {
            origin,
            sub_path: sub_path.unwrap_or_default(),
            label: options.label,
            trusted_proxies: options.trusted_proxies,
            identity_proxy: options.identity,
        };
        let router = leasehold_dashboard::router(DashboardBackend {
            services,
            node_id: access.node.0,
            record_audit: Arc::new(move |entry| access.record(entry)),
            sessions,
            settings,
            is_encrypted: listener.is_encrypted(),
            shutdown: stop.clone(),
        });
        serve_http(listener, router, stop).await;
        Ok(())
    }
}

/// Serves engines or operators. If they send a malformed request, the response explains their
/// mistake. Other nodes don't need that ([`serve_peers`]).
async fn serve_with_explanations<S>(listener: Listener, services: S, stop: CancellationToken)
where
    S: Service<Request<Body>, Response = Response<Body>, Error = !>,
    S: Clone + Send + 'static,
    S::Future: Send + 'static,
{
    let service = ServiceBuilder::new()
        // Limits the memory that each client's requests may take, and how slowly they may arrive.
        .layer(MeteringLayer)
        .layer(MapResponseLayer::new(explain_client_errors))
        .service(services);
    serve_grpc(listener, service, stop).await;
}

pub(crate) async fn serve_peers(
    listener: Listener,
    routes: Routes,
    stop: CancellationToken,
) -> Result<(), BoxError> {
    let service = ServiceBuilder::new().layer(MeteringLayer).service(routes.prepare());
    serve_grpc(listener, service, stop).await;
    Ok(())
}

/// Adds both versions of gRPC reflection, because many clients support only the older one, v1alpha.
/// They are built at their first use, because decoding the descriptors would delay each start.
fn with_reflection(routes: Routes, services: &'static [&str]) -> Routes {
    let reflection_routes = Arc::new(LazyLock::new(|| {
        let current = reflection(services).build_v1().expect("the built-in descriptors are valid");
        let older = reflection(services).build_v1alpha().expect("the same descriptors");
        Routes::new(current).add_service(older).prepare()
    }));
    let fallback =
        tower::service_fn(move |request| Routes::clone(&reflection_routes).call(request));
    Routes::from(routes.into_axum_router().fallback_service(fallback)).prepare()
}

/// Configures gRPC reflection to list `services`, and reflection itself.
fn reflection(services: &[&str]) -> tonic_reflection::server::Builder<'static> {
    let builder = tonic_reflection::server::Builder::configure()
        .register_encoded_file_descriptor_set(FILE_DESCRIPTOR_SET)
        .register_encoded_file_descriptor_set(tonic_health::pb::FILE_DESCRIPTOR_SET)
        .register_encoded_file_descriptor_set(tonic_reflection::pb::v1::FILE_DESCRIPTOR_SET)
        .register_encoded_file_descriptor_set(tonic_reflection::pb::v1alpha::FILE_DESCRIPTOR_SET);
    let names = services.iter().chain(&REFLECTION_SERVICES);
    names.fold(builder, |builder, name| builder.with_service_name(*name))
}

/// For each client mistake: the code and a part of the message that tonic returns, and the
/// explanation for the client.
const CLIENT_ERROR_EXPLANATIONS: [(Code, &str, &str); 3] = [
    (Code::Internal, "failed to decode Protobuf message", "the request can't be read"),
    (Code::OutOfRange, "decoded message length too large", "the request is too large: split it"),
    (
        Code::Unimplemented,
        "Content is compressed",
        "this node accepts no compressed requests: turn compression off",
    ),
];

/// Rewrites a response in which tonic has rejected a malformed request. Tonic does so before any
/// service sees the request, with misleading codes: `INTERNAL` suggests a bug in the node, and
/// `UNIMPLEMENTED` that the node is too old. This function returns `INVALID_ARGUMENT` instead. It
/// is applied to every response.
fn explain_client_errors<B>(mut response: Response<B>) -> Response<B> {
    // Most responses have no status in their headers, because the status follows the body. The
    // errors that are explained here have no body.
    let Some(status) = Status::from_header_map(response.headers()) else { return response };
    let matching_row = CLIENT_ERROR_EXPLANATIONS.iter().find(|(code, library_message, _)| {
        *code == status.code() && status.message().contains(library_message)
    });
    if let Some((.., explanation)) = matching_row {
        let status = Status::invalid_argument(format!("{explanation}: {}", status.message()));
        // This can't fail, because the text has only characters that a header may have.
        let _ = status.add_header(response.headers_mut());
    }
    response
}
