//! Chooses a bit to flip in a Raft log. The node must be able to detect the damage, so the bit is
//! neither in a part that is never read again, nor in the last frame, where damage is
//! indistinguishable from a torn write (docs/internals/formats/raft-log.md).

use kontiki_storage::disk::{Disk, SimulatedDisk};

use crate::dice::Dice;

/// The byte offsets of these fields in a log segment's header: the header's length, the segment's
/// id, the id of the oldest segment still needed, the previous segment's id, and the previous
/// segment's end.
const HEADER_LENGTH: usize = 12;
const ID: usize = 16;
const OLDEST: usize = 32;
const PREVIOUS: usize = 40;
const PREVIOUS_END: usize = 48;
/// The size of a frame's header, and the byte offsets of its fields: the body length, the frame
/// number, and the number of the last frame that was durable when this one was written.
const FRAME_HEAD: usize = 24;
const BODY_LENGTH: usize = 4;
const NUMBER: usize = 8;
const DURABLE: usize = 16;

/// A frame and its position in a segment.
struct Frame {
    number: u64,
    durable: u64,
    at: usize,
    length: usize,
}

/// Flips a bit of the log and returns a description of the bit's location. Returns `None` if the
/// log has no frame whose damage must be detected.
pub(super) fn flip(log: &SimulatedDisk, dice: &mut Dice) -> Option<String> {
    let segments: Vec<(String, Vec<u8>)> = segments(log)?;
    let mut places = Vec::new();
    for (at, (name, bytes)) in segments.iter().enumerate() {
        let mut frames = frames(bytes);
        match segments.get(at + 1) {
            // The next segment's header records where this one ends. Recovery requires all frames
            // before that offset to be intact.
            Some((_, next)) => {
                frames.retain(|frame| (frame.at as u64) < u64_at(next, PREVIOUS_END).unwrap_or(0))
            }
            None => {
                let durable = frames.iter().map(|frame| frame.durable).max().unwrap_or(0);
                frames.retain(|frame| frame.number <= durable);
            }
        }
        places.extend(frames.into_iter().map(|frame| (name, frame)));
    }
    if places.is_empty() {
        return None;
    }
    let (name, frame) = dice.pick(&places);
    let bit = dice.below(frame.length as u64 * 8);
    log.flip_bit(name, frame.at as u64 * 8 + bit).ok()?;
    Some(format!("bit {bit} of frame {} in {name}", frame.number))
}

/// Returns the name and bytes of each segment that recovery reads, oldest first. A power cut can
/// bring back other segments, whose removal was not durable yet.
fn segments(log: &SimulatedDisk) -> Option<Vec<(String, Vec<u8>)>> {
    let mut names: Vec<String> =
        log.list().ok()?.into_iter().filter(|name| name.ends_with(".segment")).collect();
    names.sort();
    let read = |name: String| {
        let file = log.open(&name, false).ok()?;
        let mut bytes = vec![0; usize::try_from(file.len().ok()?).ok()?];
        let read = file.read_at(0, &mut bytes).ok()?;
        bytes.truncate(read);
        Some((name, bytes))
    };
    let mut files: Vec<_> = names.into_iter().map(read).collect::<Option<_>>()?;
    let mut chain = vec![files.pop()?];
    let oldest = u64_at(&chain[0].1, OLDEST);
    for file in files.into_iter().rev() {
        let id = u64_at(&file.1, ID);
        if id >= oldest && id == u64_at(&chain[0].1, PREVIOUS) {
            chain.insert(0, file);
        }
    }
    Some(chain)
}

/// Parses the frames of a segment by their lengths, without verifying checksums. Parsing stops
/// where the frame numbers are no longer consecutive.
fn frames(bytes: &[u8]) -> Vec<Frame> {
    let mut frames: Vec<Frame> = Vec::new();
    let Some(mut at) = u32_at(bytes, HEADER_LENGTH) else { return frames };
    while let (Some(body), Some(number), Some(durable)) =
        (u32_at(bytes, at + BODY_LENGTH), u64_at(bytes, at + NUMBER), u64_at(bytes, at + DURABLE))
    {
        let goes_on = frames.last().is_none_or(|last| last.number + 1 == number);
        if number == 0 || durable >= number || !goes_on || at + FRAME_HEAD + body > bytes.len() {
            break;
        }
        frames.push(Frame { number, durable, at, length: FRAME_HEAD + body });
        at += (FRAME_HEAD + body).next_multiple_of(8);
    }
    frames
}

fn u32_at(bytes: &[u8], at: usize) -> Option<usize> {
    let number = bytes.get(at..at + 4)?.try_into().ok()?;
    usize::try_from(u32::from_le_bytes(number)).ok()
}

fn u64_at(bytes: &[u8], at: usize) -> Option<u64> {
    Some(u64::from_le_bytes(bytes.get(at..at + 8)?.try_into().ok()?))
}
