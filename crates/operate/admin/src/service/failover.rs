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

use std::time::Duration;

use leasehold_analysis::loss::FailureDomain;
use leasehold_analysis::preview::{self, DrawChange};
use leasehold_clock::Clock;
use leasehold_ledger::command::{Command, CommandRefusal};
use leasehold_ledger::id::{NodeId, SetName, SiteName};
use leasehold_ledger::time::Moment;
use leasehold_ledger::{
    ActivationCause, ActivationEpisode, FailoverMode, Ledger, Placement, Replica, SetRecord,
    SetState, SiteHealthRecord,
};
use leasehold_node::actors::node_context::NodeContext;
use leasehold_types::entitlement::SetKind;
use leasehold_wire::v1::failover_server::Failover;
use leasehold_wire::{parse_field, v1};
use tonic::{Request, Response, Status};

use crate::service::orders::{
    commit_order, commit_order_idempotent, parse_order, refusal_status, wait_until_applied,
};
use crate::service::placement::{placement_from_wire, placement_warnings, wire_override};
use crate::service::sets::wire_set_state;
use crate::service::{two_sites, what_if};

/// The longest time limit that an operator may set on a drain or on a manual activation. A failover
/// drill rarely needs even a day. An order that should last for more than a year needs no limit.
const MAX_ORDER_DURATION: Duration = Duration::from_secs(365 * 86_400);

#[derive(Clone)]
pub struct FailoverService {
    pub clock: Clock,
    pub context: NodeContext,
}

#[tonic::async_trait]
impl Failover for FailoverService {
    async fn show_failover(
        &self,
        _request: Request<v1::ShowFailoverRequest>,
    ) -> Result<Response<v1::ShowFailoverResponse>, Status> {
        let now = Moment(self.clock.now());
        let mut response = self.context.consensus.read(|replica| build_response(replica, now));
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
        let (reports, voters) =
            tokio::join!(self.context.node_reports(), self.context.survey_voters());
        let reports = reports.ok_or_else(|| {
            Status::unavailable("the leader, which knows what nodes use, gave no answer")
        })?;
        self.context.consensus.read(|replica| {
            require_known(&replica.ledger, &stopped)?;
            // How it would stop: by a failure, by removal from the cluster, or by being fenced.
            let departure = query.departure();
            what_if::what_if(&replica.ledger, &stopped, departure, &voters, &reports)
                .map(Response::new)
        })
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
        let command =
            Command::Place { set: set.clone(), after: *after, placement: placement.clone() };
        if *dry_run {
            let (ledger_after, changes) = self.preview(&command)?;
            return Ok(Response::new(v1::PlaceSetResponse {
                warnings: placement_warnings(&ledger_after, &set),
                changes,
            }));
        }
        commit_order(&self.context, order, command).await?;
        let is_applied = |ledger: &Ledger| {
            ledger.placement(&set).map(|(_, stored)| stored).unwrap_or(&Placement::default())
                == &placement
        };
        wait_until_applied(&self.context.consensus, is_applied).await;
        let warnings =
            self.context.consensus.read(|replica| placement_warnings(&replica.ledger, &set));
        Ok(Response::new(v1::PlaceSetResponse { warnings, changes: Vec::new() }))
    }

    async fn set_two_sites(
        &self,
        request: Request<v1::SetTwoSitesRequest>,
    ) -> Result<Response<v1::SetTwoSitesResponse>, Status> {
        let order = parse_order(&request, &request.get_ref().reason)?;
        let consensus = &self.context.consensus;
        let (decision, was_so) = consensus.read(|replica| {
            let decision = two_sites::decision(&replica.ledger, request.get_ref())?;
            let was_so = *replica.ledger.two_sites() == decision;
            Ok::<_, Status>((decision, was_so))
        })?;
        let command = Command::SetTwoSites(decision.clone());
        let (ledger_after, _) = self.preview(&command)?;
        if !request.get_ref().dry_run {
            commit_order(&self.context, order, command).await?;
            wait_until_applied(consensus, |ledger| *ledger.two_sites() == decision).await;
        }
        let homes = ledger_after.sets().iter().filter(|(_, set)| set.is_unlimited());
        let homes = homes
            .filter_map(|(name, set)| Some((name.to_string(), set.home.as_ref()?.to_string())));
        Ok(Response::new(v1::SetTwoSitesResponse { homes: homes.collect(), was_so }))
    }

    async fn activate_set(
        &self,
        request: Request<v1::ActivateSetRequest>,
    ) -> Result<Response<v1::ActivateSetResponse>, Status> {
        let v1::ActivateSetRequest { set, for_ms, reason, drill } = request.get_ref();
        let set: SetName = parse_field("set", set)?;
        let order = parse_order(&request, reason)?;
        let for_ms = parse_time_limit(*for_ms)?;
        let command = Command::Activate { set: set.clone(), for_ms, is_drill: *drill };
        commit_order(&self.context, order, command).await?;
        self.wait_for_state(&set, |state| state == SetState::Active).await;
        Ok(Response::new(v1::ActivateSetResponse {}))
    }

    async fn stand_down_set(
        &self,
        request: Request<v1::StandDownSetRequest>,
    ) -> Result<Response<v1::StandDownSetResponse>, Status> {
        let v1::StandDownSetRequest { set, reason } = request.get_ref();
        let set: SetName = parse_field("set", set)?;
        let order = parse_order(&request, reason)?;
        let command = Command::StandDown { set: set.clone() };
        let is_duplicate =
            |refusal: &CommandRefusal| matches!(refusal, CommandRefusal::AlreadyOnStandby { .. });
        let is_unchanged =
            commit_order_idempotent(&self.context, order, command, is_duplicate).await?;
        self.wait_for_state(&set, |state| state != SetState::Active).await;
        Ok(Response::new(v1::StandDownSetResponse { was_so: is_unchanged }))
    }

    async fn drain_site(
        &self,
        request: Request<v1::DrainSiteRequest>,
    ) -> Result<Response<v1::DrainSiteResponse>, Status> {
        let v1::DrainSiteRequest { site, for_ms, reason, dry_run } = request.get_ref();
        let site: SiteName = parse_field("site", site)?;
        let order = parse_order(&request, reason)?;
        let for_ms = parse_time_limit(*for_ms)?;
        let command = Command::DrainSite { site: site.clone(), for_ms };
        if *dry_run {
            let (_, changes) = self.preview(&command)?;
            return Ok(Response::new(v1::DrainSiteResponse { changes, was_so: false }));
        }
        let is_duplicate = |refusal: &CommandRefusal| {
            // The request repeats an existing drain only if both have the same time limit.
            let is_drained = |ledger: &Ledger| is_drained_for(ledger, &site, for_ms);
            matches!(refusal, CommandRefusal::SiteDrained { .. })
                && self.context.consensus.read(|replica| is_drained(&replica.ledger))
        };
        let is_unchanged =
            commit_order_idempotent(&self.context, order, command, is_duplicate).await?;
        wait_until_applied(&self.context.consensus, |ledger| drain_number(ledger, &site).is_some())
            .await;
        Ok(Response::new(v1::DrainSiteResponse { changes: Vec::new(), was_so: is_unchanged }))
    }

    async fn resume_site(
        &self,
        request: Request<v1::ResumeSiteRequest>,
    ) -> Result<Response<v1::ResumeSiteResponse>, Status> {
        let v1::ResumeSiteRequest { site, reason } = request.get_ref();
        let site: SiteName = parse_field("site", site)?;
        let order = parse_order(&request, reason)?;
        // The command has the number of the drain that it ends, so that a delayed command can't end
        // a newer drain. The number is 0 if this node's ledger shows no drain.
        let drain_to_end = self.context.consensus.read(|replica| {
            require_site(&replica.ledger, &site)?;
            Ok::<_, Status>(drain_number(&replica.ledger, &site).unwrap_or(0))
        })?;
        let consensus = &self.context.consensus;
        let command = Command::ResumeSite { site: site.clone(), drain: drain_to_end };
        let is_duplicate = |refusal: &CommandRefusal| {
            drain_to_end == 0 && matches!(refusal, CommandRefusal::SiteNotDrained { .. })
        };
        let is_unchanged =
            commit_order_idempotent(&self.context, order, command, is_duplicate).await?;
        if is_unchanged {
            // `SiteNotDrained` only means that the site has no drain with the given number, here 0.
            // If this node lags behind, the site may have a drain that the node has not applied
            // yet. So wait briefly. If a drain appears, the command has not ended it, and the
            // refusal is returned as an error. Otherwise there really was nothing to resume.
            wait_until_applied(consensus, |ledger| drain_number(ledger, &site).is_some()).await;
            if consensus.read(|replica| drain_number(&replica.ledger, &site).is_some()) {
                return Err(refusal_status(&CommandRefusal::SiteNotDrained { site }));
            }
        } else {
            wait_until_applied(consensus, |ledger| drain_number(ledger, &site).is_none()).await;
        }
        Ok(Response::new(v1::ResumeSiteResponse { was_so: is_unchanged }))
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

    /// Dry-runs `command` on a copy of the ledger. Returns that copy, and the sites that would gain
    /// or lose the right to take units from a set.
    fn preview(&self, command: &Command) -> Result<(Ledger, Vec<v1::DrawChange>), Status> {
        let ledger = self.context.consensus.read(|replica| replica.ledger.clone());
        let (ledger_after, changes) = preview::dry_run(&ledger, command)
            .map_err(|refusal| Status::failed_precondition(refusal.to_string()))?;
        let changes = changes.into_iter().map(|DrawChange { site, set, may_draw }| {
            v1::DrawChange { site: site.to_string(), set: set.to_string(), may_draw }
        });
        Ok((ledger_after, changes.collect()))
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

    async fn wait_for_state(&self, set: &SetName, is_expected: impl Fn(SetState) -> bool) {
        let is_applied =
            |ledger: &Ledger| ledger.sets().get(set).is_none_or(|set| is_expected(set.state));
        wait_until_applied(&self.context.consensus, is_applied).await;
    }
}

/// An operator retries a drain if the response was lost. A drain for 1 hour that is retried after
/// 10 s would end 10 s later than the original. So two drains are treated as the same order if
/// their end times differ by at most this much.
const RETRY_TOLERANCE_MS: u64 = 60_000;

/// Whether operators have drained the site, and for as long as `for_ms` asks for.
fn is_drained_for(ledger: &Ledger, name: &SiteName, for_ms: Option<u64>) -> bool {
    let mut drains = ledger.sites().filter(|(site_name, _)| *site_name == name);
    let drain = drains.find_map(|(_, site)| site.drain.as_ref());
    drain.is_some_and(|drain| match (drain.until_ms, for_ms) {
        (None, None) => true,
        (Some(until_ms), Some(for_ms)) => {
            until_ms.abs_diff(ledger.clock_ms().saturating_add(for_ms)) <= RETRY_TOLERANCE_MS
        }
        (Some(_), None) | (None, Some(_)) => false,
    })
}

/// Parses how long an order stays in force. 0 becomes `None`: until an operator revokes it.
fn parse_time_limit(for_ms: u64) -> Result<Option<u64>, Status> {
    if u128::from(for_ms) > MAX_ORDER_DURATION.as_millis() {
        return Err(Status::invalid_argument("for_ms: expected at most a year, or 0 for no end"));
    }
    Ok((for_ms > 0).then_some(for_ms))
}

fn require_site(ledger: &Ledger, name: &SiteName) -> Result<(), Status> {
    if ledger.sites().any(|(site_name, _)| site_name == name) {
        return Ok(());
    }
    Err(refusal_status(&CommandRefusal::UnknownSite { site: name.clone() }))
}

/// Rejects a site or node that is not part of the cluster.
fn require_known(ledger: &Ledger, stopped: &FailureDomain) -> Result<(), Status> {
    match stopped {
        FailureDomain::Site(site) => require_site(ledger, site),
        FailureDomain::Node(node) if ledger.node(*node).is_some_and(|record| !record.removed) => {
            Ok(())
        }
        FailureDomain::Node(node) => {
            Err(refusal_status(&CommandRefusal::UnknownNode { node: *node }))
        }
    }
}

/// The number of the order that drains a site. `None`: the site is not drained.
fn drain_number(ledger: &Ledger, name: &SiteName) -> Option<u64> {
    let (_, site) = ledger.sites().find(|(site_name, _)| *site_name == name)?;
    Some(site.drain.as_ref()?.operator_override.number)
}

/// The state of all sites and backup sets, and the *episodes*: the periods in which a backup set
/// was in use. The ledger's clock has no date, so all times are relative to `now`.
pub(crate) fn build_response(replica: &Replica, now: Moment) -> v1::ShowFailoverResponse {
    let ledger = &replica.ledger;
    let clock_ms = replica.clock_ms(now);
    let healthy_needed_ms = ledger.steady_after_ms();
    let sites =
        ledger.sites().map(|(name, site)| wire_site(name, site, clock_ms, healthy_needed_ms));
    let backups = ledger.sets().iter().filter(|(_, set)| set.kind == SetKind::Backup);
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
