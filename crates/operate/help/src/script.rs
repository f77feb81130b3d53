//! The convention for scripts, which docs/operate/scripts.md describes. The JSON of each change has its [`Effect`].
//! With JSON, each error and warning is one line of JSON on standard error, with a [`Code`].

use std::io::Write;
use std::sync::OnceLock;

use serde::Serialize;

/// The version of the JSON output. It rises when a field is removed or changes its meaning.
pub const SCHEMA_VERSION: u32 = 1;

/// What a command that makes changes has done.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub struct Effect {
    pub changed: bool,
    pub dry_run: bool,
    /// Only in a dry run.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub would_change: Option<bool>,
}

impl Effect {
    pub const CHANGED: Self = Self::of(true);

    #[must_use]
    pub const fn of(changed: bool) -> Self {
        Self { changed, dry_run: false, would_change: None }
    }

    /// `differs`: the state that the command asks for is not the present one.
    #[must_use]
    pub const fn new(differs: bool, dry_run: bool) -> Self {
        if dry_run {
            Self { changed: false, dry_run, would_change: Some(differs) }
        } else {
            Self::of(differs)
        }
    }
}

/// The kind of a message. Scripts match on these names, so they never change.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Code {
    Usage,
    Unreachable,
    Forbidden,
    Invalid,
    NotFound,
    Refused,
    Removed,
    Failed,
    NoLeader,
    NodeSkipped,
    Incomplete,
    Risk,
    Configuration,
    CertificateExpires,
    SecretNotRepeated,
    Note,
}

impl Code {
    fn severity(self) -> &'static str {
        match self {
            Self::Usage
            | Self::Unreachable
            | Self::Forbidden
            | Self::Invalid
            | Self::NotFound
            | Self::Refused
            | Self::Removed
            | Self::Failed => "error",
            Self::NoLeader
            | Self::NodeSkipped
            | Self::Incomplete
            | Self::Risk
            | Self::Configuration
            | Self::CertificateExpires
            | Self::SecretNotRepeated => "warning",
            Self::Note => "info",
        }
    }
}

/// The program's name, and whether its messages are JSON.
static STYLE: OnceLock<(&'static str, bool)> = OnceLock::new();

/// Call this before the first message.
pub fn start(program: &'static str, is_json: bool) {
    STYLE.get_or_init(|| (program, is_json));
}

/// Whether the command line has these words in a row, before any `--`. This needs no successful parse.
#[must_use]
pub fn has_arguments(words: &[&str]) -> bool {
    let arguments: Vec<_> = std::env::args_os().take_while(|argument| argument != "--").collect();
    arguments.windows(words.len()).any(|window| window == words)
}

/// A message as it goes to standard error, with its line break.
#[must_use]
pub fn message_line(code: Code, message: &str) -> String {
    let (program, is_json) = STYLE.get().copied().unwrap_or_default();
    if !is_json {
        return format!("{program}: {message}\n");
    }
    let severity = code.severity();
    let line = serde_json::json!({ "schema": SCHEMA_VERSION, "severity": severity, "code": code, "message": message });
    format!("{line}\n")
}

/// Writes a message to standard error, so that it does not mix with the result.
pub fn say(code: Code, message: &str) {
    // If standard error is closed, the message can't be shown.
    let _ = std::io::stderr().write_all(message_line(code, message).as_bytes());
}

/// Prints a mistake on the command line. A request for help is answered, and ends the program.
pub fn report_usage(error: &clap::Error) {
    if !error.use_stderr() {
        error.exit();
    }
    if STYLE.get().is_some_and(|(_, is_json)| *is_json) {
        say(Code::Usage, error.to_string().trim().trim_start_matches("error: "));
    } else {
        let _ = error.print();
    }
}
