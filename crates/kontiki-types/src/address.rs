//! Node addresses. Users of other stores write addresses as URLs, so every option that accepts
//! `host:port` also accepts a URL.

use std::net::IpAddr;

/// Returns the `host:port` of an address, stripping a leading `http://` and trailing slashes. Other
/// schemes are kept, because they imply something, such as TLS, that the caller has to check.
pub fn without_url(address: &str) -> &str {
    without_scheme(address, "http://").unwrap_or(address).trim_end_matches('/')
}

/// Returns the `host:port` of an address that begins with `https://`, or `None` for any other
/// address.
pub fn of_https(address: &str) -> Option<&str> {
    without_scheme(address, "https://").map(|rest| rest.trim_end_matches('/'))
}

/// Returns whether two addresses differ at most in their spelling: see [`canonical`].
pub fn same(one: &str, other: &str) -> bool {
    canonical(one) == canonical(other)
}

/// Returns a normalized form of an address, for comparisons. It ignores the scheme, case, a host
/// name's final dot and the notation of numbers, and treats `localhost` as `127.0.0.1`. Host names
/// are not resolved.
pub fn canonical(address: &str) -> String {
    let address = of_https(address).unwrap_or_else(|| without_url(address)).to_ascii_lowercase();
    let Some((host, Ok(port))) =
        address.rsplit_once(':').map(|(host, port)| (host, port.parse::<u16>()))
    else {
        return address;
    };
    let host = host.trim_end_matches('.');
    match host.trim_matches(['[', ']']).parse::<IpAddr>().map(|ip| ip.to_canonical()) {
        Ok(IpAddr::V4(ip)) => format!("{ip}:{port}"),
        Ok(IpAddr::V6(ip)) => format!("[{ip}]:{port}"),
        Err(_) if host == "localhost" => format!("127.0.0.1:{port}"),
        Err(_) => format!("{host}:{port}"),
    }
}

fn without_scheme<'a>(address: &'a str, scheme: &str) -> Option<&'a str> {
    let (start, rest) = address.split_at_checked(scheme.len())?;
    start.eq_ignore_ascii_case(scheme).then_some(rest)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn only_the_spelling_of_an_address_is_ignored() {
        for (one, other) in [
            ("db-1.example:7601", "HTTP://DB-1.Example.:07601/"),
            ("localhost:1", "127.0.0.1:1"),
            ("[::ffff:10.0.0.1]:1", "https://10.0.0.1:1"),
            ("[fd00:0:0::A]:1", "[fd00::a]:1"),
        ] {
            assert!(same(one, other), "{one} {other}");
        }
        for (one, other) in [
            ("a:1", "a:2"),
            ("a:1", "a.example:1"),
            ("localhost:1", "[::1]:1"),
            ("127.0.0.1:1", "127.0.0.2:1"),
        ] {
            assert!(!same(one, other), "{one} {other}");
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig {
            rng_seed: proptest::test_runner::RngSeed::Fixed(44),
            failure_persistence: None,
            ..ProptestConfig::default()
        })]

        #[test]
        fn any_spelling_of_an_address_has_the_same_canonical_form(
            host in "[a-z][a-z0-9.-]{0,12}[a-z0-9]",
            port: u16
        ) {
            let plain = canonical(&format!("{host}:{port}"));
            let respelt = format!("http://{}.:0{port}/", host.to_ascii_uppercase());
            prop_assert_eq!(&canonical(&respelt), &plain);
            prop_assert_eq!(&canonical(&plain), &plain);
            let next_port = format!("{host}:{}", port.wrapping_add(1));
            prop_assert!(!same(&plain, &next_port));
        }

        #[test]
        fn no_text_makes_the_comparison_panic(text in "\\PC{0,24}") {
            prop_assert!(same(&text, &text.to_ascii_uppercase()));
        }
    }

    #[test]
    fn only_the_plaintext_scheme_and_a_final_slash_are_removed() {
        for url in ["a:1", "a:1/", "http://a:1", "HTTP://a:1/"] {
            assert_eq!((without_url(url), of_https(url)), ("a:1", None));
        }
        assert_eq!(
            (without_url("https://a:1"), of_https("https://a:1/")),
            ("https://a:1", Some("a:1"))
        );
        assert_eq!([without_url("a:1/db"), without_url("ääää")], ["a:1/db", "ääää"]);
    }
}
