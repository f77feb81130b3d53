//! The metadata file of a data directory, and the state machine of a node's cluster membership that
//! it stores. The file is named `stamp`. It is text, so that an operator can read it:
//!
//! ```text
//! leasehold data directory
//! format 9
//! node 3
//! incarnation f0f1f2f3f4f5f6f7f8f9fafbfcfdfeff
//! file 8123 1764550000.123456789
//! standing member
//! cluster 000102030405060708090a0b0c0d0e0f
//! generation a0a1a2a3a4a5a6a7a8a9aaabacadaeaf
//! checksum 6d4581f2
//! ```
//!
//! * `incarnation` is the random id of this directory.
//! * `file` is the inode and the creation time of the metadata file itself. Each start writes a new
//!   file. So a node notices if its directory is a copy, or if an earlier state was copied over it.
//! * `standing` is the [`MembershipState`].
//! * `generation` is a secret id that tells apart two clusters with the same cluster id.
//!
//! The format comes first, so that a later version may change everything after it. `cluster` and
//! `generation` are `none` if the node doesn't have them yet.
//!
//! The directory of a development node has another first line. So no version of the software,
//! however old, opens it for a production node.

use std::fmt;
use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

use leasehold_types::names::{ClusterId, Generation, Incarnation, NodeId, ProcessId};

use crate::error::OpenError;
use crate::files;

/// The format of the metadata and of the other files in the data directory. Only this node reads
/// them. The replicated state, which all nodes share, has a separate version. `CONTRIBUTING.md`
/// lists the formats that later versions must be able to read.
pub(crate) const FORMAT: u32 = 9;
const FILE_NAME: &str = "stamp";
const TITLE: &str = "leasehold data directory";
const DEVELOPMENT_TITLE: &str = "leasehold development directory";

/// A node's membership state: its cluster, if any, and whether its membership is settled.
///
/// ```text
///           init                         the bootstrap is in the log
///  Fresh ──────────▶ Bootstrapping ──────────────────────────────────▶ Member
///    │ ▲                                                                 ▲
///    │ └─ rejected ┐                                                     │
///    └────────────▶ Joining ─────────────────────────────────────────────┘
///          join                the leader's response, or its first entries
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq, strum_macros::IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
pub enum MembershipState {
    /// The node belongs to no cluster.
    Fresh,
    /// The node is bootstrapping this cluster. If that is interrupted, the node resumes it, and
    /// never bootstraps another cluster.
    #[strum(serialize = "founding")]
    Bootstrapping {
        cluster: ClusterId,
        generation: Generation,
    },
    /// The node has asked to join, or is about to, and doesn't know whether it was admitted. It
    /// answers when the cluster connects to it, and accepts the cluster's entries. It neither votes
    /// nor bootstraps a cluster.
    Joining {
        cluster: ClusterId,
    },
    Member {
        cluster: ClusterId,
        generation: Generation,
    },
}

/// Why a node can't change to the requested state.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{membership_state} already: {attempted} needs an empty data directory")]
pub struct InvalidMembershipTransition {
    pub membership_state: MembershipState,
    pub attempted: &'static str,
}

/// Persists a node's membership state: in a data directory, or in a simulation's memory. The
/// provided methods compute a transition, and then store its result.
pub trait MembershipStore: Send + Sync + 'static {
    fn node(&self) -> NodeId;

    fn membership_state(&self) -> MembershipState;

    /// Records the node's new membership state.
    ///
    /// # Errors
    /// The state can't be written.
    fn set_membership_state(&mut self, membership_state: MembershipState) -> Result<(), OpenError>;

    /// The record of the node's newest recovery. `None` if it had none.
    ///
    /// # Errors
    /// The record can't be read.
    fn read_seal(&self) -> Result<Option<Vec<u8>>, OpenError>;

    /// Replaces the record of the node's newest recovery. On return, it is on disk.
    ///
    /// # Errors
    /// The record can't be written.
    fn write_seal(&mut self, seal: &[u8]) -> Result<(), OpenError>;

    /// Records whether the directory is restored only as a rehearsal.
    ///
    /// # Errors
    /// The record can't be written.
    fn set_rehearsal(&mut self, is_rehearsal: bool) -> Result<(), OpenError>;

    /// Writes the record again if someone has emptied or deleted it. The next start needs it.
    ///
    /// # Errors
    /// The record can't be written.
    fn repair(&self) -> Result<(), OpenError> {
        Ok(())
    }

    /// Records that `process` has opened a node lease, its right to grant licenses. The next
    /// process can take over without waiting for that lease to expire, if it names the processes
    /// that ran before it. A failure does no harm: that list only gets longer than necessary.
    ///
    /// # Errors
    /// The record can't be written.
    fn record_lease_opened(&self, process: ProcessId) -> Result<(), OpenError>;

    /// Starts to bootstrap `cluster`. If the node is already bootstrapping another cluster, it
    /// resumes that one. Returns the cluster that the node bootstraps.
    ///
    /// # Errors
    /// The node is joining a cluster or belongs to one, or its state can't be written.
    fn begin_bootstrap(
        &mut self,
        cluster: ClusterId,
        generation: Generation,
    ) -> Result<(ClusterId, Generation), OpenError> {
        let next = self.membership_state().on_bootstrap(cluster, generation);
        let next =
            next.map_err(|transition| OpenError::WrongState { node: self.node(), transition })?;
        self.set_membership_state(next)?;
        Ok(next.generation().unwrap_or((cluster, generation)))
    }

    /// Records that the node joins `cluster`. This must be on disk before the node asks to join.
    ///
    /// # Errors
    /// The node is bootstrapping a cluster, belongs to or joins another one, or its state can't be
    /// written.
    fn begin_joining(&mut self, cluster: ClusterId) -> Result<(), OpenError> {
        let next = self.membership_state().on_join(cluster);
        let next =
            next.map_err(|transition| OpenError::WrongState { node: self.node(), transition })?;
        self.set_membership_state(next)
    }

    /// Records that the cluster has rejected the node permanently. The node belongs to no cluster
    /// again, as if it had never asked.
    ///
    /// # Errors
    /// The state can't be written.
    fn abort_joining(&mut self) -> Result<(), OpenError> {
        self.set_membership_state(self.membership_state().on_join_refused())
    }

    /// Records permanently that the node is a member of the cluster that it bootstrapped or joined.
    ///
    /// # Errors
    /// The node neither bootstrapped nor joined that cluster, or its state can't be written.
    fn become_member(
        &mut self,
        cluster: ClusterId,
        generation: Generation,
    ) -> Result<(), OpenError> {
        let next = self.membership_state().on_admitted(cluster, generation);
        let next =
            next.map_err(|transition| OpenError::WrongState { node: self.node(), transition })?;
        self.set_membership_state(next)
    }
}

/// The text continues a sentence that begins with the node, such as "node 3".
impl fmt::Display for MembershipState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Fresh => write!(f, "belongs to no cluster"),
            Self::Bootstrapping { cluster, .. } => write!(f, "is founding cluster {cluster}"),
            Self::Joining { cluster } => write!(f, "is joining cluster {cluster}"),
            Self::Member { cluster, .. } => write!(f, "belongs to cluster {cluster}"),
        }
    }
}

impl MembershipState {
    #[must_use]
    pub fn cluster(&self) -> Option<ClusterId> {
        match self {
            Self::Fresh => None,
            Self::Bootstrapping { cluster, .. }
            | Self::Joining { cluster }
            | Self::Member { cluster, .. } => Some(*cluster),
        }
    }

    /// The cluster and the generation that the node's messages carry. `None` if the node doesn't
    /// know its generation yet.
    #[must_use]
    pub fn generation(&self) -> Option<(ClusterId, Generation)> {
        match self {
            Self::Fresh | Self::Joining { .. } => None,
            Self::Bootstrapping { cluster, generation } | Self::Member { cluster, generation } => {
                Some((*cluster, *generation))
            }
        }
    }

    /// The state of a node that is told to bootstrap `cluster`. If it is already bootstrapping
    /// another one, it keeps that one.
    ///
    /// # Errors
    /// The node is joining a cluster or belongs to one.
    pub fn on_bootstrap(
        self,
        cluster: ClusterId,
        generation: Generation,
    ) -> Result<Self, InvalidMembershipTransition> {
        match self {
            Self::Fresh => Ok(Self::Bootstrapping { cluster, generation }),
            Self::Bootstrapping { .. } => Ok(self),
            Self::Joining { .. } | Self::Member { .. } => {
                Err(self.invalid_transition("founding a cluster"))
            }
        }
    }

    /// The state of a node that is told to join `cluster`, before it asks any other node. If the
    /// node is already a member of `cluster`, its state doesn't change. It may still ask to join
    /// again, because the log entry that admitted it may have been lost.
    ///
    /// # Errors
    /// The node is bootstrapping a cluster, or is joining or a member of another one.
    pub fn on_join(self, cluster: ClusterId) -> Result<Self, InvalidMembershipTransition> {
        match self {
            Self::Fresh => Ok(Self::Joining { cluster }),
            Self::Joining { cluster: current_cluster }
            | Self::Member { cluster: current_cluster, .. }
                if current_cluster == cluster =>
            {
                Ok(self)
            }
            Self::Bootstrapping { .. } | Self::Joining { .. } | Self::Member { .. } => {
                Err(self.invalid_transition("joining a cluster"))
            }
        }
    }

    /// The state of a node that was rejected permanently. It is as if the node had never asked to
    /// join.
    #[must_use]
    pub fn on_join_refused(self) -> Self {
        match self {
            Self::Joining { .. } => Self::Fresh,
            Self::Fresh | Self::Bootstrapping { .. } | Self::Member { .. } => self,
        }
    }

    /// The state of a node that has become a member of the cluster that it bootstrapped or joined.
    ///
    /// # Errors
    /// The node neither bootstrapped nor joined that cluster.
    pub fn on_admitted(
        self,
        cluster: ClusterId,
        generation: Generation,
    ) -> Result<Self, InvalidMembershipTransition> {
        let member = Self::Member { cluster, generation };
        match self {
            Self::Joining { cluster: current_cluster } if current_cluster == cluster => Ok(member),
            Self::Bootstrapping { cluster: current_cluster, generation: current_generation }
            | Self::Member { cluster: current_cluster, generation: current_generation }
                if (current_cluster, current_generation) == (cluster, generation) =>
            {
                Ok(member)
            }
            Self::Fresh
            | Self::Bootstrapping { .. }
            | Self::Joining { .. }
            | Self::Member { .. } => Err(self.invalid_transition("membership of another cluster")),
        }
    }

    fn invalid_transition(self, attempted: &'static str) -> InvalidMembershipTransition {
        InvalidMembershipTransition { membership_state: self, attempted }
    }

    /// The state's name in the metadata file, which says `founding` for bootstrapping.
    fn name(&self) -> &'static str {
        self.into()
    }

    fn from_parts(
        name: &str,
        cluster: Option<ClusterId>,
        generation: Option<Generation>,
    ) -> Option<Self> {
        match (name, cluster, generation) {
            ("fresh", None, None) => Some(Self::Fresh),
            ("founding", Some(cluster), Some(generation)) => {
                Some(Self::Bootstrapping { cluster, generation })
            }
            ("joining", Some(cluster), None) => Some(Self::Joining { cluster }),
            ("member", Some(cluster), Some(generation)) => {
                Some(Self::Member { cluster, generation })
            }
            _ => None,
        }
    }
}

/// The content of the metadata file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct DirectoryMetadata {
    pub(crate) node: NodeId,
    pub(crate) incarnation: Incarnation,
    pub(crate) membership_state: MembershipState,
    pub(crate) is_development: bool,
}

/// Metadata that was read from disk.
pub(crate) struct LoadedMetadata {
    pub(crate) metadata: DirectoryMetadata,
    /// Whether the metadata is still in the file that it was written to. If not, the directory is a
    /// copy.
    pub(crate) is_original: bool,
}

impl DirectoryMetadata {
    pub(crate) fn read(directory: &Path) -> Result<Option<LoadedMetadata>, OpenError> {
        let io_error = |source| OpenError::io(directory, "reading the stamp", source);
        let mut file = match File::open(directory.join(FILE_NAME)) {
            Ok(file) => file,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(error) => return Err(io_error(error)),
        };
        let mut bytes = Vec::new();
        file.read_to_end(&mut bytes).map_err(io_error)?;
        let actual_identity = files::identity(&file).map_err(io_error)?;
        let loaded = parse(&bytes).map(|(metadata, recorded_identity)| LoadedMetadata {
            metadata,
            is_original: files::is_same_file(&recorded_identity, &actual_identity),
        });
        loaded.map(Some).map_err(|error| match error {
            MetadataParseError::NewerFormat(found) => {
                OpenError::NewerFormat { path: directory.to_owned(), found, supported: FORMAT }
            }
            MetadataParseError::OlderFormat(found) => {
                OpenError::OlderFormat { path: directory.to_owned(), found, supported: FORMAT }
            }
            MetadataParseError::Damaged(reason) => {
                OpenError::DamagedMetadata { path: directory.to_owned(), reason: reason.to_owned() }
            }
        })
    }

    /// Whether the metadata file exists and is not empty.
    pub(crate) fn exists(directory: &Path) -> bool {
        directory.join(FILE_NAME).metadata().is_ok_and(|file| file.len() > 0)
    }

    pub(crate) fn write(&self, directory: &Path) -> Result<(), OpenError> {
        files::replace_with_identity(&directory.join(FILE_NAME), |file_identity| {
            self.to_text(file_identity).into_bytes()
        })
        .map_err(|source| OpenError::io(directory, "writing the stamp", source))
    }

    fn to_text(&self, file_identity: &str) -> String {
        let Self { node, incarnation, membership_state, is_development } = self;
        let title = if *is_development { DEVELOPMENT_TITLE } else { TITLE };
        let cluster = format_optional_id(membership_state.cluster());
        let generation =
            format_optional_id(membership_state.generation().map(|(_, generation)| generation));
        let state_name = membership_state.name();
        let body = format!(
            "{title}\nformat {FORMAT}\nnode {node}\nincarnation {incarnation}\nfile {file_identity}\n\
             standing {state_name}\ncluster {cluster}\ngeneration {generation}\n"
        );
        let checksum = crc32c::crc32c(body.as_bytes());
        format!("{body}checksum {checksum:08x}\n")
    }
}

fn format_optional_id(id: Option<impl fmt::Display>) -> String {
    id.map_or_else(|| "none".to_owned(), |id| id.to_string())
}

#[derive(Debug, PartialEq, Eq)]
enum MetadataParseError {
    NewerFormat(u32),
    OlderFormat(u32),
    Damaged(&'static str),
}

/// Returns the metadata, and the identity of the file that it was written to.
fn parse(bytes: &[u8]) -> Result<(DirectoryMetadata, String), MetadataParseError> {
    let text =
        std::str::from_utf8(bytes).map_err(|_| MetadataParseError::Damaged("it is not text"))?;
    let mut lines = text.lines();
    let is_development = match lines.next() {
        Some(TITLE) => false,
        Some(DEVELOPMENT_TITLE) => true,
        _ => return Err(MetadataParseError::Damaged("its first line is unknown")),
    };
    let format = field(lines.next(), "format ").and_then(|number| number.parse().ok());
    match format {
        None => return Err(MetadataParseError::Damaged("its format can't be read")),
        Some(newer) if newer > FORMAT => return Err(MetadataParseError::NewerFormat(newer)),
        Some(older) if older < FORMAT => return Err(MetadataParseError::OlderFormat(older)),
        Some(_) => {}
    }
    let node = field(lines.next(), "node ").and_then(|number| number.parse().ok()).map(NodeId);
    let node = node.ok_or(MetadataParseError::Damaged("its node id can't be read"))?;
    let incarnation = field(lines.next(), "incarnation ").and_then(|id| id.parse().ok());
    let incarnation =
        incarnation.ok_or(MetadataParseError::Damaged("its incarnation can't be read"))?;
    let file_identity = field(lines.next(), "file ")
        .ok_or(MetadataParseError::Damaged("its file is missing"))?
        .to_owned();
    let state_name = field(lines.next(), "standing ")
        .ok_or(MetadataParseError::Damaged("its standing is missing"))?;
    let cluster = parse_optional_id(field(lines.next(), "cluster "))
        .ok_or(MetadataParseError::Damaged("its cluster id can't be read"))?;
    let generation = parse_optional_id(field(lines.next(), "generation "))
        .ok_or(MetadataParseError::Damaged("its generation can't be read"))?;
    let membership_state = MembershipState::from_parts(state_name, cluster, generation)
        .ok_or(MetadataParseError::Damaged("its standing does not go with its cluster"))?;
    let metadata = DirectoryMetadata { node, incarnation, membership_state, is_development };
    // Formatting the metadata again must give the same text, and with it the same checksum.
    if metadata.to_text(&file_identity) != text {
        return Err(MetadataParseError::Damaged("its checksum does not match"));
    }
    Ok((metadata, file_identity))
}

fn field<'a>(line: Option<&'a str>, name: &str) -> Option<&'a str> {
    line?.strip_prefix(name)
}

/// Parses an id. Returns `Some(None)` for the text `none`, and `None` if the text can't be read.
fn parse_optional_id<T: std::str::FromStr>(text: Option<&str>) -> Option<Option<T>> {
    match text? {
        "none" => Some(None),
        id => id.parse().ok().map(Some),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const CLUSTER: ClusterId = ClusterId([0, 1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 13, 14, 15]);
    const GENERATION: Generation = Generation([0xAA; 16]);
    const FILE_IDENTITY: &str = "81 17.5";

    fn sample_metadata(membership_state: MembershipState) -> DirectoryMetadata {
        let incarnation = Incarnation([0xF0; 16]);
        DirectoryMetadata { node: NodeId(3), incarnation, membership_state, is_development: false }
    }

    fn text(membership_state: MembershipState) -> String {
        sample_metadata(membership_state).to_text(FILE_IDENTITY)
    }

    #[test]
    fn the_text_of_the_metadata_file_never_changes() {
        let member = text(MembershipState::Member { cluster: CLUSTER, generation: GENERATION });
        let text = "leasehold data directory\nformat 9\nnode 3\n\
                    incarnation f0f0f0f0f0f0f0f0f0f0f0f0f0f0f0f0\nfile 81 17.5\nstanding member\n\
                    cluster 000102030405060708090a0b0c0d0e0f\n\
                    generation aaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaa\nchecksum ";
        assert!(member.starts_with(text), "{member}");
    }

    /// A file system may show creation times only after a kernel upgrade. Regression: after such an
    /// upgrade, a node took its own directory for a copy.
    #[test]
    fn an_unknown_creation_time_is_not_compared() {
        assert!(
            files::is_same_file("81 17.5", "81 17.5")
                && files::is_same_file("81 unknown", "81 17.5")
        );
        assert!(
            !files::is_same_file("81 17.5", "81 18.5")
                && !files::is_same_file("81 unknown", "82 17.5")
        );
    }

    #[test]
    fn every_membership_state_is_read_back() {
        for membership_state in [
            MembershipState::Fresh,
            MembershipState::Bootstrapping { cluster: CLUSTER, generation: GENERATION },
            MembershipState::Joining { cluster: CLUSTER },
            MembershipState::Member { cluster: CLUSTER, generation: GENERATION },
        ] {
            let read = parse(text(membership_state).as_bytes());
            assert_eq!(read, Ok((sample_metadata(membership_state), FILE_IDENTITY.to_owned())));
        }
    }

    #[test]
    fn any_changed_byte_is_noticed() {
        let valid = text(MembershipState::Joining { cluster: CLUSTER }).into_bytes();
        for position in 0..valid.len() {
            let mut corrupted = valid.clone();
            corrupted[position] ^= 0x01;
            assert!(parse(&corrupted).is_err(), "byte {position} of {}", valid.escape_ascii());
        }
        for length in 0..valid.len() {
            assert!(parse(&valid[..length]).is_err(), "cut to {length}");
        }
    }

    #[test]
    fn other_formats_are_told_apart_from_damage() {
        let next = FORMAT + 1;
        let later = format!("leasehold data directory\nformat {next}\nsomething new\n");
        assert_eq!(parse(later.as_bytes()), Err(MetadataParseError::NewerFormat(next)));
        for format in 1..FORMAT {
            let earlier = format!("leasehold data directory\nformat {format}\nnode 3\n");
            assert_eq!(parse(earlier.as_bytes()), Err(MetadataParseError::OlderFormat(format)));
        }
    }
}
