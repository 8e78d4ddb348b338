//! The tokens that etcd clients get for a password: `USER.TIME.SIGNATURE`. The signature is an
//! HMAC-SHA256 with a key that all nodes have, so every node accepts a token, and no login is
//! stored.

use aws_lc_rs::hmac;
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use kontiki_types::Error;

use crate::line;

/// Generates a key for signing tokens.
pub fn new_key() -> Result<[u8; 32], Error> {
    line::random()
}

/// Returns the token of a user who logged in at `issued_ms`. `stamp` identifies the user's current
/// password.
pub fn sign(key: &[u8; 32], user: &str, stamp: u64, issued_ms: u64) -> String {
    let claims = format!("{}.{issued_ms}", URL_SAFE_NO_PAD.encode(user));
    let signature =
        hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, key), format!("{claims}.{stamp}").as_bytes());
    format!("{claims}.{}", URL_SAFE_NO_PAD.encode(signature.as_ref()))
}

/// Returns the user and the issue time of a token, or `None` if the token is not genuine.
/// `stamp_of` returns the stamp of a user's current password.
pub fn verify(
    key: &[u8; 32],
    token: &str,
    stamp_of: impl FnOnce(&str) -> Option<u64>,
) -> Option<(String, u64)> {
    let mut parts = token.split('.');
    let user = String::from_utf8(URL_SAFE_NO_PAD.decode(parts.next()?).ok()?).ok()?;
    let issued_ms: u64 = parts.next()?.parse().ok()?;
    let expected = sign(key, &user, stamp_of(&user)?, issued_ms);
    crate::secret::is_same_secret(token, &expected).then_some((user, issued_ms))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::*;

    proptest! {
        #![proptest_config(ProptestConfig {
            rng_seed: RngSeed::Fixed(7),
            ..ProptestConfig::default()
        })]

        #[test]
        fn only_an_unchanged_token_with_its_key_and_stamp_is_accepted(
            user in ".{1,20}",
            issued_ms in any::<u64>(),
            at in any::<usize>(),
            inserted in "[ -~]{1,2}",
        ) {
            let token = sign(&[1; 32], &user, 5, issued_ms);
            prop_assert_eq!(verify(&[1; 32], &token, |_| Some(5)), Some((user, issued_ms)));
            prop_assert_eq!(verify(&[2; 32], &token, |_| Some(5)), None);
            prop_assert_eq!(verify(&[1; 32], &token, |_| Some(6)), None);
            prop_assert_eq!(verify(&[1; 32], &token, |_| None), None);
            let (before, after) = token.split_at(at % token.len());
            for changed in [
                format!("{before}{inserted}{after}"),
                format!("{before}{}", &after[1..]),
                before.to_owned(),
            ] {
                prop_assert_eq!(verify(&[1; 32], &changed, |_| Some(5)), None);
            }
        }
    }
}
