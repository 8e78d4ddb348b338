//! Tests backups to mocks of hosted object stores, which behave as public reports describe those
//! stores.
#![allow(clippy::disallowed_methods, reason = "a test with real files and certificates")]

use std::collections::BTreeSet;
use std::io::Read as _;
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use kontiki_tls::{Credentials, NodeCredentials, Secret, Tls};
use kontiki_types::StoreId;
use md5::{Digest as _, Md5};
use parking_lot::Mutex;
use tokio::time::{sleep, timeout};

use super::bucket::{Bucket, Fate};
use super::mock::{Act, Mock};
use super::{CLUSTER, files, is_whole, node, write};
use crate::blocking::blocking;
use crate::report::millis;
use crate::target::claimed::remove_complete;
use crate::{Backup, Location, Restore, S3, list};

/// Far less than the time for which an outage is waited out.
const SOON: Duration = Duration::from_secs(40);

fn ours(s3: &S3) -> Location {
    s3.location("s3://bucket/ours").expect("valid")
}

/// Writes, lists, verifies and removes a backup.
async fn works(s3: &S3) {
    let dir = ours(s3).join("one");
    write(dir.clone(), CLUSTER, 1, None).await.expect("written");
    assert!(
        list(ours(s3))
            .await
            .expect("listed")
            .iter()
            .any(|listed| listed.location == dir && listed.problem.is_none())
    );
    assert!(is_whole(&dir).await);
    let dir = blocking(move || remove_complete(&dir).map(|()| dir)).await.expect("removed");
    assert!(files(&dir).await.is_empty());
}

/// Writes a file that needs a multipart upload, and reads it back.
async fn works_in_chunks(s3: &S3) {
    let Location { store, path } = ours(s3).join("large");
    let copying = blocking(move || {
        let mut sink = store.create(&path)?;
        let bytes = b"1234567".repeat(1_200_000);
        let mut found = Vec::new();
        sink.write(&bytes).and_then(|()| sink.finish())?;
        store
            .open(&path, 5_000_000)
            .and_then(|(mut file, _)| file.read_to_end(&mut found))
            .expect("read");
        Ok(found == bytes)
    });
    assert!(copying.await.expect("written"));
}

fn only_if(is_allowed: bool, status: u16, code: &'static str) -> Act {
    if is_allowed { Act::Serves } else { Act::Refuses(status, code) }
}

#[tokio::test]
async fn a_bucket_with_object_lock_gets_a_signed_checksum_of_every_upload() {
    let mock = Mock::start(|request, _| {
        let is_right =
            request.header("content-md5") == BASE64_STANDARD.encode(Md5::digest(&request.body));
        only_if(
            request.method != "PUT"
                || (is_right && request.header("authorization").contains("content-md5")),
            400,
            "InvalidRequest",
        )
    })
    .await;
    works(&mock.s3()).await;
    works_in_chunks(&mock.s3()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_store_that_refuses_conditional_puts_takes_backups_with_a_warning() {
    let (_folder, node) = node().await;
    for (status, code) in [(501, "NotImplemented"), (400, "InvalidArgument")] {
        let mock = Mock::start(move |request, _| {
            only_if(request.header("if-none-match").is_empty(), status, code)
        })
        .await;
        let dir = ours(&mock.s3());
        let notes = Arc::new(Mutex::new(String::new()));
        let noted = Arc::clone(&notes);
        let backup =
            Backup::new(&node.client(), &dir).on_note(move |note| noted.lock().push_str(note));
        timeout(SOON, backup.run()).await.expect("not retried").expect("made");
        assert!(notes.lock().contains("If-None-Match"));
        let manifest = dir.join("MANIFEST");
        assert!(
            !blocking(move || manifest.create_new(b"other")).await.expect("answered")
                && is_whole(&dir).await
        );
    }
    node.stop().await;
}

#[tokio::test]
async fn only_a_listed_authority_is_trusted_and_the_error_names_the_setting() {
    let [own, other] = [1, 2].map(|byte| Secret::from_bytes([byte; 32]));
    let wall_ms = Arc::new(|| millis(UNIX_EPOCH.elapsed().expect("a clock")));
    let node = Some(NodeCredentials {
        store: StoreId([1; 16]),
        addrs: Vec::new(),
        protocol: "http/1.1",
        wall_ms,
    });
    let tls = Tls::new(Credentials { secret: Some(own.clone()), node, ..Credentials::default() })
        .expect("valid");
    let mock = Mock::with_tls(Some(tls), |_, _| Act::Serves).await;
    works(&mock.s3().authorities(own.authority_pem().expect("PEM"))).await;
    let refused =
        timeout(SOON, list(ours(&mock.s3().authorities(other.authority_pem().expect("PEM")))))
            .await;
    let error = refused.expect("not retried").expect_err("untrusted");
    assert!(error.message().contains("AWS_CA_BUNDLE"), "{error}");
}

#[tokio::test]
async fn a_store_may_require_the_bucket_in_the_host() {
    let mock = Mock::start(|request, _| {
        only_if(
            request.header("host").starts_with("bucket.localhost"),
            403,
            "SecondLevelDomainForbidden",
        )
    })
    .await;
    // The mock is also the proxy, so no name is resolved.
    let s3 = mock.s3().endpoint(mock.url.replace("127.0.0.1", "localhost")).proxy(&mock.url, "");
    let error = list(ours(&s3)).await.expect_err("in the path");
    assert!(error.message().contains("AWS_VIRTUAL_HOSTED_STYLE_REQUEST=true"), "{error}");
    works(&s3.virtual_hosted()).await;
}

#[tokio::test]
async fn a_bucket_may_require_encryption() {
    const KEY: &str = "MDEyMzQ1Njc4OTAxMjM0NTY3ODkwMTIzNDU2Nzg5MDE=";
    type Setting = fn(S3) -> S3;
    let cases: [(Setting, &str, &str); 5] = [
        (|s3| s3.encryption("aes256"), "", "AES256"),
        (|s3| s3.encryption("aws:kms:dsse"), "", "aws:kms:dsse"),
        (|s3| s3.kms_key("alias/ours"), "-aws-kms-key-id", "alias/ours"),
        (|s3| s3.encryption("aws:kms").bucket_key(true), "-bucket-key-enabled", "true"),
        (|s3| s3.customer_key(KEY), "-customer-key", KEY),
    ];
    for (set, header, value) in cases {
        let mock = Mock::start(move |request, _| {
            let is_needed = request.method == "PUT"
                || (value == KEY && request.method != "DELETE" && !request.key().is_empty());
            only_if(
                !is_needed
                    || request.header(&format!("x-amz-server-side-encryption{header}")) == value,
                403,
                "AccessDenied",
            )
        })
        .await;
        write(ours(&mock.s3()), CLUSTER, 1, None).await.expect_err("not encrypted");
        works(&set(mock.s3())).await;
    }
}

#[tokio::test]
async fn temporary_credentials_come_from_the_source_that_is_named() {
    const JSON: &str = r#"{"AccessKeyId":"a","SecretAccessKey":"b","Token":"lent","Expiration":"2200-01-01T00:00:00Z"}"#;
    const XML: &str = "<R><AssumeRoleWithWebIdentityResult><Credentials><AccessKeyId>a</AccessKeyId><SecretAccessKey>b\
                       </SecretAccessKey><SessionToken>lent</SessionToken><Expiration>2200-01-01T00:00:00Z</Expiration>\
                       </Credentials></AssumeRoleWithWebIdentityResult></R>";
    let mock =
        Mock::start(|request, _| match (request.url.path(), request.header("authorization")) {
            ("/open" | "/latest/meta-data/iam/security-credentials/role", "")
            | ("/guarded", "token") => Act::Says(JSON),
            (path, _) if path.starts_with("/latest/") => Act::Says("role"),
            _ if request.query("WebIdentityToken").is_some() => Act::Says(XML),
            _ => only_if(request.header("x-amz-security-token") == "lent", 403, "AccessDenied"),
        })
        .await;
    let file = tempfile::NamedTempFile::new().expect("a file");
    std::fs::write(&file, "token\n").expect("written");
    let guarded = mock.s3().container(format!("{}/guarded", mock.url));
    list(ours(&guarded)).await.expect_err("no token");
    works(&guarded.clone().container_token("token")).await;
    works(&guarded.container_token_file(file.path())).await;
    works(&mock.s3().container(format!("{}/open", mock.url))).await;
    works(&mock.s3().web_identity("role", file.path())).await;
    works(&mock.s3().instance_metadata()).await;
}

#[tokio::test]
async fn the_objects_and_permissions_of_others_do_not_matter() {
    let mock = Mock::start(|request, objects| {
        let is_readable = objects.contains_key(request.key()) && !request.key().contains("theirs");
        let is_listable = request.query("prefix").is_some_and(|prefix| prefix.starts_with("ours/"));
        only_if(
            is_readable || is_listable || ["PUT", "DELETE"].contains(&request.method.as_str()),
            403,
            "AccessDenied",
        )
    })
    .await;
    let foreign = [
        "ours//a",
        "ours/../b",
        "ours/Icon&#13;",
        "ours/one/parts/",
        "ours/theirs/MANIFEST",
        "ours/perl/MANIFEST",
        "ours/one2",
    ];
    let foreign = foreign.map(|key| (key.to_owned(), b"x".to_vec()));
    mock.objects.lock().extend(foreign.clone());
    works(&mock.s3()).await;
    assert_eq!(*mock.objects.lock(), foreign.into());
}

#[tokio::test]
async fn every_request_outlasts_every_kind_of_failure() {
    let acts = [Act::BreaksOff, Act::Refuses(503, "SlowDown"), Act::Refuses(400, "RequestTimeout")];
    let cases = acts.map(async |act| {
        let mut failed = BTreeSet::new();
        let mock = Mock::start(move |request, _| {
            match (failed.insert(format!("{} {}", request.method, request.url)), act) {
                // The response to HEAD has no body, and so no code.
                (true, Act::Refuses(400, _)) if request.method == "HEAD" => Act::Serves,
                (true, Act::Refuses(400, _)) if request.method == "POST" => {
                    Act::Refuses(200, "InternalError")
                }
                (true, _) => act,
                (false, _) => Act::Serves,
            }
        })
        .await;
        works(&mock.s3()).await;
        works_in_chunks(&mock.s3()).await;
    });
    futures::future::join_all(cases).await;
}

#[tokio::test]
async fn an_expired_token_fails_the_whole_listing() {
    let mock = Mock::start(|request, objects| {
        only_if(!objects.contains_key(request.key()), 400, "ExpiredToken")
    })
    .await;
    mock.objects.lock().insert("ours/one/MANIFEST".to_owned(), Vec::new());
    let error = timeout(SOON, list(ours(&mock.s3()))).await.expect("soon").expect_err("expired");
    assert!(error.message().contains("ExpiredToken"), "{error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn calls_to_the_cluster_do_not_time_out_while_the_store_is_away() {
    const TIMEOUT: Duration = Duration::from_secs(4);

    let (_folder, node) = node().await;
    let bucket = Bucket::for_large_files();
    for at in 0..40 {
        node.client().put(format!("k{at}"), vec![0; 300_000]).await.expect("put");
    }

    let client = node.client().with_timeout(TIMEOUT);
    Backup::new(&node.client(), bucket.sound().join("old"))
        .part_bytes(1)
        .run()
        .await
        .expect("made");

    let is_away = |request: &str| {
        request.ends_with("new/parts/000001") || request.ends_with("old/parts/000008")
    };
    let (root, requests) = bucket
        .client(move |_, request| if is_away(request) { Fate::Pauses } else { Fate::Succeeds });
    let outage = async {
        while requests.log().iter().filter(|request| is_away(request)).count() < 2 {
            sleep(Duration::from_millis(20)).await;
        }
        sleep(TIMEOUT + Duration::from_secs(1)).await;
        requests.resumed.cancel();
        Ok(())
    };

    let restoring = Restore::new(root.join("old")).into_namespace(&client, "copy").run();
    let backing_up = Backup::new(&client, root.join("new")).namespace("default").run();
    let (made, restored, ()) = tokio::try_join!(backing_up, restoring, outage).expect("both wait");
    assert_eq!((made.rows, restored.rows), (41, 41));
    node.stop().await;
}
