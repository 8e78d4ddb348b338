//! Two releases edit one row in turns. A put must leave exactly the row that the newer release gets
//! from the same edit.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::hash::{BuildHasherDefault, DefaultHasher};

use proptest::prelude::*;
use proptest::test_runner::RngSeed;
use serde::{Deserialize, Serialize};

use super::{Recode, keep, recode};

/// Hashes alike in every run. The order of a set still depends on its history, and differs between
/// the releases.
type Hasher = BuildHasherDefault<DefaultHasher>;

/// The parts of a row.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum RowPart {
    Top,
    Nested,
    Optional,
    Map,
    List,
    Set,
    Flattened,
    External,
    Internal,
    Adjacent,
    Untagged,
    State,
}

const PLACES: [RowPart; 12] = {
    use RowPart::{
        Adjacent, External, Flattened, Internal, List, Map, Nested, Optional, Set, State, Top,
        Untagged,
    };
    [
        Top, Nested, Optional, Map, List, Set, Flattened, External, Internal, Adjacent, Untagged,
        State,
    ]
};

#[derive(Clone, Copy, Debug)]
enum Edit {
    Change,
    Add,
    Remove,
}

/// Defines the row type of a release, with the given further fields in each struct, and further
/// states.
macro_rules! release {
    ($name:ident, [$($field:ident)?], [$($state:ident)?]) => {
        mod $name {
            use super::*;

            #[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
            pub(super) struct Part {
                pub(super) n: u64,
                $(#[serde(default)] pub(super) $field: Option<u64>,)?
            }

            #[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
            pub(super) enum External { A(Part), B(Part) }

            #[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
            #[serde(tag = "t")]
            pub(super) enum Internal { A(Part), B(Part) }

            #[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
            #[serde(tag = "t", content = "c")]
            pub(super) enum Adjacent { A(Part), B(Part) }

            #[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
            #[serde(untagged)]
            pub(super) enum Untagged { A(Part), Mail { mail: u64 }, Phone { phone: u64 } }

            #[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
            pub(super) enum State { Open, $($state,)? #[serde(other)] Unknown }

            #[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
            pub(super) struct Flat {
                #[serde(flatten)]
                pub(super) part: Part,
            }

            #[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
            pub(super) struct Row {
                n: u64,
                $(#[serde(default)] pub(super) $field: Option<u64>,)?
                pub(super) nested: Part,
                pub(super) optional: Option<Part>,
                pub(super) map: HashMap<u64, Part, Hasher>,
                pub(super) list: Vec<Part>,
                pub(super) set: HashSet<Untagged, Hasher>,
                pub(super) flat: Flat,
                pub(super) external: External,
                pub(super) internal: Internal,
                pub(super) adjacent: Adjacent,
                pub(super) untagged: Untagged,
                pub(super) state: State,
            }

            /// Changes the number in a variant, or moves its content to the other one.
            macro_rules! edit_enum {
                ($type:ident, $value:expr, $edit:expr, $number:expr) => {
                    $value = match ($edit, $value.clone()) {
                        (Edit::Change, $type::A(part)) => $type::A(numbered(part, $number)),
                        (Edit::Change, $type::B(part)) => $type::B(numbered(part, $number)),
                        (_, $type::A(part)) => $type::B(part),
                        (_, $type::B(part)) => $type::A(part),
                    }
                };
            }

            fn numbered(mut part: Part, number: u64) -> Part {
                part.n = number;
                part
            }

            impl Row {
                /// `number` is new to the row.
                pub(super) fn edit(&mut self, place: RowPart, edit: Edit, number: u64) {
                    let fresh = numbered(Part::default(), number);
                    let first_key = self.map.keys().min().copied().unwrap_or_default();
                    match (place, edit) {
                        (RowPart::Top, _) => self.n = number,
                        (RowPart::Nested, _) => self.nested.n = number,
                        (RowPart::Optional, Edit::Remove) => self.optional = None,
                        (RowPart::Optional, _) => self.optional.get_or_insert_default().n = number,
                        (RowPart::Map, Edit::Change) => self.map.entry(first_key).or_default().n = number,
                        (RowPart::Map, Edit::Add) => self.map.extend([(number, fresh)]),
                        (RowPart::Map, Edit::Remove) => self.map.retain(|key, _| *key != first_key),
                        (RowPart::List, Edit::Change) => self.list.iter_mut().take(1).for_each(|part| part.n = number),
                        (RowPart::List, Edit::Add) => self.list.insert(0, fresh),
                        (RowPart::List, Edit::Remove) => self.list.truncate(self.list.len().saturating_sub(1)),
                        (RowPart::Set, Edit::Change) => self.set.extend([Untagged::Phone { phone: number }]),
                        (RowPart::Set, Edit::Add) => self.set.extend([Untagged::A(fresh), Untagged::Mail { mail: number }]),
                        (RowPart::Set, Edit::Remove) => self.set.retain(|element| !matches!(element, Untagged::Mail { .. })),
                        (RowPart::Flattened, _) => self.flat.part.n = number,
                        (RowPart::External, _) => edit_enum!(External, self.external, edit, number),
                        (RowPart::Internal, _) => edit_enum!(Internal, self.internal, edit, number),
                        (RowPart::Adjacent, _) => edit_enum!(Adjacent, self.adjacent, edit, number),
                        (RowPart::Untagged, _) => {
                            if let Untagged::A(part) = &mut self.untagged {
                                part.n = number;
                            }
                        }
                        (RowPart::State, _) => self.state = State::Open,
                    }
                }
            }
        }
    };
}

release!(old, [], []);
release!(new, [extra], [Frozen]);

const FIRST: &str = r#"{"n":0,"nested":{"n":0},"optional":{"n":0},"map":{"0":{"n":0}},"list":[{"n":0}],"set":[{"n":0}],"flat":{"n":0},
    "external":{"A":{"n":0}},"internal":{"t":"A","n":0},"adjacent":{"t":"A","c":{"n":0}},"untagged":{"n":0},"state":"Open"}"#;

/// Writes something that only the newer release knows.
fn use_new_feature(row: &mut new::Row, place: RowPart, number: u64) {
    let mark = |part: &mut new::Part| part.extra = Some(number);
    let mark_untagged = |value: &mut new::Untagged| {
        if let new::Untagged::A(part) = value {
            mark(part);
        }
    };
    let (new::External::A(external) | new::External::B(external)) = &mut row.external;
    let (new::Internal::A(internal) | new::Internal::B(internal)) = &mut row.internal;
    let (new::Adjacent::A(adjacent) | new::Adjacent::B(adjacent)) = &mut row.adjacent;
    match place {
        RowPart::Top => row.extra = Some(number),
        RowPart::Nested => mark(&mut row.nested),
        RowPart::Optional => row.optional.iter_mut().for_each(mark),
        RowPart::Map => row.map.values_mut().for_each(mark),
        RowPart::List => row.list.iter_mut().for_each(mark),
        RowPart::Set => {
            let mut elements: Vec<_> = row.set.drain().collect();
            elements.iter_mut().for_each(mark_untagged);
            row.set.extend(elements);
        }
        RowPart::Flattened => mark(&mut row.flat.part),
        RowPart::External => mark(external),
        RowPart::Internal => mark(internal),
        RowPart::Adjacent => mark(adjacent),
        RowPart::Untagged => mark_untagged(&mut row.untagged),
        RowPart::State => row.state = new::State::Frozen,
    }
}

/// Returns the field in which an edit may be refused, if the newer release has used it.
fn may_be_refused(place: RowPart, edit: Edit) -> Option<&'static str> {
    match (place, edit) {
        (RowPart::List, Edit::Change) => Some(".list"),
        (RowPart::Set, Edit::Remove) => Some(".set"),
        (RowPart::Flattened, _) => Some(".flat"),
        (RowPart::External, Edit::Add | Edit::Remove) => Some(".external"),
        (RowPart::Adjacent, Edit::Add | Edit::Remove) => Some(".adjacent"),
        (RowPart::Internal, _) => Some(".internal"),
        (RowPart::Untagged, _) => Some(".untagged"),
        _ => None,
    }
}

fn put(stored: &mut Vec<u8>, row: &impl Serialize, recode: Recode) -> Result<(), String> {
    let given = serde_json::to_vec(row).unwrap();
    *stored = keep(stored, &given, recode)?.unwrap_or(given);
    Ok(())
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: 300,
        rng_seed: RngSeed::Fixed(1),
        ..ProptestConfig::default()
    })]

    #[test]
    fn no_put_loses_anything_and_each_refusal_has_a_cause(
        turns in prop::collection::vec((0..4, 0..PLACES.len(), 0..3_usize), 1..30)
    ) {
        let mut stored = FIRST.as_bytes().to_vec();
        let mut expected: new::Row = serde_json::from_slice(&stored).unwrap();
        let mut used = BTreeSet::new();

        for (number, (writer, position, edit)) in (1..).zip(turns) {
            let place = PLACES[position];
            let edit = [Edit::Change, Edit::Add, Edit::Remove][edit];
            if writer < 2 {
                expected.edit(place, edit, number);
                if writer == 0 {
                    use_new_feature(&mut expected, place, number);
                    used.insert(position);
                }
                prop_assert_eq!(
                    put(&mut stored, &expected, recode::<new::Row>),
                    Ok(()),
                    "the newer release knows everything"
                );
            } else {
                let mut row: old::Row = serde_json::from_slice(&stored).unwrap();
                row.edit(place, edit, number);
                match put(&mut stored, &row, recode::<old::Row>) {
                    Ok(()) => expected.edit(place, edit, number),
                    Err(path) => {
                        let field =
                            may_be_refused(place, edit).filter(|_| used.contains(&position));
                        prop_assert!(
                            field.is_some_and(|field| path.starts_with(field)),
                            "{edit:?} in {place:?} is refused for {path}"
                        );
                    }
                }
            }
            prop_assert_eq!(
                &serde_json::from_slice::<new::Row>(&stored).unwrap(),
                &expected,
                "after {:?} in {:?}",
                edit,
                place
            );
        }
    }
}
