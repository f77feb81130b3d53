//! The log of the SDK in this process. It shows which requests failed before a call was lost.

use std::fs::File;
use std::path::Path;

/// Does nothing if this process has a log already, so the first cluster of a test gets the file.
pub(crate) fn log_engines_to(path: &Path) {
    let file = File::create(path).expect("a file in a temporary directory");
    let subscriber = tracing_subscriber::fmt().with_env_filter("leasehold_client=debug");
    let _ = subscriber.with_ansi(false).with_writer(file).try_init();
}
