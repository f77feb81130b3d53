//! Tests the messages between a cluster and the vendor: sealing (HPKE encryption), the vendor's key
//! sets, its replies, and the fields of a usage report.
//!
//! All keys come from fixed seeds. `key(1)` is the vendor's root key, `key(2)` signs entitlements,
//! and `key(3)` signs replies. `report()` is a sample report that the tests modify.

use ed25519_dalek::SigningKey;
use serde_json::Value;

use super::sealed::{DecryptionKey, SealError, SealedMessageKind, UnsealError, recipient_of, seal};
use super::*;
use crate::entitlement::SetKind;
use crate::limits::{KEY_SETS_SKIPPED_MAX, REPORT_ROWS_MAX};
use crate::names::{ClusterId, Series};

#[test]
fn a_message_opens_only_with_its_key_and_as_its_kind() {
    let key = DecryptionKey::from_seed(&[1; 32]);
    let other_key = DecryptionKey::from_seed(&[2; 32]);
    let reply = SealedMessageKind::Reply(ReportDigest([3; 32]));
    for kind in [SealedMessageKind::Report, reply] {
        // With its length, a text of 4,092 bytes fills one block of 4,096 bytes.
        for length in [0, 1, 4_091, 4_092, 4_093, 100_000] {
            let text = vec![7; length];
            let sealed = seal(kind, &text, &key.public(), [9; 32]).unwrap();
            // 48 bytes come before the sealed part, which ends with an authentication tag of 16.
            assert_eq!((sealed.len() - 64) % 4_096, 0, "the size must not show the exact length");
            assert_eq!(key.open(kind, &sealed), Ok(text));
            assert_eq!(other_key.open(kind, &sealed), Err(UnsealError::OtherKey));
        }
    }
    let sealed = seal(reply, b"yes", &key.public(), [9; 32]).unwrap();
    let reply_to_other_report = SealedMessageKind::Reply(ReportDigest([4; 32]));
    for wrong in [SealedMessageKind::Report, reply_to_other_report] {
        assert_eq!(key.open(wrong, &sealed), Err(UnsealError::Altered));
    }
    let again = seal(reply, b"yes", &key.public(), [8; 32]).unwrap();
    assert_ne!(sealed[16..48], again[16..48], "each message has its own encapsulated key");
    assert_eq!(seal(reply, b"", &PublicKey([0; 32]), [9; 32]), Err(SealError::BadKey));
}

#[test]
fn each_altered_byte_is_noticed() {
    let key = DecryptionKey::from_seed(&[1; 32]);
    let sealed = seal(SealedMessageKind::Report, b"a report", &key.public(), [9; 32]).unwrap();
    for offset in (0..64).chain([100, sealed.len() - 1]) {
        let mut altered = sealed.clone();
        altered[offset] ^= 1;
        // The table in `sealed.rs` says which field is at which byte.
        let expected = match offset {
            0..4 => UnsealError::NotSealed { bytes: sealed.len() },
            4 => UnsealError::OtherSuite { version: 0, suite: 1 },
            6 => UnsealError::OtherSuite { version: 1, suite: 0 },
            7 => UnsealError::OtherSuite { version: 1, suite: 1 },
            8..16 => UnsealError::OtherKey,
            _ => UnsealError::Altered,
        };
        assert_eq!(key.open(SealedMessageKind::Report, &altered), Err(expected), "byte {offset}");
    }
    for length in [0, 3, 47, 48, 64, sealed.len() - 1] {
        assert!(key.open(SealedMessageKind::Report, &sealed[..length]).is_err(), "{length} bytes");
    }
    assert!(recipient_of(&sealed[..47]).is_err());
}

#[test]
fn each_wrong_key_set_is_rejected() {
    let root = key(1);
    let trusted = [public(&root)];
    let good = key_set(5);
    assert_eq!(KeySet::open(&good.sign(&root), &trusted, 4), Ok(good.clone()));
    assert_eq!(KeySet::open(&good.sign(&root), &trusted, 0), Ok(good.clone()), "the first key set");
    type Change = fn(&mut KeySet);
    let rows: &[(Change, &str)] = &[
        (|keys| keys.version = 4, "key set 4 is not above 4"),
        (|keys| keys.version = 5 + KEY_SETS_SKIPPED_MAX, "key set 1005 is too far above 4"),
        (|keys| keys.signing.truncate(1), "without a key that signs replies"),
        (|keys| _ = keys.signing.remove(0), "without a key that signs entitlements"),
        (|keys| keys.exchange[0].suite = 9, "without a key that reports are sealed to"),
        (|keys| keys.roots = vec![PublicKey([1; 32]); 17], "more than 16 keys"),
    ];
    for (change, expected) in rows {
        let mut keys = good.clone();
        change(&mut keys);
        let error = KeySet::open(&keys.sign(&root), &trusted, 4).unwrap_err().to_string();
        assert!(error.contains(expected), "{expected}: {error}");
    }
    let error = KeySet::open(&good.sign(&key(2)), &trusted, 4).unwrap_err().to_string();
    assert!(error.contains("signed with unknown key"), "{error}");
}

#[test]
fn a_reply_needs_the_right_report_and_a_key_for_replies() {
    let cluster = ClusterId([1; 16]);
    let digest = ReportDigest([2; 32]);
    let reply = VendorReply::new(cluster, Series(7), 3, digest, ReportVerdict::Accepted);
    let envelope = reply.sign(&key(3));
    let signers = key_set(1).signers(KeyUse::Reply);
    assert_eq!(VendorReply::open(&envelope, &signers, cluster, digest), Ok(reply));
    for (cluster, digest) in [(ClusterId([9; 16]), digest), (cluster, ReportDigest([9; 32]))] {
        let opened = VendorReply::open(&envelope, &signers, cluster, digest);
        assert_eq!(opened, Err(ReplyError::OtherReport));
    }
    let issuers = key_set(1).signers(KeyUse::Entitlement);
    let error = VendorReply::open(&envelope, &issuers, cluster, digest).unwrap_err().to_string();
    assert!(error.contains("signed with unknown key"), "{error}");
}

#[test]
fn a_report_may_have_unknown_fields_but_not_another_format() {
    let report = report();
    let payload = report.payload();
    assert_eq!(Report::decode_payload(&payload), Ok(report.clone()));
    let text = String::from_utf8(payload).unwrap();
    let with_unknown_field = text.replacen('{', r#"{"new":[1],"#, 1);
    assert_eq!(Report::decode_payload(with_unknown_field.as_bytes()), Ok(report.clone()));
    let newer = text.replacen(r#""format":1"#, r#""format":2"#, 1);
    assert!(Report::decode_payload(newer.as_bytes()).is_err());
    let usage = vec![report.usage[0].clone(); REPORT_ROWS_MAX + 1];
    let long = Report { usage, ..report };
    assert_eq!(Report::decode_payload(&long.payload()), Err(ReportError::TooManyRows));
}

/// Pins the fields of the sample report, because they leave the customer's site. Before a new one
/// is sent, docs/operate/vendor-reporting.md must describe it, and the vendor's customers must know of it.
#[test]
fn a_report_has_these_fields_and_no_other() {
    let report = report();
    let mut paths = Vec::new();
    collect_field_paths("", &serde_json::from_slice(&report.payload()).unwrap(), &mut paths);
    let expected = "backup[].activations backup[].active_seconds backup[].drills backup[].set cluster code \
                    earlier[].series earlier[].usage[].cpa_results earlier[].usage[].feature earlier[].usage[].kind \
                    earlier[].usage[].recognitions earlier[].usage[].syntheses engines[].version \
                    format from identity keys \
                    nodes[].arch nodes[].cpus nodes[].kernel nodes[].memory_gib nodes[].os nodes[].os_version \
                    nodes[].version reads.entitlement reads.keys reply_key seq serial series test to \
                    usage[].cpa_results usage[].feature usage[].kind usage[].recognitions usage[].syntheses";
    assert_eq!(paths.join(" "), expected);
}

#[test]
fn parts_of_an_entitlement_are_joined_only_if_none_is_missing() {
    let part = |offset, text: &str| {
        let part = EntitlementPart { offset, text: text.to_owned(), is_last: text.ends_with('f') };
        Report { entitlement_part: Some(part), ..report() }
    };
    let last = part(4, "ef");
    let overlapping = [part(2, "cde"), part(2, "cd"), report(), part(0, "ab")];
    assert_eq!(last.whole_entitlement(overlapping).unwrap(), "abcdef");
    assert_eq!(last.whole_entitlement([part(0, "ab")]), None);
    assert_eq!(last.whole_entitlement([Report { serial: 1, ..part(0, "abcd") }]), None);
    assert_eq!(part(0, "ab").whole_entitlement([]), None);
}

/// A License Node accepts the largest report, even if it is signed twice.
#[test]
fn the_largest_report_fits() {
    let long = "a".repeat(64);
    let row = ReportedUse {
        feature: long.parse().unwrap(),
        recognitions: u64::MAX,
        syntheses: u64::MAX,
        cpa_results: u64::MAX,
        ..report().usage[0].clone()
    };
    let backup = BackupUse {
        set: "a".repeat(48).parse().unwrap(),
        activations: u64::MAX,
        drills: u64::MAX,
        active_seconds: u64::MAX,
    };
    let usage = vec![row; REPORT_ROWS_MAX];
    let nodes = vec![report().nodes[0].clone(); 200];
    let earlier = Vec::new();
    let backup = vec![backup; 256];
    let engines = vec![report().engines[0]; crate::limits::ENGINE_VERSIONS_MAX];
    let holders =
        vec![ReportedHolder { node: u64::MAX, silent_seconds: u64::MAX, gone: false }; 256];
    let payload = Report { usage, nodes, engines, backup, holders, earlier, ..report() }.payload();
    assert!(payload.len() <= crate::limits::REPORT_BYTES_MAX, "{} bytes", payload.len());
    let envelope = Report::sign(&payload, [&key(1), &key(2)]);
    assert_eq!(Report::verify(&envelope, &[public(&key(2))]), Ok(payload));
    let sealed = seal(
        SealedMessageKind::Report,
        &envelope,
        &DecryptionKey::from_seed(&[1; 32]).public(),
        [9; 32],
    );
    assert!(sealed.unwrap().len() <= crate::limits::SEALED_REPORT_BYTES_MAX);
}

/// Collects the sorted paths of all leaf values, such as `usage[].feature`.
fn collect_field_paths(path: &str, value: &Value, paths: &mut Vec<String>) {
    match value {
        Value::Object(fields) => {
            for (name, value) in fields {
                let dot = if path.is_empty() { "" } else { "." };
                collect_field_paths(&format!("{path}{dot}{name}"), value, paths);
            }
        }
        Value::Array(items) => {
            items.iter().for_each(|item| collect_field_paths(&format!("{path}[]"), item, paths));
        }
        Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) => {
            paths.push(path.to_owned());
        }
    }
    paths.sort();
    paths.dedup();
}

fn key(number: u8) -> SigningKey {
    SigningKey::from_bytes(&[number; 32])
}

fn public(key: &SigningKey) -> [u8; 32] {
    key.verifying_key().to_bytes()
}

/// Entitlements are signed by key 2, replies by key 3.
fn key_set(version: u64) -> KeySet {
    let signing = [(2, KeyUse::Entitlement), (3, KeyUse::Reply)]
        .map(|(number, used_for)| NamedKey { public: PublicKey(public(&key(number))), used_for });
    KeySet::new(version, signing.to_vec(), vec![DecryptionKey::from_seed(&[4; 32]).public()])
}

/// A sample report. It leaves out `replaces`, `retired`, `days` and the entitlement, which are not
/// serialized at their defaults.
fn report() -> Report {
    let row = ReportedUse {
        feature: "asr.tier1".parse().unwrap(),
        kind: SetKind::Production,
        recognitions: 81_234,
        syntheses: 0,
        cpa_results: 3,
    };
    let host = ReportedHost::new("debian", "12", "6.1.0-31-amd64", "x86_64", 16, 64 << 30);
    Report {
        format: Report::FORMAT,
        cluster: ClusterId([0x11; 16]),
        series: Series(0xfe),
        seq: 42,
        replaces: 0,
        reply_key: DecryptionKey::from_seed(&[5; 32]).public(),
        identity: PublicKey(public(&key(6))),
        serial: 12,
        keys: 3,
        reads: SupportedFormats { entitlement: 1, keys: 1 },
        from: "2026-12-21".parse().ok(),
        to: "2026-12-22".parse().ok(),
        test: true,
        retired: false,
        nodes: vec![ReportedNode { version: "0.1.0".to_owned().into(), host: Some(host) }],
        engines: vec![ReportedEngine { version: "14.1.100".to_owned().into() }],
        usage: vec![row.clone()],
        backup: vec![BackupUse {
            set: "dr-east".parse().unwrap(),
            activations: 1,
            drills: 0,
            active_seconds: 3_600,
        }],
        earlier: vec![EarlierSeries { series: Series(1), usage: vec![row], days: Vec::new() }],
        days: Vec::new(),
        entitlement: None,
        entitlement_part: None,
        holders: Vec::new(),
        sets: Vec::new(),
        proof_key: None,
        code: Some(ActivationCode::from_random_bytes([7; 15])),
    }
}
