//! The settings for scheduled backups.

use std::ffi::OsStr;
use std::path::Path;
use std::time::Duration;

use kontiki::{Error, Node};
use kontiki_backup::{Location, Schedule, Scheduler};

use super::TypedLocation;
use super::given::{Given, Source, Sources};
use crate::failure::Failure;
use crate::values::amounts;

const EVERY_MIN: Duration = Duration::from_secs(1);

/// How many backups are kept.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Keep {
    Chains(u32),
    For(Duration),
}

/// The settings for scheduled backups. `None` uses the default.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Backups {
    /// Where the backups are written. `None` disables scheduled backups.
    pub to: Option<Location>,
    every: Option<Duration>,
    full_every: Option<Duration>,
    keep: Option<Keep>,
}

impl Backups {
    /// Merges the flags with the settings file, and reads the credentials for S3 if they are
    /// needed.
    pub fn merge(from: &Sources<'_>) -> Result<Self, Failure> {
        let backups = Self {
            to: from.get("backup_to").map(|given| location(&given, from.file)).transpose()?,
            every: from.read("backup_every", interval)?,
            full_every: from.read("backup_full_every", interval)?,
            keep: from.read("backup_keep", keep)?,
        };

        if backups.to.is_none()
            && (backups.every.or(backups.full_every).is_some() || backups.keep.is_some())
        {
            return Err(Failure::config(
                "a schedule of backups is given without --backup-to (KONTIKI_BACKUP_TO), so none \
                 would be taken; give a location, or remove the other --backup- settings",
            ));
        }
        Ok(backups)
    }

    /// Refuses a location that would be lost if the data directory is lost or replaced.
    pub fn outside(self, data: &Path) -> Result<Self, Failure> {
        let absolute = |path: &Path| std::path::absolute(path).ok();
        let to = self.to.as_ref().map(Location::to_string).filter(|to| !to.starts_with("s3://"));
        match to.and_then(|to| absolute(Path::new(&to))).zip(absolute(data)) {
            Some((to, data))
                if to.strip_prefix(&data).is_ok_and(|below| !below.starts_with("..")) =>
            {
                Err(Failure::config(format!(
                    "--backup-to is {}, which is inside the data directory; give a directory on \
                     another disk, or s3://BUCKET/PREFIX",
                    to.display()
                )))
            }
            _ => Ok(self),
        }
    }

    /// Starts the schedule on a node, if a schedule is configured.
    pub fn start(&self, node: &Node, retention: Duration) -> Result<Option<Scheduler>, Error> {
        let Some(to) = &self.to else { return Ok(None) };
        let mut schedule = Schedule::new(&node.client(), to).retention(retention).metrics_of(node);
        schedule = self.every.into_iter().fold(schedule, Schedule::every);
        schedule = self.full_every.into_iter().fold(schedule, Schedule::full_every);
        schedule = match self.keep {
            None => schedule,
            Some(Keep::Chains(chains)) => schedule.keep(chains),
            Some(Keep::For(period)) => schedule.keep_for(period),
        };
        schedule.start().map(Some)
    }
}

/// Parses the location. Unlike for other settings, an error does not quote the value, because the
/// value may contain a credential.
fn location(given: &Given, file: &Path) -> Result<Location, Failure> {
    // A path in the settings file is relative to that file.
    let folder = file.parent().filter(|_| given.source == Source::File).unwrap_or(Path::new(""));
    let typed = TypedLocation::setting(OsStr::new(&given.line()), folder).map_err(Failure::config);
    typed
        .and_then(TypedLocation::location)
        .map_err(|failure| Failure { message: format!("{given}: {failure}"), ..failure })
}

fn interval(typed: &str) -> Result<Duration, String> {
    let interval = amounts::period(typed)?;
    if interval < EVERY_MIN {
        Err(format!("give a time of at least {EVERY_MIN:?}, such as 30m"))
    } else {
        Ok(interval)
    }
}

/// Parses a number of chains, or a period with its unit.
fn keep(typed: &str) -> Result<Keep, String> {
    let keep = match amounts::count::<u32>(typed) {
        Ok(chains) => (chains > 0).then_some(Keep::Chains(chains)),
        Err(_) => amounts::duration(typed)
            .ok()
            .filter(|_| typed.contains(char::is_alphabetic))
            .map(Keep::For),
    };
    keep.ok_or_else(|| {
        "give a number of full backups, 1 or more, or a period with its unit, such as 14d"
            .to_owned()
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::settings::ServerArgs;

    fn merged(args: &ServerArgs, file: &str) -> Result<Backups, Failure> {
        let file = toml::from_str(file).expect("TOML");
        Backups::merge(&Sources::new(args, &file, Path::new("/etc/kontiki/server.toml")))?
            .outside(Path::new("/var/lib/kontiki"))
    }

    #[test]
    fn flags_override_the_file_whose_paths_are_relative_to_it() {
        let file = "backup_to = \"backups\"\n\
                    backup-every = \"10m\"\n\
                    backup_full_every = \"1d\"\n\
                    backup_keep = 3";
        let expected = Backups {
            to: Some("/etc/kontiki/backups".into()),
            every: Some(Duration::from_secs(600)),
            full_every: Some(Duration::from_secs(86_400)),
            keep: Some(Keep::Chains(3)),
        };
        assert_eq!(merged(&ServerArgs::default(), file), Ok(expected.clone()));
        let args = ServerArgs::default().with("backup_to", "/mnt/b").with("backup_keep", "2d");
        let to = Some("/mnt/b".into());
        let keep = Some(Keep::For(Duration::from_secs(2 * 86_400)));
        assert_eq!(merged(&args, file), Ok(Backups { to, keep, ..expected }));
    }

    #[test]
    fn a_large_interval_needs_no_unit() {
        let backups =
            merged(&ServerArgs::default(), "backup_to = \"backups\"\nbackup_every = 1800")
                .expect("it starts");
        assert_eq!(backups.every, Some(Duration::from_secs(1800)));
    }

    #[test]
    fn mistakes_name_the_setting_and_never_a_credential() {
        for (file, words) in [
            ("backup_keep = 0", "1 or more"),
            ("backup_keep = 1.5", "such as 14d"),
            ("backup_every = \"10ms\"", "at least 1s"),
            ("backup_full_every = 7", "7s, 7m, 7h or 7d"),
            ("backup_every = \"10m\"", "without --backup-to"),
            ("backup_to = \"\"\nbackup_keep = 3", "without --backup-to"),
            ("backup_to = \"/var/lib/kontiki/backups\"", "inside the data directory"),
            ("backup_to = \"gs://bucket/hidden\"", "backup_to in /etc/kontiki/server.toml"),
            ("backup_to = \"s3://id:hidden@bucket\"", "carries credentials"),
        ] {
            let failure = merged(&ServerArgs::default(), file).expect_err(file);
            assert!(
                failure.exit as u8 == 2
                    && failure.message.contains(words)
                    && !failure.message.contains("hidden"),
                "{failure}"
            );
        }
    }
}
