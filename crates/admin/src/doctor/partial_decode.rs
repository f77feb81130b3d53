//! Decodes a part of a run. A run of a hundred nodes has 70,000 steps, of which a page shows a few
//! hundred.

use leasehold_proto::v1::{DiagnosticPath, DiagnosticResult, DiagnosticRun};
use prost::{Message, decode_length_delimiter as decode_varint};

/// The numbers of the fields `DiagnosticRun.paths` and `DiagnosticPath.steps`.
const PATHS_FIELD: usize = 8;
const STEPS_FIELD: usize = 5;

/// Decodes a run without its paths. `None`: it is malformed.
pub(super) fn decode_summary(bytes: &[u8]) -> Option<DiagnosticRun> {
    decode_without(bytes, PATHS_FIELD, |_| ())
}

/// Decodes a run with all paths. Those that have passed get their steps only if `has_steps` is true
/// for the node that has checked them.
pub(super) fn decode_outline(
    bytes: &[u8],
    has_steps: impl Fn(u64) -> bool,
) -> Option<DiagnosticRun> {
    let mut paths = Vec::new();
    let run = decode_without(bytes, PATHS_FIELD, |path| paths.push(path))?;
    let paths = paths.into_iter().map(|bytes| {
        let path: DiagnosticPath = decode_without(bytes, STEPS_FIELD, |_| ())?;
        let is_enough = path.result() == DiagnosticResult::Passed && !has_steps(path.from_node);
        if is_enough { Some(path) } else { DiagnosticPath::decode(bytes).ok() }
    });
    Some(DiagnosticRun { paths: paths.collect::<Option<_>>()?, ..run })
}

/// Decodes a message, except for one field whose entries go to `skipped`.
fn decode_without<'a, M: Message + Default>(
    mut rest: &'a [u8],
    field: usize,
    mut skipped: impl FnMut(&'a [u8]),
) -> Option<M> {
    let mut message = M::default();
    while !rest.is_empty() {
        let entry = rest;
        let [key, value] = [decode_varint(&mut rest).ok()?, decode_varint(&mut rest).ok()?];
        // These messages have only two wire types: a number, and a length with so many bytes.
        let content = rest.split_off(..if key & 0b111 == 0 { 0 } else { value })?;
        if key >> 3 == field {
            skipped(content);
        } else {
            message.merge(&entry[..entry.len() - rest.len()]).ok()?;
        }
    }
    Some(message)
}

#[cfg(test)]
mod tests {
    use leasehold_proto::v1::DiagnosticStep;

    use super::*;

    #[test]
    fn only_the_steps_of_passed_paths_of_other_nodes_are_left_out() {
        let path = |from_node, result: DiagnosticResult| DiagnosticPath {
            from_node,
            address: "b:1".to_owned(),
            result: result.into(),
            steps: vec![DiagnosticStep { took_us: 7, ..DiagnosticStep::default() }; 2],
            round_trip_us: u64::MAX,
            ..DiagnosticPath::default()
        };
        let (passed, warned) = (DiagnosticResult::Passed, DiagnosticResult::Warned);
        let paths = vec![path(1, passed), path(2, passed), path(2, warned)];
        let mut run = DiagnosticRun { unix_ms: -1, paths, node_id: 1, ..DiagnosticRun::default() };
        let bytes = run.encode_to_vec();
        assert_eq!(decode_outline(&bytes, |_| true).as_ref(), Some(&run));
        run.paths[1].steps.clear();
        assert_eq!(decode_outline(&bytes, |node| node == 1).as_ref(), Some(&run));
        run.paths.clear();
        assert_eq!(decode_summary(&bytes), Some(run));
        assert_eq!(decode_summary(&bytes[..bytes.len() - 3]), None);
    }
}
