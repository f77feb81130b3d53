//! Recognizes a certificate whatever form its signature has.
//!
//! If (r, s) is a valid ECDSA signature, then so is (r, n - s), where n is the order of the curve. So
//! a holder can give a certificate a second fingerprint, without any key. There is no third, because
//! verification accepts only strict DER.

use leasehold_types::client_certificate::CertificateId;
use sha2::{Digest as _, Sha256};
use x509_parser::asn1_rs::{Any, FromDer as _};
use x509_parser::num_bigint::{BigInt, Sign};

/// The orders of P-256, P-384 and P-521, from NIST SP 800-186.
const CURVE_ORDERS: [&str; 3] = [
    "ffffffff00000000ffffffffffffffffbce6faada7179e84f3b9cac2fc632551",
    "ffffffffffffffffffffffffffffffffffffffffffffffffc7634d81f4372ddf581a0db248b0a77aecec196accc52973",
    "1fffffffffffffffffffffffffffffffffffffffffffffffffffffffffffffffffa\
     51868783bf2f966b7fcc0148f709a5d03bb5c9b8899c47aebb6fb71e91386409",
];

const INTEGER_TAG: u8 = 0x02;
const BIT_STRING_TAG: u8 = 0x03;
const SEQUENCE_TAG: u8 = 0x30;

/// The id of a certificate in DER. `None` if it is malformed.
#[must_use]
pub fn certificate_id(der: &[u8]) -> Option<CertificateId> {
    let (signed_part, _) = split_first_value(contents(der)?)?;
    Some(CertificateId(u64::from_be_bytes(*Sha256::digest(signed_part).first_chunk()?)))
}

/// All SHA-256 fingerprints that a certificate can have.
pub(super) fn fingerprints(der: &[u8]) -> impl Iterator<Item = [u8; 32]> {
    // A certificate does not name the curve of its authority, so this tries each.
    let others = CURVE_ORDERS.iter().filter_map(|order| with_negated_signature(der, order));
    others.map(Sha256::digest).chain([Sha256::digest(der)]).map(Into::into)
}

/// `None` if the signature is not ECDSA.
fn with_negated_signature(der: &[u8], curve_order: &str) -> Option<Vec<u8>> {
    let (signed_part, rest) = split_first_value(contents(der)?)?;
    let (algorithm, bit_string) = split_first_value(rest)?;
    let (unused_bits, signature) = contents(bit_string)?.split_at_checked(1)?;
    let (r, s) = split_first_value(contents(signature)?)?;

    let order = BigInt::parse_bytes(curve_order.as_bytes(), 16)?;
    let negated = order - BigInt::from_bytes_be(Sign::Plus, contents(s)?);

    let s = encode(INTEGER_TAG, &[&negated.to_signed_bytes_be()]);
    let bit_string = encode(BIT_STRING_TAG, &[unused_bits, &encode(SEQUENCE_TAG, &[r, &s])]);
    Some(encode(SEQUENCE_TAG, &[signed_part, algorithm, &bit_string]))
}

fn contents(der: &[u8]) -> Option<&[u8]> {
    Any::from_der(der).ok().map(|(_, value)| value.data)
}

fn split_first_value(der: &[u8]) -> Option<(&[u8], &[u8])> {
    let (rest, _) = Any::from_der(der).ok()?;
    Some(der.split_at(der.len() - rest.len()))
}

fn encode(tag: u8, parts: &[&[u8]]) -> Vec<u8> {
    let contents = parts.concat();
    // TLS limits a certificate to 2^24 bytes.
    let header = match contents.len().to_be_bytes() {
        [.., 0, 0, short @ ..0x80] => vec![tag, short],
        [.., 0, 0, low] => vec![tag, 0x81, low],
        [.., 0, middle, low] => vec![tag, 0x82, middle, low],
        [.., high, middle, low] => vec![tag, 0x83, high, middle, low],
    };
    [header, contents].concat()
}

#[cfg(test)]
mod tests {
    use rcgen::{CertificateParams, KeyPair};

    use super::*;
    use crate::certificates::revocation::RevocationSet;
    use crate::{CertificateHolder, crypto_provider};

    #[test]
    fn both_valid_forms_have_one_id_and_the_fingerprint_of_either_revokes_both() {
        let algorithms = [
            &rcgen::PKCS_ECDSA_P256_SHA256,
            &rcgen::PKCS_ECDSA_P384_SHA384,
            &rcgen::PKCS_ECDSA_P521_SHA512,
        ];
        for (algorithm, order) in algorithms.into_iter().zip(CURVE_ORDERS) {
            let key = KeyPair::generate_for(algorithm).unwrap();
            let issued = CertificateParams::default().self_signed(&key).unwrap().der().clone();
            let other = with_negated_signature(&issued, order).unwrap().into();
            assert_ne!(issued, other);
            assert_eq!(certificate_id(&issued).unwrap(), certificate_id(&other).unwrap());

            let (_, parsed) = x509_parser::parse_x509_certificate(&other).unwrap();
            let (message, signature) =
                (parsed.tbs_certificate.as_ref(), &parsed.signature_value.data);
            let public_key = &parsed.public_key().subject_public_key.data;
            let mut verifiers = crypto_provider().signature_verification_algorithms.all.iter();
            assert!(
                verifiers.any(|verifier| verifier
                    .verify_signature(public_key, message, signature)
                    .is_ok())
            );

            for (listed, shown) in [(&issued, &other), (&other, &issued)] {
                let line = CertificateHolder::from_fingerprint(listed).fingerprint;
                let revoked = RevocationSet::parse("revoked".as_ref(), line.as_bytes()).unwrap();
                assert!(revoked.is_any_revoked(&[shown]));
            }
        }
    }
}
