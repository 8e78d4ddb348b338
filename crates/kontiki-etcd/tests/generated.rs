//! Checks that the generated code matches `proto/etcd`. `make generate` runs this test with
//! `KONTIKI_WRITE=1` to regenerate the code.

#![allow(
    clippy::disallowed_methods,
    reason = "a test that reads and writes the files of the checkout"
)]

use std::path::PathBuf;

use prost::Message;

#[test]
fn the_generated_code_is_that_of_the_proto_files() {
    let here = PathBuf::from(env!("CARGO_MANIFEST_DIR"));
    let made = tempfile::tempdir().expect("a folder");
    let mut compiler =
        protox::Compiler::new([here.join("../../proto")]).expect("the folder is there");
    let files = compiler.include_imports(true).open_files([
        "etcd/rpc.proto",
        "etcd/lock.proto",
        "etcd/election.proto",
    ]);
    let descriptors = files.expect("the proto files are valid").file_descriptor_set();
    std::fs::write(made.path().join("etcd.bin"), descriptors.encode_to_vec())
        .expect("a new folder takes a file");
    let config = tonic_prost_build::configure()
        .bytes(".")
        .build_client(false)
        .build_server(false)
        .out_dir(made.path());
    config.compile_fds(descriptors).expect("prost takes what protox made");
    for name in ["etcd.bin", "etcdserverpb.rs", "mvccpb.rs", "v3electionpb.rs", "v3lockpb.rs"] {
        let committed = here.join("src/generated").join(name);
        let new = std::fs::read(made.path().join(name)).expect("it was made");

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
