//! Tests the text form of tokens, and the classification of errors. It imports only from
//! `kontiki-client`.

use kontiki_client::admin::{ClusterId, PartitionId};
use kontiki_client::{Error, ErrorKind, Mark, Token, Version};
use proptest::prelude::*;

const TOKEN: &str = "07070707-0707-0707-0707-070707070707/2@9,10@11";

#[test]
fn golden_text() {
    let seen = [(PartitionId(2), Version(9)), (PartitionId(10), Version(11))].into();
    let token = Token { seen, cluster: Some(ClusterId([7; 16])) };
    assert_eq!(token.to_string(), TOKEN);
    assert_eq!(format!(" {TOKEN}\r\n").parse(), Ok(token));
    let mark = "0107070707070707070707070707070707050000";
    assert_eq!(mark.parse::<Mark>().unwrap().to_string(), mark);
}

#[test]
fn a_malformed_token_gets_a_short_error() {
    for text in [
        "2",
        "2@",
        "@9",
        "2@-1",
        "2@9,,3@1",
        ",",
        "/",
        "07/2@9",
        "2@18446744073709551616",
        &"9".repeat(10_000),
    ] {
        let message = text.parse::<Token>().expect_err(text).to_string();
        assert!(message.contains("give the whole token") && message.len() < 300, "{message}");
    }
}

/// The expected values come from the table in the manual.
#[test]
fn errors_are_classified_as_documented() {
    use ErrorKind::*;

    let manual = include_str!("../../../docs/reference/errors.md");
    for kind in [
        ConditionFailed,
        Invalid,
        Session,
        Version,
        HistoryChanged,
        Unavailable,
        Overloaded,
        Ambiguous,
        Storage,
        Config,
        Stopped,
        Internal,
        Denied,
        Conflict,
        LeaseEnded,
        NoNamespace,
        QuotaExceeded,
    ] {
        let mut rows = manual.lines().map(|line| line.split(" | ").collect::<Vec<_>>());
        let row = rows
            .find(|row| row.len() == 5 && row[0].contains(&format!("`{kind:?}`")))
            .expect("each kind has a row");
        let error = Error::new(kind, "");
        let answers = [error.may_have_applied(), error.is_retryable(), error.is_transient()];
        assert_eq!(answers, [1, 2, 3].map(|column| row[column] == "yes"), "{kind:?}");
        assert!(
            !(error.is_retryable() && error.may_have_applied()),
            "a retry after {kind:?} could apply a write twice"
        );
    }
}

proptest! {
    #![proptest_config(super::seeded())]

    #[test]
    fn tokens_round_trip(
        cluster in any::<Option<[u8; 16]>>(),
        seen in prop::collection::vec(any::<(u64, u64)>(), 0..4)
    ) {
        let seen = seen
            .into_iter()
            .map(|(partition, version)| (PartitionId(partition), Version(version)))
            .collect();
        let token = Token { seen, cluster: cluster.map(ClusterId) };
        prop_assert_eq!(token.to_string().parse(), Ok(token));
    }

    #[test]
    fn damaged_text_is_an_error_or_a_usable_token(
        at in 0..TOKEN.len(),
        noise in "[0-9@,/ é-]{0,4}|.{0,8}"
    ) {
        if let Ok(token) = format!("{}{noise}{}", &TOKEN[..at], &TOKEN[at + 1..]).parse::<Token>() {
            prop_assert_eq!(token.to_string().parse(), Ok(token));
        }
        prop_assert!(noise.parse::<Mark>().is_err());
    }
}
