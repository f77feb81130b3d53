//! What a health rule reports.

/// How much something matters to an operator, the worst last.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Grade {
    Good,
    Warn,
    Bad,
}

/// Something that is wrong, and what to do about it.
#[derive(Clone, Debug)]
pub struct Concern {
    /// For scripts, so it never changes. docs/operate/scripts.md lists the codes.
    pub code: String,
    pub grade: Grade,
    pub what: String,
    /// May be empty.
    pub advice: String,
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

impl Concern {
    pub(crate) fn new(
        code: &str,
        grade: Grade,
        what: impl Into<String>,
        advice: impl Into<String>,
    ) -> Self {
        Self {
            code: code.to_owned(),
            grade,
            what: what.into(),
            advice: advice.into(),
            steps: Vec::new(),
        }
    }

    pub(crate) fn with_steps(mut self, steps: impl IntoIterator<Item = NextStep>) -> Self {
        self.steps.extend(steps);
        self
    }
}
