//! The engines of a chaos run.

use std::sync::Arc;

use leasehold_clock::Clock;
use leasehold_rig::record::Record;

use super::Chaos;
use crate::engines::{Engines, Habits};

/// The engines of the run. When the members change, other engines replace them.
#[derive(Debug, Default)]
pub(super) struct Load {
    engines: Engines,
}

/// The number of the first party of engines: above all node ids.
const PARTIES: u64 = 1_000;
const PLENTY: &[(&str, u64)] = &[("asr.tier1", 1), ("tts.chris", 1)];
const SCARCE: &[(&str, u64)] = &[("asr.tier4", 1)];
const WITH_BACKUP: &[(&str, u64)] = &[(super::backup::FEATURE, 1)];
/// Of ten engines, one makes calls that last longer than any fault, two use the scarce feature, and
/// one uses that of the backup set.
const OF_TEN: usize = 10;

impl Load {
    pub(super) fn engines(&self) -> &Engines {
        &self.engines
    }

    pub(super) fn record(&self) -> &Arc<Record> {
        self.engines.record()
    }

    pub(super) fn running(&self) -> usize {
        self.record().running(Clock::Steady.now())
    }

    pub(super) async fn stop(&mut self) {
        self.engines.stop().await;
    }
}

/// The party of all engines at a site. The network can cut it off from nodes.
pub(super) fn party_at(site: u64) -> u64 {
    PARTIES + site
}

impl Chaos {
    /// Replaces all engines. The new ones know the present members and the next two node ids.
    pub(super) async fn renew_load(&mut self) {
        let sites: Vec<u64> = self.members.iter().copied().collect();
        self.renew_load_at(&sites).await;
    }

    /// Like [`Chaos::renew_load`], with engines only at these sites.
    pub(super) async fn renew_load_at(&mut self, sites: &[u64]) {
        let mut known: Vec<u64> = self.members.iter().copied().collect();
        known.extend((self.next_id..self.next_id + 2).filter(|id| *id <= self.cluster.shape.ids));
        let mut engines = self.load.engines.successors();
        for number in 0..self.plan.engines {
            let site = sites[number % sites.len()];
            let name = format!("site-{site}");
            let config = self.cluster.engine_config_of(party_at(site), &known, &name).await;
            let habits = match number % OF_TEN {
                0 => Habits { features: PLENTY, calls: 1, call_ms: (60_000, 600_000), wait_ms: 0 },
                1 => Habits { features: SCARCE, calls: 1, call_ms: (200, 4_000), wait_ms: 0 },
                2 => Habits { features: SCARCE, calls: 1, call_ms: (200, 4_000), wait_ms: 3_000 },
                3 if self.plan.has_backup_set => {
                    Habits { features: WITH_BACKUP, calls: 1, call_ms: (200, 4_000), wait_ms: 500 }
                }
                _ => Habits { features: PLENTY, calls: 1, call_ms: (500, 20_000), wait_ms: 500 },
            };
            engines.add(1, &config, habits);
        }
        let mut before = std::mem::replace(&mut self.load.engines, engines);
        before.stop().await;
    }
}
