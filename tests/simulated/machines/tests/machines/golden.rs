//! Golden tests for the stored formats: the commands of the Raft log, the ledger, and the views of
//! it that nodes get. Nodes of two versions read each other's data, and a node reads what it wrote
//! before an upgrade. So within one *format level* (the version of these formats), the bytes never
//! change, and each release computes the same ledger from the same log.
//!
//! `golden/level-N.txt` has a row for each command of one history, in order, and rows for the
//! resulting ledger. Each format level has a file and a history of its own, with the commands that
//! this level adds. Until the newest level is part of a release, you may write its file again:
//!
//! ```sh
//! LEASEHOLD_WRITE_GOLDEN=1 cargo test -p leasehold-machines --test machines golden
//! ```
//!
//! After the release, the file must not change.

use std::fmt::Write;
use std::path::Path;

use leasehold_ledger::cloud::ContactCount;
use leasehold_ledger::cloud::command::{CloudCommand, ExchangeStep, FailedAttempt};
use leasehold_ledger::command::{
    AllocationAction, AllocationLine, Announcement, BootstrapConfig, Command, Heartbeat,
    ListedLine, MemberChange, MemberConfiguration, OperatorOrder, Provenance,
};
use leasehold_ledger::id::{
    AllocationId, CheckoutId, ClientId, ClusterId, EngineId, Epoch, NodeId, PoolId, ProcessId,
    Secret, SetName, ShortText, SiteName, TenantId, Url,
};
use leasehold_ledger::policy::{CallTag, EvictionFilter};
use leasehold_ledger::sign_ins::{Inviter, SignInCommand, SignInLink, SignInRole};
use leasehold_ledger::testing::fixture::recover_to_level_3;
use leasehold_ledger::time::Timings;
use leasehold_ledger::units::Units;
use leasehold_ledger::usage::journal::DroppedSegments;
use leasehold_ledger::usage::{
    BurstSecond, CounterValues, EngineReport, Segment, Series, TenantUsage, UsageCounter,
    UsageCounts,
};
use leasehold_ledger::{
    AutonomyReport, AwayPolicy, Catalog, EpisodeAge, FailoverMode, HolderStep, HomeSetting, Ledger,
    Level, LocalActivation, NodeView, Placement, RecoveryEdit, RecoveryMode, ServiceOutage,
    SupportedLevels, TenantCommand, TwoSites, UNLIMITED_AUTONOMY_MS,
};
use leasehold_types::client_certificate::CertificateId;
use leasehold_types::entitlement::{
    Date, Entitlement, FORMAT, FeatureLine, LicenseSet, SetKind, SigningKey,
};
use leasehold_types::exchange::{ActivationCode, NamedPool, PublicKey};
use leasehold_types::proof::{ClusterCertificate, ProofKey};
use serde::Serialize;
use serde::de::DeserializeOwned;

const CLUSTER: ClusterId = ClusterId([0x11; 16]);
/// A node that holds units at the end of the history. The file has this node's whole view, and the
/// changes since `EARLIER_VERSION` of the ledger.
const HOLDER: NodeId = NodeId(1);
const EARLIER_VERSION: u64 = 20;

#[test]
fn each_format_level_keeps_its_bytes_and_the_result_of_its_log() {
    assert_matches_golden(1, &history_of_level_1());
    assert_matches_golden(2, &history_of_level_2());
    assert_matches_golden(3, &history_of_level_3());
    assert_matches_golden(4, &history_of_level_4());
    assert_matches_golden(5, &history_of_level_5());
    assert_matches_golden(6, &history_of_level_6());
    assert_matches_golden(7, &history_of_level_7());
}

fn assert_matches_golden(level: u32, commands: &[Command]) {
    let file = format!("tests/golden/level-{level}.txt");
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join(file);
    let ledger = replay(commands);
    let is_newest = Level(level) == SupportedLevels::THIS_BUILD.highest;
    if is_newest && std::env::var_os("LEASEHOLD_WRITE_GOLDEN").is_some() {
        std::fs::write(&path, golden_text(commands, &ledger)).unwrap();
    }
    let golden = std::fs::read_to_string(&path).unwrap();
    let rows = golden.lines().map(split_row);
    // This build must write the golden bytes.
    for ((name, actual), (_, expected)) in
        golden_text(commands, &ledger).lines().map(split_row).zip(rows.clone())
    {
        // Views are never stored, so they may lose a field that the last release doesn't read.
        let expected = match name {
            "view" => &encode_hex(&decode_hex::<NodeView>(expected)),
            _ => expected,
        };
        assert_eq!(actual, expected, "the bytes of {name} have changed");
    }
    // It must also read them, and get the same commands and the same ledger.
    let mut decoded_commands = Vec::new();
    for (name, hex) in rows {
        match name {
            "digest" => {
                let ledger = replay(&decoded_commands);
                assert_eq!(ledger.checkpoint().digest.to_string(), hex, "`apply` has changed");
            }
            "ledger" => assert_eq!(decode_hex::<Ledger>(hex).checkpoint(), ledger.checkpoint()),
            "view" => {}
            "catalog" => assert_eq!(decode_hex::<Catalog>(hex), ledger.catalog()),
            _ => decoded_commands.push(decode_hex::<Command>(hex)),
        }
    }
    assert_eq!(decoded_commands, commands);
}

fn replay(commands: &[Command]) -> Ledger {
    let mut ledger = Ledger::default();
    for command in commands {
        // A recovery is no command, so it happens here. The ledger's row pins what it stores.
        if matches!(command, Command::Reopen { .. }) {
            recover(&mut ledger);
        }
        let outcome = ledger.apply(command);
        let outcome = format!("{outcome:?}");
        assert!(!outcome.contains("Refused"), "{command:?}: {outcome}");
    }
    ledger
}

/// The text of the golden file: a row for each command, and rows for the resulting ledger.
fn golden_text(commands: &[Command], ledger: &Ledger) -> String {
    let mut text = String::new();
    let mut row = |name: &str, hex: &str| writeln!(text, "{name} {hex}").unwrap();
    for command in commands {
        row(&variant_name(command), &encode_hex(command));
    }
    row("digest", &ledger.checkpoint().digest.to_string());
    row("ledger", &encode_hex(ledger));
    row("view", &encode_hex(&ledger.view(HOLDER)));
    row("view", &encode_hex(&ledger.view_since(HOLDER, EARLIER_VERSION)));
    row("catalog", &encode_hex(&ledger.catalog()));
    text
}

fn split_row(row: &str) -> (&str, &str) {
    row.split_once(' ').unwrap()
}

/// The name under which a command is stored: the first string of its JSON.
fn variant_name(command: &Command) -> String {
    serde_json::to_string(command).unwrap().split('"').nth(1).unwrap().to_owned()
}

/// The encoding of the log, of snapshots and of messages between nodes, as hex digits.
pub(crate) fn encode_hex(value: &impl Serialize) -> String {
    let bytes = rmp_serde::to_vec_named(value).unwrap();
    hex::encode(bytes)
}

pub(crate) fn decode_hex<T: DeserializeOwned>(hex: &str) -> T {
    let bytes = hex::decode(hex).unwrap();
    leasehold_codec::decode(&bytes).unwrap()
}

/// A history with everything that level 2 has added.
pub(crate) fn history_of_level_2() -> Vec<Command> {
    let [east, west, third] = [NodeId(1), NodeId(2), NodeId(3)];
    let mut commands = bootstrap_commands([(east, "east"), (west, "west"), (third, "west")]);
    let clock_wrong = MemberChange::ClockWrong { ahead_s: -31_536_000 };
    commands.extend([
        Command::RaiseLevel { from: Level(1), to: Level(2) },
        open(east, 1, 0, None),
        heartbeat(east, 1, 1),
        Command::RecordMemberChange { node: west, change: clock_wrong },
        Command::RecordMemberChange { node: west, change: MemberChange::ClockRight },
    ]);
    // A contract ends soon, and an operator's override stays in force. Then there is no leader for
    // ten minutes.
    let floating = Placement { home: Some(HomeSetting::Floating), ..Placement::default() };
    let later = 1_795_608_000_000 + 2 * 86_400_000;
    let heartbeats =
        |seq| vec![Heartbeat { node: east, epoch: Epoch(1), seq, view_version: 0, applied: None }];
    commands.extend([
        by_operator(Command::Place { set: "all".parse().unwrap(), after: 0, placement: floating }),
        Command::Heartbeat { heartbeats: heartbeats(2), wall_ms: later, elapsed_ms: 1_000 },
        Command::SetDay { day: "2027-12-10".parse().unwrap() },
        Command::Heartbeat {
            heartbeats: heartbeats(600),
            wall_ms: later + 600_000,
            elapsed_ms: 60_000,
        },
    ]);
    commands.extend(restores_with_usage(east));
    commands.extend(duplicate_engine_reports([east, west]));
    // The only node of site east restarts. So the ledger stores how long the site was down.
    commands.extend([
        Command::CloseLease { node: east, epoch: Epoch(1), used: vec![] },
        Command::Heartbeat { heartbeats: vec![], wall_ms: later + 601_000, elapsed_ms: 1_000 },
        open(east, 2, 1, None),
    ]);
    // A node can't reach the vendor.
    let [enroll, _, fail, ..] = vendor_commands();
    commands.extend([enroll, fail].map(Command::Cloud));
    commands
}

/// The node is restored 18 times, and each restore starts a new series of usage totals. That is
/// more than fit into one report to the vendor.
fn restores_with_usage(node: NodeId) -> Vec<Command> {
    let today: Date = "2027-12-10".parse().unwrap();
    let mut commands = Vec::new();
    for start in 0..18 {
        let announcement = Announcement {
            process: process(100 + start),
            provenance: Provenance::Restored,
            has_stale_start_flag: true,
            ..announcement()
        };
        commands.push(Command::Announce { node, announcement });
        let mut counted = UsageCounts::default();
        let counts = CounterValues::single(UsageCounter::Recognitions, 1);
        counted.add(&"cpa".parse().unwrap(), SetKind::Production, &counts);
        let series = Series::from_random_bytes(process(100 + start).0);
        let segment = Segment {
            series,
            number: u64::from(start) + 1,
            counted,
            day: Some(today),
            ..Segment::default()
        };
        commands.push(Command::AggregateUsage { node, segment });
    }
    commands
}

/// Two nodes submit the same usage report of an engine.
fn duplicate_engine_reports(nodes: [NodeId; 2]) -> [Command; 2] {
    let mut counted = UsageCounts::default();
    counted.add(
        &"cpa".parse().unwrap(),
        SetKind::Backup,
        &CounterValues::single(UsageCounter::CpaResults, 3),
    );
    let report = EngineReport {
        engine: EngineId([5; 16]),
        number: 7,
        received_ms: 0,
        series: Series::from_random_bytes(process(117).0),
        counted,
        by_tenant: Default::default(),
        by_set: Default::default(),
        day: None,
    };
    nodes.map(|node| Command::CountReports { node, reports: vec![report.clone()] })
}

/// A history with every command and every action of level 1. The ledger refuses none of them.
pub(crate) fn history_of_level_1() -> Vec<Command> {
    let [east, west, third] = [NodeId(1), NodeId(2), NodeId(3)];
    let first_pool = PoolId(0);
    let second_pool = PoolId(1);
    let mut commands = bootstrap_commands([(east, "east"), (west, "west"), (third, "west")]);
    commands.extend([
        open(east, 1, 0, None),
        open(west, 2, 0, None),
        heartbeat(east, 1, 1),
        operate(east, 1, 1, vec![draw(first_pool, 10), draw(second_pool, 3)]),
        operate(west, 2, 1, vec![draw(first_pool, 5)]),
        operate(east, 1, 2, vec![return_units(3, 1), hand_over(1, west, 3)]),
        operate(east, 1, 3, vec![AllocationAction::Forget { checkouts: vec![checkout(1)] }]),
        operate(west, 2, 2, vec![merge(1, 6)]),
        open(west, 3, 2, Some(0)),
        Command::ConfirmLeaseEnd { allocations: vec![AllocationId(5)] },
        operate(east, 1, 4, vec![reclaim(7, 5)]),
        Command::Unfreeze { allocations: vec![AllocationId(5)] },
        Command::Fence { node: west, epoch: Epoch(7), powered_off: true },
        Command::Unfence { node: west },
        open(west, 3, 7, None),
        operate(west, 9, 1, vec![draw(first_pool, 4)]),
        Command::CloseLease { node: west, epoch: Epoch(9), used: vec![line(10, 2)] },
        by_operator(Command::Remove { node: third }),
        Command::RotateReceiptKey { secret: [4; 32] },
        Command::RetireKeys { before: 1 },
        set_checkout_ttl(0, 40_000),
        Command::FinishTimingsChange { change: 11 },
        set_checkout_ttl(11, 30_000),
        Command::RaiseLevel { from: Level(1), to: Level(2) },
    ]);
    commands.extend(failover_commands(west));
    commands.extend(vendor_commands().map(Command::Cloud));
    commands
}

/// The commands about the vendor, without those that contain a document signed by the vendor.
fn vendor_commands() -> [CloudCommand; 6] {
    let urls: Vec<Url> = vec!["https://licenses.example".parse().unwrap()];
    let [one, two, three] = [1, 2, 3].map(|byte| Secret([byte; 32]));
    let code = ActivationCode::from_random_bytes([1; 15]);
    let identity = PublicKey(SigningKey::from_bytes(&one.0).verifying_key().to_bytes());
    let body = format!(
        r#"{{"format":1,"cluster":"{CLUSTER}","series":"{}","seq":1,"reply_key":"{two}","identity":"{identity}",
        "serial":1,"keys":0,"reads":{{"entitlement":1,"keys":1}},"from":null,"to":"2026-11-25","nodes":[],
        "usage":[],"backup":[],"code":"{code}"}}"#,
        Series::from_random_bytes(CLUSTER.0),
        two = "02".repeat(32),
    );
    let message = ShortText::from_text_lossy("refused");
    let failure = FailedAttempt {
        node: NodeId(1),
        url: urls[0].clone(),
        step: ExchangeStep::Connect,
        message,
    };
    [
        CloudCommand::Enroll { urls, code, identity: one },
        CloudCommand::PrepareReport { seq: 1, body: body.into_bytes(), reply_seed: two },
        CloudCommand::RecordFailures { failures: vec![failure] },
        CloudCommand::Rekey { identity: three },
        CloudCommand::RequestExchange,
        CloudCommand::SetUrls { urls: Vec::new() },
    ]
}

/// Operators' orders for sets and sites, and commands that let time pass and record usage.
fn failover_commands(west: NodeId) -> [Command; 11] {
    let [all, spare]: [SetName; 2] = ["all", "spare"].map(|set| set.parse().unwrap());
    let site: SiteName = "east".parse().unwrap();
    let at_home = Placement {
        home: Some(HomeSetting::At(site.clone())),
        away: Some(AwayPolicy::Idle),
        keep: Some(4),
        ..Placement::default()
    };
    let manual = Placement {
        covers: Some(vec![site.clone()]),
        activation: Some(FailoverMode::Manual),
        deactivation: Some(FailoverMode::Auto),
        activate_after_ms: Some(60_000),
        ..Placement::default()
    };
    [
        Command::Place { set: all, after: 0, placement: at_home },
        by_operator(Command::Activate {
            set: spare.clone(),
            for_ms: Some(600_000),
            is_drill: false,
        }),
        open(west, 4, 9, None),
        operate(west, 13, 1, vec![draw(PoolId(2), 2)]),
        Command::StandDown { set: spare.clone() },
        by_operator(Command::DrainSite { site: site.clone(), for_ms: Some(5_000) }),
        Command::ResumeSite { site, drain: 40 },
        Command::Place { set: spare, after: 0, placement: manual },
        Command::Heartbeat {
            heartbeats: Vec::new(),
            wall_ms: 1_795_608_060_000,
            elapsed_ms: 60_000,
        },
        aggregate_usage(),
        Command::RecordMemberChange {
            node: NodeId(2),
            change: MemberChange::UsageDropped(DroppedSegments { first: 3, last: 4 }),
        },
    ]
}

fn aggregate_usage() -> Command {
    let mut counted = UsageCounts::default();
    for kind in [SetKind::Production, SetKind::Backup] {
        counted.add(
            &"cpa".parse().unwrap(),
            kind,
            &CounterValues::single(UsageCounter::Recognitions, 70_000),
        );
    }
    let segment = Segment {
        series: Series::from_random_bytes(CLUSTER.0),
        number: 1,
        counted,
        ..Segment::default()
    };
    Command::AggregateUsage { node: NodeId(2), segment }
}

fn set_checkout_ttl(after: u64, checkout_ttl_ms: u64) -> Command {
    by_operator(Command::SetTimings {
        after,
        timings: Timings { checkout_ttl_ms, ..Timings::default() },
    })
}

/// The commands from the bootstrap up to the first lease.
fn bootstrap_commands(nodes: [(NodeId, &str); 3]) -> Vec<Command> {
    let key = SigningKey::from_bytes(&[7; 32]);
    let config = BootstrapConfig {
        cluster: CLUSTER,
        timings: Timings::default(),
        receipt_key: [3; 32],
        trusted_keys: vec![key.verifying_key().to_bytes()],
        level: Level(1),
        contact_day_ms: leasehold_ledger::cloud::DAY_MS,
    };
    let mut commands = vec![by_operator(Command::Bootstrap(config))];
    for (node, site) in nodes {
        commands.push(Command::Admit { node, site: site.parse().unwrap(), name: node.into() });
        commands.push(Command::Announce { node, announcement: announcement() });
    }
    let change = MemberChange::AddressChanged { at: "east-1.example:7402".parse().unwrap() };
    commands.extend([
        Command::RecordMemberChange { node: NodeId(1), change },
        Command::install_entitlement(entitlement().sign(&key)),
        Command::SetDay { day: "2026-11-25".parse().unwrap() },
    ]);
    commands
}

/// A placed set is renewed. Its next term gets the placement, and the holder's view names its process.
fn history_of_level_5() -> Vec<Command> {
    let mut commands =
        bootstrap_commands([(HOLDER, "east"), (NodeId(2), "west"), (NodeId(3), "west")]);
    for node in [1, 2, 3].map(NodeId) {
        let announcement = Announcement { level: Level(5), process: process(8), ..announcement() };
        commands.push(Command::Announce { node, announcement });
    }
    let raise = |from| Command::RaiseLevel { from: Level(from), to: Level(from + 1) };
    commands.extend([1, 2, 3, 4].map(raise));
    let placement = Placement {
        home: Some(HomeSetting::At("east".parse().unwrap())),
        autonomy_ms: Some(UNLIMITED_AUTONOMY_MS),
        ..Placement::default()
    };
    let mut renewal = Entitlement { serial: 2, ..entitlement() };
    renewal.sets.push(LicenseSet {
        name: "all-2028-01-01".parse().unwrap(),
        starts: "2028-01-01".parse().unwrap(),
        contract_end: "2028-12-31".parse().unwrap(),
        ..renewal.sets[0].clone()
    });
    commands.extend([
        by_operator(Command::Place { set: "all".parse().unwrap(), after: 0, placement }),
        open(HOLDER, 8, 0, None),
        Command::install_entitlement(renewal.sign(&SigningKey::from_bytes(&[7; 32]))),
    ]);
    commands
}

/// A policy confines a client to its tenants, a silent member is suspected, and two sites fail over.
fn history_of_level_6() -> Vec<Command> {
    let mut commands = history_of_level_5();
    for node in [1, 2, 3].map(NodeId) {
        let announcement = Announcement { level: Level(6), process: process(8), ..announcement() };
        commands.push(Command::Announce { node, announcement });
    }
    let rules = serde_json::json!({"clients": ["ivr"]});
    let tenants =
        serde_json::json!({"a": rules, "b": rules, "default": {"shared_clients": "Denied"}});
    let policy = serde_json::from_value(serde_json::json!({"tenants": tenants})).unwrap();
    commands.extend([
        Command::RaiseLevel { from: Level(5), to: Level(6) },
        by_operator(Command::Tenants(TenantCommand::SetPolicy { after: 0, policy })),
        open(NodeId(2), 8, 0, None),
    ]);
    let epoch = replay(&commands).view(NodeId(2)).newest_epoch;
    let [production, standby] = ["east", "west"].map(|site| site.parse().unwrap());
    commands.extend([
        Command::Suspect { node: NodeId(2), epoch, seq: 0 },
        Command::CountActivation { set: "spare".parse().unwrap() },
        Command::Freeze { node: NodeId(2), epoch, seq: 0, silent_ms: u64::MAX },
        Command::Heartbeat { heartbeats: vec![], wall_ms: 1_795_608_000_000, elapsed_ms: 1_000 },
        by_operator(Command::SetTwoSites(TwoSites::Declined)),
        by_operator(Command::SetTwoSites(TwoSites::FailOver { production, standby })),
        Command::SetMorning { day: "2029-01-01".parse().unwrap() },
    ]);
    commands
}

/// A set without a home gets an autonomy, and the node that holds its units becomes a witness.
fn history_of_level_7() -> Vec<Command> {
    let mut commands =
        bootstrap_commands([(HOLDER, "east"), (NodeId(2), "west"), (NodeId(3), "west")]);
    let announce = |node, grants_licenses| {
        let announcement = Announcement { level: Level(7), grants_licenses, ..announcement() };
        Command::Announce { node, announcement }
    };
    let placement = Placement { autonomy_ms: Some(900_000), ..Placement::default() };
    commands.extend([1, 2, 3].map(|node| announce(NodeId(node), true)));
    commands.extend([
        Command::RaiseLevel { from: Level(1), to: Level(7) },
        by_operator(Command::Place { set: "all".parse().unwrap(), after: 0, placement }),
        open(HOLDER, 8, 0, None),
    ]);
    let Epoch(epoch) = replay(&commands).view(HOLDER).newest_epoch;
    commands.extend([operate(HOLDER, epoch, 1, vec![draw(PoolId(1), 5)]), announce(HOLDER, false)]);
    commands
}

/// The first `Reopen` ends the wait after a rebuild. The second is late, and ends nothing.
fn history_of_level_3() -> Vec<Command> {
    let mut commands = history_of_level_2();
    let closure = commands.len() as u64 + 2;
    commands.extend([Command::Reopen { closure }, Command::Reopen { closure }]);
    for from_s in [1_795_608_000, 1_795_609_000] {
        commands.push(Command::RecordOutage(ServiceOutage { from_s, until_s: from_s + 62 }));
    }
    commands.push(Command::AcknowledgeOutages { up_to: 1 });
    let versions = ["14.1.100".to_owned().into()].into();
    commands.push(Command::Cloud(CloudCommand::RecordEngineVersions { versions }));
    let proof_key = ProofKey::derive(&[3; 32]).public();
    let issued =
        ClusterCertificate::issue(CLUSTER, proof_key, &SigningKey::from_bytes(&[7; 32]), None);
    let certificate = issued.to_text().into();
    commands.push(Command::Cloud(CloudCommand::InstallCertificate { certificate }));
    commands.extend(sign_in_commands().map(Command::SignIn));
    add_tenant_commands(&mut commands);
    commands
}

/// Leaves a call with each kind of claim, and two whose units were freed.
fn history_of_level_4() -> Vec<Command> {
    let mut commands = history_of_level_3();
    let ledger = replay(&commands);
    let epoch = ledger.view(HOLDER).newest_epoch;
    let announcement = Announcement { level: Level(4), process: process(8), ..announcement() };
    commands.push(Command::Announce { node: HOLDER, announcement });
    commands.push(Command::RaiseLevel { from: Level(3), to: Level(4) });
    commands.push(operate(HOLDER, epoch.0, 2, vec![draw(PoolId(0), 6)]));
    let own = replay(&commands).view(HOLDER).allocations.last().unwrap().allocation.0;
    let listed =
        [11, 12, 13].map(|call| ListedLine { checkout: checkout(call), line: line(own, 1) });
    commands.extend([
        operate(HOLDER, epoch.0, 3, vec![hand_over(10, HOLDER, own)]),
        Command::CloseLease { node: HOLDER, epoch, used: vec![line(own, 4)] },
        Command::ListCalls { node: HOLDER, epoch, lines: listed.into() },
        open(HOLDER, 8, epoch.0, None),
    ]);
    let epoch = replay(&commands).view(HOLDER).newest_epoch;
    let reclaim_one = |call| AllocationAction::Reclaim {
        checkout: checkout(call),
        lines: vec![line(own, 1)],
        tag: CallTag::default(),
    };
    let actions = vec![
        reclaim_one(11),
        AllocationAction::Release { allocation: AllocationId(epoch.0 + 1) },
        AllocationAction::EndCall {
            checkout: checkout(12),
            lines: vec![line(own, 1)],
            tenant: TenantId::NONE,
        },
        reclaim_one(14),
    ];
    commands.push(operate(HOLDER, epoch.0, 1, actions));
    commands.extend(member_records(epoch));
    add_holder_commands(&mut commands, epoch);
    let holder = "alice (admin)".parse().unwrap();
    commands.push(by_operator(Command::RevokeCertificate { id: CertificateId(7), holder }));
    commands
}

/// Inherits and surrenders unlimited units. Leaves new ones, and an adopted activation.
fn add_holder_commands(commands: &mut Vec<Command>, epoch: Epoch) {
    let ledger = replay(commands);
    let home = ledger.site_of(HOLDER).cloned().map(HomeSetting::At);
    let mut report = AutonomyReport { is_waiting: true, ..AutonomyReport::default() };
    for (set, _) in ledger.sets().iter() {
        let placement = Placement {
            home: home.clone(),
            autonomy_ms: Some(UNLIMITED_AUTONOMY_MS),
            ..Placement::default()
        };
        commands.push(Command::Place {
            set: set.clone(),
            after: ledger.placement_number(set),
            placement,
        });
        let peaks = ledger.pools().keys().map(|pool| (*pool, 1)).collect();
        let continues = Some(EpisodeAge { number: 1, active_ms: 2 });
        report
            .activations
            .insert(set.clone(), LocalActivation { active_ms: 604_800_000, peaks, continues });
    }
    let contact = replay(commands).view(HOLDER).autonomy.unwrap().contact;
    report.contact = Some(ContactCount { age_ms: contact.age_ms + 5, ..contact });
    let step = |step| Command::Holder { node: HOLDER, step };
    commands.extend([
        step(HolderStep::Report { epoch, seq: 0, report }),
        step(HolderStep::AnnounceStop { epoch }),
        open(HOLDER, 8, epoch.0, None),
    ]);
    let epoch = replay(commands).view(HOLDER).newest_epoch;
    commands.extend([
        step(HolderStep::Surrender { epoch, used: Vec::new() }),
        open(HOLDER, 8, epoch.0, None),
    ]);
    let epoch = replay(commands).view(HOLDER).newest_epoch;
    let removed = ledger.nodes().find(|(_, record)| record.removed).unwrap().0;
    commands.extend([
        operate(HOLDER, epoch.0, 1, vec![draw(PoolId(0), 1)]),
        Command::Holder { node: removed, step: HolderStep::DeclareGone },
    ]);
    assert!(replay(commands).holds_unlimited(HOLDER));
    add_burst_commands(commands);
}

/// Leaves a burst set with a limit, its use, and work by set.
fn add_burst_commands(commands: &mut Vec<Command>) {
    let ledger = replay(commands);
    let mut next = ledger.installed_entitlement().unwrap().entitlement.clone();
    let burst = LicenseSet {
        name: "extra".parse().unwrap(),
        kind: SetKind::Burst,
        ..entitlement().sets.remove(0)
    };
    next.serial += 1;
    next.sets.push(burst.clone());
    let placement = Placement { limit: Some(5), ..Placement::default() };
    commands.extend([
        Command::InstallEntitlement {
            envelope: next.sign(&SigningKey::from_bytes(&[7; 32])),
            parser: 4,
        },
        Command::Place { set: burst.name.clone(), after: 0, placement },
    ]);
    let pool = *replay(commands).pools().keys().next_back().unwrap();
    let mut segment = Segment {
        series: ledger.usage().totals.series,
        number: ledger.usage().last_segment_number(HOLDER) + 1,
        ..Segment::default()
    };
    let named = NamedPool { set: burst.name, kind: burst.kind, feature: "cpa".parse().unwrap() };
    segment.by_set.add_work(named, &CounterValues::single(UsageCounter::CpaResults, 7));
    let seconds = vec![(burst.starts, BurstSecond { unix_s: 1, units: vec![(pool, 3)] })];
    commands.extend([
        Command::AggregateUsage { node: HOLDER, segment },
        Command::CountBurstUse { seconds },
    ]);
    assert_eq!(replay(commands).burst_days().len(), 1);
}

fn member_records(epoch: Epoch) -> [Command; 4] {
    let configuration = MemberConfiguration {
        name: "renamed".parse().unwrap(),
        site: "north".parse().unwrap(),
        peer_address: "renamed.example:7402".parse().ok(),
    };
    let change = MemberChange::MetOtherGeneration { other: NodeId(77) };
    [
        Command::RecordConfiguration { node: HOLDER, configuration },
        Command::RecordMemberChange { node: HOLDER, change },
        Command::ConfirmStopped { node: HOLDER, epoch },
        Command::RecordBackup,
    ]
}

/// Leaves a policy, a removed tenant, an eviction, and a moved call with permits and reserved units.
fn add_tenant_commands(commands: &mut Vec<Command>) {
    let ledger = replay(commands);
    let feature = ledger.pools()[&PoolId(0)].spec.feature.as_str();
    let rules = serde_json::json!({
        "clients": ["ivr"], "default_for": ["acme-ivr"], "features": ["*"], "cap": {"*": 5},
        "reserve": {feature: 3}, "reserve_site": "east", "max_duration_s": 14_400,
    });
    commands.push(Command::Reopen { closure: ledger.version() + 2 });
    for (after, name) in [(0, "former"), (1, "acme")] {
        let policy = serde_json::from_value(serde_json::json!({"tenants": {name: rules}})).unwrap();
        commands.push(by_operator(Command::Tenants(TenantCommand::SetPolicy { after, policy })));
    }
    commands.push(open(HOLDER, 7, ledger.view(HOLDER).newest_epoch.0, None));
    let ledger = replay(commands);
    let epoch = ledger.view(HOLDER).newest_epoch;
    let (&pool, cap) = ledger.policy().caps().first_key_value().unwrap();
    let (&part, _) = ledger.reserved_parts().first_key_value().unwrap();
    let tag = CallTag { tenant: cap.tenant, started_s: 1, is_undeclared: false };
    let lines = vec![line(epoch.0 + 1, 2)];
    let actions = vec![
        draw(part, 2),
        AllocationAction::Overdraw { pool, units: to_units(6) },
        AllocationAction::HandOver { checkout: checkout(9), to: HOLDER, lines, tag },
    ];
    commands.push(operate(HOLDER, epoch.0, 1, actions));
    let filter = EvictionFilter {
        engine: Default::default(),
        client: Some(ClientId::from_name("ivr")),
        tenant: Some(cap.tenant),
        features: "tts.*".parse().ok(),
        started_by_s: 1,
    };
    let steps = [
        TenantCommand::ConfirmPolicy { epoch, revision: 2, view_version: 1 },
        TenantCommand::RecordBorrowed { node: HOLDER, epoch, parts: vec![(part, Units::ONE)] },
        TenantCommand::Evict { filter, calls: ShortText::from_text_lossy("of ivr") },
    ];
    commands.extend(steps.map(Command::Tenants));
    let mut by_tenant = TenantUsage::default();
    let work = CounterValues::single(UsageCounter::CpaResults, 3);
    by_tenant.add(cap.tenant, &feature.parse().unwrap(), SetKind::Production, &work);
    let report = EngineReport {
        engine: EngineId([6; 16]),
        number: 1,
        received_ms: 0,
        series: ledger.usage().totals.series,
        counted: by_tenant.sum(),
        by_set: Default::default(),
        by_tenant,
        day: ledger.today(),
    };
    commands.push(Command::CountReports { node: HOLDER, reports: vec![report] });
}

/// Leaves one session in the ledger.
fn sign_in_commands() -> [SignInCommand; 7] {
    let text = ShortText::from_text_lossy;
    let create = |byte, role, inviter| {
        SignInCommand::CreateLink(Box::new(SignInLink {
            hash: [byte; 32],
            name: text("dana"),
            role,
            inviter,
            chain: vec![vec![48, 130]],
            created_ms: 1_800_000_000_000,
            link_ends_ms: 1_800_000_060_000,
            session_ends_ms: 1_800_028_800_000,
        }))
    };
    [
        create(1, SignInRole::Admin, Some(Inviter { name: text("anna"), invitation: None })),
        SignInCommand::UseLink { number: 1, link: [1; 32], session: [9; 32], address: text("::1") },
        create(2, SignInRole::Viewer, Some(Inviter { name: text("dana"), invitation: Some(1) })),
        create(3, SignInRole::Operator, None),
        SignInCommand::RecordUse { number: 1 },
        SignInCommand::Revoke { number: 2 },
        SignInCommand::Revoke { number: 3 },
    ]
}

/// A takeover by `HOLDER`, and then a rebuild.
fn recover(ledger: &mut Ledger) {
    let survivor = ledger.node(HOLDER).unwrap().clone();
    for mode in [RecoveryMode::Takeover, RecoveryMode::Rebuild { longest_checkout_ms: 60_000 }] {
        let edit = RecoveryEdit {
            mode,
            survivors: [(HOLDER, (survivor.site.clone(), survivor.name.clone()))].into(),
            closed_leases: Vec::new(),
            order: OperatorOrder::default(),
            wall_ms: 1_800_000_000_000,
            next_series: Series(ledger.version()),
        };
        recover_to_level_3(ledger, &edit);
    }
}

fn announcement() -> Announcement {
    Announcement {
        build: ShortText::from_text_lossy("0.1.0"),
        level: Level(2),
        engine_address: "east-1.example:7400".parse().ok(),
        admin_address: None,
        grants_licenses: true,
        process: process(1),
        provenance: Provenance::Moved,
        host: None,
        has_stale_start_flag: false,
    }
}

fn entitlement() -> Entitlement {
    let line = |feature: &str, units| FeatureLine { feature: feature.parse().unwrap(), units };
    let production = LicenseSet {
        name: "all".parse().unwrap(),
        kind: SetKind::Production,
        home: None,
        covers: Vec::new(),
        starts: "2026-01-01".parse().unwrap(),
        contract_end: "2027-12-31".parse().unwrap(),
        maintenance_until: "2027-06-30".parse().unwrap(),
        autonomy_s: None,
        features: vec![line("asr.tier1", 40), line("cpa", 40)],
    };
    let backup = LicenseSet {
        name: "spare".parse().unwrap(),
        kind: SetKind::Backup,
        home: Some("west".parse().unwrap()),
        covers: vec!["east".parse().unwrap()],
        ..production.clone()
    };
    Entitlement {
        format: FORMAT,
        cluster: CLUSTER,
        serial: 1,
        issued: "2026-11-25".parse().unwrap(),
        customer: "Example Bank".to_owned(),
        contact_days: 60,
        sets: vec![production, backup],
    }
}

fn by_operator(command: Command) -> Command {
    let order = OperatorOrder {
        by: ShortText::from_text_lossy("anna"),
        reason: ShortText::from_text_lossy("a new rack"),
    };
    Command::Ordered { order, command: Box::new(command) }
}

fn open(node: NodeId, process_number: u8, after: u64, takeover_seq: Option<u64>) -> Command {
    Command::OpenLease {
        node,
        process: process(process_number),
        after: Epoch(after),
        dead_processes: vec![ProcessId([9; 16])],
        takeover_seq,
    }
}

fn heartbeat(node: NodeId, epoch: u64, seq: u64) -> Command {
    let applied = Some(Ledger::default().checkpoint());
    let heartbeats = vec![Heartbeat { node, epoch: Epoch(epoch), seq, view_version: 0, applied }];
    Command::Heartbeat { heartbeats, wall_ms: 1_795_608_000_000, elapsed_ms: 0 }
}

fn operate(node: NodeId, epoch: u64, operation: u64, actions: Vec<AllocationAction>) -> Command {
    Command::Operate { node, epoch: Epoch(epoch), operation, actions }
}

fn draw(pool: PoolId, units: u64) -> AllocationAction {
    AllocationAction::Draw { pool, units: to_units(units) }
}

fn return_units(allocation: u64, units: u64) -> AllocationAction {
    AllocationAction::Return { allocation: AllocationId(allocation), units: to_units(units) }
}

fn hand_over(counter: u64, to: NodeId, allocation: u64) -> AllocationAction {
    AllocationAction::HandOver {
        checkout: checkout(counter),
        to,
        lines: vec![line(allocation, 2)],
        tag: Default::default(),
    }
}

fn reclaim(counter: u64, allocation: u64) -> AllocationAction {
    AllocationAction::Reclaim {
        checkout: checkout(counter),
        lines: vec![line(allocation, 2)],
        tag: Default::default(),
    }
}

fn merge(counter: u64, allocation: u64) -> AllocationAction {
    AllocationAction::Merge {
        checkout: checkout(counter),
        allocations: vec![AllocationId(allocation)],
    }
}

fn line(allocation: u64, units: u64) -> AllocationLine {
    AllocationLine { allocation: AllocationId(allocation), units: to_units(units) }
}

fn to_units(units: u64) -> Units {
    Units::new(units).unwrap()
}

fn checkout(counter: u64) -> CheckoutId {
    CheckoutId::new(Epoch(1), counter)
}

fn process(number: u8) -> ProcessId {
    ProcessId([number; 16])
}
