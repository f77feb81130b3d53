//! The requests of the operators' API. Each *operation*, a request that changes something, has one row here.
//! The check of roles, the audit trail and the dashboard's buttons all read it.

use leasehold_transport::Role;

macro_rules! operations {
    ($($method:ident: $role:ident, $words:literal $(, $subject:literal)?;)*) => {
        /// Each has the name of its gRPC method.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum Operation {
            $($method,)*
        }

        impl Operation {
            #[must_use]
            pub fn from_method(method: &str) -> Option<Self> {
                match method {
                    $(stringify!($method) => Some(Self::$method),)*
                    _ => None,
                }
            }

            fn row(self) -> (Role, &'static str, &'static [&'static str]) {
                match self {
                    $(Self::$method => (Role::$role, $words, &[$($subject)?]),)*
                }
            }
        }
    };
}

// The least role, the words in the audit trail, and the field of the request that follows them.
operations! {
    AcknowledgeOutages: Operator, "acknowledge the outages", "up_to";
    ActivateSet: Operator, "activate backup set", "set";
    AddNode: Admin, "add a node at", "peer_address";
    ApplyPolicy: Admin, "apply the policy", "file_name";
    AskVendor: Operator, "ask for a report";
    ConfirmBackup: Admin, "confirm backup";
    CreateInvitation: Admin, "invite", "name";
    DrainSite: Operator, "drain site", "site";
    EndSession: Admin, "revoke the access of", "name";
    Enrol: Admin, "ask to enroll with the vendor";
    Evict: Operator, "evict calls";
    ExportReport: Operator, "export report";
    FenceNode: Operator, "fence node", "node_id";
    ImportReply: Operator, "import reply";
    InitCluster: Admin, "create the cluster";
    InstallClusterCertificate: Admin, "install cluster certificate";
    InstallEntitlement: Admin, "install an entitlement";
    InstallVendorKeys: Admin, "install vendor keys";
    JoinCluster: Admin, "join the cluster via", "via";
    PlaceSet: Admin, "place set", "set";
    PromoteNode: Admin, "give a vote to node", "node_id";
    RaiseLevel: Admin, "raise the format level";
    RemoveNode: Admin, "remove node", "node_id";
    RenewIdentity: Admin, "renew identity";
    ResumeSite: Operator, "resume site", "site";
    ResumeSurvivor: Admin, "resume survivor";
    RevokeCertificate: Admin, "revoke certificate", "id";
    RunDiagnostics: Operator, "run diagnostics";
    SalvageUsage: Operator, "salvage usage";
    SaveBackup: Admin, "save backup";
    SealSurvivor: Admin, "seal survivor";
    SetCloudUrls: Admin, "change the vendor's URLs";
    SetNodeAddress: Admin, "change the address of node", "node_id";
    SetTimings: Admin, "set timings";
    SetTwoSites: Admin, "set two sites";
    StandDownSet: Operator, "return to standby: backup set", "set";
    StepDown: Operator, "move the leadership away from node", "node_id";
    UnfenceNode: Operator, "unfence node", "node_id";
}

/// The methods that change nothing. Each role may call them.
pub const READ_METHODS: &[&str] = &[
    "CloudStatus",
    "CreateSignInLink",
    "Events",
    "Explain",
    "InspectSurvivor",
    "ListAudit",
    "ListCertificates",
    "ListDenials",
    "ListDiagnostics",
    "ListFormerFeatures",
    "ListHolders",
    "ListMembers",
    "ListOutages",
    "ListSessions",
    "ListSets",
    "ListTenants",
    "PreviewChange",
    "PreviewEntitlement",
    "SampleReport",
    "ShowCapacity",
    "ShowDiagnostics",
    "ShowEntitlement",
    "ShowFailover",
    "ShowHistory",
    "ShowLeader",
    "ShowLevel",
    "ShowPolicy",
    "ShowMetrics",
    "ShowSettings",
    "ShowTenantHistory",
    "ShowTimings",
    "Status",
    "UsageByDay",
    "UsageByMonth",
    "UsageTotals",
    "WhatIf",
    "ServerReflectionInfo",
];

impl Operation {
    #[must_use]
    pub fn role(self) -> Role {
        self.row().0
    }

    pub(crate) fn words(self) -> &'static str {
        self.row().1
    }

    pub(crate) fn subject_field(self) -> Option<&'static str> {
        self.row().2.first().copied()
    }
}

/// This fails closed: an unknown method needs the highest role.
#[must_use]
pub fn required_role(method: &str) -> Role {
    match Operation::from_method(method) {
        Some(operation) => operation.role(),
        None if READ_METHODS.contains(&method) => Role::Viewer,
        None => Role::Admin,
    }
}
