//! Tests the S3 client against servers on loopback that misbehave.
#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "a test that plays the server"
)]

use std::time::Duration;

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpListener;
use tokio::time::timeout;

use crate::{Cause, S3, list};

async fn server() -> (TcpListener, S3) {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let endpoint = format!("http://{}", listener.local_addr().expect("an address"));
    (
        listener,
        S3::new()
            .keys("id-hidden", "secret-hidden")
            .session_token("token-hidden")
            .endpoint(endpoint),
    )
}

#[tokio::test]
async fn a_server_that_never_answers_causes_an_error() {
    let (_listener, s3) = server().await;
    let location = s3.timeout(Duration::from_millis(100)).location("s3://bucket/a").expect("valid");
    let error = timeout(Duration::from_secs(30), list(location))
        .await
        .expect("it gives up")
        .expect_err("no answer");
    assert_eq!(Cause::of(&error), Some(Cause::Io), "{error}");
}

#[tokio::test]
async fn https_to_a_plain_server_names_the_scheme() {
    let (listener, s3) = server().await;
    let endpoint = format!("https://{}", listener.local_addr().expect("an address"));
    let serving = tokio::spawn(async move {
        loop {
            let mut stream = listener.accept().await.expect("a connection").0;
            let _ =
                stream.write_all(b"HTTP/1.1 400 Bad Request\r\ncontent-length: 0\r\n\r\n").await;
            let _ = stream.read_to_end(&mut Vec::new()).await;
        }
    });

    let location = s3
        .endpoint(endpoint)
        .timeout(Duration::from_secs(1))
        .location("s3://bucket/a")
        .expect("valid");
    let error = list(location).await.expect_err("no TLS");
    assert!(error.to_string().contains("begin its endpoint with http://"), "{error}");
    serving.abort();
}

#[tokio::test]
async fn a_refusal_that_repeats_the_request_shows_its_code_and_no_credential() {
    let (listener, s3) = server().await;
    let serving = tokio::spawn(async move {
        loop {
            let mut stream = listener.accept().await.expect("a connection").0;
            let mut request = Vec::new();
            while !request.ends_with(b"\r\n\r\n") {
                request.push(stream.read_u8().await.expect("a request"));
            }

            let request = String::from_utf8(request).expect("text");
            assert!(
                request.contains("token-hidden") && !request.contains("secret-hidden"),
                "{request}"
            );

            let (status, body) = if request.starts_with("HEAD ") {
                ("404 Not Found", String::new())
            } else {
                (
                    "403 Forbidden",
                    format!(
                        "<Error><Code>InvalidToken</Code><Message>{request}</Message><Key>{request}</Key></Error>"
                    ),
                )
            };
            let response = format!(
                "HTTP/1.1 {status}\r\n\
                 connection: close\r\n\
                 content-length: {}\r\n\
                 \r\n{body}",
                body.len()
            );
            stream.write_all(response.as_bytes()).await.expect("sent");
        }
    });

    let error = format!(
        "{:?}",
        list(s3.location("s3://bucket/a").expect("valid")).await.expect_err("refused")
    );
    assert!(error.contains("InvalidToken") && !error.contains("hidden"), "{error}");
    serving.abort();
}
