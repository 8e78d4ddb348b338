//! Code as it could be written for version 0.1.3. It uses what that version added, and only has to compile.

use kontiki::{Certificates, Dial, EtcdOptions, NodeInfo};

implements!(Eq: Certificates);

const _: fn(EtcdOptions, Certificates) -> EtcdOptions = |options, own| options.certificates(own).client_cert_auth();
const _: fn(EtcdOptions) -> EtcdOptions = |options| options.open().listen_metrics("127.0.0.1:2381");
const _: fn(&NodeInfo) -> Vec<&str> = |node| node.failure_domains().collect();
const _: fn(&dyn Dial, String) = |dial, addr| {
    tokio::spawn(dial.dial_from(addr, 1));
};
