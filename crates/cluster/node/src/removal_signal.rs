//! A one-shot signal that this node was removed from the cluster. Any part of the node that learns
//! of the removal sets it. The server waits for it, and then ends the process.

use std::sync::Arc;

use leasehold_ledger::id::NodeId;
use tokio::sync::watch;

/// Why a node is no member any longer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Removal {
    #[error("this node was removed from the cluster")]
    WhileRunning,
    #[error("this node was removed from the cluster while it was away")]
    WhileAway,
    #[error(
        "split brain: since a recovery or restore, this node and node {other_node} have run the same \
         cluster separately. The other side continues, so this node is removed from the cluster"
    )]
    SplitBrain { other_node: NodeId },
}

/// The reason for the removal. It is set once, by the first part of the node that learns of the
/// removal. Cheap to clone.
#[derive(Clone, Debug)]
pub(crate) struct RemovalSignal(Arc<watch::Sender<Option<Removal>>>);

impl Default for RemovalSignal {
    fn default() -> Self {
        Self(Arc::new(watch::Sender::new(None)))
    }
}

impl RemovalSignal {
    /// Records the reason, unless another part of the node has recorded one already.
    pub(crate) fn notify(&self, reason: Removal) {
        self.0.send_if_modified(|stored| {
            let is_first = stored.is_none();
            stored.get_or_insert(reason);
            is_first
        });
    }

    pub(crate) fn is_set(&self) -> bool {
        self.0.borrow().is_some()
    }

    /// Waits until this node is removed, and returns the reason. A node that stays a member waits
    /// forever.
    pub(crate) async fn wait(&self) -> Removal {
        let mut receiver = self.0.subscribe();
        // `self` holds the sender, so the channel stays open during the wait.
        match receiver.wait_for(Option::is_some).await.ok().and_then(|reason| *reason) {
            Some(reason) => reason,
            None => std::future::pending().await,
        }
    }
}
