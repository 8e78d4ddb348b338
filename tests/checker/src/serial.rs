//! Checks that list-append transactions are strictly serializable. Reads reveal the order of
//! appends, which determines the dependencies between transactions. Together with real-time order,
//! the dependencies must form no cycle (Kingsbury and Alvaro, "Elle", VLDB 2020).

use std::collections::{BTreeMap, BTreeSet};

use crate::history::{Fate, ListOp, Transaction};

/// The maximum number of transactions shown for one dependency cycle.
const SHOWN_MAX: usize = 8;

/// For each graph node, its predecessors and the reason for each edge. The first nodes are the
/// transactions.
type Graph = Vec<Vec<(usize, &'static str)>>;

/// The observations of one list.
#[derive(Default)]
struct List<'h> {
    /// The transaction that appends each element.
    writers: BTreeMap<&'h String, usize>,
    /// The longest read of the list, which shows the order of its elements.
    order: &'h [String],
    /// Each reader, with the number of other transactions' elements that it saw.
    reads: Vec<(usize, usize)>,
}

/// Checks a history, and returns the number of committed transactions.
///
/// # Errors
/// A description of the first anomaly.
pub fn check(history: &[Transaction]) -> Result<usize, String> {
    let mut graph = dependencies(history)?;
    let committed = add_real_time(&mut graph, history);
    let Some(cycle) = cycle(&graph) else { return Ok(committed) };
    let steps = cycle.iter().filter_map(|(node, why)| {
        let txn = history.get(*node)?;
        Some(format!(
            "\n  {} to {} us {} {why}",
            txn.start_us,
            txn.end_us,
            txn.edn(txn.fate == Fate::Committed)
        ))
    });
    Err(format!(
        "transactions are not strictly serializable; a cycle:{}",
        steps.take(SHOWN_MAX).collect::<String>()
    ))
}

/// Checks that every run of a transaction's closure saw one state, even if the run was retried.
/// Each view lists the reads of one run. A view must include every write on which a write that it
/// includes depends (Adya's PL-3U, "Weak consistency", 1999). Only a commit is also ordered in real
/// time.
///
/// # Errors
/// A description of the first anomaly.
pub fn check_views(history: &[Transaction], views: &[Vec<ListOp>]) -> Result<(), String> {
    let writes = |txn: &&Transaction| txn.ops.iter().any(|op| matches!(op, ListOp::Append(..)));
    let mut all: Vec<_> = history.iter().filter(writes).cloned().collect();
    let writers = all.len();
    all.extend(views.iter().map(|ops| Transaction {
        ops: ops.clone(),
        fate: Fate::Committed,
        start_us: 0,
        end_us: 0,
    }));
    let graph = dependencies(&all)?;

    for (view, reads) in all.iter().enumerate().skip(writers) {
        let mut is_visited = vec![false; writers];
        let mut pending = vec![view];
        while let Some(node) = pending.pop() {
            for &(before, _) in &graph[node] {
                if before == view {
                    let missed = all[node].edn(false);
                    return Err(format!(
                        "a closure sees no single state: {} depends on {missed}, but misses it",
                        reads.edn(true)
                    ));
                }
                if before < writers && !std::mem::replace(&mut is_visited[before], true) {
                    pending.push(before);
                }
            }
        }
    }
    Ok(())
}

/// Returns the dependencies that follow from reads and appends.
fn dependencies(history: &[Transaction]) -> Result<Graph, String> {
    let mut graph: Graph = vec![Vec::new(); history.len()];
    let lists = lists(history)?;
    let observed = lists.values().flat_map(|list| {
        list.order.iter().filter_map(|element| list.writers.get(element).copied())
    });
    let applied: BTreeSet<usize> = observed
        .chain((0..history.len()).filter(|at| history[*at].fate == Fate::Committed))
        .collect();

    for (key, mut list) in lists {
        let mut edge =
            |from: usize, to: usize, why| graph[to].extend((from != to).then_some((from, why)));
        let mut order = Vec::new();
        for element in list.order {
            let writer =
                list.writers.remove(element).filter(|writer| history[*writer].fate != Fate::Failed);
            order.push(writer.ok_or_else(|| {
                format!(
                    "`{key}` holds `{element}` twice, or from no transaction that may have \
                     committed"
                )
            })?);
        }

        order.windows(2).for_each(|pair| edge(pair[0], pair[1], "appends before"));
        let unread: Vec<_> =
            list.writers.into_values().filter(|writer| applied.contains(writer)).collect();
        order.last().into_iter().for_each(|last| {
            unread.iter().for_each(|writer| edge(*last, *writer, "appends before"))
        });
        for (reader, seen) in list.reads {
            order[..seen].last().into_iter().for_each(|writer| edge(*writer, reader, "is read by"));
            order
                .get(seen..=seen)
                .unwrap_or(&unread)
                .iter()
                .for_each(|writer| edge(reader, *writer, "does not see"));
        }
    }

    Ok(graph)
}

fn lists(history: &[Transaction]) -> Result<BTreeMap<&String, List<'_>>, String> {
    let mut lists = BTreeMap::<_, List<'_>>::new();
    for (at, txn) in history.iter().enumerate() {
        let mut own = BTreeMap::<_, Vec<String>>::new();
        for op in &txn.ops {
            match op {
                ListOp::Append(key, element) => {
                    lists.entry(key).or_default().writers.insert(element, at);
                    own.entry(key).or_default().push(element.clone());
                }
                ListOp::Read(key, read) if txn.fate == Fate::Committed => {
                    let list = lists.entry(key).or_default();
                    let others = read.strip_suffix(own.entry(key).or_default().as_slice());
                    list.reads.push((
                        at,
                        others
                            .ok_or_else(|| {
                                format!("{} does not see its own appends", txn.edn(true))
                            })?
                            .len(),
                    ));
                    if let Some((one, other)) =
                        read.iter().zip(list.order).find(|(one, other)| one != other)
                    {
                        return Err(format!(
                            "`{key}` was read with `{one}` and with `{other}` in the same place: \
                             an append is lost"
                        ));
                    }
                    if read.len() > list.order.len() {
                        list.order = read;
                    }
                }
                ListOp::Read(..) => {}
            }
        }
    }

    Ok(lists)
}

/// Adds real-time order as a chain with one node for the end of each committed transaction, which
/// needs only a linear number of edges. Returns the chain's length.
fn add_real_time(graph: &mut Graph, history: &[Transaction]) -> usize {
    const WHY: &str = "ends before the start of";
    let mut ends: Vec<_> = history
        .iter()
        .zip(0..)
        .filter(|(txn, _)| txn.fate == Fate::Committed)
        .map(|(txn, at)| (txn.end_us, at))
        .collect();
    ends.sort_unstable();
    let last_of = |count: usize| count.checked_sub(1).map(|last| (history.len() + last, WHY));
    for (before, txn) in graph.iter_mut().zip(history) {
        before.extend(last_of(ends.partition_point(|(end_us, _)| *end_us < txn.start_us)));
    }
    graph.extend(
        ends.iter()
            .zip(0..)
            .map(|((_, txn), count)| [(*txn, WHY)].into_iter().chain(last_of(count)).collect()),
    );
    ends.len()
}

/// Finds a cycle, and returns each of its nodes with the reason why it precedes the next.
fn cycle(graph: &Graph) -> Option<Vec<(usize, &'static str)>> {
    let mut entered = vec![false; graph.len()];
    let mut left = vec![false; graph.len()];
    for root in 0..graph.len() {
        let mut path = vec![(root, "", graph[root].iter())];
        while let Some((node, _, edges)) = path.last_mut() {
            entered[*node] = true;
            match edges.find(|(next, _)| !left[*next]) {
                None => {
                    left[*node] = true;
                    path.pop();
                }
                Some(&(next, why)) if entered[next] => {
                    let back = path
                        .iter()
                        .rev()
                        .take_while(|(node, ..)| *node != next)
                        .map(|(node, why, _)| (*node, *why));
                    return Some([(next, why)].into_iter().chain(back).collect());
                }
                Some(&(next, why)) => path.push((next, why, graph[next].iter())),
            }
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::write_elle;

    /// Parses a history. `x+1` appends 1 to list `x`, and `x=12` reads it as 1, 2. `?` marks an
    /// unknown outcome and `!` a failure. Transactions separated by `|` overlap, and those
    /// separated by `;` run one after the other.
    fn history(text: &str) -> Vec<Transaction> {
        let op = |word: &str| {
            let append = word
                .split_once('+')
                .map(|(key, element)| ListOp::Append(key.into(), element.into()));
            append.or_else(|| {
                word.split_once('=').map(|(key, read)| {
                    ListOp::Read(key.into(), read.chars().map(String::from).collect())
                })
            })
        };
        let txn = |text: &str, round: u64| {
            let fate = if text.contains('?') {
                Fate::Unknown
            } else if text.contains('!') {
                Fate::Failed
            } else {
                Fate::Committed
            };
            Transaction {
                ops: text.split(' ').filter_map(op).collect(),
                fate,
                start_us: 2 * round,
                end_us: 2 * round + 1,
            }
        };
        text.split(';')
            .zip(0..)
            .flat_map(|(all, round)| all.split('|').map(move |one| txn(one, round)))
            .collect()
    }

    #[test]
    fn serial_histories_pass() {
        for text in [
            "x+1 y+2; x=1 y=2",
            "x+1 y+2 | x= y= | x=1 y=2",
            "x+1 ?; x=; x=1",
            "x+1 !; x=",
            "x= x+1 x=1 x+2; x=12",
        ] {
            check(&history(text)).expect(text);
        }
    }

    #[test]
    fn each_anomaly_is_found() {
        for (name, text, said) in [
            ("write skew", "x= y+1 | y= x+2", "does not see"),
            ("half a transaction", "x+1 y+2 | x=1 y=", "is read by"),
            ("half of an unknown one", "x+1 y+2 ?; x=1; y=", "cycle"),
            ("stale read", "x+1; z=; x=", "ends before"),
            ("reversed appends", "x+1; x+2; x=21", "appends before"),
            ("write cycle", "x+1 y+2 | x+3 y+4; x=13 y=42", "appends before"),
            ("long fork", "x+1 | y+2 | x=1 y= | x= y=2", "cycle"),
            ("intermediate read", "x+1 x+2 | x=1", "cycle"),
            ("lost update", "x+1 x=1 | x+2 x=2", "is lost"),
            ("aborted read", "x+1 !; x=1", "no transaction"),
            ("applied twice", "x+1; x=11", "twice"),
            ("own write", "x+1 x=", "its own"),
        ] {
            let found = check(&history(text)).expect_err(name);
            assert!(found.contains(said), "{name}: {found}");
        }
    }

    #[test]
    fn each_view_is_one_state() {
        for (writers, views, is_consistent) in [
            ("x+1 y+2", "x= y= | x=1 y=2", true),
            ("x+1; y+2", "x= y=2 | x=1 y=", true),
            ("x+1 y+2", "x=1 y=", false),
            ("x+1 y+2 ?", "x=1 y=", false),
            ("x+1; x=1 y+2", "x= y=2", false),
            ("x+1 !", "x=1 y=", false),
        ] {
            let reads: Vec<_> = history(views).into_iter().map(|txn| txn.ops).collect();
            assert_eq!(
                check_views(&history(writers), &reads).is_ok(),
                is_consistent,
                "{writers}: {views}"
            );
        }
    }

    #[test]
    fn the_example_for_elle_is_what_is_written() {
        let mut written = Vec::new();
        write_elle(&mut written, &history("x= y+1 | y= x+2; x=2 y=1")).unwrap();
        assert_eq!(String::from_utf8(written).unwrap(), include_str!("../write-skew.edn"));
    }
}
