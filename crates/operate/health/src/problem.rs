//! What a rule reports.

use leasehold_display::to_sentence;
use leasehold_wire::v1::{self, WarningKind as Kind, WarningSeverity};

/// How much something matters to an operator, the worst last.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Grade {
    Good,
    Warn,
    Bad,
}

/// Something that is wrong, and what to do about it. The rule that finds a problem also words it, so all screens
/// show the same, and none reads these words.
#[derive(Clone, Debug)]
pub struct Problem {
    pub kind: Kind,
    pub grade: Grade,
    cause: String,
    advice: String,
    /// When it began, if the cluster knows that.
    pub since_unix_ms: Option<i64>,
    pub node: Option<u64>,
    pub site: Option<String>,
    pub set: Option<String>,
    pub steps: Vec<NextStep>,
}

/// Where an operator goes on. The dashboard shows a button for it, and `status` a command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum NextStep {
    AcknowledgeOutages { up_to: u64 },
    ActivateSet(String),
    Explain { feature: String },
    FencePoweredOff { node: u64 },
    RunDiagnostics,
    SendReport,
    StepDown { node: u64 },
    Unfence { node: u64 },
    SeeCertificates,
    SeeDenials,
    SeeEntitlement,
    SeeEvents,
    SeeHolders { feature: String },
    SeeLostCalls,
    SeeNode(u64),
    SeeNodes,
    SeePeople,
    SeeRejectedConnections,
    SeeSets,
    SeeTenants,
    SeeUsage,
    SeeVendor,
}

impl Problem {
    /// Something that may do harm later. `advice` may be empty.
    pub fn new(kind: Kind, cause: impl Into<String>, advice: impl Into<String>) -> Self {
        Self::graded(kind, Grade::Warn, cause, advice)
    }

    pub(crate) fn graded(
        kind: Kind,
        grade: Grade,
        cause: impl Into<String>,
        advice: impl Into<String>,
    ) -> Self {
        let (cause, advice) = (cause.into(), advice.into());
        let (since_unix_ms, node, site, set, steps) = Default::default();
        Self { kind, grade, cause, advice, since_unix_ms, node, site, set, steps }
    }

    /// Marks a problem that does harm now.
    #[must_use]
    pub fn critical_if(self, is_critical: bool) -> Self {
        Self { grade: if is_critical { Grade::Bad } else { self.grade }, ..self }
    }

    /// The API's time 0 means that it is not known.
    #[must_use]
    pub fn since(self, unix_ms: impl Into<Option<i64>>) -> Self {
        Self { since_unix_ms: unix_ms.into().filter(|unix_ms| *unix_ms > 0), ..self }
    }

    #[must_use]
    pub fn at_node(self, id: u64) -> Self {
        Self { node: Some(id), ..self }
    }

    #[must_use]
    pub fn at_site(self, site: impl ToString) -> Self {
        Self { site: Some(site.to_string()), ..self }
    }

    #[must_use]
    pub fn of_set(self, set: impl ToString) -> Self {
        Self { set: Some(set.to_string()), ..self }
    }

    pub(crate) fn with_steps(mut self, steps: impl IntoIterator<Item = NextStep>) -> Self {
        self.steps.extend(steps);
        self
    }

    pub(crate) fn drop_advice(&mut self) {
        self.advice.clear();
    }

    /// For scripts, so it never changes. docs/operate/scripts.md lists the codes.
    pub fn code(&self) -> String {
        self.kind.as_str_name().trim_prefix("WARNING_KIND_").to_lowercase()
    }

    pub fn cause(&self) -> String {
        to_sentence(&self.cause)
    }

    pub fn advice(&self) -> String {
        to_sentence(&self.advice)
    }

    /// Cause and advice as a message, which has no capital at its start and no full stop at its end.
    pub fn message(&self) -> String {
        let advice = self.advice();
        let parts = [&self.cause, &advice].map(|part| part.trim_end_matches('.'));
        if advice.is_empty() { parts[0].to_owned() } else { parts.join(". ") }
    }
}

impl From<Problem> for v1::StatusWarning {
    fn from(problem: Problem) -> Self {
        let is_critical = problem.grade == Grade::Bad;
        let severity =
            if is_critical { WarningSeverity::Critical } else { WarningSeverity::Warning };
        Self {
            kind: problem.kind.into(),
            severity: severity.into(),
            text: problem.message(),
            cause: problem.cause(),
            advice: problem.advice(),
            since_unix_ms: problem.since_unix_ms,
            node_id: problem.node.unwrap_or(0),
            site: problem.site.unwrap_or_default(),
            set: problem.set.unwrap_or_default(),
        }
    }
}

impl From<&v1::StatusWarning> for Problem {
    fn from(warning: &v1::StatusWarning) -> Self {
        let given = |text: &String| Some(text.clone()).filter(|text| !text.is_empty());
        let cause = given(&warning.cause).unwrap_or_else(|| warning.text.clone());
        let problem = Self {
            since_unix_ms: warning.since_unix_ms,
            node: Some(warning.node_id).filter(|id| *id != 0),
            site: given(&warning.site),
            set: given(&warning.set),
            ..Self::new(warning.kind(), cause, &warning.advice)
        };
        problem.critical_if(warning.severity() == WarningSeverity::Critical)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_problem_survives_the_api_and_a_bare_text_stays_whole() {
        let sent = Problem::new(Kind::Clock, "it is wrong. Very", "set it").at_node(2).since(7);
        let warning = v1::StatusWarning::from(sent.critical_if(true));
        assert_eq!(warning.text, "it is wrong. Very. Set it");
        let got = Problem::from(&warning);
        assert_eq!(
            [got.cause(), got.advice(), got.code()],
            ["It is wrong. Very.", "Set it.", "clock"]
        );
        assert_eq!((got.grade, got.node, got.since_unix_ms), (Grade::Bad, Some(2), Some(7)));
        let bare =
            Problem::from(&v1::StatusWarning { text: warning.text.clone(), ..Default::default() });
        assert_eq!(bare.message(), warning.text);
    }
}
