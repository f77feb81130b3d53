//! What `leasehold status` tells scripts: the verdict and what needs an operator, as JSON or as the answer of a
//! [monitoring plugin](https://www.monitoring-plugins.org/doc/guidelines.html).

use std::process::ExitCode;

use leasehold_health::{ClusterOverview, Concern, Grade, Verdict, outage_concerns};
use serde::Serialize;

use super::{ClusterStatus, StatusOptions, summary};
use crate::cli::members::with_names;
use crate::cli::print::write_stdout;
use crate::cli::{Failure, Output};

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
struct ConcernOutput {
    code: String,
    severity: &'static str,
    text: String,
    advice: String,
    commands: Vec<String>,
    /// Further concerns with the same cause.
    details: Vec<ConcernOutput>,
}

#[derive(Debug, Serialize)]
pub(super) struct JudgedStatus<Status = ClusterStatus> {
    verdict: VerdictOutput,
    /// The worst first.
    needs_you: Vec<ConcernOutput>,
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

impl ConcernOutput {
    fn new(concern: &Concern, details: &[Concern]) -> Self {
        Self {
            code: concern.code.clone(),
            severity: severity(concern.grade),
            text: with_names(&concern.what),
            advice: concern.advice.clone(),
            commands: summary::commands(concern),
            details: details.iter().map(|detail| Self::new(detail, &[])).collect(),
        }
    }
}

impl<Status> JudgedStatus<Status> {
    pub(super) fn new(overview: &ClusterOverview, status: Status) -> Self {
        let verdict = VerdictOutput::from(overview.verdict());
        let incidents =
            overview.incidents().into_iter().map(|incident| (incident.cause, incident.details));
        let outages = outage_concerns(overview).into_iter().map(|outage| (outage, Vec::new()));
        let concerns = Vec::from_iter(incidents.chain(outages));
        let worst = concerns.iter().map(|(cause, _)| cause.grade).fold(verdict.grade, Grade::max);
        let needs_you =
            concerns.iter().map(|(cause, details)| ConcernOutput::new(cause, details)).collect();
        Self { verdict, needs_you, status, worst }
    }
}

/// `leasehold status --check`.
pub(in crate::cli) async fn check(options: &StatusOptions, output: Output) -> ExitCode {
    let checked = async {
        let overview = summary::fetch(&options.connection.target().await?).await?;
        let judged = JudgedStatus::new(&overview, ());
        output.print(&judged, |judged| {
            let concern =
                judged.needs_you.first().map_or_default(|concern| format!(" {}", concern.text));
            // A bar would begin the performance data.
            let text = format!("{}{concern}", judged.verdict.text).replace('|', "/");
            format!("LEASEHOLD {}: {text}\n", severity(judged.worst).to_uppercase())
        })?;
        Ok::<_, Failure>(judged.worst)
    };
    ExitCode::from(match checked.await {
        Ok(Grade::Good) => 0,
        Ok(Grade::Warn) => 1,
        Ok(Grade::Bad) => 2,
        Err(failure) => {
            // Monitoring systems show only standard output.
            if output == Output::Table {
                let _ = write_stdout(&format!("LEASEHOLD UNKNOWN: {failure}\n"));
            } else {
                let _ = failure.report();
            }
            UNKNOWN_EXIT
        }
    })
}
