//! Tests the listing of a location, and the choice of a backup by its time.

use std::sync::Arc;

use kontiki_types::{ClusterId, Error, ErrorKind};
use parking_lot::Mutex;

use super::bucket::{Bucket, Fate};
use super::{CLUSTER, remove, write, write_with};
use crate::format::origin::{Origin, Position};
use crate::report::time_of;
use crate::schedule::name;
use crate::{Location, Restore, list};

/// Writes two chains: a, b and c at 1, 2 and 3 s, and d and e at 4 and 5 s.
async fn two_chains(root: &Location) {
    for (name, ms, base) in [
        ("a", 1000, None),
        ("b", 2000, Some("a")),
        ("c", 3000, Some("b")),
        ("d", 4000, None),
        ("e", 5000, Some("d")),
    ] {
        write(root.join(name), CLUSTER, ms, base.map(|base| root.join(base)))
            .await
            .expect("written");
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
    let names = restore
        .verify()
        .await?
        .iter()
        .filter_map(|backup| backup.location.to_string().pop())
        .collect();
    Ok((names, notes.lock().clone()))
}

#[tokio::test]
async fn the_newest_backup_at_or_before_the_time_is_chosen_and_named() {
    let folder = tempfile::tempdir().expect("a folder");
    for root in [Location::directory(folder.path()), Bucket::default().sound().join("nightly")] {
        two_chains(&root).await;
        for (at_ms, expected) in [
            (Some(1000), "a"),
            (Some(2999), "ab"),
            (Some(3000), "abc"),
            (Some(4500), "d"),
            (None, "de"),
        ] {
            assert_eq!(chosen(&root, at_ms).await.expect("found").0, expected);
        }
        assert_eq!(chosen(&root.join("c"), Some(2500)).await.expect("found").0, "ab");
        assert_eq!(
            chosen(&root.join("c"), None).await.expect("found").0,
            "abc",
            "only its own chain counts"
        );
        let error = chosen(&root, Some(999)).await.expect_err("too early");
        assert_eq!(error.kind(), ErrorKind::Invalid);
        assert!(
            error
                .message()
                .contains("range from 1970-01-01T00:00:01.000Z to 1970-01-01T00:00:05.000Z"),
            "{error}"
        );

        remove(root.join("b/parts/000001")).await;
        remove(root.join("e/MANIFEST")).await;
        let error = chosen(&root, Some(3500)).await.expect_err("b is damaged");
        assert!(
            error.message().contains("/b is newer, and cannot be read")
                && error.message().ends_with("--at a/"),
            "{error}"
        );
        assert_eq!(chosen(&root, None).await.expect("e is unfinished").0, "d");
        let (names, notes) = chosen(&root, Some(1500)).await.expect("found");
        assert!(names == "a" && notes.contains("/a, from 1970-01-01T00:00:01.000Z"), "{notes}");
        let listed = list(&root).await.expect("listed");
        assert_eq!(
            listed.iter().map(|one| one.problem.is_none()).collect::<Vec<_>>(),
            [true, false, false, true, false]
        );
        assert_eq!((&listed[4].location, &listed[4].summary), (&root.join("e"), &None));
    }
}

#[tokio::test]
async fn a_second_cluster_is_offered_with_its_times_and_rows_even_if_the_first_is_damaged() {
    let root = Bucket::default().sound();
    two_chains(&root).await;
    write(root.join("f"), ClusterId([7; 16]), 6000, None).await.expect("written");
    let id = list(&root).await.expect("listed").remove(0).history.expect("a history");
    let error = chosen(&root, None).await.expect_err("it asks");
    let line = format!(
        "--history {id}  1970-01-01T00:00:01.000Z to 1970-01-01T00:00:05.000Z, cluster kontiki \
         ({CLUSTER}): 2 rows"
    );
    assert!(error.message().contains(&line), "{error}");
    assert_eq!(chosen(&root, Some(5500)).await.expect("only one had begun").0, "de");
    let restore = || Restore::new(&root);
    for good in [
        restore().history(&id),
        restore().history(CLUSTER.to_string()),
        restore().named("e/").at(time_of(1000)),
    ] {
        assert_eq!(good.verify().await.expect("found")[1].location, root.join("e"));
    }
    for (bad, words) in [
        (restore(), "--at latest"),
        (restore().history("7"), &line),
        (restore().history(&id).named("f"), "named `f`"),
    ] {
        assert!(bad.verify().await.expect_err(words).message().contains(words));
    }
    remove(root.join("a/parts/000001")).await;
    remove(root.join("d/parts/000001")).await;
    assert!(
        chosen(&root, None).await.expect_err("it still asks").message().contains("no whole backup")
    );
}

#[tokio::test]
async fn a_clock_that_was_ahead_hides_no_backup_and_one_that_was_behind_raises_a_question() {
    const FUTURE_MS: u64 = 9_000_000_000_000;
    let root = Bucket::default().sound();
    let add = async |name: &str, version_ms: u64, taken_ms: u64| {
        let origin = Origin { taken_ms: Some(taken_ms), ..Origin::default() };
        write_with(root.join(name), CLUSTER, version_ms, None, origin).await.expect("written");
    };
    add("a", 100_000, 100_000).await;
    add("b", FUTURE_MS, FUTURE_MS).await;
    add("c", FUTURE_MS + 1, 300_000).await;
    for (at_ms, name, note) in
        [(250_000, "a", "--at b/"), (350_000, "c", ""), (FUTURE_MS, "c", "is in the future")]
    {
        let (names, notes) = chosen(&root, Some(at_ms)).await.expect("found");
        assert!(names == name && notes.contains(note), "{names}: {notes}");
    }
    add("d", FUTURE_MS + 2, 5).await;
    let error = chosen(&root, Some(150_000)).await.expect_err("d holds later writes");
    assert!(error.message().contains("--at a/ or --at d/"), "{error}");
}

#[tokio::test]
async fn a_backup_is_not_chosen_if_its_date_its_history_or_its_rivals_are_unknown() {
    let refused = async |restore: Restore, words: &str| {
        let error = restore.verify().await.expect_err(words);
        assert!(error.message().contains(words), "{error}");
    };
    let bucket = Bucket::default();
    let root = bucket.sound();
    let slow = Origin { taken_ms: Some(100_000), ..Origin::default() };
    write_with(root.join("a"), CLUSTER, 200_000, None, slow).await.expect("written");
    refused(Restore::new(&root).at(time_of(150_000)), "may hold writes up to").await;
    refused(Restore::new(&root).named("elsewhere/a"), "no backup named").await;

    let former = ClusterId([7; 16]);
    write(root.join(name::new(1000, true, former)), former, 1000, None).await.expect("written");
    let (archived, _) = bucket.client(|_, request| {
        if request.starts_with("get 1970") { Fate::Archived } else { Fate::Succeeds }
    });
    refused(Restore::new(archived).latest(), "a backup of another cluster").await;

    // The manual backup c may be from before or after the revert.
    for (name, ms, history) in
        [("b", 300_000, Some(1)), ("c", 400_000, None), ("d", 500_000, Some(2))]
    {
        let origin = Origin {
            position: history.map(|history| Position { history, sequence: ms }),
            ..Origin::default()
        };
        write_with(root.join(name), CLUSTER, ms, None, origin).await.expect("written");
    }
    assert_eq!(
        Restore::new(&root).history("00000001").verify().await.expect("found")[0].location,
        root.join("b")
    );
}

#[tokio::test]
async fn a_location_without_backups_and_a_url_as_a_path_are_named() {
    let folder = tempfile::tempdir().expect("a folder");
    assert!(list(folder.path()).await.expect("listed").is_empty());
    assert!(
        chosen(&folder.path().into(), None)
            .await
            .expect_err("empty")
            .message()
            .contains("holds no whole backup")
    );
    assert!(
        list(folder.path().join("missing"))
            .await
            .expect_err("missing")
            .message()
            .contains("looking for")
    );
    let error = list("s3://id:hidden@bucket").await.expect_err("a URL");
    assert!(
        error.message().contains("S3::location") && !error.message().contains("hidden"),
        "{error}"
    );
}

#[tokio::test]
async fn an_archived_backup_is_skipped_only_if_it_is_older_and_a_failed_request_is_an_error() {
    let bucket = Bucket::default();
    two_chains(&bucket.sound()).await;
    let root = |fate: Fate| {
        bucket
            .client(
                move |_, request| if request == "get d/MANIFEST" { fate } else { Fate::Succeeds },
            )
            .0
    };
    let error =
        chosen(&root(Fate::Archived), None).await.expect_err("the newest chain cannot be read");
    assert!(error.message().ends_with("give --at c/"), "{error}");
    let (names, notes) = chosen(&root(Fate::Archived), Some(3000)).await.expect("found");
    assert_eq!(names, "abc");
    assert!(notes.contains("/d is skipped") && notes.contains("InvalidObjectState"), "{notes}");
    assert_eq!(
        chosen(&root(Fate::Fails), None).await.expect_err("it may be whole").kind(),
        ErrorKind::Storage
    );
}
