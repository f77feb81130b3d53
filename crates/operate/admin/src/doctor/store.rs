//! A small file store for a node's last runs of the network diagnostics (`leasehold doctor`).
//!
//! Each run is a file `<number>.run` in the folder `diagnostics` of the data directory: a header
//! line that names the format, and then the protobuf message `DiagnosticRun`. A node works without
//! these files, so the store skips a file that it can't read. All methods block on disk I/O.
//!
//! A run lists network *paths*, each from a node to another node or to the vendor. A path consists
//! of *steps* (DNS lookup, TCP connection, TLS and so on), which pass, warn or fail.

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::path::PathBuf;

use leasehold_host::{DependencyHealth, replace_file};
use leasehold_wire::v1::{self, DiagnosticRun, DiagnosticStep};
use prost::Message as _;
use tonic::Status;

use super::changes::diff_runs;
use super::partial_decode::{EncodedRun, RunOutline, is_problem};

/// How many runs are retained: enough to look back over the attempts at one repair.
const MAX_STORED_RUNS: usize = 20;
/// The limit on all texts in one run. With it, a run of 100 nodes has about 2 MB, which gRPC
/// clients accept with their default limit.
const MAX_TEXT_BYTES: usize = 1 << 20;
const FILE_HEADER: &[u8] = b"leasehold diagnostics 1\n";

#[derive(Debug)]
pub(crate) struct DiagnosticRunStore {
    directory: PathBuf,
    /// A cache of the runs without their paths, by number. `None` until the folder is first read.
    summaries: Option<BTreeMap<u64, DiagnosticRun>>,
    /// The highest run number so far.
    last_number: u64,
    /// Whether the last run could be written.
    pub(super) health: DependencyHealth,
}

impl DiagnosticRunStore {
    pub(crate) fn new(directory: PathBuf) -> Self {
        Self { directory, summaries: None, last_number: 0, health: DependencyHealth::default() }
    }

    /// Numbers a run, stores it, and compares it with the previous run. Returns the run even if it
    /// can't be written.
    pub(crate) fn add(&mut self, mut run: DiagnosticRun) -> v1::RunDiagnosticsResponse {
        // This also loads the summaries, and with them `last_number`, on first use.
        let earlier = self.newest_first();
        self.last_number = self.last_number.saturating_add(1);
        run.number = self.last_number;
        truncate_texts(&mut run);
        let encoded = run.encode_to_vec();
        let outline = EncodedRun::split(&encoded).and_then(EncodedRun::outline);
        let comparison = outline.and_then(|outline| self.compare(&outline, &earlier));
        let write_result = self.write(run.number, &encoded);
        self.health.record(&write_result);
        match write_result {
            Ok(()) => {
                self.summaries()
                    .insert(run.number, DiagnosticRun { paths: Vec::new(), ..run.clone() });
                self.prune();
            }
            Err(error) => {
                let directory = self.directory.display();
                tracing::warn!(%error, "{directory}: run {} of the diagnostics is not kept", run.number);
            }
        }
        let (changes, compared_with) = comparison.unwrap_or_default();
        v1::RunDiagnosticsResponse { run: Some(run), changes, compared_with }
    }

    pub(super) fn list(&mut self) -> Vec<DiagnosticRun> {
        self.summaries().values().rev().cloned().collect()
    }

    /// Returns run `number`, and how it differs from run `compare_with`. Paths that have passed are
    /// included only if they start at node `passed_only_from`, or in short `with_all_round_trips`.
    ///
    /// In each of these fields, 0 selects the default: the newest run, the run before the one that
    /// is shown, and all nodes.
    pub(crate) fn show(
        &mut self,
        request: v1::ShowDiagnosticsRequest,
        node_name: &str,
    ) -> Result<v1::ShowDiagnosticsResponse, Status> {
        let stored = self.newest_first();
        let candidates = if request.number == 0 { &stored[..] } else { &[request.number] };
        let shown = candidates.iter().find_map(|&number| {
            let baselines = match request.compare_with {
                0 => &stored[stored.partition_point(|other| *other >= number)..],
                _ => &[request.compare_with],
            };
            self.read(number, |run| {
                let run = run.outline()?;
                let comparison = self.compare(&run, baselines);
                Some((select_paths(run, request)?, comparison))
            })
        });
        let (run, comparison) = shown.ok_or_else(|| Self::not_found(node_name, request.number))?;
        if request.compare_with != 0 && comparison.is_none() {
            return Err(Self::not_found(node_name, request.compare_with));
        }
        let (changes, compared_with) = comparison.unwrap_or_default();
        Ok(v1::ShowDiagnosticsResponse { run: Some(run), changes, compared_with })
    }

    fn not_found(node: &str, number: u64) -> Status {
        Status::not_found(match number {
            0 => format!("node {node} has kept no run: start one with `leasehold doctor`"),
            _ => {
                format!("node {node} has no run {number}: `leasehold doctor --list` shows its runs")
            }
        })
    }

    /// Returns the changes since the first of `baselines` that can be read, and its number.
    fn compare(
        &self,
        run: &RunOutline,
        baselines: &[u64],
    ) -> Option<(Vec<v1::DiagnosticChange>, u64)> {
        baselines.iter().find_map(|&number| {
            self.read(number, |baseline| Some((diff_runs(&baseline.outline()?, run), number)))
        })
    }

    fn newest_first(&mut self) -> Vec<u64> {
        self.summaries().keys().rev().copied().collect()
    }

    /// The cached summaries, which are loaded from the folder on first use.
    fn summaries(&mut self) -> &mut BTreeMap<u64, DiagnosticRun> {
        if self.summaries.is_none() {
            let numbers = self.stored_numbers();
            self.last_number = numbers.last().copied().unwrap_or(0);
            let runs = numbers
                .into_iter()
                .filter_map(|number| self.read(number, |run| Some((number, run.summary))));
            self.summaries = Some(runs.collect());
        }
        self.summaries.get_or_insert_default()
    }

    /// The numbers of the files, the lowest first.
    fn stored_numbers(&self) -> Vec<u64> {
        let files = fs::read_dir(&self.directory).into_iter().flatten().flatten();
        let number =
            |file: fs::DirEntry| file.file_name().to_str()?.strip_suffix(".run")?.parse().ok();
        let mut numbers: Vec<u64> = files.filter_map(number).collect();
        numbers.sort_unstable();
        numbers
    }

    /// Passes a stored run to `decode`. `None`: it is missing or malformed.
    fn read<T>(&self, number: u64, decode: impl FnOnce(EncodedRun) -> Option<T>) -> Option<T> {
        let bytes = fs::read(self.path(number)).ok()?;
        let run = EncodedRun::split(bytes.strip_prefix(FILE_HEADER)?)?;
        if run.summary.number == number { decode(run) } else { None }
    }

    /// Writes atomically, because a truncated run could still decode.
    fn write(&self, number: u64, encoded_run: &[u8]) -> io::Result<()> {
        fs::create_dir_all(&self.directory)?;
        replace_file(&self.path(number), &[FILE_HEADER, encoded_run].concat(), 0o600)
    }

    /// Deletes all but the newest [`MAX_STORED_RUNS`] runs.
    fn prune(&mut self) {
        for number in self.stored_numbers().into_iter().rev().skip(MAX_STORED_RUNS) {
            self.summaries().remove(&number);
            // If the file stays, the next run tries again.
            let _ = fs::remove_file(self.path(number));
        }
    }

    fn path(&self, number: u64) -> PathBuf {
        self.directory.join(format!("{number}.run"))
    }
}

/// The run with the paths and steps that a request asks for. `None`: a step is malformed.
fn select_paths(run: RunOutline, request: v1::ShowDiagnosticsRequest) -> Option<DiagnosticRun> {
    let mut paths = Vec::with_capacity(run.paths.len());
    for path in run.paths {
        let is_chosen = [0, path.from_node].contains(&request.passed_only_from);
        if !is_chosen && request.with_all_round_trips {
            paths.push(path.into_short());
        } else if is_chosen || !path.has_passed() {
            paths.push(path.decode_whole()?);
        }
    }
    Some(DiagnosticRun { paths, ..run.summary })
}

/// Drops the texts beyond [`MAX_TEXT_BYTES`]. Texts of failures and warnings have priority.
fn truncate_texts(run: &mut DiagnosticRun) {
    let mut steps: Vec<&mut DiagnosticStep> =
        run.paths.iter_mut().flat_map(|path| &mut path.steps).collect();
    steps.sort_by_key(|step| !is_problem(step.result));
    let mut total_bytes = 0;
    for step in steps {
        total_bytes += step.seen.len() + step.repair.len();
        if total_bytes > MAX_TEXT_BYTES {
            (step.seen, step.repair) = Default::default();
        }
    }
}

#[cfg(test)]
mod tests {
    use leasehold_wire::v1::{DiagnosticPath, DiagnosticResult};
    use tonic::Code;

    use super::*;

    fn step(result: DiagnosticResult, seen: &str, repair: &str) -> DiagnosticStep {
        let seen = seen.to_owned();
        let repair = repair.to_owned();
        DiagnosticStep { kind: 2, result: result.into(), took_us: 3_000, seen, repair, fault: 0 }
    }

    fn path(
        from_node: u64,
        to_node: u64,
        address: &str,
        steps: Vec<DiagnosticStep>,
    ) -> DiagnosticPath {
        let address = address.to_owned();
        let result = DiagnosticResult::Failed.into();
        DiagnosticPath { from_node, to_node, address, result, steps, round_trip_us: 200 }
    }

    #[test]
    fn a_run_has_the_bytes_of_format_1() {
        let home = tempfile::tempdir().unwrap();
        let paths = vec![path(1, 2, "b:1", vec![step(DiagnosticResult::Failed, "s", "r")])];
        let who = "al".to_owned();
        let silent_nodes = vec![2];
        let older_nodes = vec![3];
        let run = DiagnosticRun {
            number: 1,
            unix_ms: 9,
            who,
            all: true,
            passed: 4,
            warned: 5,
            failed: 6,
            paths,
            silent_nodes,
            older_nodes,
            node_id: 1,
        };
        DiagnosticRunStore::new(home.path().into()).add(run);
        let golden = [
            &b"leasehold diagnostics 1\n\x08\x01\x10\x09\x1a\x02al\x20\x01\x28\x04\x30\x05\x38\x06"
                [..],
            b"\x42\x1d\x08\x01\x10\x02\x1a\x03b:1\x20\x03",
            b"\x2a\x0d\x08\x02\x10\x03\x18\xb8\x17\x22\x01s\x2a\x01r\x30\xc8\x01",
            b"\x4a\x01\x02\x52\x01\x03\x58\x01",
        ];
        assert_eq!(fs::read(home.path().join("1.run")).unwrap(), golden.concat());
    }

    #[test]
    fn the_last_runs_survive_a_restart_and_a_damaged_one_is_skipped() {
        let home = tempfile::tempdir().unwrap();
        let open = || DiagnosticRunStore::new(home.path().join("diagnostics"));
        let show = |number, compare_with| {
            let response = open().show(
                v1::ShowDiagnosticsRequest { number, compare_with, ..Default::default() },
                "east-1",
            );
            response
                .map(|response| (response.run.unwrap().number, response.compared_with))
                .map_err(|status| status.code())
        };
        assert_eq!(show(0, 0), Err(Code::NotFound));
        let mut store = open();
        for number in 1..=25 {
            assert_eq!(store.add(DiagnosticRun::default()).compared_with, number - 1);
        }
        assert!(store.list().iter().map(|run| run.number).eq((6..=25).rev()));
        for (numbers, expected) in
            [((0, 0), (25, 24)), ((25, 9), (25, 9)), ((25, 0), (25, 24)), ((24, 24), (24, 24))]
        {
            let request = v1::ShowDiagnosticsRequest {
                number: numbers.0,
                compare_with: numbers.1,
                ..Default::default()
            };
            let response = store.show(request, "east-1").unwrap();
            assert_eq!((response.run.unwrap().number, response.compared_with), expected);
        }
        fs::write(store.path(25), "damaged").unwrap();
        let added = open().add(DiagnosticRun::default());
        assert_eq!((added.run.unwrap().number, added.compared_with), (26, 24));
        assert_eq!([show(0, 0), show(7, 0), show(9, 20)], [Ok((26, 24)), Ok((7, 0)), Ok((9, 20))]);
        assert_eq!([show(6, 0), show(9, 25)], [Err(Code::NotFound); 2]);
    }

    #[test]
    fn only_paths_from_the_chosen_node_keep_their_passed_steps_with_all_round_trips() {
        let [passed, failed] =
            [DiagnosticResult::Passed, DiagnosticResult::Failed].map(|it| step(it, "s", ""));
        let failing = |from| path(from, 3, "c:1", vec![passed.clone(), failed.clone()]);
        let working =
            DiagnosticPath { result: passed.result, ..path(2, 1, "a:1", vec![passed.clone()]) };
        let home = tempfile::tempdir().unwrap();
        let mut store = DiagnosticRunStore::new(home.path().into());
        store.add(DiagnosticRun {
            paths: vec![failing(1), working, failing(2)],
            ..Default::default()
        });
        let step_counts = [false, true].map(|with_all_round_trips| {
            let request = v1::ShowDiagnosticsRequest {
                passed_only_from: 1,
                with_all_round_trips,
                ..Default::default()
            };
            let paths = store.show(request, "east-1").unwrap().run.unwrap().paths;
            Vec::from_iter(paths.iter().map(|path| path.steps.len()))
        });
        assert_eq!(step_counts, [vec![2, 2], vec![2, 0, 1]]);
    }

    #[test]
    fn a_run_that_cannot_be_written_is_still_returned() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let mut store = DiagnosticRunStore::new(file.path().join("diagnostics"));
        assert_eq!(store.add(DiagnosticRun::default()).run.unwrap().number, 1);
        assert_eq!(store.list(), []);
    }

    #[test]
    fn a_run_of_100_nodes_in_which_every_path_fails_fits_into_a_default_grpc_message() {
        let run = |result| {
            let mut steps = vec![step(DiagnosticResult::Passed, &"s".repeat(40), ""); 6];
            steps.push(step(result, &"s".repeat(100), &"r".repeat(300)));
            let node_pairs = (1..=100).flat_map(|from| (1..=100).map(move |to| (from, to)));
            let path = |(from, to)| path(from, to, "node-100.licenses.example:7402", steps.clone());
            DiagnosticRun { paths: node_pairs.map(path).collect(), ..DiagnosticRun::default() }
        };
        let home = tempfile::tempdir().unwrap();
        let mut store = DiagnosticRunStore::new(home.path().into());
        store.add(run(DiagnosticResult::Passed));
        let response = store.add(run(DiagnosticResult::Failed));
        assert_eq!(response.changes.len(), 10_000);
        assert!(response.encoded_len() < 4 << 20, "{}", response.encoded_len());
        assert!(fs::metadata(store.path(2)).unwrap().len() < 2_500_000);
        assert_eq!(response.run.unwrap().paths[0].steps[6].repair.len(), 300);
    }
}
