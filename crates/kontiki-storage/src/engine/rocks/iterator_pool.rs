//! An iterator pool for point reads: making an iterator takes longer than finding a record with it.
//!
//! ```text
//!   newest ──► in memtables ──► found: nothing in a table is newer
//!                   └── not there ──► everywhere
//! ```
//!
//! A later record of a key has a higher version. So a record in a memtable hides everything that tables hold of its
//! key. For a key that was written lately this takes a third of the time or less: a search everywhere asks each table
//! of level 0.
//!
//! A pooled iterator holds what it has seen of the database, also a memtable or tables that would be gone otherwise. So
//! [`IteratorPool::clear`] has to be called now and then.

use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use rocksdb::{DB, DBRawIterator, Error, ReadOptions, ReadTier};
use self_cell::self_cell;

self_cell!(
    struct PooledIterator {
        owner: Arc<DB>,
        #[covariant]
        dependent: DBRawIterator,
    }
);

/// The iterators that are not in use at the moment: no more than there were threads that read at the same time.
#[derive(Default)]
pub(super) struct IteratorPool {
    memtables: Mutex<Vec<PooledIterator>>,
    block_cache: Mutex<Vec<PooledIterator>>,
    everywhere: Mutex<Vec<PooledIterator>>,
}

impl IteratorPool {
    /// See `Engine::newest`. Unless it `may_read_disk`, it fails if it needs a block that is not cached.
    pub(super) fn newest(&self, db: &Arc<DB>, from: &[u8], may_read_disk: bool) -> Result<Option<(Bytes, Bytes)>, Error> {
        match first(&self.memtables, db, ReadTier::Memtable, from)? {
            None if may_read_disk => first(&self.everywhere, db, ReadTier::All, from),
            None => first(&self.block_cache, db, ReadTier::BlockCache, from),
            found => Ok(found),
        }
    }

    /// Lets go of what the idle iterators hold.
    pub(super) fn clear(&self) {
        for kept in [&self.memtables, &self.block_cache, &self.everywhere] {
            let kept = std::mem::take(&mut *kept.lock());
            // Without the lock: readers go on while memtables are freed.
            drop(kept);
        }
    }
}

/// The first record at or after `from` with the same key part, as of now.
fn first(kept: &Mutex<Vec<PooledIterator>>, db: &Arc<DB>, tier: ReadTier, from: &[u8]) -> Result<Option<(Bytes, Bytes)>, Error> {
    let idle = kept.lock().pop();
    let mut iterator = match idle {
        None => PooledIterator::new(Arc::clone(db), |db| db.raw_iterator_opt(options(tier))),
        Some(mut iterator) => {
            iterator.with_dependent_mut(|_, rows| rows.refresh())?;
            iterator
        }
    };
    let found = iterator.with_dependent_mut(|_, rows| {
        rows.seek(from);
        match rows.item() {
            Some((key, value)) => Ok(Some((Bytes::copy_from_slice(key), Bytes::copy_from_slice(value)))),
            None => rows.status().map(|()| None),
        }
    })?;
    kept.lock().push(iterator);
    Ok(found)
}

fn options(tier: ReadTier) -> ReadOptions {
    let mut options = ReadOptions::default();
    options.set_read_tier(tier);
    // The filter answers for absent keys, and the iterator stops at the end of the key part by itself.
    options.set_prefix_same_as_start(true);
    // A reader does not remove the files that only its iterator held.
    options.set_background_purge_on_iterator_cleanup(true);
    options
}
