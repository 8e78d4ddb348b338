//! Compiles the preload library (`preload/faults.c`), which simulates faults of a server's disk and
//! wall clock.
#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "a build script reads its environment and starts the C compiler"
)]

use std::error::Error;
use std::path::Path;

fn main() -> Result<(), Box<dyn Error>> {
    if std::env::var("CARGO_CFG_TARGET_OS")? != "linux" {
        return Ok(());
    }

    let source = "preload/faults.c";
    println!("cargo:rerun-if-changed={source}");
    let library = Path::new(&std::env::var("OUT_DIR")?).join("faults.so");
    let compiler = cc::Build::new().opt_level(2).cargo_metadata(false).try_get_compiler()?;
    let mut command = compiler.to_command();
    command
        .args(["-shared", "-fPIC", "-Wall", "-Wextra", "-Werror", source, "-ldl", "-o"])
        .arg(&library);
    let status = command.status()?;
    if status.success() {
        Ok(())
    } else {
        Err(format!("{source} does not compile ({status}): {command:?}").into())
    }
}
