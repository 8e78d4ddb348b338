//! Cuts a stream of JSON into objects, whatever its layout: one on each line, indented, or in
//! arrays. It checks only the nesting, and leaves each object's text to the JSON library, which can
//! neither be fed in pieces nor tell a resumable offset.

/// The maximum size of an object: the largest key and value with every byte escaped in JSON (six
/// characters each), plus room for the other fields.
const OBJECT_BYTES_MAX: usize = 8 * 1024 * 1024;

/// The state between two bytes of the input.
#[derive(Default)]
pub struct Objects {
    /// Whether to yield the objects that contain no other, instead of those that no other contains.
    wants_innermost: bool,
    is_in_array: bool,
    /// The number of open objects.
    depth: usize,
    is_in_string: bool,
    is_escaped: bool,
    /// Whether `text` is the start of an object that may be yielded.
    is_collecting: bool,
    text: Vec<u8>,
    /// With `wants_innermost`, the outermost object so far, with 0 for each object in it.
    wrapper: Vec<u8>,
    line_breaks: u64,
    line_breaks_before_text: u64,
}

impl Objects {
    /// With `wants_innermost`, the rows may be wrapped in an object of any size. That is yielded
    /// after them, with 0 in place of each.
    pub fn new(wants_innermost: bool) -> Self {
        Self { wants_innermost, ..Self::default() }
    }

    /// Returns the object that the last byte has completed.
    pub fn text(&self) -> &[u8] {
        &self.text
    }

    /// Returns the line on which the last object or mistake began, from 1.
    pub fn line(&self) -> u64 {
        self.line_breaks_before_text + 1
    }

    /// Returns whether this byte completes an object, or why the input is wrong.
    pub fn push(&mut self, byte: u8) -> Result<bool, String> {
        self.line_breaks += u64::from(byte == b'\n');
        if self.depth == 0 {
            return self.push_outside(byte).map(|()| false);
        }

        if self.is_collecting {
            if self.text.len() == OBJECT_BYTES_MAX {
                return Err(format!(
                    "it is longer than {OBJECT_BYTES_MAX} bytes, or lacks a closing brace"
                ));
            }
            self.text.push(byte);
        }

        if self.wants_innermost && self.depth == 1 {
            self.wrapper.push(if byte == b'{' && !self.is_in_string { b'0' } else { byte });
        }

        match (self.is_in_string, byte) {
            (true, b'\n') => return Err("a string is not closed on its line".to_owned()),
            (true, _) if self.is_escaped => self.is_escaped = false,
            (true, b'\\') => self.is_escaped = true,
            (_, b'"') => self.is_in_string = !self.is_in_string,
            (false, b'{') => self.open(),
            (false, b'}') => {
                self.depth -= 1;
                if self.depth == 0 && self.wants_innermost {
                    std::mem::swap(&mut self.text, &mut self.wrapper);
                    self.is_collecting = true;
                }
                return Ok((self.depth == 0 || self.wants_innermost)
                    && std::mem::take(&mut self.is_collecting));
            }
            _ => {}
        }
        Ok(false)
    }

    fn push_outside(&mut self, byte: u8) -> Result<(), String> {
        match (self.is_in_array, byte) {
            (_, b'{') => self.open(),
            (false, b'[') | (true, b']') => self.is_in_array = !self.is_in_array,
            // A byte-order mark may precede any line if files were concatenated.
            (true, b',') | (_, b' ' | b'\t' | b'\r' | b'\n' | 0xef | 0xbb | 0xbf) => {}
            _ => {
                self.line_breaks_before_text = self.line_breaks;
                return Err(format!(
                    "it has `{}` where a JSON object should begin",
                    byte.escape_ascii()
                ));
            }
        }
        Ok(())
    }

    fn open(&mut self) {
        if self.depth == 0 && self.wants_innermost {
            self.wrapper.clear();
            self.wrapper.push(b'{');
        }
        if self.depth == 0 || self.wants_innermost {
            self.text.clear();
            self.text.push(b'{');
            self.is_collecting = true;
            self.line_breaks_before_text = self.line_breaks;
        }
        self.depth += 1;
    }

    /// Fails if the input may not end here.
    pub fn finish(&self) -> Result<(), String> {
        match (self.depth, self.is_in_array) {
            (0, false) => Ok(()),
            (0, true) => Err("the input ends before its array is closed".to_owned()),
            _ => Err("the input ends before its object is closed".to_owned()),
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use serde_json::{Value, json};

    use super::*;

    fn cut(text: &str, wants_innermost: bool) -> Result<Vec<Value>, String> {
        let mut objects = Objects::new(wants_innermost);
        let mut found = Vec::new();
        for byte in text.bytes() {
            if objects.push(byte)? {
                found.push(
                    serde_json::from_slice(objects.text()).map_err(|error| error.to_string())?,
                );
            }
        }
        objects.finish().map(|()| found)
    }

    proptest! {
        #[test]
        fn every_layout_yields_the_same_objects_and_a_truncated_array_fails(
            texts in prop::collection::vec(r#"[\[\]{}",\\\n å]{0,6}"#, 1..4),
            cut_at: prop::sample::Index,
        ) {
            let rows: Vec<Value> =
                texts.iter().map(|text| json!({ "key": text, "flags": [text] })).collect();
            let array = Value::from(rows.clone());
            let lines: String = rows.iter().map(|row| format!("{row}\n")).collect();
            let indented: String = rows.iter().map(|row| format!("{row:#}")).collect();
            for text in [lines, indented, format!("{array}"), format!("{array:#}")] {
                prop_assert_eq!(cut(&text, false), Ok(rows.clone()));
            }
            let wrapper = json!({ "kvs": vec![0; rows.len()] });
            let wrapped = cut(&json!({ "kvs": array }).to_string(), true);
            prop_assert_eq!(wrapped, Ok([rows, vec![wrapper]].concat()));

            let whole: Vec<char> = array.to_string().chars().collect();
            let truncated: String = whole[..=cut_at.index(whole.len() - 1)].iter().collect();
            prop_assert!(cut(&truncated, false).is_err());
        }
    }
}
