//! Parses addresses and address lists in the forms that users expect: with `http://`, with spaces,
//! or without a port. A plain `HOST:PORT` is kept exactly as typed, because nodes compare addresses
//! as strings.

use std::net::Ipv6Addr;

use kontiki::NodeId;

use super::node;
use crate::text::bare;
use crate::text::secrets::is_confidential;

/// The default port of a node.
pub const PORT: u16 = 7601;

/// Addresses of nodes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Addresses(pub Vec<String>);

/// Parses an address to connect to, which needs a host and a nonzero port.
pub fn called(typed: &str, port: Option<u16>) -> Result<String, String> {
    let address = plain(typed, port)?;
    if address.starts_with(':') {
        return Err(format!("`{typed}` has no host; for this machine, give 127.0.0.1{address}"));
    }
    if port_of(&address) == Some(0) {
        return Err(format!(
            "`{typed}` has the port 0, at which nothing can be reached; give HOST:PORT, such as \
             127.0.0.1:{PORT}"
        ));
    }
    Ok(address)
}

/// Parses an address to listen on. A missing host means all interfaces.
pub fn listened(typed: &str, port: Option<u16>) -> Result<String, String> {
    let address = plain(typed, port)?;
    Ok(if address.starts_with(':') { format!("0.0.0.0{address}") } else { address })
}

/// If a listen address stands for all interfaces, returns the address of the same port on loopback.
pub fn on_loopback(listen: &str) -> Option<String> {
    match listen.rsplit_once(':')? {
        ("0.0.0.0", port) => Some(format!("127.0.0.1:{port}")),
        ("[::]", port) => Some(format!("[::1]:{port}")),
        _ => None,
    }
}

pub fn port_of(address: &str) -> Option<u16> {
    address.rsplit_once(':')?.1.parse().ok()
}

/// Normalizes an address to `HOST:PORT` or `:PORT`.
fn plain(typed: &str, port: Option<u16>) -> Result<String, String> {
    // A secret would pass for a host name, and be sent to the name servers.
    if is_confidential(typed) {
        return Err("a secret is not an address".to_owned());
    }
    let text = without_scheme(bare(typed))?;
    let port = port.map(|port| port.to_string());
    if text.is_empty() {
        return Err(format!("an address is missing; give HOST:PORT, such as 127.0.0.1:{PORT}"));
    }

    let allowed = |c: char| c.is_alphanumeric() || ".-_:[]%".contains(c);
    if let Some(wrong) = text.chars().find(|c| !allowed(*c)) {
        let also = if matches!(wrong, ';' | '|') { "; separate addresses by commas" } else { "" };
        return Err(format!("`{text}` is not an address: `{wrong}` cannot be in HOST:PORT{also}"));
    }

    let end_of_host = match text.find(']') {
        Some(end) if text.starts_with('[') && is_ipv6(&text[1..end]) => end + 1,
        None if !text.contains('[') && text.matches(':').count() < 2 => {
            text.find(':').unwrap_or(text.len())
        }
        _ => return Err(in_brackets(text)),
    };
    let (host, given) = text.split_at(end_of_host);
    match (given.strip_prefix(':'), port) {
        (Some(digits), _) if digits.parse::<u16>().is_ok() => Ok(text.to_owned()),
        (Some(digits), _) => {
            Err(format!("`{text}` has the port `{digits}`; a port is a number up to 65535"))
        }
        (None, _) if host.parse::<u32>().is_ok() => {
            Err(format!("`{text}` is a port without a host; give 127.0.0.1:{text}"))
        }
        (None, Some(port)) if given.is_empty() => Ok(format!("{host}:{port}")),
        (None, _) => Err(format!("`{text}` has no port; give HOST:PORT")),
    }
}

/// Strips the scheme, because users of etcd and other systems are used to giving URLs.
fn without_scheme(text: &str) -> Result<&str, String> {
    let Some((scheme, address)) = text.split_once("://") else {
        return Ok(text.trim_end_matches('/'));
    };
    let address = address.trim_end_matches('/');
    match scheme.to_lowercase().as_str() {
        "http" | "tcp" | "grpc" | "https" | "grpcs" => Ok(address),
        _ => Err(format!("`{text}`: `{scheme}` is not a supported scheme; give {address}")),
    }
}

/// Returns whether any address in a list has a scheme that implies TLS.
pub fn asks_for_tls(typed: &str) -> bool {
    ["https://", "grpcs://"].iter().any(|scheme| typed.to_lowercase().contains(scheme))
}

/// Returns whether `host` is an IPv6 address, with an optional zone as in `fe80::1%eth0`.
fn is_ipv6(host: &str) -> bool {
    host.split('%').next().is_some_and(|address| address.parse::<Ipv6Addr>().is_ok())
}

/// Returns the error message for an address that is or resembles IPv6 with missing or misplaced
/// brackets.
fn in_brackets(text: &str) -> String {
    let bare = text.replace(['[', ']'], "");
    let meant = match bare.rsplit_once(':') {
        Some((host, port)) if is_ipv6(host) && port.parse::<u16>().is_ok() => {
            format!("[{host}]:{port}")
        }
        _ if is_ipv6(&bare) => format!("[{bare}]:{PORT}"),
        _ => {
            return format!("`{text}` is not an address; give HOST:PORT, such as 127.0.0.1:{PORT}");
        }
    };
    format!("`{text}` is an IPv6 address without its brackets; give {meant}")
}

/// Splits a list of addresses at commas and whitespace, ignoring empty items.
pub fn items(typed: &str) -> impl Iterator<Item = &str> {
    bare(typed)
        .split(|c: char| c == ',' || c.is_whitespace())
        .map(bare)
        .filter(|item| !item.is_empty())
}

/// Parses a list of addresses to connect to.
pub fn list(typed: &str) -> Result<Addresses, String> {
    items(typed).map(|item| called(item, Some(PORT))).collect::<Result<_, _>>().map(Addresses)
}

/// Returns whether a list of members has only addresses, without node ids.
pub fn is_plain_list(typed: &str) -> bool {
    !typed.contains('=')
}

/// Parses the initial members: `1=HOST:PORT,2=HOST:PORT`, or `HOST:PORT,HOST:PORT`. A list without
/// ids gets placeholder ids, counted from 1.
pub fn members(typed: &str) -> Result<Vec<(NodeId, String)>, String> {
    if is_plain_list(typed) {
        let Addresses(all) =
            list(typed).map_err(|why| format!("{why} (a member is HOST:PORT or ID=HOST:PORT)"))?;
        return Ok((1..).map(NodeId).zip(all).collect());
    }
    // There may be spaces around the `=` too.
    let joined = bare(typed).split('=').map(str::trim).collect::<Vec<_>>().join("=");
    let member = |item: &str| {
        let form =
            || format!("`{item}` is not of the form ID=HOST:PORT, such as 1=127.0.0.1:{PORT}");
        let (id, address) = item
            .split_once('=')
            .ok_or_else(|| format!("{}; give ids to all members, or to none", form()))?;
        let id = node(id).map_err(|_| format!("{}; `{id}` is not a node id", form()))?;
        Ok((id, called(address, Some(PORT))?))
    };
    let mut members = items(&joined).map(member).collect::<Result<Vec<_>, String>>()?;
    members.sort_by_key(|(id, _)| *id);
    Ok(members)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn addresses_in_the_forms_of_other_programs() {
        for (typed, expected) in [
            ("10.0.0.1:7602", "10.0.0.1:7602"),
            ("localhost:7602", "localhost:7602"),
            ("Node_1.example.com:1", "Node_1.example.com:1"),
            ("[::1]:7602", "[::1]:7602"),
            ("[::1]", "[::1]:7601"),
            ("10.0.0.1", "10.0.0.1:7601"),
            ("http://10.0.0.1:2379", "10.0.0.1:2379"),
            ("http://[::1]:2379/", "[::1]:2379"),
            ("10.0.0.1:7602/", "10.0.0.1:7602"),
            ("tcp://10.0.0.1:7601", "10.0.0.1:7601"),
            (" '10.0.0.1:7602' ", "10.0.0.1:7602"),
        ] {
            assert_eq!(called(typed, Some(PORT)).as_deref(), Ok(expected), "{typed}");
            assert_eq!(listened(typed, Some(PORT)).as_deref(), Ok(expected), "{typed}");
        }
        assert_eq!(listened(":9090", None).as_deref(), Ok("0.0.0.0:9090"));
        assert_eq!(listened("localhost:0", None).as_deref(), Ok("localhost:0"));
    }

    /// The last word of each error message is the suggested address, which must be accepted.
    #[test]
    fn what_is_refused_is_named_and_the_tip_works() {
        for (typed, tip) in [
            (":7602", "127.0.0.1:7602"),
            ("7602", "127.0.0.1:7602"),
            ("::1:7602", "[::1]:7602"),
            ("fe80::1", "[fe80::1]:7601"),
            ("[::1:7602", "[::1]:7602"),
            ("redis://a:1/", "a:1"),
            ("a:0", "127.0.0.1:7601"),
            ("", "127.0.0.1:7601"),
        ] {
            let why = called(typed, Some(PORT)).expect_err(typed);
            assert!(why.contains(typed) && why.ends_with(tip), "{typed}: {why}");
            called(tip, Some(PORT)).expect("the tip is taken");
        }

        for (typed, word) in [
            ("a:b", "the port `b`"),
            ("a:70000", "up to 65535"),
            ("a:1/db", "`/` cannot be"),
            ("me@a:1", "`@` cannot be"),
            ("a:1;b:1", "separate addresses by commas"),
            ("[::1]x", "no port"),
            ("[a]:1", "is not an address"),
            ("a:1:2", "is not an address"),
        ] {
            let why = called(typed, Some(PORT)).expect_err(typed);
            assert!(why.contains(word), "{typed}: {why}");
        }
        assert!(listened("10.0.0.1", None).expect_err("no port").contains("no port"));
    }

    #[test]
    fn lists_may_have_spaces_quotes_and_a_comma_too_many() {
        let expected = Addresses(vec!["a:1".to_owned(), "b:7601".to_owned()]);
        for typed in [
            "a:1,b",
            "a:1, b,",
            " a:1 b ",
            "\"a:1,b\"",
            "'a:1','b'",
            "http://a:1,http://b/",
            "a:1,\n b:7601\n",
            ",a:1,,b",
        ] {
            assert_eq!(list(typed), Ok(expected.clone()), "{typed}");
        }
        assert_eq!(list(" , "), Ok(Addresses::default()));
    }

    #[test]
    fn members_have_numbers() {
        let expected = vec![(NodeId(1), "a:1".to_owned()), (NodeId(2), "b:2".to_owned())];
        for typed in [
            "1=a:1,2=b:2",
            "2=b:2, 1=a:1,",
            "1 = a:1, 2 = b:2",
            "n1=http://a:1,n2=http://b:2",
            "\"1=a:1 2=b:2\"",
            "a:1, b:2",
        ] {
            assert_eq!(members(typed), Ok(expected.clone()), "{typed}");
        }
        for (typed, word) in [
            ("a:1,2=b:2", "ID=HOST:PORT"),
            ("a:1,:2", "no host"),
            ("infra0=a:1", "`infra0` is not a node id"),
            ("0=a:1", "`0` is not a node id"),
            ("1=:1", "no host"),
        ] {
            assert!(members(typed).expect_err(typed).contains(word), "{typed}");
        }
    }

    proptest! {
        #[test]
        fn a_plain_address_stays_as_it_is(host in "[a-zA-Z][a-zA-Z0-9._-]{0,20}", port in 1_u16..) {
            let address = format!("{host}:{port}");
            prop_assert_eq!(called(&address, Some(PORT)), Ok(address.clone()));
            prop_assert_eq!(port_of(&address), Some(port));
            prop_assert_eq!(members(&address), members(&format!("1={address}")));
            prop_assert_eq!(
                list(&format!("{address}, {address}")),
                Ok(Addresses(vec![address.clone(), address]))
            );
        }

        #[test]
        fn nothing_that_is_typed_makes_a_parser_panic(
            typed in "\\PC*",
            more in "[a-z0-9:.,=\\[\\]/ '\"]*"
        ) {
            for typed in [typed, more] {
                let _ = (list(&typed), members(&typed), listened(&typed, None));
            }
        }
    }
}
