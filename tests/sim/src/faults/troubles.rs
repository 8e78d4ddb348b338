//! The effects of a fault on the network.

use kontiki_testing::links::{How, Trouble};

use super::What;
use crate::network::Defects;

/// Returns a fault's effect on the links of a cluster with `nodes` nodes, or `None` if it does not
/// affect the network.
pub(super) fn of(what: &What, nodes: usize) -> Option<Trouble> {
    let (from, to, how) = match *what {
        What::Cut { side } => (side, !side, How::Cut),
        What::OneWay { side } => (side, !side, How::OneWay),
        What::Bridge { node, half } => {
            let others = ((1 << nodes) - 1) & !(1 << node);
            (half & others, !half & others, How::Cut)
        }
        What::Apart { nodes: side } => (side, ((1 << nodes) - 1) & !side, How::Cut),
        What::Hold { a, b } => (1 << a, 1 << b, How::Held),
        What::Freeze { node } | What::Pause { node } => (1 << node, !(1 << node), How::Held),
        What::Delay { side, ms_max } => (side, !side, How::Delayed { ms_max }),
        What::Loss { side, one_in } => (side, !side, How::Lossy { one_in }),
        _ => return None,
    };
    Some(Trouble { from, to, how })
}

/// Returns the effect of these faults on connections and names.
pub(super) fn defects<'a>(faults: impl Iterator<Item = &'a What>) -> Defects {
    let mut defects = Defects::default();
    for what in faults {
        match *what {
            What::ClosedPort { node, spares_established: false } => defects.closed |= 1 << node,
            What::ClosedPort { node, spares_established: true } => {
                defects.closed_to_new |= 1 << node
            }
            What::WrongMtu { node } => defects.wrong_mtu |= 1 << node,
            What::FailedLookups => defects.fails_lookups = true,
            What::ExtraAddress { nodes } => defects.extra_address |= nodes,
            _ => {}
        }
    }
    defects
}
