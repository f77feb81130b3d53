//! A fixed-window rate limit for personal sign-in links. Each shared link costs a commit, and even
//! a viewer may request one.

use std::collections::BTreeMap;
use std::time::Duration;

use leasehold_ledger::sign_ins::SignInRole;
use tokio::time::Instant;

/// A link expires after this time.
const WINDOW: Duration = leasehold_sessions::LINK_LIFETIME;
/// A little more than the 16 unused links that the ledger stores for a person.
const MAX_LINKS_PER_WINDOW: u32 = 20;

#[derive(Default)]
pub(super) struct LinkRateLimiter {
    /// When each person's window began, and the requests in it.
    windows: BTreeMap<(String, SignInRole), (Instant, u32)>,
}

impl LinkRateLimiter {
    /// Counts a request, and returns whether it is within the limit.
    pub(super) fn admit(&mut self, name: String, role: SignInRole, now: Instant) -> bool {
        self.windows.retain(|_, (began_at, _)| now.duration_since(*began_at) < WINDOW);
        let (_, requests) = self.windows.entry((name, role)).or_insert((now, 0));
        *requests = requests.saturating_add(1);
        *requests <= MAX_LINKS_PER_WINDOW
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_limit_affects_only_one_person_until_their_window_ends() {
        let mut limiter = LinkRateLimiter::default();
        let mut admit = |name: &str, now| limiter.admit(name.to_owned(), SignInRole::Viewer, now);
        let start = Instant::now();
        assert!((0..MAX_LINKS_PER_WINDOW).all(|_| admit("dana", start)));
        assert!(!admit("dana", start + WINDOW / 2));
        assert!(admit("eli", start + WINDOW / 2));
        assert!(admit("dana", start + WINDOW));
    }
}
