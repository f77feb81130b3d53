//! Partial protobuf decoding of stored diagnostic runs, for the run store.
//!
//! A run has a network path for each pair of nodes, and seven steps for each path. With a hundred
//! nodes that makes 70,000 steps, but a dashboard page shows a few hundred. So the messages here
//! declare only some fields of the stored ones, and prost skips the others.

use leasehold_wire::v1::{DiagnosticPath, DiagnosticResult, DiagnosticRun, DiagnosticStep};
use prost::Message;
use prost::bytes::Bytes;

/// A [`DiagnosticRun`] whose paths are still encoded.
#[derive(Message)]
struct RunFields {
    #[prost(uint64, tag = "1")]
    number: u64,
    #[prost(int64, tag = "2")]
    unix_ms: i64,
    #[prost(string, tag = "3")]
    who: String,
    #[prost(bool, tag = "4")]
    all: bool,
    #[prost(uint32, tag = "5")]
    passed: u32,
    #[prost(uint32, tag = "6")]
    warned: u32,
    #[prost(uint32, tag = "7")]
    failed: u32,
    #[prost(bytes = "bytes", repeated, tag = "8")]
    paths: Vec<Bytes>,
    #[prost(uint64, repeated, tag = "9")]
    silent_nodes: Vec<u64>,
    #[prost(uint64, repeated, tag = "10")]
    older_nodes: Vec<u64>,
    #[prost(uint64, tag = "11")]
    node_id: u64,
}

/// A [`DiagnosticPath`] without its steps.
#[derive(Message)]
struct PathFields {
    #[prost(uint64, tag = "1")]
    from_node: u64,
    #[prost(uint64, tag = "2")]
    to_node: u64,
    #[prost(string, tag = "3")]
    address: String,
    #[prost(int32, tag = "4")]
    result: i32,
    #[prost(uint64, tag = "6")]
    round_trip_us: u64,
}

pub(super) struct EncodedRun {
    /// The run without its paths.
    pub(super) summary: DiagnosticRun,
    paths: Vec<Bytes>,
}

/// A run with the outlines of its paths.
pub(super) struct RunOutline {
    /// The run without its paths.
    pub(super) summary: DiagnosticRun,
    pub(super) paths: Vec<PathOutline>,
}

/// A [`DiagnosticPath`] without the steps that have passed or were skipped.
#[derive(Default)]
pub(super) struct PathOutline {
    pub(super) from_node: u64,
    pub(super) to_node: u64,
    pub(super) address: String,
    pub(super) result: i32,
    /// The steps that have failed or have a warning.
    pub(super) problems: Vec<DiagnosticStep>,
    round_trip_us: u64,
    encoded: Bytes,
}

impl EncodedRun {
    /// `None`: the run is malformed.
    pub(super) fn split(bytes: &[u8]) -> Option<Self> {
        let RunFields {
            number,
            unix_ms,
            who,
            all,
            passed,
            warned,
            failed,
            paths,
            silent_nodes,
            older_nodes,
            node_id,
        } = RunFields::decode(Bytes::copy_from_slice(bytes)).ok()?;
        let summary = DiagnosticRun {
            number,
            unix_ms,
            who,
            all,
            passed,
            warned,
            failed,
            paths: Vec::new(),
            silent_nodes,
            older_nodes,
            node_id,
        };
        Some(Self { summary, paths })
    }

    /// `None`: a path is malformed.
    pub(super) fn outline(self) -> Option<RunOutline> {
        let paths = self.paths.into_iter().map(PathOutline::decode).collect::<Option<_>>()?;
        Some(RunOutline { summary: self.summary, paths })
    }
}

impl PathOutline {
    fn decode(encoded: Bytes) -> Option<Self> {
        let PathFields { from_node, to_node, address, result, round_trip_us } =
            PathFields::decode(&encoded[..]).ok()?;
        let mut path = Self {
            from_node,
            to_node,
            address,
            result,
            problems: Vec::new(),
            round_trip_us,
            encoded,
        };
        if !path.has_passed() {
            path.problems = path.decode_whole()?.steps;
            path.problems.retain(|step| is_problem(step.result));
        }
        Some(path)
    }

    pub(super) fn has_passed(&self) -> bool {
        self.result == i32::from(DiagnosticResult::Passed)
    }

    /// The path with all its steps. `None`: one of them is malformed.
    pub(super) fn decode_whole(&self) -> Option<DiagnosticPath> {
        DiagnosticPath::decode(&self.encoded[..]).ok()
    }

    /// What an overview of all paths needs: the round trip, and any problems with their address.
    pub(super) fn into_short(self) -> DiagnosticPath {
        let address = if self.has_passed() { String::new() } else { self.address };
        let Self { from_node, to_node, result, problems, round_trip_us, .. } = self;
        DiagnosticPath { from_node, to_node, address, result, steps: problems, round_trip_us }
    }
}

pub(super) fn is_problem(result: i32) -> bool {
    matches!(result.try_into(), Ok(DiagnosticResult::Failed | DiagnosticResult::Warned))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_outline_has_all_of_a_path_but_the_steps_without_a_problem() {
        use DiagnosticResult::{Failed, Passed, Skipped, Unspecified, Warned};
        let step = |result: DiagnosticResult| DiagnosticStep {
            kind: 3,
            result: result.into(),
            seen: "s".to_owned(),
            ..DiagnosticStep::default()
        };
        let path = |address: &str, result: DiagnosticResult, steps: &[_]| DiagnosticPath {
            from_node: 300,
            to_node: 3,
            address: address.to_owned(),
            result: result.into(),
            steps: steps.iter().copied().map(step).collect(),
            round_trip_us: u64::MAX,
        };
        let all_results = [Passed, Warned, Unspecified, Failed, Skipped];
        let paths = vec![path("b:1", Passed, &[Passed]), path("c:1", Failed, &all_results)];
        let summary = DiagnosticRun {
            number: 1,
            unix_ms: -2,
            who: "a".to_owned(),
            all: true,
            passed: 3,
            warned: 4,
            failed: 5,
            paths: Vec::new(),
            silent_nodes: vec![6],
            older_nodes: vec![7],
            node_id: 8,
        };
        let bytes = DiagnosticRun { paths: paths.clone(), ..summary.clone() }.encode_to_vec();
        let outline = EncodedRun::split(&bytes).unwrap().outline().unwrap();
        assert_eq!(outline.summary, summary);
        assert!(outline.paths.iter().map(|path| path.decode_whole().unwrap()).eq(paths));
        let short = Vec::from_iter(outline.paths.into_iter().map(PathOutline::into_short));
        assert_eq!(short, [path("", Passed, &[]), path("c:1", Failed, &[Warned, Failed])]);
        assert!(EncodedRun::split(&bytes[..bytes.len() - 3]).is_none());
    }
}
