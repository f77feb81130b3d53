//! Ordinary life of two data centers, and then the loss of one. Each seed draws renewals, purchases and
//! maintenance for 1+1 or 2+2 nodes. Engines with the SDK run at both sites, at 70 % of the bought units.
//! After the installation, no operator touches a placement.
//!
//! | a run fails if | checked by |
//! |---|---|
//! | the failover loses a call or a unit of the first day, and `status` had no warning | the calls and callers that engines saw |
//! | an engine can't get all bought units while no node has a fault | callers who take every free unit |
//! | `failover what-if` has predicted other numbers | the calls that were lost, and the units that were left |
//!
//! | file | contents |
//! |---|---|
//! | `site` | the cluster, its engines and their phone lines |
//! | `contracts` | what the vendor sends |
//! | `maintenance` | reboots, drains, replacements, a witness, and shutdowns |
//! | `disaster` | the loss of a site, and the verdict |

mod contracts;
mod disaster;
mod maintenance;
mod site;

use std::ops::Range;

use site::TwoSites;

use crate::event_counts::EventCounts;
use crate::runner::{SeedProgressFn, SeedReport, SeedsSummary, run_each};

/// Why a run has failed.
type Verdict = Result<(), String>;

type LifeEvent = (&'static str, fn(&mut TwoSites) -> Verdict);

const EVENTS: [LifeEvent; 12] = [
    ("early renewal", TwoSites::renew_early),
    ("late renewal", TwoSites::renew_late),
    ("added units", TwoSites::add_units),
    ("add-on set", TwoSites::buy_add_on),
    ("trial set", TwoSites::begin_trial),
    ("burst set", TwoSites::buy_burst_set),
    ("new policy", TwoSites::change_policy),
    ("rolling reboot", TwoSites::reboot_each_node),
    ("drain", TwoSites::drain_site),
    ("replaced node", TwoSites::replace_node),
    ("new witness", TwoSites::add_witness),
    ("full shutdown", TwoSites::shut_down),
];

/// Runs a range of seeds on all cores.
#[must_use]
pub fn run_many(seeds: Range<u64>, on_progress: SeedProgressFn<'_>) -> SeedsSummary {
    run_each(seeds, run, on_progress)
}

fn run(seed: u64) -> SeedReport {
    let mut event_counts = EventCounts::default();
    let mut sites = TwoSites::install(seed);
    let mut story = vec![if sites.cluster.machines.len() == 2 { "1+1" } else { "2+2" }];
    let verdict = (0..sites.rng.between(1, 4)).try_for_each(|_| {
        let (name, event) = EVENTS[sites.rng.index(EVENTS.len())];
        story.push(name);
        event_counts.count(name);
        event(&mut sites)?;
        sites.require_all_units()
    });
    let verdict = verdict.and_then(|()| sites.lose_site(&mut event_counts));
    let violation = verdict.err().map(|finding| format!("{}: {finding}", story.join(", ")));
    SeedReport { seed, option: Some("--life"), violation, event_counts, ..SeedReport::default() }
}
