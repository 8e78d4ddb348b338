//! The failures of the command line: one clear sentence on stderr, and an exit code for scripts.

use std::error::Error as _;
use std::fmt;
use std::path::Path;

use kontiki::{Error, ErrorKind};
use kontiki_backup::Cause;
use nix::sys::signal::Signal;

use crate::signals;

/// Exit codes, as `--help` lists them. A code exists only where a script would act differently.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Exit {
    /// The key does not exist, a condition did not hold, or a replica check found a problem.
    NotFound = 1,
    /// The request or the settings are invalid, or exceed a limit. clap uses the same code.
    Usage = 2,
    /// The request was certainly not applied, and is safe to retry.
    Unavailable = 3,
    /// The request may have been applied, or its session has expired. Check before retrying.
    Ambiguous = 4,
    /// An operation on a file or the data directory failed, or an address is in use.
    Storage = 5,
    /// The caller is not authenticated or lacks a permission, or the client trusts none of the
    /// nodes.
    Denied = 6,
    /// The namespace has reached its storage quota, or the disks are full.
    Quota = 7,
    /// A bug in Kontiki.
    Internal = 70,
    /// A lock or a lease was lost (`EX_TEMPFAIL`).
    Lost = 75,
    /// The command given to `lock` cannot be executed. Shells use the same code.
    CannotRun = 126,
    /// The command given to `lock` was not found. Shells use the same code.
    NoCommand = 127,
    /// Stopped by a signal. This is the code for SIGINT, and [`Failure::code`] returns the codes
    /// for other signals.
    Interrupted = 130,
}

/// Why a command did not do what was asked.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Failure {
    pub exit: Exit,
    /// A one-word category for JSON output.
    pub kind: &'static str,
    /// What is wrong and what to do.
    pub message: String,
}

impl Failure {
    /// The request is invalid.
    pub fn usage(message: impl Into<String>) -> Self {
        Self { exit: Exit::Usage, kind: "usage", message: message.into() }
    }

    /// The requested item does not exist.
    pub fn not_found(message: impl Into<String>) -> Self {
        Self { exit: Exit::NotFound, kind: "not_found", message: message.into() }
    }

    /// The request does not fit the state of the local cluster.
    pub fn refused(message: impl Into<String>) -> Self {
        Self { exit: Exit::NotFound, kind: "refused", message: message.into() }
    }

    /// The cluster or a node does not serve.
    pub fn unavailable(message: impl Into<String>) -> Self {
        Self { exit: Exit::Unavailable, kind: "unavailable", message: message.into() }
    }

    /// An I/O operation failed.
    pub fn file(action: impl fmt::Display, error: &std::io::Error) -> Self {
        Self { exit: Exit::Storage, kind: "io", message: format!("{action} failed: {error}") }
    }

    /// Like [`Failure::file`], for `map_err` after an operation on a path.
    pub fn on_path(action: &str, path: &Path) -> impl Fn(std::io::Error) -> Self + Copy {
        move |error| Self::file(format!("{action} {}", path.display()), &error)
    }

    /// A file or directory has invalid or unexpected contents.
    pub fn bad_file(message: impl Into<String>) -> Self {
        Self { exit: Exit::Storage, kind: "file", message: message.into() }
    }

    /// The settings are wrong.
    pub fn config(message: impl Into<String>) -> Self {
        Self { exit: Exit::Usage, kind: "config", message: message.into() }
    }

    pub fn interrupted(message: impl Into<String>) -> Self {
        Self { exit: Exit::Interrupted, kind: "interrupted", message: message.into() }
    }

    pub fn internal(message: impl Into<String>) -> Self {
        Self { exit: Exit::Internal, kind: "internal", message: message.into() }
    }

    pub fn with_advice(mut self, advice: impl fmt::Display) -> Self {
        self.message = format!("{}; {advice}", self.message);
        self
    }

    /// Marks the failure of a command that has already changed something, so that its exit code
    /// does not deny that.
    pub fn partly_applied(self) -> Self {
        match self.exit {
            Exit::NotFound | Exit::Usage | Exit::Unavailable | Exit::Denied | Exit::Quota => {
                Self { exit: Exit::Ambiguous, kind: ErrorKind::Ambiguous.name(), ..self }
            }
            _ => self,
        }
    }

    /// The signal that has interrupted the command, if one has.
    pub fn signal(&self) -> Option<Signal> {
        signals::last().filter(|_| self.exit == Exit::Interrupted)
    }

    /// The exit code, as a shell reports it.
    pub fn code(&self) -> u8 {
        self.signal().map_or(self.exit as u8, signals::exit_code)
    }

    pub fn to_json(&self) -> String {
        let error = serde_json::json!({
            "kind": self.kind,
            "message": self.message,
            "exit_code": self.code(),
        });
        serde_json::json!({ "error": error }).to_string()
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)
    }
}

/// The exit code for each kind of error of the client and the node.
pub fn exit_of(kind: ErrorKind) -> Exit {
    match kind {
        ErrorKind::ConditionFailed => Exit::NotFound,
        ErrorKind::Invalid | ErrorKind::Version | ErrorKind::HistoryChanged | ErrorKind::Config => {
            Exit::Usage
        }
        ErrorKind::Unavailable | ErrorKind::Overloaded | ErrorKind::Stopped => Exit::Unavailable,
        // Once a session has expired, it is no longer known whether the request was applied.
        ErrorKind::Ambiguous | ErrorKind::Session => Exit::Ambiguous,
        ErrorKind::Storage => Exit::Storage,
        ErrorKind::Denied => Exit::Denied,
        ErrorKind::NoNamespace => Exit::Usage,
        ErrorKind::QuotaExceeded => Exit::Quota,
        ErrorKind::LeaseEnded => Exit::Lost,
        // `ErrorKind` may gain variants. An unknown kind is reported unchanged, with the exit code
        // of a bug.
        _ => Exit::Internal,
    }
}

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        match Cause::of(&error) {
            Some(Cause::Io) => {
                return Self { exit: Exit::Storage, kind: "io", message: error.to_string() };
            }
            Some(Cause::Contents) => return Self::bad_file(error.message()),
            Some(Cause::Usage) if !error.may_have_applied() => return Self::usage(error.message()),
            Some(Cause::Cancelled) => return Self::interrupted(error.message()),
            _ => {}
        }
        let exit = match error.kind() {
            // The settings are valid but cannot be applied on this machine, because the address is
            // in use.
            ErrorKind::Config
                if error.source().is_some_and(|source| source.is::<std::io::Error>()) =>
            {
                Exit::Storage
            }
            kind => exit_of(kind),
        };
        Self { exit, kind: error.kind().name(), message: error.to_string() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_kind_has_the_exit_code_that_help_promises() {
        let table = [
            (ErrorKind::ConditionFailed, 1),
            (ErrorKind::Invalid, 2),
            (ErrorKind::Version, 2),
            (ErrorKind::HistoryChanged, 2),
            (ErrorKind::Unavailable, 3),
            (ErrorKind::Overloaded, 3),
            (ErrorKind::Stopped, 3),
            (ErrorKind::Ambiguous, 4),
            (ErrorKind::Session, 4),
            (ErrorKind::Storage, 5),
            (ErrorKind::Denied, 6),
            (ErrorKind::NoNamespace, 2),
            (ErrorKind::QuotaExceeded, 7),
            (ErrorKind::Config, 2),
            (ErrorKind::Internal, 70),
            (ErrorKind::LeaseEnded, 75),
        ];
        for (kind, code) in table {
            assert_eq!(exit_of(kind) as u8, code, "{kind:?}");
        }
    }

    #[test]
    fn a_taken_address_is_no_mistake_in_the_settings() {
        let taken = std::io::Error::from(std::io::ErrorKind::AddrInUse);
        assert_eq!(
            Failure::from(Error::with_source(ErrorKind::Config, "taken", taken)).exit,
            Exit::Storage
        );
        assert_eq!(Failure::from(Error::new(ErrorKind::Config, "wrong")).exit, Exit::Usage);
    }

    #[test]
    fn a_failure_in_json_says_kind_message_and_code() {
        let failure = Failure::from(Error::new(ErrorKind::Unavailable, "no node answers"));
        assert_eq!(
            failure.to_json(),
            r#"{"error":{"exit_code":3,"kind":"unavailable","message":"no node answers"}}"#
        );
        assert_eq!(failure.with_advice("wait").message, "no node answers; wait");
    }
}
