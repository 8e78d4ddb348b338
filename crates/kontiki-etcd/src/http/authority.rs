//! Overwrites the `:authority` header of each HTTP/2 request before the server reads it. etcd
//! clients put their endpoint setting there verbatim, such as `http://host:2379` or a list of
//! endpoints. Go's server accepts that, but `h2` rejects the call.
//!
//! **Invariant:** the encoded length never changes, and a replacement never decodes to a longer
//! value than the original. The server's HPACK dynamic table (RFC 7541) therefore never evicts an
//! entry before the client's table does.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
const NAME: &[u8] = b":authority";
/// The index of `:authority` in the HPACK static table.
const INDEX: u8 = 1;
const HEAD_BYTES: usize = 9;
const HEADERS: u8 = 0x1;
const CONTINUATION: u8 = 0x9;
const PADDED: u8 = 0x8;
const PRIORITY: u8 = 0x20;
const PRIORITY_BYTES: usize = 5;
/// The HPACK Huffman codes of `~` and `a`, with their lengths in bits. No character of an address
/// has a longer code than `~`.
const LONG: (u16, usize) = (0x1ffd, 13);
const SHORT: (u16, usize) = (0x3, 5);

/// Returns the byte at offset `at` of a dummy `:authority` value that is valid and encodes to
/// exactly `length` bytes.
fn filler(at: usize, length: usize, is_huffman: bool) -> u8 {
    let long_bits = 8 * length / LONG.1 * LONG.1;
    // HPACK allows at most seven bits of padding, so add a short code if more bits are left.
    let short_bits = if 8 * length - long_bits > 7 { SHORT.1 } else { 0 };
    let bit = |at: usize| match at.checked_sub(long_bits) {
        None => LONG.0 >> (LONG.1 - 1 - at % LONG.1) & 1 == 1,
        Some(at) => at >= short_bits || SHORT.0 >> (SHORT.1 - 1 - at) & 1 == 1,
    };
    if is_huffman {
        (8 * at..8 * at + 8).fold(0, |byte, at| byte << 1 | u8::from(bit(at)))
    } else {
        b'a'
    }
}

#[derive(Clone, Copy, Default, PartialEq)]
enum Kind {
    Name,
    Authority,
    #[default]
    Value,
}

/// A string literal in a header field.
#[derive(Clone, Copy, Default)]
struct Text {
    kind: Kind,
    is_huffman: bool,
    length: usize,
}

/// The parser state: what the next byte of a header block is.
#[derive(Clone, Copy, Default)]
enum Next {
    #[default]
    Field,
    /// A continuation byte of an index, which may be followed by a value.
    Index {
        has_value: bool,
    },
    Length(Kind),
    /// A continuation byte of a string's length. The number is the bit position at which the byte's
    /// bits are added.
    Longer(Text, u32),
    /// The byte of a string at this offset. The flag says whether the preceding bytes are a prefix
    /// of [`NAME`].
    Byte(Text, usize, bool),
}

impl Next {
    fn at(text: Text, at: usize, is_like: bool) -> Self {
        match text.kind {
            _ if at < text.length => Self::Byte(text, at, is_like),
            Kind::Name => Self::Length(if is_like && at == NAME.len() && !text.is_huffman {
                Kind::Authority
            } else {
                Kind::Value
            }),
            Kind::Authority | Kind::Value => Self::Field,
        }
    }

    fn after(self, byte: &mut u8) -> Self {
        let goes_on = *byte & 0x80 != 0;
        let low = usize::from(*byte & 0x7f);
        match self {
            Self::Field => {
                let (mask, has_value) = [(0x7f, false), (0x3f, true), (0x1f, false), (0x0f, true)]
                    [byte.leading_zeros().min(3) as usize];
                match *byte & mask {
                    index if index == mask => Self::Index { has_value },
                    _ if !has_value => Self::Field,
                    0 => Self::Length(Kind::Name),
                    index => {
                        Self::Length(if index == INDEX { Kind::Authority } else { Kind::Value })
                    }
                }
            }
            Self::Index { .. } if goes_on => self,
            Self::Index { has_value: true } => Self::Length(Kind::Value),
            Self::Index { has_value: false } => Self::Field,
            Self::Length(kind) => {
                let text = Text { kind, is_huffman: goes_on, length: low };
                if low == 0x7f { Self::Longer(text, 0) } else { Self::at(text, 0, true) }
            }
            Self::Longer(text, shift) => {
                // Truncating the length to 28 bits is harmless, because the server rejects any
                // length that needs more bits.
                let text =
                    Text { length: (text.length + (low << shift.min(21))) % (1 << 28), ..text };
                if goes_on {
                    Self::Longer(text, shift.min(21) + 7)
                } else {
                    Self::at(text, 0, true)
                }
            }
            Self::Byte(text, at, is_like) => {
                if text.kind == Kind::Authority {
                    *byte = filler(at, text.length, text.is_huffman);
                }
                Self::at(text, at + 1, is_like && NAME.get(at) == Some(byte))
            }
        }
    }
}

/// Parses and rewrites the client's byte stream, in chunks of any size.
#[derive(Default)]
struct Frames {
    /// The number of bytes received of the HTTP/2 connection preface.
    greeted: usize,
    is_other_protocol: bool,
    head: [u8; HEAD_BYTES],
    /// The number of bytes received of the current frame.
    at: usize,
    padding: usize,
    next: Next,
}

impl Frames {
    fn rewrite(&mut self, mut bytes: &mut [u8]) {
        while let Some(byte) = bytes.first_mut().filter(|_| !self.is_other_protocol) {
            let end = |[a, b, c, ..]: [u8; HEAD_BYTES]| {
                HEAD_BYTES + u32::from_be_bytes([0, a, b, c]) as usize
            };
            let kind = self.head[3];
            let mut taken = 1;
            if self.greeted < PREFACE.len() {
                self.is_other_protocol = *byte != PREFACE[self.greeted];
                self.greeted += 1;
                bytes = &mut bytes[1..];
                continue;
            }

            let has = |flag| usize::from(kind == HEADERS && self.head[4] & flag != 0);
            if self.at < HEAD_BYTES {
                self.head[self.at] = *byte;
                self.padding = 0;
            } else if kind != HEADERS && kind != CONTINUATION {
                taken = bytes.len().min(end(self.head) - self.at);
            } else if self.at < HEAD_BYTES + has(PADDED) {
                self.padding = usize::from(*byte);
            } else if self.at >= HEAD_BYTES + has(PADDED) + has(PRIORITY) * PRIORITY_BYTES
                && self.at + self.padding < end(self.head)
            {
                self.next = self.next.after(byte);
            }

            self.at = (self.at + taken) % end(self.head);
            bytes = &mut bytes[taken..];
        }
    }
}

/// A connection whose incoming `:authority` headers are rewritten.
pub(super) struct AnyAuthority<T> {
    io: T,
    frames: Frames,
}

impl<T> AnyAuthority<T> {
    pub(super) fn new(io: T) -> Self {
        Self { io, frames: Frames::default() }
    }
}

impl<T: AsyncRead + Unpin> AsyncRead for AnyAuthority<T> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buffer.filled().len();
        ready!(Pin::new(&mut self.io).poll_read(cx, buffer))?;
        self.frames.rewrite(&mut buffer.filled_mut()[before..]);
        Poll::Ready(Ok(()))
    }
}

impl<T: AsyncWrite + Unpin> AsyncWrite for AnyAuthority<T> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.io).poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.io).poll_write_vectored(cx, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.io.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    fn frame(kind: u8, flags: u8, payload: &[u8]) -> Vec<u8> {
        [&(payload.len() as u32).to_be_bytes()[1..], &[kind, flags, 0, 0, 0, 1], payload].concat()
    }

    fn text(bytes: &[u8]) -> Vec<u8> {
        let length = bytes.len().checked_sub(0x7f).map_or(vec![bytes.len() as u8], |more| {
            vec![0x7f, more as u8 | 0x80, (more >> 7) as u8]
        });
        [&length[..], bytes].concat()
    }

    /// Encodes a header field in the HPACK representation that `form` selects. Forms 0 to 2 encode
    /// an `:authority` header.
    fn field(form: u8, value: &[u8]) -> Vec<u8> {
        let named = |name: &[u8]| [&[0x40][..], &text(name)].concat();
        let forms = [
            vec![0x41],
            vec![0x11],
            named(NAME),
            named(b":authorit"),
            named(b""),
            vec![0x44],
            vec![0x7f, 0x81, 1],
            vec![0x0f, 1],
        ];
        match forms.get(usize::from(form)) {
            Some(start) => [start.clone(), text(value)].concat(),
            None => [&[0x81][..], &[0xff, 0x41], &[0x3f, 0xc1, 0x41]]
                [usize::from(form) - forms.len()]
            .to_vec(),
        }
    }

    fn rewritten(mut bytes: Vec<u8>, piece: usize) -> Vec<u8> {
        let mut frames = Frames::default();
        bytes.chunks_mut(piece).for_each(|piece| frames.rewrite(piece));
        bytes
    }

    proptest! {
        #[test]
        fn only_authorities_change(
            fields in vec((0..11_u8, vec(any::<u8>(), 0..300)), 0..8),
            cut: usize,
            padding in 0..9_u8,
            piece in 1..400_usize
        ) {
            let sent = |is_rewritten: bool| {
                let one = |(form, value): &(u8, Vec<u8>)| {
                    field(
                        *form,
                        &if is_rewritten && *form < 3 {
                            vec![b'a'; value.len()]
                        } else {
                            value.clone()
                        },
                    )
                };
                let block: Vec<_> = fields.iter().flat_map(one).collect();
                let (first, second) = block.split_at(cut % (block.len() + 1));
                let padded = [
                    &[padding, 0x41, 0x41, 0x41, 0x41, 0x41][..],
                    first,
                    &vec![0x41; padding.into()],
                ]
                .concat();
                let data = frame(0, PADDED, &field(0, b"data"));
                let plain = frame(HEADERS, 0, &block);
                [
                    PREFACE.to_vec(),
                    frame(4, 0, &[]),
                    frame(HEADERS, PADDED | PRIORITY, &padded),
                    frame(CONTINUATION, 4, second),
                    data,
                    plain,
                ]
                .concat()
            };
            prop_assert_eq!(rewritten(sent(false), piece), sent(true));
        }

        #[test]
        fn any_bytes_pass(
            bytes in vec(prop_oneof![any::<u8>(), Just(0xff)], 0..300),
            flags: u8,
            piece in 1..400_usize
        ) {
            rewritten([PREFACE, &frame(HEADERS, flags, &bytes), &bytes].concat(), piece);
            let other = [b"POST ", &frame(HEADERS, 0, &field(0, &bytes))[..]].concat();
            prop_assert_eq!(rewritten(other.clone(), piece), other);
        }
    }

    #[test]
    fn the_coded_filler_is_whole_codes_and_less_than_a_byte_of_padding() {
        for length in 1..40 {
            let bits: String =
                (0..length).map(|at| format!("{:08b}", filler(at, length, true))).collect();
            let rest = bits.trim_start_matches("1111111111101");
            let rest = rest.strip_prefix("00011").unwrap_or(rest);
            assert!(rest.len() < 8 && !rest.contains('0'), "{bits}");
        }
    }
}
