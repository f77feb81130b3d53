//! The gRPC routes of the operators' API.

use leasehold_node::salvage::JOURNAL_BYTES_MAX;
use leasehold_wire::v1::admin_server::AdminServer;
use leasehold_wire::v1::audit_server::AuditServer;
use leasehold_wire::v1::certification_server::CertificationServer;
use leasehold_wire::v1::client_certificates_server::ClientCertificatesServer;
use leasehold_wire::v1::cloud_server::CloudServer;
use leasehold_wire::v1::dashboard_server::DashboardServer;
use leasehold_wire::v1::diagnostics_server::DiagnosticsServer;
use leasehold_wire::v1::engines_server::EnginesServer;
use leasehold_wire::v1::failover_server::FailoverServer;
use leasehold_wire::v1::history_server::HistoryServer;
use leasehold_wire::v1::policies_server::PoliciesServer;
use leasehold_wire::v1::recovery_server::RecoveryServer;
use leasehold_wire::v1::tenant_usage_server::TenantUsageServer;
use leasehold_wire::v1::tenants_server::TenantsServer;
use leasehold_wire::v1::usage_server::UsageServer;
use tonic::service::Routes;

use crate::doctor::service::DoctorService;
use crate::service::AdminService;
use crate::service::audit::AuditService;
use crate::service::certification::CertificationService;
use crate::service::client_certificates::ClientCertificatesService;
use crate::service::cloud::CloudService;
use crate::service::dashboard::DashboardService;
use crate::service::engines::EnginesService;
use crate::service::failover::FailoverService;
use crate::service::history::HistoryService;
use crate::service::policy::PolicyService;
use crate::service::recovery::RecoveryService;
use crate::service::tenant_usage::TenantUsageService;
use crate::service::tenants::TenantsService;
use crate::service::usage::UsageService;

/// Routes to all services for operators. The caller must put them behind the
/// [role check](crate::access::AccessLayer).
#[must_use]
pub fn unguarded_routes(
    admin: AdminService,
    dashboard: DashboardService,
    doctor: DoctorService,
) -> Routes {
    let clock = admin.clock.clone();
    let context = admin.context.clone();
    let failover = FailoverService {
        clock: clock.clone(),
        context: context.clone(),
        membership: admin.membership.clone(),
    };
    let recovery = RecoveryService::new(context.clone(), admin.membership.clone());
    let policy = PolicyService::new(&admin);
    Routes::new(AdminServer::new(admin))
        .add_service(RecoveryServer::new(recovery))
        .add_service(PoliciesServer::new(policy))
        .add_service(FailoverServer::new(failover))
        .add_service(
            UsageServer::new(UsageService { context: context.clone() })
                .max_decoding_message_size(JOURNAL_BYTES_MAX),
        )
        .add_service(AuditServer::new(AuditService { context: context.clone() }))
        .add_service(EnginesServer::new(EnginesService { context: context.clone() }))
        .add_service(TenantsServer::new(TenantsService { context: context.clone() }))
        .add_service(TenantUsageServer::new(TenantUsageService { context: context.clone() }))
        .add_service(HistoryServer::new(HistoryService { context: context.clone() }))
        .add_service(CertificationServer::new(CertificationService { context: context.clone() }))
        .add_service(ClientCertificatesServer::new(ClientCertificatesService {
            context: context.clone(),
        }))
        .add_service(CloudServer::new(CloudService { clock, context }))
        .add_service(DashboardServer::new(dashboard))
        .add_service(DiagnosticsServer::new(doctor))
}
