//! A watch channel that wakes its waiters in FIFO order. openraft uses it in place of tokio's, so
//! that a simulation with the same seed always runs its tasks in the same order.
//!
//! Tokio's watch channel wakes its waiters in a random order, because it spreads them over eight
//! queues. That reduces contention, but openraft has only a handful of waiters. So here, tokio's
//! channel only stores the values, and a `Notify` wakes the waiters.

use std::sync::Arc;

use openraft::async_runtime::watch::{RecvError, SendError, Watch, WatchReceiver, WatchSender};
use openraft::{OptionalSend, OptionalSync};
use tokio::sync::{Notify, watch};

pub struct OrderedWatch;

/// The order of the fields matters. When the last sender is dropped, `values` is dropped first,
/// which closes the channel. Then `notifier` is dropped, which wakes the waiters. So the waiters
/// find the channel closed.
pub struct OrderedWatchSender<T> {
    values: watch::Sender<T>,
    notifier: NotifyOnDrop,
}

pub struct OrderedWatchReceiver<T> {
    values: watch::Receiver<T>,
    changed: Arc<Notify>,
}

/// Wakes all waiters when it is dropped. After each change of the value, the sender wakes them,
/// too.
struct NotifyOnDrop(Arc<Notify>);

impl Drop for NotifyOnDrop {
    fn drop(&mut self) {
        self.0.notify_waiters();
    }
}

impl<T> Clone for OrderedWatchSender<T> {
    fn clone(&self) -> Self {
        Self { values: self.values.clone(), notifier: NotifyOnDrop(Arc::clone(&self.notifier.0)) }
    }
}

impl<T> Clone for OrderedWatchReceiver<T> {
    fn clone(&self) -> Self {
        Self { values: self.values.clone(), changed: Arc::clone(&self.changed) }
    }
}

impl Watch for OrderedWatch {
    type Sender<T: OptionalSend + OptionalSync> = OrderedWatchSender<T>;
    type Receiver<T: OptionalSend + OptionalSync> = OrderedWatchReceiver<T>;
    type Ref<'a, T: OptionalSend + 'a> = watch::Ref<'a, T>;

    fn channel<T: OptionalSend + OptionalSync>(
        init: T,
    ) -> (OrderedWatchSender<T>, OrderedWatchReceiver<T>) {
        let (sender, receiver) = watch::channel(init);
        let changed = Arc::new(Notify::new());
        let notifier = NotifyOnDrop(Arc::clone(&changed));
        (
            OrderedWatchSender { values: sender, notifier },
            OrderedWatchReceiver { values: receiver, changed },
        )
    }
}

impl<T: OptionalSend + OptionalSync> WatchSender<OrderedWatch, T> for OrderedWatchSender<T> {
    fn send(&self, value: T) -> Result<(), SendError<T>> {
        self.values.send(value).map_err(|unsent| SendError(unsent.0))?;
        self.notifier.0.notify_waiters();
        Ok(())
    }

    fn send_if_modified<F>(&self, modify: F) -> bool
    where
        F: FnOnce(&mut T) -> bool,
    {
        let is_modified = self.values.send_if_modified(modify);
        if is_modified {
            self.notifier.0.notify_waiters();
        }
        is_modified
    }

    fn borrow_watched(&self) -> watch::Ref<'_, T> {
        self.values.borrow()
    }

    fn subscribe(&self) -> OrderedWatchReceiver<T> {
        OrderedWatchReceiver {
            values: self.values.subscribe(),
            changed: Arc::clone(&self.notifier.0),
        }
    }
}

impl<T: OptionalSend + OptionalSync> WatchReceiver<OrderedWatch, T> for OrderedWatchReceiver<T> {
    async fn changed(&mut self) -> Result<(), RecvError> {
        loop {
            // `notified` is created before the checks. So a change that comes after a check still
            // wakes this receiver.
            let notified = self.changed.notified();
            // A new value is returned first, even if all senders are gone.
            if self.values.borrow().has_changed() {
                self.values.mark_unchanged();
                return Ok(());
            }
            let is_closed = self.values.has_changed().is_err();
            // The last value may have been sent between the two checks.
            if is_closed && !self.values.borrow().has_changed() {
                return Err(RecvError(()));
            }
            // If the channel is closed, a last value is waiting, and the next pass returns it.
            if !is_closed {
                notified.await;
            }
        }
    }

    fn borrow_watched(&self) -> watch::Ref<'_, T> {
        self.values.borrow()
    }

    fn borrow_and_update(&mut self) -> watch::Ref<'_, T> {
        self.values.borrow_and_update()
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Mutex;

    use super::*;

    #[tokio::test]
    async fn waiters_are_woken_in_fifo_order() {
        let (sender, receiver) = OrderedWatch::channel(0);
        let woken = Arc::new(Mutex::new(Vec::new()));
        let waiters = (0..20).map(|waiter| {
            let mut receiver = receiver.clone();
            let woken = Arc::clone(&woken);
            tokio::spawn(async move {
                receiver.changed().await.unwrap();
                woken.lock().unwrap().push(waiter);
            })
        });
        let waiters: Vec<_> = waiters.collect();
        tokio::task::yield_now().await;
        sender.send(1).unwrap();
        for waiter in waiters {
            waiter.await.unwrap();
        }
        assert_eq!(*woken.lock().unwrap(), (0..20).collect::<Vec<_>>());
    }

    #[tokio::test]
    async fn receivers_get_the_last_value_before_the_channel_closes() {
        let (sender, mut receiver) = OrderedWatch::channel(0);
        let second = sender.clone();
        sender.send(1).unwrap();
        drop(sender);
        receiver.changed().await.unwrap();
        assert_eq!(*receiver.borrow_watched(), 1);
        let mut waiting = receiver.clone();
        let waiting = tokio::spawn(async move { waiting.changed().await });
        tokio::task::yield_now().await;
        drop(second);
        assert!(waiting.await.unwrap().is_err());
        assert!(receiver.changed().await.is_err());
    }
}
