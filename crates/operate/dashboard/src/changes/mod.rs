//! The actions that an operator can take in the dashboard, such as fencing a node (ending its lease
//! to grant licenses) or draining a site (stopping new grants in one data center).
//!
//! An action takes two requests. A button opens the [`preview`], which shows the effects and asks
//! for a reason. Its form is then posted to [`perform`], which calls the admin API. The API checks
//! the user's role, makes the change, and adds it to the audit trail.

pub(crate) mod preview;

use std::time::{Duration, Instant};

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use leasehold_display::requested_report_result;
use leasehold_health::ClusterOverview;
use leasehold_pages::{PageQuery, build_url};
use leasehold_wire::v1;
use leasehold_wire::v1::preview_change_request::Change;
use tonic::{Response, Status};

use crate::api::InProcessApi;
use crate::pages::PageContext;

/// Proxies commonly end a request after 30 s.
const VENDOR_REPLY_TIMEOUT: Duration = Duration::from_secs(20);
const POLL_INTERVAL: Duration = Duration::from_millis(250);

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

    /// The request of an action that the ledger decides. The preview and the action itself both use it. `for_ms`
    /// is the duration of a drain or an activation. With 0, it lasts until an operator ends it.
    fn change(&self, reason: String, for_ms: u64) -> Option<Change> {
        Some(match self.clone() {
            Self::Fence { node: node_id, powered_off } => Change::FenceNode(v1::FenceNodeRequest {
                node_id,
                powered_off,
                reason,
                gone: false,
            }),
            Self::Unfence { node: node_id } => {
                Change::UnfenceNode(v1::UnfenceNodeRequest { node_id, reason })
            }
            Self::Remove { node: node_id } => {
                Change::RemoveNode(v1::RemoveNodeRequest { node_id, reason })
            }
            Self::Drain { site } => {
                Change::DrainSite(v1::DrainSiteRequest { site, for_ms, reason, dry_run: false })
            }
            Self::Resume { site } => Change::ResumeSite(v1::ResumeSiteRequest { site, reason }),
            // `drill` would record the activation as an exercise.
            Self::Activate { set } => {
                Change::ActivateSet(v1::ActivateSetRequest { set, for_ms, reason, drill: false })
            }
            Self::StandDown { set } => {
                Change::StandDownSet(v1::StandDownSetRequest { set, reason })
            }
            Self::StepDown { .. }
            | Self::Install { .. }
            | Self::SyncWithVendor
            | Self::AcknowledgeOutages { .. }
            | Self::EndSession { .. } => return None,
        })
    }

    /// Sends the request to the admin API. Returns the warnings of a removal.
    async fn send(
        &self,
        api: &InProcessApi,
        reason: String,
        for_ms: u64,
    ) -> Result<Vec<String>, Status> {
        let mut admin = api.admin();
        let mut failover = api.failover();
        match (self.change(reason.clone(), for_ms), self.clone()) {
            (Some(Change::FenceNode(request)), _) => drop(admin.fence_node(request).await?),
            (Some(Change::UnfenceNode(request)), _) => drop(admin.unfence_node(request).await?),
            (Some(Change::RemoveNode(request)), _) => {
                return Ok(admin.remove_node(request).await?.into_inner().warnings);
            }
            (Some(Change::DrainSite(request)), _) => drop(failover.drain_site(request).await?),
            (Some(Change::ResumeSite(request)), _) => drop(failover.resume_site(request).await?),
            (Some(Change::ActivateSet(request)), _) => drop(failover.activate_set(request).await?),
            (Some(Change::StandDownSet(request)), _) => {
                drop(failover.stand_down_set(request).await?)
            }
            (_, Self::StepDown { node: node_id }) => {
                drop(admin.step_down(v1::StepDownRequest { node_id, reason }).await?)
            }
            (_, Self::Install { file }) => {
                let entitlement = decode_upload(&file)?.into();
                admin
                    .install_entitlement(v1::InstallEntitlementRequest {
                        entitlement,
                        reason,
                        force: false,
                    })
                    .await?;
            }
            (_, Self::SyncWithVendor) => send_report(api, reason).await?,
            (_, Self::AcknowledgeOutages { up_to }) => {
                admin.acknowledge_outages(v1::AcknowledgeOutagesRequest { up_to, reason }).await?;
            }
            (_, Self::EndSession { number }) => {
                api.dashboard().end_session(v1::EndSessionRequest { number, reason }).await?;
            }
            _ => return Err(Status::unimplemented("the dashboard has no such change")),
        }
        Ok(Vec::new())
    }
}

/// Succeeds only when the vendor has accepted the report.
async fn send_report(api: &InProcessApi, reason: String) -> Result<(), Status> {
    let status = async || {
        api.cloud().cloud_status(v1::CloudStatusRequest {}).await.map(Response::into_inner)
    };
    let before = status().await?;
    api.cloud().ask_vendor(v1::AskVendorRequest { reason }).await?;
    let asked_at = Instant::now();
    while asked_at.elapsed() < VENDOR_REPLY_TIMEOUT {
        if let Some(result) = requested_report_result(&before, &status().await?) {
            return result
                .map_err(|why| Status::unavailable(format!("the report has failed: {why}")));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Err(Status::unavailable(
        "the vendor has not answered yet. The cluster keeps trying: see the page Vendor",
    ))
}

/// Decodes an uploaded file, which forms carry as a field in Base64.
fn decode_upload(file: &str) -> Result<Vec<u8>, Status> {
    URL_SAFE_NO_PAD
        .decode(file)
        .map_err(|_| Status::invalid_argument("the file has not arrived whole"))
}
