//! Decodes UTF-16, in which some systems save text files, so that an import reads it like UTF-8.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::{Buf as _, BytesMut};
use tokio::io::{AsyncBufRead, AsyncRead, ReadBuf};

/// The byte order of UTF-16 code units.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Order {
    /// Little endian.
    Little,
    /// Big endian.
    Big,
}

impl Order {
    /// Detects the byte order from the first bytes of a text, or returns `None` if it is not UTF-16. Without a byte-order
    /// mark, the first character decides: the input is expected to start with ASCII, and UTF-8 text has no zero bytes.
    pub fn of(start: &[u8]) -> Option<Self> {
        match start {
            [0xff, 0xfe, ..] | [1..=0xff, 0, ..] => Some(Self::Little),
            [0xfe, 0xff, ..] | [0, 1..=0xff, ..] => Some(Self::Big),
            _ => None,
        }
    }

    fn unit(self, bytes: [u8; 2]) -> u16 {
        match self {
            Self::Little => u16::from_le_bytes(bytes),
            Self::Big => u16::from_be_bytes(bytes),
        }
    }
}

/// Decodes a complete text.
pub fn decode(bytes: &[u8], order: Order) -> Result<String, String> {
    let mut left = BytesMut::from(bytes);
    let mut text = BytesMut::new();
    take(&mut left, order, &mut text).map_err(|error| error.to_string())?;
    if !left.is_empty() {
        return Err(truncated().to_string());
    }
    String::from_utf8(text.to_vec()).map_err(|error| error.to_string())
}

/// Removes all complete characters from the front of `left`, and appends them to `text` as UTF-8.
fn take(left: &mut BytesMut, order: Order, text: &mut BytesMut) -> io::Result<()> {
    let units: Vec<u16> = left.chunks_exact(2).map(|pair| order.unit([pair[0], pair[1]])).collect();
    // Keep a trailing high surrogate until its low surrogate arrives.
    let whole = units.len() - usize::from(units.last().is_some_and(|unit| (0xd800..0xdc00).contains(unit)));
    for character in char::decode_utf16(units[..whole].iter().copied()) {
        let character = character.map_err(|error| {
            io::Error::new(io::ErrorKind::InvalidData, format!("it is not valid UTF-16 text ({error}); save it as UTF-8"))
        })?;
        text.extend_from_slice(character.encode_utf8(&mut [0; 4]).as_bytes());
    }
    left.advance(2 * whole);
    Ok(())
}

fn truncated() -> io::Error {
    io::Error::new(io::ErrorKind::UnexpectedEof, "the text ends in the middle of a UTF-16 character")
}

/// Reads UTF-16 as UTF-8.
pub struct AsUtf8<R> {
    from: R,
    order: Order,
    /// Input bytes that do not form a complete character yet.
    left: BytesMut,
    /// Converted UTF-8 that has not been read yet.
    text: BytesMut,
}

impl<R> AsUtf8<R> {
    /// Wraps a reader of UTF-16.
    pub fn new(from: R, order: Order) -> Self {
        Self { from, order, left: BytesMut::new(), text: BytesMut::new() }
    }
}

impl<R: AsyncBufRead + Unpin> AsyncRead for AsUtf8<R> {
    fn poll_read(self: Pin<&mut Self>, context: &mut Context<'_>, out: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        while this.text.is_empty() {
            let read = ready!(Pin::new(&mut this.from).poll_fill_buf(context))?;
            let length = read.len();
            if length == 0 {
                return Poll::Ready(if this.left.is_empty() { Ok(()) } else { Err(truncated()) });
            }
            this.left.extend_from_slice(read);
            Pin::new(&mut this.from).consume(length);
            take(&mut this.left, this.order, &mut this.text)?;
        }
        let length = this.text.len().min(out.remaining());
        out.put_slice(&this.text.split_to(length));
        Poll::Ready(Ok(()))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use tokio::io::{AsyncReadExt as _, BufReader};

    use super::*;

    proptest! {
        #[test]
        fn any_text_comes_through_in_pieces_of_any_size(text in "\\PC*", piece in 1_usize..9, big: bool) {
            let (order, bytes): (_, fn(u16) -> [u8; 2]) =
                if big { (Order::Big, u16::to_be_bytes) } else { (Order::Little, u16::to_le_bytes) };
            let bytes: Vec<u8> = text.encode_utf16().flat_map(bytes).collect();
            prop_assert_eq!(decode(&bytes, order), Ok(text.clone()));
            let runtime = tokio::runtime::Builder::new_current_thread().build().expect("a runtime");
            let mut read = String::new();
            let mut reader = AsUtf8::new(BufReader::with_capacity(piece, bytes.as_slice()), order);
            runtime.block_on(reader.read_to_string(&mut read)).expect("reads");
            prop_assert_eq!(read, text);
            if !bytes.is_empty() {
                let mut truncated = AsUtf8::new(&bytes[..bytes.len() - 1], order);
                prop_assert!(runtime.block_on(truncated.read_to_string(&mut String::new())).is_err());
            }
        }
    }
}
