//! The history of use and the audit trail are not in the Raft log, and must outlive every node.

use std::path::Path;
use std::time::{Duration, Instant, SystemTime};

use leasehold_history::archive::HistoryArchive;
use leasehold_history::{MinuteRecord, UsedUnits};
use leasehold_ledger::id::{Incarnation, NodeId};
use leasehold_storage::{DataDirectory, DirectoryOpenOptions};
use leasehold_wire::v1;
use leasehold_wire::v1::audit_client::AuditClient;
use leasehold_wire::v1::history_client::HistoryClient;

use crate::support::*;

const RECORDED_DAYS: u64 = 30;
const RECORDED_UNIT_S: u64 = RECORDED_DAYS * 60;

/// Gives node 1 a history: one unit was in use for one minute on each of the last days.
fn record_past_days(data_dir: &Path) {
    let options = DirectoryOpenOptions {
        node: NodeId(1),
        incarnation: Incarnation([1; 16]),
        was_moved: false,
        was_restored: false,
        is_rehearsal: false,
    };
    let directory = DataDirectory::open(data_dir, options).unwrap();
    let mut archive = HistoryArchive::open(directory.history().open().unwrap()).unwrap();
    let now_s = SystemTime::UNIX_EPOCH.elapsed().unwrap().as_secs();
    for days_ago in (1..=RECORDED_DAYS).rev() {
        let mut minute =
            MinuteRecord { number: now_s / 60 - days_ago * 1_440, ..Default::default() };
        minute.record.coverage_s.insert(None, 60);
        let used = UsedUnits { unit_s: 60, peak: 1, ..Default::default() };
        minute.record.used.insert("asr.tier1".parse().unwrap(), [(None, used)].into());
        archive.store_minute(&minute).unwrap();
    }
}

async fn recorded_unit_s(node: &WholeTestNode) -> u64 {
    let mut history = HistoryClient::connect(format!("http://{}", node.admin)).await.unwrap();
    let request =
        v1::ShowHistoryRequest { last_s: 2 * RECORDED_DAYS * 86_400, ..Default::default() };
    let rows = history.show_history(request).await.unwrap().into_inner().rows;
    rows.iter().filter_map(|row| Some(row.used.as_ref()?.unit_s)).sum()
}

/// The changes that were done, each as its node and its action.
async fn audit_trail(node: &WholeTestNode) -> Vec<String> {
    let mut audit = AuditClient::connect(format!("http://{}", node.admin)).await.unwrap();
    let entries =
        audit.list_audit(v1::ListAuditRequest::default()).await.unwrap().into_inner().entries;
    let done = entries.iter().filter(|entry| entry.result() == v1::AuditResult::Done);
    done.map(|entry| format!("{} {}", entry.node_id, entry.action)).collect()
}

async fn join(id: u64, data_dir: &Path, via: &WholeTestNode) -> WholeTestNode {
    let node = start(id, data_dir).await;
    node.admin().await.join_cluster(join_request(via.peers.to_string())).await.unwrap();
    node
}

/// Returns the warnings.
async fn remove(id: u64, at: &WholeTestNode) -> Vec<String> {
    at.admin().await.remove_node(remove_request(id)).await.unwrap().into_inner().warnings
}

#[tokio::test(flavor = "multi_thread")]
async fn history_and_audit_trail_survive_the_replacement_of_every_node_within_seconds() {
    let data_dirs = [(); 4].map(|()| tempfile::tempdir().unwrap());
    record_past_days(&data_dirs[0].path().join("data"));
    let first = start(1, data_dirs[0].path()).await;
    bootstrap(&first).await;

    // The first node removes itself.
    let second = join(2, data_dirs[1].path(), &first).await;
    wait_for_voters(&first, 2).await;
    assert_eq!(remove(1, &first).await, [""; 0]);
    first.wait_for_exit().await.unwrap_err();
    assert_eq!(recorded_unit_s(&second).await, RECORDED_UNIT_S);

    // The second node goes away without a removal, so only copies that were made unasked remain.
    let third = join(3, data_dirs[2].path(), &second).await;
    let fourth = join(4, data_dirs[3].path(), &second).await;
    wait_for_voters(&second, 3).await;
    let began = Instant::now();
    while recorded_unit_s(&third).await < RECORDED_UNIT_S {
        assert!(began.elapsed() < Duration::from_secs(10), "a new node starts no backfill");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    let unfence = v1::UnfenceNodeRequest { node_id: 3, reason: String::new() };
    second.admin().await.unfence_node(unfence).await.unwrap();
    second.stop().await;
    assert_eq!(remove(2, &third).await, [""; 0]);
    assert_eq!(remove(3, &fourth).await, [""; 0]);
    third.wait_for_exit().await.unwrap_err();

    fourth.stop().await;
    let fourth = start(4, data_dirs[3].path()).await;
    assert_eq!(recorded_unit_s(&fourth).await, RECORDED_UNIT_S);
    let expected = [
        "1 InitCluster",
        "1 InstallEntitlement",
        "2 JoinCluster",
        "1 RemoveNode",
        "3 JoinCluster",
        "4 JoinCluster",
        "2 UnfenceNode",
        "3 RemoveNode",
        "4 RemoveNode",
    ];
    assert_eq!(audit_trail(&fourth).await, expected);
    fourth.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_removal_warns_if_no_remaining_node_can_store_the_history() {
    let (data_dirs, [first]) = start_cluster().await;
    let broken = tempfile::tempdir().unwrap();
    start(2, broken.path()).await.stop().await;
    let history = broken.path().join("data/history");
    let _ = std::fs::remove_dir_all(&history);
    std::os::unix::fs::symlink(data_dirs[0].path().join("not/mounted"), history).unwrap();
    let second = join(2, broken.path(), &first).await;
    wait_for_voters(&first, 2).await;
    let warnings = remove(1, &second).await.concat();
    assert!(warnings.starts_with("the history of use may be lost with node 1"), "{warnings}");
    first.wait_for_exit().await.unwrap_err();
    second.stop().await;
}
