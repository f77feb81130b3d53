//! The last runs of a node, in the folder `diagnostics` of its data directory.
//!
//! Each run is a file `<number>.run`: a line that names the format, and then the message
//! `DiagnosticRun`. A node works without these files, so it passes over one that it can't read.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Write as _};
use std::path::PathBuf;

use leasehold_core::id::NodeId;
use leasehold_host::DependencyHealth;
use leasehold_proto::v1::{self, DiagnosticRun, DiagnosticStep};
use prost::Message as _;
use tonic::Status;

use super::changes::{diff_runs, is_problem};
use super::partial_decode::{decode_outline, decode_summary};

/// How many runs are kept: enough to look back over the attempts at one repair.
const MAX_STORED_RUNS: usize = 20;
/// The most text in one run. With it, a run of 100 nodes has about 2 MB, which gRPC clients accept
/// with their default limit.
const MAX_TEXT_BYTES: usize = 1 << 20;
const FILE_HEADER: &[u8] = b"leasehold diagnostics 1\n";

#[derive(Debug)]
pub(crate) struct DiagnosticRunStore {
    node: NodeId,
    directory: PathBuf,
    /// The runs without their paths, by number. `None`: the folder was not read yet.
    summaries: Option<BTreeMap<u64, DiagnosticRun>>,
    /// The highest number that a run has got.
    last_number: u64,
    /// Whether the last run could be written.
    pub(super) health: DependencyHealth,
}

impl DiagnosticRunStore {
    pub(crate) fn new(node: NodeId, directory: PathBuf) -> Self {
        Self {
            node,
            directory,
            summaries: None,
            last_number: 0,
            health: DependencyHealth::default(),
        }
    }

    /// Gives a run its number, keeps it, and compares it with the run before it. The operator gets
    /// the run even if the disk does not take it.
    pub(crate) fn add(&mut self, mut run: DiagnosticRun) -> v1::RunDiagnosticsResponse {
        let before = self.newest_before(u64::MAX, |_| false);
        self.last_number = self.last_number.saturating_add(1);
        run.number = self.last_number;
        truncate_texts(&mut run);
        let written = self.write(&run);
        self.health.record(&written);
        match written {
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
        let (changes, compared_with) = compare(&run, before);
        v1::RunDiagnosticsResponse { run: Some(run), changes, compared_with }
    }

    pub(super) fn list(&mut self) -> Vec<DiagnosticRun> {
        self.summaries().values().rev().cloned().collect()
    }

    pub(crate) fn show(
        &mut self,
        v1::ShowDiagnosticsRequest { number, compare_with, passed_only_from }: v1::ShowDiagnosticsRequest,
    ) -> Result<v1::ShowDiagnosticsResponse, Status> {
        let node = self.node;
        let missing = |number| {
            Status::not_found(match number {
                0 => format!("node {node} has kept no run: start one with `leasehold doctor`"),
                _ => format!(
                    "node {node} has no run {number}: `leasehold doctor --list` shows its runs"
                ),
            })
        };
        let is_shown = |node| [0, node].contains(&passed_only_from);
        let run = match number {
            0 => self.newest_before(u64::MAX, is_shown),
            _ => self.read(number, |bytes| decode_outline(bytes, is_shown)),
        };
        let mut run = run.ok_or_else(|| missing(number))?;
        // Steps that have passed are not compared.
        let other = match compare_with {
            0 => self.newest_before(run.number, |_| false),
            other => Some(
                self.read(other, |it| decode_outline(it, |_| false))
                    .ok_or_else(|| missing(other))?,
            ),
        };
        let (changes, compared_with) = compare(&run, other);
        run.paths.retain(|path| {
            is_shown(path.from_node) || path.result() != v1::DiagnosticResult::Passed
        });
        Ok(v1::ShowDiagnosticsResponse { run: Some(run), changes, compared_with })
    }

    /// The [`decode_outline`] of the newest run with a number below `number`.
    fn newest_before(
        &mut self,
        number: u64,
        has_steps: impl Fn(u64) -> bool,
    ) -> Option<DiagnosticRun> {
        let earlier: Vec<u64> = self.summaries().range(..number).map(|(it, _)| *it).collect();
        earlier
            .into_iter()
            .rev()
            .find_map(|number| self.read(number, |it| decode_outline(it, &has_steps)))
    }

    fn summaries(&mut self) -> &mut BTreeMap<u64, DiagnosticRun> {
        if self.summaries.is_none() {
            let numbers = self.stored_numbers();
            self.last_number = numbers.last().copied().unwrap_or(0);
            let runs =
                numbers.into_iter().filter_map(|it| Some((it, self.read(it, decode_summary)?)));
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

    fn read(
        &self,
        number: u64,
        decode: impl Fn(&[u8]) -> Option<DiagnosticRun>,
    ) -> Option<DiagnosticRun> {
        let bytes = fs::read(self.path(number)).ok()?;
        decode(bytes.strip_prefix(FILE_HEADER)?).filter(|run| run.number == number)
    }

    /// The file gets its name only when it is whole, because a part of a run could be read, too.
    fn write(&self, run: &DiagnosticRun) -> io::Result<()> {
        fs::create_dir_all(&self.directory)?;
        let unfinished = self.directory.join("unfinished");
        let mut file = File::create(&unfinished)?;
        file.write_all(&[FILE_HEADER, &run.encode_to_vec()].concat())?;
        file.sync_data()?;
        fs::rename(unfinished, self.path(run.number))
    }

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

/// Returns what has changed since the other run, and its number. 0: there is none.
fn compare(run: &DiagnosticRun, other: Option<DiagnosticRun>) -> (Vec<v1::DiagnosticChange>, u64) {
    other.map(|other| (diff_runs(&other, run), other.number)).unwrap_or_default()
}

/// Removes the texts beyond [`MAX_TEXT_BYTES`]. Those about failures and warnings are kept first.
fn truncate_texts(run: &mut DiagnosticRun) {
    let mut steps: Vec<&mut DiagnosticStep> =
        run.paths.iter_mut().flat_map(|path| &mut path.steps).collect();
    steps.sort_by_key(|step| !is_problem(step));
    let mut bytes = 0;
    for step in steps {
        bytes += step.seen.len() + step.repair.len();
        if bytes > MAX_TEXT_BYTES {
            (step.seen, step.repair) = Default::default();
        }
    }
}

#[cfg(test)]
mod tests {
    use leasehold_proto::v1::{DiagnosticPath, DiagnosticResult};
    use tonic::Code;

    use super::*;

    fn step(result: DiagnosticResult, seen: &str, repair: &str) -> DiagnosticStep {
        let (seen, repair) = (seen.to_owned(), repair.to_owned());
        DiagnosticStep { kind: 2, result: result.into(), took_us: 3_000, seen, repair }
    }

    fn path(
        from_node: u64,
        to_node: u64,
        address: &str,
        steps: Vec<DiagnosticStep>,
    ) -> DiagnosticPath {
        let (address, result) = (address.to_owned(), DiagnosticResult::Failed.into());
        DiagnosticPath { from_node, to_node, address, result, steps, round_trip_us: 200 }
    }

    #[test]
    fn a_run_has_the_bytes_of_format_1() {
        let home = tempfile::tempdir().unwrap();
        let paths = vec![path(1, 2, "b:1", vec![step(DiagnosticResult::Failed, "s", "r")])];
        let (who, silent_nodes, older_nodes) = ("al".to_owned(), vec![2], vec![3]);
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
        DiagnosticRunStore::new(NodeId(1), home.path().into()).add(run);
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
    fn the_last_runs_outlast_a_restart_and_a_damaged_one_is_passed_over() {
        let home = tempfile::tempdir().unwrap();
        let open = || DiagnosticRunStore::new(NodeId(1), home.path().join("diagnostics"));
        let show = |number, compare_with| {
            let shown = open().show(v1::ShowDiagnosticsRequest {
                number,
                compare_with,
                passed_only_from: 0,
            });
            shown.map(|it| (it.run.unwrap().number, it.compared_with)).map_err(|it| it.code())
        };
        assert_eq!(show(0, 0), Err(Code::NotFound));
        let mut kept = open();
        for number in 1..=25 {
            assert_eq!(kept.add(DiagnosticRun::default()).compared_with, number - 1);
        }
        assert!(kept.list().iter().map(|run| run.number).eq((6..=25).rev()));
        for (asked, expected) in
            [((0, 0), (25, 24)), ((25, 9), (25, 9)), ((25, 0), (25, 24)), ((24, 24), (24, 24))]
        {
            let request = v1::ShowDiagnosticsRequest {
                number: asked.0,
                compare_with: asked.1,
                passed_only_from: 0,
            };
            let shown = kept.show(request).unwrap();
            assert_eq!((shown.run.unwrap().number, shown.compared_with), expected);
        }
        fs::write(kept.path(25), "damaged").unwrap();
        let added = open().add(DiagnosticRun::default());
        assert_eq!((added.run.unwrap().number, added.compared_with), (26, 24));
        assert_eq!([show(0, 0), show(7, 0), show(9, 20)], [Ok((26, 24)), Ok((7, 0)), Ok((9, 20))]);
        assert_eq!([show(6, 0), show(9, 25)], [Err(Code::NotFound); 2]);
    }

    #[test]
    fn a_run_that_the_disk_does_not_take_is_still_answered() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let mut kept = DiagnosticRunStore::new(NodeId(1), file.path().join("diagnostics"));
        assert_eq!(kept.add(DiagnosticRun::default()).run.unwrap().number, 1);
        assert_eq!(kept.list(), []);
    }

    #[test]
    fn a_run_of_100_nodes_in_which_every_path_fails_fits_into_a_default_grpc_message() {
        let run = |result| {
            let mut steps = vec![step(DiagnosticResult::Passed, &"s".repeat(40), ""); 6];
            steps.push(step(result, &"s".repeat(100), &"r".repeat(300)));
            let ends = (1..=100).flat_map(|from| (1..=100).map(move |to| (from, to)));
            let path = |(from, to)| path(from, to, "node-100.licenses.example:7402", steps.clone());
            DiagnosticRun { paths: ends.map(path).collect(), ..DiagnosticRun::default() }
        };
        let home = tempfile::tempdir().unwrap();
        let mut kept = DiagnosticRunStore::new(NodeId(1), home.path().into());
        kept.add(run(DiagnosticResult::Passed));
        let answer = kept.add(run(DiagnosticResult::Failed));
        assert_eq!(answer.changes.len(), 10_000);
        assert!(answer.encoded_len() < 4 << 20, "{}", answer.encoded_len());
        assert!(fs::metadata(kept.path(2)).unwrap().len() < 2_500_000);
        assert_eq!(answer.run.unwrap().paths[0].steps[6].repair.len(), 300);
    }
}
