//! What `leasehold status` tells scripts: the verdict and what needs an operator, as JSON or as the answer of a
//! [monitoring plugin](https://www.monitoring-plugins.org/doc/guidelines.html).

use std::process::ExitCode;

use leasehold_display::format_timestamp;
use leasehold_health::{ClusterOverview, Grade, Problem, Verdict, outage_problems};
use serde::Serialize;

use super::{ClusterStatus, StatusOptions, summary};
use crate::cli::print::{with_notices_last, write_stdout};
use crate::cli::{Exit, Failure, Output};

/// The exit code of a plugin that can't tell.
pub(in crate::cli) const UNKNOWN_EXIT: u8 = 3;

#[derive(Debug, Serialize)]
pub(in crate::cli) struct VerdictOutput {
    #[serde(skip)]
    pub(in crate::cli) grade: Grade,
    severity: &'static str,
    pub(in crate::cli) text: String,
}

#[derive(Debug, Serialize)]
struct ProblemOutput {
    code: String,
    severity: &'static str,
    text: String,
    advice: String,
    /// When it began. `null` if the cluster does not know that.
    since: Option<String>,
    commands: Vec<String>,
    /// Further problems with the same cause.
    details: Vec<ProblemOutput>,
}

#[derive(Debug, Serialize)]
pub(super) struct JudgedStatus<Status = ClusterStatus> {
    verdict: VerdictOutput,
    /// The worst first.
    needs_you: Vec<ProblemOutput>,
    #[serde(flatten)]
    pub(super) status: Status,
    #[serde(skip)]
    worst: Grade,
}

fn severity(grade: Grade) -> &'static str {
    match grade {
        Grade::Good => "ok",
        Grade::Warn => "warning",
        Grade::Bad => "critical",
    }
}

impl From<Verdict> for VerdictOutput {
    fn from(Verdict { grade, sentence }: Verdict) -> Self {
        Self { grade, severity: severity(grade), text: sentence }
    }
}

impl VerdictOutput {
    pub(in crate::cli) fn line(&self) -> String {
        summary::labeled(self.grade, &self.text)
    }
}

impl ProblemOutput {
    fn new(problem: &Problem, details: &[Problem]) -> Self {
        Self {
            code: problem.code(),
            severity: severity(problem.grade),
            text: problem.cause(),
            advice: problem.advice(),
            since: problem.since_unix_ms.and_then(format_timestamp),
            commands: summary::commands(problem),
            details: details.iter().map(|detail| Self::new(detail, &[])).collect(),
        }
    }
}

impl<Status> JudgedStatus<Status> {
    pub(super) fn new(overview: &ClusterOverview, status: Status) -> Self {
        let verdict = VerdictOutput::from(overview.verdict());
        let incidents =
            overview.incidents().into_iter().map(|incident| (incident.cause, incident.details));
        let outages = outage_problems(overview).into_iter().map(|outage| (outage, Vec::new()));
        let problems = Vec::from_iter(incidents.chain(outages));
        let worst = problems.iter().map(|(cause, _)| cause.grade).fold(verdict.grade, Grade::max);
        let needs_you =
            problems.iter().map(|(cause, details)| ProblemOutput::new(cause, details)).collect();
        Self { verdict, needs_you, status, worst }
    }
}

/// `leasehold status --check`. Monitoring systems show the first line, so notices come after it.
pub(in crate::cli) async fn check(options: &StatusOptions, output: Output) -> ExitCode {
    let checked = Box::pin(async {
        let overview = summary::fetch(&options.connection.target().await?).await?;
        let judged = JudgedStatus::new(&overview, ());
        output.print(&judged, |judged| {
            let texts = judged.needs_you.iter().map(|problem| &problem.text);
            let problem = texts.take(1).find(|text| !judged.verdict.text.contains(*text));
            let problem = problem.map_or_default(|text| format!(" {text}"));
            plugin_line(severity(judged.worst), &format!("{}{problem}", judged.verdict.text))
        })?;
        Ok::<_, Failure>(judged.worst)
    });
    let exit_code = with_notices_last(async {
        let failure = match checked.await {
            Ok(Grade::Good) => return 0,
            Ok(Grade::Warn) => return 1,
            Ok(Grade::Bad) => return 2,
            Err(failure) => failure,
        };
        let (exit_code, line) = if failure.exit() == Exit::Unreachable {
            (2, plugin_line(severity(Grade::Bad), &format!("No node answers: {failure}")))
        } else {
            (UNKNOWN_EXIT, plugin_line("unknown", &failure.to_string()))
        };
        if output == Output::Table {
            let _ = write_stdout(&line);
        } else {
            let _ = failure.report();
        }
        exit_code
    });
    exit_code.await.into()
}

/// A bar in the text would begin the performance data.
fn plugin_line(state: &str, text: &str) -> String {
    format!("LEASEHOLD {}: {}\n", state.to_uppercase(), text.replace('|', "/"))
}
