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
use leasehold_display::{Operation, requested_report_result, to_sentence};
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

/// All that pages say about a kind of action.
pub(crate) struct Description {
    /// The value of the field `what`.
    key: &'static str,
    operation: Operation,
    /// The text on its button, in which `{}` stands for the target.
    label: &'static str,
    /// The page that shows the result.
    result_page: &'static str,
    explanation: &'static str,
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
    if context.missing_role(action.operation()).is_none() {
        if form.text("reason").is_empty() {
            return Err(Status::invalid_argument("give a reason: it goes into the audit trail"));
        }
        if let Some(name) = action.confirmation_name(&context.overview)
            && name != form.text("confirm")
        {
            return Err(Status::invalid_argument(format!("to confirm this, type the name {name}")));
        }
        Box::pin(preview::check_again(context, &action)).await?;
    }
    let reason = form.text("reason").to_owned();
    let warnings = Box::pin(action.send(&context.api, reason, form.number("for_ms"))).await?;
    let done = format!("Done: {}.", action.label(&context.overview));
    let warnings = warnings.iter().map(|warning| to_sentence(warning));
    Ok(OperatorActionOutcome {
        notice: [done].into_iter().chain(warnings).collect::<Vec<_>>().join(" "),
        result_page: action.description().result_page,
    })
}

impl OperatorAction {
    pub(crate) fn activate(set: &str) -> Self {
        Self::Activate { set: set.to_owned() }
    }

    /// Reads what [`OperatorAction::form_fields`] wrote.
    fn from_query(query: &PageQuery) -> Option<Self> {
        let (node, name) = (query.number("of"), || query.text("of").to_owned());
        let candidates = [
            Self::Fence { node, powered_off: false },
            Self::Fence { node, powered_off: true },
            Self::Unfence { node },
            Self::Remove { node },
            Self::StepDown { node },
            Self::Drain { site: name() },
            Self::Resume { site: name() },
            Self::Activate { set: name() },
            Self::StandDown { set: name() },
            Self::Install { file: query.text("file").to_owned() },
            Self::SyncWithVendor,
            Self::AcknowledgeOutages { up_to: node },
            Self::EndSession { number: node },
        ];
        candidates.into_iter().find(|action| action.description().key == query.text("what"))
    }

    #[rustfmt::skip] // It reads best as a table.
    fn description(&self) -> Description {
        let (key, operation, label, result_page, explanation) = match self {
            Self::Fence { powered_off: false, .. } => ("fence", Operation::FenceNode, "Fence {}", "/nodes",
                "The node's lease ends. It grants and renews nothing until you unfence it, and keeps its vote."),
            Self::Fence { powered_off: true, .. } => ("fence-off", Operation::FenceNode, "Fence {} as powered off", "/nodes",
                "You confirm that the machine is off. Its lease ends, and its units become free for its calls at once. \
                 If the machine runs after all, units may be used twice. Units with an unlimited autonomy stay with the node."),
            Self::Unfence { .. } => ("unfence", Operation::UnfenceNode, "Unfence {}", "/nodes",
                "The node gets a new lease, and grants licenses again."),
            Self::Remove { .. } => ("remove", Operation::RemoveNode, "Remove {}", "/nodes",
                "The node leaves the cluster for good, with its vote. Its id is never used again."),
            Self::StepDown { .. } => ("step-down", Operation::StepDown, "Let {} step down", "/nodes",
                "Another voter becomes the leader, within about a second. The node keeps its vote and keeps granting \
                 licenses. No call is affected."),
            Self::Drain { .. } => ("drain", Operation::DrainSite, "Drain {}", "/nodes",
                "The site grants nothing new. Running calls continue, and engines ask other sites. Backup sets that \
                 cover the site become active, unless only operators activate them."),
            Self::Resume { .. } => ("resume", Operation::ResumeSite, "Resume {}", "/nodes",
                "The site grants licenses again."),
            Self::Activate { .. } => ("activate", Operation::ActivateSet, "Activate {}", "/sets",
                "The backup set grants its units. The vendor learns what was used of them."),
            Self::StandDown { .. } => ("stand-down", Operation::StandDownSet, "Return {} to standby", "/sets",
                "The backup set grants nothing new, and ignores the outages in progress. Its calls continue, and move \
                 to production units as these become free."),
            Self::Install { .. } => ("install", Operation::InstallEntitlement, "Install the entitlement", "/vendor",
                "This entitlement replaces the one in force. No running call loses its units."),
            Self::SyncWithVendor => ("sync", Operation::AskVendor, "Send a report now", "/vendor",
                "The leader sends a report to the vendor now. The page Vendor shows its content."),
            Self::AcknowledgeOutages { .. } => ("acknowledge", Operation::AcknowledgeOutages, "Acknowledge outage {}", "/",
                "This outage and all earlier ones leave the overview and the status, for all operators. They stay in \
                 the history."),
            Self::EndSession { .. } => ("end-session", Operation::EndSession, "Revoke access {}", "/people",
                "The link stops working, and its browser is signed out. If it invited an administrator, their own \
                 invitations end too. A certificate and its invitations stay valid."),
        };
        Description { key, operation, label, result_page, explanation }
    }

    /// The field that names the target, its value, and the node if the target is one.
    fn target(&self) -> (&'static str, String, Option<u64>) {
        match self {
            Self::Fence { node, .. }
            | Self::Unfence { node }
            | Self::Remove { node }
            | Self::StepDown { node } => ("of", node.to_string(), Some(*node)),
            Self::Drain { site: name }
            | Self::Resume { site: name }
            | Self::Activate { set: name }
            | Self::StandDown { set: name } => ("of", name.clone(), None),
            Self::AcknowledgeOutages { up_to: number } | Self::EndSession { number } => {
                ("of", number.to_string(), None)
            }
            Self::Install { file } => ("file", file.clone(), None),
            Self::SyncWithVendor => ("of", String::new(), None),
        }
    }

    /// The fields that encode this action in a URL or a form.
    pub(crate) fn form_fields(&self) -> Vec<(String, String)> {
        let (field, value, _) = self.target();
        let fields = [("what", self.description().key.to_owned()), (field, value)].into_iter();
        fields.filter(|(_, it)| !it.is_empty()).map(|(name, it)| (name.to_owned(), it)).collect()
    }

    /// The URL of this action's preview page.
    pub(crate) fn preview_url(&self) -> String {
        let fields = self.form_fields();
        build_url("/change", &Vec::from_iter(fields.iter().map(|(name, it)| (&**name, &**it))))
    }

    /// The text on this action's button, which is also the title of its preview.
    pub(crate) fn label(&self, overview: &ClusterOverview) -> String {
        let (_, target, node) = self.target();
        if matches!(self, Self::Drain { .. }) && self.ended_order(overview) > 0 {
            return format!("Extend the drain of {target}");
        }
        self.description().label.replace("{}", &node.map_or(target, |id| overview.node_name(id)))
    }

    pub(crate) fn operation(&self) -> Operation {
        self.description().operation
    }

    /// The number of the drain or the activation that this action would end or replace, or 0.
    fn ended_order(&self, overview: &ClusterOverview) -> u64 {
        let v1::ShowFailoverResponse { sites, sets, .. } = &overview.failover;
        let number = if let Self::Drain { site } | Self::Resume { site } = self {
            let drain = sites.iter().find(|it| it.name == *site).and_then(|it| it.drain.as_ref());
            drain.and_then(|drain| drain.word.as_ref()).map(|order| order.number)
        } else if let Self::StandDown { set } = self {
            sets.iter().find(|it| it.name == *set).and_then(|set| {
                let outages = set.causes.iter().map(|cause| cause.outage);
                outages.chain(set.word.as_ref().map(|order| order.number)).max()
            })
        } else {
            None
        };
        number.unwrap_or(0)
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
