//! Ends a node in which a loop that granting needs hangs.
//!
//! Such a node harms the others: if the allocator hangs at a leader whose Raft core still runs, every
//! node loses its lease within 10 s. Only loops are watched, never their results. So a lost quorum, a
//! drain, a fence or missing units don't count as a hang.

use std::io;
use std::time::Duration;

use leasehold_admin::http::{RESPONSIVE_CHECK, Readiness};
use leasehold_consensus::Consensus;
use leasehold_host::{LogQueue, LoopStall, Watchdog};

/// After this silence of a loop, all health checks fail. A step of a loop takes milliseconds.
const UNRESPONSIVE_AFTER: Duration = Duration::from_secs(3);
/// After this silence, the process ends. So the others have a new leader before their leases end.
const ABORT_AFTER: Duration = Duration::from_secs(5);
/// The same while the data disk stalls, because loops may wait for it. Consensus ends the process
/// after 10 s of that, with a message about the disk.
const ABORT_AFTER_DISK_STALL: Duration = Duration::from_secs(12);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum LivenessVerdict {
    Responsive,
    Unresponsive,
    MustAbort,
}

/// Starts the checks. They have a thread of their own, so they need no runtime that may hang.
///
/// # Errors
/// The system gives no thread.
pub(crate) fn start(
    watchdog: &Watchdog,
    consensus: Consensus,
    readiness: Readiness,
    log: Option<LogQueue>,
) -> io::Result<()> {
    readiness.set(RESPONSIVE_CHECK, true, "yes");
    let mut has_disk_stalled = false;
    watchdog.start(move |LoopStall { name, duration: lasted }| {
        // A loop needs a moment to resume after the disk has answered, so this stays set until then.
        has_disk_stalled =
            lasted >= UNRESPONSIVE_AFTER && (has_disk_stalled || consensus.is_disk_stalled());
        match classify_silence(lasted, has_disk_stalled) {
            LivenessVerdict::Responsive => readiness.set(RESPONSIVE_CHECK, true, "yes"),
            LivenessVerdict::Unresponsive => {
                readiness.set(RESPONSIVE_CHECK, false, format!("{name} hangs"))
            }
            LivenessVerdict::MustAbort => {
                tracing::error!(
                    actor = name,
                    ?lasted,
                    "a part of this node hangs, so the process aborts: check the data disk and the \
                     machine's load, or report this bug"
                );
                log.iter().for_each(LogQueue::drain);
                // An ordered stop would wait for the part that hangs, and so may `exit`.
                std::process::abort();
            }
        }
    })
}

fn classify_silence(silence: Duration, has_disk_stalled: bool) -> LivenessVerdict {
    let ends_after = if has_disk_stalled { ABORT_AFTER_DISK_STALL } else { ABORT_AFTER };
    if silence >= ends_after {
        LivenessVerdict::MustAbort
    } else if silence >= UNRESPONSIVE_AFTER {
        LivenessVerdict::Unresponsive
    } else {
        LivenessVerdict::Responsive
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn checks_fail_before_the_process_ends_and_a_stalled_disk_keeps_its_own_limit() {
        let rows = [
            (2, false, LivenessVerdict::Responsive),
            (3, false, LivenessVerdict::Unresponsive),
            (5, false, LivenessVerdict::MustAbort),
            (10, true, LivenessVerdict::Unresponsive),
            (12, true, LivenessVerdict::MustAbort),
        ];
        for (seconds, has_disk_stalled, expected) in rows {
            assert_eq!(
                classify_silence(Duration::from_secs(seconds), has_disk_stalled),
                expected,
                "{seconds}"
            );
        }
    }
}
