//! Copies the unknown content of a stored text into a new one. The caller verifies the result with
//! the type.
//!
//! A value that the program has left unchanged keeps its stored text. A changed object keeps its
//! unknown fields, which is right for a struct. In an enum they might belong to another variant,
//! and JSON does not show the difference. Such an object is a *doubt*, and the *probe* is a
//! variation of the result that decodes only if no doubt is an enum.

use std::collections::{BTreeMap, VecDeque};

use super::tally::{Nulls, Tally};
use super::text::{self, Field, POISON};

/// A string that names no field and no variant.
const NO_NAME: &[u8] = br#""\u0000""#;

/// One pass over the three texts. An error is the path of content that cannot be kept.
#[derive(Default)]
pub(super) struct Merge<'a> {
    nulls: Nulls,
    is_probe: bool,
    /// The quoted names that lead to the current value.
    names: Vec<&'a [u8]>,
    pub(super) text: Vec<u8>,
    /// The offset in `text` of each doubt, and the path of its unknown content.
    pub(super) doubts: Vec<(usize, String)>,
    /// The path of unknown content in a value that the program has removed.
    pub(super) dropped: Option<String>,
    /// The path of unknown content in a list that has lost elements, where a wrong pairing would
    /// fail the verification.
    pub(super) shortened: Option<String>,
}

impl<'a> Merge<'a> {
    pub(super) fn run(
        stored: &'a [u8],
        known: &'a [u8],
        new: &'a [u8],
        nulls: Nulls,
        is_probe: bool,
    ) -> Result<Self, String> {
        let mut merge = Self { nulls, is_probe, ..Self::default() };
        merge.value(stored, known, new)?;

        // The offsets of doubts are compared with columns.
        merge.text.iter_mut().filter(|byte| **byte == b'\n').for_each(|byte| *byte = b' ');
        Ok(merge)
    }

    fn value(&mut self, stored: &'a [u8], known: &'a [u8], new: &'a [u8]) -> Result<(), String> {
        match [stored, known, new].map(text::kind) {
            _ if stored == known => self.text.extend(new),
            [b'{', b'{', b'{'] if self.names.len() < text::DEPTH_MAX => {
                self.object(stored, known, new)?
            }
            [b'[', b'[', b'['] => self.list(stored, known, new)?,
            _ if text::ordered(known) == text::ordered(new) => self.text.extend(stored),
            kinds => {
                if matches!(kinds[0], b'{' | b'[') {
                    self.note_dropped(stored, known);
                }
                self.text.extend(new);
            }
        }
        Ok(())
    }

    fn object(&mut self, stored: &'a [u8], known: &'a [u8], new: &'a [u8]) -> Result<(), String> {
        let mut left: BTreeMap<_, _> =
            text::fields(stored).into_iter().map(|field| (field.name.clone(), field)).collect();
        let known_fields = text::fields(known);
        let known_values: BTreeMap<_, _> =
            known_fields.iter().map(|field| (&*field.name, field.value)).collect();
        let new_fields = text::fields(new);
        let mut tag_doubt = changed_tag(&known_fields, &new_fields).and_then(|content| {
            let lost = Tally::of(left.get(&*content.name)?.value, content.value, self.nulls);
            lost.surplus_below(&[&self.names[..], &[content.quoted]].concat())
        });

        self.text.push(b'{');
        for field in &new_fields {
            text::begin_field(&mut self.text, field.quoted);
            self.names.push(field.quoted);
            let stored = left.remove(&*field.name).map(|stored| stored.value);
            if let Some(path) = tag_doubt.take() {
                self.doubts.push((self.text.len(), path));
                self.text.extend(if self.is_probe { NO_NAME } else { field.value });
            } else if let Some(stored) = stored {
                // A type may leave out a struct or a list in which it sees nothing.
                let known =
                    known_values.get(&*field.name).copied().unwrap_or_else(|| empty_like(stored));
                self.value(stored, known, field.value)?;
            } else {
                self.text.extend(field.value);
            }
            self.names.pop();
        }

        let mut is_first = true;
        for field in left.into_values() {
            self.names.push(field.quoted);
            if let Some(known) = known_values.get(&*field.name) {
                self.note_dropped(field.value, known);
            } else if self.nulls == Nulls::Counted || field.value != b"null" {
                if std::mem::take(&mut is_first) && text::unordered(known) != text::unordered(new) {
                    self.doubt_struct();
                }
                text::begin_field(&mut self.text, field.quoted);
                self.text.extend(field.value);
            }
            self.names.pop();
        }
        self.text.push(b'}');
        Ok(())
    }

    /// Records that the current object must be a plain struct, which skips a further field without
    /// decoding it.
    fn doubt_struct(&mut self) {
        self.doubts.push((self.text.len(), text::path(self.names.iter().copied())));
        if self.is_probe {
            text::begin_field(&mut self.text, NO_NAME);
            self.text.extend(POISON);
        }
    }

    /// Keeps the stored text of each unchanged element. A changed element cannot be told from a
    /// replaced one.
    ///
    /// Stored and known elements are paired by position. For a set that may be wrong, which does
    /// not matter if all of them stay, and otherwise fails the verification.
    fn list(&mut self, stored: &'a [u8], known: &'a [u8], new: &'a [u8]) -> Result<(), String> {
        let Some(path) = Tally::of(stored, known, self.nulls).surplus_below(&self.names) else {
            self.text.extend(new);
            return Ok(());
        };

        let [stored_elements, known_elements, new_elements] = [stored, known, new].map(text::parts);
        if stored_elements.len() != known_elements.len() {
            // The type has left elements out, or has merged them.
            self.text.extend(stored);
            return if text::unordered(known) == text::unordered(new) { Ok(()) } else { Err(path) };
        }

        // For each known value: whether it is still in the list, and the stored and known texts
        // that have not been used.
        let mut twins = BTreeMap::<Vec<u8>, (bool, VecDeque<[&[u8]; 2]>)>::new();
        for (stored, known) in stored_elements.into_iter().zip(known_elements) {
            twins.entry(text::ordered(known)).or_default().1.push_back([stored, known]);
        }

        let mut has_other = false;
        self.text.push(b'[');
        for element in new_elements {
            let twin = twins.get_mut(&text::ordered(element)).and_then(|(stays, unused)| {
                *stays = true;
                unused.pop_front()
            });
            has_other |= twin.is_none();
            text::separate(&mut self.text);
            self.text.extend(twin.map_or(element, |[stored, _]| stored));
        }
        self.text.push(b']');

        // Of elements that look alike to the program, it is not known which one it has removed.
        if twins.values().any(|(stays, unused)| *stays && !unused.is_empty()) {
            return Err(path);
        }

        let mut removed: Vec<_> = twins.into_values().flat_map(|(_, unused)| unused).collect();
        if !removed.is_empty() {
            self.shortened = Some(path);
        }

        // A scalar that the type only rounds or respells may be overwritten, as in a field.
        removed.retain(|[stored, _]| matches!(text::kind(stored), b'{' | b'['));
        let lost = Tally::of_all(
            removed.iter().map(|pair| pair[0]),
            removed.iter().map(|pair| pair[1]),
            self.nulls,
        );
        match lost.surplus_below(&self.names) {
            Some(path) if has_other => return Err(path),
            lost => self.dropped = self.dropped.take().or(lost),
        }
        Ok(())
    }

    fn note_dropped(&mut self, stored: &[u8], known: &[u8]) {
        if self.dropped.is_none() && stored != known {
            self.dropped = Tally::of(stored, known, self.nulls).surplus_below(&self.names);
        }
    }
}

/// Returns the known content of an object that looks like an adjacently tagged enum whose variant
/// has changed.
fn changed_tag<'f, 'a>(known: &'f [Field<'a>], new: &[Field<'a>]) -> Option<&'f Field<'a>> {
    let [tag, content] = known else { return None };
    let [new_tag, new_content] = new else { return None };
    let has_same_names = tag.name == new_tag.name && content.name == new_content.name;
    (has_same_names && text::kind(tag.value) == b'"' && tag.value != new_tag.value)
        .then_some(content)
}

/// Returns the empty object or list, or a scalar unchanged.
fn empty_like(json: &[u8]) -> &[u8] {
    match text::kind(json) {
        b'{' => b"{}",
        b'[' => b"[]",
        _ => json,
    }
}
