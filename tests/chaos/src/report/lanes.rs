//! Draws a timeline of a few calls, with a lane for each process and a bar for each call from its
//! invocation to its return. Events are drawn in order but not to scale, because only overlaps
//! matter.

use std::collections::{BTreeMap, BTreeSet};

use kontiki_checker::history::{Operation, Outcome};
use maud::{Html, html};

use super::duration;

/// The maximum number of calls in a drawing. A longer list of calls is shown only as text.
const CALLS_MAX: usize = 40;
const LANE: f64 = 46.0;
const BAR: f64 = 26.0;
const LEFT: f64 = 92.0;
/// Width of a letter in a bar.
const LETTER: f64 = 7.3;
/// The minimum distance between two events.
const STEP: f64 = 14.0;

/// Draws the calls, or returns `None` if there are none or too many.
pub(super) fn lanes(operations: &[Operation]) -> Option<Html> {
    if operations.is_empty() || operations.len() > CALLS_MAX {
        return None;
    }
    let columns = columns(operations);
    let right = columns.values().fold(0.0, |most: f64, x| most.max(*x)) + 60.0;
    let processes: BTreeSet<u64> = operations.iter().map(|operation| operation.process).collect();
    let lane: BTreeMap<u64, usize> = processes.iter().copied().zip(0..).collect();
    let height = LANE * processes.len() as f64 + 12.0;
    Some(html! {
        svg class="lanes" viewBox=(format!("0 0 {right:.0} {height:.0}"))
            style=(format!("width: {right:.0}px"))
        {
            @for (process, at) in &lane {
                @let y = LANE * *at as f64 + 8.0;
                text class="process" x="4" y=(format!("{:.0}", y + 18.0)) { "client " (process) }
                line class="lane" x1=(LEFT) x2=(format!("{right:.0}"))
                    y1=(format!("{:.0}", y + BAR / 2.0)) y2=(format!("{:.0}", y + BAR / 2.0)) {}
            }
            @for operation in operations {
                (bar(operation, &columns, right, LANE * lane[&operation.process] as f64 + 8.0))
            }
        }
    })
}

fn bar(operation: &Operation, columns: &BTreeMap<u64, f64>, right: f64, y: f64) -> Html {
    let from = columns[&operation.start_us];
    let is_open = matches!(operation.outcome, Outcome::Unknown { .. });
    // A call with an unknown outcome may take effect at any time or never, so its bar extends to
    // the right edge.
    let to = if is_open { right } else { operation.end_us.map_or(right, |end| columns[&end]) };
    let (class, end) = match operation.outcome {
        Outcome::Ok { .. } if operation.call.changes() => ("write", "acknowledged"),
        Outcome::Ok { .. } => ("read", "returned"),
        Outcome::Refused => ("refused", "the condition did not hold"),
        Outcome::Failed { .. } => ("nothing", "certainly no effect"),
        Outcome::Unknown { .. } => ("open", "nobody knows"),
    };
    let took = operation.end_us.map_or_else(
        || "never returned".to_owned(),
        |end| format!("took {}", duration(end - operation.start_us)),
    );
    html! {
        rect class=(class) x=(format!("{from:.1}")) y=(format!("{y:.1}"))
            width=(format!("{:.1}", to - from)) height=(BAR) rx="4"
        {
            title {
                (operation) ": " (end) "; called at " (
                    format!("{:.6} s", operation.start_us as f64 / 1e6)
                ) ", " (took)
            }
        }
        text class="call" x=(format!("{:.1}", from + 7.0)) y=(format!("{:.1}", y + 17.5)) {
            (label(operation))
        }
    }
}

/// Returns the label of a call's bar. It omits the key, which all bars share, and the version,
/// session and partition.
fn label(operation: &Operation) -> String {
    let text = operation.to_string();
    let words: Vec<&str> = text
        .split(' ')
        .enumerate()
        .filter(|(at, word)| *at != 1 && !word.starts_with(['@', '#', '%']))
        .map(|(_, word)| word)
        .collect();
    let returned = operation.is_ok() && !operation.call.changes();
    let words: Vec<&str> = words
        .into_iter()
        .map(|word| if returned && word == "-" { "absent" } else { word })
        .collect();
    let arrow = if returned { " -> " } else { " " };
    let joined = words
        .first()
        .map_or_else(String::new, |first| format!("{first}{arrow}{}", words[1..].join(" ")));
    let end = match operation.outcome {
        Outcome::Unknown { .. } => " ?",
        Outcome::Refused => " refused",
        _ => "",
    };
    joined.trim_end_matches(" no").trim().to_owned() + end
}

/// Returns the x coordinate of each event time, in order and spaced so that the labels fit.
fn columns(operations: &[Operation]) -> BTreeMap<u64, f64> {
    let mut moments: BTreeSet<u64> =
        operations.iter().map(|operation| operation.start_us).collect();
    moments.extend(operations.iter().filter_map(|operation| operation.end_us));
    let mut columns: BTreeMap<u64, f64> = BTreeMap::new();
    let mut next = LEFT;
    for moment in moments {
        let fits = operations
            .iter()
            .filter(|operation| operation.end_us == Some(moment))
            .filter_map(|operation| {
                let from = columns.get(&operation.start_us)?;
                Some(from + label(operation).chars().count() as f64 * LETTER + 14.0)
            });
        let x = fits.fold(next, f64::max);
        columns.insert(moment, x);
        next = x + STEP;
    }
    columns
}

#[cfg(test)]
mod tests {
    use kontiki_checker::timeline;

    use super::*;

    #[test]
    fn moments_keep_their_order_and_texts_have_room() {
        let history = timeline::parse(
            "p1 [put x a-long-value @5]      [put x 2 ?\n\
             p2         [get x - ]    [cas x - 3 no]",
        )
        .expect("lanes");
        let columns = columns(&history);
        let drawn: Vec<f64> = columns.values().copied().collect();
        assert!(drawn.windows(2).all(|pair| pair[0] + STEP <= pair[1]));
        let labels: Vec<String> = history.iter().map(label).collect();
        assert_eq!(labels, ["put a-long-value", "get -> absent", "cas - 3 refused", "put 2 ?"]);
        assert!(lanes(&history).is_some() && lanes(&[]).is_none());
    }
}
