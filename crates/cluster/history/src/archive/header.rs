//! What the archive keeps in memory of each stored block.
//!
//! A query for a year reads 400 blocks, and spends much of its time on seeks from part to part. The
//! header saves those for the parts that every query needs, and for lost calls, which most days lack.

use std::ops::Range;

use super::{names_with_prefix, only_name};
use crate::{HistoryBlock, TenantColumns};

/// The parts that belong to no feature. Together they have a few hundred bytes.
const COMMON_NAMES: [&str; 3] = ["", HistoryBlock::CALLS_PREFIX, TenantColumns::PREFIX];

#[derive(Debug, PartialEq, Eq)]
pub(super) struct BlockHeader {
    /// In the order of [`COMMON_NAMES`].
    common_parts: [Option<Vec<u8>>; 3],
    has_lost_calls: bool,
}

/// What a header knows of a part.
pub(super) enum HeaderLookup<'a> {
    Found(&'a [u8]),
    Missing,
    /// The part has to be looked up on the disk.
    Unknown,
}

impl BlockHeader {
    /// The names of the parts that [`BlockHeader::new`] needs, in ascending order.
    pub(super) fn source_names() -> [Range<String>; 3] {
        [
            only_name(String::new()),
            names_with_prefix(HistoryBlock::CALLS_PREFIX),
            only_name(TenantColumns::PREFIX.to_owned()),
        ]
    }

    pub(super) fn new(parts: &[(String, Vec<u8>)]) -> Self {
        let common_parts = COMMON_NAMES.map(|common| {
            parts.iter().find(|(name, _)| name == common).map(|(_, part)| part.clone())
        });
        Self { common_parts, has_lost_calls: parts.iter().any(|(name, _)| is_lost_calls(name)) }
    }

    pub(super) fn look_up(&self, name: &str) -> HeaderLookup<'_> {
        match COMMON_NAMES.iter().position(|common| *common == name) {
            Some(index) => self.common_parts[index]
                .as_deref()
                .map_or(HeaderLookup::Missing, HeaderLookup::Found),
            None if is_lost_calls(name) && !self.has_lost_calls => HeaderLookup::Missing,
            None => HeaderLookup::Unknown,
        }
    }
}

fn is_lost_calls(name: &str) -> bool {
    name.strip_prefix(HistoryBlock::CALLS_PREFIX).is_some_and(|feature| !feature.is_empty())
}
