//! The settings of the etcd-compatible API.

use kontiki::EtcdOptions;

use super::given::Sources;
use super::with_scheme;
use crate::failure::Failure;
use crate::text::bare;
use crate::values::{addresses, amounts};

/// The default port of the etcd API.
const PORT: u16 = 2379;

pub(super) fn options(from: &Sources<'_>) -> Result<EtcdOptions, Failure> {
    let mut etcd = limits(ports(from)?, from)?;
    let word = |typed: &str| Ok(bare(typed).to_owned());
    etcd.namespace = from.read("etcd_namespace", word)?.unwrap_or(etcd.namespace);
    etcd.version = from.read("etcd_version", word)?.unwrap_or(etcd.version);
    etcd.progress_every =
        from.read("etcd_progress_every", amounts::duration)?.unwrap_or(etcd.progress_every);
    // etcd takes a bare number as hours.
    etcd.compact_after = from.read("etcd_compact_after", amounts::duration_with_unit)?;

    etcd.token_ttl = from.read("etcd_token_ttl", amounts::duration)?.unwrap_or(etcd.token_ttl);
    etcd.any_password = from.is_on("etcd_any_password")?;
    etcd.any_certificate = from.is_on("etcd_any_certificate")?;
    if from.is_on("etcd_open")? {
        etcd = etcd.open();
    }
    Ok(if from.is_on("etcd_client_cert_auth")? { etcd.client_cert_auth() } else { etcd })
}

/// Returns options with the addresses to listen on and to advertise.
fn ports(from: &Sources<'_>) -> Result<EtcdOptions, Failure> {
    let asks_for_tls = from.asks_for_tls(&["etcd", "etcd_advertise"]);
    let mut listens =
        from.read("etcd", |typed| listened(typed, asks_for_tls))?.unwrap_or_default().into_iter();
    let first = listens.next();
    let mut etcd = EtcdOptions::default();
    if first.as_ref().map_or(asks_for_tls, |(_, is_tls_only)| *is_tls_only) {
        etcd = etcd.tls_only();
    }
    etcd.listen = first.map(|(address, _)| address);
    for (address, is_tls_only) in listens {
        etcd = etcd.also_listen(with_scheme(address, is_tls_only));
    }

    let metrics = |typed: &str| each_with_scheme(typed, |item| addresses::listened(item, None));
    for address in from.read("etcd_metrics", metrics)?.unwrap_or_default() {
        etcd = etcd.listen_metrics(address);
    }
    let port = etcd.listen.as_deref().and_then(addresses::port_of).filter(|port| *port > 0);
    let called = |typed: &str| each_with_scheme(typed, |item| addresses::called(item, port));
    let mut advertised = from.read("etcd_advertise", called)?.unwrap_or_default().into_iter();
    etcd.advertise = advertised.next();
    Ok(advertised.fold(etcd, |etcd, address| etcd.also_advertise(address)))
}

/// Returns the scheme with which an address was typed, including its `://`.
fn scheme_of(item: &str) -> &'static str {
    if addresses::asks_for_tls(item) {
        "https://"
    } else if item.to_lowercase().starts_with("http://") {
        "http://"
    } else {
        ""
    }
}

/// Parses a list of addresses, and keeps their schemes.
fn each_with_scheme(
    typed: &str,
    parse: impl Fn(&str) -> Result<String, String>,
) -> Result<Vec<String>, String> {
    addresses::items(typed).map(|item| Ok(format!("{}{}", scheme_of(item), parse(item)?))).collect()
}

/// Parses the addresses to listen on, and returns each with a flag that says whether it refuses
/// plaintext. If any address asks for TLS, all addresses refuse plaintext, except those that are
/// given with `http://` in a list of several addresses.
fn listened(typed: &str, asks_for_tls: bool) -> Result<Vec<(String, bool)>, String> {
    let items: Vec<&str> = addresses::items(typed).collect();
    if items.is_empty() {
        return Err(format!("an address is missing; give HOST:PORT, such as 127.0.0.1:{PORT}"));
    }
    let parse = |item: &&str| {
        let is_tls_only = asks_for_tls && (items.len() == 1 || scheme_of(item) != "http://");
        let scheme = if is_tls_only { "" } else { scheme_of(item) };
        Ok((format!("{scheme}{}", addresses::listened(item, Some(PORT))?), is_tls_only))
    };
    items.iter().map(parse).collect()
}

/// Adds the limits on requests, history, CORS origins and TLS versions to the options.
fn limits(mut etcd: EtcdOptions, from: &Sources<'_>) -> Result<EtcdOptions, Failure> {
    if let Some(count) = from.read("etcd_keep_revisions", amounts::count)? {
        etcd = etcd.keep_revisions(count);
    }
    if let Some(count) = from.read("etcd_max_txn_ops", amounts::count)? {
        etcd = etcd.max_txn_ops(count);
    }
    if let Some(bytes) = from.read("etcd_max_request_bytes", amounts::bytes)? {
        etcd = etcd.max_request_bytes(usize::try_from(bytes).unwrap_or(usize::MAX));
    }

    let listed = |typed: &str| {
        Ok(addresses::items(typed)
            .filter(|item| *item != "none")
            .map(str::to_owned)
            .collect::<Vec<_>>())
    };
    if let Some(origins) = from.read("etcd_cors", listed)? {
        etcd = etcd.allow_origins(origins);
    }

    let is_tls13_only = from.read("etcd_tls_min_version", is_tls13)? == Some(true);
    Ok(if is_tls13_only { etcd.tls13_only() } else { etcd })
}

/// Parses a TLS version, such as `1.2`, `TLS1.2` or `TLSv1.2`, and returns whether it is 1.3.
fn is_tls13(typed: &str) -> Result<bool, String> {
    match bare(typed).to_lowercase().trim_start_matches("tls").trim_start_matches(['v', ' ']) {
        "1.2" => Ok(false),
        "1.3" => Ok(true),
        _ => Err("give 1.2 or 1.3".to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::*;
    use crate::settings::{ServerArgs, SettingsFile};

    fn options(text: &str) -> Result<EtcdOptions, Failure> {
        let args = ServerArgs::default();
        let file: SettingsFile = toml::from_str(text).expect("it is TOML");
        super::options(&Sources::new(&args, &file, Path::new("node.toml")))
    }

    fn at(listen: &str) -> EtcdOptions {
        let mut etcd = EtcdOptions::default();
        etcd.listen = Some(listen.to_owned());
        etcd
    }

    #[test]
    fn each_address_of_a_list_has_its_own_scheme() {
        let mut advertised = at("a:1").tls_only().also_advertise("https://c:2");
        advertised.advertise = Some("https://b:1".to_owned());
        let cases = [
            (
                "etcd = 'https://a,http://127.0.0.1:2379'",
                at("a:2379").tls_only().also_listen("http://127.0.0.1:2379"),
            ),
            (
                "etcd = ['http://a:1', 'https://b:1/', ':2']",
                at("http://a:1").also_listen("https://b:1").also_listen("https://0.0.0.0:2"),
            ),
            ("etcd = 'a:1, b:1'", at("a:1").also_listen("b:1")),
            ("etcd = 'http://a:1'\netcd_advertise = 'https://b,https://c:2'", advertised),
        ];
        for (text, expected) in cases {
            assert_eq!(options(text).expect(text), expected, "{text}");
        }
    }

    #[test]
    fn limits_are_taken_as_etcd_takes_them() {
        let text = "etcd-max-txn-ops = 16384\n\
                    etcd_max_request_bytes = 104857600\n\
                    etcd_keep_revisions = '1000'";
        let expected = EtcdOptions::default()
            .max_txn_ops(16384)
            .max_request_bytes(100 << 20)
            .keep_revisions(1000);
        assert_eq!(options(text).expect(text), expected);
        assert_eq!(
            options("etcd_keep_revisions = 0\netcd_tls_min_version = 1.2").expect("defaults"),
            EtcdOptions::default()
        );
        assert_eq!(
            options("etcd_tls_min_version = 'TLS1.3'").expect("a version"),
            EtcdOptions::default().tls13_only()
        );
        let refused = options("etcd_tls_min_version = 'TLS1.1'").expect_err("too old").message;
        assert_eq!(refused, "etcd_tls_min_version in node.toml is `TLS1.1`: give 1.2 or 1.3");
    }

    proptest! {
        #![proptest_config(ProptestConfig {
            rng_seed: RngSeed::Fixed(7),
            ..ProptestConfig::default()
        })]

        #[test]
        fn no_address_with_https_accepts_plaintext(
            schemes in prop::collection::vec("(http://|https://|HTTPS://)?", 1..5)
        ) {
            let typed: Vec<String> = schemes
                .iter()
                .enumerate()
                .map(|(port, scheme)| format!("{scheme}a:{port}"))
                .collect();
            let typed = typed.join(",");
            let parsed = listened(&typed, addresses::asks_for_tls(&typed)).unwrap();
            prop_assert_eq!(parsed.len(), schemes.len());
            for (port, (scheme, (address, is_tls_only))) in schemes.iter().zip(parsed).enumerate() {
                prop_assert_eq!(address.trim_start_matches("http://"), format!("a:{port}"));
                prop_assert!(scheme.is_empty() || is_tls_only == addresses::asks_for_tls(scheme));
            }
        }
    }
}
