//! Suppresses repeated denials. Without a quorum, each engine asks each node four times a second for
//! each of its calls. In full, that would overwrite the activity log within seconds.

use std::collections::BTreeMap;

use leasehold_ledger::time::Moment;
use leasehold_messages::DenialKind;
use leasehold_messages::activity::CallKey;

const WINDOW_MS: u64 = 1_000;

/// The denials of two fixed windows: the current one, and the one before.
#[derive(Debug, Default)]
pub(crate) struct DenialRepeats {
    window: u64,
    current: BTreeMap<(CallKey, DenialKind), RequestRepeats>,
    previous: BTreeMap<(CallKey, DenialKind), RequestRepeats>,
}

#[derive(Clone, Copy, Debug, Default)]
struct RequestRepeats {
    has_logged_repeat: bool,
    unlogged: u32,
}

/// What to log of a denial.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Repeat {
    First,
    /// The first repeat of a window stands for itself and the suppressed ones before it.
    Again {
        times: u32,
    },
    Suppressed,
}

impl DenialRepeats {
    pub(crate) fn classify(&mut self, now: Moment, request: CallKey, reason: DenialKind) -> Repeat {
        let window = now.0 / WINDOW_MS;
        if window != self.window {
            let ended = std::mem::take(&mut self.current);
            self.previous = if window == self.window + 1 { ended } else { BTreeMap::new() };
            self.window = window;
        }
        let key = (request, reason);
        let earlier = self.previous.remove(&key);
        let is_known = earlier.is_some() || self.current.contains_key(&key);
        let repeats = self.current.entry(key).or_default();
        if !is_known {
            return Repeat::First;
        }
        if std::mem::replace(&mut repeats.has_logged_repeat, true) {
            repeats.unlogged = repeats.unlogged.saturating_add(1);
            return Repeat::Suppressed;
        }
        Repeat::Again { times: earlier.map_or(0, |earlier| earlier.unlogged).saturating_add(1) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_request_that_is_denied_again_and_again_is_logged_once_a_second() {
        let mut repeats = DenialRepeats::default();
        let logged = [0, 250, 500, 750, 1_000, 1_250, 5_000]
            .map(|now_ms| repeats.classify(Moment(now_ms), CallKey(1), DenialKind::CutOff));
        let again = |times| Repeat::Again { times };
        let (first, suppressed) = (Repeat::First, Repeat::Suppressed);
        assert_eq!(logged, [first, again(1), suppressed, suppressed, again(3), suppressed, first]);
    }
}
