//! Tests of the engine's check, with keys that are made from small numbers.

use ed25519_dalek::SigningKey;
use ed25519_dalek::pkcs8::spki::der::pem::LineEnding;
use ed25519_dalek::pkcs8::{EncodePrivateKey, EncodePublicKey};

use super::*;
use crate::exchange::{KeySet, KeyUse, NamedKey, PublicKey};
use crate::names::ClusterId;

pub(crate) const CLUSTER: ClusterId = ClusterId([1; 16]);
pub(crate) const BINDING: ChannelBinding = [7; 32];
const ROOT: u8 = 1;
const ISSUER: u8 = 2;
const REPLIER: u8 = 3;
const CUSTOMER: u8 = 4;

fn key(number: u8) -> SigningKey {
    SigningKey::from_bytes(&[number; 32])
}

fn public(number: u8) -> [u8; 32] {
    key(number).verifying_key().to_bytes()
}

fn proof_key() -> ProofKey {
    ProofKey::derive(&[9; 32])
}

pub(crate) fn vendor_keys() -> VendorKeys {
    VendorKeys::parse(&[public(ROOT)]).unwrap()
}

fn key_set(root: u8) -> Vec<u8> {
    let signing = [(ISSUER, KeyUse::Entitlement), (REPLIER, KeyUse::Reply)]
        .map(|(number, used_for)| NamedKey { public: PublicKey(public(number)), used_for });
    KeySet::new(5, signing.to_vec(), vec![PublicKey([6; 32])]).sign(&key(root))
}

fn certificate(signer: u8, root: Option<u8>) -> ClusterCertificate {
    let keys = root.map(key_set);
    ClusterCertificate::issue(CLUSTER, proof_key().public(), &key(signer), keys.as_deref())
}

fn frame_with(certificate: ClusterCertificate) -> Vec<u8> {
    Prover::new(certificate, proof_key(), vec![public(ROOT)]).frame(&BINDING)
}

pub(crate) fn valid_frame() -> Vec<u8> {
    frame_with(certificate(ISSUER, Some(ROOT)))
}

fn verify(frame: &[u8]) -> Result<ClusterId, ProofError> {
    let (header, body) = frame.split_first_chunk().unwrap();
    assert_eq!(body_length(*header)?, body.len());
    vendor_keys().verify(body, &BINDING)
}

#[test]
fn the_vendor_certifies_directly_or_through_a_key_set() {
    assert_eq!(verify(&frame_with(certificate(ROOT, None))), Ok(CLUSTER));
    assert_eq!(verify(&valid_frame()), Ok(CLUSTER));
}

#[test]
fn each_refusal_names_its_cause() {
    let prove = |key, founders: &[u8], binding| {
        let founders = founders.iter().copied().map(public).collect();
        Prover::new(certificate(ROOT, None), key, founders).frame(&binding)
    };
    let wrong_type = serde_json::json!({ "certificate": envelope_text(&key_set(ROOT)) });
    let cases = [
        (frame_with(certificate(CUSTOMER, None)), "but the vendor's are"),
        (frame_with(certificate(ISSUER, Some(CUSTOMER))), "but the vendor's are"),
        (frame_with(certificate(REPLIER, Some(ROOT))), "but the vendor's are"),
        (frame_with(serde_json::from_value(wrong_type).unwrap()), "is not that of a cluster cert"),
        (prove(ProofKey::derive(&[8; 32]), &[ROOT], BINDING), "does not have that cluster's key"),
        (prove(proof_key(), &[ROOT], [8; 32]), "for another connection"),
        (prove(proof_key(), &[ROOT, CUSTOMER], BINDING), "was founded with key"),
        (FRAME_WITHOUT_CERTIFICATE.to_vec(), "has no certificate"),
        (vec![0, 1, 0, 1], "65537 bytes: expected at most 65536"),
        (b"\0\0\0\x01{".to_vec(), "can't be read"),
    ];
    for (frame, cause) in cases {
        let error = verify(&frame).unwrap_err().to_string();
        assert!(error.contains(cause), "{cause}: {error}");
    }
}

/// Released engines read these bytes, and issued certificates name this derived key.
#[test]
fn the_frame_and_both_documents_keep_their_bytes() {
    let body = include_str!("../../tests/vectors/proof.json").trim_end();
    let frame = valid_frame();
    assert_eq!(envelope_text(&frame[4..]), body);
    assert_eq!(frame[..4], u32::try_from(body.len()).unwrap().to_be_bytes());
}

#[test]
fn a_key_works_as_people_save_and_embed_it() {
    let pem = key(ROOT).verifying_key().to_public_key_pem(LineEnding::LF).unwrap();
    let utf16 = format!("\u{FEFF}{pem}").encode_utf16().flat_map(u16::to_le_bytes).collect();
    let texts = [pem.replace('\n', "\r\n"), pem.replace('\n', "\n    "), format!("{pem}\0"), pem];
    for bytes in texts.map(String::into_bytes).into_iter().chain([utf16]) {
        assert_eq!(VendorKeys::parse(&[bytes]), Ok(vendor_keys()));
    }
}

#[test]
fn what_is_no_public_key_is_refused() {
    let private = key(ROOT).to_pkcs8_pem(LineEnding::LF).unwrap();
    let keys = [&public(ROOT), private.as_bytes()];
    assert_eq!(VendorKeys::parse(&keys), Err(InvalidVendorKeys::Private { number: 2 }));
    let paths = (0..8).map(|digit| format!("/etc/speech/keys/vendor-{digit:04}.pub").into_bytes());
    for bytes in paths.chain([vec![], vec![0; 32], vec![1; 31]]) {
        assert_eq!(VendorKeys::parse(&[bytes]), Err(InvalidVendorKeys::NoKey { number: 1 }));
    }
    for count in [0, 17] {
        let keys = vec![public(ROOT); count];
        assert_eq!(VendorKeys::parse(&keys), Err(InvalidVendorKeys::Count { count }));
    }
}
