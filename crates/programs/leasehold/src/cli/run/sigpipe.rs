//! Lets the command inherit an ignored SIGPIPE, as systemd starts its services.
//!
//! Rust's runtime ignores that signal before `main`, and `Command` restores its default in each child. Stable Rust
//! has no switch for either.

#![allow(
    unsafe_code,
    reason = "only code that runs before `main` sees what the process has inherited"
)]

use std::os::unix::process::CommandExt;
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};

static WAS_IGNORED: AtomicBool = AtomicBool::new(false);

#[used]
#[unsafe(link_section = ".init_array")]
static BEFORE_MAIN: extern "C" fn() = note_disposition;

extern "C" fn note_disposition() {
    // SAFETY: the process has one thread and no handler yet, and the runtime makes the same call next.
    let inherited = unsafe { libc::signal(libc::SIGPIPE, libc::SIG_IGN) };
    WAS_IGNORED.store(inherited == libc::SIG_IGN, Ordering::Relaxed);
}

pub(super) fn pass_on(command: &mut Command) -> &mut Command {
    if !WAS_IGNORED.load(Ordering::Relaxed) {
        return command;
    }
    // SAFETY: `signal` is async-signal-safe.
    unsafe {
        command.pre_exec(|| {
            libc::signal(libc::SIGPIPE, libc::SIG_IGN);
            Ok(())
        })
    }
}
