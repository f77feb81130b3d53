//! The `Policies` gRPC service (`leasehold policy`, `leasehold evict`).
//!
//! A change of the policy uses optimistic concurrency: the node tries it on a copy of the ledger,
//! and commits it with the revision of that copy. So the reported difference is the one that was
//! applied, and an invalid policy never reaches the log.
//!
//! | module | job |
//! |---|---|
//! | `parse`, `render` | the policy's file, and the difference between two policies |
//! | `warnings`, `suggestion` | likely mistakes |
//! | `effects`, `newly_denied` | what a change means for running and recent calls, and the history |
//! | `clients` | unknown clients, and those that would leave their cap |
//! | `evict` | orders to take licenses back |

mod clients;
mod effects;
mod evict;
mod newly_denied;
mod parse;
mod render;
mod suggestion;
#[cfg(test)]
mod tests;
mod warnings;

use std::sync::Arc;
use std::time::Duration;

use leasehold_actor::CancellationToken;
use leasehold_analysis::preview;
use leasehold_display::policy_force_reason;
use leasehold_ledger::command::{Command, CommandRefusal};
use leasehold_ledger::id::ShortText;
use leasehold_ledger::policy::{ActivePolicy, Policy};
use leasehold_ledger::{Ledger, TenantCommand, TenantRefusal};
use leasehold_node::actors::node_context::NodeContext;
use leasehold_wire::v1;
use leasehold_wire::v1::policies_server::Policies;
use parse::{PolicyFile, parse_policy_file};
use tonic::{Request, Response, Status};
use warnings::policy_warnings;

use crate::service::orders::{
    commit_order, commit_with_retry, parse_order, refusal_status, require_cluster,
    wait_until_applied, wait_until_applied_for,
};
use crate::service::{AdminService, not_bootstrapped};

pub(crate) use suggestion::did_you_mean;
pub(super) use warnings::{strict_caps_warning, strictly_capped_tenants};

/// Enough for the units of a dead node to be released, unless they have an autonomy.
const MAX_WAIT_MS: u64 = 300_000;
const NO_LEADER: &str = "this node knows no leader, so the cluster may have a newer policy";
const NEEDS_DEFAULT: &str = "a policy with clients = [\"*\"] needs [tenants.default], because a client \
    avoids its tenant's rules by naming no tenant. Add that table, with `features = []` to deny such \
    calls, with a `cap` to limit them, or empty to allow them";

#[derive(Clone)]
pub struct PolicyService {
    context: NodeContext,
    engines_use_tls: bool,
    /// Ends the wait for confirmations.
    stop: CancellationToken,
}

/// A change that a copy of the ledger has accepted.
struct PolicyPlan {
    before: Arc<ActivePolicy>,
    /// The ledger with the new policy.
    after: Box<Ledger>,
    command: Command,
    changes: Vec<v1::PolicyChange>,
    warnings: Vec<String>,
}

#[tonic::async_trait]
impl Policies for PolicyService {
    async fn apply_policy(
        &self,
        request: Request<v1::ApplyPolicyRequest>,
    ) -> Result<Response<v1::ApplyPolicyResponse>, Status> {
        let order = parse_order(&request, &request.get_ref().reason)?;
        let request = request.into_inner();
        let v1::ApplyPolicyRequest { if_revision, dry_run, wait_ms, force, .. } = request;
        if wait_ms > MAX_WAIT_MS {
            let max_s = MAX_WAIT_MS / 1_000;
            return Err(Status::invalid_argument(format!("the wait may be {max_s} s at most")));
        }
        let file = match request.revision {
            Some(_) if request.remove || !request.file.is_empty() => {
                return Err(Status::invalid_argument(
                    "set only one of `file`, `remove` and `revision`",
                ));
            }
            Some(revision) => {
                self.wait_for_revision(revision).await;
                let policy = self
                    .context
                    .consensus
                    .read(|replica| find_revision(&replica.ledger, revision))?;
                PolicyFile { policy: policy.to_policy(), ..PolicyFile::default() }
            }
            None => run_blocking(move || read_request(&request)).await?,
        };
        let PolicyPlan { before, after, command, changes, mut warnings } =
            self.plan(file.policy, if_revision.or(file.replaces_revision)).await?;
        if file.lacks_default && !changes.is_empty() {
            return Err(Status::invalid_argument(NEEDS_DEFAULT));
        }
        let mut revision = before.revision();
        let mut response = v1::ApplyPolicyResponse::default();
        if dry_run {
            warnings.extend(self.staleness_warning().await);
            warnings.extend(effects::new_tenants_warning(&before, after.policy()));
            response.effects = Some(effects::predict(self, &before, &after, &mut warnings).await);
        } else {
            if !changes.is_empty() {
                let effects = effects::predict(self, &before, &after, &mut warnings).await;
                if let Some(reason) = policy_force_reason(&effects).filter(|_| !force) {
                    return Err(Status::failed_precondition(format!(
                        "{reason}: --dry-run lists them. To apply it anyway, add --force"
                    )));
                }
                commit_order(&self.context, order, command).await?;
                revision = after.policy().revision();
                response.replaced_revision =
                    after.earlier_policies().last().map(|policy| policy.revision());
                response.applied_effects = Some(effects);
            } else if self.committed_revision().await? != revision {
                return Err(Status::unavailable(
                    "the cluster has a newer policy than this node: try again, or another node",
                ));
            }
            self.wait_for_confirmations(revision, Duration::from_millis(wait_ms)).await;
        }
        let unconfirmed_nodes =
            self.context.consensus.read(|replica| unconfirmed_nodes(&replica.ledger, revision));
        let response =
            v1::ApplyPolicyResponse { revision, changes, warnings, unconfirmed_nodes, ..response };
        Ok(Response::new(response))
    }

    async fn show_policy(
        &self,
        request: Request<v1::ShowPolicyRequest>,
    ) -> Result<Response<v1::ShowPolicyResponse>, Status> {
        let staleness = self.staleness_warning().await;
        let ledger = self.context.consensus.read(|replica| replica.ledger.clone());
        let engines_use_tls = self.engines_use_tls;
        let show = move || {
            ledger.bootstrap_config().ok_or_else(not_bootstrapped)?;
            let revision = ledger.policy().revision();
            if let Some(earlier) = request.get_ref().revision.filter(|wanted| *wanted != revision) {
                let toml =
                    render::render_earlier_file(&*find_revision(&ledger, earlier)?, revision);
                return Ok(v1::ShowPolicyResponse {
                    revision: earlier,
                    toml,
                    ..Default::default()
                });
            }
            let mut warnings = policy_warnings(&ledger, engines_use_tls);
            warnings.extend(staleness);
            Ok(v1::ShowPolicyResponse {
                revision,
                toml: render::render_file(ledger.policy()),
                unconfirmed_nodes: unconfirmed_nodes(&ledger, revision),
                warnings,
            })
        };
        run_blocking(show).await.map(Response::new)
    }

    async fn evict(
        &self,
        request: Request<v1::EvictRequest>,
    ) -> Result<Response<v1::EvictResponse>, Status> {
        evict::evict(&self.context, &request).await.map(Response::new)
    }
}

impl PolicyService {
    #[must_use]
    pub fn new(admin: &AdminService) -> Self {
        Self {
            context: admin.context.clone(),
            engines_use_tls: admin.certificates.engines_use_tls(),
            stop: admin.stop.clone(),
        }
    }

    /// A policy that is in force passes with any `expected` revision, so that a retry succeeds.
    async fn plan(&self, policy: Policy, expected: Option<u64>) -> Result<PolicyPlan, Status> {
        // The operator may have seen the revision at a node that is ahead of this one.
        self.wait_for_revision(expected.unwrap_or(0)).await;
        let ledger = self.context.consensus.read(|replica| replica.ledger.clone());
        require_cluster(&ledger)?;
        let engines_use_tls = self.engines_use_tls;
        run_blocking(move || {
            let before = Arc::clone(ledger.policy());
            let revision = before.revision();
            let command = Command::Tenants(TenantCommand::SetPolicy { after: revision, policy });
            let changed = preview::dry_run(&ledger, &command)
                .map_err(|refusal| refusal_status(&refusal, &ledger))?;

            let changes = render::differences(&before.to_policy(), &changed.policy().to_policy());
            if let Some(expected) = expected
                && expected != revision
                && !changes.is_empty()
            {
                return Err(Status::failed_precondition(format!(
                    "your change is for revision {expected}, but revision {revision} is in force: \
                     start again from `leasehold policy show`, or see with `--if-revision \
                     {revision} --dry-run` what you would overwrite"
                )));
            }
            let warnings = policy_warnings(&changed, engines_use_tls);
            Ok(PolicyPlan { before, after: Box::new(changed), command, changes, warnings })
        })
        .await
    }

    /// A linearizable read, by a compare-and-swap that can't succeed. Without it, a follower that
    /// lags would answer "unchanged" to an operator who takes the last change back.
    async fn committed_revision(&self) -> Result<u64, Status> {
        let probe = TenantCommand::SetPolicy { after: u64::MAX, policy: Policy::default() };
        match commit_with_retry(&self.context, Command::Tenants(probe)).await? {
            Err(CommandRefusal::Tenants(TenantRefusal::PolicyChanged { revision })) => Ok(revision),
            Err(refusal) => Err(self.context.refusal_status(&refusal)),
            Ok(_) => Err(Status::internal("the ledger gave another answer")),
        }
    }

    async fn wait_for_revision(&self, revision: u64) {
        let is_known = |ledger: &Ledger| ledger.policy().revision() >= revision;
        wait_until_applied(&self.context.consensus, is_known).await;
    }

    async fn wait_for_confirmations(&self, revision: u64, timeout: Duration) {
        self.wait_for_revision(revision).await;
        let is_confirmed = |ledger: &Ledger| unconfirmed_nodes(ledger, revision).is_empty();
        let wait = wait_until_applied_for(&self.context.consensus, timeout, is_confirmed);
        self.stop.run_until_cancelled(wait).await;
    }

    async fn staleness_warning(&self) -> Option<String> {
        self.context.leader_with_quorum().await.is_none().then(|| NO_LEADER.to_owned())
    }
}

fn read_request(request: &v1::ApplyPolicyRequest) -> Result<PolicyFile, Status> {
    if !request.remove {
        let name = ShortText::from_text_lossy(&request.file_name);
        let name = if name.as_str().is_empty() { "the file" } else { name.as_str() };
        parse_policy_file(name, &request.file).map_err(Status::invalid_argument)
    } else if request.file.is_empty() {
        Ok(PolicyFile::default())
    } else {
        Err(Status::invalid_argument("set either `file` or `remove`"))
    }
}

fn find_revision(ledger: &Ledger, revision: u64) -> Result<Arc<ActivePolicy>, Status> {
    require_cluster(ledger)?;
    let mut kept = ledger.earlier_policies().iter().chain([ledger.policy()]);
    kept.find(|policy| policy.revision() == revision).cloned().ok_or_else(|| {
        let oldest = ledger.earlier_policies().first().unwrap_or(ledger.policy()).revision();
        Status::not_found(format!(
            "the cluster has no revision {revision} of the policy: it keeps {oldest} to {}",
            ledger.policy().revision()
        ))
    })
}

/// A ledger that lacks `revision` knows no confirmation of it.
fn unconfirmed_nodes(ledger: &Ledger, revision: u64) -> Vec<u64> {
    if ledger.policy().revision() < revision {
        return ledger.nodes().filter(|(_, node)| !node.removed).map(|(id, _)| id.0).collect();
    }
    ledger.unconfirmed_nodes().into_iter().map(|node| node.0).collect()
}

/// Keeps the work on a large policy off the threads that serve engines.
async fn run_blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, Status> + Send + 'static,
) -> Result<T, Status> {
    let result = tokio::task::spawn_blocking(work).await;
    result.map_err(|_| Status::unavailable("the node is stopping"))?
}
