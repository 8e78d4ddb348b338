//! Finds the server on the same machine as a client command, from the environment variables and the
//! settings file that they share.

use std::ffi::OsStr;

use super::credentials::variable;
use super::flags::{ServerArgs, SettingsFile};
use super::given::Sources;
use crate::failure::Failure;
use crate::values::addresses::{self, PORT};

/// What the environment says about the server on this machine. A server's flags are not visible
/// here.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct LocalServer {
    pub address: Option<String>,
    /// The address that the server advertises, which its certificate names.
    pub advertise: Option<String>,
    /// Whether the server's port refuses plaintext.
    pub is_tls_only: bool,
}

impl LocalServer {
    /// Reads `KONTIKI_LISTEN`, `KONTIKI_ADVERTISE` and the file that `KONTIKI_CONFIG` names.
    pub fn find() -> Result<Self, Failure> {
        let (file, path) =
            SettingsFile::named(variable("KONTIKI_CONFIG").as_deref().map(OsStr::new))?;
        let args = ServerArgs {
            listen: variable("KONTIKI_LISTEN"),
            advertise: variable("KONTIKI_ADVERTISE"),
            from_environment: vec!["listen".to_owned(), "advertise".to_owned()],
            ..ServerArgs::default()
        };

        let from = Sources::new(&args, &file, &path);
        let listen = from.read("listen", |typed| addresses::listened(typed, Some(PORT)))?;
        Ok(Self {
            address: listen.map(|listen| addresses::on_loopback(&listen).unwrap_or(listen)),
            advertise: from.read("advertise", |typed| addresses::called(typed, Some(PORT)))?,
            is_tls_only: from.asks_for_tls(&["listen", "advertise"]),
        })
    }
}
