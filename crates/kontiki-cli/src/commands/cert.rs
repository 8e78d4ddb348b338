//! `secret` and `cert`: make a cluster's secret, and certificate files for nodes and users.

use std::fs::{self, OpenOptions};
use std::io::Write as _;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use kontiki::access::check_user_name;
use kontiki::admin::Issued;
use kontiki::{Client, Secret};
use serde_json::json;

use super::user::unconfirmed;
use crate::args::access::CertArgs;
use crate::failure::Failure;
use crate::log::note;
use crate::output::{Output, Stop};
use crate::values::{millis, wall_ms};

/// The default validity of a node's certificate.
const NODE_VALID: Duration = Duration::from_hours(365 * 24);

pub fn secret(output: Output) -> Result<(), Stop> {
    let secret = Secret::generate()?;
    output.print(secret.expose(), json!({ "secret": secret.expose() }))
}

fn needed(secret: Option<Secret>) -> Result<Secret, Failure> {
    secret.ok_or_else(|| {
        Failure::config("this needs the cluster's secret; give --secret-file or KONTIKI_SECRET")
    })
}

/// Prints the CA certificate that is derived from the cluster's secret.
pub fn authority(output: Output, secret: Option<Secret>) -> Result<(), Stop> {
    let pem = needed(secret)?.authority_pem()?;
    output.print(pem.trim_end(), json!({ "certificate": pem }))
}

/// Writes the certificate and private key files for a node.
pub fn node(
    output: Output,
    secret: Option<Secret>,
    args: &CertArgs,
    hosts: &[String],
) -> Result<(), Stop> {
    let secret = needed(secret)?;
    let hosts = [&args.name]
        .into_iter()
        .chain(hosts)
        .map(|host| host.trim().trim_matches(['[', ']']).to_owned());
    let hosts: Vec<_> = hosts.filter(|host| !host.is_empty()).collect();
    let until_ms = wall_ms().saturating_add(millis(args.valid.unwrap_or(NODE_VALID)));
    let files = Files::claim(args)?;
    files.write(output, &secret.issue_node(&args.name, &hosts, wall_ms(), until_ms)?, Some(&secret))
}

/// Creates a key pair for a user, and writes the user's certificate files.
pub async fn user(
    secret: Option<Secret>,
    client: &Client,
    output: Output,
    args: &CertArgs,
) -> Result<(), Stop> {
    let files = Files::claim(args)?;
    let (token, changed) = client.add_user(&args.name, args.valid).await?;
    unconfirmed(&changed.unconfirmed);
    if secret.is_none() {
        note(
            "ca.crt is written only with the secret; use the file that the nodes have, or \
             `kontiki cert ca`",
        );
    }
    files.write(output, &token.to_pem()?, secret.as_ref())
}

struct Files {
    certificate: PathBuf,
    key: PathBuf,
    authority: PathBuf,
    force: bool,
}

impl Files {
    fn claim(CertArgs { name, dir, force, .. }: &CertArgs) -> Result<Self, Failure> {
        if check_user_name(name).is_err() || name == "ca" {
            return Err(Failure::usage(format!(
                "{name:?} cannot name the files; give 1 to 64 characters of a-z 0-9 . _ -, and not \
                 ca"
            )));
        }
        let [certificate, key] = ["crt", "key"].map(|ending| dir.join(format!("{name}.{ending}")));
        if let Some(there) = [&certificate, &key].into_iter().find(|path| !force && path.exists()) {
            return Err(Failure::bad_file(format!(
                "{} exists; give another --dir, or replace it with --force",
                there.display()
            )));
        }
        fs::create_dir_all(dir).map_err(Failure::on_path("making", dir))?;
        Ok(Self { certificate, key, authority: dir.join("ca.crt"), force: *force })
    }

    fn write(&self, output: Output, issued: &Issued, secret: Option<&Secret>) -> Result<(), Stop> {
        let mut all = vec![
            (&self.key, issued.key.clone(), 0o600),
            (&self.certificate, issued.certificate.clone(), 0o644),
        ];
        // Keep an existing `ca.crt`: the directory may be shared by several nodes and users, and
        // the file may list more authorities.
        if let Some(secret) = secret.filter(|_| self.force || !self.authority.exists()) {
            all.push((&self.authority, secret.authority_pem()?, 0o644));
        }
        for (path, text, mode) in &all {
            replace(path, text, *mode).map_err(Failure::on_path("writing", path))?;
        }
        let names: Vec<_> = all.iter().map(|(path, ..)| path.display().to_string()).collect();
        output.confirm(format!("wrote {}", names.join(", ")), json!({ "files": names }))
    }
}

/// Replaces a file atomically, because a node may be reading it.
fn replace(path: &Path, text: &str, mode: u32) -> std::io::Result<()> {
    let new = path.with_extension(format!("new-{}", std::process::id()));
    let mut file = OpenOptions::new().write(true).create_new(true).mode(mode).open(&new)?;
    let written = file
        .write_all(text.as_bytes())
        .and_then(|()| file.sync_all())
        .and_then(|()| fs::rename(&new, path));
    written.inspect_err(|_| drop(fs::remove_file(&new)))
}
