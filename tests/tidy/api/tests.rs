//! Tests the API check on a small workspace, with each kind of breaking change and some compatible ones.

use super::*;
use crate::sources::Source;

const FACADE: &str = "pub use kontiki_server::{Node, Options, Refusal, env};";
const SERVER: &str = "
    mod base { pub mod env { pub trait Listener: Send { fn accept(&self) -> u32; } } }
    pub use base::env;
    #[derive(Clone, Debug)] pub struct Options { pub port: u16 }
    pub enum Refusal { Busy { after_ms: u64 }, Closed }
    pub struct Node { secret: u8 }
    impl Node { pub fn engine(&self, wait: bool) -> kontiki_storage::Engine {} fn private(&self) {} }
    impl std::fmt::Display for Node {}";
const STORAGE: &str = "
    pub struct Engine(u8); impl Engine { pub fn tidy(&self) -> bool {} }
    pub struct Frame { pub length: u32 } pub fn decode(bytes: &[u8]) -> Frame {}
    macro_rules! id { ($(#[$doc:meta])* $name:ident, $inner:ty) => { $(#[$doc])* pub struct $name(pub $inner); }; }
    id!(/** A segment. */ SegmentId, u64);";

fn listing(from: &str, to: &str) -> Listing {
    let crates = [("kontiki", FACADE), ("kontiki-server", SERVER), ("kontiki-storage", STORAGE)];
    assert!(crates.iter().any(|(_, text)| text.contains(from)), "`{from}` is not in the example");
    let source =
        |(name, text): (&str, &str)| Source { path: format!("crates/{name}/src/lib.rs"), text: text.replacen(from, to, 1) };
    Listing::of(&Tree::read(&crates.map(source)))
}

fn violations(from: &str, to: &str) -> Vec<String> {
    // Earlier releases also recorded the names of internal crates.
    let earlier = "kontiki_storage::decode function\nkontiki_storage::SegmentId struct";
    let recorded = freeze(earlier, &listing("", ""), "0.1.1").expect("a new version");
    check_compatible(&parse(&recorded), &listing(from, to))
}

#[test]
fn each_kind_of_break_is_found() {
    for (from, to, expected) in [
        ("pub port: u16", "pub port: u16, pub zone: u8", "changed: kontiki::Options fields {port}"),
        ("pub port: u16", "pub port: u16, zone: u8", "removed: kontiki::Options fields {port}"),
        ("pub port: u16", "pub port: u32", "changed: kontiki::Options.port is u16"),
        ("Clone, Debug", "Debug", "kontiki::Options impl Clone"),
        ("Closed", "Closed, Denied", "changed: kontiki::Refusal variants {Busy, Closed}"),
        ("after_ms: u64", "after_ms: u64, why: u8", "changed: kontiki::Refusal::Busy fields {after_ms}"),
        ("pub enum", "#[non_exhaustive] pub enum", "removed: kontiki::Refusal variants"),
        ("-> u32;", "-> u64;", "changed: kontiki::env::Listener::accept fn(&self) -> u32"),
        ("-> u32;", "-> u32; fn close(&self);", "changed: kontiki::env::Listener requires {accept}"),
        ("Listener: Send", "Listener: Send + Sync", "changed: kontiki::env::Listener extends Send"),
        ("pub fn engine", "pub async fn engine", "kontiki::Node::engine fn(&self, bool) -> Engine"),
        ("impl std::fmt::Display for Node {}", "", "removed: kontiki::Node impl Display"),
        ("Node, Options", "Options", "removed: kontiki::Node struct"),
        ("tidy(&self) -> bool", "tidy(&self)", "changed: kontiki_storage::Engine::tidy fn(&self) -> bool"),
        ("pub fn decode", "pub fn parse", "removed: kontiki_storage::decode function"),
        ("SegmentId, u64", "FileId, u64", "removed: kontiki_storage::SegmentId struct"),
        ("pub use kontiki_server", "pub struct Report { pub ready: bool } pub use kontiki_server", "exhaustive: kontiki::Report"),
    ] {
        let found = violations(from, to);
        assert!(found.iter().any(|violation| violation.contains(expected)), "`{from}` to `{to}`: {found:#?}");
    }
}

#[test]
fn additions_and_private_changes_break_nothing() {
    for (from, to) in [
        ("secret: u8", "secret: u16, other: u8"),
        ("fn private(&self)", "pub fn report(&self)"),
        ("wait: bool", "mut block: bool,"),
        ("-> kontiki_storage::Engine", "-> ::kontiki_storage::Engine"),
        ("-> u32;", "-> u32; fn close(&self) {}"),
        ("pub fn tidy", "pub const fn tidy"),
        ("pub fn decode(bytes: &[u8])", "pub use parse as decode; pub fn parse(bytes: &[u8])"),
        ("pub length: u32", "pub length: u32, pub checksum: u32"),
        ("pub use kontiki_server", "#[non_exhaustive] pub struct Report { pub ready: bool } pub use kontiki_server"),
    ] {
        assert_eq!(violations(from, to), [""; 0], "`{from}` to `{to}`");
    }
}

/// The facts that the next version records after a change.
fn recorded_after(from: &str, to: &str) -> Vec<String> {
    listing(from, to).to_record.difference(&listing("", "").to_record).cloned().collect()
}

#[test]
fn a_new_name_can_change_until_a_version_is_numbered() {
    let added = listing("fn private(&self)", "pub fn report(&self)");
    let renamed = listing("fn private(&self)", "pub fn status(&self)");

    let first = freeze("", &listing("", ""), "0.1.1").expect("a new version");
    assert_eq!(freeze(&first, &added, "0.1.1"), None);
    assert_eq!(check_compatible(&parse(&first), &renamed), [""; 0]);

    let second = freeze(&first, &added, "0.1.2").expect("a new version");
    assert_eq!(check_compatible(&parse(&second), &renamed), ["removed: kontiki::Node::report fn(&self)"]);
}

#[test]
fn a_new_name_of_an_internal_crate_is_recorded_only_if_programs_can_reach_it() {
    let internal = "pub mod codec { pub fn encode() {} } pub struct Frame { pub checksum: u32,";
    assert_eq!(recorded_after("pub struct Frame {", internal), [""; 0]);
    assert_eq!(recorded_after("pub fn tidy", "pub fn flush(&self) {} pub fn tidy"), ["kontiki_storage::Engine::flush fn(&self)"]);
}

#[test]
fn hidden_items_are_not_recorded() {
    for (from, to) in [
        ("fn private(&self)", "HIDDEN pub fn frame(&self) -> kontiki_storage::Frame"),
        ("impl Node {", "HIDDEN impl Node { pub fn report(&self) {} } impl Node {"),
        ("secret: u8", "secret: u8, HIDDEN pub open: u8"),
        ("-> u32;", "-> u32; HIDDEN fn close(&self) {}"),
        ("pub use kontiki_server", "HIDDEN pub struct Report { pub ready: bool } pub use kontiki_server"),
        ("pub use kontiki_server", "HIDDEN pub use kontiki_storage::Frame; pub use kontiki_server"),
        ("pub use kontiki_server", "HIDDEN pub mod shared { pub fn encode() {} } pub use kontiki_server"),
    ] {
        assert!(!recorded_after(from, &to.replace("HIDDEN", "")).is_empty(), "`{to}` adds nothing");

        let hidden = to.replace("HIDDEN", "#[doc(hidden)]");
        assert_eq!(recorded_after(from, &hidden), [""; 0], "`{to}`");
        assert_eq!(violations(from, &hidden), [""; 0], "`{to}`");
    }
}

#[test]
fn a_recorded_item_must_stay_even_if_it_is_hidden() {
    assert_eq!(violations("pub fn engine", "#[doc(hidden)] pub fn engine"), [""; 0]);
    assert_eq!(violations("pub fn engine", "#[doc(hidden)] pub async fn engine").len(), 1);
}

#[test]
fn a_new_method_of_endpoint_is_refused_with_advice() {
    let check = |methods: usize| {
        let facts = |n| ["exists", "fn(&self)"].map(|fact| format!("kontiki::Endpoint::m{n} {fact}"));
        check_endpoint(&Listing { all: (0..methods).flat_map(facts).collect(), ..Listing::default() })
    };
    assert!(check(ENDPOINT_METHODS).is_empty());
    assert!(check(ENDPOINT_METHODS + 1)[0].contains("add a variant to `NodeRequest`"));
}
