//! What a schedule keeps, and which of its settings are unlikely to be meant.

use std::time::Duration;

use kontiki_types::problem::{Problem, Severity, code};

use crate::format::chain::LINKS_MAX;
use crate::report::show_duration;

const HOUR: Duration = Duration::from_hours(1);
pub(super) const DAY: Duration = Duration::from_hours(24);
const WEEK: Duration = Duration::from_hours(7 * 24);

/// Which chains are kept. A chain expires once neither field needs it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Keep {
    /// This many of the newest chains.
    pub chains: u32,
    /// The chains that are needed to restore any time within this period before now.
    pub period: Duration,
}

impl Keep {
    pub(crate) const DEFAULT: Self = Self { chains: 7, period: WEEK };

    pub(crate) fn chains(chains: u32) -> Self {
        Self { chains, period: Duration::ZERO }
    }

    pub(crate) fn period(period: Duration) -> Self {
        Self { chains: 1, period }
    }
}

/// The settings of a schedule, as they were given.
#[derive(Clone, Debug)]
pub(super) struct Policy {
    pub every: Duration,
    pub full_every: Option<Duration>,
    pub keep: Keep,
    pub retention: Duration,
    pub prove_every: Duration,
}

impl Policy {
    pub(super) fn new(retention: Duration) -> Self {
        Self { every: HOUR / 2, full_every: None, keep: Keep::DEFAULT, retention, prove_every: DAY }
    }

    pub(super) fn full_every(&self) -> Duration {
        self.full_every.unwrap_or(DAY)
    }

    /// Returns a problem for each doubtful setting.
    pub(super) fn problems(&self) -> Vec<Problem> {
        let problem = |(summary, remedy): (String, String)| {
            let remedy = format!("{remedy}; until then the schedule {}", self.sentence());
            Problem::new(code::BAD_SETTING, Severity::Warning, summary, remedy)
        };
        self.doubts().into_iter().map(problem).collect()
    }

    fn doubts(&self) -> Vec<(String, String)> {
        let mut doubts = Vec::new();
        let period = self.keep.period;
        let [every, twice, full_every, retention, kept] =
            [self.every, self.every.saturating_mul(2), self.full_every(), self.retention, period]
                .map(as_setting);
        if self.every < self.full_every() && self.every > self.retention / 2 {
            let which = if self.every >= self.retention {
                "every backup"
            } else {
                "a backup after a slow or late one"
            };
            doubts.push((
                format!(
                    "backups are due every {every}, but the retention is only {retention}, so \
                     {which} will be a full one"
                ),
                format!(
                    "set --retention {twice} for incremental backups, or --backup-full-every \
                     {every} if full ones are meant"
                ),
            ));
        }

        if self.full_every.is_some_and(|full_every| full_every < self.every) {
            doubts.push((
                format!(
                    "--backup-full-every is {full_every}, less than the interval of {every}, so \
                     every backup will be a full one"
                ),
                format!("give it a time of at least {every}, such as 7d"),
            ));
        }

        if self.is_period_doubtful() {
            doubts.push((
                format!(
                    "--backup-keep is only {kept}, less than the time between two full backups"
                ),
                "give a longer period such as 180d (the unit m means minutes), or a number of \
                 chains"
                    .to_owned(),
            ));
        }
        doubts
    }

    fn is_period_doubtful(&self) -> bool {
        let period = self.keep.period;
        !period.is_zero()
            && self.keep != Keep::DEFAULT
            && period < self.every.max(self.chain().min(HOUR))
    }

    /// Returns the usual time between two full backups.
    fn chain(&self) -> Duration {
        let chain = if self.every >= self.retention {
            self.every
        } else {
            self.full_every().max(self.every)
        };
        chain.min(self.every.saturating_mul(LINKS_MAX as u32 + 1))
    }

    /// Returns what is really kept: what the operator has asked for, unless that is a period such
    /// as `6m`, which may mean months.
    pub(super) fn kept(&self) -> Keep {
        if self.is_period_doubtful() { Keep::period(self.keep.period.max(WEEK)) } else { self.keep }
    }

    /// Says what the schedule takes and keeps.
    pub(super) fn sentence(&self) -> String {
        let Keep { chains, period } = self.kept();
        let chain = self.chain();
        let reach = period.max(chain.saturating_mul(chains.saturating_sub(1)));
        let fulls = reach.as_millis().div_ceil(chain.as_millis().max(1)) + 1;
        let kept = if reach.is_zero() {
            "only the newest chain".to_owned()
        } else {
            format!("about {fulls} chains, which restore the last {}", as_setting(reach))
        };
        format!(
            "takes a backup every {} and a full one every {}, and keeps {kept}",
            as_setting(self.every),
            as_setting(chain)
        )
    }
}

/// Formats a time so that a setting accepts it, such as `45d1h30m`.
fn as_setting(time: Duration) -> String {
    show_duration(time).replace(' ', "")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_default_keeps_a_week_and_only_a_doubtful_period_is_overruled() {
        let usual = || Policy::new(HOUR);
        let seconds = Duration::from_secs;
        for (policy, doubt, kept) in [
            (
                usual(),
                None,
                "every 30m and a full one every 1d, and keeps about 8 chains, which restore the \
                 last 7d",
            ),
            (Policy { every: 2 * WEEK, ..usual() }, None, "7 chains, which restore the last 84d"),
            (
                Policy { full_every: Some(HOUR), ..usual() },
                None,
                "169 chains, which restore the last 7d",
            ),
            (Policy { keep: Keep::chains(1), ..usual() }, None, "only the newest chain"),
            (
                Policy { every: 2 * HOUR, ..usual() },
                Some("--retention 4h"),
                "85 chains, which restore the last 7d",
            ),
            (
                Policy { every: HOUR, keep: Keep::chains(3), ..usual() },
                Some("a full one"),
                "3 chains, which restore the last 2h",
            ),
            (
                Policy { every: HOUR, keep: Keep::period(DAY), ..usual() },
                Some("a full one"),
                "the last 1d",
            ),
            (
                Policy { full_every: Some(seconds(7)), keep: Keep::chains(7), ..usual() },
                Some("is 7s"),
                "the last 3h",
            ),
            (
                Policy { every: seconds(60), keep: Keep::period(seconds(360)), ..usual() },
                Some("only 6m"),
                "the last 7d",
            ),
        ] {
            let said = policy.problems().pop().map(|problem| problem.to_string());
            assert_eq!(
                said.as_ref().map(|said| said.contains(doubt.unwrap_or_default())),
                doubt.map(|_| true),
                "{said:?}"
            );
            assert!(policy.sentence().ends_with(kept), "{}", policy.sentence());
        }
    }
}
