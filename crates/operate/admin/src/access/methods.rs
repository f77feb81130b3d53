//! The role-based access control (RBAC) table: the minimum role for each gRPC method of the
//! operators' API.
//!
//! The roles are ordered: `Viewer` < `Operator` < `Admin`. The access layer and the dashboard both
//! look methods up here.

use leasehold_transport::Role::{self, Admin, Operator, Viewer};

/// The gRPC path and the minimum role of each method on the operators' port.
const REQUIRED_ROLES: &[(&str, Role)] = &[
    ("/leasehold.v1.Admin/InitCluster", Admin),
    ("/leasehold.v1.Admin/Status", Viewer),
    ("/leasehold.v1.Admin/ShowLeader", Viewer),
    ("/leasehold.v1.Admin/ListMembers", Viewer),
    ("/leasehold.v1.Admin/ListSets", Viewer),
    ("/leasehold.v1.Admin/InstallEntitlement", Admin),
    ("/leasehold.v1.Admin/PreviewEntitlement", Viewer),
    ("/leasehold.v1.Admin/ShowEntitlement", Viewer),
    ("/leasehold.v1.Admin/Events", Viewer),
    ("/leasehold.v1.Admin/JoinCluster", Admin),
    ("/leasehold.v1.Admin/AddNode", Admin),
    ("/leasehold.v1.Admin/PromoteNode", Admin),
    ("/leasehold.v1.Admin/RemoveNode", Admin),
    ("/leasehold.v1.Admin/FenceNode", Operator),
    ("/leasehold.v1.Admin/UnfenceNode", Operator),
    ("/leasehold.v1.Admin/StepDown", Operator),
    ("/leasehold.v1.Admin/SetNodeAddress", Admin),
    ("/leasehold.v1.Admin/ShowTimings", Viewer),
    ("/leasehold.v1.Admin/SetTimings", Admin),
    ("/leasehold.v1.Admin/ShowLevel", Viewer),
    ("/leasehold.v1.Admin/ListOutages", Viewer),
    ("/leasehold.v1.Admin/AcknowledgeOutages", Operator),
    ("/leasehold.v1.Admin/RaiseLevel", Admin),
    ("/leasehold.v1.Audit/ListAudit", Viewer),
    ("/leasehold.v1.Certification/InstallClusterCertificate", Admin),
    ("/leasehold.v1.ClientCertificates/ListCertificates", Viewer),
    ("/leasehold.v1.ClientCertificates/RevokeCertificate", Admin),
    // The `Cloud` service manages the cluster's connection to the vendor.
    ("/leasehold.v1.Cloud/Enrol", Admin),
    ("/leasehold.v1.Cloud/CloudStatus", Viewer),
    ("/leasehold.v1.Cloud/AskVendor", Operator),
    ("/leasehold.v1.Cloud/SetCloudUrls", Admin),
    ("/leasehold.v1.Cloud/RenewIdentity", Admin),
    ("/leasehold.v1.Cloud/InstallVendorKeys", Admin),
    ("/leasehold.v1.Cloud/SampleReport", Viewer),
    ("/leasehold.v1.Cloud/ExportReport", Operator),
    ("/leasehold.v1.Cloud/ImportReply", Operator),
    ("/leasehold.v1.Dashboard/CreateSignInLink", Viewer),
    ("/leasehold.v1.Dashboard/ShowSettings", Viewer),
    ("/leasehold.v1.Dashboard/EndSession", Admin),
    ("/leasehold.v1.Dashboard/CreateInvitation", Admin),
    ("/leasehold.v1.Dashboard/ListSessions", Viewer),
    ("/leasehold.v1.Diagnostics/RunDiagnostics", Operator),
    ("/leasehold.v1.Diagnostics/ListDiagnostics", Viewer),
    ("/leasehold.v1.Diagnostics/ShowDiagnostics", Viewer),
    ("/leasehold.v1.Engines/ListHolders", Viewer),
    ("/leasehold.v1.Engines/ListDenials", Viewer),
    ("/leasehold.v1.Engines/Explain", Viewer),
    ("/leasehold.v1.Failover/ShowFailover", Viewer),
    ("/leasehold.v1.Failover/WhatIf", Viewer),
    ("/leasehold.v1.Failover/PreviewChange", Viewer),
    ("/leasehold.v1.Failover/PlaceSet", Admin),
    ("/leasehold.v1.Failover/SetTwoSites", Admin),
    ("/leasehold.v1.Failover/ActivateSet", Operator),
    ("/leasehold.v1.Failover/StandDownSet", Operator),
    ("/leasehold.v1.Failover/DrainSite", Operator),
    ("/leasehold.v1.Failover/ResumeSite", Operator),
    ("/leasehold.v1.History/ShowHistory", Viewer),
    ("/leasehold.v1.History/ShowCapacity", Viewer),
    ("/leasehold.v1.History/ListFormerFeatures", Viewer),
    ("/leasehold.v1.Policies/ApplyPolicy", Admin),
    ("/leasehold.v1.Policies/ShowPolicy", Viewer),
    ("/leasehold.v1.Policies/Evict", Operator),
    ("/leasehold.v1.Recovery/SaveBackup", Admin),
    ("/leasehold.v1.Recovery/ConfirmBackup", Admin),
    ("/leasehold.v1.Recovery/InspectSurvivor", Viewer),
    ("/leasehold.v1.Recovery/SealSurvivor", Admin),
    ("/leasehold.v1.Recovery/ResumeSurvivor", Admin),
    ("/leasehold.v1.Tenants/ListTenants", Viewer),
    ("/leasehold.v1.TenantUsage/UsageByMonth", Viewer),
    ("/leasehold.v1.TenantUsage/ShowTenantHistory", Viewer),
    ("/leasehold.v1.Usage/UsageTotals", Viewer),
    ("/leasehold.v1.Usage/UsageByDay", Viewer),
    ("/leasehold.v1.Usage/SalvageUsage", Operator),
    ("/grpc.reflection.v1.ServerReflection/ServerReflectionInfo", Viewer),
    ("/grpc.reflection.v1alpha.ServerReflection/ServerReflectionInfo", Viewer),
];

/// The gRPC services of the operators' API.
pub const ADMIN_SERVICES: [&str; 15] = [
    "leasehold.v1.Admin",
    "leasehold.v1.Audit",
    "leasehold.v1.Certification",
    "leasehold.v1.ClientCertificates",
    "leasehold.v1.Cloud",
    "leasehold.v1.Dashboard",
    "leasehold.v1.Diagnostics",
    "leasehold.v1.Engines",
    "leasehold.v1.Failover",
    "leasehold.v1.History",
    "leasehold.v1.Policies",
    "leasehold.v1.Recovery",
    "leasehold.v1.TenantUsage",
    "leasehold.v1.Tenants",
    "leasehold.v1.Usage",
];

/// The minimum role for the method at `path`. This fails closed: a method that is missing from the
/// table needs `Admin`.
pub fn required_role(path: &str) -> Role {
    let row = REQUIRED_ROLES.iter().find(|(listed_path, _)| *listed_path == path);
    row.map_or(Admin, |(_, role)| *role)
}

/// The last segment of a gRPC path, such as `RemoveNode`.
pub(super) fn method_name(path: &str) -> &str {
    path.rsplit_once('/').map_or(path, |(_, name)| name)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::access::parameters::DESCRIPTORS;

    #[test]
    fn every_request_of_operators_has_one_row() {
        let served = ADMIN_SERVICES.iter().flat_map(|name| {
            let service = DESCRIPTORS.get_service_by_name(name).unwrap();
            let methods: Vec<_> = service.methods().collect();
            methods.into_iter().map(move |method| format!("/{name}/{}", method.name()))
        });
        let served: BTreeSet<String> = served.collect();
        let listed = REQUIRED_ROLES.iter().map(|(path, _)| (*path).to_owned());
        let listed: BTreeSet<String> = listed.filter(|path| path.contains("leasehold")).collect();
        assert_eq!(listed, served);
    }
}
