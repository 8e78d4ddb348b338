//! The documents are read only as long as they are short.

use crate::documents;

/// Words of all documents together, as `wc -w` counts them.
const WORDS_MAX: usize = 32_800;

#[test]
fn the_documents_are_short_enough_to_be_read() {
    let mut words: Vec<_> = documents().into_iter().map(|(path, text)| (text.split_whitespace().count(), path)).collect();
    words.sort_by(|a, b| b.cmp(a));
    let sum: usize = words.iter().map(|(words, _)| words).sum();
    assert!(sum <= WORDS_MAX, "the documents have {sum} words, the limit is {WORDS_MAX}; shorten some: {:?}", &words[..5]);
}
