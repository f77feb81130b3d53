//! An actor's state, at which callers may work themselves while nobody else does.
//!
//! That spares a request two changes of thread. The actor keeps its own thread for its timers, and for
//! whatever callers leave undone. A caller never waits for the seat, and the actor waits for one caller
//! at most.

use std::sync::atomic::{AtomicBool, Ordering, fence};
use std::sync::{Mutex, PoisonError};

use tokio::sync::Notify;

pub struct CombiningLock<State> {
    /// `None` before the actor runs, and after it has stopped.
    state: Mutex<Option<State>>,
    /// The actor's own thread waits for the lock, so callers leave it alone.
    is_owner_waiting: AtomicBool,
    wakeup: Notify,
}

/// The actor's own access to its [`CombiningLock`]. Dropping it drops the state.
#[derive(Debug)]
pub struct CombiningLockOwner<'a, State>(&'a CombiningLock<State>);

/// A caller has panicked while it worked at the seat, so the state may be wrong.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("a panic has interrupted this actor's work on another thread")]
pub struct CallerPanicked;

impl<State> std::fmt::Debug for CombiningLock<State> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Seat")
    }
}

impl<State> Default for CombiningLock<State> {
    fn default() -> Self {
        Self {
            state: Mutex::new(None),
            is_owner_waiting: AtomicBool::new(false),
            wakeup: Notify::new(),
        }
    }
}

impl<State> CombiningLock<State> {
    /// The actor begins to run. It must then look into its mailbox, for requests that came before.
    pub fn install(&self, state: State) -> CombiningLockOwner<'_, State> {
        *self.state.lock().unwrap_or_else(PoisonError::into_inner) = Some(state);
        CombiningLockOwner(self)
    }

    /// Does `work` on this thread. `None`: the seat is taken, or the actor does not run.
    ///
    /// A caller puts its request into the mailbox before this. Whoever has worked at the seat looks
    /// into the mailbox again afterwards. So one of them finds the request.
    pub fn try_with_state<T>(&self, work: impl FnOnce(&mut State) -> T) -> Option<T> {
        fence(Ordering::SeqCst);
        if self.is_owner_waiting.load(Ordering::SeqCst) {
            return None;
        }
        let _ring = WakeOnPanicGuard(&self.wakeup);
        let done = self.state.try_lock().ok()?.as_mut().map(work);
        fence(Ordering::SeqCst);
        done
    }

    /// Wakes the actor's own thread.
    pub fn wake(&self) {
        self.wakeup.notify_one();
    }
}

impl<State> CombiningLockOwner<'_, State> {
    /// Does `work` as soon as the caller that works now is done.
    ///
    /// # Errors
    /// A caller has panicked. The actor must end.
    pub fn with_state<T>(&self, work: impl FnOnce(&mut State) -> T) -> Result<T, CallerPanicked> {
        self.0.is_owner_waiting.store(true, Ordering::SeqCst);
        let mut state = self.0.state.lock().map_err(|_| CallerPanicked)?;
        self.0.is_owner_waiting.store(false, Ordering::SeqCst);
        let done = state.as_mut().map(work);
        drop(state);
        fence(Ordering::SeqCst);
        done.ok_or(CallerPanicked)
    }

    /// Completes when a caller has rung since this last completed, or has panicked.
    pub async fn wait_for_wakeup(&self) {
        self.0.wakeup.notified().await;
    }
}

impl<State> Drop for CombiningLockOwner<'_, State> {
    fn drop(&mut self) {
        let state = self.0.state.lock().unwrap_or_else(PoisonError::into_inner).take();
        drop(state);
    }
}

struct WakeOnPanicGuard<'a>(&'a Notify);

impl Drop for WakeOnPanicGuard<'_> {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.0.notify_one();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::thread;

    use super::*;

    #[test]
    fn callers_work_only_while_the_actor_runs_and_the_seat_is_free() {
        let seat = CombiningLock::default();
        assert_eq!(seat.try_with_state(|_| ()), None);
        let seated = seat.install(7);
        assert_eq!(seated.with_state(|_| seat.try_with_state(|_| ())), Ok(None));
        assert_eq!(
            seat.try_with_state(|state| (*state, seat.try_with_state(|_| ()))),
            Some((7, None))
        );
        drop(seated);
        assert_eq!(seat.try_with_state(|_| ()), None);
    }

    #[test]
    fn the_actor_comes_before_callers_that_work_without_a_pause() {
        let seat = CombiningLock::default();
        let seated = seat.install(0);
        thread::scope(|scope| {
            let actor = seat.try_with_state(|_| {
                let actor = scope.spawn(|| seated.with_state(|state| *state));
                while !seat.is_owner_waiting.load(Ordering::SeqCst) {
                    thread::yield_now();
                }
                actor
            });
            seat.try_with_state(|state| *state += 1);
            assert_eq!(actor.unwrap().join().unwrap(), Ok(0));
        });
    }

    #[tokio::test]
    async fn a_panic_of_a_caller_wakes_and_ends_the_actor() {
        let seat = CombiningLock::default();
        let seated = seat.install(());
        thread::scope(|scope| {
            scope.spawn(|| seat.try_with_state(|()| panic!("a bug"))).join().unwrap_err()
        });
        seated.wait_for_wakeup().await;
        assert_eq!(
            (seat.try_with_state(|()| ()), seated.with_state(|()| ())),
            (None, Err(CallerPanicked))
        );
    }
}
