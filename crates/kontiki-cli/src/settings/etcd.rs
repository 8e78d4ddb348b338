//! The addresses and limits of the etcd-compatible API.

use kontiki::EtcdOptions;

use super::file::SettingValue;
use super::flags::{ServerArgs, SettingsFile};
use super::given::Sources;
use super::{is_https, read};
use crate::failure::Failure;
use crate::text::bare;
use crate::values::{addresses, amounts};

/// The default port of the etcd API.
const PORT: u16 = 2379;

/// Returns options with the addresses to listen on and to advertise.
pub(super) fn ports(
    args: &ServerArgs,
    file: &SettingsFile,
    from: &Sources<'_>,
) -> Result<EtcdOptions, Failure> {
    let listen = from.several("etcd", Vec::from_iter(args.etcd.clone()), file.etcd.clone());
    let advertise = from.several(
        "etcd_advertise",
        Vec::from_iter(args.etcd_advertise.clone()),
        file.etcd_advertise.clone(),
    );
    let asks_for_tls = is_https(&listen) || is_https(&advertise);
    let mut listens =
        read(listen, |typed| listened(typed, asks_for_tls))?.unwrap_or_default().into_iter();
    let first = listens.next();
    let mut etcd = EtcdOptions::default();
    if first.as_ref().map_or(asks_for_tls, |(_, is_tls_only)| *is_tls_only) {
        etcd = etcd.tls_only();
    }
    etcd.listen = first.map(|(address, _)| address);
    for (address, is_tls_only) in listens {
        etcd = etcd.also_listen(if is_tls_only { format!("https://{address}") } else { address });
    }
    let metrics = from.several(
        "etcd_metrics",
        Vec::from_iter(args.etcd_metrics.clone()),
        file.etcd_metrics.clone(),
    );
    for address in
        read(metrics, |typed| each_with_scheme(typed, |item| addresses::listened(item, None)))?
            .unwrap_or_default()
    {
        etcd = etcd.listen_metrics(address);
    }
    let port = etcd.listen.as_deref().and_then(addresses::port_of).filter(|port| *port > 0);
    let called = |typed: &str| each_with_scheme(typed, |item| addresses::called(item, port));
    let mut advertised = read(advertise, called)?.unwrap_or_default().into_iter();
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
pub(super) fn limits(
    mut etcd: EtcdOptions,
    args: &ServerArgs,
    file: &SettingsFile,
    from: &Sources<'_>,
) -> Result<EtcdOptions, Failure> {
    let one = |name, typed: &Option<String>, in_file: &Option<SettingValue>| {
        from.one(name, typed.clone(), in_file.clone())
    };
    if let Some(count) = read(
        one("etcd_keep_revisions", &args.etcd_keep_revisions, &file.etcd_keep_revisions),
        amounts::count,
    )? {
        etcd = etcd.keep_revisions(count);
    }
    if let Some(count) = read(
        one("etcd_max_txn_ops", &args.etcd_max_txn_ops, &file.etcd_max_txn_ops),
        amounts::count,
    )? {
        etcd = etcd.max_txn_ops(count);
    }

    let request =
        one("etcd_max_request_bytes", &args.etcd_max_request_bytes, &file.etcd_max_request_bytes);
    if let Some(bytes) = read(request, amounts::bytes)? {
        etcd = etcd.max_request_bytes(usize::try_from(bytes).unwrap_or(usize::MAX));
    }

    let origins =
        from.several("etcd_cors", Vec::from_iter(args.etcd_cors.clone()), file.etcd_cors.clone());
    let listed = |typed: &str| {
        Ok(addresses::items(typed)
            .filter(|item| *item != "none")
            .map(str::to_owned)
            .collect::<Vec<_>>())
    };
    if let Some(origins) = read(origins, listed)? {
        etcd = etcd.allow_origins(origins);
    }

    let version =
        one("etcd_tls_min_version", &args.etcd_tls_min_version, &file.etcd_tls_min_version);
    Ok(if read(version, is_tls13)? == Some(true) { etcd.tls13_only() } else { etcd })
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

    fn options(text: &str) -> Result<EtcdOptions, Failure> {
        let args = ServerArgs::default();
        let file: SettingsFile = toml::from_str(text).expect("it is TOML");
        let from = Sources { from_environment: &[], file: Path::new("node.toml") };
        limits(ports(&args, &file, &from)?, &args, &file, &from)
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
