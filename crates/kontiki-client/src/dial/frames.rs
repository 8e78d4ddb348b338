//! Finds the boundaries of HTTP/2 frames in one direction of a connection (RFC 9113, section 4.1).
//! It reads only the frame headers and validates nothing: the HTTP/2 library does that.

/// The length of a frame header.
pub(super) const HEADER_BYTES: usize = 9;
/// The connection preface, which a client sends before its first frame.
pub(super) const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

/// The frame types that carry a header block: HEADERS, PUSH_PROMISE and CONTINUATION.
const HEADER_BLOCK_TYPES: [u8; 3] = [0x1, 0x5, 0x9];
/// The flag that marks the last frame of a header block.
const END_HEADERS: u8 = 0x4;

/// The position in a stream of frames.
pub(super) struct Frames {
    /// The bytes that remain before the next header.
    skip: usize,
    header: [u8; HEADER_BYTES],
    /// The number of bytes of `header` that have been filled so far.
    filled: usize,
    /// Whether HTTP/2 allows only one kind of frame next: the initial SETTINGS, or the continuation
    /// of a header block.
    is_next_prescribed: bool,
}

impl Frames {
    /// Starts tracking a stream whose first frame follows a preface of this length.
    pub(super) fn after(preface_bytes: usize) -> Self {
        Self { skip: preface_bytes, header: [0; HEADER_BYTES], filled: 0, is_next_prescribed: true }
    }

    /// Advances over `bytes`, and calls `found` with the type and the flags of each frame that
    /// begins.
    pub(super) fn advance(&mut self, mut bytes: &[u8], mut found: impl FnMut(u8, u8)) {
        loop {
            let skipped = self.skip.min(bytes.len());
            self.skip -= skipped;
            bytes = &bytes[skipped..];
            let taken = bytes.len().min(HEADER_BYTES - self.filled);
            self.header[self.filled..self.filled + taken].copy_from_slice(&bytes[..taken]);
            self.filled += taken;
            bytes = &bytes[taken..];
            if self.filled < HEADER_BYTES {
                return;
            }
            let [high, middle, low, kind, flags, ..] = self.header;
            self.skip = u32::from_be_bytes([0, high, middle, low]) as usize;
            self.filled = 0;
            self.is_next_prescribed =
                HEADER_BLOCK_TYPES.contains(&kind) && flags & END_HEADERS == 0;
            found(kind, flags);
        }
    }

    /// Whether an extension frame may be inserted at this position.
    pub(super) fn allows_insertion(&self) -> bool {
        self.skip == 0 && self.filled == 0 && !self.is_next_prescribed
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn frames_are_found_however_the_bytes_are_divided() {
        let frame = |kind: u8, flags: u8, length: u16| {
            [&[0][..], &length.to_be_bytes(), &[kind, flags, 0, 0, 0, 1], &vec![6; length.into()]]
                .concat()
        };
        let parts = [
            PREFACE.to_vec(),
            frame(4, 0, 0),
            frame(1, 0, 5),
            frame(9, END_HEADERS, 2),
            frame(0, 1, 300),
        ];
        let end_of = |part: usize| parts[..=part].concat().len();
        for piece in [1, 2, 7, 9, 10, 1000] {
            let mut frames = Frames::after(PREFACE.len());
            let mut found = Vec::new();
            let mut position = 0;
            for bytes in parts.concat().chunks(piece) {
                frames.advance(bytes, |kind, flags| found.push((kind, flags)));
                position += bytes.len();
                let is_allowed = [end_of(1), end_of(3), end_of(4)].contains(&position);
                assert_eq!(
                    frames.allows_insertion(),
                    is_allowed,
                    "after {position} bytes, in pieces of {piece}"
                );
            }
            assert_eq!(found, [(4, 0), (1, 0), (9, END_HEADERS), (0, 1)]);
        }
    }
}
