//! The start of the command. The supervisor starts this program once more, which ties its life to the
//! supervisor's, and then becomes the command. A hook between `fork` and `exec` would need `unsafe`.

use std::ffi::OsString;
use std::io;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Command, ExitCode};

use anyhow::Context;
use rustix::process::{Pid, Signal, set_parent_process_death_signal};

use super::signals::PIPE_VARIABLE;
use super::{processes, sigpipe};
use crate::cli::print::{Code, print_notice};

/// Marks the process that is to become the command.
const EXEC_VARIABLE: &str = "LEASEHOLD_RUN_EXEC";
/// With these, systemd names the process for which its sockets and its watchdog are meant.
const PID_VARIABLES: [&str; 2] = ["LISTEN_PID", "WATCHDOG_PID"];
/// In such a variable: the command's process, whose id is not known yet.
const THE_COMMAND: &str = "leasehold-command";
/// The codes of shells.
const EXIT_NOT_EXECUTABLE: u8 = 126;
const EXIT_NOT_FOUND: u8 = 127;

/// Call this on the main thread, because the kernel takes the end of the calling thread for that of the parent.
pub(super) fn spawn_command(work_pipe: &Path) -> io::Result<Pid> {
    let mut command = processes::this_program();
    command.env("LEASEHOLD_WORK", work_pipe).env(EXEC_VARIABLE, "1").env_remove(PIPE_VARIABLE);
    Ok(Pid::from_child(&command.spawn()?))
}

/// Marks the variables that name this process, so that they will name the command.
pub(super) fn note_own_variables(supervisor: &mut Command) {
    replace_pid(supervisor, &std::process::id().to_string(), THE_COMMAND);
}

fn replace_pid(command: &mut Command, old: &str, new: &str) {
    for name in PID_VARIABLES.into_iter().filter(|name| std::env::var(name).as_deref() == Ok(old)) {
        command.env(name, new);
    }
}

pub(super) fn is_to_become_command() -> bool {
    std::env::var_os(EXEC_VARIABLE).is_some()
}

/// Returns only if the command can't be started.
pub(super) fn become_command(command: &[OsString]) -> anyhow::Result<ExitCode> {
    let (program, words) = command.split_first().context("no command is given")?;
    // For the case that the launcher and the supervisor are both killed.
    let _ = set_parent_process_death_signal(Some(Signal::KILL));
    let mut command = Command::new(program);
    replace_pid(&mut command, THE_COMMAND, &std::process::id().to_string());
    let error = sigpipe::pass_on(&mut command).args(words).env_remove(EXEC_VARIABLE).exec();
    print_notice(Code::Failed, &format!("{} can't be started: {error}", program.display()));
    let is_missing = error.kind() == io::ErrorKind::NotFound;
    Ok(if is_missing { EXIT_NOT_FOUND } else { EXIT_NOT_EXECUTABLE }.into())
}
