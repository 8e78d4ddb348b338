//! Code as it could be written for version 0.1.8. It uses what that version added, and only has to compile.

use std::time::Duration;

use futures::future::BoxFuture;
use kontiki::{AdmissionOptions, Error, LogOptions, LogRetention, Node, NodeBuilder, ScanOptions, testing};

const _: fn(&Node) -> BoxFuture<'_, Result<(), Error>> = |node| Box::pin(node.leave(Duration::from_secs(300)));
const _: fn(NodeBuilder, u64) -> NodeBuilder = NodeBuilder::snapshot_rate;
const _: fn(NodeBuilder, u64) -> NodeBuilder = NodeBuilder::disk_reserve;
const _: fn(NodeBuilder, AdmissionOptions) -> NodeBuilder = NodeBuilder::admission;
const _: fn(NodeBuilder, LogOptions) -> NodeBuilder = NodeBuilder::log;
const _: fn(NodeBuilder, LogRetention) -> NodeBuilder = NodeBuilder::log_retention;
const _: fn(NodeBuilder, bool) -> NodeBuilder = NodeBuilder::spread_leaders;
const _: fn(NodeBuilder, &str) -> NodeBuilder = |builder, zone| builder.leader_zone(zone);
const _: fn(ScanOptions) -> ScanOptions = ScanOptions::not_resumable;
const _: fn(testing::Builder, bool) -> testing::Builder = testing::Builder::spread_leaders;
