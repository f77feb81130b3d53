//! Property-based fuzz tests of every decoder of external data. Each decoder gets random bytes, and
//! valid signed or encrypted documents with one to three random mutations. No decoder may panic, or
//! accept content other than what was signed.
//!
//! `make sim T=fuzz` runs more cases.

use ed25519_dalek::SigningKey;
use proptest::prelude::*;
use proptest::test_runner::Config;

use crate::entitlement::Entitlement;
use crate::exchange::sealed::{DecryptionKey, SealedMessageKind, recipient_of, seal};
use crate::exchange::{
    ActivationCode, KeySet, KeyUse, NamedKey, PublicKey, Report, ReportDigest, ReportVerdict,
    VendorReply,
};
use crate::names::{ClusterId, Series, Url};
use crate::proof::tests::{BINDING, valid_frame, vendor_keys};
use crate::proof::{ClusterCertificate, FRAME_BYTES_MAX, VendorKeys, body_length};

const CLUSTER: ClusterId = ClusterId([1; 16]);
const DIGEST: ReportDigest = ReportDigest([2; 32]);

/// One change of a document.
#[derive(Clone, Debug)]
enum DocumentMutation {
    Flip {
        at: usize,
        bits: u8,
    },
    Insert {
        at: usize,
        bytes: Vec<u8>,
    },
    Remove {
        at: usize,
        count: usize,
    },
    /// Inserts a copy of the bytes at this place.
    Repeat {
        at: usize,
        count: usize,
    },
}

fn mutation_strategy() -> impl Strategy<Value = Vec<DocumentMutation>> {
    let at = any::<prop::sample::Index>().prop_map(|index| index.index(1 << 14));
    let mutation = prop_oneof![
        4 => (at.clone(), 1..=u8::MAX).prop_map(|(at, bits)| DocumentMutation::Flip { at, bits }),
        1 => (at.clone(), prop::collection::vec(any::<u8>(), 1..9))
            .prop_map(|(at, bytes)| DocumentMutation::Insert { at, bytes }),
        1 => (at.clone(), 1..99_usize).prop_map(|(at, count)| DocumentMutation::Remove { at, count }),
        1 => (at, 1..99_usize).prop_map(|(at, count)| DocumentMutation::Repeat { at, count }),
    ];
    prop::collection::vec(mutation, 1..4)
}

/// Returns a mutated copy of `document`. Offsets wrap around at its current length.
fn apply_mutations(document: &[u8], mutations: &[DocumentMutation]) -> Vec<u8> {
    let mut bytes = document.to_vec();
    for mutation in mutations {
        let wrap_offset = |at: usize| at % bytes.len().max(1);
        match mutation {
            DocumentMutation::Flip { at, bits } => {
                let at = wrap_offset(*at);
                bytes.iter_mut().skip(at).take(1).for_each(|byte| *byte ^= bits);
            }
            DocumentMutation::Insert { at, bytes: inserted } => {
                let at = wrap_offset(*at);
                bytes.splice(at..at, inserted.iter().copied());
            }
            DocumentMutation::Remove { at, count } => {
                let at = wrap_offset(*at);
                bytes.drain(at..(at + count).min(bytes.len()));
            }
            DocumentMutation::Repeat { at, count } => {
                let at = wrap_offset(*at);
                let copy = bytes[at..(at + count).min(bytes.len())].to_vec();
                bytes.splice(at..at, copy);
            }
        }
    }
    bytes
}

fn key(number: u8) -> SigningKey {
    SigningKey::from_bytes(&[number; 32])
}

fn public(number: u8) -> [u8; 32] {
    key(number).verifying_key().to_bytes()
}

fn config() -> Config {
    Config { failure_persistence: None, ..Config::default() }
}

proptest! {
    #![proptest_config(config())]

    #[test]
    fn random_bytes_are_rejected(bytes in prop::collection::vec(any::<u8>(), 0..9_000)) {
        let decryption_key = DecryptionKey::from_seed(&[1; 32]);
        prop_assert!(decryption_key.open(SealedMessageKind::Report, &bytes).is_err());
        prop_assert!(recipient_of(&bytes).is_err() || bytes.starts_with(b"LHEX"));
        prop_assert!(Report::decode_unverified(&bytes).is_err() && Report::decode_payload(&bytes).is_err());
        prop_assert!(VendorReply::open(&bytes, &[public(1)], CLUSTER, DIGEST).is_err());
        prop_assert!(KeySet::open(&bytes, &[public(1)], 0).is_err());
        prop_assert!(Entitlement::open(&bytes, &[public(1)], CLUSTER, None).is_err());
        prop_assert!(vendor_keys().verify(&bytes, &BINDING).is_err());
        prop_assert!(ClusterCertificate::parse(&bytes).is_err());
        prop_assert!(VendorKeys::parse(&[&bytes]).is_err() || bytes.len() == 32);
        let text = String::from_utf8_lossy(&bytes);
        prop_assert!(text.parse::<ActivationCode>().is_err() && text.parse::<Url>().is_err());
    }

    #[test]
    fn an_altered_frame_proves_no_other_cluster_or_connection(mutations in mutation_strategy()) {
        let frame = apply_mutations(&valid_frame(), &mutations);
        let (header, body) = frame.split_first_chunk().unwrap();
        prop_assert!(body_length(*header).unwrap_or(0) <= FRAME_BYTES_MAX);
        match vendor_keys().verify(body, &BINDING) {
            Ok(cluster) => prop_assert_eq!(cluster, CLUSTER),
            Err(error) => prop_assert!(!error.to_string().contains(char::is_control)),
        }
        prop_assert!(vendor_keys().verify(body, &[0; 32]).is_err());
    }

    #[test]
    fn altered_documents_are_rejected_or_read_as_they_were_signed(mutations in mutation_strategy()) {
        let decryption_key = DecryptionKey::from_seed(&[1; 32]);
        let sealed = seal(SealedMessageKind::Report, b"a report", &decryption_key.public(), [9; 32]).unwrap();
        let mutated = apply_mutations(&sealed, &mutations);
        let opened = decryption_key.open(SealedMessageKind::Report, &mutated);
        prop_assert!(opened.is_err() || mutated == sealed);

        let reply = VendorReply::new(CLUSTER, Series(3), 4, DIGEST, ReportVerdict::Accepted);
        let mutated = apply_mutations(&reply.sign(&key(1)), &mutations);
        let opened = VendorReply::open(&mutated, &[public(1)], CLUSTER, DIGEST);
        prop_assert!(opened.is_err() || opened == Ok(reply));

        let signing = [KeyUse::Entitlement, KeyUse::Reply]
            .map(|used_for| NamedKey { public: PublicKey(public(2)), used_for });
        let keys = KeySet::new(5, signing.to_vec(), vec![decryption_key.public()]);
        let mutated = apply_mutations(&keys.sign(&key(1)), &mutations);
        let opened = KeySet::open(&mutated, &[public(1)], 4);
        prop_assert!(opened.is_err() || opened == Ok(keys.clone()));
        // The holder of a root key can sign anything, so these decoders must not panic either.
        let payload = apply_mutations(&serde_json::to_vec(&keys).unwrap(), &mutations);
        let _ = serde_json::from_slice::<KeySet>(&payload);
        let _ = Report::decode_payload(&payload);
    }
}
