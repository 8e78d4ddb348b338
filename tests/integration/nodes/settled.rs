//! Tests settings that apply only when a cluster is created, on a node whose cluster already
//! exists.

use kontiki_tests::processes::Server;

#[tokio::test(flavor = "multi_thread")]
async fn a_setting_that_has_no_effect_any_more_says_so() {
    let folder = tempfile::tempdir().expect("a folder");
    let mut server =
        Server::alone(folder.path()).with("--replicas", "1").with("--cluster-name", "prod");
    for (replicas, partitions) in [("1", "2"), ("3", "4")] {
        server.set("--replicas", replicas);
        server.set("--partitions", partitions);
        server.start();
        server.ready().await.unwrap_or_else(|why| panic!("{why}"));
        if replicas == "3" {
            server
                .says(
                    "replicas is 3, which has no effect: this cluster was created with 1",
                    "panicked",
                )
                .await;
            server.says("lacks 2 of their split keys", "panicked").await;
        }
        assert!(server.stop().await.success());
    }
    let said = server.log_text();
    assert_eq!(said.matches("no effect").count(), 2, "what is as it was is not mentioned:\n{said}");

    server.remove("--cluster-name");
    server.start();
    server.ready().await.unwrap_or_else(|why| panic!("its directory has the name: {why}"));
    assert!(server.stop().await.success());
    server.add("--cluster-name", "kontiki");
    let (code, said) = server.refuses().await;
    assert!(code == Some(5) && said.contains("belongs to cluster `prod`"), "{code:?}: {said}");
}
