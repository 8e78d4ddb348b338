//! Reads secrets, tokens and certificates from files and variables, and reloads certificate files
//! when they are replaced.
//!
//! **Invariant:** no message contains a secret, not even one that was given in place of a file
//! name.

use std::ffi::{OsStr, OsString};
use std::io;
use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::time::Duration;

use kontiki::{Certificates, Error, Pem, Secret, UserToken};
use kontiki_client::ClientOptions;

use super::file::{self, SettingsFile};
use super::flags::{CredentialArgs, ServerArgs};
use super::given::Sources;
use super::path_setting;
use crate::failure::Failure;
use crate::paths::{SMALL_BYTES_MAX, read_small};
use crate::text::secrets::is_confidential;
use crate::text::{self, bare, is_blank};

/// The interval at which the certificate files are polled. Their contents are compared, so changed
/// links and renames are detected too.
const POLL_EVERY: Duration = Duration::from_secs(1);

/// The files and settings from which credentials are read.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CredentialSources {
    certificate: Option<PathBuf>,
    key: Option<PathBuf>,
    authorities: Option<PathBuf>,
    secret: Option<PathBuf>,
    token: Option<PathBuf>,
    node_names: Vec<String>,
    ignores_token: bool,
    needs_tls: bool,
    /// Whether these are the etcd port's own certificate files, which have other flags.
    is_for_etcd: bool,
}

/// The credentials, read and checked.
pub struct Credentials {
    pub secret: Option<Secret>,
    /// A user's access token.
    pub token: Option<UserToken>,
    /// The certificates, which are reloaded when their files change.
    pub certificates: Option<Certificates>,
    /// The name patterns that identify a certificate as a node's.
    pub node_names: Vec<String>,
}

impl Credentials {
    /// The environment variables that hold a credential rather than a file name. They have no
    /// corresponding flag.
    pub const VARIABLES: [&str; 2] = ["KONTIKI_SECRET", "KONTIKI_TOKEN"];

    pub fn is_empty(&self) -> bool {
        self.secret.is_none() && self.token.is_none() && self.certificates.is_none()
    }

    /// Returns the options of a client that presents these credentials.
    pub fn into_options(self) -> ClientOptions {
        let Self { secret, token, certificates, node_names } = self;
        ClientOptions { secret, token, certificates, node_names, ..ClientOptions::default() }
    }
}

/// Returns the value of an environment variable, unless it is empty.
pub(super) fn variable(name: &str) -> Option<String> {
    std::env::var_os(name)
        .map(|text| text.to_string_lossy().into_owned())
        .filter(|text| !bare(text).is_empty())
}

impl CredentialSources {
    /// Returns the credential sources of a node.
    pub(super) fn of_server(
        args: &ServerArgs,
        file: &SettingsFile,
        from: &Sources<'_>,
    ) -> Result<Self, Failure> {
        let addresses =
            ["members", "join", "listen", "advertise", "http", "etcd", "etcd_advertise"];
        let own = Self::merge(&args.credentials, file, from.file)?;
        Ok(Self { needs_tls: from.asks_for_tls(&addresses), ignores_token: true, ..own })
    }

    /// Returns the sources of the etcd port's own certificates.
    pub(super) fn of_etcd(
        args: &ServerArgs,
        file: &SettingsFile,
        path: &Path,
    ) -> Result<Self, Failure> {
        let one = |name| file_name(name, args.get(name), file.line(name), path);
        let own = Self {
            certificate: one("etcd_cert_file")?,
            key: one("etcd_key_file")?,
            authorities: one("etcd_trusted_ca_file")?,
            is_for_etcd: true,
            ..Self::default()
        };
        if let Some((flag, _)) = own.files().next().filter(|_| own.certificate.is_none()) {
            return Err(Failure::config(format!(
                "{flag} is given without --etcd-cert-file; give both"
            )));
        }
        // A node that replaces etcd may have inherited its environment.
        let list = ["ETCD_CLIENT_CRL_FILE", "ETCD_PEER_CRL_FILE"]
            .into_iter()
            .find(|name| variable(name).is_some());
        if let Some(name) =
            list.filter(|_| args.get("etcd").is_some() || file.line("etcd").is_some())
        {
            return Err(Failure::config(format!(
                "{name} is set, but revocation lists are not supported; remove the users of the \
                 revoked certificates, or trust a new authority, and unset it"
            )));
        }
        Ok(own)
    }

    /// Returns the credential sources of a client. If none are given, uses the sources in the
    /// node's settings file, whose path is in `KONTIKI_CONFIG`.
    pub fn of_client(args: &CredentialArgs) -> Result<Self, Failure> {
        let own = Self::merge(args, &SettingsFile::default(), Path::new(""))?;
        let is_given = [&own.certificate, &own.authorities, &own.secret, &own.token]
            .iter()
            .any(|file| file.is_some())
            || Credentials::VARIABLES.into_iter().any(|name| variable(name).is_some());
        let config = variable("KONTIKI_CONFIG").map(PathBuf::from).filter(|_| !is_given);
        match config.map(|path| (file::read(&path), path)) {
            Some((Ok(file), path)) => Self::merge(args, &file, &path),
            Some((Err(failure), _)) => {
                tracing::warn!(
                    "no credentials are taken from KONTIKI_CONFIG, so this command uses no TLS: \
                     {failure}"
                );
                Ok(own)
            }
            None => Ok(own),
        }
    }

    fn merge(args: &CredentialArgs, file: &SettingsFile, path: &Path) -> Result<Self, Failure> {
        let one = |name, typed: &Option<OsString>| {
            file_name(name, typed.as_deref(), file.line(name), path)
        };
        let typed = Some(args.node_names.join(",")).filter(|names| !is_blank(names));
        let names = typed.or(file.line("node_names")).unwrap_or_default();
        // A variable overrides the settings file.
        let secret_in_file =
            file.line("secret_file").filter(|_| variable("KONTIKI_SECRET").is_none());
        Ok(Self {
            certificate: one("tls_cert", &args.tls_cert)?,
            key: one("tls_key", &args.tls_key)?,
            authorities: one("tls_ca", &args.tls_ca)?,
            secret: file_name("secret_file", args.secret_file.as_deref(), secret_in_file, path)?,
            token: one("token_file", &args.token_file)?,
            node_names: bare(&names)
                .split(',')
                .map(bare)
                .filter(|name| !name.is_empty())
                .map(str::to_owned)
                .collect(),
            ignores_token: args.ignores_token,
            needs_tls: args.needs_tls,
            is_for_etcd: false,
        })
    }

    /// Reads the credentials. Must be called inside the runtime, because it spawns a task that
    /// reloads the certificate files.
    pub fn load(&self) -> Result<Credentials, Failure> {
        let credentials = Credentials {
            certificates: self.certificates()?,
            secret: line(self.secret.as_deref(), "KONTIKI_SECRET")?,
            token: if self.ignores_token {
                None
            } else {
                line(self.token.as_deref(), "KONTIKI_TOKEN")?
            },
            node_names: self.node_names.clone(),
        };
        if self.needs_tls && credentials.is_empty() {
            return Err(Failure::config(
                "an address asks for TLS, and there are no credentials; give --tls-ca, a token or \
                 the secret",
            ));
        }
        Ok(credentials)
    }

    /// Like [`CredentialSources::load`], for the certificate files alone.
    pub fn certificates(&self) -> Result<Option<Certificates>, Failure> {
        let pem = self.pem()?;
        if pem == Pem::default() {
            return Ok(None);
        }
        let certificates = Certificates::from_pem(&pem).map_err(|error| self.with_files(&error))?;
        // Reload only regular files, because a pipe can be read only once.
        if self.files().all(|(_, path)| path.is_file()) {
            tokio::spawn(self.clone().follow(certificates.clone(), pem));
        }
        Ok(Some(certificates))
    }

    fn flags(&self) -> [&'static str; 3] {
        if self.is_for_etcd {
            ["--etcd-cert-file", "--etcd-key-file", "--etcd-trusted-ca-file"]
        } else {
            ["--tls-cert", "--tls-key", "--tls-ca"]
        }
    }

    fn files(&self) -> impl Iterator<Item = (&'static str, &PathBuf)> {
        let all = self.flags().into_iter().zip([&self.certificate, &self.key, &self.authorities]);
        all.filter_map(|(flag, path)| Some((flag, path.as_ref()?)))
    }

    fn with_files(&self, error: &Error) -> Failure {
        let files: Vec<_> =
            self.files().map(|(flag, path)| format!("{flag} {}", path.display())).collect();
        Failure::config(format!("{error} ({})", files.join(" ")))
    }

    fn pem(&self) -> Result<Pem, Failure> {
        let [certificate, key, authorities] = [&self.certificate, &self.key, &self.authorities]
            .map(|path| path.as_deref().map(read).transpose());
        let certificate = certificate?;
        let key = key?.or_else(|| certificate.clone().filter(|both| both.contains("PRIVATE KEY")));
        Ok(Pem { certificate, key, authorities: authorities? })
    }

    async fn follow(self, certificates: Certificates, first: Pem) {
        let mut handled = Ok(first.clone());
        let mut before = Ok(first);
        loop {
            tokio::time::sleep(POLL_EVERY).await;
            let sources = self.clone();
            let Ok(now) = tokio::task::spawn_blocking(move || sources.pem()).await else { return };
            // Reload only once the files have been unchanged for one interval, because a
            // half-written list of certificates may also parse as valid.
            if now == before && now != handled {
                match now.clone().and_then(|pem| {
                    certificates.replace(&pem).map_err(|error| self.with_files(&error))
                }) {
                    Ok(()) => {
                        tracing::info!("the certificate files have changed, and are read again")
                    }
                    Err(failure) => {
                        tracing::warn!("the former certificates stay in use: {failure}")
                    }
                }
                handled = now.clone();
            }
            before = now;
        }
    }
}

/// Returns the file that a flag names, or otherwise a line of the settings file at `path`.
fn file_name(
    name: &str,
    typed: Option<&OsStr>,
    line: Option<String>,
    path: &Path,
) -> Result<Option<PathBuf>, Failure> {
    let texts = [typed.map(|typed| typed.display().to_string()), line.clone()];
    if texts.iter().flatten().any(|text| is_confidential(text) || text.contains("-----BEGIN")) {
        let flag = name.replace('_', "-");
        return Err(Failure::config(format!(
            "--{flag} is given the content of a file; give its name"
        )));
    }
    path_setting(typed, line, path)
}

/// Reads a secret or token from its file, or otherwise from its variable.
fn line<T: FromStr<Err = Error>>(file: Option<&Path>, name: &str) -> Result<Option<T>, Failure> {
    let (text, source) = match file {
        Some(path) => (Some(read(path)?), path.display().to_string()),
        None => (variable(name), format!("the variable {name}")),
    };
    text.map(|text| text.parse().map_err(|error| Failure::config(format!("{source}: {error}"))))
        .transpose()
}

fn read(path: &Path) -> Result<String, Failure> {
    let shown = path.display();
    let bytes = read_small(path).map_err(|error| match error.kind() {
        io::ErrorKind::FileTooLarge => Failure::config(format!(
            "{shown} has more than {SMALL_BYTES_MAX} bytes; give the file with the credential"
        )),
        _ => Failure::file(format!("reading {shown}"), &error),
    })?;
    // Comments around PEM blocks may be in any encoding.
    Ok(text::decode(&bytes).unwrap_or_else(|_| String::from_utf8_lossy(&bytes).into_owned()))
}
