//! The options that a local cluster passes to its nodes. The cluster keeps them for later starts.

use std::collections::BTreeMap;
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;

use kontiki_backup::shared::unless_missing;
use serde::{Deserialize, Serialize};

use super::layout::Layout;
use crate::args::LowArgs;
use crate::args::local::ClusterArgs;
use crate::args::low::Command;
use crate::failure::Failure;
use crate::log::note;
use crate::settings::{CredentialSources, Credentials};

/// The flags of `server` that the cluster sets itself, and what users can do instead.
const OWN_FLAGS: [(&[&str], &str); 6] = [
    (&["--data"], "use --dir, before `--`"),
    (&["--listen", "--advertise", "--http"], "use --base-port, before `--`"),
    (&["--members", "--join", "--node-id"], "use --nodes before `--`, or `add`"),
    (&["--etcd"], "give it to `up` or `run`, before `--`"),
    (&["--partitions"], "give it to `up` or `run`, before `--`"),
    (&["--cluster-name"], "leave it out"),
];

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Options {
    /// The etcd port of node 1, if the nodes serve etcd's API.
    etcd_port: Option<u16>,
    /// The options of the nodes that have none of their own.
    common: ServerOptions,
    own: BTreeMap<u8, ServerOptions>,
}

/// Options of `server`, as the user has typed them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServerOptions {
    pub words: Vec<String>,
    /// The directory that relative paths in the arguments refer to.
    pub working_dir: PathBuf,
}

impl Options {
    /// Reads the options that a cluster has kept.
    pub fn load(layout: &Layout) -> Result<Self, Failure> {
        let path = layout.options_file();
        let damaged = |error| {
            Failure::bad_file(format!(
                "{} is damaged ({error}); correct or remove it",
                path.display()
            ))
        };
        let bytes =
            unless_missing(std::fs::read(&path)).map_err(Failure::on_path("reading", &path))?;
        bytes.map_or(Ok(Self::default()), |bytes| serde_json::from_slice(&bytes).map_err(damaged))
    }

    /// Keeps the options. The file is replaced in one step, because other commands may be reading
    /// it.
    pub fn save(&self, layout: &Layout) -> Result<(), Failure> {
        let path = layout.options_file();
        let draft = path.with_extension(format!("{}.new", std::process::id()));
        let save = || -> io::Result<()> {
            std::fs::write(&draft, serde_json::to_vec_pretty(self)?)?;
            std::fs::rename(&draft, &path)
        };
        save().map_err(Failure::on_path("writing", &path))
    }

    /// Returns these options, changed as `up` or `run` asks. `common` is what was typed after `--`.
    pub fn with_asked(&self, asked: &ClusterArgs, common: Option<ServerOptions>) -> Self {
        let mut options = if asked.forget_options { Self::default() } else { self.clone() };
        options.etcd_port = asked.etcd.or(options.etcd_port);
        if let Some(common) = common {
            options.common = common;
            options.own.clear();
        }
        options
    }

    /// Returns these options, with others for one node if any are given.
    pub fn with_own(&self, node: u8, own: Option<ServerOptions>) -> Self {
        let mut options = self.clone();
        options.own.extend(own.map(|own| (node, own)));
        options
    }

    pub fn of(&self, node: u8) -> &ServerOptions {
        self.own.get(&node).unwrap_or(&self.common)
    }

    /// A node's etcd address, if it has one.
    pub fn etcd(&self, node: u8) -> Option<SocketAddr> {
        Some((Ipv4Addr::LOCALHOST, self.etcd_port?.checked_add(u16::from(node) - 1)?).into())
    }
}

impl ServerOptions {
    /// Checks the words after `--`, if there are any. If the nodes run another program, it may know
    /// other flags.
    pub fn typed(words: &[String], is_own_program: bool) -> Result<Option<Self>, Failure> {
        if words.is_empty() {
            return Ok(None);
        }
        let working_dir = std::env::current_dir()
            .map_err(|error| Failure::file("finding the working directory", &error))?;
        let options = Self { words: words.to_vec(), working_dir };

        for (flags, remedy) in OWN_FLAGS {
            if let Some(flag) = flags.iter().find(|flag| options.has(flag)) {
                return Err(Failure::usage(format!(
                    "a local cluster sets {flag} itself; {remedy}"
                )));
            }
        }
        if let Some(error) = options.parse().err().filter(|_| is_own_program) {
            let text = error.to_string();
            let reason = text
                .lines()
                .next()
                .and_then(|line| line.strip_prefix("error: "))
                .unwrap_or("a node would not start");
            return Err(Failure::usage(format!(
                "after `--`: {reason}; `kontiki server --help` lists the options"
            )));
        }
        Ok(Some(options))
    }

    /// Returns whether a flag is among the options.
    pub fn has(&self, flag: &str) -> bool {
        self.words.iter().any(|word| word.split('=').next() == Some(flag))
    }

    /// Loads the secret or the certificate that the options name, if they do.
    pub fn credentials(&self) -> Result<Option<Credentials>, Failure> {
        let has_any = self.has("--secret-file") || self.has("--tls-cert");
        let Some(mut args) = self.parse().ok().filter(|_| has_any).map(|parsed| parsed.credentials)
        else {
            return Ok(None);
        };

        for path in [&mut args.secret_file, &mut args.tls_cert, &mut args.tls_key, &mut args.tls_ca]
            .into_iter()
            .flatten()
        {
            *path = self.working_dir.join(&*path).into();
        }
        CredentialSources::of_client(&args)?.load().map(Some)
    }

    fn parse(&self) -> Result<LowArgs, clap::Error> {
        LowArgs::parse_typed(
            ["kontiki", "server"].into_iter().chain(self.words.iter().map(String::as_str)),
        )
    }
}

/// Warns about server settings in the environment. They are meant for a server of the user's own,
/// and do not reach the nodes.
pub fn warn_of_variables() {
    let Ok(LowArgs { command: Command::Server(server), .. }) = ServerOptions::default().parse()
    else {
        return;
    };
    let names: Vec<_> = server
        .from_environment
        .iter()
        .map(|name| format!("KONTIKI_{}", name.to_uppercase()))
        .collect();
    if !names.is_empty() {
        note(&format!(
            "warning: the nodes ignore {}; give their options after `--`",
            names.join(", ")
        ));
    }
}
