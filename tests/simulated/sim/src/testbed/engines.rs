//! Runs the license clients of engines. A simulation only decides when calls begin and end, and gets
//! [`CallNews`](super::client::CallNews) from [`Testbed::next_event`].

use leasehold_client::state_machine::{CheckoutKey, CheckoutTerms};
use leasehold_wire::v1;

use super::client::LicenseClient;
use super::{CompletedRpc, Testbed, TestbedEvent};
use crate::event::EngineIndex;

pub(super) struct HostedClient<Timer> {
    client: Box<dyn LicenseClient<Timer>>,
    wake_ms: u64,
}

impl<Timer> Testbed<Timer> {
    pub(crate) fn add_engine(
        &mut self,
        engine: EngineIndex,
        client: impl LicenseClient<Timer> + 'static,
    ) {
        self.engines.insert(engine, HostedClient { client: Box::new(client), wake_ms: 0 });
    }

    pub(crate) fn crash_engine(&mut self, engine: EngineIndex) {
        self.engines.remove(&engine);
    }

    /// Asks for one unit of each feature.
    pub(crate) fn begin_call(
        &mut self,
        engine: EngineIndex,
        features: &[impl ToString],
        wait_ms: u64,
    ) -> CheckoutKey {
        let lines = features
            .iter()
            .map(|feature| v1::CheckoutLine { feature: feature.to_string(), units: 1 });
        let terms = CheckoutTerms { lines: lines.collect(), wait_ms, ..CheckoutTerms::default() };
        self.at_engine(engine, |client, now_ms| client.begin_call(now_ms, terms))
            .expect("the engine runs")
    }

    pub(crate) fn end_call(&mut self, engine: EngineIndex, key: CheckoutKey) {
        // The license may have expired in this millisecond.
        self.wake_engine(engine);
        self.at_engine(engine, |client, now_ms| client.end_call(now_ms, key));
    }

    pub(super) fn wake_engine(&mut self, engine: EngineIndex) {
        self.at_engine(engine, |_, _| {});
    }

    pub(super) fn complete_at_engine(&mut self, engine: EngineIndex, rpc: &CompletedRpc) {
        self.at_engine(engine, |client, now_ms| client.on_rpc_completed(now_ms, rpc.clone()));
    }

    /// Calls `work` if the engine runs. Then sends what is due, and sets the engine's timer.
    fn at_engine<R>(
        &mut self,
        engine: EngineIndex,
        work: impl FnOnce(&mut dyn LicenseClient<Timer>, u64) -> R,
    ) -> Option<R> {
        let now_ms = self.now_ms();
        let mut hosted = self.engines.remove(&engine)?;
        let result = work(hosted.client.as_mut(), now_ms);
        for (key, news) in hosted.client.poll(self) {
            self.news.push_back((engine, key, news));
        }
        if let Some(wake_ms) = hosted.client.next_wake().map(|at_ms| at_ms.max(now_ms + 1))
            && (hosted.wake_ms <= now_ms || wake_ms < hosted.wake_ms)
        {
            hosted.wake_ms = wake_ms;
            self.enqueue(wake_ms - now_ms, TestbedEvent::EngineWake(engine));
        }
        self.engines.insert(engine, hosted);
        Some(result)
    }
}
