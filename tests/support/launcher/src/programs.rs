//! Finds the workspace's programs and examples. Cargo does not build those of other packages for a
//! test, so under plain `cargo test` they are built here. The test would otherwise find no program,
//! or one from before the last edit.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::{Mutex, PoisonError};

/// The variable in which cargo, and `scripts/run_tests.py` like it, lists the folder of the
/// programs, such as `target/debug`.
const LIBRARY_PATH: &str =
    if cfg!(target_os = "macos") { "DYLD_FALLBACK_LIBRARY_PATH" } else { "LD_LIBRARY_PATH" };

/// Returns the path of a program, such as `kontiki` or `examples/saga`.
///
/// # Panics
///
/// If the program is missing or does not compile.
pub fn built(name: &str) -> PathBuf {
    let own = std::env::current_exe().expect("invariant: a running program has a path");
    let beside = own.with_file_name(name);
    if beside.is_file() {
        return beside;
    }

    let folder = output_folder(name, &own);
    if !cfg!(optimised) {
        build_once(name, &folder);
    }
    let path = folder.join(name);
    assert!(path.is_file(), "there is no {}: run `make build` first", path.display());
    path
}

/// Returns the folder that has the program, or will have it. Where cargo keeps a test depends on
/// its version and settings, so the folders above the test serve only one that was started by hand.
fn output_folder(name: &str, own: &Path) -> PathBuf {
    let library_path = std::env::var_os(LIBRARY_PATH).unwrap_or_default();
    let mut candidates =
        std::env::split_paths(&library_path).chain(own.ancestors().map(PathBuf::from));
    let found = candidates
        .find(|folder| folder.join(name).is_file() || folder.join(".cargo-lock").exists());
    found.unwrap_or_else(|| {
        panic!("there is no {name} on {LIBRARY_PATH} or above {}: use cargo or make", own.display())
    })
}

fn build_once(name: &str, folder: &Path) {
    static BUILT: Mutex<BTreeSet<String>> = Mutex::new(BTreeSet::new());
    let mut built = BUILT.lock().unwrap_or_else(PoisonError::into_inner);
    let Some(cargo) = std::env::var_os("CARGO").filter(|_| !built.contains(name)) else { return };
    let mut command = Command::new(cargo);
    command.args(["build", "--quiet", "--workspace", "--target-dir"]).args(folder.parent());
    command.args(
        name.strip_prefix("examples/").map_or(["--bin", name], |example| ["--example", example]),
    );
    if !folder.ends_with("debug") {
        command.arg("--profile").args(folder.file_name());
    }
    // Build scripts would run again if they saw the variables that describe this test's package.
    for (variable, _) in std::env::vars_os() {
        if ["CARGO_PKG_", "CARGO_MANIFEST_", "OUT_DIR"]
            .iter()
            .any(|prefix| variable.to_string_lossy().starts_with(prefix))
        {
            command.env_remove(variable);
        }
    }
    assert!(
        command.status().is_ok_and(|status| status.success()),
        "{name} could not be built (the reason is above)"
    );
    built.insert(name.to_owned());
}
