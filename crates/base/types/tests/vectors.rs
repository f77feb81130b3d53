//! Golden tests for the wire format between a cluster and the vendor's server (the License Node):
//! signed, HPKE-encrypted usage reports and their replies. The format must never change, because
//! clusters of one version talk to License Nodes of another version, and to programs of other
//! authors.
//!
//! `vectors` builds the messages from fixed keys and seeds, and the test compares them with
//! `tests/vectors/exchange.json`. `tests/system/python/exchange.py` reads the same file with another
//! implementation of HPKE.
//!
//! The first release has written this file with the following command. Don't write it again:
//!
//! ```sh
//! LEASEHOLD_WRITE_GOLDEN=1 cargo test -p leasehold-types --test vectors
//! ```

#![allow(clippy::unwrap_used)]

use std::path::Path;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use ed25519_dalek::SigningKey;
use hpke::aead::ChaCha20Poly1305;
use hpke::kdf::HkdfSha256;
use hpke::kem::X25519HkdfSha256;
use hpke::{Deserializable, Kem, OpModeR, Serializable};
use leasehold_types::entitlement::SetKind;
use leasehold_types::exchange::sealed::{DecryptionKey, SealedMessageKind, seal};
use leasehold_types::exchange::{
    ActivationCode, BackupUse, EarlierSeries, KeySet, KeyUse, NamedKey, PublicKey, Report,
    ReportVerdict, ReportedHost, ReportedNode, ReportedUse, SupportedFormats, VendorReply,
};
use leasehold_types::names::{ClusterId, Series};
use serde_json::{Value, json};

const CLUSTER: ClusterId = ClusterId([0x11; 16]);
/// The seed of the vendor's exchange key, to which reports are encrypted.
const EXCHANGE_KEY_SEED: [u8; 32] = [4; 32];
/// The seed of the key to which every reply here is encrypted.
const REPLY_KEY_SEED: [u8; 32] = [5; 32];

#[test]
fn messages_of_the_first_release_are_opened_and_written_alike() {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/vectors/exchange.json");
    let written = vectors();
    if std::env::var_os("LEASEHOLD_WRITE_GOLDEN").is_some() {
        std::fs::write(&path, serde_json::to_string_pretty(&written).unwrap() + "\n").unwrap();
    }
    let golden: Value = serde_json::from_slice(&std::fs::read(&path).unwrap()).unwrap();
    for (name, value) in written.as_object().unwrap() {
        assert_eq!(&golden[name], value, "{name} differs from what the first release wrote");
    }
    for message in golden["messages"].as_array().unwrap() {
        let text = |field: &str| message[field].as_str().unwrap();
        let sealed = STANDARD.decode(text("sealed")).unwrap();
        let (key, kind) = match message["answers"].as_str() {
            Some(report) => (
                DecryptionKey::from_seed(&REPLY_KEY_SEED),
                SealedMessageKind::Reply(report.parse().unwrap()),
            ),
            None => (DecryptionKey::from_seed(&EXCHANGE_KEY_SEED), SealedMessageKind::Report),
        };
        let envelope = key.open(kind, &sealed).unwrap();
        assert_eq!(String::from_utf8(envelope).unwrap(), text("envelope"));
    }
}

/// The values are from RFC 9180, appendix A.2.1, which has the same algorithms as our suite 1.
#[test]
fn hpke_matches_the_test_vector_of_the_rfc() {
    let hex = |text: &str| hex::decode(text).unwrap();
    let seed = hex("1ac01f181fdf9f352797655161c58b75c656a6cc2716dcb66372da835542e1df");
    let public = hex("4310ee97d88cc1f088a5576c77ab0cf5c3ac797f3d95139c6c84b5429c59662a");
    let encapsulated = hex("1afa08d3dec047a643885163f1180476fa7ddb54c6a8029ea33f95796bf2ac4a");
    let sealed = hex(
        "1c5250d8034ec2b784ba2cfd69dbdb8af406cfe3ff938e131f0def8c8b60b4db21993c62ce81883d2dd1b51a28",
    );
    assert_eq!(DecryptionKey::from_seed(&seed.clone().try_into().unwrap()).public().0[..], public);
    let (private, derived_public) = X25519HkdfSha256::derive_keypair(&seed);
    assert_eq!(derived_public.to_bytes()[..], public);
    let opened = hpke::single_shot_open::<ChaCha20Poly1305, HkdfSha256, X25519HkdfSha256>(
        &OpModeR::Base,
        &private,
        &Deserializable::from_bytes(&encapsulated).unwrap(),
        &hex("4f6465206f6e2061204772656369616e2055726e"),
        &sealed,
        b"Count-0",
    );
    assert_eq!(opened.unwrap(), b"Beauty is truth, truth beauty");
}

fn key(number: u8) -> SigningKey {
    SigningKey::from_bytes(&[number; 32])
}

fn public(number: u8) -> PublicKey {
    PublicKey(key(number).verifying_key().to_bytes())
}

/// Three reports and a reply to each. Key 1 is the root, key 2 signs entitlements, key 3 replies,
/// and key 6 reports.
fn vectors() -> Value {
    let signing = [(2, KeyUse::Entitlement), (3, KeyUse::Reply)]
        .map(|(number, used_for)| NamedKey { public: public(number), used_for });
    let exchange = DecryptionKey::from_seed(&EXCHANGE_KEY_SEED).public();
    let keys = KeySet::new(3, signing.to_vec(), vec![exchange]).sign(&key(1));
    let keys = String::from_utf8(keys).unwrap();
    let mut messages = Vec::new();
    for (number, report) in reports().into_iter().enumerate() {
        let payload = report.payload();
        let digest = Report::digest(&payload);
        let envelope = Report::sign(&payload, [&key(6)]);
        let random = [u8::try_from(number).unwrap(); 32];
        messages.push(vector(&envelope, SealedMessageKind::Report, &exchange, random));
        let verdict =
            [ReportVerdict::Accepted, ReportVerdict::Fork, ReportVerdict::ActivationRefused]
                [number];
        let mut reply = VendorReply::new(CLUSTER, report.series, report.seq, digest, verdict);
        reply.keys = (verdict == ReportVerdict::Accepted).then(|| keys.clone());
        let envelope = reply.sign(&key(3));
        messages.push(vector(
            &envelope,
            SealedMessageKind::Reply(digest),
            &report.reply_key,
            random,
        ));
    }
    json!({
        "exchange_seed": hex::encode(EXCHANGE_KEY_SEED),
        "reply_seed": hex::encode(REPLY_KEY_SEED),
        "root": public(1).to_string(),
        "keys": keys,
        "reporter": public(6).to_string(),
        "replier": public(3).to_string(),
        "messages": messages,
    })
}

fn vector(envelope: &[u8], message: SealedMessageKind, to: &PublicKey, random: [u8; 32]) -> Value {
    let sealed = STANDARD.encode(seal(message, envelope, to, random).unwrap());
    let answered_report = match message {
        SealedMessageKind::Report => None,
        SealedMessageKind::Reply(report) => Some(report.to_string()),
    };
    let envelope = std::str::from_utf8(envelope).unwrap();
    json!({ "answers": answered_report, "envelope": envelope, "sealed": sealed })
}

/// The first report of a new cluster, a later one with all its fields, and one that is longer than
/// 4,096 bytes, so that its sealed size is another one.
fn reports() -> [Report; 3] {
    let row = |name: &str, recognitions| ReportedUse {
        feature: name.parse().unwrap(),
        kind: SetKind::Production,
        recognitions,
        syntheses: 0,
        cpa_results: 3,
    };
    let first = Report {
        format: Report::FORMAT,
        cluster: CLUSTER,
        series: Series(0xfe),
        seq: 1,
        replaces: 0,
        reply_key: DecryptionKey::from_seed(&REPLY_KEY_SEED).public(),
        identity: public(6),
        serial: 0,
        keys: 1,
        reads: SupportedFormats { entitlement: 1, keys: 1 },
        from: None,
        to: "2026-12-22".parse().ok(),
        test: false,
        retired: false,
        nodes: vec![ReportedNode { version: "0.1.0".to_owned().into(), host: None }],
        usage: Vec::new(),
        backup: Vec::new(),
        holders: Vec::new(),
        sets: Vec::new(),
        earlier: Vec::new(),
        days: Vec::new(),
        engines: Vec::new(),
        entitlement: None,
        entitlement_part: None,
        proof_key: None,
        code: Some(ActivationCode::from_random_bytes([7; 15])),
    };
    let host = ReportedHost::new("debian", "12", "6.1.0-31-amd64", "x86_64", 16, 64 << 30);
    let backup = BackupUse {
        set: "dr-east".parse().unwrap(),
        activations: 2,
        drills: 1,
        active_seconds: 3_600,
    };
    let usage = vec![row("asr.tier1", 81_234)];
    let full = Report {
        holders: Vec::new(),
        sets: Vec::new(),
        seq: 42,
        serial: 12,
        from: "2026-12-21".parse().ok(),
        test: true,
        nodes: vec![ReportedNode { version: "0.1.0".to_owned().into(), host: Some(host) }],
        usage: usage.clone(),
        backup: vec![backup],
        earlier: vec![EarlierSeries { series: Series(1), usage, days: Vec::new() }],
        days: Vec::new(),
        engines: Vec::new(),
        entitlement: None,
        entitlement_part: None,
        proof_key: None,
        code: None,
        ..first
    };
    let voices = (0..60).map(|voice| row(&format!("tts.voice{voice}"), u64::MAX));
    let long = Report { seq: 43, usage: voices.collect(), earlier: Vec::new(), ..full.clone() };
    [first, full, long]
}
