//! Finds the commit that the program is built from. Only this crate knows it, so a new commit
//! rebuilds no library.
#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "a build script reads its environment and runs git"
)]

use std::path::Path;
use std::process::Command;

fn git(args: &[&str]) -> Option<String> {
    let output =
        Command::new("git").args(args).output().ok().filter(|output| output.status.success())?;
    Some(String::from_utf8(output.stdout).ok()?.trim().to_owned())
}

fn checked_out() -> Option<String> {
    // A copy of the sources may lie inside another project's repository.
    git(&["rev-parse", "--show-prefix"]).filter(|folder| folder == "crates/kontiki-cli/")?;
    let branch = git(&["symbolic-ref", "HEAD"]);
    // The reflog covers a branch whose reference is packed. Cargo would treat a missing file as
    // changed in every build.
    for name in ["HEAD", "logs/HEAD", "reftable"].into_iter().chain(branch.as_deref()) {
        if let Some(path) =
            git(&["rev-parse", "--git-path", name]).filter(|path| Path::new(path).exists())
        {
            println!("cargo::rerun-if-changed={path}");
        }
    }
    git(&["rev-parse", "--short=7", "HEAD"])
}

fn main() {
    // The variable serves builds without a repository, such as that of the container image.
    println!("cargo::rerun-if-env-changed=BUILD_COMMIT");
    let commit =
        std::env::var("BUILD_COMMIT").ok().filter(|commit| !commit.is_empty()).or_else(checked_out);
    let version = env!("CARGO_PKG_VERSION").to_owned()
        + &commit.map(|commit| format!("+{commit}")).unwrap_or_default();
    let note = if std::env::var("OPT_LEVEL").is_ok_and(|level| level == "0") {
        " (unoptimised)"
    } else {
        ""
    };
    println!("cargo::rustc-env=PROGRAM_VERSION={version}");
    println!("cargo::rustc-env=PROGRAM_VERSION_LINE={version}{note}");
}
