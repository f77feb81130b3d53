//! An incremental parser for gRPC's length-prefixed framing. Each message of a request follows a
//! prefix with its length. The parser stores no message. It only tells the memory limits how many
//! bytes a client has announced and not yet sent.

/// Tracks the message boundaries of a request body, which may arrive in chunks of any size.
#[derive(Debug, Default)]
pub struct GrpcFrameTracker {
    /// The bytes of the current message that have not arrived yet.
    missing: usize,
    /// How many bytes of the next prefix were read.
    prefix_read: usize,
    /// The last four prefix bytes that were read. When the prefix is complete, its flag byte has
    /// been shifted out, and this is the message's length.
    length: u32,
}

impl GrpcFrameTracker {
    /// A prefix is a flag byte, then the length as a big-endian `u32`.
    pub const PREFIX_BYTES: usize = 5;

    /// The bytes of the current message that were announced and have not arrived.
    #[must_use]
    pub fn missing(&self) -> usize {
        self.missing
    }

    /// Consumes the next chunk of the request body.
    pub fn advance(&mut self, mut chunk: &[u8]) {
        loop {
            // Skip what belongs to the current message. A byte after that is part of a prefix.
            let message_bytes = self.missing.min(chunk.len());
            self.missing -= message_bytes;
            let Some((&prefix_byte, rest)) = chunk[message_bytes..].split_first() else { return };
            chunk = rest;
            self.length = (self.length << u8::BITS) | u32::from(prefix_byte);
            self.prefix_read = (self.prefix_read + 1) % Self::PREFIX_BYTES;
            if self.prefix_read == 0 {
                self.missing = self.length as usize;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_missing_bytes_are_the_same_for_chunks_of_any_size() {
        let messages: [&[u8]; 3] = [&[0, 0, 0, 0, 2, 9, 9], &[0, 0, 0, 0, 0], &[1, 0, 1, 0, 3, 9]];
        let request = messages.concat();
        for size in 1..=request.len() {
            let mut framing = GrpcFrameTracker::default();
            request.chunks(size).for_each(|chunk| framing.advance(chunk));
            assert_eq!(framing.missing(), 0x1_0002, "parts of {size}");
        }
    }
}
