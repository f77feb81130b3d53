//! A liveness watchdog for the event loops that are needed to grant licenses. If one of them hangs,
//! the watchdog fails the health checks, and then aborts the process.
//!
//! A node that hangs harms the others. For example, a node may grant licenses only while it has a
//! lease, and one loop at the leader renews the leases of all nodes. If that loop hangs while the
//! Raft core still runs, no new leader is elected, and every node loses its lease within 10 s.
//!
//! The watchdog checks only that loops make progress, never their results. So a lost quorum, a
//! drained site, a fenced node or missing license units are not treated as a hang.

use std::io;
use std::time::Duration;

use leasehold_admin::http::{RESPONSIVE_CHECK, Readiness};
use leasehold_consensus::Consensus;
use leasehold_host::{LogQueue, LoopStall, Watchdog};

/// All health checks fail once a loop has stalled for this long. An iteration normally takes
/// milliseconds.
const UNRESPONSIVE_AFTER: Duration = Duration::from_secs(3);
/// The process aborts once a loop has stalled for this long, so that the others elect a new leader
/// before their leases end.
const ABORT_AFTER: Duration = Duration::from_secs(5);
/// Replaces [`ABORT_AFTER`] while the data disk stalls, because loops may only be waiting for the
/// disk. The Raft layer ends the process after a disk stall of 10 s, with a message that names the
/// disk. This limit is longer, so that the operator gets that message.
const ABORT_AFTER_DISK_STALL: Duration = Duration::from_secs(12);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum LivenessVerdict {
    Responsive,
    Unresponsive,
    MustAbort,
}

/// Starts the checks. They run on their own thread, so they continue if a tokio runtime hangs.
///
/// # Errors
/// The thread can't be spawned.
pub(crate) fn start(
    watchdog: &Watchdog,
    consensus: Consensus,
    readiness: Readiness,
    log: Option<LogQueue>,
) -> io::Result<()> {
    readiness.set(RESPONSIVE_CHECK, true, "yes");
    let mut has_disk_stalled = false;
    watchdog.start(move |LoopStall { name, duration: stalled_for }| {
        // The flag stays set until the loop resumes, which takes a moment after the disk has
        // answered. Otherwise the shorter limit would abort the process in that moment.
        has_disk_stalled =
            stalled_for >= UNRESPONSIVE_AFTER && (has_disk_stalled || consensus.is_disk_stalled());
        match classify_stall(stalled_for, has_disk_stalled) {
            LivenessVerdict::Responsive => readiness.set(RESPONSIVE_CHECK, true, "yes"),
            LivenessVerdict::Unresponsive => {
                readiness.set(RESPONSIVE_CHECK, false, format!("{name} hangs"))
            }
            LivenessVerdict::MustAbort => {
                tracing::error!(
                    actor = name,
                    lasted = ?stalled_for,
                    has_disk_stalled,
                    "a part of this node hangs, so the process aborts: check the data disk and the \
                     machine's load, or report this bug"
                );
                log.iter().for_each(LogQueue::drain);
                // A graceful shutdown would wait for the part that hangs, and `exit` might too.
                std::process::abort();
            }
        }
    })
}

fn classify_stall(stalled_for: Duration, has_disk_stalled: bool) -> LivenessVerdict {
    let abort_after = if has_disk_stalled { ABORT_AFTER_DISK_STALL } else { ABORT_AFTER };
    if stalled_for >= abort_after {
        LivenessVerdict::MustAbort
    } else if stalled_for >= UNRESPONSIVE_AFTER {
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
                classify_stall(Duration::from_secs(seconds), has_disk_stalled),
                expected,
                "{seconds}"
            );
        }
    }
}
