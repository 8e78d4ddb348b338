//! Parses durations, sizes, counts and booleans, in the formats that systemd, Compose, Go and curl
//! use.

use std::str::FromStr;
use std::time::Duration;

use crate::text::bare;

/// Units of time in seconds. `M` is omitted, because it could mean months or minutes.
const TIMES: &[(&[&str], f64)] = &[
    (&["us", "µs", "usec"], 1e-6),
    (&["ms", "msec"], 1e-3),
    (&["s", "sec", "secs", "second", "seconds"], 1.0),
    (&["m", "min", "mins", "minute", "minutes"], 60.0),
    (&["h", "hr", "hour", "hours"], 3600.0),
    (&["d", "day", "days"], 86_400.0),
    (&["w", "week", "weeks"], 604_800.0),
];

/// In a long period, a smaller number without a unit is more likely a count, or hours or days, than
/// seconds.
const BARE_PERIOD_MIN: Duration = Duration::from_secs(300);

/// Splits a text into a leading number, its unit, and the rest.
fn amount(text: &str) -> (&str, &str, &str) {
    let split = text.find(|c: char| !c.is_ascii_digit() && c != '.').unwrap_or(text.len());
    let (number, rest) = text.split_at(split);
    let rest = rest.trim_start();
    let (unit, rest) = rest.split_at(rest.find(|c: char| !c.is_alphabetic()).unwrap_or(rest.len()));
    (number, unit, rest.trim_start())
}

/// A time: `500ms`, `10s`, `1m30s`, `1h`, or a bare number of seconds.
pub fn duration(typed: &str) -> Result<Duration, String> {
    let example = || "give a number with a unit, such as 500ms, 10s or 1m30s".to_owned();
    let text = bare(typed);
    if text.is_empty() {
        return Err(example());
    }
    let mut total = Duration::ZERO;
    let mut rest = text;
    while !rest.is_empty() {
        let (number, unit, after) = amount(rest);
        let number: f64 = number.parse().map_err(|_| example())?;
        let known = TIMES.iter().find(|(names, _)| names.contains(&unit));
        let seconds = match known {
            Some((_, seconds)) => *seconds,
            None if unit.is_empty() && after.is_empty() && rest == text => 1.0,
            None if unit.is_empty() => return Err(example()),
            None => return Err(format!("the unit `{unit}` is not one of ms, s, m, h, d")),
        };
        let part =
            Duration::try_from_secs_f64(number * seconds).map_err(|error| error.to_string())?;
        total = total.checked_add(part).ok_or_else(|| format!("{text} is too large"))?;
        rest = after;
    }
    if total.is_zero() { Err("give a time above 0".to_owned()) } else { Ok(total) }
}

/// A [`duration`] that has a unit.
pub fn duration_with_unit(typed: &str) -> Result<Duration, String> {
    let time = duration(typed)?;
    match amount(bare(typed)) {
        (number, "", _) => {
            Err(format!("add the unit that you mean: {number}s, {number}m, {number}h or {number}d"))
        }
        _ => Ok(time),
    }
}

/// A [`duration`] that decides how long data is kept. A small number needs a unit, because seconds
/// would discard the data.
pub fn period(typed: &str) -> Result<Duration, String> {
    let time = duration(typed)?;
    if time < BARE_PERIOD_MIN { duration_with_unit(typed) } else { Ok(time) }
}

/// Parses a number of bytes: `64MiB`, `64M`, `64mb`, `64Mi`, `1.5GiB`, or a bare number. Units are
/// powers of 1024, as in systemd and Docker.
pub fn bytes(typed: &str) -> Result<u64, String> {
    let text = bare(typed);
    let (number, unit, rest) = amount(text);
    let power = match unit.to_lowercase().as_str() {
        "" | "b" => 0,
        "k" | "kb" | "ki" | "kib" => 1,
        "m" | "mb" | "mi" | "mib" => 2,
        "g" | "gb" | "gi" | "gib" => 3,
        "t" | "tb" | "ti" | "tib" => 4,
        _ => return Err(format!("the unit `{unit}` is not one of KiB, MiB, GiB, TiB")),
    };
    let scale = 1024_u64.pow(power);
    let (whole, part) = number.split_once('.').unwrap_or((number, "0"));
    let part = format!("0.{part}").parse::<f64>().ok().filter(|part| *part == 0.0 || power > 0);
    let (Ok(whole), Some(part), "") = (whole.parse::<u64>(), part, rest) else {
        return Err("give a number with a unit, such as 64MiB".to_owned());
    };
    let total =
        whole.checked_mul(scale).and_then(|total| total.checked_add((part * scale as f64) as u64));
    total.ok_or_else(|| format!("{text} is too large"))
}

/// Bytes per second: `64MiB`, `64MiB/s`.
pub fn rate(typed: &str) -> Result<u64, String> {
    let text = bare(typed);
    bytes(text.strip_suffix("/s").unwrap_or(text))
}

/// A whole number.
pub fn count<N: FromStr>(typed: &str) -> Result<N, String> {
    bare(typed).parse().map_err(|_| "give a whole number, such as 3".to_owned())
}

/// Parses a whole number from `LEAST` to `MOST`, inclusive.
pub fn within<const LEAST: u32, const MOST: u32>(typed: &str) -> Result<u32, String> {
    let number = count(typed).ok().filter(|number| (LEAST..=MOST).contains(number));
    number.ok_or_else(|| format!("give a whole number from {LEAST} to {MOST}"))
}

/// Parses the boolean value of a flag, as in `--flag=true`.
pub fn switch(typed: &str) -> Result<bool, String> {
    match bare(typed).to_lowercase().as_str() {
        "true" | "yes" | "on" | "1" | "t" | "y" => Ok(true),
        "false" | "no" | "off" | "0" | "f" | "n" => Ok(false),
        _ => Err("give true or false, or the flag without a value".to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn times() {
        let table = [
            ("500ms", 500),
            ("10s", 10_000),
            ("10", 10_000),
            ("1.5s", 1_500),
            ("2m", 120_000),
            ("1h", 3_600_000),
            ("1m30s", 90_000),
            ("1h2m3.5s", 3_723_500),
            ("1min 30s", 90_000),
            ("90 seconds", 90_000),
            ("2d", 172_800_000),
            (" \"5s\" ", 5_000),
        ];

        for (typed, ms) in table {
            assert_eq!(duration(typed), Ok(Duration::from_millis(ms)), "{typed}");
        }

        for (bad, word) in [
            ("", "such as 500ms"),
            ("s", "such as 500ms"),
            ("-1s", "such as 500ms"),
            ("1m30", "such as 500ms"),
            ("1,5s", "such as 500ms"),
            ("5M", "`M` is not one of"),
            ("1e3", "`e` is not one of"),
            ("infinity", "such as 500ms"),
            ("0", "above 0"),
            ("0.0ms", "above 0"),
            ("99999999999999999999h", ""),
            ("1.2.3s", "such as 500ms"),
        ] {
            assert!(duration(bad).expect_err(bad).contains(word), "{bad}");
        }
    }

    #[test]
    fn numbers_of_bytes() {
        let table = [
            ("512", 512),
            ("7B", 7),
            ("4KiB", 4096),
            ("64MiB", 64 << 20),
            ("64M", 64 << 20),
            ("64m", 64 << 20),
            ("64mb", 64 << 20),
            ("64 MB", 64 << 20),
            ("2GiB", 2 << 30),
            ("1.5g", 3 << 29),
            ("'1T'", 1 << 40),
        ];
        for (typed, expected) in table {
            assert_eq!(bytes(typed), Ok(expected), "{typed}");
            assert_eq!(rate(&format!("{typed}/s")), Ok(expected), "{typed}");
        }
        for bad in
            ["", "MiB", "-1", "1.5", "1.5.5M", "64MiBs", "64M 3", "many", "18446744073709551615GiB"]
        {
            assert!(bytes(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn switches_and_counts() {
        for (typed, expected) in [
            ("true", true),
            ("YES", true),
            ("1", true),
            ("on", true),
            ("false", false),
            ("0", false),
            ("no", false),
        ] {
            assert_eq!(switch(typed), Ok(expected), "{typed}");
        }
        assert!(switch("maybe").is_err() && switch("").is_err());
        assert_eq!((count::<u32>(" 3 "), count::<u32>("\"3\"")), (Ok(3), Ok(3)));
        assert_eq!(
            (within::<1, 9>("9"), within::<1, 9>("0").is_err(), within::<1, 9>("10").is_err()),
            (Ok(9), true, true)
        );
        assert!(count::<u32>("-3").is_err() && count::<u32>("three").is_err());
    }

    proptest! {
        /// Programs may pass on a Go `time.Duration` in its text form.
        #[test]
        fn a_time_of_go_is_read_back(ms in 1_u64..1_000_000_000) {
            let hours = ms / 3_600_000;
            let minutes = ms / 60_000 % 60;
            let left = ms % 60_000;
            let text = match hours {
                0 => format!("{minutes}m{}.{:03}s", left / 1000, left % 1000),
                _ => format!("{hours}h{minutes}m{}.{:03}s", left / 1000, left % 1000),
            };
            prop_assert_eq!(duration(&text), Ok(Duration::from_millis(ms)));
            prop_assert_eq!(
                duration(&format!("{ms}ms")).map(|time| time.as_millis() as u64),
                Ok(ms)
            );
        }

        #[test]
        fn whole_numbers_of_bytes_are_exact(number in 0_u64..1 << 30, power in 0_usize..4) {
            let unit = ["", "KiB", "MiB", "GiB"][power];
            prop_assert_eq!(bytes(&format!("{number}{unit}")), Ok(number << (10 * power)));
        }

        #[test]
        fn nothing_that_is_typed_makes_a_parser_panic(typed in "\\PC*") {
            let _ = (duration(&typed), rate(&typed), count::<u64>(&typed), switch(&typed));
        }
    }
}
