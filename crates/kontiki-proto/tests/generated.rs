//! Checks that the generated code matches `proto/`. `make generate` regenerates it by running this
//! test with `KONTIKI_WRITE=1`.
//!
//! The generated code is checked in, so that a build needs no protobuf compiler and a packaged
//! crate needs no folder outside itself.

#![allow(
    clippy::disallowed_methods,
    reason = "a test that reads and writes the files of the checkout"
)]

use std::path::{Path, PathBuf};

use prost::Message;

const FILES: [&str; 11] = [
    "kontiki/v1/kv.proto",
    "kontiki/v1/cluster.proto",
    "kontiki/v1/peer.proto",
    "kontiki/v1/error.proto",
    "kontiki/v1/access.proto",
    "kontiki/v1/partitioning.proto",
    "kontiki/v1/watch.proto",
    "kontiki/v1/lease.proto",
    "kontiki/v1/namespace.proto",
    "kontiki/v1/pinned.proto",
    "kontiki/v1/diagnostics.proto",
];

/// Compiles the proto files into a folder with protox, a protobuf compiler in Rust.
fn generate(proto: &Path, out: &Path) {
    let mut compiler = protox::Compiler::new([proto]).expect("the folder is there");
    let compiler = compiler.include_source_info(true).include_imports(true);
    let descriptors =
        compiler.open_files(FILES).expect("the proto files are valid").file_descriptor_set();
    std::fs::write(out.join("kontiki.bin"), descriptors.encode_to_vec())
        .expect("a new folder takes a file");
    // Bytes fields share the message's buffer, so incoming values are not copied. Maps are ordered,
    // so the same message always encodes to the same bytes.
    let config = tonic_prost_build::configure()
        .bytes(".")
        .btree_map(".")
        .codec_path("crate::codec::Codec")
        .out_dir(out);
    // Every call on a stream is as large as the largest kind, and its futures hold many copies.
    let config = config
        .boxed(".kontiki.v1.StreamCall.request.scan")
        .boxed(".kontiki.v1.StreamAnswer.response.scan");
    // An empty call takes two bytes on the wire. Boxing stops a message with millions of them from
    // using hundreds of bytes of memory for each.
    config
        .boxed(".kontiki.v1.PeerCall.message")
        .compile_fds(descriptors)
        .expect("tonic takes what protox made");
}

#[test]
fn the_generated_code_is_that_of_the_proto_files() {
    let here = PathBuf::from(env!("CARGO_MANIFEST_DIR"));
    let made = tempfile::tempdir().expect("a folder");
    generate(&here.join("../../proto"), made.path());
    for name in ["kontiki.v1.rs", "kontiki.bin"] {
        let committed = here.join("src/generated").join(name);
        let new = made.path().join(name);
        let new = std::fs::read(new).expect("it was made");

        // Rewriting an unchanged file would make cargo rebuild most of the workspace.
        if std::fs::read(&committed).ok().as_ref() != Some(&new) {
            assert!(
                std::env::var_os("KONTIKI_WRITE").is_some(),
                "{name} is older than proto/: run `make generate`"
            );
            std::fs::write(committed, new).expect("the checkout can be written");
        }
    }
}
