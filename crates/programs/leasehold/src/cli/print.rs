//! The output and the errors of all commands. [`Output`] prints a result as a table for people or
//! as versioned JSON for scripts. A [`Failure`] is an error message with its [`Exit`] code.

use std::io::{self, Write};
use std::mem::replace;
use std::path::Path;
use std::process::ExitCode;
use std::sync::{Mutex, PoisonError};

use anyhow::Context;
use clap::ValueEnum;
use leasehold_help::script::{self, SCHEMA_VERSION};
pub(super) use leasehold_help::script::{Code, Effect};
use serde::Serialize;

/// How results are printed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
pub enum Output {
    /// Tables, for people.
    #[default]
    Table,
    /// JSON, for scripts.
    Json,
}

/// A JSON document: the number of the schema, and the fields of `content`.
#[derive(Serialize)]
struct JsonEnvelope<'a, T> {
    schema: u32,
    #[serde(flatten)]
    content: &'a T,
}

#[derive(Serialize)]
struct JsonChange<'a, T> {
    #[serde(flatten)]
    effect: Effect,
    #[serde(flatten)]
    content: &'a T,
}

impl Output {
    /// Prints `content`, either as JSON or as the text that the function `text` returns.
    pub(super) fn print<T: Serialize>(
        self,
        content: &T,
        text: impl FnOnce(&T) -> String,
    ) -> Result<(), Failure> {
        match self {
            Output::Table => write_stdout(&text(content)),
            Output::Json => write_stdout(&(to_pretty_json(content)? + "\n")),
        }
    }

    /// Like [`Output::print`], for each command that makes changes.
    pub(super) fn print_change<T: Serialize>(
        self,
        effect: Effect,
        content: &T,
        text: impl FnOnce(&T) -> String,
    ) -> Result<(), Failure> {
        self.print(&JsonChange { effect, content }, |change| text(change.content))
    }

    /// Like [`Output::print_change`], for a command that has written `file`, which may be standard output.
    pub(super) fn print_beside<T: Serialize>(
        self,
        file: &Path,
        content: &T,
        text: impl FnOnce(&T) -> String,
    ) -> Result<(), Failure> {
        if !leasehold_host::is_standard_output(file) {
            return self.print_change(Effect::CHANGED, content, text);
        }
        print_notice(Code::Note, text(content).trim_end());
        Ok(())
    }

    /// Prints one of many results: one line of JSON, or one line of text.
    pub(super) fn print_line<T: Serialize>(
        self,
        content: &T,
        text: impl FnOnce(&T) -> String,
    ) -> Result<(), Failure> {
        match self {
            Output::Table => write_stdout(&(text(content) + "\n")),
            Output::Json => {
                let document = JsonEnvelope { schema: SCHEMA_VERSION, content };
                let line = serde_json::to_string(&document).context("can't be written as JSON")?;
                write_stdout(&(line + "\n"))
            }
        }
    }
}

pub(super) fn to_pretty_json<T: Serialize>(content: &T) -> Result<String, Failure> {
    let document = JsonEnvelope { schema: SCHEMA_VERSION, content };
    Ok(serde_json::to_string_pretty(&document).context("can't be written as JSON")?)
}

/// Writes to standard output. Ignores a broken pipe, as with `| head`.
pub(super) fn write_stdout(text: &str) -> Result<(), Failure> {
    let mut out = io::stdout().lock();
    match out.write_all(text.as_bytes()).and_then(|()| out.flush()) {
        Err(error) if error.kind() != io::ErrorKind::BrokenPipe => {
            Err(anyhow::Error::from(error).context("standard output can't be written").into())
        }
        Ok(()) | Err(_) => Ok(()),
    }
}

/// Writes a message for the user to standard error, so that it does not mix with the result.
pub(super) fn print_notice(code: Code, message: &str) {
    match &mut *HELD_NOTICES.lock().unwrap_or_else(PoisonError::into_inner) {
        Some(held) => held.push((code, message.to_owned())),
        None => script::say(code, message),
    }
}

static HELD_NOTICES: Mutex<Option<Vec<(Code, String)>>> = Mutex::new(None);

/// Prints the notices of `work` only after its result.
pub(super) async fn with_notices_last<T>(work: impl Future<Output = T>) -> T {
    let swap =
        |held| replace(&mut *HELD_NOTICES.lock().unwrap_or_else(PoisonError::into_inner), held);
    swap(Some(Vec::new()));
    let result = work.await;
    swap(None).into_iter().flatten().for_each(|(code, message)| script::say(code, &message));
    result
}

/// Prints what a node has said about the consequences of a change.
pub(super) fn print_risks(warnings: &[String]) {
    warnings.iter().for_each(|warning| print_notice(Code::Risk, warning));
}

/// Turns an empty string into `None` (`null` in JSON). Protobuf sends a missing string as empty.
pub(super) fn non_empty(text: String) -> Option<String> {
    if text.is_empty() { None } else { Some(text) }
}

/// Returns bytes as hexadecimal digits, or `-` if there are none.
pub(super) fn hex(bytes: &[u8]) -> String {
    if bytes.is_empty() {
        return "-".to_owned();
    }
    hex::encode(bytes)
}

/// Exit codes. `--help` documents them, and they never change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Exit {
    Done = 0,
    /// Rejected, denied or failed.
    Failed = 1,
    /// The command line is wrong. clap uses the same code.
    Usage = 2,
    /// The node can't be reached, or it knows no leader.
    Unreachable = 3,
    /// For `serve`: the cluster has removed this node. If the node is started again, it ends with
    /// this code again.
    Expelled = 4,
    /// For `failover what-if`: callers would suffer.
    Unsafe = 5,
    /// The code that shells report for a program that SIGINT ended.
    Interrupted = 130,
}

/// Why a command failed, and its exit code.
#[derive(Debug)]
pub struct Failure {
    exit: Exit,
    code: Code,
    /// `None` if the command has already printed what is wrong.
    error: Option<anyhow::Error>,
}

impl Failure {
    #[must_use]
    pub fn usage(message: impl Into<String>) -> Self {
        Self {
            exit: Exit::Usage,
            code: Code::Usage,
            error: Some(anyhow::Error::msg(message.into())),
        }
    }

    #[must_use]
    pub fn unreachable(message: impl Into<String>) -> Self {
        Self {
            exit: Exit::Unreachable,
            code: Code::Unreachable,
            error: Some(anyhow::Error::msg(message.into())),
        }
    }

    #[must_use]
    pub fn failed(message: impl Into<String>) -> Self {
        Self {
            exit: Exit::Failed,
            code: Code::Failed,
            error: Some(anyhow::Error::msg(message.into())),
        }
    }

    #[must_use]
    pub fn expelled(reason: &impl std::fmt::Display) -> Self {
        Self {
            exit: Exit::Expelled,
            code: Code::Removed,
            error: Some(anyhow::Error::msg(reason.to_string())),
        }
    }

    /// For a command that has already printed what is wrong, for example as part of its result.
    #[must_use]
    pub fn silent(exit: Exit) -> Self {
        Self { exit, code: Code::Failed, error: None }
    }

    #[must_use]
    pub fn with_code(self, code: Code) -> Self {
        Self { code, ..self }
    }

    #[must_use]
    pub fn exit(&self) -> Exit {
        self.exit
    }

    #[must_use]
    pub fn code(&self) -> Code {
        self.code
    }

    /// Prints the error in one line and returns the exit code.
    pub fn report(&self) -> ExitCode {
        if let Some(error) = &self.error {
            print_notice(self.code, &format!("{error:#}"));
        }
        self.exit.into()
    }
}

impl std::fmt::Display for Failure {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match &self.error {
            Some(error) => write!(f, "{error:#}"),
            None => write!(f, "exit code {}", self.exit as u8),
        }
    }
}

impl From<anyhow::Error> for Failure {
    fn from(error: anyhow::Error) -> Self {
        Self { exit: Exit::Failed, code: Code::Failed, error: Some(error) }
    }
}

impl From<Exit> for ExitCode {
    fn from(exit: Exit) -> Self {
        ExitCode::from(exit as u8)
    }
}
