//! Partial protobuf decoding of stored diagnostic runs, for the run store.
//!
//! A run has a network path for each pair of nodes, and seven steps for each path. With a hundred
//! nodes that makes 70,000 steps, but a dashboard page shows a few hundred. So this module finds
//! the paths and steps in the wire format itself, and decodes only the steps that are needed.

use leasehold_wire::v1::{DiagnosticPath, DiagnosticResult, DiagnosticRun, DiagnosticStep};
use prost::{Message, decode_length_delimiter};

/// The number of the field `DiagnosticRun.paths`.
const RUN_PATHS: usize = 8;
/// The numbers of the fields of `DiagnosticPath`.
const PATH_FROM_NODE: usize = 1;
const PATH_TO_NODE: usize = 2;
const PATH_ADDRESS: usize = 3;
const PATH_RESULT: usize = 4;
const PATH_STEPS: usize = 5;
const PATH_ROUND_TRIP_US: usize = 6;
/// The number of the field `DiagnosticStep.result`.
const STEP_RESULT: usize = 2;

/// A protobuf key is `field_number << 3 | wire_type`.
const WIRE_TYPE_BITS: u32 = 3;
const WIRE_TYPE_VARINT: usize = 0;
const WIRE_TYPE_FIXED_64: usize = 1;
const WIRE_TYPE_LENGTH_DELIMITED: usize = 2;
const WIRE_TYPE_FIXED_32: usize = 5;

/// A run whose paths are still encoded.
pub(super) struct EncodedRun<'a> {
    /// The run without its paths.
    pub(super) summary: DiagnosticRun,
    paths: Vec<&'a [u8]>,
}

/// A run with the outlines of its paths.
pub(super) struct RunOutline<'a> {
    /// The run without its paths.
    pub(super) summary: DiagnosticRun,
    pub(super) paths: Vec<PathOutline<'a>>,
}

/// A [`DiagnosticPath`] without the steps that have passed or were skipped.
#[derive(Default)]
pub(super) struct PathOutline<'a> {
    pub(super) from_node: u64,
    pub(super) to_node: u64,
    pub(super) address: &'a str,
    pub(super) result: i32,
    /// The steps that have failed or have a warning.
    pub(super) problems: Vec<DiagnosticStep>,
    round_trip_us: u64,
    encoded: &'a [u8],
}

enum FieldValue<'a> {
    Number(u64),
    Bytes(&'a [u8]),
}

impl<'a> EncodedRun<'a> {
    /// `None`: the run is malformed.
    pub(super) fn split(mut rest: &'a [u8]) -> Option<Self> {
        let mut run = Self { summary: DiagnosticRun::default(), paths: Vec::new() };
        while !rest.is_empty() {
            let field_start = rest;
            match next_field(&mut rest)? {
                (RUN_PATHS, FieldValue::Bytes(path)) => run.paths.push(path),
                _ => run.summary.merge(&field_start[..field_start.len() - rest.len()]).ok()?,
            }
        }
        Some(run)
    }

    /// `None`: a path is malformed.
    pub(super) fn outline(self) -> Option<RunOutline<'a>> {
        let mut paths = Vec::with_capacity(self.paths.len());
        for encoded in self.paths {
            paths.push(PathOutline::decode(encoded)?);
        }
        Some(RunOutline { summary: self.summary, paths })
    }
}

impl<'a> PathOutline<'a> {
    fn decode(encoded: &'a [u8]) -> Option<Self> {
        let mut path = Self { encoded, ..Self::default() };
        let mut rest = encoded;
        while !rest.is_empty() {
            match next_field(&mut rest)? {
                (PATH_FROM_NODE, FieldValue::Number(node)) => path.from_node = node,
                (PATH_TO_NODE, FieldValue::Number(node)) => path.to_node = node,
                (PATH_ADDRESS, FieldValue::Bytes(text)) => {
                    path.address = str::from_utf8(text).ok()?
                }
                (PATH_RESULT, FieldValue::Number(result)) => {
                    path.result = result.try_into().ok()?
                }
                // prost writes `result` before the steps, which are most of a path that has passed.
                (PATH_STEPS, FieldValue::Bytes(step))
                    if !path.has_passed() && has_problem(step)? =>
                {
                    path.problems.push(DiagnosticStep::decode(step).ok()?);
                }
                (PATH_ROUND_TRIP_US, FieldValue::Number(us)) => path.round_trip_us = us,
                _ => {}
            }
        }
        Some(path)
    }

    pub(super) fn has_passed(&self) -> bool {
        self.result == i32::from(DiagnosticResult::Passed)
    }

    /// The path with all its steps. `None`: one of them is malformed.
    pub(super) fn decode_whole(&self) -> Option<DiagnosticPath> {
        DiagnosticPath::decode(self.encoded).ok()
    }

    /// What an overview of all paths needs: the round trip, and any problems with their address.
    pub(super) fn into_short(self) -> DiagnosticPath {
        let address = if self.has_passed() { String::new() } else { self.address.to_owned() };
        let Self { from_node, to_node, result, problems, round_trip_us, .. } = self;
        DiagnosticPath { from_node, to_node, address, result, steps: problems, round_trip_us }
    }
}

pub(super) fn is_problem(result: i32) -> bool {
    matches!(result.try_into(), Ok(DiagnosticResult::Failed | DiagnosticResult::Warned))
}

/// Whether an encoded step has failed or has a warning. `None`: it is malformed.
fn has_problem(mut step: &[u8]) -> Option<bool> {
    while !step.is_empty() {
        if let (STEP_RESULT, FieldValue::Number(result)) = next_field(&mut step)? {
            return Some(result.try_into().is_ok_and(is_problem));
        }
    }
    Some(false)
}

/// Splits off a message's first field, and returns its number and value. `None`: it is malformed.
#[inline]
fn next_field<'a>(rest: &mut &'a [u8]) -> Option<(usize, FieldValue<'a>)> {
    let key = next_varint(rest)?;
    let value = match key % (1 << WIRE_TYPE_BITS) {
        WIRE_TYPE_VARINT => FieldValue::Number(next_varint(rest)? as u64),
        WIRE_TYPE_LENGTH_DELIMITED => {
            let length = next_varint(rest)?;
            FieldValue::Bytes(rest.split_off(..length)?)
        }
        // Only a later release can have written these.
        WIRE_TYPE_FIXED_64 => FieldValue::Bytes(rest.split_off(..8)?),
        WIRE_TYPE_FIXED_32 => FieldValue::Bytes(rest.split_off(..4)?),
        _ => return None,
    };
    Some((key >> WIRE_TYPE_BITS, value))
}

/// Nearly all of a run's keys, lengths and numbers have one byte.
#[inline]
fn next_varint(rest: &mut &[u8]) -> Option<usize> {
    match rest.first()? {
        ..0x80 => rest.split_off_first().copied().map(usize::from),
        _ => decode_length_delimiter(rest).ok(),
    }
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
        let summary = DiagnosticRun { unix_ms: -1, node_id: 1, ..DiagnosticRun::default() };
        let bytes = DiagnosticRun { paths: paths.clone(), ..summary.clone() }.encode_to_vec();
        let outline = EncodedRun::split(&bytes).unwrap().outline().unwrap();
        assert_eq!(outline.summary, summary);
        assert!(outline.paths.iter().map(|path| path.decode_whole().unwrap()).eq(paths));
        let short = Vec::from_iter(outline.paths.into_iter().map(PathOutline::into_short));
        assert_eq!(short, [path("", Passed, &[]), path("c:1", Failed, &[Warned, Failed])]);
        assert!(EncodedRun::split(&bytes[..bytes.len() - 3]).is_none());
        let with_unknown_numbers = b"\x79fixed 64\x7d  32\x08\x07";
        assert_eq!(PathOutline::decode(with_unknown_numbers).unwrap().from_node, 7);
    }
}
