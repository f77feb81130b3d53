//! A mock of syslog, journald or the service manager for the dependency fault tests: a Unix
//! datagram socket that discards what nodes send to it.
//!
//! A [`SocketFault`] either removes the socket, or stops reading and fills its queue.

use std::fs;
use std::os::unix::net::UnixDatagram;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use tokio::task::JoinSet;

use super::fault::SocketFault;

#[derive(Debug)]
pub(super) struct DatagramService {
    path: PathBuf,
    socket: Arc<tokio::net::UnixDatagram>,
    /// Whether a node's message has arrived since the last repair.
    has_received: Arc<AtomicBool>,
    reader: JoinSet<()>,
}

impl DatagramService {
    pub(super) fn listen(path: &Path) -> Self {
        fs::create_dir_all(path.parent().expect("a folder")).expect("a folder in memory");
        let socket = Arc::new(tokio::net::UnixDatagram::bind(path).expect("a socket of our own"));
        let has_received = Arc::default();
        let reader = JoinSet::new();
        let mut service = Self { path: path.to_owned(), socket, has_received, reader };
        service.start_reader();
        service
    }

    pub(super) async fn inject(&mut self, fault: SocketFault) {
        self.reader.shutdown().await;
        match fault {
            SocketFault::Missing => fs::remove_file(&self.path).expect("a socket of our own"),
            // Fills the socket's queue. Each message comes from a new sender, because a sender's
            // own buffer may fill up first.
            SocketFault::Unread => while self.send_empty_message().is_ok() {},
        }
    }

    pub(super) fn repair(&mut self) {
        if self.path.exists() {
            self.start_reader();
        } else {
            *self = Self::listen(&self.path);
        }
    }

    pub(super) fn has_received(&self) -> bool {
        self.has_received.load(Ordering::Relaxed)
    }

    fn start_reader(&mut self) {
        self.has_received = Arc::default();
        let socket = Arc::clone(&self.socket);
        let has_received = Arc::clone(&self.has_received);
        self.reader.spawn(async move {
            while let Ok(length) = socket.recv(&mut [0; 64]).await {
                // Empty messages are the filler from `inject`, and don't come from a node.
                has_received.fetch_or(length > 0, Ordering::Relaxed);
            }
        });
    }

    fn send_empty_message(&self) -> std::io::Result<usize> {
        let sender = UnixDatagram::unbound()?;
        sender.set_nonblocking(true)?;
        sender.send_to(&[], &self.path)
    }
}
