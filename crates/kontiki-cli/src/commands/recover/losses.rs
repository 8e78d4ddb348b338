//! Lists the key ranges that damage has affected. The rows that are readable in such a range are
//! kept, but a newer value or a deletion of any of them may be lost.

use std::collections::BTreeMap;

use kontiki::Error;
use kontiki::access::Policy;
use kontiki::admin::{KeyRange, NamespaceId, key};
use serde_json::{Value, json};

use super::survey::Survey;
use crate::commands::cluster::{show_key, user_bound};
use crate::encoding::Encoding;
use crate::output;

const EXPLANATION: &str = "damage has affected these keys, both ends included: keys may be \
                           missing, and the rows that are kept may have an older value or may have \
                           been deleted";

/// An affected range within one namespace.
pub struct Loss {
    namespace: String,
    /// Internal keys.
    keys: KeyRange,
    /// The number of rows that are recovered from the range.
    rows_kept: u64,
}

impl Loss {
    /// Returns the first user key, or `None` at the start of the namespace.
    fn first(&self) -> Option<&[u8]> {
        Some(user_bound(&self.keys.start)).filter(|user| !user.is_empty())
    }

    /// Returns a user key that no affected key lies after, or `None` at the end of the namespace.
    fn last(&self) -> Option<&[u8]> {
        let end = Some(user_bound(&self.keys.end)).filter(|user| !user.is_empty())?;
        Some(end.strip_suffix(&[0]).unwrap_or(end))
    }
}

/// Returns the affected ranges of the replicas that supply rows, in key order.
pub fn list(survey: &Survey, policy: &Policy) -> Result<Vec<Loss>, Error> {
    let known = policy.namespaces().all().filter(|namespace| !namespace.is_reserved());
    let mut names: BTreeMap<NamespaceId, String> =
        known.map(|namespace| (namespace.id, namespace.name.clone())).collect();
    names.entry(NamespaceId::DEFAULT).or_insert_with(|| "default".to_owned());

    let mut losses = Vec::new();
    for affected in survey.affected() {
        for (id, name) in &names {
            let keys = affected.intersect(&KeyRange::namespace(*id));
            if !keys.is_empty() {
                losses.push(Loss { namespace: name.clone(), keys, rows_kept: 0 });
            }
        }
    }

    if !losses.is_empty() {
        count_rows(survey, &mut losses)?;
    }
    Ok(losses)
}

fn count_rows(survey: &Survey, losses: &mut [Loss]) -> Result<(), Error> {
    let mut ahead = losses.iter_mut().peekable();
    for row in survey.rows() {
        let (namespace, row) = row?;
        let key = key::internal(namespace, &row.key);
        while ahead.next_if(|loss| loss.keys.start <= key && !loss.keys.contains(&key)).is_some() {}

        let Some(loss) = ahead.peek_mut() else { break };
        loss.rows_kept += u64::from(loss.keys.contains(&key));
    }
    Ok(())
}

/// Formats the ranges as a table, below a sentence that explains them.
pub fn table(losses: &[Loss], encoding: Encoding) -> String {
    let bound = |user: Option<&[u8]>, open: &str| {
        user.map_or_else(|| open.to_owned(), |user| show_key(user, encoding))
    };
    let rows = losses.iter().map(|loss| {
        vec![
            loss.namespace.clone(),
            bound(loss.first(), "-inf"),
            bound(loss.last(), "+inf"),
            loss.rows_kept.to_string(),
        ]
    });
    format!(
        "{EXPLANATION}\n{}",
        output::table(&["NAMESPACE", "FIRST KEY", "LAST KEY", "ROWS KEPT"], rows)
    )
}

/// Formats the ranges as JSON. A range that is open at one end lacks that field.
pub fn json(losses: &[Loss], encoding: Encoding) -> Vec<Value> {
    let object = |loss: &Loss| {
        let mut object = json!({ "namespace": loss.namespace, "rows_kept": loss.rows_kept });
        for (name, user) in [("first", loss.first()), ("last", loss.last())] {
            if let Some(user) = user {
                encoding.add_field(&mut object, name, user);
            }
        }
        object
    };
    losses.iter().map(object).collect()
}
