//! Measures the size of a key range, for partitions and namespaces alike.
//!
//! **Invariant:** while the allowance lasts, a quick sample is returned only if the bytes written
//! confirm it.

use kontiki_raft::Group;
use kontiki_storage::size::{self, Precision, Size};
use kontiki_types::{Fault, KeyRange};

use crate::state::allowance::Allowance;
use crate::state::this_node::ThisNode;

/// The cost that is assumed for a thorough measurement that has failed, because it may have read
/// much before.
const FAILED_EFFORT_BYTES: u64 = 500_000_000;

/// Measures a range of a replica, and verifies a doubtful sample if there is an allowance for it.
/// Returns the size, and the effort of the requested measurement alone.
pub(crate) async fn measure(
    this: &ThisNode,
    group: &Group,
    range: &KeyRange,
    precision: Precision,
    last: Option<&Size>,
    allowance: Option<&Allowance>,
) -> Result<(Size, u64), Fault> {
    let once = |precision| async move {
        let written_bytes = group.reader().written_bytes();
        let size = read_size(this, range.clone(), precision).await;
        if let Some(allowance) = allowance.filter(|_| precision == Precision::Thorough) {
            allowance.spend(size.as_ref().map_or(FAILED_EFFORT_BYTES, |size| size.effort_bytes));
        }
        size.map(|size| size.confirmed_by(written_bytes, last))
    };

    let mut size = once(precision).await?;
    let effort_bytes = size.effort_bytes;
    if size.precision == Precision::Quick && allowance.is_some_and(Allowance::allows_at_once) {
        size = once(Precision::Thorough).await?;
    }
    Ok((size, effort_bytes))
}

async fn read_size(this: &ThisNode, range: KeyRange, precision: Precision) -> Result<Size, Fault> {
    let engine = this.replicas.engine().ok_or_else(|| {
        Fault::io("measuring a key range", std::io::ErrorKind::Interrupted.into())
    })?;
    let seed = this.wall_ms();
    let stopping = this.stopping.clone();
    this.disk
        .blocking(move || {
            size::measure(engine.as_ref(), &range, precision, seed, &|| stopping.is_cancelled())
        })
        .await?
}
