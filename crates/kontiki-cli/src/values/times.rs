//! Parses the choice of a backup: by a time, by an age, or by its name.

use std::time::{SystemTime, UNIX_EPOCH};

use jiff::civil::date;
use jiff::fmt::temporal::Pieces;

use super::amounts;
use crate::text::bare;

/// The value of `--at`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum At {
    Time(SystemTime),
    /// The name of a backup.
    Name(String),
    /// A time later than every backup, which selects the newest one.
    Latest,
}

/// Parses `latest`, a time in RFC 3339, an age such as `2h ago`, or the name of a backup.
pub fn at(typed: &str) -> Result<At, String> {
    seen_from(SystemTime::now(), bare(typed))
}

fn seen_from(now: SystemTime, typed: &str) -> Result<At, String> {
    if typed.eq_ignore_ascii_case("latest") {
        return Ok(At::Latest);
    }
    if let Some(time) = rfc_3339(typed) {
        return Ok(At::Time(time));
    }
    if let Some(age) = typed.strip_suffix(" ago") {
        let time = now.checked_sub(amounts::duration_with_unit(age)?);
        return time.map(At::Time).ok_or_else(|| format!("{age} is too long ago"));
    }

    let last_part = typed.rsplit('/').next().unwrap_or_default();
    if typed.is_empty() || last_part.contains([' ', ':']) {
        return Err("give a time with its seconds and zone such as 2026-01-05T02:30:00Z or \
                    2026-01-05T03:30:00+01:00, an age such as \"1 hour ago\", the name of a \
                    backup, or latest"
            .to_owned());
    }
    Ok(At::Name(typed.to_owned()))
}

/// Parses a time with its seconds and its zone. The shorter forms of ISO 8601, such as
/// `20260105T023000Z`, are names of backups.
fn rfc_3339(typed: &str) -> Option<SystemTime> {
    let (whole, rest) = typed.split_at_checked(19).filter(|_| typed.get(16..17) == Some(":"))?;
    let zone = rest.trim_start_matches(|c: char| c == '.' || c.is_ascii_digit());
    let nanoseconds = &rest[..(rest.len() - zone.len()).min(".123456789".len())];
    let text = format!("{whole}{nanoseconds}{}", zone.replace('\u{2212}', "-"));

    let pieces = Pieces::parse(&text).ok()?;
    let local = pieces.date().to_datetime(pieces.time()?);
    let offset = jiff::SignedDuration::from_secs(pieces.to_numeric_offset()?.seconds().into());
    let since = local.duration_since(date(1970, 1, 1).at(0, 0, 0, 0)) - offset;
    UNIX_EPOCH.checked_add(since.try_into().unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use proptest::prelude::*;

    use super::*;
    use crate::values::time_of;

    #[test]
    fn a_time_an_age_and_a_name_are_told_apart() {
        let then = time_of(1_767_580_200_000);
        let at = |typed| seen_from(then + Duration::from_secs(86_400), typed);

        for typed in [
            "2026-01-05T02:30:00Z",
            "2026-01-05t02:30:00.000000000001z",
            "2026-01-05 03:30:00.000+01:00",
            "2026-01-05T01:30:00\u{2212}01:00",
            "2026-01-05T02:30:00-00:00",
            "1 day ago",
            "23h 60m ago",
        ] {
            assert_eq!(at(typed), Ok(At::Time(then)), "{typed}");
        }
        for typed in [
            "2026-01-05",
            "20260105T023000Z",
            "yesterday",
            "2026-01-05T02-30-00.000Z-full-9c1e40a7-03bd",
            "s3://b/0230",
            "latest/",
        ] {
            assert_eq!(at(typed), Ok(At::Name(typed.to_owned())));
        }
        assert_eq!(at("9999-12-31T23:59:59Z"), Ok(At::Time(time_of(253_402_300_799_000))));
        assert_eq!(at("Latest"), Ok(At::Latest));
    }

    #[test]
    fn nothing_is_guessed() {
        for typed in
            ["", "02:30", "2026-01-05 02:30:00", "2026-01-05T02:30Z", "2026-01-05 02:30:00 CET"]
        {
            assert!(at(typed).expect_err(typed).contains("such as 2026-01-05T02:30:00Z"));
        }
        for typed in ["5 ago", "1 month ago"] {
            assert!(at(typed).expect_err(typed).contains("unit"));
        }
    }

    proptest! {
        #[test]
        fn any_age_is_counted_from_now(hours in 1..9999_u64, minutes in 0..99_u64) {
            let now = time_of(1_800_000_000_000);
            let back = Duration::from_secs(hours * 3600 + minutes * 60);
            prop_assert_eq!(
                seen_from(now, &format!("{hours} hours {minutes}m ago")),
                Ok(At::Time(now - back))
            );
        }

        #[test]
        fn no_text_panics(typed in "(2026-01-05)?[0-9TZ:.,+/ é-]{0,24}(w ago)?") {
            let _ = at(&typed);
        }
    }
}
