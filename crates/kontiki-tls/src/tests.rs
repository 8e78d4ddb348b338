//! Real handshakes in memory, with good and bad credentials; and the parsers under random input.

mod chains;
mod forge;
mod https;
mod openssl;
mod provider;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use kontiki_types::StoreId;
use kontiki_types::access::{Caller, Proof};
use proptest::prelude::*;
use rcgen::{CertificateParams, DnType, Issuer, KeyPair};
use rustls::pki_types::UnixTime;

use super::*;
use crate::issue::{DAY_MS, Holder};

const STORE: StoreId = StoreId([5; 16]);

fn secret(byte: u8) -> Secret {
    Secret::from_bytes([byte; 32])
}

fn day(days: i64) -> u64 {
    (UnixTime::now().as_secs() * 1000).saturating_add_signed(days * DAY_MS.cast_signed())
}

fn of_secret(secret: Secret) -> Credentials {
    Credentials { secret: Some(secret), ..Credentials::default() }
}

fn pem(issued: &Issued) -> Pem {
    Pem {
        certificate: Some(issued.certificate.clone()),
        key: Some(issued.key.clone()),
        authorities: secret(1).authority_pem().ok(),
    }
}

fn of_files(pem: &Pem) -> Credentials {
    Credentials {
        certificates: Some(Certificates::from_pem(pem).unwrap()),
        ..Credentials::default()
    }
}

fn as_node(
    credentials: Credentials,
    clock: impl Fn() -> u64 + Send + Sync + 'static,
) -> Credentials {
    let node = NodeCredentials {
        store: STORE,
        addrs: vec!["[::1]:1".into()],
        protocol: "h2",
        wall_ms: Arc::new(clock),
    };
    Credentials { node: Some(node), ..credentials }
}

fn node(credentials: Credentials, days: i64) -> Tls {
    Tls::new(as_node(credentials, move || day(days))).unwrap()
}

fn client(credentials: Credentials) -> Tls {
    Tls::new(credentials).unwrap()
}

/// Runs a handshake. Returns the client identity that the server has established, or the client's
/// error. The server is at `a.example`.
fn meet(client: &Tls, server: &Tls) -> Result<Proof, String> {
    let (near, far) = tokio::io::duplex(1 << 16);
    let both = async {
        tokio::join!(
            client.connect(Box::new(near), "a.example:1"),
            server.accept_with_leaf(Box::new(far))
        )
    };
    let (connected, accepted) =
        tokio::runtime::Builder::new_current_thread().build().unwrap().block_on(both);
    connected.and(accepted).map(|(_, proof, _)| proof).map_err(|error| error.to_string())
}

/// Issues a certificate as a third-party tool would, either self-signed or signed by the holder of
/// `by`.
fn company(name: &str, hosts: &[&str], is_authority: bool, by: Option<(&str, &Issued)>) -> Issued {
    let params = |name: &str| {
        let mut params =
            CertificateParams::new(hosts.iter().map(|host| (*host).to_owned()).collect::<Vec<_>>())
                .unwrap();
        params.distinguished_name.push(DnType::CommonName, name);
        params.is_ca = if is_authority {
            rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained)
        } else {
            rcgen::IsCa::ExplicitNoCa
        };
        params
    };
    let key = KeyPair::generate().unwrap();
    let (issuer, signing) =
        by.map_or((name, key.serialize_pem()), |(issuer, by)| (issuer, by.key.clone()));
    let certificate = params(name)
        .signed_by(&key, &Issuer::new(params(issuer), KeyPair::from_pem(&signing).unwrap()))
        .unwrap();
    Issued { certificate: certificate.pem(), key: key.serialize_pem() }
}

#[test]
fn a_secret_makes_nodes_and_root_and_a_token_proves_its_key() {
    let server = node(of_secret(secret(1)), 0);
    let caller = |client: Tls| meet(&client, &server).unwrap().caller;
    for wrong_by_days in [-300, 0, 300] {
        assert!(matches!(
            caller(node(of_secret(secret(1)), wrong_by_days)),
            Caller::Node { store: Some(STORE), .. }
        ));
    }
    assert_eq!(caller(client(of_secret(secret(1)))), Caller::Certified(vec!["root".into()]));
    let token = UserToken::generate(&server.own().authority, Some(day(3))).unwrap();
    let user = client(Credentials { token: Some(token.clone()), ..Credentials::default() });
    assert_eq!(user.own().warning.unwrap(), "the token expires in 3 days; replace it");
    assert_eq!(caller(user), Caller::Key(token.key().unwrap().fingerprint));
    assert_eq!(
        caller(client(of_files(&Pem {
            authorities: secret(1).authority_pem().ok(),
            ..Pem::default()
        }))),
        Caller::Anonymous
    );
    assert_eq!(format!("{token:?} {:?}", secret(1)), "... ...");
}

#[test]
fn the_keys_of_released_secrets_and_tokens_stay_the_same() {
    let token = UserToken::from_bytes([1; 32], &[], None);
    let authority = issue::authority_name(&secret(1).authorities().unwrap()[0]);
    assert_eq!(
        [authority, token.key().unwrap().fingerprint.to_string()],
        ["Kontiki authority c5d6c2cdbbe988a1", "0c3820ed906df22e"]
    );
    assert_eq!(
        [secret(1).expose(), token.expose()],
        [
            "kontiki_secret_AQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQHMnzFi",
            "kontiki_token_AQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEAAAAAAAAAAOF7f30"
        ]
    );
}

#[test]
fn a_secret_may_be_exactly_64_hexadecimal_digits() {
    let bytes: [u8; 32] = std::array::from_fn(|at| at as u8 * 7);
    let digits = bytes.map(|byte| format!("{byte:02x}")).concat();
    for text in [format!("{digits}\n"), digits.to_uppercase()] {
        assert_eq!(
            text.parse::<Secret>().unwrap().authorities().unwrap(),
            Secret::from_bytes(bytes).authorities().unwrap()
        );
    }
    assert_eq!(
        format!("{digits},{}", secret(1).expose())
            .parse::<Secret>()
            .unwrap()
            .authorities()
            .unwrap()
            .len(),
        2
    );

    for text in [
        digits[1..].to_owned(),
        format!("{digits}0"),
        format!("+{}", &digits[1..]),
        format!("g{}", &digits[1..]),
    ] {
        let refusal = text.parse::<Secret>().unwrap_err().to_string();
        assert!(
            refusal.contains("`kontiki secret`") && !refusal.contains(&digits[1..]),
            "{refusal}"
        );
    }
}

#[test]
fn a_secret_is_changed_by_way_of_both() {
    let both = Secret::from(format!("{},{}", secret(2).expose(), secret(1).expose()));
    let [old, both, new] = [secret(1), both, secret(2)].map(|secret| node(of_secret(secret), 0));
    for (from, to) in [(&old, &both), (&both, &old), (&both, &new), (&new, &both)] {
        assert!(matches!(meet(from, to).unwrap().caller, Caller::Node { .. }));
    }
    let former = UserToken::from_bytes([1; 32], &old.own().authority, None)
        .key()
        .unwrap()
        .authority
        .unwrap();
    assert_eq!([&old, &both, &new].map(|node| node.trusts(former)), [true, true, false]);
    let why = "which is not trusted; use the secret, token or authority of this cluster";
    assert_eq!(
        meet(&new, &old).unwrap_err(),
        format!(
            "the certificate of a.example:1 is signed by `Kontiki authority \
             c5d6c2cdbbe988a1`, {why}"
        )
    );
}

#[test]
fn a_bad_certificate_of_a_client_ends_no_handshake_and_proves_no_name() {
    let server = node(of_secret(secret(1)), 0);
    let flaw = |issued: Issued| {
        let proof = meet(&client(of_files(&pem(&issued))), &server).unwrap();
        assert!(matches!(proof.caller, Caller::Key(_)), "{proof:?}");
        proof.flaw.unwrap().replace("the caller's certificate ", "")
    };
    let root =
        |byte, now, until| secret(byte).issue(&Holder::User("root"), day(now), day(until)).unwrap();
    assert_eq!(flaw(root(1, -10, -3)), "expired 3 days ago; replace it");
    assert_eq!(flaw(root(1, 370, 400)), "becomes valid in 5 days; check the clocks");
    assert!(flaw(root(2, 0, 1)).contains("which is not trusted"));
    assert!(
        flaw(secret(2).issue_node("n", &[], day(0), day(1)).unwrap())
            .contains("which is not trusted")
    );
    assert!(
        flaw(secret(1).issue(&Holder::User("ROOT"), day(0), day(1)).unwrap())
            .starts_with("names `ROOT`, which is not a valid user name")
    );

    let user = secret(1).issue(&Holder::User("ann"), day(0), day(1)).unwrap();
    let forged = company("root", &[NODE_HOST], false, Some(("ann", &user)));
    flaw(Issued { certificate: forged.certificate + &user.certificate, ..forged });
}

#[test]
fn a_certificate_without_its_key_proves_nothing() {
    let [stolen, own] = [1, 2].map(|byte| {
        certificates::identity(&secret(byte).issue_node("n", &[], day(0), day(1)).unwrap()).unwrap()
    });
    let identity =
        Some(Arc::new(rustls::sign::CertifiedKey::new(stolen.cert.clone(), own.key.clone())));
    let loaded = certificates::Loaded { identity, authorities: Vec::new() };
    let thief = node(
        Credentials { certificates: Some(Certificates::of(loaded)), ..of_secret(secret(1)) },
        0,
    );
    let honest = node(of_secret(secret(1)), 0);
    for (from, to) in [(&thief, &honest), (&honest, &thief)] {
        assert!(
            meet(from, to)
                .unwrap_err()
                .contains("does not belong to the key that has signed the handshake")
        );
    }
}

#[test]
fn only_nodes_accept_an_expired_node_and_only_for_a_week() {
    let files = || of_files(&pem(&secret(1).issue_node("n", &[], day(-10), day(-3)).unwrap()));
    let expired = node(files(), 0);
    assert_eq!(expired.own().warning.unwrap(), "the certificate expired 3 days ago; replace it");
    assert_eq!(
        meet(&client(of_secret(secret(1))), &expired).unwrap_err(),
        "the certificate of a.example:1 expired 3 days ago; replace it"
    );
    for (days, is_accepted) in [(3, true), (5, false)] {
        let peer = node(of_secret(secret(1)), days);
        assert_eq!(meet(&peer, &expired).is_ok(), is_accepted);
        assert_eq!(
            matches!(meet(&expired, &peer).unwrap().caller, Caller::Node { .. }),
            is_accepted
        );
    }
    assert_eq!(
        Tls::new(as_node(files(), || day(5))).err().unwrap().message(),
        "the certificate of this node expired 8 days ago; replace it"
    );
}

#[test]
fn nodes_with_a_secret_accept_each_other_while_their_clocks_say_1970() {
    let [one, other] = [(); 2].map(|()| Tls::new(as_node(of_secret(secret(1)), || 5000)).unwrap());
    assert!(matches!(meet(&one, &other).unwrap().caller, Caller::Node { .. }));
}

#[test]
fn a_node_renews_its_own_certificate() {
    let clock = Arc::new(AtomicU64::new(day(-400)));
    let read = clock.clone();
    let server =
        Tls::new(as_node(of_secret(secret(1)), move || read.load(Ordering::Relaxed))).unwrap();
    assert!(meet(&client(of_secret(secret(1))), &server).is_err());
    clock.store(day(0), Ordering::Relaxed);
    assert!(meet(&client(of_secret(secret(1))), &server).is_ok());
}

#[test]
fn a_company_certificate_is_a_node_only_by_a_name_that_is_reserved_for_nodes() {
    let authority = company("ca", &[], true, None);
    let of = |name, host, names: &[&str]| {
        let files = Pem {
            authorities: Some(authority.certificate.clone()),
            ..pem(&company(name, &[host], false, Some(("ca", &authority))))
        };
        Credentials {
            node_names: names.iter().map(|name| (*name).to_owned()).collect(),
            ..of_files(&files)
        }
    };
    let is_node = |from, to| {
        matches!(
            meet(&client(from), &node(to, 0)).unwrap().caller,
            Caller::Node { store: None, .. }
        )
    };
    assert!(is_node(of("b", NODE_HOST, &[]), of("a", NODE_HOST, &[])));
    for host in ["a.example", "*.example", "*.kontiki.internal", "::1"] {
        assert!(!is_node(of("wiki", host, &[]), of("a", NODE_HOST, &[])), "{host}");
        assert!(!is_node(of("wiki", host, &[]), of("kv-1", "a.example", &["kv-*"])), "{host}");
    }
    let unnamed = Tls::new(as_node(of("a", "a.example", &[]), || day(0))).err().unwrap();
    assert!(unnamed.message().contains("give all nodes --node-names"), "{unnamed}");
    assert!(
        meet(
            &node(Credentials { secret: Some(secret(1)), ..of("kv-1", "x", &["kv-*"]) }, 0),
            &node(of_secret(secret(1)), 0)
        )
        .is_ok()
    );
    assert!(is_node(of("kv-2", "elsewhere", &["kv-*"]), of("kv-1", "foreign.host", &["kv-*"])));
    assert_eq!(
        meet(&client(of("ann", "ann", &[])), &node(of("shop", "shop.example", &["shop"]), 0))
            .unwrap_err(),
        "the certificate of a.example:1 has no subjectAltName for a.example, and names `shop`, \
         `shop.example`; connect by a host that it lists, or give --node-names"
    );
}

#[test]
fn a_listed_self_signed_certificate_vouches_only_for_itself() {
    let ann = company("ann", &[], false, None);
    let listed = of_files(&Pem { authorities: Some(ann.certificate.clone()), ..Pem::default() });
    let server = node(Credentials { secret: Some(secret(1)), ..listed }, 0);
    let caller = |issued: &Issued| meet(&client(of_files(&pem(issued))), &server).unwrap().caller;
    assert_eq!(caller(&ann), Caller::Certified(vec!["ann".into()]));
    assert!(matches!(caller(&company("root", &[], false, Some(("ann", &ann)))), Caller::Key(_)));
}

#[test]
fn replacements_that_do_not_fit_leave_the_former_certificate() {
    let [first, second] =
        [100, 200].map(|days| pem(&secret(1).issue_node("n", &[], day(0), day(days)).unwrap()));
    let credentials = of_files(&first);
    let files = credentials.certificates.clone().unwrap();
    let server = node(credentials, 0);
    let before = server.own();
    let refused = files.replace(&Pem { key: first.key.clone(), ..second.clone() }).unwrap_err();
    assert_eq!(
        refused.message(),
        "the private key does not belong to the certificate; give a matching pair"
    );
    files.replace(&pem(&secret(1).issue(&Holder::User("ann"), day(0), day(1)).unwrap())).unwrap();
    let warning = "the former certificates stay in use: the certificate of this node is not for a \
                   server; a node needs one with extendedKeyUsage serverAuth";
    assert_eq!(server.own(), Own { warning: Some(warning.into()), ..before.clone() });
    let nameless = company("n", &["other.host"], false, None);
    let nameless = Pem { authorities: Some(nameless.certificate.clone()), ..pem(&nameless) };
    for (worse, why) in [
        (pem(&secret(1).issue_node("n", &[], day(-9), day(-1)).unwrap()), "has expired"),
        (nameless, "--node-names"),
    ] {
        files.replace(&worse).unwrap();
        assert!(server.own().warning.unwrap().contains(why) && server.own().key == before.key);
    }
    files.replace(&second).unwrap();
    assert!(server.own().expires_ms > before.expires_ms && server.own().warning.is_none());
    let shown = meet(&server, &node(of_secret(secret(1)), 0)).unwrap().caller;
    assert_eq!(shown, Caller::Node { key: server.own().key.unwrap(), store: None });
}

#[test]
fn a_certificate_is_due_in_its_last_quarter_and_at_most_30_days_ahead() {
    for (issued, expires, is_due) in
        [(0, 7, false), (-5, 2, false), (-6, 1, true), (-300, 31, false), (-300, 29, true)]
    {
        let files = pem(&secret(1).issue_node("n", &[], day(issued), day(expires)).unwrap());
        assert_eq!(
            node(of_files(&files), 0).own().warning.is_some(),
            is_due,
            "from day {issued} to day {expires}"
        );
    }
}

#[test]
fn files_are_taken_as_people_save_them() {
    let Issued { certificate, key } = secret(1).issue_node("n", &[], day(0), day(1)).unwrap();
    let all = [secret(1).authority_pem().unwrap().trim(), certificate.trim(), &key].concat();
    for text in [
        format!("\u{feff}{}", all.replace('\n', "\r\n")),
        format!("subject=CN = n\n{all}").replace('\n', " \n    "),
    ] {
        let server = node(of_files(&pem(&Issued { certificate: text.clone(), key: text })), 0);
        assert!(meet(&client(of_secret(secret(1))), &server).is_ok());
    }
    let saved = format!("\u{feff}# production\r\n \"{}\" \r\n\r\n", secret(1).expose());
    assert_eq!(Secret::from(saved).authorities().unwrap(), secret(1).authorities().unwrap());
}

proptest! {
    #[test]
    fn a_mistyped_line_is_refused_and_not_repeated(
        seed: [u8; 32],
        at in 0..60_usize,
        typed in "[a-zA-Z0-9]"
    ) {
        let secret = Secret::from_bytes(seed);
        let token = UserToken::from_bytes(seed, &[4; 65], Some(1));
        for line in [secret.expose(), token.expose()] {
            let wrong = [&line[..at], &typed, &line[at + 1..]].concat();
            let errors: Vec<_> = [wrong.parse::<Secret>().err(), wrong.parse::<UserToken>().err()]
                .into_iter()
                .flatten()
                .collect();
            prop_assert_eq!(errors.len(), if wrong == line { 1 } else { 2 });
            prop_assert!(errors.iter().all(|error| !error.message().contains(&wrong[20..40])));
        }
    }

    #[test]
    fn a_line_of_any_length_is_read_or_refused(
        bytes in proptest::collection::vec(any::<u8>(), 0..110)
    ) {
        prop_assert_eq!(line::SECRET.write(&bytes).parse::<Secret>().is_ok(), bytes.len() == 32);
        prop_assert_eq!(
            line::TOKEN.write(&bytes).parse::<UserToken>().is_ok(),
            [40, 105].contains(&bytes.len())
        );
    }

    #[test]
    fn a_changed_certificate_proves_no_identity(at: prop::sample::Index, flip in 1..=255_u8) {
        let issued = secret(1).issue_node("n", &[], day(0), day(1)).unwrap();
        let mut der = certificates::identity(&issued).unwrap().cert[0].to_vec();
        *at.get_mut(&mut der) ^= flip;
        let trust = verify::Trust::new(
            crate::provider::provider().unwrap(),
            &certificates::authorities(&secret(1).authority_pem().unwrap()).unwrap(),
            &[],
            false,
        )
        .unwrap();
        prop_assert!(matches!(
            trust.examine(&[der.into()], day(0)).0.caller,
            Caller::Anonymous | Caller::Key(_)
        ));
    }

    #[test]
    fn a_star_stands_for_text_within_one_label(
        before in "[a.å]{0,3}",
        middle in "[a./å]{0,3}",
        after in "[a.å]{0,3}"
    ) {
        let is_match =
            verify::matches(&format!("{before}*{after}"), &format!("{before}{middle}{after}"));
        prop_assert_eq!(is_match, !middle.contains(['.', '/']));
    }
}
