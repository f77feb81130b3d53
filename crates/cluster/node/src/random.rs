//! Random bytes for ids and keys. They come from the operating system, except in simulations, which
//! seed a thread-local RNG so that a run can be reproduced.

use std::cell::RefCell;

use rand::rngs::SmallRng;
use rand::{Rng, SeedableRng};

thread_local! {
    /// Set only in simulations, by [`seed_thread`].
    static SEEDED: RefCell<Option<SmallRng>> = const { RefCell::new(None) };
}

/// From now on, the random bytes that this thread gets depend only on `seed`.
pub fn seed_thread(seed: u64) {
    SEEDED.set(Some(SmallRng::seed_from_u64(seed)));
}

/// Returns new random bytes.
///
/// # Errors
/// The operating system has no random bytes to give.
pub fn random<const BYTES: usize>() -> Result<[u8; BYTES], getrandom::Error> {
    let mut bytes = [0; BYTES];
    let is_seeded = SEEDED.with_borrow_mut(|seeded| {
        let Some(rng) = seeded else { return false };
        rng.fill_bytes(&mut bytes);
        true
    });
    if !is_seeded {
        getrandom::fill(&mut bytes)?;
    }
    Ok(bytes)
}
