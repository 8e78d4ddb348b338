//! Code as it could be written for version 0.1.6. It uses what that version added, and only has to compile.

use kontiki_client::health::ReplicaState;
use kontiki_types::problem::{NodeProblems, PeerLink, code};

const _: [&str; 3] = [code::ELECTIONS_REPEATED, code::LINK_BROKEN, code::LINK_SLOW];
const _: [&str; 3] = [code::PORT_UNAVAILABLE, code::QUOTA_REACHED, code::WRITES_STALLED];
const _: ReplicaState = ReplicaState::CutOff;
const _: fn(&PeerLink) -> [Option<u64>; 2] = |link| [link.answered_ago_ms, link.slower_than_ms];
const _: fn(&NodeProblems) -> bool = |node| node.links.values().any(|link| link.is_broken);
const _: fn(&NodeProblems) -> bool = |node| node.elections.is_empty() && node.certificate_due_ms.is_none();
