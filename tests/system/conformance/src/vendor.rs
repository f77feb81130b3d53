//! The vendor of the conformance suite: its key files for engines, and the proofs that scripted
//! nodes send. Each wrong proof differs from a valid one in one point, so it tests one check.

use std::path::Path;

use anyhow::Result;
use ed25519_dalek::SigningKey;
use ed25519_dalek::pkcs8::spki::der::pem::LineEnding;
use ed25519_dalek::pkcs8::{EncodePrivateKey, EncodePublicKey};
use leasehold_types::dsse::{DocumentType, key_id};
use leasehold_types::exchange::{KeySet, KeyUse, NamedKey, PublicKey};
use leasehold_types::names::ClusterId;
use leasehold_types::proof::{
    CertifiedCluster, ChannelBinding, ClusterCertificate, FRAME_BYTES_MAX,
    FRAME_WITHOUT_CERTIFICATE, ProofKey, Prover,
};

pub(crate) const CLUSTER: ClusterId = ClusterId([0xc1; 16]);
const OTHER_CLUSTER: ClusterId = ClusterId([0xc2; 16]);

/// The proofs of the step `a proves PROOF`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum ScriptedProof {
    /// Valid: the vendor's root key has signed the certificate.
    Directly,
    /// Valid: the entitlement key of the vendor's key set has signed the certificate.
    ThroughKeySet,
    /// Valid, and padded to the size limit.
    LargestFrame,
    /// Padded to one byte above the size limit.
    OversizedFrame,
    /// The cluster also trusts `other.pub`. Valid only for an engine that has this key, too.
    SecondFoundingKey,
    /// `other.pub` has signed the certificate.
    SelfSigned,
    /// `other.pub` has signed the key set.
    SelfSignedKeySet,
    /// The certificate names the vendor's key, but has another key's signature.
    ForgedSignature,
    /// The signer is in the vendor's key set, but may sign only replies.
    ReplyKey,
    /// The certificate is valid, but for another cluster's proof key.
    OtherCluster,
    /// The vendor has signed the certificate's content as an entitlement.
    WrongDocumentType,
    NoCertificate,
}

/// The number is the seed of the key.
#[derive(Clone, Copy)]
enum TestKey {
    Root = 1,
    Entitlement,
    Reply,
    Other,
}

/// Writes the files that scenarios name as `$keys/NAME`.
pub(crate) fn write_key_files(directory: &Path) -> Result<()> {
    let to_pem = |key: TestKey| key.secret().verifying_key().to_public_key_pem(LineEnding::LF);
    let root = TestKey::Root;
    for (name, contents) in [
        ("vendor.pub", to_pem(root)?.as_bytes()),
        ("vendor.raw", &root.public()),
        ("vendor.secret", root.secret().to_pkcs8_pem(LineEnding::LF)?.as_bytes()),
        ("other.pub", to_pem(TestKey::Other)?.as_bytes()),
        ("short.raw", &root.public()[1..]),
        ("empty", &[]),
    ] {
        std::fs::write(directory.join(name), contents)?;
    }
    Ok(())
}

impl ScriptedProof {
    pub(crate) fn frame(self, binding: &ChannelBinding) -> Result<Vec<u8>> {
        use TestKey::{Entitlement, Other, Reply, Root};
        let prove_founded_with = |certificate, founding_keys| {
            Prover::new(certificate, proof_key(CLUSTER), founding_keys).frame(binding)
        };
        let prove = |certificate| prove_founded_with(certificate, vec![Root.public()]);
        Ok(match self {
            Self::Directly => prove(Root.certify(CLUSTER, None)),
            Self::ThroughKeySet => prove(Entitlement.certify(CLUSTER, Some(Root))),
            Self::LargestFrame => pad(Self::Directly.frame(binding)?, FRAME_BYTES_MAX)?,
            Self::OversizedFrame => pad(Self::Directly.frame(binding)?, FRAME_BYTES_MAX + 1)?,
            Self::SecondFoundingKey => {
                prove_founded_with(Root.certify(CLUSTER, None), vec![Root.public(), Other.public()])
            }
            Self::SelfSigned => prove(Other.certify(CLUSTER, None)),
            Self::SelfSignedKeySet => prove(Entitlement.certify(CLUSTER, Some(Other))),
            Self::ForgedSignature => prove(forged_certificate()?),
            Self::ReplyKey => prove(Reply.certify(CLUSTER, Some(Root))),
            Self::OtherCluster => prove(Root.certify(OTHER_CLUSTER, None)),
            Self::WrongDocumentType => prove(certificate_of_wrong_type()?),
            Self::NoCertificate => FRAME_WITHOUT_CERTIFICATE.to_vec(),
        })
    }
}

impl TestKey {
    /// Signs a certificate. With `key_set_root`, it comes with a key set that this root has signed.
    fn certify(self, cluster: ClusterId, key_set_root: Option<Self>) -> ClusterCertificate {
        let key_set = key_set_root.map(Self::sign_key_set);
        let certified_key = proof_key(cluster).public();
        ClusterCertificate::issue(cluster, certified_key, &self.secret(), key_set.as_deref())
    }

    fn sign_key_set(self) -> Vec<u8> {
        let signers = [(Self::Entitlement, KeyUse::Entitlement), (Self::Reply, KeyUse::Reply)]
            .map(|(key, used_for)| NamedKey { public: PublicKey(key.public()), used_for });
        let unused_exchange_key = PublicKey([9; 32]);
        KeySet::new(1, signers.to_vec(), vec![unused_exchange_key]).sign(&self.secret())
    }

    fn public(self) -> [u8; 32] {
        self.secret().verifying_key().to_bytes()
    }

    fn secret(self) -> SigningKey {
        SigningKey::from_bytes(&[self as u8; 32])
    }
}

fn proof_key(cluster: ClusterId) -> ProofKey {
    ProofKey::derive(&[cluster.0[0]; 32])
}

/// Appends spaces, which JSON allows, until the frame's body has `body_bytes`.
fn pad(mut frame: Vec<u8>, body_bytes: usize) -> Result<Vec<u8>> {
    let header = u32::try_from(body_bytes)?.to_be_bytes();
    frame[..header.len()].copy_from_slice(&header);
    frame.resize(header.len() + body_bytes, b' ');
    Ok(frame)
}

fn forged_certificate() -> Result<ClusterCertificate> {
    let text = TestKey::Other.certify(CLUSTER, None).to_text();
    let forged = text.replace(&key_id(&TestKey::Other.public()), &key_id(&TestKey::Root.public()));
    Ok(ClusterCertificate::parse(forged.as_bytes())?)
}

fn certificate_of_wrong_type() -> Result<ClusterCertificate> {
    let entitlement = DocumentType {
        payload_type: "application/vnd.leasehold.entitlement.v1+json",
        name: "an entitlement",
        bytes_max: FRAME_BYTES_MAX,
    };
    let content = CertifiedCluster { cluster: CLUSTER, proof_key: proof_key(CLUSTER).public() };
    let envelope = entitlement.sign(&serde_json::to_vec(&content)?, [&TestKey::Root.secret()]);
    Ok(serde_json::from_value(serde_json::json!({ "certificate": String::from_utf8(envelope)? }))?)
}
