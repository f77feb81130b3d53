//! Test support for other crates. No production code uses this module.
//!
//! * For deterministic simulations of several nodes in one process: an in-memory disk, and seeded
//!   random numbers.
//! * For checking that a simulation finds bugs: a way to bypass the check of Raft terms.
//! * For simulations of a recovery: ways to edit the log of a stopped node.
//! * For tests of `--skip-entry`: a way to name an entry in the log of a stopped node.

mod disk;
mod forged_log;

use std::io;

pub use disk::{MemoryDisk, SyncBehavior};
pub use forged_log::{ForgedEntry, append_entries, drop_uncommitted, save_vote};
use leasehold_storage::{LogStorage, LogStore};
use openraft::EntryPayload;
use openraft::raft::VoteRequest;

use crate::codec;
use crate::consensus::Consensus;
use crate::peers::WireVoteRequest;
use crate::skip::EntrySkip;
use crate::types::{CommandBatch, TypeConfig, Vote};

/// The value of `--skip-entry` that skips the newest entry with commands.
///
/// # Errors
/// The log can't be read.
pub fn skip_for_newest_entry(log: &LogStore) -> io::Result<Option<EntrySkip>> {
    for (index, bytes) in log.read(log.indexes(), usize::MAX)?.iter().rev() {
        let (entry, _) = codec::decode_stored_entry(bytes)?;
        if let EntryPayload::Normal(CommandBatch(commands)) = entry.payload {
            return Ok(Some(EntrySkip::for_entry(*index, &commands)));
        }
    }
    Ok(None)
}

/// The bytes of a stored entry that are the same at all nodes. A node compresses it only if it knew the format level.
///
/// # Errors
/// The entry is damaged.
pub fn uncompressed_entry(stored: &[u8]) -> io::Result<Vec<u8>> {
    codec::decompress_entry(stored).map(Vec::from)
}

/// A message that asks for a vote in the highest possible term. If a node stored that term, no node
/// could ever be elected again.
///
/// # Errors
/// None: this message can always be encoded.
pub fn max_term_vote_request() -> io::Result<Vec<u8>> {
    let request = VoteRequest::<TypeConfig>::new(Vote::new(u64::MAX, 1), None);
    codec::encode(&WireVoteRequest::from(request))
}

/// Makes a node accept the message of [`max_term_vote_request`] without checking its term. This is
/// a bug that a simulation has to find.
///
/// # Errors
/// The payload is not a vote request.
pub async fn accept_vote_unchecked(consensus: &Consensus, payload: &[u8]) -> io::Result<()> {
    let request: WireVoteRequest = codec::decode(payload, "a vote")?;
    // The response doesn't matter.
    drop(consensus.inner.raft.vote(request.into_request(None)).await);
    Ok(())
}

/// Makes all later random numbers of consensus on this thread follow from `seed`. Equal seeds give
/// equal runs, if everything runs on this thread, in a current-thread tokio runtime with paused
/// time.
pub fn seed_thread(seed: u64) {
    crate::runtime::seed_thread(seed);
}
