//! A small S3 server on loopback, with one bucket called `bucket`. A rule decides how it departs
//! from the protocol.
#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "a test that plays the server"
)]

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

use kontiki_tls::{Guard as _, Io, Tls};
use parking_lot::Mutex;
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::TcpListener;
use tokio_util::task::AbortOnDropHandle;

use crate::store::s3::{S3, Url};

pub(super) struct Request {
    pub method: String,
    pub url: Url,
    pub body: Vec<u8>,
    headers: BTreeMap<String, String>,
}

impl Request {
    /// Returns a header, or the empty string.
    pub(super) fn header(&self, name: &str) -> &str {
        self.headers.get(name).map_or("", String::as_str)
    }

    pub(super) fn query(&self, name: &str) -> Option<String> {
        self.url.query_pairs().find(|(known, _)| known == name).map(|(_, value)| value.into_owned())
    }

    pub(super) fn key(&self) -> &str {
        let is_hosted = self.header("host").starts_with("bucket.");
        self.url.path().strip_prefix(if is_hosted { "/" } else { "/bucket/" }).unwrap_or_default()
    }
}

/// What the server does with a request.
#[derive(Clone, Copy, Debug)]
pub(super) enum Act {
    Serves,
    /// Answers with this status and error code.
    Refuses(u16, &'static str),
    /// Answers with the status 200 and this body.
    Says(&'static str),
    /// Carries out the request, but sends its response without the last byte.
    BreaksOff,
}

pub(super) type Objects = BTreeMap<String, Vec<u8>>;

pub(super) struct Mock {
    pub url: String,
    pub objects: Arc<Mutex<Objects>>,
    _serving: AbortOnDropHandle<()>,
}

impl Mock {
    pub(super) async fn start(
        rule: impl FnMut(&Request, &Objects) -> Act + Send + 'static,
    ) -> Self {
        Self::with_tls(None, rule).await
    }

    pub(super) async fn with_tls(
        tls: Option<Tls>,
        mut rule: impl FnMut(&Request, &Objects) -> Act + Send + 'static,
    ) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let url = format!(
            "http{}://{}",
            if tls.is_some() { "s" } else { "" },
            listener.local_addr().expect("an address")
        );
        let objects = Arc::new(Mutex::new(Objects::new()));
        let shared = Arc::clone(&objects);
        let mut uploads = BTreeMap::new();
        let serving = tokio::spawn(async move {
            loop {
                let mut stream: Box<dyn Io> =
                    Box::new(listener.accept().await.expect("a connection").0);
                if let Some(tls) = &tls {
                    let Ok((secured, ..)) = tls.accept_with_leaf(stream).await else { continue };
                    stream = secured;
                }

                let Ok(request) = receive(&mut stream).await else { continue };
                let act = rule(&request, &shared.lock());
                let (status, range, body) = match act {
                    Act::Refuses(status, code) => error(status, code),
                    Act::Says(body) => ok(body),
                    Act::Serves | Act::BreaksOff => {
                        serve(&request, &mut shared.lock(), &mut uploads)
                    }
                };

                let head = format!(
                    "HTTP/1.1 {status} \r\n\
                     connection: close\r\n\
                     etag: 1\r\n\
                     {range}content-length: {}\r\n\
                     \r\n",
                    body.len()
                );
                let mut response =
                    [head.as_bytes(), if request.method == "HEAD" { &[] } else { &body }].concat();
                response.pop_if(|_| matches!(act, Act::BreaksOff));
                let _ = (stream.write_all(&response).await, stream.shutdown().await);
            }
        });
        Self { url, objects, _serving: AbortOnDropHandle::new(serving) }
    }

    /// Returns settings in which every address is that of this server.
    pub(super) fn s3(&self) -> S3 {
        S3::new()
            .keys("id-hidden", "secret-hidden")
            .endpoint(&self.url)
            .credentials_endpoint(&self.url)
    }
}

async fn receive(stream: &mut Box<dyn Io>) -> io::Result<Request> {
    let mut lines = BufReader::new(stream).lines();
    let mut headers = BTreeMap::new();
    let first = lines.next_line().await?.ok_or(io::ErrorKind::UnexpectedEof)?;
    while let Some((name, value)) = lines.next_line().await?.unwrap_or_default().split_once(':') {
        headers.insert(name.to_lowercase(), value.trim().to_owned());
    }
    let mut body =
        vec![
            0;
            headers.get("content-length").map_or(0, |length| length.parse().expect("a number"))
        ];
    lines.into_inner().read_exact(&mut body).await?;
    let words: Vec<&str> = first.split(' ').collect();
    let url = Url::parse("http://localhost").and_then(|base| base.join(words[1])).expect("a URL");
    Ok(Request { method: words[0].to_owned(), url, body, headers })
}

/// A status, further header lines, and a body.
type Response = (u16, String, Vec<u8>);

fn ok(body: impl Into<Vec<u8>>) -> Response {
    (200, String::new(), body.into())
}

fn error(status: u16, code: &str) -> Response {
    (status, String::new(), format!("<Error><Code>{code}</Code></Error>").into())
}

fn serve(
    request: &Request,
    objects: &mut Objects,
    uploads: &mut BTreeMap<String, Objects>,
) -> Response {
    let key = request.key().to_owned();
    match (request.method.as_str(), request.query("uploadId").is_some()) {
        ("GET", _) if request.query("list-type").is_some() => {
            let prefix = request.query("prefix").unwrap_or_default();
            let time = "<LastModified>2026-01-05T00:00:00Z</LastModified>";
            let listed = objects.iter().filter(|(key, _)| key.starts_with(&prefix));
            let rows = listed.map(|(key, bytes)| {
                format!("<Contents><Key>{key}</Key><Size>{}</Size>{time}</Contents>", bytes.len())
            });
            return ok(format!(
                "<ListBucketResult>{}</ListBucketResult>",
                rows.collect::<String>()
            ));
        }
        ("POST", false) => drop(uploads.insert(key, Objects::new())),
        ("PUT", true) => drop(
            uploads
                .entry(key)
                .or_default()
                .insert(request.query("partNumber").expect("a part"), request.body.clone()),
        ),
        ("POST", true) => {
            let Some(chunks) = uploads.remove(&key) else { return error(404, "NoSuchUpload") };
            objects.insert(key, chunks.into_values().collect::<Vec<_>>().concat());
        }
        ("PUT", _) if request.header("if-none-match") == "*" && objects.contains_key(&key) => {
            return error(412, "PreconditionFailed");
        }
        ("PUT", _) => drop(objects.insert(key, request.body.clone())),
        ("DELETE", true) => drop(uploads.remove(&key)),
        ("DELETE", _) => drop(objects.remove(&key)),
        _ => {
            let Some(bytes) = objects.get(&key) else { return error(404, "NoSuchKey") };
            let Some((first, last)) =
                request.header("range").trim_start_matches("bytes=").split_once('-')
            else {
                return ok(bytes.clone());
            };
            let [first, last] = [first, last].map(|at| at.parse::<usize>().expect("a number"));
            return (
                206,
                format!("content-range: bytes {first}-{last}/{}\r\n", bytes.len()),
                bytes[first..=last].to_vec(),
            );
        }
    }

    ok("<Result><UploadId>1</UploadId><ETag>1</ETag></Result>")
}
