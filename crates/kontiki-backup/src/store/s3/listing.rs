//! Removes the objects that cannot belong to a backup from the response to a listing.
//!
//! `object_store` fails a whole listing if one key has an empty segment, `..` or a control
//! character, and it reports a folder marker as a file. Other users of a bucket may write any key.

use object_store::path::Path as Key;
use quick_xml::escape::unescape;

/// Returns the XML of a listing without the objects whose keys are not plain paths.
pub(super) fn without_odd_keys(xml: &str) -> String {
    let is_plain = |key: &str| Key::parse(key).is_ok_and(|parsed| parsed.as_ref() == key);
    // XML escapes `<` in text, so no key can contain a tag.
    let kept = xml.split_inclusive("</Contents>").map(|piece| {
        let Some((before, object)) = piece.split_once("<Contents>") else { return piece };
        let key = object.split_once("<Key>").and_then(|(_, rest)| rest.split_once("</Key>"));
        if key.is_none_or(|(key, _)| unescape(key).is_ok_and(|key| is_plain(&key))) {
            piece
        } else {
            before
        }
    });
    kept.collect()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use quick_xml::escape::escape;

    use super::*;

    fn listing(keys: &[String]) -> String {
        let object = |key: &String| {
            format!(
                "<Contents><Key>{}</Key></Contents>",
                escape(key.as_str()).replace('\u{1}', "&#x1;")
            )
        };
        format!("<List><Next>a//b</Next>{}</List>", keys.iter().map(object).collect::<String>())
    }

    proptest! {
        #[test]
        fn exactly_the_plain_keys_stay(
            mut keys in prop::collection::vec("([a./&é\n\u{1}]|</Contents>|<Key>){1,5}", 0..8)
        ) {
            let filtered = without_odd_keys(&listing(&keys));
            keys.retain(|key| {
                !key.contains(char::is_control)
                    && key.split('/').all(|part| !["", ".", ".."].contains(&part))
            });
            prop_assert_eq!(filtered, listing(&keys));
        }
    }
}
