//! The writes of a namespace's only writer, and the rows that they can produce.

use std::collections::BTreeMap;

/// The writes to one namespace. Each puts a new value into two keys, which may be the same.
#[derive(Debug, Default)]
pub(super) struct Writes {
    acknowledged: BTreeMap<String, String>,
    /// The writes with an unknown outcome, which may still be applied at any time. For the value of
    /// each, it has the keys and the acknowledged values that they had when it was sent.
    open: BTreeMap<String, BTreeMap<String, Option<String>>>,
}

impl Writes {
    pub(super) fn acknowledge(&mut self, keys: [String; 2], value: &str) {
        self.acknowledged.extend(keys.map(|key| (key, value.to_owned())));
    }

    pub(super) fn leave_open(&mut self, keys: [String; 2], value: String) {
        let before = keys.map(|key| (key.clone(), self.acknowledged.get(&key).cloned()));
        self.open.insert(value, before.into());
    }

    /// Says why the namespace cannot hold exactly these rows, if it cannot.
    pub(super) fn contradicted_by(&self, rows: &BTreeMap<String, String>) -> Option<String> {
        rows.keys().chain(self.acknowledged.keys()).find_map(|key| {
            let found = rows.get(key);
            let acknowledged = self.acknowledged.get(key);
            if found == acknowledged {
                return None;
            }

            let open = found.and_then(|value| self.open.get(value));
            let Some(open) = open.filter(|keys| keys.contains_key(key)) else {
                return Some(format!("{key} is {found:?}, and {acknowledged:?} was acknowledged"));
            };
            let (other, _) = open.iter().find(|(key, before)| rows.get(*key) == before.as_ref())?;
            Some(format!("the write of {found:?} has changed {key}, but not {other}"))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lost_partial_and_foreign_writes_are_found() {
        let mut writes = Writes::default();
        writes.acknowledge(["a", "b"].map(String::from), "1");
        writes.leave_open(["b", "c"].map(String::from), "2".to_owned());
        let judged = |rows: &[(&str, &str)]| {
            let rows = rows.iter().map(|(key, value)| (key.to_string(), value.to_string()));
            writes.contradicted_by(&rows.collect()).unwrap_or_default()
        };

        assert_eq!(judged(&[("a", "1"), ("b", "1")]), "");
        assert_eq!(judged(&[("a", "1"), ("b", "2"), ("c", "2")]), "");
        assert!(judged(&[("b", "1")]).contains("a is None"));
        assert!(judged(&[("a", "2"), ("b", "2"), ("c", "2")]).contains("a is Some"));
        assert!(judged(&[("a", "1"), ("b", "1"), ("d", "1")]).contains("d is Some"));
        assert!(judged(&[("a", "1"), ("b", "2")]).contains("but not c"));
        assert!(judged(&[("a", "1"), ("b", "1"), ("c", "2")]).contains("but not b"));
    }
}
