//! `tests/sim/planted` holds patches that introduce bugs on purpose, to test the tests. They go
//! stale when the code that they patch changes, and are rarely run because that is slow. These
//! checks ensure that each patch still applies, and says what finds it.

use std::io::Write as _;
use std::path::Path;
use std::process::{Command, Stdio};

/// A deliberately introduced (planted) bug: its name and its patch.
pub struct Planted {
    pub name: String,
    pub patch: String,
}

/// Returns the patches that no longer apply.
pub fn check_patches(root: &Path, all: &[Planted]) -> Vec<String> {
    let stale = |planted: &Planted| {
        // Like tests/sim/planted/run, run outside any repository. Otherwise git silently skips
        // files whose paths it resolves against a different root.
        let mut git = Command::new("git")
            .args(["apply", "--check", "-"])
            .current_dir(root)
            .env_remove("GIT_DIR")
            .env_remove("GIT_WORK_TREE")
            .env("GIT_CEILING_DIRECTORIES", root.parent().unwrap_or(root))
            .stdin(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .expect("git starts");
        // git may exit before it has read all input.
        let _ = git.stdin.take().expect("invariant: asked for").write_all(planted.patch.as_bytes());
        let output = git.wait_with_output().expect("git ends");
        let said = String::from_utf8_lossy(&output.stderr);
        (!output.status.success()).then(|| {
            format!("tests/sim/planted/{}.patch does not apply: {}", planted.name, said.trim())
        })
    };
    all.iter().filter_map(stale).collect()
}

/// Returns the planted bugs that do not say what finds them.
pub fn check_finders(all: &[Planted]) -> Vec<String> {
    let silent = all.iter().filter(|planted| !planted.patch.contains("\nFound by: "));
    silent
        .map(|planted| {
            format!("tests/sim/planted/{}.patch lacks the line `Found by:`", planted.name)
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn planted(patch: &str) -> [Planted; 1] {
        [Planted { name: "99-example".to_owned(), patch: patch.to_owned() }]
    }

    #[test]
    fn a_stale_patch_is_found() {
        let folder = tempfile::tempdir().expect("a folder");
        std::fs::write(folder.path().join("file"), "one\ntwo\nthree\n").expect("writable");
        let patch = |was: &str| {
            format!(
                "Why.\n\n--- a/file\n\
                 +++ b/file\n@@ -1,3 +1,3 @@\n one\n\
                 -{was}\n\
                 +other\n three\n"
            )
        };
        assert_eq!(check_patches(folder.path(), &planted(&patch("two"))), Vec::<String>::new());
        let stale = check_patches(folder.path(), &planted(&patch("too")));
        assert!(
            matches!(&stale[..], [why] if why.contains("99-example") && why.contains("file")),
            "{stale:?}"
        );
        let none = check_patches(folder.path(), &planted("Only words.\n"));
        assert_eq!(none.len(), 1, "a patch that changes nothing plants nothing");
    }

    #[test]
    fn a_bug_without_its_finder_is_found() {
        assert_eq!(check_finders(&planted("Why.\n")).len(), 1);
        assert_eq!(
            check_finders(&planted("Why.\nFound by: cargo test example\n")),
            Vec::<String>::new()
        );
    }
}
