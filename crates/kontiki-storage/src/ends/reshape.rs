//! Splits and merges the expiry table. In a split, a lease goes to the half that contains its home
//! key. If the other half holds any of the lease's keys, that half keeps the lease as a remote
//! lease. The child starts with its parent's lease clock. A merge keeps the left partition's lease
//! clock and shifts the right partition's deadlines to match.

use bytes::Bytes;
use kontiki_types::limits::{
    LEASE_KEYS_MAX, LEASED_BYTES_MAX, LEASED_KEYS_MAX, LEASES_MAX, at_most,
};
use kontiki_types::{Descriptor, Reject, Version};

use super::ttl::Shift;
use super::{Ends, Lease, Table};
use crate::engine::Batch;

impl Ends {
    /// Checks that the expiry table would have enough room after a merge with a neighbour. Half of
    /// each per-partition limit must stay free, and no lease may have more keys than one partition
    /// allows.
    pub fn check_room_to_merge(&self, neighbour: &Self) -> Result<(), Reject> {
        let (theirs, their_keys, their_bytes) = {
            let table = neighbour.lock();
            let key_counts: Vec<_> =
                table.leases.iter().map(|(id, lease)| (*id, lease.keys.len())).collect();
            (key_counts, table.leased.len(), table.bytes)
        };
        let own = self.lock();
        let added = theirs.iter().filter(|(id, _)| !own.leases.contains_key(id)).count();
        at_most("leases", own.leases.len() + added, LEASES_MAX / 2)?;
        at_most("leased keys", own.leased.len() + their_keys, LEASED_KEYS_MAX / 2)?;
        at_most("bytes of leased keys", own.bytes + their_bytes, LEASED_BYTES_MAX / 2)?;
        let largest = theirs.iter().map(|(id, keys)| keys + own.keys_of(*id).len()).max();
        at_most("keys of one lease", largest.unwrap_or(0), LEASE_KEYS_MAX)
    }

    /// Returns how full the table is, in percent of the limit to which it is closest. There are
    /// three limits: the number of leases, the number of leased keys, and their bytes.
    pub fn fullest_percent(&self) -> u64 {
        self.lock().percents().into_iter().max().unwrap_or(0) as u64
    }

    /// Returns a split key that most evenly divides whatever is closest to its limit: leases,
    /// leased keys or their bytes. Returns `None` if no key leaves at least a quarter on each side,
    /// as when most leases have the same home key. Takes time in proportion to the size of the
    /// table.
    pub fn middle(&self) -> Option<Bytes> {
        let mut weighted: Vec<(Bytes, usize)> = {
            let table = self.lock();
            let [leases, keys, bytes] = table.percents();
            let place = |lease: &Lease| {
                if table.range.contains(&lease.at) {
                    Some(lease.at.clone())
                } else {
                    lease.keys.first().cloned()
                }
            };
            if leases >= keys.max(bytes) {
                table.leases.values().filter_map(place).map(|at| (at, 1)).collect()
            } else if keys >= bytes {
                table.leased.keys().map(|key| (key.clone(), 1)).collect()
            } else {
                let homes =
                    table.leases.values().filter_map(|lease| Some((place(lease)?, lease.at.len())));
                homes.chain(table.leased.keys().map(|key| (key.clone(), key.len()))).collect()
            }
        };
        weighted.sort_unstable();

        let all = weighted.iter().map(|(_, weight)| weight).sum::<usize>();
        let mut left = 0;
        let sides = weighted.chunk_by(|a, b| a.0 == b.0).map(|same| {
            let smaller = left.min(all - left);
            left += same.iter().map(|(_, weight)| weight).sum::<usize>();
            (smaller, &same[0].0)
        });
        sides.max().filter(|(smaller, _)| smaller * 4 >= all).map(|(_, at)| at.clone())
    }
}

impl Table {
    /// Returns the utilization, in percent, of the limits on the number of leases, the number of
    /// leased keys and their bytes.
    fn percents(&self) -> [usize; 3] {
        [
            (self.leases.len(), LEASES_MAX),
            (self.leased.len(), LEASED_KEYS_MAX),
            (self.bytes, LEASED_BYTES_MAX),
        ]
        .map(|(used, limit)| used.saturating_mul(100) / limit)
    }

    /// Moves the leases and keys that belong to the child of a split out of this table, and returns
    /// the child's table.
    pub(crate) fn split(
        &mut self,
        parent: &Descriptor,
        child: &Descriptor,
        batch: &mut Batch,
    ) -> Ends {
        let expiry = Ends::new(child);
        self.range = parent.range.clone();
        self.soon = None;

        let Some(state) = self.lease_clock else { return expiry };
        let mut child_table = expiry.lock();
        child_table.tracks_grants = self.tracks_grants;
        child_table.standstills = self.standstills;
        child_table.may_have_older_keys = true;
        child_table.update_lease_clock(batch, |own| *own = state);
        child_table.shifts.clone_from(&self.shifts);

        let leases = std::mem::take(&mut self.leases);
        let leased = std::mem::take(&mut self.leased);
        self.by_deadline = Default::default();
        self.remote_leases = Default::default();
        self.bytes = Default::default();

        for half in [&mut *self, &mut *child_table] {
            let range = half.range.clone();
            half.shifts.retain(|shift| shift.range.overlaps(&range));
            half.store_shifts(batch);
            for (id, Lease { at, ttl_ms, deadline, granted_at, keys }) in &leases {
                let (ttl_ms, deadline, granted_at) = if range.contains(at) {
                    (*ttl_ms, *deadline, *granted_at)
                } else {
                    (0, 0, Version::ZERO)
                };
                let keys = keys.iter().filter(|key| range.contains(key)).cloned().collect();
                half.store(
                    *id,
                    Lease { at: at.clone(), ttl_ms, deadline, granted_at, keys },
                    batch,
                );
            }
            half.leased = leased
                .iter()
                .filter(|(key, _)| range.contains(key))
                .map(|(key, own)| (key.clone(), *own))
                .collect();
            half.bytes += half.leased.keys().map(|key| key.len()).sum::<usize>();
        }
        drop(child_table);
        expiry
    }

    /// Merges in the table of an absorbed partition whose version clock was at `clock`. The leader
    /// must have recorded this partition's lease clock timestamp after the absorbed partition's.
    /// Otherwise the shifted deadlines would be too early.
    pub(crate) fn merge(&mut self, other: Self, clock: Version, batch: &mut Batch) {
        self.soon = None;
        self.may_have_older_keys = true;
        let Some(theirs) = other.lease_clock else { return };
        let by_ms = (i128::from(self.led_ms()) - i128::from(theirs.ms))
            .clamp(i64::MIN.into(), i64::MAX.into()) as i64;

        // A past deadline must not become 0, which would mean that there has never been a key with
        // a TTL.
        let latest =
            if theirs.latest == 0 { 0 } else { theirs.latest.saturating_add_signed(by_ms).max(1) };
        self.update_lease_clock(batch, |state| state.latest = state.latest.max(latest));
        if latest > 0 {
            self.shifts
                .iter_mut()
                .for_each(|shift| shift.range = shift.range.intersect(&self.range));
            let inherited = other.shifts.iter().map(|shift| Shift {
                range: shift.range.intersect(&other.range),
                latest: shift.latest.saturating_add_signed(by_ms),
                ..*shift
            });
            let stood_longer_ms = self.stood_ms().wrapping_sub(other.stood_ms()).cast_signed();
            self.shifts.extend(inherited.chain([Shift {
                range: other.range.clone(),
                upto: clock,
                by_ms: by_ms.saturating_add(stood_longer_ms),
                latest,
            }]));
            self.store_shifts(batch);
        }

        for (id, mut lease) in other.leases {
            if lease.ttl_ms > 0 {
                lease.deadline = lease.deadline.saturating_add_signed(by_ms);
            }
            if let Some(mut own) = self.remove(id) {
                if own.ttl_ms > 0 {
                    std::mem::swap(&mut own, &mut lease);
                }
                lease.keys.append(&mut own.keys);
            }
            self.store(id, lease, batch);
        }

        self.bytes += other.leased.keys().map(|key| key.len()).sum::<usize>();
        self.leased.extend(other.leased);
    }
}
