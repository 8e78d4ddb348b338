//! Decodes the numbers and byte strings of RocksDB's files. Every method returns `None` if the
//! input ends too early.

use bytes::Buf as _;

/// The bytes that have not been read yet.
#[derive(Clone, Copy)]
pub struct Input<'a>(pub &'a [u8]);

impl<'a> Input<'a> {
    pub fn take(&mut self, count: usize) -> Option<&'a [u8]> {
        self.0.split_off(..count)
    }

    pub fn u8(&mut self) -> Option<u8> {
        self.0.try_get_u8().ok()
    }

    pub fn u16(&mut self) -> Option<u16> {
        self.0.try_get_u16_le().ok()
    }

    pub fn u32(&mut self) -> Option<u32> {
        self.0.try_get_u32_le().ok()
    }

    pub fn varint(&mut self) -> Option<u64> {
        let mut number = 0;
        for shift in (0..u64::BITS).step_by(7) {
            let byte = self.u8()?;
            number |= u64::from(byte & 0x7f) << shift;
            if byte < 0x80 {
                return Some(number);
            }
        }
        None
    }

    /// Reads a varint that counts bytes.
    pub fn length(&mut self) -> Option<usize> {
        self.varint()?.try_into().ok()
    }

    /// Reads a byte string that is preceded by its length.
    pub fn counted(&mut self) -> Option<&'a [u8]> {
        let count = self.length()?;
        self.take(count)
    }
}

/// A key as RocksDB stores it: the engine's key, followed by a sequence number and the kind of the
/// record.
#[derive(Clone, Copy)]
pub struct StoredKey<'a> {
    pub key: &'a [u8],
    pub sequence: u64,
    pub kind: u8,
}

impl<'a> StoredKey<'a> {
    pub const DELETE: u8 = 0x00;
    pub const PUT: u8 = 0x01;
    pub const DELETE_RANGE: u8 = 0x0f;

    pub fn parse(bytes: &'a [u8]) -> Option<Self> {
        let (key, trailer) = bytes.split_last_chunk::<8>()?;
        Some(Self { key, sequence: u64::from_le_bytes(*trailer) >> 8, kind: trailer[0] })
    }
}
