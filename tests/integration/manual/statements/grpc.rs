//! docs/develop/grpc.md names every service and call of the proto files.

use prost::Message as _;
use prost_types::FileDescriptorSet;

use super::read;

#[test]
fn the_table_of_services_is_complete() {
    let page = read("docs/develop/grpc.md");
    let files = FileDescriptorSet::decode(kontiki_proto::FILE_DESCRIPTOR_SET)
        .expect("it was generated")
        .file;
    let services: Vec<_> = files
        .iter()
        .flat_map(|file| &file.service)
        .filter(|service| service.name() != "Peer")
        .collect();
    assert!(services.len() >= 8, "only {} services were found", services.len());
    for service in services {
        let start = format!("| `kontiki.v1.{}` |", service.name());
        let row = page.lines().find(|line| line.starts_with(&start)).unwrap_or_default();
        for method in &service.method {
            let is_for_nodes = page.contains(&format!("`{}.{}`", service.name(), method.name()));
            assert!(
                row.contains(&format!("`{}`", method.name())) || is_for_nodes,
                "{start} lacks {}",
                method.name()
            );
        }
    }
}
