//! The checkpoint from which an interrupted import resumes: a small JSON file, replaced atomically.
//! It records a hash of the input consumed so far, and the ids of the cluster and namespace. A
//! checkpoint is therefore never used with another input file, or with a store that lacks the
//! imported rows.

use std::path::Path;

use kontiki::admin::{ClusterId, NamespaceId};
use kontiki_backup::shared::unless_missing;
use serde::{Deserialize, Serialize};

use crate::failure::Failure;

/// The current format. Format 1 has no `target`.
const FORMAT: u32 = 2;

/// A position in the input, up to which all rows are written and acknowledged.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Checkpoint {
    format: u32,
    /// The number of input bytes consumed.
    pub offset_bytes: u64,
    /// The line on which the last row began.
    pub lines: u64,
    /// The number of rows written, which excludes blank lines.
    pub rows: u64,
    /// The [`Fingerprint`] of the consumed bytes.
    pub fingerprint: u64,
    /// The cluster and namespace that the rows were written to.
    #[serde(default)]
    target: Option<(ClusterId, NamespaceId)>,
}

impl Checkpoint {
    /// Returns the checkpoint at the start of the input.
    pub fn start() -> Self {
        Self {
            format: FORMAT,
            offset_bytes: 0,
            lines: 0,
            rows: 0,
            fingerprint: Fingerprint::default().0,
            target: None,
        }
    }

    /// Binds the checkpoint to a cluster and namespace. Fails if its rows were written to a
    /// different one.
    pub fn of_import_into(
        self,
        cluster: ClusterId,
        namespace: NamespaceId,
    ) -> Result<Self, Failure> {
        match self.target {
            Some((was_cluster, was_namespace))
                if self.rows > 0 && (was_cluster, was_namespace) != (cluster, namespace) =>
            {
                Err(Failure::bad_file(format!(
                    "the checkpoint is from an import into the namespace {was_namespace} of the \
                     cluster {was_cluster}, and this is {namespace} of {cluster}, which may lack \
                     the first rows; add --restart to import from the start"
                )))
            }
            _ => Ok(Self { format: FORMAT, target: Some((cluster, namespace)), ..self }),
        }
    }

    /// Returns this checkpoint with its cluster and namespace ids copied from `earlier`.
    pub fn with_target_of(self, earlier: &Self) -> Self {
        Self { format: FORMAT, target: earlier.target, ..self }
    }

    /// Reads a checkpoint; `None` if there is none.
    pub fn load(path: &Path) -> Result<Option<Self>, Failure> {
        let read = unless_missing(crate::paths::read_small(path)).map_err(|error| {
            Failure::on_path("reading the checkpoint", path)(error).with_advice(
                "use --restart to import from the start, or --state FILE for another checkpoint",
            )
        });
        let Some(text) = read? else { return Ok(None) };
        let broken = |why: String| {
            let path = path.display();
            Failure::bad_file(format!(
                "the checkpoint {path} {why}; delete it to import from the start (puts that are \
                 repeated do no harm)"
            ))
        };
        let checkpoint: Self = serde_json::from_slice(&text)
            .map_err(|error| broken(format!("does not parse ({error})")))?;
        if !(1..=FORMAT).contains(&checkpoint.format) {
            return Err(broken(format!(
                "has format {}, this program knows {FORMAT}",
                checkpoint.format
            )));
        }
        Ok(Some(checkpoint))
    }

    /// Writes the checkpoint, replacing the previous one. It is not synced, because an older
    /// checkpoint after a power failure only causes some puts to be repeated.
    pub fn save(&self, path: &Path) -> Result<(), Failure> {
        let fail = Failure::on_path("writing the checkpoint", path);
        let beside = path.with_added_extension("new");
        let text =
            serde_json::to_string(self).map_err(|error| Failure::internal(error.to_string()))?;
        std::fs::write(&beside, text + "\n").map_err(fail)?;
        std::fs::rename(&beside, path).map_err(fail)
    }

    /// Removes the checkpoint once the import is complete.
    pub fn remove(path: &Path) -> Result<(), Failure> {
        match std::fs::remove_file(path) {
            // Ignore the error if the file does not exist. On a read-only file system, even
            // removing a missing file fails.
            Err(error) if path.exists() => {
                Err(Failure::on_path("removing the checkpoint", path)(error))
            }
            _ => Ok(()),
        }
    }
}

/// A 64-bit FNV-1a hash that distinguishes inputs. It need not resist deliberate collisions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Fingerprint(pub u64);

impl Default for Fingerprint {
    fn default() -> Self {
        Self(0xcbf2_9ce4_8422_2325)
    }
}

impl Fingerprint {
    pub fn add(&mut self, bytes: &[u8]) {
        for byte in bytes {
            self.0 = (self.0 ^ u64::from(*byte)).wrapping_mul(0x0000_0100_0000_01b3);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_checkpoint_is_read_back_and_goes_when_it_is_removed() {
        let folder = tempfile::tempdir().expect("a folder");
        let path = folder.path().join("rows.jsonl.kontiki-import");
        assert_eq!(Checkpoint::load(&path).expect("none"), None);
        let checkpoint = Checkpoint { offset_bytes: 17, lines: 2, rows: 1, ..Checkpoint::start() };
        checkpoint.save(&path).expect("saves");
        checkpoint.save(&path).expect("replaces");
        assert_eq!(Checkpoint::load(&path).expect("loads"), Some(checkpoint));
        assert_eq!(
            std::fs::read_dir(folder.path()).expect("lists").count(),
            1,
            "nothing is left beside it"
        );
        Checkpoint::remove(&path).expect("removes");
        Checkpoint::remove(&path).expect("is gone already");
        assert_eq!(Checkpoint::load(&path).expect("none"), None);
    }

    #[test]
    fn a_checkpoint_holds_for_its_own_target_and_one_of_format_1_for_any() {
        let folder = tempfile::tempdir().expect("a folder");
        let path = folder.path().join("state");
        let cluster = ClusterId([7; 16]);
        let namespace = NamespaceId(2);
        std::fs::write(
            &path,
            r#"{"format":1,"offset_bytes":9,"lines":1,"rows":1,"fingerprint":5}"#,
        )
        .expect("writes");
        let older = Checkpoint::load(&path).expect("loads").expect("is there");
        older
            .of_import_into(cluster, namespace)
            .expect("names no target")
            .save(&path)
            .expect("saves");
        let golden = r#"{"format":2,"offset_bytes":9,"lines":1,"rows":1,"fingerprint":5,"target":[[7,7,7,7,7,7,7,7,7,7,7,7,7,7,7,7],2]}"#;
        assert_eq!(std::fs::read_to_string(&path).expect("reads").trim(), golden);
        let bound = Checkpoint::load(&path).expect("loads").expect("is there");
        assert_eq!(bound.of_import_into(cluster, namespace).expect("its own"), bound);
        for (cluster, namespace) in [(ClusterId([8; 16]), namespace), (cluster, NamespaceId(3))] {
            assert!(
                bound
                    .of_import_into(cluster, namespace)
                    .expect_err("another one")
                    .message
                    .contains("--restart")
            );
        }
    }

    #[test]
    fn a_damaged_or_newer_checkpoint_says_what_to_do() {
        let folder = tempfile::tempdir().expect("a folder");
        let path = folder.path().join("state");
        for (text, word) in [
            ("{", "does not parse"),
            (r#"{"format":9,"offset_bytes":0,"lines":0,"rows":0,"fingerprint":0}"#, "format 9"),
        ] {
            std::fs::write(&path, text).expect("writes");
            let error = Checkpoint::load(&path).expect_err("refused");
            assert!(error.message.contains(word) && error.message.contains("delete it"), "{error}");
        }
    }

    #[test]
    fn the_fingerprint_depends_on_every_byte_and_not_on_the_pieces() {
        let of = |pieces: &[&[u8]]| {
            let mut fingerprint = Fingerprint::default();
            pieces.iter().for_each(|piece| fingerprint.add(piece));
            fingerprint.0
        };
        assert_eq!(of(&[b"foobar"]), 0x8594_4171_f739_67e8);
        assert_eq!(of(&[b"foo", b"bar"]), of(&[b"foobar"]));
        assert_ne!(of(&[b"foobaz"]), of(&[b"foobar"]));
    }
}
