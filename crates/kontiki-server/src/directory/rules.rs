//! The file ACCESS, which holds the access rules and namespaces that a node enforces until it
//! receives newer ones. Without the file, the node is open (unauthenticated).

use kontiki_types::access::{Mode, Policy, Rules};
use kontiki_types::{Error, ErrorKind};

use crate::base::env::DataDir;
use crate::base::layout::ACCESS_FILE;
use crate::base::options::NodeOptions;
use crate::base::small_file::{self, io_error};

/// Returns the rules to start with. A node with credentials and a new directory requires
/// authentication until it receives its cluster's rules. Blocking.
pub(crate) fn open(
    dir: &dyn DataDir,
    is_new: bool,
    options: &NodeOptions,
) -> Result<Policy, Error> {
    let has_credentials = options.security.has_credentials();
    let refused = |message: String| Err(Error::new(ErrorKind::Config, message));
    if is_new {
        let policy = Policy::new(Rules::empty(
            Rules::ASSUMED,
            if has_credentials { Mode::Closed } else { Mode::Open },
        ));
        return keep(dir, &policy).map(|()| policy);
    }
    let policy = read(dir)?;
    if policy.rules().head.mode == Mode::Closed && !has_credentials {
        return refused(format!(
            "data directory {} belongs to a closed cluster, and this node has neither a secret nor \
             a certificate; give it --secret-file, or --tls-cert, --tls-key and --tls-ca",
            dir.path().display()
        ));
    }
    Ok(policy)
}

/// Reads the rules of an existing directory. Blocking.
pub(crate) fn read(dir: &dyn DataDir) -> Result<Policy, Error> {
    if !exists(dir)? {
        return Ok(Policy::new(Rules::empty(Rules::ASSUMED, Mode::Open)));
    }
    small_file::read_with(
        dir,
        ACCESS_FILE,
        "copy that file from another node of the cluster",
        Policy::decode,
    )
}

/// Stores the rules durably. No file is kept for a cluster that has never had rules. Blocking.
pub(crate) fn keep(dir: &dyn DataDir, policy: &Policy) -> Result<(), Error> {
    let rules = policy.rules();
    let kept = if rules.head.version > Rules::UNWRITTEN || rules.head.mode != Mode::Open {
        dir.root()
            .and_then(|root| small_file::write_encoded(root.as_ref(), ACCESS_FILE, policy.encode()))
    } else if exists(dir)? {
        dir.root().and_then(|root| root.remove(ACCESS_FILE).and_then(|()| root.sync_dir()))
    } else {
        Ok(())
    };
    kept.map_err(|error| {
        io_error(dir.path(), &format!("has a file {ACCESS_FILE} that cannot be written"), error)
    })
}

fn exists(dir: &dyn DataDir) -> Result<bool, Error> {
    let names = dir.entries().map_err(|error| io_error(dir.path(), "cannot be listed", error))?;
    Ok(names.iter().any(|name| name == ACCESS_FILE))
}
