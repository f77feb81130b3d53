//! The systemd integration, by the protocol of sd_notify(3). The node sends `READY=1` once it
//! serves, `WATCHDOG=1` regularly, and `STOPPING=1` at shutdown. If the watchdog messages stop,
//! systemd kills and restarts the node.
//!
//! The socket is opened once, so a node that runs out of file descriptors still reports. It is
//! nonblocking, so the node never waits, even if systemd stops reading.

use std::ffi::OsStr;
use std::io;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::time::Duration;

use leasehold_actor::{BoxError, CancellationToken};
use leasehold_admin::http::Readiness;
use leasehold_host::DependencyHealth;
use sd_notify::{NotifyState, watchdog_enabled};

/// The longest pause between two notifications. Only a send shows whether the socket works, so this
/// limits how long a failure or a recovery stays unnoticed.
const MAX_NOTIFY_INTERVAL: Duration = Duration::from_secs(5);

pub(crate) struct ServiceManager {
    pub(crate) readiness: Readiness,
    /// Records whether notifications can be sent.
    pub(crate) health: DependencyHealth,
}

struct NotifySocket {
    socket: UnixDatagram,
    address: SocketAddr,
}

impl ServiceManager {
    /// Notifies systemd until `stop`. Does nothing if `NOTIFY_SOCKET` is not set.
    ///
    /// A process that only starts anew must not report a stop, or systemd would kill it when the
    /// time for a stop is over.
    ///
    /// # Errors
    /// None.
    pub(crate) async fn run(
        self,
        stop: CancellationToken,
        is_restarting: impl Fn() -> bool,
    ) -> Result<(), BoxError> {
        let opened = std::env::var_os("NOTIFY_SOCKET").map(|name| NotifySocket::open(&name));
        if let Some(Ok(socket)) = &opened {
            stop.run_until_cancelled(self.report(socket, watchdog_enabled())).await;
            if !is_restarting() {
                self.health.record(&socket.send(&NotifyState::Stopping));
            }
        } else if let Some(failed) = &opened {
            self.health.record(failed);
        }
        stop.cancelled().await;
        Ok(())
    }

    /// Retries `READY=1` until it is sent. Then feeds systemd's watchdog, except while one of the
    /// node's event loops hangs. systemd restarts the node after `watchdog_timeout` without a
    /// message.
    async fn report(&self, socket: &NotifySocket, watchdog_timeout: Option<Duration>) {
        let pause = watchdog_timeout
            .map_or(MAX_NOTIFY_INTERVAL, |timeout| MAX_NOTIFY_INTERVAL.min(timeout / 4));
        while !self.notify(socket, &NotifyState::Ready) {
            tokio::time::sleep(pause).await;
        }
        if watchdog_timeout.is_none() {
            return std::future::pending().await;
        }
        loop {
            if self.readiness.hang_detail().is_none() {
                self.notify(socket, &NotifyState::Watchdog);
            }
            tokio::time::sleep(pause).await;
        }
    }

    /// Returns whether the message was sent.
    fn notify(&self, socket: &NotifySocket, state: &NotifyState<'_>) -> bool {
        let sent = socket.send(state);
        self.health.record(&sent);
        sent.is_ok()
    }
}

/// The address in `NOTIFY_SOCKET`, which is a path, or `@` and a name in the abstract namespace.
///
/// # Errors
/// If it is too long.
pub fn notify_address(name: &OsStr) -> io::Result<SocketAddr> {
    match name.as_bytes().strip_prefix(b"@") {
        Some(name) => SocketAddr::from_abstract_name(name),
        None => SocketAddr::from_pathname(name),
    }
}

impl NotifySocket {
    fn open(name: &OsStr) -> io::Result<Self> {
        let address = notify_address(name)?;
        let socket = UnixDatagram::unbound()?;
        socket.set_nonblocking(true)?;
        Ok(Self { socket, address })
    }

    fn send(&self, state: &NotifyState<'_>) -> io::Result<()> {
        match self.socket.send_to_addr(format!("{state}\n").as_bytes(), &self.address) {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                Err(io::Error::other("the socket in NOTIFY_SOCKET is not read"))
            }
            sent => sent.map(drop),
        }
    }
}

#[cfg(test)]
mod tests {
    use leasehold_admin::http::RESPONSIVE_CHECK;

    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[tokio::test(start_paused = true)]
    async fn the_watchdog_is_fed_only_while_no_loop_hangs_and_a_full_socket_blocks_nothing() {
        let home = tempfile::tempdir().unwrap();
        let path = home.path().join("notify");
        let systemd = UnixDatagram::bind(&path).unwrap();
        systemd.set_nonblocking(true).unwrap();
        let readiness = Readiness::requiring(&["lending"]);
        let health = DependencyHealth::default();
        let manager = ServiceManager { readiness: readiness.clone(), health: health.clone() };
        let socket = NotifySocket::open(path.as_os_str()).unwrap();
        let messages_in = async |seconds: u32| {
            tokio::time::sleep(seconds * SECOND).await;
            std::iter::from_fn(|| systemd.recv(&mut [0; 64]).ok()).count()
        };
        let scenario = async {
            assert!(messages_in(5).await >= 5, "a node that is not ready is still alive");
            readiness.set(RESPONSIVE_CHECK, false, "desk hangs");
            assert_eq!(messages_in(60).await, 0);
            readiness.set(RESPONSIVE_CHECK, true, "yes");
            messages_in(10_000).await;
            assert_eq!(health.failure().unwrap(), "the socket in NOTIFY_SOCKET is not read");
            assert!(messages_in(2).await > 0 && health.failure().is_none());
        };
        tokio::select! {
            () = manager.report(&socket, Some(4 * SECOND)) => panic!("the reports have ended"),
            () = scenario => {}
        }
    }
}
