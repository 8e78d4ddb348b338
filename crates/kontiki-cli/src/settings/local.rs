//! Finds the server on the same machine as a client command, from the environment variables and the
//! settings file that they share.

use std::path::Path;

use super::credentials::variable;
use super::flags::SettingsFile;
use super::given::Sources;
use super::{is_https, read};
use crate::failure::Failure;
use crate::paths;
use crate::values::addresses::{self, PORT};

/// What the environment says about the server on this machine. A server's flags are not visible
/// here.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct LocalServer {
    /// The address to connect to.
    pub address: Option<String>,
    /// The address that the server advertises, which its certificate names.
    pub advertise: Option<String>,
    /// Whether the server's port refuses plaintext.
    pub is_tls_only: bool,
}

impl LocalServer {
    /// Reads `KONTIKI_LISTEN`, `KONTIKI_ADVERTISE` and the file that `KONTIKI_CONFIG` names.
    pub fn find() -> Result<Self, Failure> {
        let config =
            variable("KONTIKI_CONFIG").map(|config| paths::setting(config.as_ref(), Path::new("")));
        let config = config.transpose().map_err(Failure::config)?;
        let file =
            config.as_deref().map_or_else(|| Ok(SettingsFile::default()), SettingsFile::read)?;
        let from_environment = ["listen", "advertise"].map(str::to_owned);
        let path = config.unwrap_or_default();
        let from = Sources { from_environment: &from_environment, file: &path };
        let listen = from.one("listen", variable("KONTIKI_LISTEN"), file.listen);
        let advertise = from.one("advertise", variable("KONTIKI_ADVERTISE"), file.advertise);
        let is_tls_only = is_https(&listen) || is_https(&advertise);
        let listen = read(listen, |typed| addresses::listened(typed, Some(PORT)))?;
        Ok(Self {
            address: listen.map(|listen| addresses::on_loopback(&listen).unwrap_or(listen)),
            advertise: read(advertise, |typed| addresses::called(typed, Some(PORT)))?,
            is_tls_only,
        })
    }
}
