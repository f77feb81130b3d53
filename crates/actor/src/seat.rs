//! An actor's state, at which callers may work themselves while nobody else does.
//!
//! That spares a request two changes of thread. The actor keeps its own thread for its timers, and for
//! whatever callers leave undone. A caller never waits for the seat, and the actor waits for one caller
//! at most.

use std::sync::atomic::{AtomicBool, Ordering, fence};
use std::sync::{Mutex, PoisonError};

use tokio::sync::Notify;

pub struct Seat<State> {
    /// `None` before the actor runs, and after it has stopped.
    state: Mutex<Option<State>>,
    /// The actor's own thread waits for the lock, so callers leave it alone.
    is_claimed: AtomicBool,
    bell: Notify,
}

/// The actor's own access to its [`Seat`]. Dropping it drops the state.
#[derive(Debug)]
pub struct Seated<'a, State>(&'a Seat<State>);

/// A caller has panicked while it worked at the seat, so the state may be wrong.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("a panic has interrupted this actor's work on another thread")]
pub struct CallerPanicked;

impl<State> std::fmt::Debug for Seat<State> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Seat")
    }
}

impl<State> Default for Seat<State> {
    fn default() -> Self {
        Self { state: Mutex::new(None), is_claimed: AtomicBool::new(false), bell: Notify::new() }
    }
}

impl<State> Seat<State> {
    /// The actor begins to run. It must then look into its mailbox, for requests that came before.
    pub fn sit_down(&self, state: State) -> Seated<'_, State> {
        *self.state.lock().unwrap_or_else(PoisonError::into_inner) = Some(state);
        Seated(self)
    }

    /// Does `work` on this thread. `None`: the seat is taken, or the actor does not run.
    ///
    /// A caller puts its request into the mailbox before this. Whoever has worked at the seat looks
    /// into the mailbox again afterwards. So one of them finds the request.
    pub fn try_work<T>(&self, work: impl FnOnce(&mut State) -> T) -> Option<T> {
        fence(Ordering::SeqCst);
        if self.is_claimed.load(Ordering::SeqCst) {
            return None;
        }
        let _ring = RingAfterPanic(&self.bell);
        let done = self.state.try_lock().ok()?.as_mut().map(work);
        fence(Ordering::SeqCst);
        done
    }

    /// Wakes the actor's own thread.
    pub fn ring(&self) {
        self.bell.notify_one();
    }
}

impl<State> Seated<'_, State> {
    /// Does `work` as soon as the caller that works now is done.
    ///
    /// # Errors
    /// A caller has panicked. The actor must end.
    pub fn work<T>(&self, work: impl FnOnce(&mut State) -> T) -> Result<T, CallerPanicked> {
        self.0.is_claimed.store(true, Ordering::SeqCst);
        let mut state = self.0.state.lock().map_err(|_| CallerPanicked)?;
        self.0.is_claimed.store(false, Ordering::SeqCst);
        let done = state.as_mut().map(work);
        drop(state);
        fence(Ordering::SeqCst);
        done.ok_or(CallerPanicked)
    }

    /// Completes when a caller has rung since this last completed, or has panicked.
    pub async fn rung(&self) {
        self.0.bell.notified().await;
    }
}

impl<State> Drop for Seated<'_, State> {
    fn drop(&mut self) {
        let state = self.0.state.lock().unwrap_or_else(PoisonError::into_inner).take();
        drop(state);
    }
}

struct RingAfterPanic<'a>(&'a Notify);

impl Drop for RingAfterPanic<'_> {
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
        let seat = Seat::default();
        assert_eq!(seat.try_work(|_| ()), None);
        let seated = seat.sit_down(7);
        assert_eq!(seated.work(|_| seat.try_work(|_| ())), Ok(None));
        assert_eq!(seat.try_work(|state| (*state, seat.try_work(|_| ()))), Some((7, None)));
        drop(seated);
        assert_eq!(seat.try_work(|_| ()), None);
    }

    #[test]
    fn the_actor_comes_before_callers_that_work_without_a_pause() {
        let seat = Seat::default();
        let seated = seat.sit_down(0);
        thread::scope(|scope| {
            let actor = seat.try_work(|_| {
                let actor = scope.spawn(|| seated.work(|state| *state));
                while !seat.is_claimed.load(Ordering::SeqCst) {
                    thread::yield_now();
                }
                actor
            });
            seat.try_work(|state| *state += 1);
            assert_eq!(actor.unwrap().join().unwrap(), Ok(0));
        });
    }

    #[tokio::test]
    async fn a_panic_of_a_caller_wakes_and_ends_the_actor() {
        let seat = Seat::default();
        let seated = seat.sit_down(());
        thread::scope(|scope| {
            scope.spawn(|| seat.try_work(|()| panic!("a bug"))).join().unwrap_err()
        });
        seated.rung().await;
        assert_eq!((seat.try_work(|()| ()), seated.work(|()| ())), (None, Err(CallerPanicked)));
    }
}
