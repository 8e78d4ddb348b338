//! Generates certificate chains from seeds. For both server and client use, it compares this
//! crate's verdict on each chain with the verdicts of OpenSSL and of earlier Kontiki releases:
//!
//! - A chain that `openssl verify` rejects must be rejected, with the exceptions that
//!   `docs/operate/security.md` lists.
//! - A chain that both `openssl verify` and the earlier releases accept must be accepted.
//!
//! `KONTIKI_CHAINS=20000` compares more chains, and `KONTIKI_CHAINS_FROM=SEED` begins at another
//! seed.
#![allow(
    clippy::disallowed_methods,
    reason = "a test that reads its length from the environment, and gives files to openssl"
)]

use std::path::Path;
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use rand::rngs::SmallRng;
use rand::seq::{IndexedRandom as _, SliceRandom as _};
use rand::{RngExt as _, SeedableRng as _};
use rustls::RootCertStore;
use rustls::client::verify_server_cert_signed_by_trust_anchor;
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::server::{ParsedCertificate, WebPkiClientVerifier};
use x509_cert::Version;

use super::day;
use super::forge::*;
use crate::path::Usage;
use crate::signature::is_signed_by;
use crate::verify::Trust;
use crate::x509::Parsed;

const CHAINS: u64 = 400;

/// Whether OpenSSL is version 3. Version 4 matches key identifiers to issuers differently, so they
/// are generated only for version 3.
static IS_OPENSSL_3: LazyLock<bool> =
    LazyLock::new(|| openssl(Path::new("."), "version").stdout.starts_with(b"OpenSSL 3."));

const NAMES: [&str; 20] = [
    "DNS:n1.kv.example",
    "DNS:N1.KV.Example",
    "DNS:kv.example",
    "DNS:notkv.example",
    "DNS:*.team.example",
    "DNS:localhost",
    "IP:10.1.2.3",
    "IP:192.168.0.1",
    "IP:fd00::1",
    "email:ann@kv.example",
    "email:bob@mail.kv.example",
    "email:nobody",
    "URI:spiffe://kv.example/node",
    "URI:https://n1.kv.example:443/",
    "URI:spiffe://kv.example/node:1",
    "URI:kontiki:node:1",
    "dirName:Example",
    "dirName:Other",
    "otherName:ann@kv.example",
    "RID:1.2.3.4",
];
const BASES: [&str; 19] = [
    "DNS:kv.example",
    "DNS:.kv.example",
    "DNS:Team.Example",
    "DNS:example",
    "DNS:",
    "IP:10.0.0.0/255.0.0.0",
    "IP:0.0.0.0/0.0.0.0",
    "IP:fd00::/ff00::",
    "email:kv.example",
    "email:.kv.example",
    "email:ann@kv.example",
    "email:Ann@kv.example",
    "URI:kv.example",
    "URI:.kv.example",
    "dirName:Example",
    "dirName: eXAMPLE ",
    "dirName:Other",
    "otherName:ann@kv.example",
    "RID:1.2.3.4",
];
const PURPOSES: [&str; 5] =
    [SERVER_AUTH, CLIENT_AUTH, "2.5.29.37.0", "1.3.6.1.5.5.7.3.3", "2.16.840.1.113730.4.1"];
const COMMON_NAMES: [&str; 7] = [
    "root",
    "n1.kv.example",
    "web.team.example",
    "ann.lee",
    "10.1.2.3",
    "*.kv.example",
    "Ann B. Lee",
];
const KEYS: [&str; 5] = [
    "RSA -pkeyopt rsa_keygen_bits:2048",
    "RSA -pkeyopt rsa_keygen_bits:1024",
    "EC -pkeyopt ec_paramgen_curve:P-384",
    "EC -pkeyopt ec_paramgen_curve:secp256k1",
    "EC -pkeyopt ec_paramgen_curve:P-256 -pkeyopt ec_param_enc:explicit",
];

/// The certificates that a peer sends, and the certificates in the trusted list.
struct Case {
    sent: Vec<Vec<u8>>,
    listed: Vec<Vec<u8>>,
    /// Whether the trusted list has no root, which OpenSSL allows only with `-partial_chain`.
    is_partial: bool,
    /// Whether two authorities with different keys match some certificate's issuer name. OpenSSL
    /// tries only one of them.
    is_ambiguous: bool,
}

fn some<'a>(
    rng: &mut SmallRng,
    of: &[&'a str],
    counts: std::ops::RangeInclusive<usize>,
) -> Vec<&'a str> {
    let count = rng.random_range(counts);
    of.sample(rng, count).copied().collect()
}

fn other_extension(rng: &mut SmallRng, draft: Draft) -> Draft {
    let lists =
        sequence(&[sequence(&[der(0xa0, der(0xa0, general_name("URI:http://ca.example/list")))])]);
    let all = [
        ("1.3.6.1.4.1.99999.1", der(0x05, b"")),
        ("2.5.29.18", sequence(&[general_name("DNS:ca.example")])),
        ("2.5.29.31", lists),
        ("2.5.29.32", sequence(&[sequence(&[oid("2.5.29.32.0")])])),
        ("2.5.29.36", sequence(&[der(0x80, [0])])),
        ("2.5.29.54", der(0x02, [0])),
        ("1.3.6.1.4.1.11129.2.4.2", der(0x04, [0, 0])),
        ("1.3.6.1.5.5.7.1.14", sequence(&[sequence(&[oid("1.3.6.1.5.5.7.21.1")])])),
        ("2.16.840.1.113730.1.1", bits(*[0x80, 0x40, 0xc0, 0x04].choose(rng).unwrap())),
    ];
    let (id, value) = all.choose(rng).unwrap().clone();
    draft.with(id, rng.random(), value)
}

/// Changes one property of a certificate. Many of the changes are harmless.
fn vary(rng: &mut SmallRng, mut draft: Draft, issuer: &Draft, keys: &[Arc<Key>]) -> Draft {
    match rng.random_range(0..16) {
        0 => draft.valid(-100, -1),
        1 => draft.valid(1, 100),
        2 => draft.may_sign(*[None, Some(0), Some(0), Some(1), Some(2)].choose(rng).unwrap()),
        3 if rng.random() => draft.without("2.5.29.19"),
        3 => draft.with("2.5.29.19", true, sequence(&[])),
        4 | 5 => {
            draft.key_usage(*[0x80, 0x20, 0x08, 0x40, 0x04, 0x06, 0x84, 0x02].choose(rng).unwrap())
        }
        6 | 7 => draft.purposes(&some(rng, &PURPOSES, 1..=3)),
        8 | 9 => other_extension(rng, draft),
        10 => Draft { digest: ["sha1", "sha224", "sha512"].choose(rng).copied().unwrap(), ..draft },
        11 => Draft { key: keys.choose(rng).unwrap().clone(), ..draft },
        12 => Draft { extensions: Vec::new(), ..draft },
        13 => Draft { subject: issuer.subject.clone(), ..draft },
        14 => {
            let ids = [
                "2.5.29.14",
                "2.5.29.15",
                "2.5.29.30",
                "2.5.29.31",
                "2.5.29.35",
                "2.5.29.37",
                "2.16.840.1.113730.1.1",
            ];
            draft.with(ids.choose(rng).copied().unwrap(), false, der(0x05, b""))
        }
        _ => {
            let repeated = draft.extensions.choose(rng).cloned();
            draft.extensions.extend(repeated);
            draft
        }
    }
}

/// Links a certificate to its issuer by key identifier extensions, which are sometimes deliberately
/// wrong.
fn identified(rng: &mut SmallRng, draft: Draft, issuer: &Draft, issuers_issuer: &Draft) -> Draft {
    let key = der(0x80, if rng.random_ratio(1, 12) { vec![7; 20] } else { issuer.key.id() });
    let serial = der(0x82, [Draft::SERIAL + u8::from(rng.random_ratio(1, 6))]);
    let all = [key, der(0xa1, der(0xa4, &issuers_issuer.subject)), serial];
    let own = der(0x04, draft.key.id());
    draft.with("2.5.29.14", false, own).with(
        "2.5.29.35",
        false,
        sequence(&all[..if rng.random() { 1 } else { 3 }]),
    )
}

/// A leaf and the authorities above it.
fn drafts(rng: &mut SmallRng, keys: &[Arc<Key>]) -> Vec<Draft> {
    let common_name = *COMMON_NAMES.choose(rng).unwrap();
    let mut leaf = Draft::leaf(common_name);
    if rng.random_ratio(1, 5) {
        let email = (
            "1.2.840.113549.1.9.1",
            IA5,
            *["ann@kv.example", "bob@team.example"].choose(rng).unwrap(),
        );
        leaf.subject =
            name(&[(ORGANIZATION, UTF8, "Example"), (COMMON_NAME, UTF8, common_name), email]);
    }

    let authorities = (0..*[0, 1, 1, 2, 2, 2, 3, 3, 4].choose(rng).unwrap())
        .map(|at| Draft::authority(&format!("ca{at}")));
    let mut all: Vec<_> = [leaf].into_iter().chain(authorities).collect();
    let top = all.len() - 1;

    for (at, draft) in all.iter_mut().enumerate() {
        if rng.random_ratio(if at == 0 { 7 } else { 1 }, 10) {
            *draft = draft.clone().alt_names(&some(rng, &NAMES, 1..=3));
        }
    }

    let is_constrained = rng.random_ratio(2, 5);
    if is_constrained {
        let at = rng.random_range(top.min(1)..=top);
        let permitted = some(rng, &BASES, 0..=4);
        let excluded = some(rng, &BASES, usize::from(permitted.is_empty())..=1);
        all[at] = all[at].clone().constraints(&permitted, &excluded);
    }

    for _ in 0..rng.random_range(if is_constrained { 0..=1 } else { 1..=2 }) {
        let at = rng.random_range(0..=top);
        all[at] = vary(rng, all[at].clone(), &all[top.min(at + 1)], keys);
    }

    if rng.random_ratio(1, 3) && *IS_OPENSSL_3 {
        let issuers = all.clone();
        for (at, draft) in all.iter_mut().enumerate() {
            let is_free =
                |(id, ..): &(&str, bool, Vec<u8>)| !["2.5.29.14", "2.5.29.35"].contains(id);
            if !draft.extensions.is_empty() && draft.extensions.iter().all(is_free) {
                *draft = identified(
                    rng,
                    draft.clone(),
                    &issuers[top.min(at + 1)],
                    &issuers[top.min(at + 2)],
                );
            }
        }
    }

    all
}

fn generate(seed: u64, keys: &[Arc<Key>]) -> Case {
    let rng = &mut SmallRng::seed_from_u64(seed);
    let drafts = drafts(rng, keys);
    let mut all = signed(&drafts.iter().collect::<Vec<_>>());
    let top = drafts.len() - 1;
    let first_listed = if rng.random() { top } else { rng.random_range(top.min(1)..=top) };
    if first_listed > 0 && rng.random_ratio(1, 20) {
        let at = rng.random_range(0..first_listed);
        all[at] = drafts[at].signed_by(&Draft { key: Key::p256(), ..drafts[at + 1].clone() });
    }

    let is_partial = first_listed < top && rng.random_ratio(1, 3);
    let mut listed =
        if is_partial { vec![all[first_listed].clone()] } else { all[first_listed..].to_vec() };
    let mut sent = all[..rng.random_range(first_listed.max(1)..=all.len())].to_vec();
    if sent.len() > 1 && rng.random_ratio(1, 20) {
        sent.remove(1);
    }

    // An authority was renewed, and its expired certificate is still around.
    if top > 0 && rng.random_ratio(1, 8) {
        let at = rng.random_range(1..=if is_partial { first_listed } else { top });
        let expired = drafts[at].clone().valid(-200, -100).signed_by(&drafts[top.min(at + 1)]);
        (if at < first_listed { &mut sent } else { &mut listed }).push(expired);
    }

    sent[1..].shuffle(rng);
    listed.shuffle(rng);
    let is_ambiguous = (0..top).any(|at| {
        let has_namesake =
            drafts[1..].iter().filter(|other| other.subject == drafts[at + 1].subject).count() > 1;
        has_namesake && drafts[at].extensions.iter().all(|(id, ..)| *id != "2.5.29.35")
    });
    Case { sent, listed, is_partial, is_ambiguous }
}

fn as_der(all: &[Vec<u8>]) -> Vec<CertificateDer<'_>> {
    all.iter().map(|one| one.as_slice().into()).collect()
}

impl Case {
    fn by_kontiki(&self, usage: Usage, now_ms: u64) -> Result<(), String> {
        let trust =
            Trust::new(crate::provider::provider().unwrap(), &as_der(&self.listed), &[], false)
                .map_err(|error| error.message().to_owned())?;
        trust.check_chain(&as_der(&self.sent), usage, now_ms)
    }

    fn by_openssl(&self, folder: &Path, usage: Usage, is_partial: bool) -> Result<(), String> {
        for (file, certificates) in
            [("leaf", &self.sent[..1]), ("sent", &self.sent[1..]), ("listed", &self.listed[..])]
        {
            std::fs::write(folder.join(file), pem(certificates)).unwrap();
        }
        let purpose = if usage == Usage::Server { "sslserver" } else { "sslclient" };
        let sent = if self.sent.len() > 1 { "-untrusted sent" } else { "" };
        let partial = if is_partial { "-partial_chain" } else { "" };
        let output = openssl(
            folder,
            &format!("verify -trusted listed -purpose {purpose} {sent} {partial} leaf"),
        );
        if output.status.success() {
            Ok(())
        } else {
            Err(String::from_utf8_lossy(&output.stderr).into_owned())
        }
    }

    /// Models the verdict of earlier Kontiki releases. They delegate to webpki, unless the leaf is
    /// in the trusted list or is an X.509 version 1 certificate.
    fn is_accepted_by_releases(&self, usage: Usage, now_ms: u64) -> bool {
        let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
        let algorithms = provider.signature_verification_algorithms.all;
        let sent = as_der(&self.sent);
        let Ok(leaf) = Parsed::from_der(&sent[0]) else { return false };

        let may_sign = |one: &Parsed| {
            let body = one.certificate.tbs_certificate();
            matches!(
                body.get_extension(),
                Ok(Some((_, x509_cert::ext::pkix::BasicConstraints { ca: true, .. })))
            ) || body.extensions().is_none() && one.is_issued_by(one)
        };

        let authorities = as_der(&self.listed)
            .into_iter()
            .filter_map(|der| Some((Parsed::from_der(&der).ok()?, der)));
        let authorities: Vec<_> = authorities.filter(|(one, _)| may_sign(one)).collect();
        if !(leaf.begins_ms..leaf.expires_ms).contains(&now_ms) {
            return false;
        }

        if self.listed.contains(&self.sent[0]) {
            return true;
        }

        if leaf.certificate.tbs_certificate().version() == Version::V1 {
            return authorities.iter().any(|(one, _)| {
                leaf.is_issued_by(one)
                    && one.name_constraints().is_none()
                    && is_signed_by(&leaf, one, algorithms) == Ok(true)
            });
        }

        let mut roots = RootCertStore::empty();
        let now = UnixTime::since_unix_epoch(Duration::from_millis(now_ms));
        roots.add_parsable_certificates(authorities.into_iter().map(|(_, der)| der));
        match usage {
            Usage::Client => WebPkiClientVerifier::builder_with_provider(Arc::new(roots), provider)
                .build()
                .is_ok_and(|verifier| {
                    verifier.verify_client_cert(&sent[0], &sent[1..], now).is_ok()
                }),
            Usage::Server => ParsedCertificate::try_from(&sent[0]).is_ok_and(|leaf| {
                verify_server_cert_signed_by_trust_anchor(
                    &leaf,
                    &roots,
                    &sent[1..],
                    now,
                    algorithms,
                )
                .is_ok()
            }),
        }
    }
}

#[test]
fn generated_chains_are_judged_as_openssl_judges_them() {
    let number = |name: &str, default: u64| {
        std::env::var(name).map_or(default, |text| text.parse().expect("a number"))
    };
    let first = number("KONTIKI_CHAINS_FROM", 0);
    let count = number("KONTIKI_CHAINS", CHAINS);
    let folder = tempfile::tempdir().unwrap();
    let keys = KEYS.map(Key::of_openssl);
    let mut wrong = Vec::new();
    let mut accepted = 0;
    let mut refused = 0;
    let mut newly_refused = 0;

    for seed in first..first + count {
        let case = generate(seed, &keys);
        for usage in [Usage::Server, Usage::Client] {
            let ours = case.by_kontiki(usage, day(0));
            let theirs = case.by_openssl(folder.path(), usage, case.is_partial);

            // No Kontiki release can complete a handshake with a key that rustls cannot use.
            let is_key_unusable = ours.as_ref().is_err_and(|why| {
                why.starts_with("has a key") || why.starts_with("has an RSA key")
            });
            let was_accepted = case.is_accepted_by_releases(usage, day(0)) && !is_key_unusable;
            let mistake = match (&ours, &theirs) {
                (Ok(()), Err(_)) if case.is_ambiguous => None,
                // A path ends at a trusted certificate whose issuer cannot be found, even if that
                // certificate was meant to be a root.
                (Ok(()), Err(why))
                    if why.contains("unable to get")
                        && case.by_openssl(folder.path(), usage, true).is_ok() =>
                {
                    None
                }
                (Ok(()), Err(why)) => Some(format!("is accepted, but openssl says: {why}")),
                (Err(why), Ok(())) if was_accepted => {
                    Some(format!("was accepted, but now it {why}"))
                }
                (Err(why), _) if !why.contains("; ") && !why.starts_with("is not valid X.509") => {
                    Some(format!("{why}, without a remedy"))
                }
                _ => None,
            };

            wrong.extend(
                mistake.map(|mistake| {
                    (seed, format!("seed {seed}: for {usage:?} the chain {mistake}"))
                }),
            );
            accepted += u64::from(ours.is_ok());
            refused += u64::from(theirs.is_err());
            newly_refused += u64::from(was_accepted && theirs.is_err());
        }
    }

    println!(
        "{count} chains, twice: {accepted} accepted, {refused} refused by openssl, {newly_refused} \
         of them not by webpki"
    );
    if let Some((seed, _)) = wrong.first() {
        let Case { sent, listed, .. } = generate(*seed, &keys);
        let all = wrong.iter().map(|(_, text)| text.trim()).collect::<Vec<_>>();
        panic!("{}\nseed {seed} sends\n{}and lists\n{}", all.join("\n"), pem(&sent), pem(&listed));
    }

    if count >= CHAINS {
        assert!(
            accepted > count / 3 && refused > count / 2 && newly_refused > count / 10,
            "the generator has become one-sided"
        );
    }
}
