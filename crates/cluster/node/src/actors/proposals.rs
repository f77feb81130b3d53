//! Group commit for Raft proposals. Only a few commits may be in flight at a time, and the commands
//! that arrive meanwhile are batched into the next log entry. The leader's actors and services
//! propose their commands for the ledger through [`ProposalsHandle`].
//!
//! Commands that open and renew node leases have their own mailbox, entries and commit slots. So
//! no lease expires because its renewal waits behind other commands. And on slow disks, where leases
//! fill all their slots, the commands for running calls don't wait behind leases.

use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use leasehold_actor::{AskError, BoxError, CancellationToken, Inbox, Mailbox, ReplyTo, mailbox};
use leasehold_consensus::{Consensus, ProposeError, UnknownOutcomeCause, encoded_len};
use leasehold_ledger::command::{Command, CommandOutcome};

/// The maximum number of proposals that wait for a commit. There are never so many, because every
/// node has only a few in flight.
const MAILBOX_CAPACITY: usize = 1_024;
/// The maximum number of commands batched into one entry.
const MAX_COMMANDS_PER_ENTRY: usize = 256;
/// The maximum number of bytes batched into one entry. This is far below the limit for a message
/// between nodes. An entry of this size is also quick to sync to disk, which matters because lease
/// renewals may wait behind it. A larger proposal gets an entry of its own.
const MAX_BYTES_PER_ENTRY: usize = 512 << 10;
/// The maximum number of commits in flight for leases. With only one, a proposal would often wait a
/// round trip for the previous commit, which is slow between distant nodes. With many, nodes that
/// are close together would only write smaller entries, with a disk sync for each.
const MAX_LEASE_COMMITS: usize = 4;
/// The same for all other commands. Their entries can be large, and leases follow them in the log.
const MAX_BULK_COMMITS: usize = 3;
/// Enough for a commit across sites on healthy disks, which takes a round trip and two syncs.
const MIN_COMMIT_TIMEOUT: Duration = Duration::from_secs(3);
/// The longest wait for a commit that doesn't concern leases. It outlasts three syncs of 2 s, and
/// ends before the request of an operator does.
const MAX_BULK_COMMIT_TIMEOUT: Duration = Duration::from_secs(8);

/// How long to wait for the leader's answer to a grantor: as long as the answer to a heartbeat
/// could extend the lease. The grantor sends further requests meanwhile.
pub(crate) fn lease_timeout(consensus: &Consensus) -> Duration {
    let lease_ms = consensus
        .read(|replica| replica.ledger.wait_timings().map_or(0, |timings| timings.lease_ms));
    Duration::from_millis(lease_ms).max(MIN_COMMIT_TIMEOUT)
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ProposalKind {
    Lease,
    Bulk,
}

impl ProposalKind {
    /// How long to wait for a commit. After that, its callers get an error.
    fn commit_timeout(self, consensus: &Consensus) -> Duration {
        match self {
            Self::Lease => lease_timeout(consensus),
            Self::Bulk => lease_timeout(consensus).min(MAX_BULK_COMMIT_TIMEOUT),
        }
    }
}

/// Where the outcomes of a proposal go.
type ProposalReplyTo = ReplyTo<Result<Vec<CommandOutcome>, ProposeError>>;

#[derive(Debug)]
struct ProposalRequest {
    commands: Vec<Command>,
    /// The space that the commands take in an entry.
    bytes: usize,
    reply: ProposalReplyTo,
}

#[derive(Clone, Debug)]
pub struct ProposalsHandle {
    leases: Mailbox<ProposalRequest>,
    bulk: Mailbox<ProposalRequest>,
    consensus: Consensus,
}

impl ProposalsHandle {
    /// Commits the commands in one entry and returns their outcomes.
    ///
    /// # Errors
    /// Not the leader, stopped, or overloaded. After `Unavailable`, the commands may have been
    /// committed.
    pub async fn propose(
        &self,
        commands: Vec<Command>,
    ) -> Result<Vec<CommandOutcome>, ProposeError> {
        crate::floor::check_commands(&self.consensus, &commands)?;
        if let Some(refusals) = self.refuse_unsupported(&commands) {
            return Ok(refusals);
        }
        let bytes = encoded_len(&commands);
        // Heartbeats may be followed by small commands, such as the suspicion of a node with a slow disk.
        let is_lease = |command: &Command| {
            matches!(command, Command::OpenLease { .. } | Command::Heartbeat { .. })
        };
        let (kind, mailbox) = if commands.first().is_some_and(is_lease) {
            (ProposalKind::Lease, &self.leases)
        } else {
            (ProposalKind::Bulk, &self.bulk)
        };
        // The caller may first have to wait for a free slot.
        let timeout = MIN_COMMIT_TIMEOUT + kind.commit_timeout(&self.consensus);
        let request = |reply| ProposalRequest { commands, bytes, reply };
        let response = mailbox.ask(timeout, request).await;
        response.unwrap_or_else(|error| Err(to_propose_error(&error, timeout)))
    }

    /// Returns a refusal for every command, if one of them is too new for the log format that all
    /// members support. Such a command must not reach the log, because a member with an older
    /// version could not read its entry.
    pub(crate) fn refuse_unsupported(&self, commands: &[Command]) -> Option<Vec<CommandOutcome>> {
        let refusal = self.consensus.read(|replica| {
            commands.iter().find_map(|command| replica.ledger.check_command_level(command).err())
        })?;
        Some(vec![CommandOutcome::Refused(refusal); commands.len()])
    }
}

pub struct ProposalsTask {
    leases: ProposalQueue,
    bulk: ProposalQueue,
    consensus: Consensus,
}

/// Proposals that go into the same entries.
struct ProposalQueue {
    inbox: Inbox<ProposalRequest>,
    /// A proposal that was taken from the inbox, but did not fit into the last entry.
    next: Option<ProposalRequest>,
}

/// Commands of several proposals, and the callers, each with the number of its outcomes.
struct ProposalBatch {
    commands: Vec<Command>,
    callers: Vec<(usize, ProposalReplyTo)>,
}

/// Creates the actor and its handle.
#[must_use]
pub fn proposals_actor(consensus: Consensus) -> (ProposalsHandle, ProposalsTask) {
    let (leases, lease_inbox) = mailbox("lease proposals", MAILBOX_CAPACITY);
    let (bulk, bulk_inbox) = mailbox("proposals", MAILBOX_CAPACITY);
    let queue = |inbox| ProposalQueue { inbox, next: None };
    let handle = ProposalsHandle { leases, bulk, consensus: consensus.clone() };
    let task = ProposalsTask { leases: queue(lease_inbox), bulk: queue(bulk_inbox), consensus };
    (handle, task)
}

impl ProposalsTask {
    /// # Errors
    /// None: a failed consensus ends the process by itself.
    pub async fn run(mut self, stop: CancellationToken) -> Result<(), BoxError> {
        let mut in_flight = FuturesUnordered::new();
        let mut bulk_commits = 0_usize;
        loop {
            let lease_commits = in_flight.len() - bulk_commits;
            // Once all callers have stopped, the mailboxes are closed, and this loop only waits for
            // `stop`.
            let (kind, batch) = tokio::select! {
                biased;
                () = stop.cancelled() => break,
                Some(kind) = in_flight.next() => {
                    if kind == ProposalKind::Bulk {
                        bulk_commits -= 1;
                    }
                    continue;
                }
                Some(first) = self.leases.next(), if lease_commits < MAX_LEASE_COMMITS => {
                    (ProposalKind::Lease, self.leases.collect_batch(first))
                }
                Some(first) = self.bulk.next(), if bulk_commits < MAX_BULK_COMMITS => {
                    bulk_commits += 1;
                    (ProposalKind::Bulk, self.bulk.collect_batch(first))
                }
            };
            in_flight.push(commit_batch(self.consensus.clone(), kind, batch));
        }
        // Finish the commits in flight, so that their callers get a response. A node without a
        // quorum must not delay its stop for long.
        let _ = tokio::time::timeout(MIN_COMMIT_TIMEOUT, in_flight.count()).await;
        Ok(())
    }
}

impl ProposalQueue {
    /// Returns the next proposal. Safe to cancel in a `select!`.
    async fn next(&mut self) -> Option<ProposalRequest> {
        match self.next.take() {
            Some(next) => Some(next),
            None => self.inbox.next().await,
        }
    }

    /// Puts `first`, and as many of the proposals that wait after it as fit, into one entry.
    fn collect_batch(&mut self, first: ProposalRequest) -> ProposalBatch {
        let mut commands = first.commands;
        let mut bytes = first.bytes;
        let mut callers = vec![(commands.len(), first.reply)];
        while commands.len() < MAX_COMMANDS_PER_ENTRY {
            let Some(next) = self.inbox.try_next() else { break };
            bytes = bytes.saturating_add(next.bytes);
            if bytes > MAX_BYTES_PER_ENTRY {
                self.next = Some(next);
                break;
            }
            callers.push((next.commands.len(), next.reply));
            commands.extend(next.commands);
        }
        ProposalBatch { commands, callers }
    }
}

/// Commits an entry, and answers each caller with the outcomes of its own commands. Returns `kind`.
async fn commit_batch(
    consensus: Consensus,
    kind: ProposalKind,
    batch: ProposalBatch,
) -> ProposalKind {
    let ProposalBatch { commands, callers } = batch;
    match consensus.propose(commands, kind.commit_timeout(&consensus)).await {
        Ok(mut outcomes) => {
            for (count, reply) in callers {
                // The first `count` outcomes are this caller's. The rest belongs to the next
                // callers.
                let rest = outcomes.split_off(count.min(outcomes.len()));
                reply.send(Ok(std::mem::replace(&mut outcomes, rest)));
            }
        }
        Err(error) => {
            for (_, reply) in callers {
                reply.send(Err(error.clone()));
            }
        }
    }
    kind
}

fn to_propose_error(error: &AskError, timeout: Duration) -> ProposeError {
    match error {
        AskError::Stopped { .. } => ProposeError::Stopped,
        AskError::Overloaded { .. } | AskError::TimedOut { .. } => {
            // An overloaded mailbox rejects a proposal at once. After either error, callers do the
            // same: they retry.
            ProposeError::Unavailable { reason: UnknownOutcomeCause::Deadline(timeout) }
        }
    }
}
