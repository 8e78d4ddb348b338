//! Parses paths, which may not have been expanded by a shell. `~` means the home directory even in
//! a settings file or after `--data=`. A URL is rejected, because `s3://bucket` would otherwise
//! silently become a local folder.

use std::ffi::OsStr;
use std::fs::File;
use std::io::{self, Read as _};
use std::path::{Path, PathBuf};

use clap::builder::{OsStringValueParser, TypedValueParser};

use crate::failure::Failure;
use crate::text::unquoted;

/// The limit of [`read_small`]: ten times an operating system's CA bundle.
pub const SMALL_BYTES_MAX: u64 = 4 << 20;

pub fn parser() -> impl TypedValueParser<Value = PathBuf> {
    OsStringValueParser::new().try_map(|typed| argument(&typed))
}

pub fn argument(typed: &OsStr) -> Result<PathBuf, String> {
    if typed.is_empty() {
        return Err("it is empty; give a path".to_owned());
    }
    from_folder(typed, Path::new(""))
}

/// Resolves the path in a setting relative to `folder`. Surrounding quotes that no shell has
/// removed are stripped.
pub fn setting(typed: &OsStr, folder: &Path) -> Result<PathBuf, String> {
    match typed.to_str().and_then(unquoted) {
        Some(inner) if !folder.join(typed).exists() => from_folder(OsStr::new(inner), folder),
        _ => from_folder(typed, folder),
    }
}

fn from_folder(typed: &OsStr, folder: &Path) -> Result<PathBuf, String> {
    refuse_remote(typed)?;
    // A name that looks like a remote, such as `s3:bucket`, is still accepted if it exists locally.
    if !folder.join(typed).exists() {
        refuse_named_remote(&typed.to_string_lossy())?;
    }
    let home = std::env::var_os("HOME").filter(|home| !home.is_empty());
    below_home(Path::new(typed), folder, home.as_ref().map(Path::new))
}

/// Refuses `scheme://place` and `host:/path`.
fn refuse_remote(typed: &OsStr) -> Result<(), String> {
    let typed = typed.to_string_lossy();
    let Some(prefix) =
        typed.split_once('/').map(|(first, _)| first).filter(|first| first.ends_with(':'))
    else {
        return Ok(());
    };
    // The message shows only the prefix, because the rest of a URL may contain a password.
    Err(format!(
        "`{prefix}/...` is a URL or a path on another host, and only local paths are supported; \
         give a local or mounted path, and copy from or to there (for a local folder with this \
         name, write `./{prefix}/...`)"
    ))
}

/// Refuses `s3:bucket` and `user@host:path`, as rclone and scp write them. Any other colon is part
/// of a local name.
fn refuse_named_remote(typed: &str) -> Result<(), String> {
    const USUAL_REMOTES: [&str; 12] =
        ["", "az", "azure", "b2", "gcs", "gdrive", "gs", "minio", "r2", "remote", "s3", "sftp"];
    let first = typed.split_once('/').map_or(typed, |(first, _)| first);
    let Some((remote, rest)) = first.split_once(':') else { return Ok(()) };
    // Do not mistake a name that ends in a time of day, such as `backup@12:30`, for
    // `user@host:path`.
    let is_login = remote.contains('@') && !rest.starts_with(|first: char| first.is_ascii_digit());
    if !is_login && !USUAL_REMOTES.contains(&remote) {
        return Ok(());
    }
    Err(format!(
        "`{remote}:...` looks like a path on a remote, and only local paths are supported; give a \
         local or mounted path, and copy from or to there (for a local name, write \
         `./{remote}:...`)"
    ))
}

/// Expands a leading `~`, unless the path exists exactly as typed.
fn below_home(typed: &Path, folder: &Path, home: Option<&Path>) -> Result<PathBuf, String> {
    let as_typed = folder.join(typed);
    match (typed.strip_prefix("~"), home) {
        (Ok(below), Some(home)) if !as_typed.exists() => Ok(home.join(below)),
        (Ok(_), None) if !as_typed.exists() => Err(format!(
            "`{}` begins with the home directory, and HOME is not set; write the path out",
            typed.display()
        )),
        _ => Ok(as_typed),
    }
}

/// Reads a file of settings, certificates or state. It stops one byte past the limit, because the
/// path may be that of a device or of a huge file.
pub fn read_small(path: impl AsRef<Path>) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    if File::open(path)?.take(SMALL_BYTES_MAX + 1).read_to_end(&mut bytes)? as u64 > SMALL_BYTES_MAX
    {
        let why = format!(
            "it is larger than the limit of {SMALL_BYTES_MAX} bytes; check that the path is right"
        );
        return Err(io::Error::new(io::ErrorKind::FileTooLarge, why));
    }
    Ok(bytes)
}

/// Removes a file, or a folder with its contents, if it exists.
pub fn remove(path: &Path) -> Result<(), Failure> {
    kontiki_backup::shared::remove_all(path).map_err(Failure::on_path("removing", path))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_tilde_is_the_home_directory_unless_something_has_that_name() {
        let folder = tempfile::tempdir().expect("a folder");
        std::fs::create_dir_all(folder.path().join("~/old")).expect("made");
        let below = |typed: &str, home: Option<&str>| {
            below_home(Path::new(typed), folder.path(), home.map(Path::new))
        };
        assert_eq!(below("~/new", Some("/home/a")), Ok("/home/a/new".into()));
        assert_eq!(
            below("~/old", Some("/home/a")),
            Ok(folder.path().join("~/old")),
            "a directory that an earlier start has made"
        );
        assert_eq!(below("x/~", Some("/home/a")), Ok(folder.path().join("x/~")));
        assert_eq!(below("~x", None), Ok(folder.path().join("~x")));
        assert_eq!(below("/y", None), Ok("/y".into()));
        assert!(below("~/new", None).expect_err("no home").contains("HOME is not set"));
    }

    #[test]
    fn a_url_is_no_path() {
        let read = |typed: &str| setting(OsStr::new(typed), Path::new("/etc"));
        for url in [
            "s3://bucket/monday",
            "S3:/bucket",
            "\"gs://bucket\"",
            "file:///backups",
            "s3:https://a/b",
            "me@nas:/backups",
        ] {
            assert!(read(url).expect_err(url).contains("only local paths"), "{url}");
        }
        for path in
            ["./s3:/bucket", "/s3://bucket", "2026-01-05T02:00:00/full", "backups/02:00", "a:"]
        {
            assert_eq!(read(path), Ok(Path::new("/etc").join(path)));
        }
    }

    #[test]
    fn a_named_remote_is_no_path_unless_it_exists_locally() {
        let folder = tempfile::tempdir().expect("a folder");
        std::fs::create_dir_all(folder.path().join("s3:bucket/old")).expect("made");
        let read = |typed: &str| setting(OsStr::new(typed), folder.path());
        for remote in [
            "s3:bucket/x",
            "s3:backups",
            "s3:",
            "s3:2026-backups/x",
            ":s3:bucket",
            "me@nas:backups/02:00",
        ] {
            assert!(read(remote).expect_err(remote).contains("only local paths"), "{remote}");
        }
        for path in [
            "backup-12:30",
            "backup@12:30",
            "10.0.0.1:7601/data",
            "backup:monday",
            "./s3:bucket/x",
            "s3:bucket/old",
        ] {
            assert_eq!(read(path), Ok(folder.path().join(path)));
        }
    }

    #[test]
    fn quotes_around_a_setting_are_not_part_of_a_path() {
        let folder = tempfile::tempdir().expect("a folder");
        assert_eq!(setting(OsStr::new("\"data\""), folder.path()), Ok(folder.path().join("data")));
        std::fs::create_dir(folder.path().join("'data'")).expect("made");
        assert_eq!(
            setting(OsStr::new("'data'"), folder.path()),
            Ok(folder.path().join("'data'")),
            "it is there"
        );
    }
}
