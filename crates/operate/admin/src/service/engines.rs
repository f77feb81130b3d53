//! The `Engines` gRPC service. It shows operators which engines (the programs that check out
//! licenses) hold units, which were denied, and how a checkout would be decided now.
//!
//! Each node knows only its own checkouts, so every request fans out to all members and merges
//! their responses.

use leasehold_ledger::id::{FeatureId, SiteName};
use leasehold_node::actors::history::cluster_time_s;
use leasehold_node::actors::node_context::NodeContext;
use leasehold_node::fanout::{denials, dry_run, holders, require_tenant};
use leasehold_wire::v1::engines_server::Engines;
use leasehold_wire::{parse_field, v1};
use tonic::{Request, Response, Status};

use crate::service::callers::mark_uncertain_lists;
use crate::service::status::StatusSources;

#[derive(Clone)]
pub struct EnginesService {
    pub context: NodeContext,
}

/// Rejects an unknown feature or site, because the empty result for a typo would suggest that
/// nothing is in use. An empty name means no filter.
pub(super) fn require_known_names(
    context: &NodeContext,
    feature: &str,
    site: &str,
) -> Result<(), Status> {
    context.consensus.read(|replica| {
        let mut features = replica.ledger.pools().values().map(|pool| pool.spec.feature.as_str());
        if !feature.is_empty() && !features.any(|name| name == feature) {
            let feature: FeatureId = parse_field("feature", feature)?;
            let text = format!("no license set has `{feature}`: see `leasehold set list`");
            return Err(Status::not_found(text));
        }
        let mut sites = replica.ledger.nodes().map(|(_, node)| node.site.as_str());
        if !site.is_empty() && !sites.any(|name| name == site) {
            let site: SiteName = parse_field("site", site)?;
            return Err(Status::not_found(format!("no node is at the site `{site}`")));
        }
        Ok(())
    })
}

impl EnginesService {
    /// An empty name means no filter.
    fn require_known_tenant(&self, name: &str) -> Result<(), Status> {
        if !name.is_empty() {
            self.context.consensus.read(|replica| require_tenant(&replica.ledger, name))?;
        }
        Ok(())
    }
}

#[tonic::async_trait]
impl Engines for EnginesService {
    async fn list_holders(
        &self,
        request: Request<v1::ListHoldersRequest>,
    ) -> Result<Response<v1::ListHoldersResponse>, Status> {
        let request = request.into_inner();
        if request.skip > holders::MAX_SKIP {
            let max = holders::MAX_SKIP;
            let text = format!("at most {max} rows can be skipped: name a feature, client or site");
            return Err(Status::invalid_argument(text));
        }
        require_known_names(&self.context, &request.feature, &request.site)?;
        self.require_known_tenant(&request.tenant)?;
        let responses =
            self.context.survey(|node| self.context.fetch_holders(node, &request)).await;
        Ok(Response::new(holders::merge_responses(responses, &request)))
    }

    async fn list_denials(
        &self,
        request: Request<v1::ListDenialsRequest>,
    ) -> Result<Response<v1::ListDenialsResponse>, Status> {
        let request = request.into_inner();
        self.require_known_tenant(&request.tenant)?;
        let (responses, sources) = tokio::join!(
            self.context.survey(|node| self.context.fetch_denials(node, &request)),
            StatusSources::gather(&self.context, &self.context.clock)
        );
        let mut merged = denials::merge_responses(responses, &request);
        self.context
            .consensus
            .read(|replica| sources.access_reports(&replica.ledger).add_to_denials(&mut merged));
        let health = self.context.history.caller_health();
        mark_uncertain_lists(&mut merged, health.as_ref(), cluster_time_s(&self.context));
        Ok(Response::new(merged))
    }

    async fn explain(
        &self,
        request: Request<v1::ExplainRequest>,
    ) -> Result<Response<v1::ExplainResponse>, Status> {
        let request = request.into_inner();
        let responses = self.context.survey(|node| self.context.dry_run_at(node, &request)).await;
        let sources = StatusSources::gather(&self.context, &self.context.clock).await;
        let merged = self.context.consensus.read_copy(|replica| {
            let pools = sources.pool_statuses(&replica.ledger);
            let live = sources.live_reports(&replica.ledger);
            let mut merged = dry_run::merge_responses(
                responses,
                &request,
                &replica.ledger,
                &pools,
                &live.reports,
            )?;
            sources.access_reports(&replica.ledger).add_to_dry_run(&request.client, &mut merged);
            Ok(merged)
        });
        merged.map(Response::new)
    }
}
