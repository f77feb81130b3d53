//! Relays the command's messages to systemd, which takes those of sd_notify(3) only from a service's main process.

use std::io;
use std::os::unix::net::UnixDatagram;
use std::process::Command;

use leasehold_server::notify_address;
use tempfile::TempDir;

const VARIABLE: &str = "NOTIFY_SOCKET";
/// systemd's own limit.
const MESSAGE_BYTES_MAX: usize = 4_096;

/// Gives `command` a socket of this process in place of systemd's, if there is one. It lasts as long as the result.
pub(super) fn relay_for(command: &mut Command) -> io::Result<Option<TempDir>> {
    let Some(name) = std::env::var_os(VARIABLE) else { return Ok(None) };
    let manager = notify_address(&name)?;
    let folder = TempDir::with_prefix("leasehold-notify-")?;
    let path = folder.path().join("socket");
    let (own, outgoing) = (UnixDatagram::bind(&path)?, UnixDatagram::unbound()?);
    std::thread::Builder::new().spawn(move || {
        let mut message = [0; MESSAGE_BYTES_MAX];
        while let Ok(length) = own.recv(&mut message) {
            // This process stays the main one, or a stop would not wait for the last report of work.
            let lines = message[..length].split(|byte| *byte == b'\n');
            let lines = Vec::from_iter(lines.filter(|line| !line.starts_with(b"MAINPID=")));
            let _ = outgoing.send_to_addr(&lines.join(&b'\n'), &manager);
        }
    })?;
    command.env(VARIABLE, path);
    Ok(Some(folder))
}
