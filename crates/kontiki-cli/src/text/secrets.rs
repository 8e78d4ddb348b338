//! Recognises text that no message may quote.

/// What a message says in place of a value that may hold a credential.
pub const NOT_SHOWN: &str = "seems to hold a password or a secret, so it is not shown; an address \
                             is only HOST:PORT, and a credential belongs in a file or a variable";

/// Whether a text holds a secret, a token or a private key.
pub fn is_confidential(text: &str) -> bool {
    let is_body = |rest: &str| {
        rest.chars().take_while(|c| c.is_ascii_alphanumeric() || "-_".contains(*c)).count() >= 40
    };
    let is_hex_secret =
        |word: &str| word.len() == 64 && word.bytes().all(|byte| byte.is_ascii_hexdigit());
    text.contains("PRIVATE KEY")
        || text.split(|c: char| c.is_whitespace() || ",=\"'`".contains(c)).any(is_hex_secret)
        || ["kontiki_secret_", "kontiki_token_"]
            .iter()
            .any(|prefix| text.split(prefix).skip(1).any(is_body))
}

/// Whether a value is confidential, or is an address with a login or a query.
pub fn may_hold_credential(value: &str) -> bool {
    // The read level `at-least:3@17` is no login.
    let has_login = value.rsplit_once('@').is_some_and(|(login, _)| login.contains(':'))
        && !value.contains("at-least:");
    let has_query = value.split_once("://").is_some_and(|(_, rest)| rest.contains('?'));
    has_login || has_query || is_confidential(value)
}
