//! Measures how many new callers a fault costs. A caller is *denied needlessly* if a unit was in no
//! call during its whole attempt.
//!
//! Three features have 100 units each, and 70, 90 and 100 phone lines. A line has one caller at a
//! time, so every denial is needless. The engines run the SDK, and count the denials themselves.
//! The seed selects the layout, the fault, and whether the 100 units are a tenant's cap. With a backup
//! set, no caller may be denied at all.
//!
//! | file | contents |
//! |---|---|
//! | `faults` | the steps of each fault, and its goals |
//! | `layout` | sites and license sets |
//! | `world` | the loop, and the callers |
//! | `scenarios` | scripts for rules that need an exact order of messages |
//! | `mutations` | the mutations |

mod faults;
mod layout;
pub(crate) mod mutations;
mod scenarios;
mod world;

use std::ops::Range;

use faults::ServiceCase;
pub use faults::{CASES, missed_goals};
use world::ServiceWorld;

use crate::event_counts::EventCounts;
use crate::mutation::Mutation;
use crate::runner::{SeedProgressFn, SeedReport, SeedsSummary, run_each};

/// The beginning of each violation.
pub(crate) const SERVICE_PREFIX: &str = "service: ";
/// The number of phone lines for each feature.
const LOADS: [u64; 3] = [70, 90, 100];

/// Runs a range of seeds on all cores.
#[must_use]
pub fn run_many(seeds: Range<u64>, on_progress: SeedProgressFn<'_>) -> SeedsSummary {
    run_each(seeds, |seed| run(seed, None), on_progress)
}

pub(crate) fn run(seed: u64, mutation: Option<Mutation>) -> SeedReport {
    let mut event_counts = EventCounts::default();
    let verdict = scenarios::run(seed, mutation).and_then(|()| {
        let case = ServiceCase::of_seed(seed);
        let records = ServiceWorld::new(seed, case, mutation).run()?;
        case.count(&records, &mut event_counts);
        case.check(&records)
    });
    let violation = verdict.err().map(|finding| format!("{SERVICE_PREFIX}{finding}"));
    let violation = violation
        .filter(|violation| mutation.is_none_or(|mutation| mutation.is_detected_by(violation)));
    SeedReport { seed, option: Some("--service"), violation, event_counts, ..SeedReport::default() }
}
