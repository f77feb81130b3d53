//! Partial protobuf decoding of stored diagnostic runs, for the run store.
//!
//! A run has a network path for each pair of nodes, and seven steps for each path. With a hundred
//! nodes that makes 70,000 steps, but a dashboard page shows a few hundred. So this module walks
//! the wire format itself, and skips the repeated fields that are not needed.

use leasehold_proto::v1::{DiagnosticPath, DiagnosticResult, DiagnosticRun};
use prost::{Message, decode_length_delimiter as decode_varint};

/// The numbers of the fields `DiagnosticRun.paths` and `DiagnosticPath.steps`.
const PATHS_FIELD: usize = 8;
const STEPS_FIELD: usize = 5;

/// A protobuf key is `field_number << 3 | wire_type`.
const WIRE_TYPE_BITS: usize = 3;
const WIRE_TYPE_MASK: usize = 0b111;
const WIRE_TYPE_VARINT: usize = 0;

/// Decodes a run without its paths. `None`: it is malformed.
pub(super) fn decode_summary(bytes: &[u8]) -> Option<DiagnosticRun> {
    decode_without(bytes, PATHS_FIELD, |_| ())
}

/// Decodes a run with all its paths, but omits the steps of paths that have passed. Those steps are
/// kept only if `needs_steps` is true for the path's source node. `None`: the run is malformed.
pub(super) fn decode_outline(
    bytes: &[u8],
    needs_steps: impl Fn(u64) -> bool,
) -> Option<DiagnosticRun> {
    let mut paths = Vec::new();
    let run = decode_without(bytes, PATHS_FIELD, |path| paths.push(path))?;
    let paths = paths.into_iter().map(|bytes| {
        let path: DiagnosticPath = decode_without(bytes, STEPS_FIELD, |_| ())?;
        let can_omit_steps =
            path.result() == DiagnosticResult::Passed && !needs_steps(path.from_node);
        if can_omit_steps { Some(path) } else { DiagnosticPath::decode(bytes).ok() }
    });
    Some(DiagnosticRun { paths: paths.collect::<Option<_>>()?, ..run })
}

/// Decodes a message without one of its fields. The bytes of each occurrence of that field go to
/// `on_skipped`.
fn decode_without<'a, M: Message + Default>(
    mut rest: &'a [u8],
    skipped_field: usize,
    mut on_skipped: impl FnMut(&'a [u8]),
) -> Option<M> {
    let mut message = M::default();
    while !rest.is_empty() {
        let entry_start = rest;
        let key = decode_varint(&mut rest).ok()?;
        // These messages use only two wire types, and in both a number follows the key. In a varint
        // field, it is the value. In a length-delimited field, it is the length of the content.
        let value_or_length = decode_varint(&mut rest).ok()?;
        let is_varint = key & WIRE_TYPE_MASK == WIRE_TYPE_VARINT;
        let content_length = if is_varint { 0 } else { value_or_length };
        let content = rest.split_off(..content_length)?;
        if key >> WIRE_TYPE_BITS == skipped_field {
            on_skipped(content);
        } else {
            let entry_length = entry_start.len() - rest.len();
            message.merge(&entry_start[..entry_length]).ok()?;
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
        let passed = DiagnosticResult::Passed;
        let warned = DiagnosticResult::Warned;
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
