//! The gRPC services and methods of the operators' API.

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

/// The last segment of a gRPC path, such as `RemoveNode`.
pub(super) fn method_name(path: &str) -> &str {
    path.rsplit_once('/').map_or(path, |(_, name)| name)
}

#[cfg(test)]
mod tests {
    use leasehold_display::{Operation, READ_METHODS};

    use super::*;
    use crate::access::parameters::DESCRIPTORS;

    /// Roles go by a method's name alone, so no two services may share one.
    #[test]
    fn every_method_has_a_name_of_its_own_and_is_either_a_read_or_an_operation() {
        let mut seen = std::collections::BTreeSet::new();
        for service in ADMIN_SERVICES {
            for method in DESCRIPTORS.get_service_by_name(service).unwrap().methods() {
                let name = method.name();
                let is_read = READ_METHODS.contains(&name);
                assert_ne!(is_read, Operation::from_method(name).is_some(), "{name}");
                assert!(seen.insert(name.to_owned()), "{name}");
            }
        }
    }
}
