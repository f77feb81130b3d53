//! The `Failover` gRPC service: operators inspect and control failover between sites (data
//! centers).
//!
//! A *backup set* is a license set that stays on standby until a site that it covers has an outage.
//! Operators can activate it manually, or *stand it down*, which returns it to standby. They can
//! also *drain* a site, so that it grants nothing new, and *place* a set, which overrides where the
//! set may be granted.
//!
//! Each change is an *order*: a command together with the operator's name and reason. It is
//! committed through Raft to the ledger. The handler then waits until this node has applied the
//! order, so that the operator's next read shows it.

use leasehold_analysis::loss::FailureDomain;
use leasehold_clock::Clock;
use leasehold_ledger::command::Command;
use leasehold_ledger::id::{NodeId, SetName, SiteName};
use leasehold_ledger::time::Moment;
use leasehold_ledger::{
    ActivationCause, ActivationEpisode, FailoverMode, Ledger, Placement, Replica, SetRecord,
    SetState, SiteHealthRecord,
};
use leasehold_node::actors::node_context::NodeContext;
use leasehold_node::membership::Membership;
use leasehold_types::entitlement::SetKind;
use leasehold_wire::v1::failover_server::Failover;
use leasehold_wire::v1::preview_change_request::Change;
use leasehold_wire::{parse_field, v1};
use tonic::{Request, Response, Status};

use crate::service::changes::{self, is_entitled, require_known};
use crate::service::orders::{carry_out, parse_order};
use crate::service::placement::{placement_from_wire, placement_warnings, wire_override};
use crate::service::preview::Trial;
use crate::service::sets::wire_set_state;
use crate::service::{timings, two_sites, what_if};

#[derive(Clone)]
pub struct FailoverService {
    pub clock: Clock,
    pub context: NodeContext,
    pub membership: Membership,
}

#[tonic::async_trait]
impl Failover for FailoverService {
    async fn show_failover(
        &self,
        _request: Request<v1::ShowFailoverRequest>,
    ) -> Result<Response<v1::ShowFailoverResponse>, Status> {
        let now = Moment(self.clock.now());
        let mut response = self.context.consensus.read_copy(|replica| build_response(replica, now));
        self.add_local_activations(&mut response.sets);
        Ok(Response::new(response))
    }

    async fn what_if(
        &self,
        request: Request<v1::WhatIfRequest>,
    ) -> Result<Response<v1::WhatIfResponse>, Status> {
        let query = request.get_ref();
        // The request names a node, or a whole site if `node_id` is 0.
        let stopped = match query.node_id {
            0 => FailureDomain::Site(parse_field("site", &query.site)?),
            node => FailureDomain::Node(NodeId(node)),
        };
        self.analyze_loss(&stopped, query.departure()).await.map(Response::new)
    }

    async fn preview_change(
        &self,
        request: Request<v1::PreviewChangeRequest>,
    ) -> Result<Response<v1::PreviewChangeResponse>, Status> {
        let change = request.into_inner().change;
        let change =
            change.ok_or_else(|| Status::unimplemented("this node knows no such change"))?;
        let (_, preview) = self.try_out(&change).await?;
        Ok(Response::new(v1::PreviewChangeResponse { preview: Some(preview) }))
    }

    async fn place_set(
        &self,
        request: Request<v1::PlaceSetRequest>,
    ) -> Result<Response<v1::PlaceSetResponse>, Status> {
        let v1::PlaceSetRequest { set, placement, after, reason, dry_run, like } =
            request.get_ref();
        let set: SetName = parse_field("set", set)?;
        let order = parse_order(&request, reason)?;
        // `like` names another set whose placement is copied.
        let placement = match like.as_str() {
            "" => placement_from_wire(&placement.clone().unwrap_or_default())?,
            template_set => self.copy_placement(&parse_field("like", template_set)?)?,
        };
        // This is a compare-and-swap. `after` is the number of the placement that the operator has
        // seen, and the ledger refuses the command if the set was placed again since then.
        let command = Command::Place { set: set.clone(), after: *after, placement };
        if *dry_run {
            let trial = Trial::run(&self.context, &[command]).await?;
            let warnings = placement_warnings(&trial.after, &set);
            return Ok(Response::new(v1::PlaceSetResponse {
                preview: Some(trial.preview(warnings.clone())),
                warnings,
                changes: trial.draw_changes(),
                was_so: false,
            }));
        }
        let was_so = carry_out(&self.context, order, command).await?;
        let warnings =
            self.context.consensus.read(|replica| placement_warnings(&replica.ledger, &set));
        Ok(Response::new(v1::PlaceSetResponse { warnings, was_so, ..Default::default() }))
    }

    async fn set_two_sites(
        &self,
        request: Request<v1::SetTwoSitesRequest>,
    ) -> Result<Response<v1::SetTwoSitesResponse>, Status> {
        let order = parse_order(&request, &request.get_ref().reason)?;
        let decide = |replica: &Replica| two_sites::decision(&replica.ledger, request.get_ref());
        let command = Command::SetTwoSites(self.context.consensus.read(decide)?);
        let trial = Trial::run(&self.context, std::slice::from_ref(&command)).await?;
        let preview = request.get_ref().dry_run.then(|| trial.preview(Vec::new()));
        let was_so = match &preview {
            Some(preview) => preview.was_so,
            None => carry_out(&self.context, order, command).await?,
        };
        let homes = trial.after.sets().iter().filter(|(_, set)| set.is_unlimited());
        let homes = homes
            .filter_map(|(name, set)| Some((name.to_string(), set.home.as_ref()?.to_string())));
        let homes = homes.collect();
        let has_soft_caps =
            trial.after.policy().tenants().values().any(|tenant| tenant.rules.has_soft_caps);
        Ok(Response::new(v1::SetTwoSitesResponse { homes, was_so, preview, has_soft_caps }))
    }

    async fn activate_set(
        &self,
        request: Request<v1::ActivateSetRequest>,
    ) -> Result<Response<v1::ActivateSetResponse>, Status> {
        let change = Change::ActivateSet(request.get_ref().clone());
        let was_so =
            changes::make(&self.context, &request, &request.get_ref().reason, change).await?;
        Ok(Response::new(v1::ActivateSetResponse { was_so }))
    }

    async fn stand_down_set(
        &self,
        request: Request<v1::StandDownSetRequest>,
    ) -> Result<Response<v1::StandDownSetResponse>, Status> {
        let change = Change::StandDownSet(request.get_ref().clone());
        let was_so =
            changes::make(&self.context, &request, &request.get_ref().reason, change).await?;
        Ok(Response::new(v1::StandDownSetResponse { was_so }))
    }

    async fn drain_site(
        &self,
        request: Request<v1::DrainSiteRequest>,
    ) -> Result<Response<v1::DrainSiteResponse>, Status> {
        let change = Change::DrainSite(request.get_ref().clone());
        if request.get_ref().dry_run {
            let (trial, preview) = self.try_out(&change).await?;
            let (changes, preview) = (trial.draw_changes(), Some(preview));
            return Ok(Response::new(v1::DrainSiteResponse { changes, was_so: false, preview }));
        }
        let was_so =
            changes::make(&self.context, &request, &request.get_ref().reason, change).await?;
        Ok(Response::new(v1::DrainSiteResponse { was_so, ..Default::default() }))
    }

    async fn resume_site(
        &self,
        request: Request<v1::ResumeSiteRequest>,
    ) -> Result<Response<v1::ResumeSiteResponse>, Status> {
        let change = Change::ResumeSite(request.get_ref().clone());
        let was_so =
            changes::make(&self.context, &request, &request.get_ref().reason, change).await?;
        Ok(Response::new(v1::ResumeSiteResponse { was_so }))
    }
}

impl FailoverService {
    /// The ledger learns of this node's own activations only when there is a leader again.
    fn add_local_activations(&self, sets: &mut [v1::BackupSet]) {
        let activated =
            self.context.grantor.subscribe_status().borrow().local_decisions.activated.clone();
        for set in sets {
            if set.state() != v1::SetState::Active && activated.contains(set.name.as_str()) {
                set.set_state(v1::SetState::Active);
                set.causes
                    .push(v1::Cause { isolated_node: self.context.node.0, ..v1::Cause::default() });
                set.next = None;
            }
        }
    }

    async fn analyze_loss(
        &self,
        lost: &FailureDomain,
        departure: v1::Departure,
    ) -> Result<v1::WhatIfResponse, Status> {
        let (reports, (voters, mut stopping)) =
            tokio::join!(self.context.reports_with_own(), self.context.survey_with_stopping());
        let mut reports = reports.ok_or_else(|| {
            Status::unavailable("the leader, which knows what nodes use, gave no answer")
        })?;
        stopping.extend(self.membership.is_stopping().then_some(self.context.node));
        let voters = voters.after_failure(|node| stopping.contains(&node));
        self.context.consensus.read_copy(|replica| {
            let ledger = &replica.ledger;
            require_known(ledger, lost)?;
            let own_votes = voters.0.iter().filter(|(node, _)| lost.contains(ledger, **node));
            let answers = own_votes.map(|(node, is_up)| *is_up || stopping.contains(node));
            let is_silent = answers.max() == Some(false);
            stopping.retain(|node| !lost.contains(ledger, *node));
            // Without these reports, the answer is not complete until the nodes' leases have ended.
            reports.retain(|node, _| {
                lost.contains(ledger, *node) || voters.0.get(node) != Some(&false)
            });
            let response = what_if::what_if(ledger, lost, departure, &voters, &reports)?;
            Ok(v1::WhatIfResponse {
                stopping_nodes: stopping.iter().map(|node| node.0).collect(),
                waiting_features: what_if::waiting_features(replica, lost, &response.losses),
                is_silent,
                ..response
            })
        })
    }

    /// Makes the change in a copy of the ledger, after the checks that the ledger can't make.
    async fn try_out(&self, change: &Change) -> Result<(Trial, v1::Preview), Status> {
        let commands = self.context.consensus.read(|replica| changes::commands(replica, change))?;
        let mut warnings = Vec::new();
        let mut departure = None;
        for command in &commands {
            if let Command::Fence { node, powered_off, .. } = command {
                if *powered_off {
                    self.membership.require_powered_off(*node).await?;
                }
                departure = Some((FailureDomain::Node(*node), v1::Departure::Fenced));
            } else if let Command::Remove { node } = command {
                departure = Some((FailureDomain::Node(*node), v1::Departure::Removed));
            } else if let Command::SetTimings { timings, .. } = command {
                warnings.extend(timings::restore_warning(*timings));
            }
        }
        let trial = Trial::run(&self.context, &commands).await?;
        if let Some((lost, departure)) = departure
            && let Ok(loss) = self.analyze_loss(&lost, departure).await
        {
            warnings.extend(loss.warnings);
        }
        let preview = trial.preview(warnings);
        Ok((trial, preview))
    }

    /// Returns the placement of `set`. The ledger keeps a placement after the vendor has dropped
    /// its set, so operators can copy it to the set that replaces the old one.
    fn copy_placement(&self, set: &SetName) -> Result<Placement, Status> {
        let placement_of =
            |ledger: &Ledger| ledger.placement(set).map(|(_, placement)| placement.clone());
        self.context.consensus.read(|replica| placement_of(&replica.ledger)).ok_or_else(|| {
            Status::failed_precondition(format!(
                "operators have changed nothing for a set called {set}, so there is nothing to copy"
            ))
        })
    }
}

/// The state of all sites and backup sets, and the *episodes*: the periods in which a backup set
/// was in use. The ledger's clock has no date, so all times are relative to `now`.
pub(crate) fn build_response(replica: &Replica, now: Moment) -> v1::ShowFailoverResponse {
    let ledger = &replica.ledger;
    let clock_ms = replica.clock_ms(now);
    let healthy_needed_ms = ledger.steady_after_ms();
    let sites =
        ledger.sites().map(|(name, site)| wire_site(name, site, clock_ms, healthy_needed_ms));
    let backups = ledger.sets().iter().filter(|(name, set)| {
        set.kind == SetKind::Backup && (set.state != SetState::Standby || is_entitled(ledger, name))
    });
    v1::ShowFailoverResponse {
        sites: sites.collect(),
        sets: backups.map(|(name, set)| wire_backup(ledger, name, set, clock_ms)).collect(),
        episodes: ledger.episodes().map(|episode| wire_episode(episode, clock_ms)).collect(),
    }
}

/// An outage ends once the site has been healthy for `healthy_needed_ms`.
fn wire_site(
    name: &SiteName,
    site: &SiteHealthRecord,
    clock_ms: u64,
    healthy_needed_ms: u64,
) -> v1::SiteRecord {
    let left_ms = |until_ms: u64| until_ms.saturating_sub(clock_ms);
    v1::SiteRecord {
        name: name.to_string(),
        up: site.has_live_node,
        // Healthy: up, not drained, and none of the site's units are held by an unreachable node.
        well: site.is_healthy,
        for_ms: clock_ms.saturating_sub(site.since_ms),
        outage: site.outage.map(|outage| v1::Outage {
            number: outage.number,
            for_ms: clock_ms.saturating_sub(outage.began_ms),
            ends_in_ms: site.steady_at_ms(healthy_needed_ms).map(left_ms),
        }),
        drain: site.drain.as_ref().map(|drain| v1::SiteDrain {
            // Who drained the site, when and why.
            word: Some(wire_override(&drain.operator_override)),
            ends_in_ms: drain.until_ms.map(left_ms),
            // No other site is up, so this site grants licenses despite the drain.
            suspended: drain.is_suspended,
        }),
    }
}

fn wire_backup(ledger: &Ledger, name: &SetName, set: &SetRecord, clock_ms: u64) -> v1::BackupSet {
    let backup = ledger.backup_state(name);
    let next_activation =
        if set.state == SetState::Standby { ledger.next_activation(name) } else { None };
    let causes = backup.iter().flat_map(|backup| &backup.causes);
    let placement = ledger.placement(name).map(|(_, placement)| placement);
    v1::BackupSet {
        name: name.to_string(),
        state: wire_set_state(Some(set)).into(),
        covers: set.covers.iter().map(ToString::to_string).collect(),
        causes: causes.map(|cause| wire_cause(cause, clock_ms)).collect(),
        next: next_activation.map(|(site, due_ms)| v1::Activation {
            site: site.to_string(),
            in_ms: due_ms.saturating_sub(clock_ms),
        }),
        manual: placement.and_then(|placement| placement.activation) == Some(FailoverMode::Manual),
        // The set would become active only after a failed site's checkouts have expired.
        too_late_for_running: !ledger.can_save_running_calls(name),
        // The sites whose current outage is ignored, because an operator stood the set down.
        silenced: backup
            .iter()
            .flat_map(|backup| backup.ignored_outages.keys())
            .map(ToString::to_string)
            .collect(),
        // Who last activated the set or stood it down, when and why.
        word: backup.and_then(|backup| backup.operator_override.as_ref()).map(wire_override),
    }
}

fn wire_cause(cause: &ActivationCause, clock_ms: u64) -> v1::Cause {
    match cause {
        ActivationCause::Outage { site, number } => {
            v1::Cause { site: site.to_string(), outage: *number, ..v1::Cause::default() }
        }
        ActivationCause::Isolation { node } => {
            v1::Cause { isolated_node: node.0, ..v1::Cause::default() }
        }
        ActivationCause::Operator { until_ms } => v1::Cause {
            ends_in_ms: until_ms.map(|until_ms| until_ms.saturating_sub(clock_ms)),
            ..v1::Cause::default()
        },
    }
}

fn wire_episode(episode: &ActivationEpisode, clock_ms: u64) -> v1::Episode {
    let peak = episode.peak.iter();
    v1::Episode {
        number: episode.number,
        set: episode.set.to_string(),
        began_ms_ago: clock_ms
            .saturating_sub(episode.began_ms)
            .saturating_add(episode.uncounted_ms),
        for_ms: episode.active_ms(clock_ms),
        ended: episode.ended_ms.is_some(),
        drill: episode.is_drill,
        peak: peak
            .map(|(feature, units)| v1::SetFeature {
                feature: feature.to_string(),
                units: units.get(),
            })
            .collect(),
    }
}
