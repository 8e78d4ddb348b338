//! The releases of a program, drawn at random, and one row type that stands for all of theirs.
//!
//! A field's name is that of its attribute and a generation, such as `a0`. A rename takes two
//! releases: one copies `a0` to `a1`, and the next removes `a0`.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use kontiki::testing::dice::Dice;
use kontiki::{Client, Error};
use kontiki_recipes::{Index, Table};
use serde::de::{Error as _, IgnoredAny, MapAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize};

pub(super) const RELEASES: u32 = 6;

pub(super) type Fields = BTreeMap<String, u64>;

thread_local! {
    /// The fields of the release that was opened last. Only one is at work at a time.
    static KNOWN: RefCell<Option<BTreeSet<String>>> = const { RefCell::new(None) };
}

pub(super) fn decode_nothing() {
    KNOWN.set(None);
}

/// Decodes like a struct whose fields are all optional.
#[derive(Clone, Debug, Default, Serialize)]
pub(super) struct Record(pub Fields);

impl<'de> Visitor<'de> for Record {
    type Value = Self;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a row")
    }

    fn visit_map<A: MapAccess<'de>>(mut self, mut map: A) -> Result<Self, A::Error> {
        let known = KNOWN.with_borrow(Clone::clone).ok_or(A::Error::missing_field("plan"))?;
        while let Some(name) = map.next_key::<String>()? {
            if known.contains(&name) {
                self.0.insert(name, map.next_value()?);
            } else {
                map.next_value::<IgnoredAny>()?;
            }
        }
        Ok(self)
    }
}

impl<'de> Deserialize<'de> for Record {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(Self::default())
    }
}

pub(super) struct Program {
    pub table: Table<u64, Record>,
    pub indexes: Vec<Index<u64, u64, Record>>,
}

#[derive(Clone, Debug, Default)]
pub(super) struct Release {
    pub fields: BTreeSet<String>,
    /// The number that each index adds to its field. The index `unique` is that of the key.
    pub indexes: BTreeMap<&'static str, u64>,
    copied: Option<(String, String)>,
    pub removed: Option<String>,
    /// The attribute whose last field this release removes.
    pub dropped: Option<String>,
}

impl Release {
    /// Returns the releases by their versions. The one at 0 has nothing.
    pub(super) fn draw(dice: &mut Dice) -> Vec<Self> {
        let first = Self {
            fields: ["key", "n", "a0", "b0"].map(String::from).into(),
            indexes: [("first", 0)].into(),
            ..Self::default()
        };
        let mut all = vec![Self::default(), first];
        for version in 2..=RELEASES {
            all.push(all[version as usize - 1].next(dice, version));
        }
        all
    }

    fn next(&self, dice: &mut Dice, version: u32) -> Self {
        let mut next =
            Self { fields: self.fields.clone(), indexes: self.indexes.clone(), ..Self::default() };
        let optional: Vec<_> = self.fields.iter().filter(|field| field.len() == 2).collect();
        match (&self.copied, dice.below(6)) {
            (Some((old, _)), _) => next.removed = Some(old.clone()),
            (None, 0..3) if !optional.is_empty() => {
                let old = dice.pick(&optional).to_string();
                let new = format!("{}{version}", &old[..1]);
                next.fields.insert(new.clone());
                next.copied = Some((old, new));
            }
            (None, 3) if !optional.is_empty() => {
                let field = dice.pick(&optional).to_string();
                next.dropped = Some(field[..1].to_owned());
                next.removed = Some(field);
            }
            _ => drop(next.fields.insert(format!("{}0", char::from(b'a' + version as u8)))),
        }
        next.fields.retain(|field| Some(field) != next.removed.as_ref());

        let index = *dice.pick(&["first", "second", "unique"]);
        match dice.below(4) {
            0 => drop(next.indexes.remove(index)),
            1 => {}
            _ => drop(next.indexes.insert(index, 100 * u64::from(version))),
        }
        next
    }

    pub(super) fn open(&self, client: &Client, name: &str, version: u32) -> Result<Program, Error> {
        KNOWN.set(Some(self.fields.clone()));
        let table = Table::<u64, Record>::new(client, name)?.version(version);
        let mut indexes = Vec::new();
        for (&name, &offset) in &self.indexes {
            indexes.push(if name == "unique" {
                (*table.unique_index(name, move |row| row.0["key"] + offset)?).clone()
            } else {
                table.index(name, move |row| row.0["n"] + offset)?
            });
        }
        Ok(Program { table, indexes })
    }

    /// Returns a new row, and its values by attribute.
    pub(super) fn row(&self, id: u64, n: u64) -> (Record, Fields) {
        let value = |field: &String| match field.as_str() {
            "key" => id,
            "n" => n,
            _ => 1000 * id + u64::from(field.as_bytes()[0]),
        };
        let attribute = |field: &String| field.trim_end_matches(char::is_numeric).to_owned();
        let row = self.fields.iter().map(|field| (field.clone(), value(field))).collect();
        (Record(row), self.fields.iter().map(|field| (attribute(field), value(field))).collect())
    }

    /// The function of this release's upgrade.
    pub(super) fn convert(&self, mut row: Record) -> Record {
        if let Some((old, new)) = &self.copied
            && let Some(value) = row.0.get(old).copied()
        {
            row.0.entry(new.clone()).or_insert(value);
        }
        row
    }

    /// Returns whether a field is not of an older generation than this release's newest.
    pub(super) fn reads(&self, field: &str) -> bool {
        let own = self.fields.iter().filter(|own| own[..1] == field[..1]).max();
        own.is_none_or(|own| own.as_str() <= field)
    }
}
