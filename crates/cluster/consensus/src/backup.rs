//! The backup file: one node's applied ledger, without the allocations, which a restore drops.
//!
//! ```text
//! "LHBACKUP" | format u32 | length of the file u64 | content | SHA-256 of all before   (little-endian)
//! ```
//!
//! Every later format keeps this frame. So a file that is cut short, a damaged one and one of a
//! later version each get their own message. The content is a [`Backup`] in the log's encoding.

use std::io;

use leasehold_ledger::id::{ClusterId, NodeId};
use leasehold_ledger::{InvariantViolation, Ledger, Level, SupportedLevels, UnsupportedLevel};
use leasehold_types::certificate::RotationState;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use crate::codec;
use crate::consensus::Consensus;
use crate::recovery::position_of;

const MAGIC: &[u8; 8] = b"LHBACKUP";
const FORMAT: u32 = 1;
const FRAME_HEADER_BYTES: usize = 20;
const CHECKSUM_BYTES: usize = 32;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Backup {
    pub header: BackupHeader,
    pub ledger: Ledger,
    /// The authorities of nodes and of clients in the secret of the node that saved it. Release 0.6.0 ignores this.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub authorities: Option<[RotationState; 2]>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupHeader {
    pub cluster: ClusterId,
    /// The node that saved the backup.
    pub node: NodeId,
    /// The Raft term and the index of the last entry in the ledger.
    pub term: u64,
    pub index: u64,
    pub saved_unix_ms: i64,
    pub level: Level,
}

/// Decodes only the header. This version may be unable to decode the ledger of a later level.
#[derive(Deserialize)]
struct BackupProbe {
    header: BackupHeader,
}

/// Why a file can't be restored. The text continues a sentence that begins with the file.
#[derive(Debug, thiserror::Error)]
pub enum InvalidBackup {
    #[error("is empty")]
    Empty,
    #[error("is no file of `leasehold backup save`; if it is packed or encrypted, undo that first")]
    NotABackup,
    #[error("is cut short: it has only {bytes} bytes")]
    CutShort { bytes: usize },
    #[error("is damaged: its checksum does not match")]
    Damaged,
    #[error(
        "has format {format}, and this version of leasehold reads {FORMAT}: install the version \
         that saved it, or a later one"
    )]
    NewerFormat { format: u32 },
    #[error("is too new: {0}")]
    NewerLevel(UnsupportedLevel),
    #[error("can't be read: {0}")]
    Undecodable(io::Error),
    #[error("has a ledger that breaks a rule: {0}")]
    Inconsistent(InvariantViolation),
}

impl Consensus {
    /// A backup of the applied ledger. It needs no leader, because a restore is safe from any
    /// committed state. `None` if the node has no ledger yet.
    #[must_use]
    pub fn capture_backup(&self, saved_unix_ms: i64) -> Option<Backup> {
        let (applied, mut ledger) = self.inner.machine.capture_without_allocations();
        let status = self.status();
        for (node, peer) in status.voters.into_iter().chain(status.learners) {
            ledger.keep_address(node, &self.address(node).unwrap_or(peer.address));
        }
        let position = position_of(applied?);
        let header = BackupHeader {
            cluster: ledger.bootstrap_config()?.cluster,
            node: self.node(),
            term: position.term,
            index: position.index,
            saved_unix_ms,
            level: ledger.level(),
        };
        Some(Backup { header, ledger, authorities: None })
    }
}

impl Backup {
    /// Every backup file begins with these bytes.
    pub const MAGIC: &[u8; 8] = MAGIC;

    /// # Errors
    /// None: a ledger can always be encoded.
    pub fn to_bytes(&self) -> io::Result<Vec<u8>> {
        Ok(frame(FORMAT, &codec::encode(self)?))
    }

    /// Reads and checks what [`Backup::to_bytes`] wrote.
    ///
    /// # Errors
    /// The bytes can't be restored by this version.
    pub fn from_bytes(bytes: &[u8]) -> Result<Self, InvalidBackup> {
        let content = unframe(bytes)?;
        let BackupProbe { header } =
            codec::decode(content, "its header").map_err(InvalidBackup::Undecodable)?;
        SupportedLevels::THIS_BUILD
            .check_supported(header.level)
            .map_err(InvalidBackup::NewerLevel)?;
        let backup: Self =
            codec::decode(content, "its ledger").map_err(InvalidBackup::Undecodable)?;
        backup.ledger.check_untrusted().map_err(InvalidBackup::Inconsistent)?;
        Ok(backup)
    }
}

fn frame(format: u32, content: &[u8]) -> Vec<u8> {
    let length = (FRAME_HEADER_BYTES + content.len() + CHECKSUM_BYTES) as u64;
    let mut bytes = [MAGIC, &format.to_le_bytes()[..], &length.to_le_bytes(), content].concat();
    let checksum = Sha256::digest(&bytes);
    bytes.extend_from_slice(&checksum);
    bytes
}

fn unframe(bytes: &[u8]) -> Result<&[u8], InvalidBackup> {
    if bytes.is_empty() {
        return Err(InvalidBackup::Empty);
    }
    if !bytes.starts_with(MAGIC) && !MAGIC.starts_with(bytes) {
        return Err(InvalidBackup::NotABackup);
    }
    let cut_short = || InvalidBackup::CutShort { bytes: bytes.len() };
    let (checked, checksum) = bytes.split_last_chunk::<CHECKSUM_BYTES>().ok_or_else(cut_short)?;
    let after_magic = checked.get(MAGIC.len()..).ok_or_else(cut_short)?;
    let (format, after_format) = after_magic.split_first_chunk().ok_or_else(cut_short)?;
    let (length, content) = after_format.split_first_chunk().ok_or_else(cut_short)?;
    if Sha256::digest(checked)[..] != checksum[..] {
        let is_short = (bytes.len() as u64) < u64::from_le_bytes(*length);
        return Err(if is_short { cut_short() } else { InvalidBackup::Damaged });
    }
    match u32::from_le_bytes(*format) {
        FORMAT => Ok(content),
        format => Err(InvalidBackup::NewerFormat { format }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn backup(level: u32) -> Backup {
        let header = BackupHeader {
            cluster: ClusterId([7; 16]),
            node: NodeId(2),
            term: 3,
            index: 4,
            saved_unix_ms: 5,
            level: Level(level),
        };
        Backup { header, ledger: Ledger::default(), authorities: None }
    }

    #[test]
    fn a_file_that_can_not_be_restored_is_refused_with_its_cause() {
        let bytes = backup(2).to_bytes().unwrap();
        assert_eq!(Backup::from_bytes(&bytes).unwrap(), backup(2));
        let cause = |bytes: &[u8]| Backup::from_bytes(bytes).unwrap_err().to_string();
        assert_eq!(cause(b""), "is empty");
        assert!(cause(b"\x1f\x8b\x08").contains("packed"));
        for length in 1..bytes.len() {
            assert!(cause(&bytes[..length]).starts_with("is cut short"), "{length}");
        }
        for index in FRAME_HEADER_BYTES..bytes.len() {
            let mut flipped = bytes.clone();
            flipped[index] ^= 1;
            assert!(cause(&flipped).starts_with("is damaged"), "{index}");
        }
        assert!(cause(&frame(FORMAT + 1, b"")).starts_with("has format 2"));
        assert!(cause(&backup(99).to_bytes().unwrap()).contains("format level 99"));
    }

    /// The golden files of the format levels pin the bytes of the ledger.
    #[test]
    fn the_bytes_before_the_ledger_never_change() {
        let bytes = backup(2).to_bytes().unwrap();
        assert!(bytes.starts_with(b"LHBACKUP\x01\0\0\0"));
        let header = [
            &b"\x01\x82\xa6header\x86\xa7cluster\xdc\0\x10"[..],
            &[7; 16],
            b"\xa4node\x02\xa4term\x03\xa5index\x04\xadsaved_unix_ms\x05\xa5level\x02\xa6ledger",
        ];
        assert!(
            bytes[FRAME_HEADER_BYTES..].starts_with(&header.concat()),
            "{}",
            bytes.escape_ascii()
        );
    }
}
