//! Raw writes to the keys of typed tables.

use std::process::Stdio;

use kontiki::Client;
use kontiki_recipes::{SchemaError, Table};

use crate::Server;

#[tokio::test]
async fn raw_writes_leave_no_index_silently_wrong() {
    let server = Server::start(&[], &[], Stdio::null()).await;
    let folder = tempfile::tempdir().expect("a folder");
    let file = folder.path().join("old.jsonl").display().to_string();
    let ok = async |line: &str| server.ok(&line.split(' ').collect::<Vec<_>>()).await;
    let refused = async |line: &str| {
        let (code, _, err) = server.run(&line.split(' ').collect::<Vec<_>>()).await;
        assert!(
            code == Some(2) && err.contains("the table `users` has indexes (mail)"),
            "{line}: {code:?} {err}"
        );
    };

    let client = Client::connect([server.addr.clone()]).await.expect("connects");
    let users = Table::<u64, String>::new(&client, "users").expect("a table").version(1);
    let by_mail = users.unique_index("mail", String::clone).expect("an index");
    let owner = async || {
        by_mail
            .get("anna")
            .await
            .map(|row| row.map(|(id, _)| id))
            .map_err(|error| SchemaError::of(&error))
    };
    users.put(&7, &"anna".to_owned()).await.expect("written");
    ok(&format!("export {file} --prefix users/")).await;

    // A whole table can be deleted and copied, and an index that is no longer declared can be
    // removed.
    ok("delete --prefix users/").await;
    ok(&format!("import {file}")).await;
    ok(&format!("import {file}")).await;
    ok("delete --prefix users/.index/former/").await;
    assert_eq!(owner().await, Ok(Some(7)));

    users.delete(&7).await.expect("deleted");
    users.put(&9, &"anna".to_owned()).await.expect("written");
    for line in [
        "put users/.rows/x 1",
        "add users/.rows/x",
        "delete users/.rows/x",
        "delete --prefix users/.index/",
    ] {
        refused(line).await;
    }
    refused("delete --range a users/.rows/x").await;
    refused(&format!("import {file}")).await;
    assert_eq!((owner().await, users.range(..).count().await.ok()), (Ok(Some(9)), Some(1)));

    ok(&format!("import {file} --force")).await;
    assert_eq!(owner().await, Err(Some(SchemaError::UnfinishedIndex)));
    users.delete(&9).await.expect("deleted");
    users.upgrade(|_, mail| Ok(mail)).await.expect("upgraded");
    assert_eq!(owner().await, Ok(Some(7)));

    ok("delete users/.rows/\x15\x07 --force").await;
    assert_eq!(owner().await, Err(Some(SchemaError::UnfinishedIndex)));
}
