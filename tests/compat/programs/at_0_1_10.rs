//! Code as it could be written for version 0.1.10. It uses what that version added, and only has to compile.

use kontiki_proto::v1::ScanRequest;

const _: fn() -> ScanRequest = || ScanRequest { limit: 5, not_resumable: true, ..Default::default() };
