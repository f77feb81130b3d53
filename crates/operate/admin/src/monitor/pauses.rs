//! Notices that the whole process has stood still, as during a snapshot or under a processor limit. Other nodes and
//! engines then seem to be late, although they are not to blame.

use std::collections::VecDeque;
use std::time::Duration;

use leasehold_clock::Clock;
use leasehold_messages::activity::HEALTH_WINDOW_S;
use leasehold_node::observations::Observations;

const TICK_MS: u64 = 500;
/// A shorter pause costs no heartbeat.
const MIN_PAUSE_MS: u64 = 2_000;

/// The end and the length of each recent pause.
#[derive(Default)]
struct Pauses(VecDeque<(u64, u64)>);

impl Pauses {
    /// Returns the sum of the recent pauses.
    fn on_tick(&mut self, last_ms: u64, now_ms: u64) -> u64 {
        let late_ms = now_ms.saturating_sub(last_ms + TICK_MS);
        self.0.extend((late_ms >= MIN_PAUSE_MS).then_some((now_ms, late_ms)));
        self.0.retain(|(end_ms, _)| now_ms - end_ms < HEALTH_WINDOW_S * 1_000);
        self.0.iter().map(|(_, length_ms)| length_ms).sum()
    }
}

pub(super) async fn watch(clock: Clock, observations: Observations) -> ! {
    let mut pauses = Pauses::default();
    loop {
        let last_ms = clock.now();
        tokio::time::sleep(Duration::from_millis(TICK_MS)).await;
        let paused_ms = pauses.on_tick(last_ms, clock.now());
        observations.update_setup(|setup| setup.paused_ms = paused_ms);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_pauses_add_up_until_they_are_old() {
        let mut pauses = Pauses::default();
        let ticks = [(0, 900), (900, 4_400), (4_400, 9_900), (605_000, 605_500)];
        assert_eq!(ticks.map(|(last, now)| pauses.on_tick(last, now)), [0, 3_000, 8_000, 5_000]);
    }
}
