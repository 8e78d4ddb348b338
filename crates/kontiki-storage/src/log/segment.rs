//! Segment files: their names, and buffered reading.
//!
//! `0000000007.segment` is segment 7, and `0000000003.spare` is a file that waits to become a
//! segment. Segment ids only increase, and no two files in use ever share one. The numbers of
//! spares have no meaning.

use std::sync::Arc;

use kontiki_types::Fault;

use super::damaged;
use super::header::{Header, PREFIX_BYTES};
use crate::disk::{Disk, DiskFile};

/// The read size when scanning a segment: large enough to amortise system calls, yet negligible in
/// memory.
const WINDOW_BYTES: usize = 256 * 1024;

/// The kinds of files in the log's directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FileKind {
    Segment(u64),
    Spare(u64),
}

impl FileKind {
    pub(crate) fn name(self) -> String {
        match self {
            Self::Segment(id) => format!("{id:010}.segment"),
            Self::Spare(number) => format!("{number:010}.spare"),
        }
    }

    /// Parses a file name. Returns `None` if it is not a name that the log creates.
    pub(crate) fn parse(name: &str) -> Option<Self> {
        let (number, kind) = name.split_once('.')?;
        let number = number.parse().ok()?;
        let file = match kind {
            "segment" => Self::Segment(number),
            "spare" => Self::Spare(number),
            _ => return None,
        };
        (file.name() == name).then_some(file)
    }

    /// Returns the segment whose name this one extends, as `0000000007.segment.gz` does.
    pub(crate) fn segment_behind(name: &str) -> Option<u64> {
        let id = name.split_once('.')?.0.parse().ok()?;
        let suffix = name.strip_prefix(&Self::Segment(id).name())?;
        (!suffix.is_empty()).then_some(id)
    }
}

/// An open segment. Readers hold it while they read. A segment that has readers is removed, never
/// recycled.
pub(crate) struct Segment {
    pub(crate) id: u64,
    pub(crate) size: u64,
    pub(crate) file: Arc<dyn DiskFile>,
    /// The name to use for the file in error messages.
    pub(crate) place: String,
}

impl Segment {
    /// Opens an existing segment and reads its header.
    pub(crate) fn open(disk: &dyn Disk, id: u64) -> Result<(Self, Header), Fault> {
        let mut segment = Self::open_unchecked(disk, id)?;
        let length = segment.size;
        let header = segment.header()?;
        if header.id != id {
            let detail =
                format!("it holds segment {}, so the file was renamed or copied", header.id);
            return Err(damaged(&segment.place, 16, &detail));
        }
        if length < header.size {
            let detail = format!(
                "the file ends here, but it was {} bytes long: it was truncated",
                header.size
            );
            return Err(damaged(&segment.place, length, &detail));
        }
        segment.size = header.size;
        Ok((segment, header))
    }

    /// Opens an existing segment without reading it. Its size is that of the file.
    pub(crate) fn open_unchecked(disk: &dyn Disk, id: u64) -> Result<Self, Fault> {
        let name = FileKind::Segment(id).name();
        let place = disk.place(&name);
        let file = disk
            .open(&name, false)
            .map_err(|error| Fault::io(format!("opening {place}"), error))?;
        let size = file
            .len()
            .map_err(|error| Fault::io(format!("reading the length of {place}"), error))?;
        Ok(Self { id, size, file, place })
    }

    pub(crate) fn header(&self) -> Result<Header, Fault> {
        let mut window = Window::new(self);
        let header_bytes = Header::length(&self.place, window.get(0, PREFIX_BYTES)?)?;
        Header::decode(
            &self.place,
            window.get(0, usize::try_from(header_bytes).unwrap_or(usize::MAX))?,
        )
    }
}

/// A sliding read buffer over a segment.
pub(crate) struct Window<'a> {
    segment: &'a Segment,
    start: u64,
    buffer: Vec<u8>,
}

impl<'a> Window<'a> {
    pub(crate) fn new(segment: &'a Segment) -> Self {
        Self { segment, start: 0, buffer: Vec::new() }
    }

    pub(crate) fn segment(&self) -> &'a Segment {
        self.segment
    }

    /// Returns `count` bytes at `offset`, or fewer if the segment ends first.
    pub(crate) fn get(&mut self, offset: u64, count: usize) -> Result<&[u8], Fault> {
        let left = usize::try_from(self.segment.size.saturating_sub(offset)).unwrap_or(usize::MAX);
        let count = count.min(left);
        let buffered = |window: &Self| {
            let at = usize::try_from(offset.checked_sub(window.start)?).ok()?;
            (at.checked_add(count)? <= window.buffer.len()).then_some(at)
        };
        let at = match buffered(self) {
            Some(at) => at,
            None => {
                self.start = offset;
                self.buffer.resize(count.max(WINDOW_BYTES.min(left)), 0);
                let read = self.segment.file.read_at(offset, &mut self.buffer);
                let read = read.map_err(|error| {
                    Fault::io(format!("reading {} at byte {offset}", self.segment.place), error)
                })?;
                self.buffer.truncate(read);
                0
            }
        };
        Ok(self.buffer.get(at..).map_or(&[], |found| &found[..count.min(found.len())]))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_read_back_and_others_are_not_ours() {
        for kind in [FileKind::Segment(7), FileKind::Spare(0), FileKind::Segment(u64::MAX)] {
            assert_eq!(FileKind::parse(&kind.name()), Some(kind));
        }
        for name in [
            "",
            "7.segment",
            "0000000007",
            "0000000007.segment.bak",
            "+000000007.segment",
            "00000000007.segment",
            "notes.txt",
        ] {
            assert_eq!(FileKind::parse(name), None, "{name}");
        }
    }
}
