//! Checks the `grpcurl` examples against the API's definition, because `grpcurl` is not available
//! to the tests.

use prost_reflect::{DescriptorPool, DynamicMessage};
use serde_json::Value;

use super::document::read;

#[test]
fn the_requests_fit_their_methods() {
    let pool =
        DescriptorPool::decode(kontiki_proto::FILE_DESCRIPTOR_SET).expect("it was generated");
    let pages = [read("docs/develop/grpc.md"), read("docs/develop/watch.md")].concat();
    let commands: Vec<&str> = pages.lines().filter(|line| line.starts_with("grpcurl ")).collect();
    assert!(commands.len() >= 5, "only {} commands were found", commands.len());
    for command in commands {
        let (service, name) =
            command.rsplit(' ').next().and_then(|path| path.split_once('/')).expect(command);
        let service = pool.get_service_by_name(service).expect(command);
        let method = service.methods().find(|method| method.name() == name).expect(command);
        let request: Value =
            serde_json::from_str(command.split('\'').nth(1).expect(command)).expect(command);
        DynamicMessage::deserialize(method.input(), request).expect(command);
    }
}
