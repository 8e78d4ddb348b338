//! Parses the choice of a backup: by a time, by an age, or by its name.

use std::time::SystemTime;

use chrono::DateTime;

use super::amounts;
use crate::text::bare;

/// The value of `--at`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum At {
    /// A point in time.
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
    if let Ok(time) = DateTime::parse_from_rfc3339(typed) {
        return Ok(At::Time(time.into()));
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

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use proptest::prelude::*;

    use super::*;
    use crate::values::time_of;

    #[test]
    fn a_time_an_age_and_a_name_are_told_apart() {
        let then = humantime::parse_rfc3339("2026-01-05T02:30:00Z").expect("a time");
        let at = |typed| seen_from(then + Duration::from_secs(86_400), typed);

        for typed in
            ["2026-01-05T02:30:00Z", "2026-01-05 03:30:00.000+01:00", "1 day ago", "23h 60m ago"]
        {
            assert_eq!(at(typed), Ok(At::Time(then)), "{typed}");
        }
        for typed in [
            "2026-01-05",
            "yesterday",
            "2026-01-05T02-30-00.000Z-full-9c1e40a7-03bd",
            "s3://b/0230",
            "latest/",
        ] {
            assert_eq!(at(typed), Ok(At::Name(typed.to_owned())));
        }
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
