//! Adds another node's usage journal to the totals, because that node can't: it is dead, and an
//! operator has read its disk, or it was removed. Nothing counts twice if this is repeated.

use leasehold_ledger::command::{Command, CommandOutcome, CommandRefusal};
use leasehold_ledger::usage::journal::Journal;
use tonic::Status;

use crate::actors::node_context::NodeContext;
use crate::retry::commit_with_retry;

/// After hours without a leader, a journal has thousands of reports, and exceeds gRPC's default limit.
pub const JOURNAL_BYTES_MAX: usize = 64 << 20;

/// What became of a journal's segments.
#[derive(Clone, Copy, Debug)]
pub struct SalvageOutcome {
    pub aggregated: usize,
    /// The totals have other segments with their numbers.
    pub refused: usize,
}

/// Reads a journal, and seals the segment that was being written, so that it can be aggregated.
///
/// # Errors
/// The bytes are no journal.
pub fn parse_journal(bytes: &[u8]) -> Result<Journal, Status> {
    let journal = Journal::from_bytes(bytes).map(Journal::with_open_segment_sealed);
    journal.ok_or_else(|| Status::invalid_argument("journal: these are not bytes of a journal"))
}

/// # Errors
/// `FAILED_PRECONDITION`: the journal is not for these totals, or its node is live. Otherwise there is
/// no leader.
pub async fn salvage(
    context: &NodeContext,
    mut journal: Journal,
) -> Result<SalvageOutcome, Status> {
    require_salvageable(context, &journal)?;
    let node = journal.node();
    let segment_count = journal.sealed().count();
    let mut refused = 0;
    while let Some(segment) = journal.oldest_sealed().cloned() {
        let number = segment.number;
        match commit_with_retry(context, Command::AggregateUsage { node, segment }).await? {
            Ok(CommandOutcome::Done) => _ = journal.on_aggregated(number),
            Err(CommandRefusal::AlreadyAggregated { number, digest }) => {
                // `number` and `digest` identify the node's last segment in the totals. If the
                // journal has that segment, `on_refused` removes all segments up to it, and
                // they count as aggregated. Otherwise the journal has diverged from the totals:
                // all remaining segments are dropped, and count as refused.
                let segments_left = journal.sealed().count();
                let has_diverged = journal.on_refused(number, digest).is_some();
                refused += if has_diverged { segments_left } else { 0 };
            }
            Err(refusal) => return Err(context.refusal_status(&refusal)),
            Ok(_) => return Err(Status::internal("the ledger gave another answer")),
        }
    }
    // An engine may retry a report at several nodes. So reports are kept outside the segments, and
    // the ledger deduplicates them.
    while journal.reports().next().is_some() {
        let reports = journal.oldest_reports();
        journal.on_reports_counted(&reports);
        let counted = commit_with_retry(context, Command::CountReports { node, reports }).await?;
        counted.map_err(|refusal| context.refusal_status(&refusal))?;
    }
    Ok(SalvageOutcome { aggregated: segment_count - refused, refused })
}

fn require_salvageable(context: &NodeContext, journal: &Journal) -> Result<(), Status> {
    let node = journal.node();
    let (is_known_series, has_live_lease) = context.consensus.read(|replica| {
        (
            replica.ledger.usage().knows_series_of(journal),
            replica.ledger.is_live_and_connected(node),
        )
    });
    if !is_known_series {
        return Err(Status::failed_precondition(format!(
            "the journal is that of node {node} of another cluster, or this cluster no longer \
             has the totals that it belongs to"
        )));
    }
    if has_live_lease {
        let name = context.consensus.node_name(node);
        return Err(Status::failed_precondition(format!(
            "node {name} has a live lease: if the node runs, it adds its usage to the totals \
             itself; if the node is dead, try again in a moment"
        )));
    }
    Ok(())
}
