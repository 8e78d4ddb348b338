//! Compiles Kontiki's public protocol, as a user of plain gRPC would, and etcd's protocol.
//! It uses protox, so `protoc` need not be installed.

#![allow(
    clippy::disallowed_methods,
    reason = "a build script runs on the developer's machine, not in a node: it reads Cargo's \
              variables"
)]

use std::error::Error;
use std::path::PathBuf;

/// The proto files to compile, and whether to generate server code too. The baseline in `floor.rs`
/// serves etcd's protocol.
const FILES: [(&str, bool); 2] = [("kontiki/v1/kv.proto", false), ("etcd/lock.proto", true)];

fn main() -> Result<(), Box<dyn Error>> {
    // Read the variable at run time, because checkouts that share a build cache may also share this
    // compiled build script.
    let folder = PathBuf::from(std::env::var("CARGO_MANIFEST_DIR")?).join("../proto");
    println!("cargo::rerun-if-changed={}", folder.display());
    for (file, has_server) in FILES {
        let mut compiler = protox::Compiler::new([&folder])?;
        compiler.include_source_info(true).include_imports(true).open_file(file)?;
        let builder =
            tonic_prost_build::configure().build_server(has_server).generate_default_stubs(true);
        builder.bytes(".").compile_fds(compiler.file_descriptor_set())?;
    }
    Ok(())
}
