//! Parses a chain of certificates, the leaf first, and validates it as a path. Signatures are not
//! checked, so that mutations reach the rules behind them.
#![cfg_attr(fuzzing, no_main)]
#![allow(
    warnings,
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "it uses a part of the included files"
)]

#[path = "../../../crates/kontiki-tls/src/names.rs"]
mod names;
#[path = "../../../crates/kontiki-tls/src/path.rs"]
mod path;
#[path = "../../../crates/kontiki-tls/src/signature.rs"]
mod signature;
#[path = "../../../crates/kontiki-tls/src/x509.rs"]
mod x509;

use x509_cert::der::{Reader as _, SliceReader};

use self::path::{Path, Usage};
use self::x509::Parsed;

const NOW_MS: u64 = 1_800_000_000_000;

libfuzzer_sys::fuzz_target!(|input: &[u8]| {
    let mut reader = SliceReader::new(input).expect("the input is small");
    let chain: Vec<_> =
        std::iter::from_fn(|| Parsed::from_der(reader.tlv_bytes().ok()?).ok()).collect();

    for (at, certificate) in chain.iter().enumerate() {
        let issuer = chain.get(at + 1).unwrap_or(certificate);
        let _ = (certificate.identifies(issuer), certificate.claims_self_signature());
        let _ = (
            signature::check_key(certificate, &[]),
            signature::is_signed_by(certificate, issuer, &[]),
        );

        let shown = certificate.shown() + &certificate.shown_issuer();
        assert!(
            !shown.contains(|c: char| c.is_ascii_control()),
            "a name could forge a log line: {shown:?}"
        );
    }

    for (usage, first_listed) in
        [(Usage::Server, 1), (Usage::Client, chain.len().saturating_sub(1))]
    {
        let path = Path { certificates: chain.iter().collect(), first_listed };
        let _ = (path.check(usage), path.check_dates(NOW_MS, 0));
    }
});
