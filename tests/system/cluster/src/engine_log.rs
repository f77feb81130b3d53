//! The log of the SDK in this process. It shows which requests failed before a call was lost.

use std::fs::File;
use std::path::Path;
use std::sync::{Arc, OnceLock};

use tokio::sync::watch;

/// From now on, all engines of this process log to this file.
pub(crate) fn log_engines_to(path: &Path) {
    static CURRENT_FILE: OnceLock<watch::Sender<Arc<File>>> = OnceLock::new();
    let file = Arc::new(File::create(path).expect("a file in a temporary directory"));
    let current_file = CURRENT_FILE.get_or_init(|| {
        let (sender, receiver) = watch::channel(Arc::clone(&file));
        tracing_subscriber::fmt()
            .with_env_filter("leasehold_client=debug")
            .with_ansi(false)
            .with_writer(move || Arc::clone(&receiver.borrow()))
            .init();
        sender
    });
    current_file.send_replace(file);
}
