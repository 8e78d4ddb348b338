//! Parses points in time: RFC 3339, and the shorter forms that people write.

use std::ops::RangeInclusive;
use std::time::{Duration, SystemTime};

use super::amounts;
use crate::text::bare;

const DAY: Duration = Duration::from_secs(86_400);
/// A time without a zone that is this far in the future is most likely a local time east of Greenwich.
const LOCAL_AHEAD: RangeInclusive<Duration> = Duration::from_secs(60)..=Duration::from_secs(14 * 3600);
const MONTHS: [&str; 12] = ["JAN", "FEB", "MAR", "APR", "MAY", "JUN", "JUL", "AUG", "SEP", "OCT", "NOV", "DEC"];
const WEEKDAYS: [&str; 7] = ["MON", "TUE", "WED", "THU", "FRI", "SAT", "SUN"];

/// The value of `--at`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum At {
    /// A point in time.
    Time(SystemTime),
    /// The name of a backup, and the time that the text means if no backup has that name, as with `yesterday`.
    Name(String, Option<SystemTime>),
    /// A time later than every backup, which selects the newest one.
    Latest,
}

/// Parses `latest`, the name of a backup, or a time such as `2026-01-05T02:30:00Z`, `2026-01-05 03:30+01:00`, `2026-01-05` or
/// `1 hour ago`. A time without a zone is in UTC, and a date alone means the start of that day.
pub fn at(typed: &str) -> Result<At, String> {
    seen_from(SystemTime::now(), bare(typed))
}

fn seen_from(now: SystemTime, typed: &str) -> Result<At, String> {
    let text = typed.to_ascii_uppercase();
    if ["LATEST", "NOW"].contains(&text.as_str()) {
        return Ok(At::Latest);
    }

    let standard = time(&text);
    let absolute = standard.or_else(|| time(&with_month_name(&text).or_else(|| with_other_date(&text, now))?));
    if let Some((time, true)) = absolute
        && time.duration_since(now).is_ok_and(|ahead| LOCAL_AHEAD.contains(&ahead))
    {
        let now = humantime::format_rfc3339_seconds(now);
        return Err(format!(
            "a time without a zone is in UTC, so this one is in the future: it is now {now}; add your zone, such as +01:00, or give \
             latest"
        ));
    }

    let meant = absolute.map(|(time, _)| time).or_else(|| counted(&typed.to_ascii_lowercase(), now));
    let may_be_name = !typed.is_empty() && !typed.rsplit('/').next().is_some_and(|last| last.contains([' ', ':']));
    match meant {
        Some(time) if standard.is_some() || !may_be_name || typed.contains('/') => Ok(At::Time(time)),
        _ if may_be_name => Ok(At::Name(typed.to_owned(), meant)),
        _ => Err(
            "give a time since 1970 such as 2026-01-05T02:30:00Z, \"2026-01-05 03:30+01:00\" or \"1 hour ago\", the name of a \
                  backup, or latest"
                .to_owned(),
        ),
    }
}

/// Parses a time that is counted back from now, or in seconds since 1970.
fn counted(text: &str, now: SystemTime) -> Option<SystemTime> {
    // Ten digits that begin with 2 may be a date with its hour.
    if let Some(seconds) = text.strip_prefix('@').or((text.len() == 10 && text.starts_with('1')).then_some(text))
        && let Ok(seconds) = seconds.parse::<u32>()
    {
        return SystemTime::UNIX_EPOCH.checked_add(Duration::from_secs(seconds.into()));
    }
    let text = if text == "yesterday" { "1d ago" } else { text };
    let span =
        text.strip_suffix("ago").or_else(|| text.strip_prefix("now").unwrap_or(text).trim_start().strip_prefix('-'))?.trim();
    let span = span.strip_prefix("an ").or(span.strip_prefix("a ")).map_or(span.to_owned(), |unit| format!("1 {unit}"));
    let back = amounts::duration(&span).ok().filter(|_| span.contains(char::is_alphabetic))?;
    now.checked_sub(back).filter(|time| *time >= SystemTime::UNIX_EPOCH)
}

/// Rewrites the output of `date` and `date -R`, such as `MON, 05 JAN 2026 03:30:00 +0100`, for [`time`].
fn with_month_name(text: &str) -> Option<String> {
    let mut words: Vec<&str> = text.split([' ', ',']).filter(|word| !word.is_empty() && !WEEKDAYS.contains(word)).collect();
    let mut take = |is_it: &dyn Fn(&str) -> bool| words.iter().position(|word| is_it(word)).map(|at| words.remove(at));
    let name = take(&|word| MONTHS.contains(&word))?;
    let month = MONTHS.iter().position(|month| *month == name)? + 1;
    let year = take(&|word| word.len() == 4 && is_digits(word))?;
    let day = take(&is_digits)?;
    Some(format!("{year}-{month:02}-{day:0>2} {}", words.join(" ")).trim_end().to_owned())
}

/// Rewrites `YESTERDAY 14:30`, `2026/01/05 14:30`, `20260105T143000Z` and the time in a scheduled backup's name for [`time`].
fn with_other_date(text: &str, now: SystemTime) -> Option<String> {
    for (word, days) in [("TODAY", 0), ("YESTERDAY ", 1)] {
        if let Some(clock) = text.strip_prefix(word) {
            let day = humantime::format_rfc3339_seconds(now.checked_sub(days * DAY)?).to_string();
            return Some(format!("{} {clock}", day.split_once('T')?.0).trim_end().to_owned());
        }
    }
    let mut text = text.replacen('/', "-", 2);
    if text.get(..8).is_some_and(is_digits) {
        let is_compact = text.get(9..15).is_some_and(is_digits);
        [(13, ':'), (11, ':'), (6, '-'), (4, '-')][if is_compact { 0 } else { 2 }..]
            .iter()
            .for_each(|(at, c)| text.insert(*at, *c));
    }
    match text.split_once('T') {
        Some((date, clock)) if clock.ends_with('Z') => Some(format!("{date}T{}", clock.replace('-', ":"))),
        _ => Some(text),
    }
}

fn is_digits(text: &str) -> bool {
    text.bytes().all(|byte| byte.is_ascii_digit())
}

/// Parses RFC 3339 and its shorter forms. Also returns whether the text has a time of day without a zone.
fn time(text: &str) -> Option<(SystemTime, bool)> {
    let (date, rest) = text.split_once(['T', ' ', '_']).unwrap_or((text, "00:00Z"));
    let rest = rest.trim_start();
    let (clock, zone) = rest.split_at(rest.find(|c: char| !c.is_ascii_digit() && !":.,".contains(c)).unwrap_or(rest.len()));
    let (clock, fraction) = clock.split_once(['.', ',']).map_or((clock, None), |(clock, fraction)| (clock, Some(fraction)));
    let (hour, minute, second) = match clock.split(':').collect::<Vec<_>>()[..] {
        [hour, minute] if fraction.is_none() => (hour, minute, "00"),
        [hour, minute, second] => (hour, minute, second),
        _ => return None,
    };
    let whole = format!("{date}T{hour:0>2}:{minute}:{second}");
    let fraction = fraction.unwrap_or("0");
    if whole.len() != "2026-01-05T02:30:00".len() || hour.is_empty() || fraction.is_empty() {
        return None;
    }
    let as_utc = humantime::parse_rfc3339(&format!("{whole}.{fraction}Z")).ok()?;
    let time = match offset(zone.trim())? {
        (true, ahead) => as_utc.checked_sub(ahead).filter(|time| *time >= SystemTime::UNIX_EPOCH),
        (false, behind) => as_utc.checked_add(behind),
    };
    Some((time?, zone.trim().is_empty()))
}

/// Returns whether a zone is ahead of UTC, and its distance from UTC.
fn offset(zone: &str) -> Option<(bool, Duration)> {
    if ["", "Z", "UTC", "GMT"].contains(&zone) {
        return Some((true, Duration::ZERO));
    }
    let digits = zone.strip_prefix(['+', '-'])?;
    let (hours, minutes) = digits
        .split_once(':')
        .or_else(|| digits.split_at_checked(2).filter(|(_, rest)| !rest.is_empty()))
        .unwrap_or((digits, "00"));
    let number = |text: &str, most: u64| {
        let is_two_digits = text.len() == 2 && text.bytes().all(|byte| byte.is_ascii_digit());
        text.parse::<u64>().ok().filter(|number| is_two_digits && *number <= most)
    };
    Some((zone.starts_with('+'), Duration::from_secs(number(hours, 23)? * 3600 + number(minutes, 59)? * 60)))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::values::time_of;

    #[test]
    fn times_are_taken_as_people_write_them() {
        let expected = At::Time(humantime::parse_rfc3339("2026-01-05T02:30:00Z").expect("a time"));
        for typed in [
            "2026-01-05T02:30:00Z",
            "2026-01-05t02:30:00.000z",
            "2026-01-05 02:30",
            "\"2026-01-05 2:30 UTC\"",
            "2026-01-05T03:30+01:00",
            "2026-01-05 08:00:00,000000000 +0530",
            "2026-01-04T21:30:00-05",
            "2026/01/05 02:30",
            "Mon Jan  5 02:30:00 UTC 2026",
            "Mon, 05 Jan 2026 03:30:00 +0100",
        ] {
            assert_eq!(at(typed), Ok(expected.clone()), "{typed}");
        }

        assert_eq!(at("2026-01-05"), at("2026-01-05T00:00:00Z"));
        assert_eq!(at("Latest"), Ok(At::Latest));

        for typed in [
            "",
            "02:30",
            "2026-01-05 24:30",
            "2026-01-05 02",
            "2026-01-05 02:30 CET",
            "2026-01-05 02:30+1",
            "5 ago",
            "1 month ago",
            "9999 weeks ago",
            "Jan 5 02:30 PM 2026",
        ] {
            assert!(at(typed).expect_err(typed).contains("such as 2026-01-05T02:30:00Z"));
        }
    }

    #[test]
    fn relative_times_and_names_are_taken_and_a_local_time_is_questioned() {
        let then = humantime::parse_rfc3339("2026-01-05T02:30:00Z").expect("a time");
        let at = |typed| seen_from(then + DAY, typed);
        for typed in ["1 day ago", "a day ago", "23 Hours 60 minutes ago", "now - 24h", "yesterday 3:30+01:00"] {
            assert_eq!(at(typed), Ok(At::Time(then)), "{typed}");
        }
        for typed in ["yesterday", "-1d", "@1767580200", "1767580200", "20260105T023000Z", "2026-01-05T02-30-00.000Z"] {
            assert_eq!(at(typed), Ok(At::Name(typed.to_owned(), Some(then))));
        }
        for typed in ["2026-01-05T02-30-00.000Z-full-9c1e40a7-03bd", "s3://b/0230", "2026-01-05/", "2026-02-30", "5.1.2026"] {
            assert_eq!(at(typed), Ok(At::Name(typed.to_owned(), None)));
        }
        for typed in ["2026-01-06 03:25", "today 14:00"] {
            assert!(at(typed).expect_err(typed).contains("add your zone"));
        }
    }

    proptest! {
        #[test]
        fn any_time_ago_is_counted_from_now(hours in 1..9999_u64, minutes in 0..99_u64) {
            let now = time_of(1_800_000_000_000);
            let back = Duration::from_secs(hours * 3600 + minutes * 60);
            prop_assert_eq!(seen_from(now, &format!("{hours} hours {minutes}m ago")), Ok(At::Time(now - back)));
        }

        #[test]
        fn a_time_with_any_offset_is_read_back(ms in 86_400_000..4_000_000_000_000_u64, minutes in -1439..=1439_i64) {
            let local = humantime::format_rfc3339_millis(time_of(ms.saturating_add_signed(minutes * 60_000))).to_string();
            let zone = format!("{}{:02}:{:02}", if minutes < 0 { '-' } else { '+' }, minutes.abs() / 60, minutes.abs() % 60);
            prop_assert_eq!(at(&local.replace('Z', &zone)), Ok(At::Time(time_of(ms))));
        }

        #[test]
        fn no_text_panics(typed in "(2026-01-05|20260105|today|Jan |@)?[0-9TZ:.,+/ é-]{0,24}(w ago)?") {
            let _ = at(&typed);
        }
    }
}
