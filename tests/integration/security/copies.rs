//! Files with data are private, and a user who may not read one is told so.

use kontiki_tests::processes::{Cluster, Cuts};

use super::files::shell;

#[tokio::test(flavor = "multi_thread")]
async fn other_users_can_read_no_file_with_data_even_in_a_folder_that_is_open_to_all() {
    let cluster = Cluster::start(1, Cuts::Even(1)).await;
    let script = "umask 022; mkdir -p open/backup open/restored; cd open
        { kontiki put k v; kontiki export rows; kontiki backup --to backup; kontiki restore --from backup --data restored; } >&2
        stat -c %a rows
        find . -type d ! -perm -o=x -prune -o -type f ! -empty -perm -o=r -print";
    assert_eq!(shell(&cluster, script).await.expect_ok(), "600\n");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_latest_backup_is_not_passed_over_because_it_may_not_be_read() {
    let cluster = Cluster::start(1, Cuts::Even(1)).await;
    let make = "for day in monday tuesday; do kontiki put day $day; kontiki backup --to all/$day; \
                done; mkdir -m 0 all/lost+found";
    shell(&cluster, make).await.expect_ok();

    // Without its capabilities, root obeys permissions too.
    let user = r#"[ $UID != 0 ] || kontiki() { setpriv --bounding-set=-all "$PROGRAM" "$@"; }"#;
    let verify = async |at: &str| {
        shell(&cluster, &format!("{user}; kontiki backup verify all --at {at}")).await
    };
    for (path, mode) in [("", "000"), ("", "400"), ("MANIFEST", "000"), ("parts", "000")] {
        shell(&cluster, &format!("chmod {mode} all/tuesday/{path}")).await.expect_ok();
        verify("latest").await.expect_failure(5, &["tuesday", "cannot be read", "--at monday/"]);
        verify("monday/").await.expect_ok();
        shell(&cluster, &format!("chmod 700 all/tuesday/{path}")).await.expect_ok();
    }
    verify("latest").await.expect_ok();
    shell(&cluster, "rmdir all/lost+found").await.expect_ok();
}
