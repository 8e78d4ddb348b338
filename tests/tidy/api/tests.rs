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
    let earlier = parse("kontiki_storage::decode function\nkontiki_storage::SegmentId struct");
    check_compatible(&parse(&extend(&earlier, &listing("", ""))), &listing(from, to))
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

#[test]
fn an_addition_must_be_recorded() {
    let before = listing("", "");
    let after = listing("fn private(&self)", "pub fn report(&self)");
    let recorded = parse(&extend(&BTreeSet::new(), &before));
    assert_eq!(check_recorded(&recorded, &after), ["not recorded, run `make generate`: kontiki::Node::report fn(&self)"]);
    assert_eq!(check_recorded(&parse(&extend(&recorded, &after)), &after), [""; 0]);
}

#[test]
fn a_new_name_of_an_internal_crate_is_recorded_only_if_programs_can_reach_it() {
    let recorded = listing("", "").to_record;
    let internal = listing("pub struct Frame {", "pub mod codec { pub fn encode() {} } pub struct Frame { pub checksum: u32,");
    assert_eq!(check_recorded(&recorded, &internal), [""; 0]);

    let reachable = listing("pub fn tidy", "pub fn flush(&self) {} pub fn tidy");
    assert_eq!(
        check_recorded(&recorded, &reachable),
        ["not recorded, run `make generate`: kontiki_storage::Engine::flush fn(&self)"]
    );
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
