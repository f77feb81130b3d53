//! Sets up the `tracing` subscriber from a node's log configuration: its level, and text or JSON.
//! `leasehold serve` and `leasehold config check` call it.

use std::io::IsTerminal;

use leasehold_server::config::{LogConfig, LogFormat, LogLevel};
use tracing_subscriber::EnvFilter;
use tracing_subscriber::fmt::MakeWriter;

/// Sends the log to `writer`. The writer must forward to standard error, because the log uses
/// colors if standard error is a terminal.
pub(super) fn start_log<W>(config: LogConfig, writer: W)
where
    W: for<'a> MakeWriter<'a> + Send + Sync + 'static,
{
    let level = match config.level {
        LogLevel::Error => "error",
        LogLevel::Warn => "warn",
        LogLevel::Info => "info",
        LogLevel::Debug => "debug",
        LogLevel::Trace => "trace",
    };
    // A target is a prefix, so `leasehold` stands for all of our crates.
    let filter = EnvFilter::new(format!("{LIBRARY_LOG_FILTER},leasehold={level}"));
    let subscriber = tracing_subscriber::fmt()
        .with_env_filter(filter)
        .with_writer(writer)
        // The subscriber would report a failed write with `eprintln!`, which then panics.
        .log_internal_errors(false)
        .with_ansi(std::io::stderr().is_terminal());
    match config.format {
        LogFormat::Text => subscriber.with_target(false).init(),
        LogFormat::Json => subscriber.json().flatten_event(true).init(),
    }
}

/// The log levels of libraries. No setting raises them, because libraries then print what passes
/// through them, such as TLS handshakes, and we can't keep secrets out of that.
///
/// Openraft is limited to errors, because it logs about ten warnings per second while a node is
/// dead: one for each unanswered message. `leasehold_consensus` logs a dead node once instead.
///
/// `openraft::progress` is the exception. Its only warning is that a follower has lost data.
const LIBRARY_LOG_FILTER: &str = "warn,openraft=error,openraft::progress=warn,rustls=error";
