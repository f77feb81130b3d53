//! Finds where the messages of a gRPC request end. Each one follows a prefix with its length.

/// Follows a request's bytes, in whatever parts they arrive.
#[derive(Debug, Default)]
pub struct GrpcFrameTracker {
    missing: usize,
    /// How many bytes of the next prefix were read.
    prefix_read: usize,
    /// The message's length, once its prefix is complete. The flag is shifted out.
    length: u32,
}

impl GrpcFrameTracker {
    /// A prefix has a flag, and the length in four bytes, the highest first.
    pub const PREFIX_BYTES: usize = 5;

    /// The bytes of the current message that were announced and have not arrived.
    #[must_use]
    pub fn missing(&self) -> usize {
        self.missing
    }

    /// Follows the next part of the request.
    pub fn advance(&mut self, mut part: &[u8]) {
        loop {
            let of_message = self.missing.min(part.len());
            self.missing -= of_message;
            let Some((&of_prefix, rest)) = part[of_message..].split_first() else { return };
            part = rest;
            self.length = (self.length << u8::BITS) | u32::from(of_prefix);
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
    fn the_missing_bytes_are_the_same_for_parts_of_any_size() {
        let messages: [&[u8]; 3] = [&[0, 0, 0, 0, 2, 9, 9], &[0, 0, 0, 0, 0], &[1, 0, 1, 0, 3, 9]];
        let request = messages.concat();
        for size in 1..=request.len() {
            let mut framing = GrpcFrameTracker::default();
            request.chunks(size).for_each(|part| framing.advance(part));
            assert_eq!(framing.missing(), 0x1_0002, "parts of {size}");
        }
    }
}
