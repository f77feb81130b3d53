//! The cluster of the life simulation, and its callers. East is the home of the set `main`, and west that of
//! the backup set `spare`. Each site has one engine, which reaches all nodes.

use std::collections::{BTreeMap, BTreeSet};

use leasehold_client::state_machine::{CheckoutKey, NodeIndex};
use leasehold_machines::commands::{place_command, unlimited_at};
use leasehold_types::entitlement::LicenseSet;

use super::{Verdict, contracts};
use crate::event::EngineIndex;
use crate::rng::SeededRng;
use crate::testbed::client::{CallNews, SdkClient};
use crate::testbed::{DriverEvent, Testbed};

pub(super) const FEATURE: &str = "asr.tier1";
/// An engine has the index of its site.
pub(super) const SITES: [&str; 2] = ["east", "west"];
/// Long enough for a renewal to switch each call's units, and for the old ones to be free.
pub(super) const SETTLE_MS: u64 = 80_000;
const LOAD_PERCENT: u64 = 70;

type Call = (EngineIndex, CheckoutKey);

pub(super) enum LifeTimer {
    CallEnds(Call),
    /// Idle phone lines get callers.
    Dial,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Traffic {
    Flowing,
    /// No call begins or ends, so that each unit can be counted.
    Still,
}

pub(super) struct TwoSites {
    pub(super) rng: SeededRng,
    pub(super) cluster: Testbed<LifeTimer>,
    /// The entitlement.
    pub(super) sets: Vec<LicenseSet>,
    pub(super) traffic: Traffic,
    pub(super) lost_calls: u64,
    pub(super) denied_callers: u64,
    asking: BTreeSet<Call>,
    /// Each running call, and whether it is over once the traffic flows again.
    running: BTreeMap<Call, bool>,
}

impl TwoSites {
    /// Sets the cluster up as the manual says.
    pub(super) fn install(seed: u64) -> Self {
        let mut rng = SeededRng::new(seed);
        let nodes_per_site = 1 + rng.index(2);
        let node_sites: Vec<&str> =
            SITES.iter().flat_map(|site| vec![*site; nodes_per_site]).collect();
        let sets = contracts::first_sets();
        let mut cluster = Testbed::new(&node_sites, sets.clone());
        for (set, home) in ["main", "spare"].into_iter().zip(SITES) {
            let place = place_command(cluster.ledger(), set, unlimited_at(home));
            cluster.apply(&[place]);
        }
        for (engine, site) in SITES.into_iter().enumerate() {
            let is_near: Vec<bool> = node_sites.iter().map(|other| *other == site).collect();
            let first_request_id = u128::from_be_bytes(rng.bytes16());
            cluster.add_engine(engine, SdkClient::near(engine, &is_near, first_request_id));
        }
        cluster.set_timer(5_000, LifeTimer::Dial);
        let mut sites = Self {
            rng,
            cluster,
            sets,
            traffic: Traffic::Flowing,
            lost_calls: 0,
            denied_callers: 0,
            asking: BTreeSet::new(),
            running: BTreeMap::new(),
        };
        sites.wait(20_000);
        sites
    }

    pub(super) fn nodes_at(&self, site: &str) -> Vec<NodeIndex> {
        let machines = self.cluster.machines.iter().enumerate();
        machines
            .filter(|(_, machine)| machine.site.as_str() == site)
            .map(|(node, _)| node)
            .collect()
    }

    pub(super) fn running_calls(&self) -> u64 {
        self.running.len() as u64
    }

    pub(super) fn wait(&mut self, duration_ms: u64) {
        self.cluster.set_deadline(duration_ms);
        while let Some(event) = self.cluster.next_event() {
            match event {
                DriverEvent::Timer(LifeTimer::Dial) => self.dial(),
                DriverEvent::Timer(LifeTimer::CallEnds(call)) => self.finish_call(call),
                DriverEvent::Call(engine, key, news) => self.note_news((engine, key), news),
                DriverEvent::RpcCompleted(..) => {}
            }
        }
    }

    /// Stops the traffic, and waits until each caller has an answer.
    pub(super) fn hold_still(&mut self) {
        self.traffic = Traffic::Still;
        self.wait(6_000);
    }

    pub(super) fn end_all_calls(&mut self) {
        self.hold_still();
        self.hang_up_each(|_| true);
        self.wait(1_000);
    }

    /// Lets one engine take units until it is denied, and gives them back. Returns their number.
    pub(super) fn count_free_units(&mut self, engine: EngineIndex) -> u64 {
        let denied_callers = self.denied_callers;
        let mut taken = Vec::new();
        while self.denied_callers == denied_callers {
            let call = self.begin_call(engine);
            while self.asking.contains(&call) {
                self.wait(10);
            }
            taken.extend(self.running.contains_key(&call).then_some(call));
        }
        self.denied_callers = denied_callers;
        taken.iter().for_each(|call| self.hang_up(*call));
        self.wait(1_000);
        taken.len() as u64
    }

    /// Without a fault, no caller is denied, and an engine at either site gets every bought unit.
    pub(super) fn require_all_units(&mut self) -> Verdict {
        self.traffic = Traffic::Flowing;
        self.wait(SETTLE_MS / 2);
        let denied_callers = self.denied_callers;
        self.wait(SETTLE_MS / 2);
        if self.denied_callers > denied_callers {
            return Err(format!("{} callers were denied", self.denied_callers - denied_callers));
        }
        self.hold_still();
        self.wait(SETTLE_MS / 2);
        let engine = self.rng.index(SITES.len());
        let units = self.running_calls() + self.count_free_units(engine);
        self.traffic = Traffic::Flowing;
        self.wait(10_000);
        self.cluster.verdict()?;
        if units < self.bought_units() {
            return Err(format!("{} gets {units} of {} units", SITES[engine], self.bought_units()));
        }
        Ok(())
    }

    fn dial(&mut self) {
        self.cluster.set_timer(500, LifeTimer::Dial);
        if self.traffic == Traffic::Still {
            return;
        }
        self.hang_up_each(|is_over| is_over);
        if self.running_calls() + (self.asking.len() as u64)
            < self.bought_units() * LOAD_PERCENT / 100
        {
            let engine = self.rng.index(SITES.len());
            self.begin_call(engine);
        }
    }

    fn begin_call(&mut self, engine: EngineIndex) -> Call {
        let call = (engine, self.cluster.begin_call(engine, &[FEATURE], 0));
        self.asking.insert(call);
        call
    }

    fn finish_call(&mut self, call: Call) {
        match self.traffic {
            Traffic::Flowing => self.hang_up(call),
            Traffic::Still => drop(self.running.entry(call).and_modify(|is_over| *is_over = true)),
        }
    }

    fn hang_up_each(&mut self, is_selected: impl Fn(bool) -> bool) {
        for (call, _) in self.running.extract_if(.., |_, is_over| is_selected(*is_over)) {
            self.cluster.end_call(call.0, call.1);
        }
    }

    fn hang_up(&mut self, call: Call) {
        if self.running.remove(&call).is_some() {
            self.cluster.end_call(call.0, call.1);
        }
    }

    fn note_news(&mut self, call: Call, news: CallNews) {
        match news {
            CallNews::Licensed if self.asking.remove(&call) => {
                let longest_ms = if self.rng.chance_per_mille(200) { 600_000 } else { 40_000 };
                self.running.insert(call, false);
                self.cluster
                    .set_timer(self.rng.between(5_000, longest_ms), LifeTimer::CallEnds(call));
            }
            CallNews::WentWithout if self.asking.remove(&call) => self.denied_callers += 1,
            CallNews::LostLicense if self.running.contains_key(&call) => {
                self.lost_calls += 1;
                self.hang_up(call);
            }
            CallNews::Licensed
            | CallNews::WentWithout
            | CallNews::LostLicense
            | CallNews::CheckedIn => {}
        }
    }
}
