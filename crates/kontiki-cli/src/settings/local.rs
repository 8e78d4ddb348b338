//! Finds the server on the same machine as a client command, from the environment variables and the
//! settings file that they share.

use std::ffi::OsStr;

use super::credentials::variable;
use super::file::SettingsFile;
use super::flags::ServerArgs;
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
        let from_environment = vec!["listen".to_owned(), "advertise".to_owned()];
        let given = |name: &String| {
            Some((name.clone(), variable(&format!("KONTIKI_{}", name.to_uppercase()))?.into()))
        };
        let values = from_environment.iter().filter_map(given).collect();
        let args = ServerArgs { values, from_environment, ..ServerArgs::default() };

        let from = Sources::new(&args, &file, &path);
        let listen = from.read("listen", |typed| addresses::listened(typed, Some(PORT)))?;
        Ok(Self {
            address: listen.map(|listen| addresses::on_loopback(&listen).unwrap_or(listen)),
            advertise: from.read("advertise", |typed| addresses::called(typed, Some(PORT)))?,
            is_tls_only: from.asks_for_tls(&["listen", "advertise"]),
        })
    }
}
