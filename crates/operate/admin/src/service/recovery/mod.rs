//! The `Recovery` gRPC service, for `leasehold backup save` and `leasehold recover`.
//! `leasehold_leader::recovery` explains the protocol.

pub mod wire;

use leasehold_consensus::Backup;
use leasehold_ledger::Ledger;
use leasehold_ledger::cloud::Enrollment;
use leasehold_ledger::command::Command;
use leasehold_node::actors::node_context::NodeContext;
use leasehold_node::membership::Membership;
use leasehold_node::recovery::Survivor;
use leasehold_wire::v1;
use leasehold_wire::v1::recovery_server::Recovery;
use tonic::{Request, Response, Status};

use crate::service::not_bootstrapped;
use crate::service::orders::parse_order;

#[derive(Clone)]
pub struct RecoveryService {
    context: NodeContext,
    survivor: Survivor,
}

impl RecoveryService {
    #[must_use]
    pub fn new(context: NodeContext, membership: Membership) -> Self {
        Self { context, survivor: Survivor { membership } }
    }

    fn require_production(&self) -> Result<(), Status> {
        self.context.purpose.require_production().map_err(|purpose| {
            Status::failed_precondition(format!("this node is {purpose}, so it has no backups"))
        })
    }
}

#[tonic::async_trait]
impl Recovery for RecoveryService {
    async fn save_backup(
        &self,
        _request: Request<v1::SaveBackupRequest>,
    ) -> Result<Response<v1::SaveBackupResponse>, Status> {
        self.require_production()?;
        let context = self.context.clone();
        if context.consensus.read(|replica| replica.divergence_detector.is_diverged(context.node)) {
            return Err(Status::failed_precondition(
                "the ledger of this node differs from the others': save the backup at another node",
            ));
        }
        let has_leader = self.context.leader_with_quorum().await.is_some();
        // Encoding a large ledger takes too long for a thread that runs Raft.
        let saved = tokio::task::spawn_blocking(move || {
            let backup = leasehold_node::backups::capture(&context).ok_or_else(not_bootstrapped)?;
            let warnings = backup_warnings(&backup, has_leader);
            Ok(v1::SaveBackupResponse { backup: backup.to_bytes()?.into(), warnings })
        });
        saved.await.map_err(|error| Status::internal(error.to_string()))?.map(Response::new)
    }

    async fn confirm_backup(
        &self,
        _request: Request<v1::ConfirmBackupRequest>,
    ) -> Result<Response<v1::ConfirmBackupResponse>, Status> {
        self.context.propose(vec![Command::RecordBackup]).await?;
        Ok(Response::new(v1::ConfirmBackupResponse {}))
    }

    async fn inspect_survivor(
        &self,
        request: Request<v1::InspectSurvivorRequest>,
    ) -> Result<Response<v1::InspectSurvivorResponse>, Status> {
        let state = self.survivor.inspect(&wire::parse_request(request.into_inner())).await?;
        Ok(Response::new(wire::wire_state(self.context.node, state)))
    }

    async fn seal_survivor(
        &self,
        request: Request<v1::SealSurvivorRequest>,
    ) -> Result<Response<v1::SealSurvivorResponse>, Status> {
        let order = parse_order(&request, &request.get_ref().reason)?;
        let v1::SealSurvivorRequest { recovery, renounce, .. } = request.into_inner();
        let recovery = wire::parse_recovery(recovery)?;
        if renounce {
            self.survivor.renounce(&recovery).await?;
        } else {
            self.survivor.seal(recovery, order).await?;
        }
        Ok(Response::new(v1::SealSurvivorResponse {}))
    }

    async fn resume_survivor(
        &self,
        request: Request<v1::ResumeSurvivorRequest>,
    ) -> Result<Response<v1::ResumeSurvivorResponse>, Status> {
        let order = parse_order(&request, &request.get_ref().reason)?;
        let v1::ResumeSurvivorRequest { recovery, choice, gone, .. } = request.into_inner();
        let choice = choice.ok_or_else(|| Status::invalid_argument("choice must be given"))?;
        self.survivor
            .resume(wire::parse_recovery(recovery)?, wire::parse_choice(choice)?, gone, order)
            .await?;
        Ok(Response::new(v1::ResumeSurvivorResponse {}))
    }
}

fn backup_warnings(backup: &Backup, has_leader: bool) -> Vec<String> {
    let mut warnings = Vec::new();
    if !has_leader {
        let node = backup.ledger.node_name(backup.header.node);
        warnings.push(format!("node {node} has no leader, so the backup may lack later changes"));
    }
    let is_key_changing =
        |enrollment: &Enrollment| enrollment.is_pending() || enrollment.is_rekey_pending();
    if backup.ledger.cloud().enrollment().is_some_and(is_key_changing) {
        warnings.push(
            "the vendor has yet to accept the cluster's new key: save another backup after the next \
             report, or a restore will need a new activation code"
                .to_owned(),
        );
    }
    warnings
}

pub(crate) fn wire_last_backup(ledger: &Ledger) -> Option<i64> {
    ledger.bootstrap_config().map(|_| ledger.last_backup_unix_ms().unwrap_or(0))
}
