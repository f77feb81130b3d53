//! The actions that an operator can take in the dashboard, such as fencing a node (ending its lease
//! to grant licenses) or draining a site (stopping new grants in one data center).
//!
//! An action takes two requests. A button opens the [`preview`], which shows the effects and asks
//! for a reason. Its form is then posted to [`perform`], which calls the admin API. The API checks
//! the user's role, makes the change, and adds it to the audit trail.

pub(crate) mod preview;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use leasehold_health::ClusterOverview;
use leasehold_pages::{PageQuery, build_url};
use leasehold_wire::v1;
use tonic::Status;

use crate::api::InProcessApi;
use crate::pages::PageContext;

/// A change to the cluster or to this node. [`OperatorAction::form_fields`] encodes it for a URL or
/// a form.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum OperatorAction {
    Fence {
        node: u64,
        /// The operator confirms that the machine is off. Other nodes can then take over the
        /// licenses of its phone calls at once.
        powered_off: bool,
    },
    Unfence {
        node: u64,
    },
    Remove {
        node: u64,
    },
    /// Makes the leader hand its leadership to another voter.
    StepDown {
        node: u64,
    },
    Drain {
        site: String,
    },
    Resume {
        site: String,
    },
    /// Activates a backup set: spare licenses that are normally on standby.
    Activate {
        set: String,
    },
    /// Returns a backup set to standby.
    StandDown {
        set: String,
    },
    /// Installs an entitlement, the vendor's signed list of licenses. `file` holds it in Base64.
    Install {
        file: String,
    },
    /// Sends a usage report to the vendor now.
    SyncWithVendor,
    /// Takes the outage with this number, and all earlier ones, off the overview.
    AcknowledgeOutages {
        up_to: u64,
    },
    /// Signs a browser out of this node's dashboard.
    EndSession {
        number: u64,
    },
}

/// The result of an action that succeeded.
pub(crate) struct OperatorActionOutcome {
    /// The confirmation at the top of the next page.
    pub(crate) notice: String,
    /// The page that shows the result.
    pub(crate) result_page: &'static str,
}

/// Validates a posted form, and performs the action that it describes.
pub(crate) async fn perform(context: &PageContext) -> Result<OperatorActionOutcome, Status> {
    let form = &context.query;
    let action = OperatorAction::from_query(form)
        .ok_or_else(|| Status::invalid_argument("there is no such change"))?;
    // A user who lacks the role skips these checks. The API then rejects the request, and so
    // records the attempt in the audit trail.
    if context.missing_role(action.rpc_method()).is_none() {
        if form.text("reason").is_empty() {
            return Err(Status::invalid_argument("give a reason: it goes into the audit trail"));
        }
        if let Some(name) = action.confirmation_name(&context.overview)
            && name != form.text("confirm")
        {
            return Err(Status::invalid_argument(format!("to confirm this, type the name {name}")));
        }
    }
    let reason = form.text("reason").to_owned();
    let warnings = Box::pin(action.send(&context.api, reason, form.number("for_ms"))).await?;
    let done = format!("Done: {}.", action.label(&context.overview));
    let warnings = warnings.iter().map(|warning| context.sentence(warning));
    Ok(OperatorActionOutcome {
        notice: [done].into_iter().chain(warnings).collect::<Vec<_>>().join(" "),
        result_page: action.result_page(),
    })
}

impl OperatorAction {
    pub(crate) fn activate(set: &str) -> Self {
        Self::Activate { set: set.to_owned() }
    }

    /// Reads what [`OperatorAction::form_fields`] wrote.
    fn from_query(query: &PageQuery) -> Option<Self> {
        // The field `what` is the kind of action. The field `of` is its target: a node id, the
        // number of a session or an outage, or the name of a site or a backup set.
        let node = query.number("of");
        let name = query.text("of").to_owned();
        Some(match query.text("what") {
            "fence" => Self::Fence { node, powered_off: false },
            "fence-off" => Self::Fence { node, powered_off: true },
            "unfence" => Self::Unfence { node },
            "remove" => Self::Remove { node },
            "step-down" => Self::StepDown { node },
            "drain" => Self::Drain { site: name },
            "resume" => Self::Resume { site: name },
            "activate" => Self::Activate { set: name },
            "stand-down" => Self::StandDown { set: name },
            "install" => Self::Install { file: query.text("file").to_owned() },
            "sync" => Self::SyncWithVendor,
            "acknowledge" => Self::AcknowledgeOutages { up_to: query.number("of") },
            "end-session" => Self::EndSession { number: query.number("of") },
            _ => return None,
        })
    }

    /// The fields that encode this action in a URL or a form.
    pub(crate) fn form_fields(&self) -> Vec<(String, String)> {
        let (kind, field, value) = match self {
            Self::Fence { node, powered_off: false } => ("fence", "of", node.to_string()),
            Self::Fence { node, powered_off: true } => ("fence-off", "of", node.to_string()),
            Self::Unfence { node } => ("unfence", "of", node.to_string()),
            Self::Remove { node } => ("remove", "of", node.to_string()),
            Self::StepDown { node } => ("step-down", "of", node.to_string()),
            Self::Drain { site } => ("drain", "of", site.clone()),
            Self::Resume { site } => ("resume", "of", site.clone()),
            Self::Activate { set } => ("activate", "of", set.clone()),
            Self::StandDown { set } => ("stand-down", "of", set.clone()),
            Self::Install { file } => ("install", "file", file.clone()),
            Self::SyncWithVendor => ("sync", "of", String::new()),
            Self::AcknowledgeOutages { up_to } => ("acknowledge", "of", up_to.to_string()),
            Self::EndSession { number } => ("end-session", "of", number.to_string()),
        };
        let fields = [("what".to_owned(), kind.to_owned()), (field.to_owned(), value)];
        fields.into_iter().filter(|(_, value)| !value.is_empty()).collect()
    }

    /// The URL of this action's preview page.
    pub(crate) fn preview_url(&self) -> String {
        let fields = self.form_fields();
        let borrowed: Vec<_> =
            fields.iter().map(|(name, value)| (name.as_str(), value.as_str())).collect();
        build_url("/change", &borrowed)
    }

    /// The text on this action's button, which is also the title of its preview.
    pub(crate) fn label(&self, overview: &ClusterOverview) -> String {
        let name = |node: &u64| overview.node_name(*node);
        match self {
            Self::Fence { node, powered_off: false } => format!("Fence {}", name(node)),
            Self::Fence { node, powered_off: true } => {
                format!("Fence {} as powered off", name(node))
            }
            Self::Unfence { node } => format!("Unfence {}", name(node)),
            Self::Remove { node } => format!("Remove {}", name(node)),
            Self::StepDown { node } => format!("Let {} step down", name(node)),
            Self::Drain { site } => format!("Drain {site}"),
            Self::Resume { site } => format!("Resume {site}"),
            Self::Activate { set } => format!("Activate {set}"),
            Self::StandDown { set } => format!("Return {set} to standby"),
            Self::Install { .. } => "Install the entitlement".to_owned(),
            Self::SyncWithVendor => "Send a report now".to_owned(),
            Self::AcknowledgeOutages { up_to } => format!("Acknowledge outage {up_to}"),
            Self::EndSession { number } => format!("Revoke access {number}"),
        }
    }

    /// The gRPC service and method that perform this action. The required role depends on them.
    pub(crate) fn rpc_method(&self) -> &'static str {
        match self {
            Self::Fence { .. } => "Admin/FenceNode",
            Self::Unfence { .. } => "Admin/UnfenceNode",
            Self::Remove { .. } => "Admin/RemoveNode",
            Self::StepDown { .. } => "Admin/StepDown",
            Self::Drain { .. } => "Failover/DrainSite",
            Self::Resume { .. } => "Failover/ResumeSite",
            Self::Activate { .. } => "Failover/ActivateSet",
            Self::StandDown { .. } => "Failover/StandDownSet",
            Self::Install { .. } => "Admin/InstallEntitlement",
            Self::SyncWithVendor => "Cloud/AskVendor",
            Self::AcknowledgeOutages { .. } => "Admin/AcknowledgeOutages",
            Self::EndSession { .. } => "Dashboard/EndSession",
        }
    }

    fn result_page(&self) -> &'static str {
        match self {
            Self::Fence { .. }
            | Self::Unfence { .. }
            | Self::Remove { .. }
            | Self::StepDown { .. }
            | Self::Drain { .. }
            | Self::Resume { .. } => "/nodes",
            Self::Activate { .. } | Self::StandDown { .. } => "/sets",
            Self::Install { .. } | Self::SyncWithVendor => "/vendor",
            Self::AcknowledgeOutages { .. } => "/",
            Self::EndSession { .. } => "/people",
        }
    }

    /// The name that the user must type to confirm an action that can't be undone. Returns `None`
    /// for all other actions.
    pub(crate) fn confirmation_name(&self, overview: &ClusterOverview) -> Option<String> {
        let (Self::Remove { node } | Self::Fence { node, powered_off: true }) = self else {
            return None;
        };
        Some(overview.node_name(*node))
    }

    /// Sends the request to the admin API. `for_ms` is the duration of a drain or an activation.
    /// With 0, it lasts until an operator ends it. Returns the warnings of a removal.
    async fn send(
        &self,
        api: &InProcessApi,
        reason: String,
        for_ms: u64,
    ) -> Result<Vec<String>, Status> {
        let mut admin = api.admin();
        let mut failover = api.failover();
        let sent = match self.clone() {
            Self::Fence { node: node_id, powered_off } => admin
                .fence_node(v1::FenceNodeRequest { node_id, powered_off, reason, gone: false })
                .await
                .map(drop),
            Self::Unfence { node: node_id } => {
                admin.unfence_node(v1::UnfenceNodeRequest { node_id, reason }).await.map(drop)
            }
            Self::Remove { node: node_id } => {
                let removed = admin.remove_node(v1::RemoveNodeRequest { node_id, reason }).await?;
                return Ok(removed.into_inner().warnings);
            }
            Self::StepDown { node: node_id } => {
                admin.step_down(v1::StepDownRequest { node_id, reason }).await.map(drop)
            }
            Self::Drain { site } => {
                let request = v1::DrainSiteRequest { site, for_ms, reason, dry_run: false };
                failover.drain_site(request).await.map(drop)
            }
            Self::Resume { site } => {
                failover.resume_site(v1::ResumeSiteRequest { site, reason }).await.map(drop)
            }
            Self::Activate { set } => {
                // `drill` would record the activation as an exercise.
                let request = v1::ActivateSetRequest { set, for_ms, reason, drill: false };
                failover.activate_set(request).await.map(drop)
            }
            Self::StandDown { set } => {
                failover.stand_down_set(v1::StandDownSetRequest { set, reason }).await.map(drop)
            }
            Self::Install { file } => {
                let entitlement = decode_upload(&file)?.into();
                let request = v1::InstallEntitlementRequest { entitlement, reason, force: false };
                admin.install_entitlement(request).await.map(drop)
            }
            Self::SyncWithVendor => {
                api.cloud().ask_vendor(v1::AskVendorRequest { reason }).await.map(drop)
            }
            Self::AcknowledgeOutages { up_to } => {
                let request = v1::AcknowledgeOutagesRequest { up_to, reason };
                admin.acknowledge_outages(request).await.map(drop)
            }
            Self::EndSession { number } => api
                .dashboard()
                .end_session(v1::EndSessionRequest { number, reason })
                .await
                .map(drop),
        };
        sent.map(|()| Vec::new())
    }
}

/// Decodes an uploaded file, which forms carry as a field in Base64.
fn decode_upload(file: &str) -> Result<Vec<u8>, Status> {
    URL_SAFE_NO_PAD
        .decode(file)
        .map_err(|_| Status::invalid_argument("the file has not arrived whole"))
}
