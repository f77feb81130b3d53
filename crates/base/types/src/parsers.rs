//! Versioning of the rules for checking and interpreting a signed document, so that replaying the
//! Raft log gives the same result in every release. One version of the rules is called a *parser*.
//!
//! The log names the parser of each document, and a node reads its log from the start. So a
//! released parser is never removed, and its rules never change. The rules include the accepted
//! document formats. They also include the error texts, because the replicated event log stores
//! them. Different rules get a new parser, whose number is the *format level* that introduces it. A
//! cluster's format level says what all of its nodes can read, even if they run different releases.

/// The numbers of all parsers of one kind of document, in ascending order. The first one is 1.
#[derive(Clone, Copy, Debug)]
pub struct ParserVersions(pub(crate) &'static [u32]);

impl ParserVersions {
    #[must_use]
    pub fn contains(self, parser: u32) -> bool {
        self.0.contains(&parser)
    }

    #[must_use]
    pub const fn newest(self) -> u32 {
        self.0[self.0.len() - 1]
    }

    /// The parser for new documents at a format level: the newest one that all nodes have. With the
    /// parsers 1 and 3, for example, level 2 uses parser 1.
    #[must_use]
    pub fn at_level(self, level: u32) -> u32 {
        self.0.iter().copied().rfind(|parser| *parser <= level).unwrap_or(self.0[0])
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{entitlement, exchange};

    #[test]
    fn a_new_parser_keeps_the_old_one_and_is_used_only_from_its_level_on() {
        let parsers = ParserVersions(&[1, 3]);
        assert_eq!([1, 2, 3].map(|parser| parsers.contains(parser)), [true, false, true]);
        assert_eq!([0, 1, 2, 3, 4].map(|level| parsers.at_level(level)), [1, 1, 1, 3, 3]);
        assert_eq!(parsers.newest(), 3);
    }

    #[test]
    fn the_released_levels_keep_their_parsers() {
        for parsers in [entitlement::PARSERS, exchange::PARSERS] {
            assert_eq!([1, 2, 3].map(|level| parsers.at_level(level)), [1, 1, 1]);
            assert!(parsers.contains(1) && !parsers.contains(0) && !parsers.contains(2));
        }
    }
}
