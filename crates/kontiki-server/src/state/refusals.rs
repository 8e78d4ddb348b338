//! Records the calls that this node has refused, and the hosts that call without credentials. Both
//! lists are bounded, and evict the least recently active entry.

use std::collections::BTreeMap;
use std::sync::Arc;

use kontiki_types::access::{Keyless, Refusal, Refusals};
use kontiki_types::limits::REFUSALS_MAX;
use kontiki_types::{Denial, Denied};

/// Refusals with the same user, method and reason are logged at most once per this interval.
const LOG_EVERY_MS: u64 = 60_000;

/// The kind of a refusal: user, method and reason.
type Kind = (String, &'static str, Denial);

/// The bounded lists of refused calls and of hosts that call without credentials.
#[derive(Default)]
pub(crate) struct RefusalLog {
    /// The refused calls, by kind and host.
    calls: BTreeMap<(Kind, String), Refusal>,
    logged_ms: BTreeMap<Kind, u64>,
    /// For each host that calls without credentials, an `Arc` whose clones count its open
    /// connections, and the time of its latest connection.
    keyless: BTreeMap<String, (Arc<()>, u64)>,
}

impl RefusalLog {
    /// Counts a refusal, and returns whether it should be logged.
    pub(crate) fn note(
        &mut self,
        user: &str,
        host: &str,
        method: &'static str,
        denied: &Denied,
        now_ms: u64,
    ) -> bool {
        let kind = (user.to_owned(), method, denied.reason);
        let key = (kind.clone(), host.to_owned());
        let refusal = Refusal {
            user: user.to_owned(),
            host: host.to_owned(),
            method: method.to_owned(),
            reason: denied.reason.name().to_owned(),
            count: self.calls.get(&key).map_or(0, |known| known.count) + 1,
            last_ms: now_ms,
            message: denied.message.clone(),
        };
        self.calls.insert(key, refusal);
        bound(&mut self.calls, |refusal| refusal.last_ms);
        let is_due = self
            .logged_ms
            .get(&kind)
            .is_none_or(|logged_ms| now_ms.abs_diff(*logged_ms) >= LOG_EVERY_MS);
        if is_due {
            self.logged_ms.insert(kind, now_ms);
            bound(&mut self.logged_ms, |logged_ms| *logged_ms);
        }
        is_due
    }

    /// Counts a connection without credentials as open, until the result is dropped.
    pub(crate) fn note_keyless(&mut self, host: &str, now_ms: u64) -> Arc<()> {
        let (open, last_ms) = self.keyless.entry(host.to_owned()).or_default();
        *last_ms = now_ms;
        let open = open.clone();
        bound(&mut self.keyless, |(open, last_ms)| (Arc::strong_count(open) > 1, *last_ms));
        open
    }

    /// Clears the refused calls, so that the would-be refusals of rehearsal mode (a dry run) are
    /// not mistaken for real ones.
    pub(crate) fn clear(&mut self) {
        self.calls.clear();
        self.logged_ms.clear();
    }

    pub(crate) fn report(&self) -> Refusals {
        let keyless = self.keyless.iter().map(|(host, (open, last_ms))| Keyless {
            host: host.clone(),
            connections: Arc::strong_count(open) as u64 - 1,
            last_ms: *last_ms,
        });
        Refusals { calls: self.calls.values().cloned().collect(), keyless: keyless.collect() }
    }
}

fn bound<K: Ord + Clone, V, W: Ord>(entries: &mut BTreeMap<K, V>, worth: impl Fn(&V) -> W) {
    if entries.len() > REFUSALS_MAX
        && let Some(least) =
            entries.iter().min_by_key(|(_, value)| worth(value)).map(|(key, _)| key.clone())
    {
        entries.remove(&least);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn many_hosts_fill_neither_memory_nor_the_log() {
        let mut log = RefusalLog::default();
        let denied = Denial::Unauthenticated.because("no key");
        let _open = log.note_keyless("stays", 0);
        let mut lines = 0;
        for at in 0..3000 {
            log.note_keyless(&at.to_string(), at);
            lines += u32::from(log.note("anonymous", &at.to_string(), "Kv/Get", &denied, at * 30));
        }
        let Refusals { calls, keyless } = log.report();
        assert_eq!((lines, calls.len(), keyless.len()), (2, REFUSALS_MAX, REFUSALS_MAX));
        assert!(calls.iter().all(|call| call.last_ms >= 60_000));
        assert!(keyless.contains(&Keyless { host: "stays".into(), connections: 1, last_ms: 0 }));
    }
}
