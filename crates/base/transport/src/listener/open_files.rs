//! Fits the connection limits of all listeners into the process's file descriptor limit
//! (`RLIMIT_NOFILE`), because each connection needs a descriptor. A server does this at its start.

use rustix::process::{Resource, getrlimit, setrlimit};

use super::ListenerLimits;

/// Divides the open files of a process between its listeners, and reserves some for its other work.
/// So the clients of one listener can't use up the files of another listener, or of a database.
#[derive(Clone, Copy, Debug)]
pub struct OpenFileBudget {
    /// Open files that all listeners need to reach their configured limits.
    required: usize,
    /// Open files that the listeners may have together.
    available: usize,
}

impl OpenFileBudget {
    /// Raises the process's limit, and logs a warning if it is still too low for these listeners
    /// and for `reserved` further files.
    #[must_use]
    pub fn divide(listeners: impl IntoIterator<Item = ListenerLimits>, reserved: usize) -> Self {
        let required = listeners.into_iter().map(|limits| limits.max_open_files()).sum();
        let process_limit = raise_open_files_limit().and_then(|limit| usize::try_from(limit).ok());
        // If the process may open very few files, the listeners get half of them.
        let available = process_limit.map_or(required, |limit| limit - reserved.min(limit / 2));
        if available < required {
            tracing::warn!(
                most = process_limit,
                wanted = required + reserved,
                "the limit of open files is too low, so the listeners accept fewer \
                 connections: raise it (LimitNOFILE=, ulimit -n)"
            );
        }
        Self { required, available }
    }

    /// Lowers the limits of a listener if there are too few files for all. The limits of all
    /// listeners are lowered in the same proportion.
    #[must_use]
    pub fn scale_limits(&self, limits: ListenerLimits) -> ListenerLimits {
        // A client may use at most half of a listener's slots, so keep at least two.
        let scale = |limit: usize| limit.min((limit * self.available / self.required).max(2));
        ListenerLimits {
            connections_max: scale(limits.connections_max),
            handshakes_max: scale(limits.handshakes_max),
            ..limits
        }
    }
}

/// Raises this process's limit of open files as far as the system allows, and returns the new
/// limit. `None` means that there is no limit. Raising it is safe, because the usual limit of 1,024
/// only protects programs that use `select`.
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
