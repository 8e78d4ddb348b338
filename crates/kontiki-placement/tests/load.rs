//! Tests where a gauge finds a split key after a minute of requests, and when it finds none.

use std::time::Duration;

use kontiki_placement::load::{Gauge, Periods, Sample};
use kontiki_types::partitioning::{Hot, PartitionSettings};

/// The ticks needed to find a split key: one to detect the high load, and then two windows.
const TICKS_TO_FIND: u64 = 61;
const HOT_MS: u64 = 500;
const KEYS: u64 = 100_000;

fn key(number: u64) -> Vec<u8> {
    format!("user{number:08}").into_bytes()
}

fn number(key: &[u8]) -> u64 {
    String::from_utf8_lossy(&key[4..]).parse().expect("a number")
}

/// A gauge, and the number of seconds for which it has run.
struct Watch(Gauge, u64);

impl Watch {
    fn new() -> Self {
        Self(Gauge::new(Periods::default()), 0)
    }

    /// Feeds requests to the gauge. `request` takes the current second and a number from 0 to 1,
    /// and returns the keys of one request.
    fn run(
        &mut self,
        seconds: u64,
        load_ms: u64,
        request: impl Fn(u64, f64) -> Vec<u64>,
    ) -> Option<Hot> {
        let settings = PartitionSettings::default();
        for second in self.1..self.1 + seconds {
            let sample = |at: u64| {
                let dice = ((second * 100 + at) as f64 * 0.618_033_988_75).fract();
                let keys: Vec<_> = request(second, dice).into_iter().map(key).collect();
                Sample::of(keys.iter().map(Vec::as_slice))
            };
            let samples = (0..100).filter(|_| self.0.wants_samples()).filter_map(sample).collect();
            self.0.tick(Duration::from_secs(1), load_ms * 1_000_000, samples, &settings);
        }
        self.1 += seconds;
        self.0.hot(&settings)
    }
}

fn uniform(_: u64, dice: f64) -> Vec<u64> {
    vec![(dice * KEYS as f64) as u64]
}

#[test]
fn a_uniform_load_is_cut_in_the_middle_after_two_windows() {
    let mut watch = Watch::new();
    assert_eq!(watch.run(TICKS_TO_FIND - 1, HOT_MS, uniform), None);
    let Some(Hot::Cut { at, left_load_us }) = watch.run(1, HOT_MS, uniform) else {
        panic!("no cut")
    };
    assert!(
        (44_000..56_000).contains(&number(&at)) && (240_000..=260_000).contains(&left_load_us),
        "{at:?}, {left_load_us}"
    );
    assert_eq!(watch.run(10, 50, uniform), None, "it has cooled down");
    assert!(!watch.0.wants_samples());
}

#[test]
fn a_zipfian_load_is_cut_near_its_head() {
    // Half of the requests go to the first 316 keys, 44 % to the first 158, 56 % to the first 631.
    let hot =
        Watch::new().run(TICKS_TO_FIND, HOT_MS, |_, dice| vec![(KEYS as f64).powf(dice) as u64]);
    assert!(
        matches!(&hot, Some(Hot::Cut { at, .. }) if (158..631).contains(&number(at))),
        "{hot:?}"
    );
}

#[test]
fn one_hot_key_is_told_and_not_cut() {
    let request = |second, dice: f64| {
        if (dice * 10.0).fract() < 0.7 { vec![50_000] } else { uniform(second, dice) }
    };
    assert_eq!(
        Watch::new().run(TICKS_TO_FIND, HOT_MS, request),
        Some(Hot::Key(key(50_000).into()))
    );
    assert_eq!(
        Watch::new().run(TICKS_TO_FIND, 200, request),
        None,
        "under the limit it is not worth a word"
    );
}

#[test]
fn a_hot_spot_that_wanders_is_cut_only_when_it_has_stopped() {
    let mut watch = Watch::new();
    for seconds in [TICKS_TO_FIND, 30, 30] {
        let hot =
            watch.run(seconds, HOT_MS, |second, dice| vec![second * 100 + (dice * 100.0) as u64]);
        assert!(matches!(hot, Some(Hot::Key(_))), "{hot:?}");
    }
    assert!(matches!(watch.run(60, HOT_MS, uniform), Some(Hot::Cut { .. })));
}

#[test]
fn requests_that_would_cross_the_cut_keep_it_from_being_made() {
    let transfer =
        |second, dice: f64| [uniform(second, dice), uniform(second, (dice + 0.4).fract())].concat();
    assert!(matches!(Watch::new().run(TICKS_TO_FIND, HOT_MS, transfer), Some(Hot::Key(_))));
}

#[test]
fn the_peak_is_known_after_ten_minutes_and_forgotten_after_ten_more() {
    let mut watch = Watch::new();
    assert_eq!(watch.0.load_us(), None);
    watch.run(60, 30, uniform);
    watch.run(539, 2, uniform);
    assert_eq!((watch.0.load_us(), watch.0.peak_load_us()), (Some(2000), None));
    watch.run(1, 2, uniform);
    assert_eq!(watch.0.peak_load_us(), Some(30_000));
    watch.run(120, 2, uniform);
    assert_eq!(watch.0.peak_load_us(), Some(2000));
}
