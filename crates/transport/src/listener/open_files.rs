//! Each connection needs an open file, and the operating system limits the open files of a process.

use rustix::process::{Resource, getrlimit, setrlimit};

use super::ListenerLimits;

/// Divides the open files of a process between its listeners, and keeps some for its other work.
/// So clients of one listener can take neither the files of another one, nor those of a database.
#[derive(Clone, Copy, Debug)]
pub struct OpenFileBudget {
    /// Open files that all listeners need to reach their configured limits.
    required: usize,
    /// Open files that the listeners may have together.
    available: usize,
}

impl OpenFileBudget {
    /// Raises the process's limit, and logs a warning if it is still too low for these listeners and
    /// for `reserved` further files.
    #[must_use]
    pub fn divide(listeners: impl IntoIterator<Item = ListenerLimits>, reserved: usize) -> Self {
        let wanted = listeners.into_iter().map(|limits| limits.max_open_files()).sum();
        let most = raise_open_files_limit().and_then(|most| usize::try_from(most).ok());
        // If the process may open very few files, the listeners get half of them.
        let available = most.map_or(wanted, |most| most - reserved.min(most / 2));
        if available < wanted {
            tracing::warn!(
                most,
                wanted = wanted + reserved,
                "the limit of open files is too low, so the listeners accept fewer \
                 connections: raise it (LimitNOFILE=, ulimit -n)"
            );
        }
        Self { required: wanted, available }
    }

    /// Lowers the limits of a listener if there are too few files for all. The limits of all
    /// listeners are lowered in the same proportion.
    #[must_use]
    pub fn scale_limits(&self, limits: ListenerLimits) -> ListenerLimits {
        // One client gets half of a listener's places, so it needs two.
        let share = |of: usize| of.min((of * self.available / self.required).max(2));
        let (connections_max, handshakes_max) =
            (share(limits.connections_max), share(limits.handshakes_max));
        ListenerLimits { connections_max, handshakes_max, ..limits }
    }
}

/// Raises this process's limit of open files as far as the system allows, and returns the new
/// limit. `None` means that there is no limit. This is safe, because the usual limit of 1,024 only
/// protects programs that use `select`.
#[must_use]
pub fn raise_open_files_limit() -> Option<u64> {
    let mut limit = getrlimit(Resource::Nofile);
    if limit.current != limit.maximum {
        limit.current = limit.maximum;
        if let Err(error) = setrlimit(Resource::Nofile, limit) {
            tracing::warn!(%error, "this process can't raise its limit of open files");
        }
    }
    getrlimit(Resource::Nofile).current
}
