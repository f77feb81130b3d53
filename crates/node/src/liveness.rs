//! Ends a node in which a loop that granting needs hangs.
//!
//! Such a node harms the others: if the steward hangs at a leader whose Raft core still runs, every
//! node loses its lease within 10 s. Only loops are watched, never their results. So a lost quorum, a
//! drain, a fence or missing units don't count as a hang.

use std::io;
use std::time::Duration;

use leasehold_consensus::Consensus;
use leasehold_host::{LogQueue, Silence, Watchdog};

use crate::http::{RESPONSIVE, Readiness};

/// After this silence of a loop, all health checks fail. A step of a loop takes milliseconds.
const FAILS_AFTER: Duration = Duration::from_secs(3);
/// After this silence, the process ends. So the others have a new leader before their leases end.
const ENDS_AFTER: Duration = Duration::from_secs(5);
/// The same while the data disk stalls, because loops may wait for it. Consensus ends the process
/// after 10 s of that, with a message about the disk.
const ENDS_AFTER_DISK_STALL: Duration = Duration::from_secs(12);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Verdict {
    Responsive,
    Unresponsive,
    MustEnd,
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
    readiness.set(RESPONSIVE, true, "yes");
    let mut has_disk_stalled = false;
    watchdog.start(move |Silence { name, lasted }| {
        // A loop needs a moment to resume after the disk has answered, so this stays set until then.
        has_disk_stalled =
            lasted >= FAILS_AFTER && (has_disk_stalled || consensus.is_disk_stalled());
        match judge(lasted, has_disk_stalled) {
            Verdict::Responsive => readiness.set(RESPONSIVE, true, "yes"),
            Verdict::Unresponsive => readiness.set(RESPONSIVE, false, format!("{name} hangs")),
            Verdict::MustEnd => {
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

fn judge(silence: Duration, has_disk_stalled: bool) -> Verdict {
    let ends_after = if has_disk_stalled { ENDS_AFTER_DISK_STALL } else { ENDS_AFTER };
    if silence >= ends_after {
        Verdict::MustEnd
    } else if silence >= FAILS_AFTER {
        Verdict::Unresponsive
    } else {
        Verdict::Responsive
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn checks_fail_before_the_process_ends_and_a_stalled_disk_keeps_its_own_limit() {
        let rows = [
            (2, false, Verdict::Responsive),
            (3, false, Verdict::Unresponsive),
            (5, false, Verdict::MustEnd),
            (10, true, Verdict::Unresponsive),
            (12, true, Verdict::MustEnd),
        ];
        for (seconds, has_disk_stalled, expected) in rows {
            assert_eq!(
                judge(Duration::from_secs(seconds), has_disk_stalled),
                expected,
                "{seconds}"
            );
        }
    }
}
