//! Sets. Each element is a key, written once on the condition that it is absent, together with a
//! twin key in the same batch. A scan lists the members. An element without its twin reveals a
//! partly applied batch.

use std::collections::BTreeSet;

use futures::TryStreamExt as _;
use kontiki_checker::history::{Call, Outcome, Reply};
use kontiki_client::{ScanOptions, WriteBatch};
use kontiki_types::{Error, ErrorKind};

use crate::{Caller, failed_read, failed_write};

/// The suffix of the twin key, which is written in the same batch as each element's key to check
/// atomicity.
const TWIN: char = '+';
/// The number of rows per page, small enough that faults interrupt scans.
const PAGE_ROWS: u32 = 14;
const PAGE_BYTES: u32 = 64 * 1024;

/// Adds a new element. Returns `false` on an error.
pub async fn add(caller: &mut impl Caller, set: &str) -> bool {
    let element = caller.value();
    let key = format!("{set}/{element}");
    let ticket = caller.invoke(set, Call::Add { element: element.clone() }, |_| {});
    let batch = WriteBatch::new()
        .if_absent(key.clone())
        .put(key.clone(), element.clone())
        .put(format!("{key}{TWIN}"), element);
    let result = caller.client().write(batch).await;
    let outcome = match &result {
        Ok(reply) => Outcome::Ok { reply: Reply::Done, version: Some(reply.version.0) },
        Err(error) if error.kind() == ErrorKind::ConditionFailed => {
            caller.violated(format!(
                "{key} is written by one call only, but its condition failed ({error}): applied \
                 twice?"
            ));
            Outcome::Unknown { error: error.to_string() }
        }
        Err(error) => failed_write(error),
    };
    caller.end(ticket, outcome);
    result.is_ok()
}

/// Reads the members of a set. Returns `false` on an error.
pub async fn members(caller: &impl Caller, set: &str) -> bool {
    let ticket = caller.invoke(set, Call::Members, |_| {});
    let result = scan(caller, set).await;
    let fine = result.is_ok();
    let outcome = match result {
        Ok(elements) => Outcome::Ok { reply: Reply::Members(elements), version: None },
        Err(error) => failed_read(&error),
    };
    caller.end(ticket, outcome);
    fine
}

async fn scan(caller: &impl Caller, set: &str) -> Result<Vec<String>, Error> {
    let prefix = format!("{set}/");
    let scan =
        caller.client().scan(ScanOptions::prefix(prefix.clone()).page(PAGE_ROWS, PAGE_BYTES));
    let rows: Vec<_> = scan.try_collect().await?;
    let keys =
        rows.iter().map(|row| String::from_utf8_lossy(&row.key[prefix.len()..]).into_owned());
    let (elements, halves) = split_twins(keys);
    if !halves.is_empty() {
        caller.violated(format!(
            "`{set}` holds half of a batch at one version: {}",
            halves.join(", ")
        ));
    }
    Ok(elements)
}

/// Returns the elements among a set's keys, and the elements for which only one key of the pair
/// exists.
fn split_twins(keys: impl Iterator<Item = String>) -> (Vec<String>, Vec<String>) {
    let (twins, elements): (Vec<String>, Vec<String>) = keys.partition(|key| key.ends_with(TWIN));
    let twins: BTreeSet<String> =
        twins.iter().map(|twin| twin.trim_end_matches(TWIN).to_owned()).collect();
    let halves = twins.symmetric_difference(&elements.iter().cloned().collect()).cloned().collect();
    (elements, halves)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn half_of_a_batch_is_reported() {
        let keys = |text: &str| text.split(' ').map(str::to_owned).collect::<Vec<_>>().into_iter();
        assert_eq!(
            split_twins(keys("1-1 1-1+ 1-2 1-2+")),
            (vec!["1-1".to_owned(), "1-2".to_owned()], Vec::new())
        );
        assert_eq!(split_twins(keys("1-1 1-2+")).1, ["1-1", "1-2"]);
    }
}
