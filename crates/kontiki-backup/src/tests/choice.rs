//! Tests the listing of a location, and the choice of a backup by its time.

use std::sync::Arc;

use kontiki_types::{Error, ErrorKind};
use parking_lot::Mutex;

use super::bucket::{Bucket, Fate};
use super::{CLUSTER, remove, write};
use crate::report::time_of;
use crate::{Location, Restore, list};

/// Writes two chains: a, b and c at 1, 2 and 3 s, and d and e at 4 and 5 s.
async fn two_chains(root: &Location) {
    for (name, ms, base) in
        [("a", 1000, None), ("b", 2000, Some("a")), ("c", 3000, Some("b")), ("d", 4000, None), ("e", 5000, Some("d"))]
    {
        write(root.join(name), CLUSTER, ms, base.map(|base| root.join(base))).await.expect("written");
    }
}

/// Returns the names of the chain that is chosen, and the notes.
async fn chosen(from: &Location, at_ms: Option<u64>) -> Result<(String, String), Error> {
    let notes = Arc::new(Mutex::new(String::new()));
    let noted = Arc::clone(&notes);
    let restore = Restore::new(from).on_note(move |note| noted.lock().push_str(note));
    let restore = match at_ms {
        Some(ms) => restore.at(time_of(ms)),
        None => restore.latest(),
    };
    let names = restore.verify().await?.iter().filter_map(|backup| backup.location.to_string().pop()).collect();
    Ok((names, notes.lock().clone()))
}

#[tokio::test]
async fn the_newest_whole_backup_at_or_before_the_time_is_chosen_and_named() {
    let folder = tempfile::tempdir().expect("a folder");
    for root in [Location::directory(folder.path()), Bucket::default().sound().join("nightly")] {
        two_chains(&root).await;
        for (at_ms, expected) in [(Some(1000), "a"), (Some(2999), "ab"), (Some(3000), "abc"), (Some(4500), "d"), (None, "de")] {
            assert_eq!(chosen(&root, at_ms).await.expect("found").0, expected);
        }
        assert_eq!(chosen(&root.join("c"), Some(2500)).await.expect("found").0, "ab");
        assert_eq!(chosen(&root.join("c"), None).await.expect("found").0, "abc", "only its own chain counts");
        let error = chosen(&root, Some(999)).await.expect_err("too early");
        assert_eq!(error.kind(), ErrorKind::Invalid);
        assert!(error.message().contains("range from 1970-01-01T00:00:01.000Z to 1970-01-01T00:00:05.000Z"), "{error}");

        remove(root.join("b/parts/000001")).await;
        remove(root.join("e/MANIFEST")).await;
        let (names, notes) = chosen(&root, Some(3500)).await.expect("found");
        assert_eq!(names, "a");
        assert!(notes.contains("/c is skipped: it depends on") && notes.contains("/a, from 1970-01-01T00:00:01.000Z"), "{notes}");
        let listed = list(&root).await.expect("listed");
        assert_eq!(listed.iter().map(|one| one.problem.is_none()).collect::<Vec<_>>(), [true, false, false, true, false]);
        assert_eq!((&listed[4].location, &listed[4].summary), (&root.join("e"), &None));
    }
}

#[tokio::test]
async fn a_location_without_backups_and_a_url_as_a_path_are_named() {
    let folder = tempfile::tempdir().expect("a folder");
    assert!(list(folder.path()).await.expect("listed").is_empty());
    assert!(chosen(&folder.path().into(), None).await.expect_err("empty").message().contains("holds no whole backup"));
    assert!(list(folder.path().join("missing")).await.expect_err("missing").message().contains("looking for"));
    let error = list("s3://id:hidden@bucket").await.expect_err("a URL");
    assert!(error.message().contains("S3::location") && !error.message().contains("hidden"), "{error}");
}

#[tokio::test]
async fn an_archived_backup_is_skipped_but_a_failed_request_is_an_error() {
    let bucket = Bucket::default();
    two_chains(&bucket.sound()).await;
    let root = |fate: Fate| bucket.client(move |_, request| if request == "get d/MANIFEST" { fate } else { Fate::Succeeds }).0;
    let (names, notes) = chosen(&root(Fate::Archived), None).await.expect("found");
    assert_eq!(names, "abc");
    assert!(notes.contains("/d is skipped") && notes.contains("InvalidObjectState"), "{notes}");
    assert_eq!(chosen(&root(Fate::Fails), None).await.expect_err("it may be whole").kind(), ErrorKind::Storage);
}
