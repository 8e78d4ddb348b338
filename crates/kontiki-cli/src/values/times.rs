//! Parses points in time: RFC 3339, and the shorter forms that people write.

use std::time::{Duration, SystemTime};

use crate::text::bare;

/// The value of `--at`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum At {
    /// A point in time.
    Time(SystemTime),
    /// A time later than every backup, which selects the newest one.
    Latest,
}

/// Parses `latest`, or a time such as `2026-01-05T02:30:00Z`, `2026-01-05 03:30+01:00` or `2026-01-05`. A time without a zone is
/// in UTC, and a date alone means the start of that day.
pub fn at(typed: &str) -> Result<At, String> {
    let text = bare(typed).to_ascii_uppercase();
    if ["LATEST", "NOW"].contains(&text.as_str()) {
        return Ok(At::Latest);
    }
    let advice = "give a time since 1970 such as 2026-01-05T02:30:00Z or \"2026-01-05 03:30+01:00\", or latest";
    time(&text).map(At::Time).ok_or_else(|| advice.to_owned())
}

fn time(text: &str) -> Option<SystemTime> {
    let (date, rest) = text.split_once(['T', ' ', '_']).unwrap_or((text, "00:00"));
    let rest = rest.trim_start();
    let (clock, zone) = rest.split_at(rest.find(|c: char| !c.is_ascii_digit() && !":.,".contains(c)).unwrap_or(rest.len()));
    let (clock, fraction) = clock.split_once(['.', ',']).map_or((clock, None), |(clock, fraction)| (clock, Some(fraction)));
    let (hour, minute, second) = match clock.split(':').collect::<Vec<_>>()[..] {
        [hour, minute] if fraction.is_none() => (hour, minute, "00"),
        [hour, minute, second] => (hour, minute, second),
        _ => return None,
    };
    let (whole, fraction) = (format!("{date}T{hour:0>2}:{minute}:{second}"), fraction.unwrap_or("0"));
    if whole.len() != "2026-01-05T02:30:00".len() || hour.is_empty() || fraction.is_empty() {
        return None;
    }
    let as_utc = humantime::parse_rfc3339(&format!("{whole}.{fraction}Z")).ok()?;
    match offset(zone.trim())? {
        (true, ahead) => as_utc.checked_sub(ahead).filter(|time| *time >= SystemTime::UNIX_EPOCH),
        (false, behind) => as_utc.checked_add(behind),
    }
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
        ] {
            assert_eq!(at(typed), Ok(expected), "{typed}");
        }
        assert_eq!(at("2026-01-05"), at("2026-01-05T00:00:00Z"));
        assert_eq!(at("Latest"), Ok(At::Latest));
        for typed in [
            "",
            "02:30",
            "2026-02-30",
            "2026-01-05 24:30",
            "2026-01-05 02",
            "2026-01-05 02:30 CET",
            "2026-01-05 02:30+1",
            "5.1.2026",
        ] {
            assert!(at(typed).expect_err(typed).contains("such as 2026-01-05T02:30:00Z"));
        }
    }

    proptest! {
        #[test]
        fn a_time_with_any_offset_is_read_back(ms in 86_400_000..4_000_000_000_000_u64, minutes in -1439..=1439_i64) {
            let local = humantime::format_rfc3339_millis(time_of(ms.saturating_add_signed(minutes * 60_000))).to_string();
            let zone = format!("{}{:02}:{:02}", if minutes < 0 { '-' } else { '+' }, minutes.abs() / 60, minutes.abs() % 60);
            prop_assert_eq!(at(&local.replace('Z', &zone)), Ok(At::Time(time_of(ms))));
        }

        #[test]
        fn no_text_panics(typed in "(2026-01-05)?[0-9TZ:.,+ é-]{0,24}") {
            let _ = at(&typed);
        }
    }
}
