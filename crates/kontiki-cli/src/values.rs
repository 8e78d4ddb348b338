//! Parses small values such as ids, read levels and read tokens. The submodules parse amounts and
//! addresses.

pub mod addresses;
pub mod amounts;
pub mod times;

pub use kontiki_backup::shared::{
    millis, show_bytes, show_duration, show_time, time_of, timestamp, wall_ms,
};

use std::ffi::OsStr;

use clap::ValueEnum;
use clap::builder::{EnumValueParser, PossibleValue, TypedValueParser};
use kontiki::admin::{ClusterId, PartitionId};
use kontiki::{NodeId, ReadLevel, Token, Version};

use crate::text::bare;

/// A clap parser for one of a fixed set of words. It ignores case, and surrounding whitespace and
/// quotes.
#[derive(Clone)]
pub struct OneOf<E: ValueEnum + Clone + Send + Sync + 'static>(EnumValueParser<E>);

impl<E: ValueEnum + Clone + Send + Sync + 'static> OneOf<E> {
    /// Creates a parser for the variants of `E`.
    pub fn words() -> Self {
        Self(EnumValueParser::new())
    }
}

impl<E: ValueEnum + Clone + Send + Sync + 'static> TypedValueParser for OneOf<E> {
    type Value = E;

    fn parse_ref(
        &self,
        command: &clap::Command,
        arg: Option<&clap::Arg>,
        value: &OsStr,
    ) -> Result<Self::Value, clap::Error> {
        let word = value.to_str().map(|value| bare(value).to_lowercase());
        self.0.parse_ref(command, arg, word.as_ref().map_or(value, OsStr::new))
    }

    fn possible_values(&self) -> Option<Box<dyn Iterator<Item = PossibleValue> + '_>> {
        self.0.possible_values()
    }
}

/// A partition: `p3` or `3`.
pub fn partition(typed: &str) -> Result<PartitionId, String> {
    id(typed, "p").map(PartitionId).ok_or_else(|| {
        "a partition is a number from 1, such as 3 or p3; `kontiki partitions` lists them"
            .to_owned()
    })
}

/// A node: `n2` or `2`.
pub fn node(typed: &str) -> Result<NodeId, String> {
    id(typed, "n").map(NodeId).ok_or_else(|| {
        "a node is a number from 1, such as 2 or n2; `kontiki nodes` lists them".to_owned()
    })
}

/// How the user has named a node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum NodeName {
    Id(NodeId),
    /// By its address, `HOST:PORT`.
    Address(String),
}

/// Parses a node's name: `n2`, `2`, or an address. A host without a dot needs a port, because it
/// could be a mistyped id.
pub fn node_name(typed: &str) -> Result<NodeName, String> {
    if typed.contains([':', '.']) {
        return addresses::called(typed, Some(addresses::PORT)).map(NodeName::Address);
    }
    let advice = "a node is a number from 1, such as 2 or n2, or an address, such as db2:7601; \
                  `kontiki nodes` lists them";
    id(typed, "n").map(|id| NodeName::Id(NodeId(id))).ok_or_else(|| advice.to_owned())
}

fn id(typed: &str, prefix: &str) -> Option<u64> {
    let typed = bare(typed).to_lowercase();
    typed.strip_prefix(prefix).unwrap_or(&typed).parse().ok().filter(|id| *id > 0)
}

/// A read level: `linearizable`, `stale:MS` (or `stale:2s`), `at-least:TOKEN`, `snapshot:VERSION`.
pub fn level(typed: &str) -> Result<ReadLevel, String> {
    let typed = bare(typed);
    let (name, argument) = typed
        .split_once(':')
        .map_or((typed, ""), |(name, argument)| (name.trim_end(), argument.trim_start()));
    match name.to_lowercase().as_str() {
        "linearizable" if argument.is_empty() => Ok(ReadLevel::Linearizable),
        "stale" | "bounded-stale" => {
            let ms = argument
                .parse()
                .ok()
                .or_else(|| amounts::duration(argument).ok()?.as_millis().try_into().ok());
            let age_ms_max = ms.ok_or(
                "give the maximum staleness, such as stale:500 (milliseconds) or stale:2s",
            )?;
            Ok(ReadLevel::BoundedStale { age_ms_max })
        }
        "at-least" => token(argument).map(ReadLevel::AtLeast),
        "snapshot" => match argument.parse() {
            Ok(version) => Ok(ReadLevel::Snapshot(Version(version))),
            Err(_) => Err("give a version from an earlier reply, such as \
                           snapshot:115000000000000000"
                .to_owned()),
        },
        _ => Err("give linearizable, stale:MS, at-least:TOKEN or snapshot:VERSION".to_owned()),
    }
}

/// Parses a read token: a comma-separated list of `PARTITION@VERSION`, optionally preceded by
/// `CLUSTER/`.
pub fn token(typed: &str) -> Result<Token, String> {
    let mut token = Token::default();
    let seen = match typed.split_once('/') {
        None => typed,
        Some((cluster, seen)) => {
            let id = ClusterId::parse(cluster);
            token.cluster = Some(id.ok_or_else(|| {
                format!(
                    "`{cluster}` before the / is not a cluster id (a UUID); `status --output json` \
                     shows it"
                )
            })?);
            seen
        }
    };
    for part in seen.trim_end_matches(',').split(',').map(str::trim) {
        let parsed = part
            .split_once('@')
            .and_then(|(at, version)| Some((partition(at).ok()?, version.parse().ok()?)));
        let Some((partition, version)) = parsed else {
            return Err(format!(
                "`{part}` is not of the form PARTITION@VERSION, such as 3@115000000000000000; \
                 `put --output json` prints the token of its write"
            ));
        };
        token.observe(partition, Version(version));
    }
    Ok(token)
}

/// Formats a read token in the syntax that `token` parses.
pub fn show_token(token: &Token) -> String {
    let parts: Vec<_> = token
        .seen
        .iter()
        .map(|(partition, version)| format!("{}@{version}", partition.0))
        .collect();
    let cluster = token.cluster.map_or_default(|cluster| format!("{cluster}/"));
    cluster + &parts.join(",")
}

/// Marks an estimated size that has yet to be verified: `~1.5 GiB`.
pub fn mark_unverified(size: String, is_unverified: bool) -> String {
    if is_unverified { format!("~{size}") } else { size }
}

/// A count for people: `1 key`, `7 keys`.
pub fn counted(number: u64, noun: &str) -> String {
    format!("{number} {noun}{}", if number == 1 { "" } else { "s" })
}

pub fn show_rows(rows: u64) -> String {
    counted(rows, "row")
}

/// A span of time for people: `45 s`, `12 m 5 s`, `3 h 20 m`, `2 d 4 h`.
pub fn show_ms(ms: u64) -> String {
    let s = ms / 1000;
    match s {
        0..60 => format!("{s} s"),
        60..3600 => format!("{} m {} s", s / 60, s % 60),
        3600..86_400 => format!("{} h {} m", s / 3600, s % 3600 / 60),
        _ => format!("{} d {} h", s / 86_400, s % 86_400 / 3600),
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::*;

    #[test]
    fn a_node_is_named_by_its_id_or_its_address() {
        assert_eq!(node_name("n2"), Ok(NodeName::Id(NodeId(2))));
        for (typed, address) in
            [("n2:7601", "n2:7601"), ("10.0.0.2", "10.0.0.2:7601"), ("http://[::1]:2/", "[::1]:2")]
        {
            assert_eq!(node_name(typed), Ok(NodeName::Address(address.to_owned())));
        }
        for bad in ["", "0", "n0", "db2", ":7601", "a:0"] {
            assert!(node_name(bad).is_err(), "{bad}");
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig {
            rng_seed: RngSeed::Fixed(44),
            failure_persistence: None,
            ..ProptestConfig::default()
        })]

        #[test]
        fn no_id_is_taken_for_an_address_nor_an_address_for_an_id(
            typed in "[nN]?[0-9]{0,3}[.:]?[0-9]{0,5}|\\PC{0,12}"
        ) {
            let as_id = node_name(&typed).ok().filter(|name| matches!(name, NodeName::Id(_)));
            prop_assert_eq!(as_id, node(&typed).ok().map(NodeName::Id));
        }
    }

    #[test]
    fn ids_with_and_without_their_letter() {
        assert_eq!(partition("p3"), Ok(PartitionId(3)));
        assert_eq!(
            (node("2"), node(" N2 "), node("\"2\"")),
            (Ok(NodeId(2)), Ok(NodeId(2)), Ok(NodeId(2)))
        );
        for bad in ["", "p", "0", "p0", "n3", "3p", "-1"] {
            assert!(partition(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn levels_and_tokens_read_back() {
        assert_eq!(level("linearizable"), Ok(ReadLevel::Linearizable));

        for typed in ["stale:250", "stale:250ms", "stale:0.25s", "Stale: 250", "bounded-stale:250"]
        {
            assert_eq!(level(typed), Ok(ReadLevel::BoundedStale { age_ms_max: 250 }), "{typed}");
        }
        assert_eq!(level("stale:0"), Ok(ReadLevel::BoundedStale { age_ms_max: 0 }));
        assert_eq!(level("snapshot:7"), Ok(ReadLevel::Snapshot(Version(7))));

        let mut expected = Token::default();
        expected.observe(PartitionId(2), Version(9));
        expected.observe(PartitionId(10), Version(11));
        assert_eq!(level("at-least:2@9,p10@11"), Ok(ReadLevel::AtLeast(expected.clone())));
        assert_eq!(token(&show_token(&expected)), Ok(expected.clone()));

        expected.cluster = Some(ClusterId([7; 16]));
        assert_eq!(show_token(&expected), "07070707-0707-0707-0707-070707070707/2@9,10@11");
        assert_eq!(token(&show_token(&expected)), Ok(expected));

        for bad in [
            "",
            "stale",
            "stale:",
            "stale:-1",
            "at-least:",
            "at-least:2",
            "at-least:2@",
            "at-least:x@1",
            "at-least:x/2@9",
            "snapshot:",
            "eventual",
            "linearizable:1",
        ] {
            assert!(level(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn sizes_and_spans_for_people() {
        assert_eq!(show_bytes(512), "512 B");
        assert_eq!(show_bytes(1536), "1.5 KiB");
        assert_eq!(show_bytes(64 << 20), "64.0 MiB");
        assert_eq!((show_rows(0), show_rows(1)), ("0 rows".to_owned(), "1 row".to_owned()));
        assert_eq!(show_ms(45_999), "45 s");
        assert_eq!(show_ms(725_000), "12 m 5 s");
        assert_eq!(show_ms(12_000_000), "3 h 20 m");
        assert_eq!(show_ms(187_200_000), "2 d 4 h");
    }
}
