//! Tracks each namespace's use of this node, and decides whether its next call may start.
//!
//! ```text
//!   call ── bytes ── rate ── share ──> Ticket ── dropped with the response ──> counters, and the next waiting call
//!            │        │       └─ waits in the queue of its namespace; `Overloaded` after a quarter of a second
//!            │        └─ `Overloaded`, with the time until the rate limit admits a call
//!            └─ storage quota reached: the caller measures the size again before it refuses
//! ```
//!
//! **Invariant:** in a cluster that has never had namespaces or quotas, a call reads one atomic and
//! nothing else.

mod counts;
mod rate;
mod shares;
mod window;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use kontiki_observe::waiting;
use kontiki_placement::load::price;
use kontiki_types::namespace::{Namespace, Namespaces, Quotas, Usage, Usages};
use kontiki_types::read::ReadData;
use kontiki_types::report::Stage;
use kontiki_types::{NamespaceId, Read, Retry, Row};
use parking_lot::Mutex;
use tokio::time::{Instant, timeout};

pub(crate) use self::counts::{Counts, Kind, Limit};
use self::rate::Rate;
use self::shares::{Charge, Entry, Shares};
use super::usage::is_incomplete;

/// A read uses one unit of its rate quota per this many bytes.
const READ_UNIT_BYTES: u64 = 4096;
/// A write uses one unit of its rate quota per this many bytes.
const WRITE_UNIT_BYTES: u64 = 1024;
/// The maximum time that a call waits in its namespace's queue.
const WAITS_MAX: Duration = Duration::from_millis(250);
/// The retry delay for a call that its namespace's queue did not admit, in ms.
const RETRY_AFTER_MS: u64 = 100;
/// The maximum number of rows assumed when estimating the cost of a scan page. The actual number is
/// not known before the page is read.
const PRICED_ROWS_MAX: u32 = 1000;
/// How long a full namespace stays full while its counts are incomplete. A count of damaged data
/// may never end.
const INCOMPLETE_FOR_MAX: Duration = Duration::from_secs(300);

/// The quotas, fair shares and counters of all namespaces on this node.
#[derive(Default)]
pub(crate) struct Tenants {
    is_used: AtomicBool,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    all: BTreeMap<NamespaceId, Tenant>,
    shares: Shares,
}

#[derive(Default)]
struct Tenant {
    name: String,
    quotas: Quotas,
    /// The namespace's estimated size across all nodes, as last reported.
    estimated_bytes: u64,
    /// The bytes that the nodes have counted. They count only once the estimate has reached the
    /// quota.
    bytes: u64,
    /// Since when all polls have found keys that are in no count.
    incomplete_since: Option<Instant>,
    reads: Rate,
    writes: Rate,
    /// A separate token bucket that admits deletes while the balance of the `writes` bucket is
    /// negative after a large write.
    removals: Rate,
    /// The namespace's demand on this node since the last tick. `asked` is its demand per second in
    /// the period before.
    asking: Usage,
    asked: Usage,
    written_at: Option<Instant>,
    /// One reference count per [`Crowd`]. Each of the namespace's calls in that category holds a
    /// clone.
    crowds: [Arc<()>; 2],
    counts: Counts,
}

/// A category of calls whose concurrency is limited per namespace, separately from the namespace's
/// fair share.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Crowd {
    /// Puts that wait for a new estimate of the namespace's size.
    Measuring,
    /// Calls that this node forwards for the namespace.
    Forwarded,
}

/// The resources that a call needs.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Demand {
    kind: Kind,
    price_ns: u64,
    bytes: u64,
    only_removes: bool,
}

impl Demand {
    /// Returns the demand of a read. Its bytes are counted when it returns.
    pub(crate) fn of_read(read: &Read) -> Self {
        let page =
            |rows_max: u32| (Kind::Scan, price::scan_ns(rows_max.min(PRICED_ROWS_MAX) as usize));
        let (kind, price_ns) = match read {
            Read::Get { keys } => (Kind::Read, price::read_ns(keys.len())),
            Read::Clock => (Kind::Read, price::read_ns(0)),
            Read::Scan(scan) | Read::Count(scan) => page(scan.rows_max),
            Read::Changes(changes) => page(changes.rows_max),
        };
        Self { kind, price_ns, bytes: 0, only_removes: false }
    }

    /// Returns the demand of a write of `keys` keys with `bytes` in total.
    pub(crate) fn of_write(keys: usize, bytes: usize) -> Self {
        Self {
            kind: Kind::Write,
            price_ns: price::write_ns(keys, bytes),
            bytes: bytes as u64,
            only_removes: false,
        }
    }

    /// Sets whether the write only deletes keys or revokes leases.
    pub(crate) fn removing(self, only_removes: bool) -> Self {
        Self { only_removes, ..self }
    }
}

impl Tenants {
    /// Whether calls are counted and limited by namespace.
    #[inline]
    pub(crate) fn is_used(&self) -> bool {
        self.is_used.load(Ordering::Acquire)
    }

    /// Adopts the names and quotas of a new namespace table.
    pub(crate) fn adopt(&self, table: &Namespaces) {
        let all = &mut self.state.lock().all;
        all.retain(|id, _| table.is_used() && table.get(*id).is_some());
        for Namespace { id, name, quotas, .. } in table.all().filter(|_| table.is_used()) {
            let tenant = all.entry(*id).or_default();
            tenant.name.clone_from(name);
            tenant.quotas = *quotas;
            tenant.reads.set_quota(quotas.reads);
            tenant.writes.set_quota(quotas.writes);
            tenant.removals.set_quota(quotas.writes);
        }
        self.is_used.store(table.is_used(), Ordering::Release);
    }

    /// Admits a call, immediately or after waiting in its namespace's queue. Returns `None` if the
    /// namespace is unknown.
    pub(crate) async fn admit(
        &self,
        id: NamespaceId,
        demand: Demand,
    ) -> Result<Option<Ticket<'_>>, Retry> {
        let arrived = Instant::now();
        let entry = {
            let State { all, shares } = &mut *self.state.lock();
            let Some(tenant) = all.get_mut(&id) else { return Ok(None) };
            tenant.take(demand, arrived)?;
            shares.enter(id, tenant.quotas.weight, demand.kind, demand.price_ns, arrived)
        };
        let (charge, began) = match entry {
            Entry::Now(charge) => (Some(charge), arrived),
            Entry::Later(turn) => (
                waiting(Stage::Admission, timeout(WAITS_MAX, turn)).await.ok().and_then(Result::ok),
                Instant::now(),
            ),
            Entry::Full => (None, arrived),
        };
        let Some(charge) = charge else {
            let name = self.with(id, |tenant| tenant.refuse(Limit::Share)).unwrap_or_default();
            let what = format!(
                "the wait in ms of the namespace {name}, which asks for more than its share of \
                 this node,"
            );
            return Err(Retry::Overloaded {
                what,
                limit: WAITS_MAX.as_millis() as u64,
                retry_after_ms: RETRY_AFTER_MS,
            });
        };
        Ok(Some(Ticket { tenants: self, id, demand, charge, arrived, began }))
    }

    /// Returns a namespace's size and byte quota if, by the latest count, it has reached that
    /// quota.
    pub(crate) fn full(&self, id: NamespaceId) -> Option<(u64, u64)> {
        self.with(id, |tenant| tenant.is_full().then_some((tenant.bytes, tenant.quotas.bytes)))?
    }

    /// Returns for how many more seconds a large write has used up a namespace's rate quota.
    pub(crate) fn blocked_s(&self, id: NamespaceId) -> u64 {
        self.with(id, |tenant| tenant.writes.blocked_s()).unwrap_or(0)
    }

    /// Returns all namespaces whose estimated or counted size has reached their byte quota.
    pub(crate) fn maybe_full(&self) -> Vec<NamespaceId> {
        let is_suspect =
            |tenant: &Tenant| tenant.is_full() || tenant.estimated_bytes >= tenant.quotas.bytes;
        self.state
            .lock()
            .all
            .iter()
            .filter(|(_, tenant)| is_suspect(tenant))
            .map(|(id, _)| *id)
            .collect()
    }

    /// Takes one of the namespace's slots for a category of calls, until the result is dropped.
    /// Returns `None` if the namespace already holds `most` such slots.
    pub(crate) fn join(&self, id: NamespaceId, crowd: Crowd, most: usize) -> Option<Arc<()>> {
        let place =
            self.with(id, |tenant| tenant.crowds[crowd as usize].clone()).unwrap_or_default();
        (Arc::strong_count(&place) <= most + 1).then_some(place)
    }

    /// Counts a write that was refused by its namespace's byte quota, and returns the namespace's
    /// name.
    pub(crate) fn refuse_bytes(&self, id: NamespaceId) -> String {
        self.with(id, |tenant| tenant.refuse(Limit::Bytes)).unwrap_or_default()
    }

    /// Records a write that another node has admitted.
    pub(crate) fn note_written(&self, id: NamespaceId) {
        self.with(id, |tenant| tenant.written_at = Some(Instant::now()));
    }

    /// When a write to this namespace last began or ended on this node.
    pub(crate) fn written_at(&self, id: NamespaceId) -> Option<Instant> {
        self.with(id, |tenant| tenant.written_at)?
    }

    /// Ends a measurement period: converts each namespace's demand to per-second rates, and records
    /// its size in the partitions that this node leads.
    pub(crate) fn tick(&self, elapsed: Duration, led: &Usages) {
        let per_second =
            |count: u64| (count as f64 / elapsed.as_secs_f64().max(0.001)).round() as u64;
        for (id, tenant) in &mut self.state.lock().all {
            let asking = std::mem::take(&mut tenant.asking);
            let asked = &mut tenant.asked;
            asked.reads = per_second(asking.reads);
            asked.writes = per_second(asking.writes);
            asked.refused_reads = per_second(asking.refused_reads);
            asked.refused_writes = per_second(asking.refused_writes);
            asked.load_us = per_second(asking.load_us);
            tenant.counts.led_bytes = led.get(id).map_or(0, |usage| usage.bytes);
        }
    }

    /// Returns the demand per second on this node of each namespace that made calls in the last
    /// period.
    pub(crate) fn asked(&self) -> Usages {
        let all = &self.state.lock().all;
        all.iter()
            .filter(|(_, tenant)| tenant.asked != Usage::default())
            .map(|(id, tenant)| (*id, tenant.asked))
            .collect()
    }

    /// Records the total usage of the namespaces with quotas on all `nodes`, including this one,
    /// and derives this node's share of each rate quota.
    pub(crate) fn hear(&self, total: &Usages, nodes: usize) {
        for (id, tenant) in &mut self.state.lock().all {
            let total = total.get(id).copied().unwrap_or_default();
            tenant.estimated_bytes = total.bytes;
            tenant.reads.divide(tenant.asked.reads, total.reads, nodes);
            tenant.writes.divide(tenant.asked.writes, total.writes, nodes);
            tenant.removals.divide(tenant.asked.writes, total.writes, nodes);
        }
    }

    /// Records the counted sizes on all nodes. An incomplete count can show that a namespace is
    /// full, but not that it has room.
    pub(crate) fn hear_counts(&self, total: &Usages) {
        for (id, tenant) in &mut self.state.lock().all {
            let total = total.get(id).copied().unwrap_or_default();
            tenant.incomplete_since =
                is_incomplete(&total).then(|| tenant.incomplete_since.unwrap_or_else(Instant::now));
            if !tenant.awaits_count() {
                tenant.bytes = total.bytes;
            }
        }
    }

    /// Returns whether a namespace is full by an earlier count, because the latest one is
    /// incomplete.
    pub(crate) fn awaits_count(&self, id: NamespaceId) -> bool {
        self.with(id, |tenant| tenant.awaits_count()).unwrap_or(false)
    }

    /// The name and the counts of each namespace.
    pub(crate) fn counts(&self) -> Vec<(String, Counts)> {
        self.state
            .lock()
            .all
            .values()
            .map(|tenant| (tenant.name.clone(), tenant.counts.clone()))
            .collect()
    }

    fn with<T>(&self, id: NamespaceId, look: impl FnOnce(&mut Tenant) -> T) -> Option<T> {
        self.state.lock().all.get_mut(&id).map(look)
    }
}

impl Tenant {
    fn is_full(&self) -> bool {
        self.bytes >= self.quotas.bytes
    }

    fn awaits_count(&self) -> bool {
        self.is_full()
            && self.incomplete_since.is_some_and(|since| since.elapsed() < INCOMPLETE_FOR_MAX)
    }

    /// Adds a call to the namespace's demand, and charges it to the namespace's rate quota.
    fn take(&mut self, demand: Demand, now: Instant) -> Result<(), Retry> {
        let (rate, asking, unit_bytes, what) = match demand.kind {
            Kind::Write => (&mut self.writes, &mut self.asking.writes, WRITE_UNIT_BYTES, "writes"),
            Kind::Read | Kind::Scan => {
                (&mut self.reads, &mut self.asking.reads, READ_UNIT_BYTES, "reads")
            }
        };
        let units = demand.bytes.div_ceil(unit_bytes).max(1);
        let limit = rate.quota();
        *asking += units;

        if let Err(wait) = rate.take(units, now) {
            let debt_s = rate.debt_s();
            if demand.only_removes && debt_s > 0 && self.removals.take(units, now).is_ok() {
                rate.owe(units);
            } else {
                match demand.kind {
                    Kind::Write => self.asking.refused_writes += units,
                    Kind::Read | Kind::Scan => self.asking.refused_reads += units,
                }
                let debt = if demand.kind == Kind::Write && debt_s > 1 {
                    format!(", which needs about {debt_s} s to pay off earlier writes,")
                } else {
                    String::new()
                };
                let what = format!(
                    "the quota of {what} per second of the namespace {}{debt}",
                    self.refuse(Limit::Rate)
                );
                return Err(Retry::Overloaded {
                    what,
                    limit,
                    retry_after_ms: wait.as_millis() as u64,
                });
            }
        }

        if demand.kind == Kind::Write {
            self.written_at = Some(now);
        }
        Ok(())
    }

    fn refuse(&mut self, limit: Limit) -> String {
        self.counts.refusals[limit as usize] += 1;
        self.name.clone()
    }
}

/// An admitted call. Dropping the ticket ends the call.
pub(crate) struct Ticket<'a> {
    tenants: &'a Tenants,
    id: NamespaceId,
    demand: Demand,
    charge: Charge,
    arrived: Instant,
    /// When the call was admitted, after any wait in the queue.
    began: Instant,
}

impl Ticket<'_> {
    /// Records the data that a read returns. A get whose rows exceed `rows_bytes_max` returns
    /// nothing.
    pub(crate) fn answered(&mut self, data: &ReadData, rows_bytes_max: usize) {
        let size = |row: &Row| row.key.len() + row.value.len();
        let (bytes, rows): (usize, _) = match data {
            ReadData::Values(rows) => {
                let bytes = rows.iter().flatten().map(size).sum();
                (if bytes > rows_bytes_max { 0 } else { bytes }, None)
            }
            ReadData::Page { rows, .. } => {
                let bytes = rows.iter().map(size).sum();
                (if bytes > rows_bytes_max { 0 } else { bytes }, Some(rows.len()))
            }
            ReadData::Changes { changes, .. } => {
                let sizes = changes.iter().map(|change| {
                    change.key.len() + change.value.as_ref().map_or(0, |value| value.len())
                });
                (sizes.sum(), Some(changes.len()))
            }
            ReadData::Count { rows, .. } => (0, Some(*rows as usize)),
            ReadData::Clock => (0, None),
        };
        self.returned(bytes, rows);
    }

    /// Records the size of a result, and its number of rows if it is a page.
    pub(crate) fn returned(&mut self, bytes: usize, rows: Option<usize>) {
        self.demand.bytes = bytes as u64;
        self.demand.price_ns = rows.map_or(self.demand.price_ns, price::scan_ns);
    }
}

impl Drop for Ticket<'_> {
    fn drop(&mut self) {
        let now = Instant::now();
        let Demand { kind, price_ns, bytes, .. } = self.demand;
        let State { all, shares } = &mut *self.tenants.state.lock();
        shares.leave(self.id, kind, self.charge, now - self.began, now);
        let Some(tenant) = all.get_mut(&self.id) else { return };
        tenant.counts.note(kind, bytes, now - self.arrived);
        tenant.asking.load_us += price_ns / 1000;
        if kind == Kind::Write {
            tenant.written_at = Some(now);
        } else {
            let further = bytes.div_ceil(READ_UNIT_BYTES).saturating_sub(1);
            tenant.asking.reads += further;
            tenant.reads.owe(further);
        }
    }
}
