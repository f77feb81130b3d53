//! The workload of a chaos run: simulated engines (SDK clients), spread evenly over the sites. Each
//! node is a site of its own.
//!
//! Every engine makes one call after another, and holds license units during each. The mix of long
//! calls, short calls and calls for scarce features is in [`call_pattern`]. The scarce features
//! reveal a unit that is granted twice. The [phone lines](crate::phone_lines) run in addition, and
//! reveal a caller who is denied needlessly.

use std::sync::Arc;

use leasehold_clock::Clock;
use leasehold_local_cluster::use_log::UseLog;

use super::ChaosRun;
use crate::phone_lines::{self, LINE_COUNT};
use leasehold_local_cluster::engines::{CallPattern, EngineGroup, RedialPolicy};

/// The engines of the run. When the members change, other engines replace them.
#[derive(Debug, Default)]
pub(super) struct ChaosLoad {
    engines: EngineGroup,
}

/// The network identifies nodes and groups of engines by a *party* number. The numbers of engine
/// groups start here, above all node ids.
const FIRST_ENGINE_PARTY: u64 = 1_000;
/// The units of a call for features of which there are enough.
const PLENTIFUL_CALL: &[(&str, u64)] = &[("asr.tier1", 1), ("tts.chris", 1)];
/// The units of a call for a feature that has fewer units than the engines request.
const SCARCE_CALL: &[(&str, u64)] = &[("asr.tier4", 1)];
/// The units of a call for the feature that the backup license set adds units to.
const BACKUP_FEATURE_CALL: &[(&str, u64)] = &[(super::backup::FEATURE, 1)];
/// The mix of [`call_pattern`] repeats after this many engines.
const ENGINE_MIX_SIZE: usize = 10;

impl ChaosLoad {
    pub(super) fn engines(&self) -> &EngineGroup {
        &self.engines
    }

    pub(super) fn use_log(&self) -> &Arc<UseLog> {
        self.engines.use_log()
    }

    pub(super) fn calls_running(&self) -> usize {
        self.use_log().calls_running(Clock::Steady.now())
    }

    pub(super) async fn stop(&mut self) {
        self.engines.stop().await;
    }
}

/// The party of all engines at a site. The network can cut it off from nodes.
pub(super) fn engine_party_at(site: u64) -> u64 {
    FIRST_ENGINE_PARTY + site
}

/// How engine `number` makes its calls.
fn call_pattern(number: usize, has_backup_set: bool) -> CallPattern {
    match number % ENGINE_MIX_SIZE {
        // Calls that last longer than any fault.
        0 => CallPattern {
            features: PLENTIFUL_CALL,
            concurrent_calls: 1,
            duration_range_ms: (60_000, 600_000),
            wait_ms: 0,
        },
        // Two engines use the scarce feature. The first does not wait for a free unit, and the
        // second does.
        1 => CallPattern {
            features: SCARCE_CALL,
            concurrent_calls: 1,
            duration_range_ms: (200, 4_000),
            wait_ms: 0,
        },
        2 => CallPattern {
            features: SCARCE_CALL,
            concurrent_calls: 1,
            duration_range_ms: (200, 4_000),
            wait_ms: 3_000,
        },
        3 if has_backup_set => CallPattern {
            features: BACKUP_FEATURE_CALL,
            concurrent_calls: 1,
            duration_range_ms: (200, 4_000),
            wait_ms: 500,
        },
        _ => CallPattern {
            features: PLENTIFUL_CALL,
            concurrent_calls: 1,
            duration_range_ms: (500, 20_000),
            wait_ms: 500,
        },
    }
}

impl ChaosRun {
    /// With this many calls, new engines have connected.
    pub(super) fn calls_after_start(&self) -> usize {
        self.plan.engines / 2 + LINE_COUNT
    }

    /// Replaces all engines. The new ones know the present members and the next two node ids.
    pub(super) async fn replace_engines(&mut self) {
        let sites: Vec<u64> = self.members.iter().copied().collect();
        self.replace_engines_at(&sites).await;
    }

    /// Like [`ChaosRun::replace_engines`], with engines only at these sites.
    pub(super) async fn replace_engines_at(&mut self, sites: &[u64]) {
        let mut node_ids: Vec<u64> = self.members.iter().copied().collect();
        node_ids.extend(
            (self.next_id..self.next_id + 2).filter(|id| *id <= self.cluster.settings.max_node_id),
        );
        let mut configs = Vec::new();
        for site in sites {
            let site_name = format!("site-{site}");
            let config = self
                .cluster
                .engine_config_for_party(engine_party_at(*site), &node_ids, &site_name)
                .await;
            configs.push(config);
        }
        let mut engines = self.load.engines.successor_group();
        for (number, config) in configs.iter().cycle().take(self.plan.engines).enumerate() {
            engines.add(1, config, call_pattern(number, self.plan.has_backup_set));
        }
        let mut old_engines = std::mem::replace(&mut self.load.engines, engines);
        old_engines.stop().await;
        // Old and new lines together would exceed their load. The new ones may begin during a
        // fault, where each retry would count as a caller.
        phone_lines::add_at(&mut self.load.engines, &configs, RedialPolicy::Never);
    }
}
