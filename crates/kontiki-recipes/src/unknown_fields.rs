//! Carries the JSON fields that a type does not know from a stored value over to the value that replaces it.
//!
//! Three texts take part: the *stored* value, the *known* value that results from decoding and encoding it, and the *new* value.
//! A field is unknown if only the stored value has it, and if the type ignores what it contains. The second test excludes
//! aliases, and fields that the type reads but does not write.
//!
//! The texts are spliced, because `serde_json::Value` would round large numbers and reorder maps.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use serde::Serialize;
use serde::de::{DeserializeOwned, IgnoredAny};

use crate::panics;

/// A value that no ordinary field accepts.
const PROBE: &[u8] = br#"[{"":0.5},true]"#;

/// The names of the fields that lead to a value. Positions in lists are left out.
type Path = Vec<String>;

/// An instance of [`recode`].
pub(crate) type Recode = fn(&[u8]) -> Option<Vec<u8>>;

/// Decodes a text as `T`, and encodes it again.
pub(crate) fn recode<T: Serialize + DeserializeOwned>(json: &[u8]) -> Option<Vec<u8>> {
    panics::catch(|| serde_json::to_vec(&serde_json::from_slice::<T>(json).ok()?).ok()).ok()?
}

/// Returns `new` with the unknown fields of `stored`, or the reason why they cannot be kept.
pub(crate) fn keep(stored: &[u8], new: &[u8], recode: Recode) -> Result<Vec<u8>, String> {
    let Some(known) = recode(stored) else { return replace_undecodable(stored, new) };
    if known == stored {
        return Ok(new.to_vec());
    }

    let splice = |wanted: Option<&BTreeSet<Path>>, is_probe, new: &[u8]| {
        let mut merge = Merge { wanted, is_probe, ..Merge::default() };
        (merge.value(stored, &known, new), merge.found, merge.lost)
    };
    let are_ignored =
        |paths: &BTreeSet<Path>| [&known[..], new].iter().all(|into| recode(&splice(Some(paths), true, into).0).is_some());

    let (_, mut unknown, _) = splice(None, false, &known);
    if unknown.is_empty() {
        return Ok(new.to_vec());
    }
    if !are_ignored(&unknown) {
        unknown.retain(|path| are_ignored(&BTreeSet::from([path.clone()])));
    }

    match splice(Some(&unknown), false, new) {
        (_, _, Some(list)) => Err(format!(
            "has fields that this program does not know in an element of the list `.{}`, and the write would lose them; change \
             the list with the program that knows these fields, or first remove the element in a write of its own",
            list.join(".")
        )),
        (merged, _, None) if recode(&merged).is_some() => Ok(merged),
        _ => Err("would not decode with the fields that this program does not know; delete it first".to_owned()),
    }
}

/// Damage may be overwritten. An object with further fields is more likely the work of a newer program.
fn replace_undecodable(stored: &[u8], new: &[u8]) -> Result<Vec<u8>, String> {
    let names = |json: &[u8]| serde_json::from_slice::<BTreeMap<String, IgnoredAny>>(json).unwrap_or_default();
    let written = names(new);
    match names(stored).into_keys().find(|name| !written.contains_key(name)) {
        Some(name) => Err(format!("cannot be decoded, and the write would lose its field `{name:.64}`; delete it first")),
        None => Ok(new.to_vec()),
    }
}

/// One pass over the three texts.
#[derive(Default)]
struct Merge<'a> {
    /// The fields to carry over. `None` selects all that the known value lacks.
    wanted: Option<&'a BTreeSet<Path>>,
    /// Whether these fields get the value [`PROBE`] instead of their own.
    is_probe: bool,
    path: Path,
    /// The fields that were carried over.
    found: BTreeSet<Path>,
    /// A list in which an element with wanted fields could not be identified.
    lost: Option<Path>,
}

impl Merge<'_> {
    fn value(&mut self, stored: &[u8], known: &[u8], new: &[u8]) -> Vec<u8> {
        match [stored, known, new].map(|json| json.trim_ascii_start().first().copied().unwrap_or_default()) {
            [b'{', b'{', b'{'] if stored != known => [&b"{"[..], &self.object(stored, known, new).join(&b','), b"}"].concat(),
            [b'[', b'[', b'['] if stored != known => [&b"["[..], &self.list(stored, known, new).join(&b','), b"]"].concat(),
            _ => new.to_vec(),
        }
    }

    fn object(&mut self, stored: &[u8], known: &[u8], new: &[u8]) -> Vec<Vec<u8>> {
        let mut stored = BTreeMap::from_iter(fields(stored));
        let known = BTreeMap::from_iter(fields(known));
        let mut merged = Vec::new();
        for (name, [quoted, new]) in fields(new) {
            let before = stored.remove(&name).zip(known.get(&name));
            self.path.push(name);
            let value = before.map_or_else(|| new.to_vec(), |([_, stored], [_, known])| self.value(stored, known, new));
            merged.push([quoted, &value[..]].join(&b':'));
            self.path.pop();
        }
        for (name, [quoted, value]) in stored.into_iter().filter(|(name, _)| !known.contains_key(name)) {
            self.path.push(name);
            if self.wanted.is_none_or(|wanted| wanted.contains(&self.path)) {
                self.found.insert(self.path.clone());
                merged.push([quoted, if self.is_probe { PROBE } else { value }].join(&b':'));
            }
            self.path.pop();
        }
        merged
    }

    /// Identifies elements by their content, because positions shift. A changed element cannot be told from a replaced one.
    fn list(&mut self, stored: &[u8], known: &[u8], new: &[u8]) -> Vec<Vec<u8>> {
        let stored = parts(stored);
        let known = parts(known);
        let is_aligned = stored.len() == known.len() && stored.iter().zip(&known).all(|(stored, known)| agree(stored, known));
        let mut old = BTreeMap::<Vec<u8>, VecDeque<[&[u8]; 2]>>::new();
        for (stored, known) in stored.into_iter().zip(known) {
            old.entry(sorted(known)).or_default().push_back([stored, known]);
        }
        let mut merged = Vec::new();
        let mut has_other = false;
        let new = parts(new);
        for element in &new {
            let same = old.get_mut(&sorted(element)).and_then(VecDeque::pop_front);
            has_other |= same.is_none();
            merged.push(same.map_or_else(|| element.to_vec(), |[stored, known]| self.value(stored, known, element)));
        }
        let drops_fields = old.into_values().flatten().any(|[stored, known]| self.value(stored, known, known) != known);
        let is_unclear = if is_aligned { has_other && drops_fields } else { drops_fields || merged != new };
        if is_unclear && !new.is_empty() {
            self.lost = Some(self.path.clone());
        }
        merged
    }
}

/// Returns whether two values are equal in all fields that both have. A set may encode its elements in another order.
fn agree(stored: &[u8], known: &[u8]) -> bool {
    match (stored.first(), known.first()) {
        (Some(b'{'), Some(b'{')) => {
            let stored = BTreeMap::from_iter(fields(stored));
            fields(known).iter().all(|(name, [_, known])| stored.get(name).is_none_or(|[_, stored]| agree(stored, known)))
        }
        (Some(b'['), Some(b'[')) => {
            let stored = parts(stored);
            let known = parts(known);
            BTreeSet::from_iter(&stored) == BTreeSet::from_iter(&known)
                || stored.iter().zip(&known).all(|(stored, known)| agree(stored, known))
        }
        _ => stored == known,
    }
}

/// Returns a text that is equal for values which differ only in the order of fields and elements, as hash maps and sets do.
fn sorted(json: &[u8]) -> Vec<u8> {
    let inner: Vec<_> = match json.first() {
        Some(b'{') => BTreeMap::from_iter(fields(json)).into_values().flatten().map(sorted).collect(),
        Some(b'[') => {
            let mut elements: Vec<_> = parts(json).into_iter().map(sorted).collect();
            elements.sort();
            elements
        }
        _ => return json.to_vec(),
    };
    [&json[..1], &inner.join(&b','), b"]"].concat()
}

/// Splits a valid list into its elements, or a valid object into alternating names and values.
fn parts(json: &[u8]) -> Vec<&[u8]> {
    let mut rest = json;
    let mut parts = Vec::new();
    // One byte of punctuation precedes each part.
    while let Some(part) = rest.trim_ascii_start().get(1..).map(<[u8]>::trim_ascii_start) {
        let mut values = serde_json::Deserializer::from_slice(part).into_iter::<IgnoredAny>();
        let Some(Ok(_)) = values.next() else { break };
        parts.push(&part[..values.byte_offset()]);
        rest = &part[values.byte_offset()..];
    }
    parts
}

/// Returns each field of a valid object: its name, and the texts of its name and its value.
fn fields(json: &[u8]) -> Vec<(String, [&[u8]; 2])> {
    parts(json).chunks_exact(2).map(|pair| (serde_json::from_slice(pair[0]).unwrap_or_default(), [pair[0], pair[1]])).collect()
}

#[cfg(test)]
mod tests;
