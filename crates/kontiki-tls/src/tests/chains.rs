//! Tests real handshakes with a company's own certificate authorities: each authority's
//! constraints, the grace period after expiry, and the error messages.

use kontiki_types::access::{Caller, Proof};
use kontiki_types::limits::CHAIN_SIGNATURES_MAX;
use rustls::sign::CertifiedKey;

use super::forge::{CLIENT_AUTH, Draft, Key, SERVER_AUTH, der, issued, pem, signed};
use super::{as_node, client, day, meet, node, of_files};
use crate::certificates::identity;
use crate::issue::DAY_MS;
use crate::{Credentials, Guard as _, Issued, Pem, Tls};

/// A company's PKI: a root authority, the other authorities in the trusted list, and the name
/// patterns of nodes.
struct Company {
    root: Draft,
    listed: Vec<Vec<u8>>,
    node_names: Vec<String>,
}

impl Company {
    fn new(node_names: &[&str]) -> Self {
        let root = Draft::authority("Company");
        Self {
            listed: signed(&[&root]),
            root,
            node_names: node_names.iter().map(ToString::to_string).collect(),
        }
    }

    fn credentials(&self, Issued { certificate, key }: Issued) -> Credentials {
        let files = Pem {
            certificate: Some(certificate),
            key: Some(key),
            authorities: Some(pem(&self.listed)),
        };
        Credentials { node_names: self.node_names.clone(), ..of_files(&files) }
    }

    /// The credentials of a leaf below some intermediate authorities.
    fn holder(&self, chain: &[&Draft]) -> Credentials {
        self.credentials(issued(&[chain, &[&self.root]].concat()))
    }

    fn node(&self, days: i64) -> Tls {
        node(self.holder(&[&node_draft()]), days)
    }

    fn proof(&self, chain: &[&Draft]) -> Proof {
        meet(&client(self.holder(chain)), &self.node(0)).unwrap()
    }

    /// Asserts that a caller with this chain is identified only by its public key, and returns why
    /// its certificate was not accepted.
    fn flaw(&self, chain: &[&Draft]) -> String {
        let proof = self.proof(chain);
        assert!(matches!(proof.caller, Caller::Key(_)), "{proof:?}");
        proof.flaw.unwrap()
    }
}

fn node_draft() -> Draft {
    Draft::leaf("kv-1").alt_names(&["DNS:n1.kv.example", "DNS:a.example"])
}

#[track_caller]
fn assert_says(text: &str, words: &str) {
    assert!(text.contains(words), "{text}");
}

#[test]
fn tls_1_2_is_spoken_only_where_it_is_allowed_and_proves_the_same_names() {
    let company = Company::new(&["*.kv.example"]);
    let with_key = |algorithm| Draft { key: Key::of_openssl(algorithm), ..Draft::leaf("ann") };
    let others = ["RSA", "ED25519", "EC -pkeyopt ec_paramgen_curve:P-384"].map(with_key);
    for leaf in others.into_iter().chain([Draft::version_1("ann")]) {
        let old = client(company.holder(&[&leaf])).only_tls12();
        let server = company.node(0);
        assert_says(&meet(&old, &server).unwrap_err(), "does not speak TLS 1.2");
        server.allow_tls12();
        assert_eq!(meet(&old, &server).unwrap().caller, Caller::Certified(vec!["ann".into()]));
    }
    let caller = client(company.holder(&[&Draft::leaf("ann")]));
    let old = company.node(0).only_tls12();
    assert_says(&meet(&caller, &old).unwrap_err(), "does not speak TLS 1.3");
    caller.allow_tls12();
    assert_eq!(meet(&caller, &old).unwrap().caller, Caller::Certified(vec!["ann".into()]));
}

#[test]
fn tls_1_2_refuses_a_certificate_whose_key_the_caller_lacks() {
    let company = Company::new(&["*.kv.example"]);
    let [ann, bob] =
        ["ann", "bob"].map(|name| identity(&issued(&[&Draft::leaf(name), &company.root])).unwrap());
    let mismatched = CertifiedKey::new(ann.cert.clone(), bob.key.clone());
    let old =
        client(company.holder(&[&Draft::leaf("bob")])).only_tls12_showing(Some(mismatched.into()));
    let server = company.node(0);
    server.allow_tls12();
    assert!(meet(&old, &server).is_err());
}

#[test]
fn a_name_outside_the_constraints_makes_no_node_in_whichever_field_it_stands() {
    let company = Company::new(&["*.kv.example", "kv-*", "10.0.0.*", "spiffe://kv.example/*"]);
    let team = Draft::authority("Team").constraints(&["DNS:team.example"], &[]);
    let server = |name: &str, more: &[&str]| {
        Draft::leaf(name)
            .alt_names(&[&["DNS:web.team.example"], more].concat())
            .purposes(&[SERVER_AUTH])
    };
    let outside = "names `n7.kv.example`, which is not permitted by the name constraints of the \
                   authority `Team`";
    for leaf in [
        server("n7.kv.example", &[]),
        server("web", &["DNS:n7.kv.example"]),
        server("web", &["URI:n7.kv.example"]),
    ] {
        assert_says(&company.flaw(&[&leaf, &team]), outside);
    }
    let impostor = node(
        Credentials {
            node_names: vec!["web.team.example".into()],
            ..company.holder(&[&server("n7.kv.example", &[]), &team])
        },
        0,
    );
    assert_says(
        &meet(&client(company.holder(&[&Draft::leaf("ann")])), &impostor).unwrap_err(),
        outside,
    );

    let foreign = "would give it all rights, but the name constraints of the authority `Team` \
                   leave out the node `n1.kv.example`";
    for leaf in [
        server("kv-7", &[]),
        server("web", &["IP:10.0.0.7"]),
        server("web", &["URI:spiffe://kv.example/n7"]),
        Draft::leaf("root"),
    ] {
        assert_says(&company.flaw(&[&leaf, &team]), foreign);
    }
    let user = Draft::leaf("billing.example").alt_names(&["DNS:web.team.example"]);
    assert_eq!(
        company.proof(&[&user, &team]).caller,
        Caller::Certified(vec!["web.team.example".into()])
    );
    assert_eq!(
        company.proof(&[&Draft::leaf("ann"), &team]).caller,
        Caller::Certified(vec!["ann".into()])
    );
}

#[test]
fn an_authority_that_is_constrained_to_the_cluster_makes_nodes_and_root() {
    let company = Company::new(&["kv-*"]);
    let own = Draft::authority("Store").constraints(&["DNS:kv.example", "dirName:Example"], &[]);
    let peer = Draft::leaf("kv-2").alt_names(&["DNS:n2.kv.example"]);
    assert!(matches!(company.proof(&[&peer, &own]).caller, Caller::Node { .. }));
    assert_eq!(
        company.proof(&[&Draft::leaf("root"), &own]).caller,
        Caller::Certified(vec!["root".into()])
    );
}

#[test]
fn the_limits_of_an_authority_hold_whether_or_not_it_is_listed() {
    let sub = || Draft::authority("Sub");
    let root = Draft::leaf("root").purposes(&[CLIENT_AUTH]);
    for (limited, why) in [
        (sub().valid(-100, -3), "`Sub`, which expired 3 days ago"),
        (sub().valid(3, 100), "`Sub`, which becomes valid in 3 days"),
        (
            sub().purposes(&[SERVER_AUTH]),
            "`Sub`, which may not certify clients, as its extendedKeyUsage lacks clientAuth",
        ),
        (
            sub().key_usage(0x80),
            "`Sub`, which may not sign certificates, as its keyUsage lacks keyCertSign",
        ),
        (
            Draft::leaf("Sub"),
            "`Sub`, which may not sign certificates, as it lacks basicConstraints CA:TRUE",
        ),
        (
            sub().may_sign(Some(0)),
            "`Sub`, which has a path length of 0, but the number of authorities below it is 1",
        ),
        (
            sub().with("1.2.3.4", true, der(0x05, b"")),
            "`Sub`, which has the critical extension 1.2.3.4",
        ),
        (
            sub().constraints(&[], &["dirName:Example"]),
            "is excluded by the name constraints of the authority `Sub`",
        ),
    ] {
        let mut company = Company::new(&["*.kv.example"]);
        let lower = Draft::authority("Lower");
        for also_listed in
            [None, Some(limited.signed_by(&company.root)), Some(lower.signed_by(&limited))]
        {
            company.listed.extend(also_listed);
            assert_says(&company.flaw(&[&root, &lower, &limited]), why);
        }
    }
}

#[test]
fn an_intermediate_authority_may_be_listed_alone_and_a_root_beside_its_expired_certificate() {
    let mut company = Company::new(&["*.kv.example"]);
    let issuing = Draft::authority("Issuing");
    company.listed.insert(0, signed(&[&company.root.clone().valid(-100, -50)]).remove(0));
    assert!(company.proof(&[&Draft::leaf("ann")]).until_ms > Some(day(99)));
    company.listed = vec![Draft { digest: "sha1", ..issuing.clone() }.signed_by(&company.root)];
    for also_listed in [Vec::new(), signed(&[&company.root])] {
        company.listed.extend(also_listed);
        let [one, other] =
            [(); 2].map(|()| node(company.credentials(issued(&[&node_draft(), &issuing])), 0));
        assert!(matches!(meet(&one, &other).unwrap().caller, Caller::Node { .. }));
    }
}

#[test]
fn a_root_without_basic_constraints_signs_no_leaf_but_may_be_listed_above_an_authority() {
    let mut company = Company::new(&["*.kv.example"]);
    let old = Draft::version_1("Old").key_usage(0x04);
    let issuing = Draft::authority("Issuing");
    company.listed.extend(signed(&[&issuing, &old]));
    let caller = |issuer: &Draft| {
        let holder = company.credentials(issued(&[&Draft::leaf("ann"), issuer]));
        meet(&client(holder), &company.node(0)).unwrap().caller
    };
    assert_eq!(caller(&issuing), Caller::Certified(vec!["ann".into()]));
    assert!(matches!(caller(&old), Caller::Key(_)));
}

#[test]
fn the_grace_begins_when_the_first_certificate_of_a_chain_expires() {
    for (expired, who) in
        ["certificate expired", "`Issuing`, which expired", "`Old`, which expired"]
            .into_iter()
            .enumerate()
    {
        let mut drafts = [node_draft(), Draft::authority("Issuing"), Draft::authority("Old")];
        drafts[expired].days.1 = -3;
        let mut company = Company::new(&["*.kv.example"]);
        company.listed.extend(signed(&[&drafts[2]]));
        let credentials = company.credentials(issued(&drafts.each_ref()));
        let late = node(credentials.clone(), 0);
        assert_eq!(late.own().warning.unwrap(), "the certificate expired 3 days ago; replace it");

        let proof = meet(&late, &company.node(3)).unwrap();
        assert!(
            matches!(proof.caller, Caller::Node { .. }) && meet(&company.node(3), &late).is_ok(),
            "{proof:?}"
        );
        assert!(
            proof.until_ms.unwrap().abs_diff(day(4)) < DAY_MS / 2,
            "the connection ends with the grace"
        );
        assert_says(&proof.flaw.unwrap(), who);

        assert_says(
            &meet(&late, &company.node(5)).unwrap().flaw.unwrap(),
            &format!("{who} 8 days ago"),
        );
        assert!(
            meet(&company.node(5), &late).is_err()
                && Tls::new(as_node(credentials, || day(5))).is_err()
        );
        assert_says(
            &meet(&client(company.holder(&[&Draft::leaf("ann")])), &late).unwrap_err(),
            "expired 3 days ago",
        );
    }
}

#[test]
fn the_connection_of_a_user_ends_when_its_authority_expires() {
    let proof = Company::new(&["*.kv.example"])
        .proof(&[&Draft::leaf("ann"), &Draft::authority("Users").valid(-1, 2)]);
    assert!(proof.until_ms.unwrap().abs_diff(day(2)) < DAY_MS / 2, "{proof:?}");
}

#[test]
fn a_refusal_names_its_cause_at_the_start_of_a_node_and_to_a_caller() {
    let company = Company::new(&["*.kv.example"]);
    let issuing = Draft::authority("Issuing");
    let below = |leaf: &Draft, issuer: &Draft| issued(&[leaf, issuer, &company.root]);
    let weak =
        Draft { key: Key::of_openssl("RSA -pkeyopt rsa_keygen_bits:1024"), ..issuing.clone() };
    let sha1 = |draft: &Draft| Draft { digest: "sha1", ..draft.clone() };
    let leaf = node_draft();

    let twins: Vec<_> = (0..CHAIN_SIGNATURES_MAX)
        .map(|_| Draft::authority("Issuing").signed_by(&company.root))
        .collect();
    let crowded = Issued {
        certificate: below(&leaf, &issuing).certificate + &pem(&twins),
        ..below(&leaf, &issuing)
    };
    for (files, why) in [
        (
            issued(&[&leaf, &issuing]),
            "`Issuing`, which is not trusted; if that is an intermediate authority, append its \
             certificate",
        ),
        (
            issued(&[&leaf, &Draft::authority("Company")]),
            "the known authority of that name has another key",
        ),
        (below(&sha1(&leaf), &issuing), "is signed with SHA-1, which is too weak"),
        (
            below(&leaf, &sha1(&issuing)),
            "depends on the authority `Issuing`, which is signed with SHA-1",
        ),
        (below(&leaf, &weak), "is signed by `Issuing`, which has an RSA key of 1024 bits"),
        (
            below(&leaf.clone().key_usage(0x04), &issuing),
            "has a keyUsage that does not allow a TLS server",
        ),
        (below(&leaf.clone().may_sign(None), &issuing), "is a CA certificate"),
        (
            below(&leaf.clone().with("2.5.29.15", true, der(0x05, b"")), &issuing),
            "malformed or repeated extension keyUsage",
        ),
        (
            below(&Draft { subject: issuing.subject.clone(), ..leaf.clone() }, &issuing),
            "has the same subject as its issuer",
        ),
        (crowded, "needs more than 64 signatures to be checked"),
    ] {
        let credentials = company.credentials(files);
        assert_says(
            Tls::new(as_node(credentials.clone(), || day(0))).err().unwrap().message(),
            why,
        );
        assert_says(&meet(&client(credentials), &company.node(0)).unwrap().flaw.unwrap(), why);
    }
}

#[test]
fn constraints_that_would_take_too_long_to_check_are_refused() {
    let names: Vec<_> = (0..400).map(|at| format!("DNS:n{at}.kv.example")).collect();
    let names: Vec<_> = names.iter().map(String::as_str).collect();
    let chain =
        [&Draft::leaf("ann").alt_names(&names), &Draft::authority("Many").constraints(&names, &[])];
    assert_says(
        &Company::new(&["*.kv.example"]).flaw(&chain),
        "too many to compare with 400 name constraints",
    );
}

#[test]
fn a_listed_authority_that_cannot_be_read_is_refused_if_it_may_limit_another() {
    let mut company = Company::new(&["*.kv.example"]);
    company.listed.push(der(0x30, der(0x02, [1])));
    company.node(0);
    company.listed.push(Draft::authority("Team").signed_by(&Draft::authority("Unreadable")));
    let Err(error) = Tls::new(company.holder(&[&node_draft()])) else {
        panic!("the authorities are accepted")
    };
    assert_says(error.message(), "cannot be read");
}
