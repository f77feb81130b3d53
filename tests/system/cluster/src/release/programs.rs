//! The programs of earlier releases, which `scripts/release/released-programs` builds once and caches.

use std::path::PathBuf;
use std::process::{Command, Stdio};

#[derive(Clone, Copy, Debug)]
pub enum Release {
    /// Only the example engine of 0.1.0.
    FirstEngine,
    /// 0.2.0, which has no backups, tenants or proof of the vendor.
    Second,
    /// 0.4.0, in which a renewed set gets no placement.
    Fourth,
    Newest,
}

impl Release {
    /// The folder with `leasehold`, `license-node` and the engine `calls`. The first call on a
    /// machine builds them, so make it before a cluster runs.
    ///
    /// # Panics
    /// If they can't be built.
    #[must_use]
    pub fn programs(self) -> PathBuf {
        let arguments: &[&str] = match self {
            Self::FirstEngine => &["--engine", "1-609a143"],
            Self::Second => &["2-65360e49"],
            Self::Fourth => &["4-a60c90c1"],
            Self::Newest => &[],
        };
        let script =
            concat!(env!("CARGO_MANIFEST_DIR"), "/../../../scripts/release/released-programs");
        let output = Command::new(script).args(arguments).stderr(Stdio::inherit()).output();
        let output = output.expect("a script of this repository");
        assert!(output.status.success(), "the programs of {self:?} can't be built");
        String::from_utf8(output.stdout).expect("a path").trim_end().into()
    }
}
