//! What a node is for: production, or one of two kinds of tests that must stay apart from it.

/// What a node is for. Its data directory records this, so it never changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Purpose {
    Production,
    /// A restored copy, started to rehearse a restore while the original still runs.
    Rehearsal,
    /// A single node on loopback with trial licenses, started with `serve --dev`.
    Development,
}

impl Purpose {
    /// Checks that the node is for production. Only such a node reports to the vendor, and lets
    /// other nodes join.
    ///
    /// # Errors
    /// What the node is instead, to complete the sentence "this node is ...".
    pub fn require_production(self) -> Result<(), &'static str> {
        match self {
            Self::Production => Ok(()),
            Self::Rehearsal => Err("a rehearsal of a restore"),
            Self::Development => Err("for development only"),
        }
    }
}
