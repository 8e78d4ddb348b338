//! Finds the faults that a failure needs, by delta debugging (Zeller and Hildebrandt, "Simplifying
//! and isolating failure-inducing input", 2002).

use std::collections::BTreeSet;

/// Returns a subset of `faults` that still fails, and from which no single fault can be left out.
/// `fails` runs a subset. It is asked about each subset at most once, and the result is the last
/// one that it accepted.
pub fn fewest(mut faults: Vec<usize>, mut fails: impl FnMut(&[usize]) -> bool) -> Vec<usize> {
    let mut tried = BTreeSet::new();
    let mut piece = faults.len();
    while piece > 0 {
        let before = faults.len();
        let mut from = 0;
        while from < faults.len() {
            let to = (from + piece).min(faults.len());
            let rest = [&faults[..from], &faults[to..]].concat();
            if tried.insert(rest.clone()) && fails(&rest) {
                faults = rest;
            } else {
                from = to;
            }
        }

        // A fault that was needed may have become needless without a later one.
        piece = if piece == 1 { usize::from(faults.len() < before) } else { piece.div_ceil(2) };
    }
    faults
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_needed_faults_remain() {
        for needed in [vec![], vec![0], vec![16], vec![3, 11], (0..17).collect()] {
            assert_eq!(
                fewest((0..17).collect(), |kept| needed.iter().all(|fault| kept.contains(fault))),
                needed
            );
        }
    }

    #[test]
    fn a_fault_that_becomes_needless_is_left_out() {
        assert_eq!(fewest(vec![0, 1, 2, 3], |kept| matches!(kept, [0, 1, 2] | [1, 2])), [1, 2]);
    }
}
