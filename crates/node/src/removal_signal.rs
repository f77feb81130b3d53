//! A one-shot signal that this node was removed from the cluster. Any part of the node that learns
//! of the removal sets it. The server waits for it, and then ends the process.

use std::sync::Arc;

use tokio::sync::watch;

/// The reason for the removal. It is set once, by the first part of the node that learns of the
/// removal. Cheap to clone.
#[derive(Clone, Debug)]
pub(crate) struct RemovalSignal(Arc<watch::Sender<Option<String>>>);

impl Default for RemovalSignal {
    fn default() -> Self {
        Self(Arc::new(watch::Sender::new(None)))
    }
}

impl RemovalSignal {
    /// Records the reason, unless another part of the node has recorded one already.
    pub(crate) fn notify(&self, reason: &str) {
        self.0.send_if_modified(|stored| {
            let is_first = stored.is_none();
            stored.get_or_insert_with(|| reason.to_owned());
            is_first
        });
    }

    /// Waits until this node is removed, and returns the reason. A node that stays a member waits
    /// forever.
    pub(crate) async fn wait(&self) -> String {
        let mut receiver = self.0.subscribe();
        // `self` holds the sender, so the channel stays open during the wait.
        match receiver.wait_for(Option::is_some).await.ok().and_then(|reason| reason.clone()) {
            Some(reason) => reason,
            None => std::future::pending().await,
        }
    }
}
