//! Judges when keys end, by real time. A witness reads them again and again.
//!
//! | rule | |
//! |---|---|
//! | not early | no key is gone before a TTL since its last answered renewal was sent; outages do not count towards that |
//! | not late | no key is there after the witness was served for a TTL since the last renewal that may have been applied |
//! | together | no key outlives its lease, or another key of it, by more than a guest may |
//! | put again | a key that was put again without an end stays |

use std::collections::BTreeMap;
use std::ops::Range;

/// A leader's turn, and the entry that ends the key.
const LATE_US: u64 = 700_000;
/// What a key in another partition than its lease may take longer.
const GUEST_US: u64 = 1_500_000;
/// Two reads that take longer together do not show that a leader has served between them.
const SERVED_WITHIN_US: u64 = 600_000;
/// What a new leader may be behind the old one.
const HANDED_OVER_US: u64 = 200_000;
/// The first part of an outage, in which a leader still counts time.
const UNNOTICED_US: u64 = 1_000_000;
/// The most that a clock which leaps adds to led time.
const LEAP_US: u64 = 200_000;
/// What a node may take to find its feet after a fault.
const RECOVERY_US: u64 = 2_000_000;

/// A lease with its keys, or a timed key.
#[derive(Clone, Debug, Default)]
pub struct Life {
    /// The key at which it lies.
    pub at: String,
    /// Its TTL.
    pub ttl_us: u64,
    /// When the last renewal or grant that was answered was sent, at the earliest.
    pub promised_us: u64,
    /// When the last one was applied, at the latest.
    pub touched_us: u64,
    /// When its holder asked to end it.
    pub revoked_us: Option<u64>,
    /// When the store said that it had ended.
    pub ended_us: Option<u64>,
    /// Its keys.
    pub keys: BTreeMap<String, Mortal>,
}

/// A key that ends.
#[derive(Clone, Debug)]
pub struct Mortal {
    /// The reads in this time tell of it; others may show another life of the same key.
    pub seen_us: Range<u64>,
    /// When its put was answered.
    pub written_us: Option<u64>,
    /// When a later put without an end was answered.
    pub freed_us: Option<u64>,
}

impl Default for Mortal {
    fn default() -> Self {
        Self { seen_us: 0..u64::MAX, written_us: None, freed_us: None }
    }
}

/// One linearizable read of all keys of a prefix.
#[derive(Clone, Debug)]
pub struct Sight {
    /// From its call to its answer.
    pub during_us: Range<u64>,
    /// The keys, and whether each has the value of a put without an end.
    pub keys: BTreeMap<String, bool>,
}

/// What the faults of a run have done to time.
#[derive(Clone, Debug, Default)]
pub struct Upsets {
    /// When a leader was killed or replaced in an orderly cluster, or bounds changed: time goes on where it was.
    pub handovers_us: Vec<u64>,
    /// Faults that may cost the time counted so far.
    pub faults_us: Vec<Range<u64>>,
    /// When no node heard another.
    pub outages_us: Vec<Range<u64>>,
    /// When the monotonic clock of a node leapt ahead of real time.
    pub leaps_us: Vec<u64>,
}

impl Upsets {
    /// How much more led time than real time may pass in a span. Machines differ by a step of 1 ms, and led time is rounded.
    pub(crate) fn lead_us(&self, span: &Range<u64>) -> u64 {
        self.leaps_us.iter().filter(|us| **us <= span.end && **us + RECOVERY_US > span.start).count() as u64 * LEAP_US + 2_000
    }
}

/// All that is judged.
#[derive(Clone, Debug, Default)]
pub struct Ends {
    /// The leases and timed keys.
    pub lives: Vec<Life>,
    /// The reads of each prefix, one after the other.
    pub sights: BTreeMap<String, Vec<Sight>>,
    /// The faults.
    pub upsets: Upsets,
}

impl Ends {
    /// Judges all lives, and returns how many keys were seen to end.
    ///
    /// # Errors
    /// The first broken rule, in words.
    pub fn check(&self) -> Result<usize, String> {
        let mut count = 0;
        for life in &self.lives {
            let gone: Vec<_> = life.keys.iter().filter_map(|(key, mortal)| Some((self.gone_us(key, mortal)?, key))).collect();
            count += gone.len();
            let ended = gone.into_iter().chain(life.ended_us.map(|us| (us, &life.at))).min();
            let early = ended.map_or(Ok(()), |(ended_us, key)| self.check_early(life, key, ended_us));
            let each = |(key, mortal): (&String, &Mortal)| {
                self.check_freed(key, mortal).and_then(|()| self.check_late(life, key, mortal, ended.map(|(us, _)| us)))
            };
            early.and_then(|()| life.keys.iter().try_for_each(each)).map_err(|why| format!("ends: {why}\n{life:?}"))?;
        }
        Ok(count)
    }

    fn sights_of(&self, key: &str) -> &[Sight] {
        self.sights.iter().find(|(prefix, _)| key.starts_with(prefix.as_str())).map_or(&[], |(_, sights)| sights)
    }

    fn sights_in<'a>(&'a self, key: &str, mortal: &'a Mortal) -> impl DoubleEndedIterator<Item = &'a Sight> + use<'a> {
        let inside = |sight: &&Sight| mortal.seen_us.start < sight.during_us.start && sight.during_us.end < mortal.seen_us.end;
        self.sights_of(key).iter().filter(inside)
    }

    /// When a key that had been there was first missed.
    fn gone_us(&self, key: &str, mortal: &Mortal) -> Option<u64> {
        let is_there = |sight: &&Sight| sight.keys.contains_key(key);
        let was_written = |sight: &&Sight| is_there(sight) || mortal.written_us.is_some_and(|us| us < sight.during_us.start);
        let mut since = self.sights_in(key, mortal).skip_while(|sight| !was_written(sight));
        since.find(|sight| !is_there(sight)).map(|sight| sight.during_us.end)
    }

    fn check_freed(&self, key: &str, mortal: &Mortal) -> Result<(), String> {
        let mut later = self.sights_of(key).iter().filter(|sight| mortal.freed_us.is_some_and(|us| us < sight.during_us.start));
        let Some(sight) = later.find(|sight| sight.keys.get(key) != Some(&true)) else { return Ok(()) };
        Err(format!("{key} was put again without an end, and is gone at {} ms", sight.during_us.end / 1000))
    }

    fn check_early(&self, life: &Life, key: &str, ended_us: u64) -> Result<(), String> {
        let span = life.promised_us..ended_us;
        let stood: u64 = self.upsets.outages_us.iter().map(|outage| overlap(outage, &span).saturating_sub(UNNOTICED_US)).sum();
        let led_us = ended_us.saturating_sub(span.start + stood);
        let least_us = (life.ttl_us - life.ttl_us / 1000).saturating_sub(self.upsets.lead_us(&span));
        if led_us >= least_us || life.revoked_us.is_some_and(|us| us <= ended_us) {
            return Ok(());
        }
        let [ended, led, ttl] = [ended_us, led_us, life.ttl_us].map(|us| us / 1000);
        Err(format!("early: {key} is gone at {ended} ms, when its TTL of {ttl} ms has run for {led} ms at most"))
    }

    fn check_late(&self, life: &Life, key: &str, mortal: &Mortal, ended_us: Option<u64>) -> Result<(), String> {
        let showing = || self.sights_in(key, mortal).filter(|sight| sight.keys.get(key) == Some(&false));
        let (Some(first), Some(last)) = (showing().next(), showing().next_back()) else { return Ok(()) };
        let seen_us = last.during_us.start;
        let fault_us = self.upsets.faults_us.iter().filter(|fault| fault.start < seen_us).map(|fault| fault.end).max();
        for (from_us, lasts_us) in [(life.touched_us, life.ttl_us)].into_iter().chain(ended_us.map(|us| (us, 0))) {
            let span = from_us.max(first.during_us.end).max(fault_us.unwrap_or(0))..seen_us;
            let mut excused_us = self.unserved_us(key, &span) + lasts_us + LATE_US;
            if key != life.at {
                excused_us += self.unserved_us(&life.at, &span) + GUEST_US;
            }
            if fault_us.is_some() {
                // A replica that has lost its count may come to lead long after.
                excused_us += lasts_us + RECOVERY_US;
            }
            if span.start + excused_us < seen_us {
                let [seen, from, excused] = [seen_us, span.start, excused_us].map(|us| us / 1000);
                return Err(format!("late: {key} is there at {seen} ms, and had {excused} ms from {from} ms on"));
            }
        }
        Ok(())
    }

    /// The part of a span in which the leaders of a key's prefix are not known to have counted time.
    fn unserved_us(&self, key: &str, span: &Range<u64>) -> u64 {
        let served = |two: &[Sight]| {
            let both = two[0].during_us.start..two[1].during_us.end;
            let is_calm =
                both.end - both.start <= SERVED_WITHIN_US && !self.upsets.handovers_us.iter().any(|us| both.contains(us));
            if is_calm { overlap(&(two[0].during_us.end..both.end), span) } else { 0 }
        };
        let handovers = self.upsets.handovers_us.iter().filter(|us| span.contains(us)).count() as u64;
        overlap(span, span) - self.sights_of(key).windows(2).map(served).sum::<u64>() + handovers * HANDED_OVER_US
    }
}

fn overlap(one: &Range<u64>, other: &Range<u64>) -> u64 {
    one.end.min(other.end).saturating_sub(one.start.max(other.start))
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: u64 = 1_000_000;

    /// What is said of a key with a TTL of 2 s that is seen until this many tenths of a second.
    fn verdict(seen_until: u64, change: fn(&mut Ends)) -> String {
        let sight = |tenth: u64| Sight {
            during_us: tenth * SECOND / 10..tenth * SECOND / 10 + 1,
            keys: (tenth <= seen_until).then(|| ("k".to_owned(), false)).into_iter().collect(),
        };
        let keys = [("k".to_owned(), Mortal { written_us: Some(0), ..Mortal::default() })].into();
        let lives = vec![Life { at: "k".to_owned(), ttl_us: 2 * SECOND, keys, ..Life::default() }];
        let mut ends = Ends { lives, sights: [(String::new(), (0..100).map(sight).collect())].into(), ..Ends::default() };
        change(&mut ends);
        ends.check().err().unwrap_or_default()
    }

    #[test]
    fn a_key_ends_after_its_ttl_and_outages_do_not_count() {
        assert_eq!(verdict(21, |_| {}), "");
        assert!(verdict(18, |_| {}).contains("early"));
        assert_eq!(verdict(18, |ends| ends.lives[0].revoked_us = Some(SECOND)), "");
        assert!(verdict(21, |ends| ends.upsets.outages_us.push(0..2 * SECOND)).contains("early"));
    }

    #[test]
    fn a_key_is_late_only_by_the_time_in_which_leaders_served() {
        assert!(verdict(35, |_| {}).contains("late"));
        assert!(verdict(35, |ends| ends.upsets.handovers_us.push(SECOND)).contains("late"));
        assert_eq!(verdict(35, |ends| ends.sights.values_mut().for_each(|sights| drop(sights.drain(5..20)))), "");
        assert_eq!(verdict(35, |ends| ends.upsets.faults_us.push(0..SECOND)), "");
    }

    #[test]
    fn a_key_goes_with_its_lease_unless_it_was_put_again() {
        let revoke = |ends: &mut Ends| (ends.lives[0].revoked_us, ends.lives[0].ended_us) = (Some(0), Some(1));
        assert!(verdict(21, revoke).contains("late"));
        let free = |ends: &mut Ends| ends.lives[0].keys.values_mut().for_each(|key| key.freed_us = Some(SECOND));
        assert!(verdict(21, free).contains("put again"));
    }
}
