//! An object store as a [`Store`]. Its requests run as tasks of the runtime, and the calling thread
//! waits for them.
//!
//! A file is written in chunks, as one multipart upload, and is read in ranges. In both directions,
//! one request is in flight while the caller fills or consumes the adjacent chunk.
//!
//! **Invariant:** every request has a deadline, and no error contains a credential or the body of a
//! response.

use std::io::{self, Read};
use std::ops::{ControlFlow, Range};
use std::path::{Path, PathBuf};
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use bytes::{Buf as _, Bytes};
use futures::{StreamExt as _, TryStreamExt as _, stream};
use kontiki_types::Error;
use object_store::path::Path as Key;
use object_store::{
    GetOptions, MultipartUpload, ObjectMeta, ObjectStore, PutMode, PutMultipartOptions, PutOptions,
    PutPayload,
};
use tokio::runtime::Handle;
use tokio::sync::Mutex;
use tokio::time::timeout;
use tokio_util::task::AbortOnDropHandle;

use super::{Item, Opened, Sink, Store, local};
use crate::error::{Refusal, failed};

/// The number of objects that are listed within one deadline. S3 returns this many in one response.
const LISTED_AT_ONCE: usize = 1000;
/// The number of objects that are removed within one deadline.
const REMOVED_AT_ONCE: usize = 20;
/// The maximum number of characters of a server's error that a message quotes.
const EXPLANATION_CHARS_MAX: usize = 600;
/// Words in the errors that a setting can correct, each with its remedy.
const REMEDIES: [(&str, &str); 9] = [
    (
        "UnknownIssuer",
        "set AWS_CA_BUNDLE to a file with the server's certificate, or that of its authority",
    ),
    ("CaUsedAsEndEntity", "set AWS_CA_BUNDLE to a file with the server's self-signed certificate"),
    (
        "received corrupt message",
        "the server does not seem to speak TLS; if that is intended, begin its endpoint with \
         http://",
    ),
    (
        "invalid HTTP version",
        "the server does not seem to speak plain HTTP; check the port, or begin its endpoint with \
         https://",
    ),
    ("HTTP request to an HTTPS server", "begin the server's endpoint with https://"),
    ("redirect without LOCATION", "set AWS_REGION to the region of the bucket"),
    ("SecondLevelDomainForbidden", "set AWS_VIRTUAL_HOSTED_STYLE_REQUEST=true"),
    ("PathStyleDomainForbidden", "set AWS_VIRTUAL_HOSTED_STYLE_REQUEST=true"),
    (
        "Server Side Encryption",
        "set AWS_SSE_CUSTOMER_KEY_BASE64 to the key that the backup was made with",
    ),
];

/// Creates the client of a store. It may block, because it reads the system's certificates.
pub(crate) type Connect = Box<dyn FnOnce() -> Result<Client, String> + Send>;

/// A bucket. Its client is created on first use.
pub(crate) struct Objects {
    root: String,
    client: LazyLock<Result<Client, String>, Connect>,
}

/// The client of a bucket. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Client {
    pub store: Arc<dyn ObjectStore>,
    /// The time limit of one call, including its retries.
    pub deadline: Duration,
    /// The size of the chunks of an upload. A smaller file is written with a single request.
    pub chunk_bytes: usize,
    /// The credentials, which must be removed from error messages.
    pub secrets: Arc<[String]>,
}

/// A call in flight. Dropping it cancels the call.
struct Call<T>(AbortOnDropHandle<io::Result<T>>);

impl<T> Call<T> {
    fn wait(self) -> io::Result<T> {
        futures::executor::block_on(self.0)
            .unwrap_or_else(|_| Err(io::Error::other("the request was cancelled")))
    }
}

impl Client {
    fn start<T: Send + 'static>(
        &self,
        call: impl Future<Output = object_store::Result<T>> + Send + 'static,
    ) -> io::Result<Call<T>> {
        let runtime = Handle::try_current().map_err(io::Error::other)?;
        let deadline = self.deadline;
        let secrets = self.secrets.clone();
        Ok(Call(AbortOnDropHandle::new(runtime.spawn(async move {
            match timeout(deadline, call).await {
                Ok(result) => result.map_err(|error| converted(&error, &secrets)),
                Err(_) => Err(io::Error::new(
                    io::ErrorKind::TimedOut,
                    format!("the server did not answer within {deadline:?}"),
                )),
            }
        }))))
    }

    fn get(&self, key: Key, range: Option<Range<u64>>) -> io::Result<Call<Bytes>> {
        let store = self.store.clone();
        let options = GetOptions { range: range.map(Into::into), ..GetOptions::default() };
        self.start(async move { store.get_opts(&key, options).await?.bytes().await })
    }

    fn length(&self, key: Key) -> io::Result<u64> {
        let store = self.store.clone();
        let options = GetOptions { head: true, ..GetOptions::default() };
        self.start(async move { store.get_opts(&key, options).await.map(|found| found.meta.size) })?
            .wait()
    }

    fn put(&self, key: Key, bytes: Vec<u8>, mode: PutMode) -> io::Result<()> {
        let store = self.store.clone();
        let payload = PutPayload::from(bytes);
        let options = PutOptions::from(mode);
        self.start(async move { store.put_opts(&key, payload, options).await.map(drop) })?.wait()
    }
}

/// Converts an error, keeping only the kinds that callers act on.
fn converted(error: &object_store::Error, secrets: &[String]) -> io::Error {
    let mut text: String = error.to_string();
    let mut deepest: &dyn std::error::Error = error;
    while let Some(source) = deepest.source() {
        deepest = source;
    }
    // Append the root cause, because the message of a failed connection omits it.
    let reason = deepest.to_string();
    if !text.contains(&reason) {
        text = format!("{text}: {reason}");
    }
    let kind = match error {
        object_store::Error::NotFound { .. } if !text.contains("NoSuchBucket") => {
            io::ErrorKind::NotFound
        }
        object_store::Error::AlreadyExists { .. } => io::ErrorKind::AlreadyExists,
        object_store::Error::PermissionDenied { .. } => io::ErrorKind::PermissionDenied,
        _ if ["501 Not Implemented", "400 Bad Request"]
            .iter()
            .any(|status| text.contains(status)) =>
        {
            io::ErrorKind::Unsupported
        }
        _ => io::ErrorKind::Other,
    };
    let remedy = REMEDIES
        .iter()
        .find(|(symptom, _)| text.contains(symptom))
        .map(|(_, remedy)| format!("; {remedy}"));
    let message = explanation(&text, secrets) + &remedy.unwrap_or_default();
    if is_refusal(&message) {
        return io::Error::new(kind, Refusal(message));
    }
    io::Error::new(kind, message)
}

/// Returns whether a server's response, which the library passes on as text, refuses one object.
/// Invalid credentials say nothing about the object, so they do not count.
fn is_refusal(response: &str) -> bool {
    let has_any = |words: &[&str]| words.iter().any(|word| response.contains(word));
    let of_caller = [
        "ExpiredToken",
        "InvalidToken",
        "TokenRefreshRequired",
        "InvalidAccessKeyId",
        "SignatureDoesNotMatch",
        "RequestTime",
    ];
    has_any(&["403 Forbidden", "400 Bad Request"]) && !has_any(&of_caller)
}

/// Reduces the body of an error response to its code and message. The rest may repeat the request,
/// including its session token.
fn explanation(text: &str, secrets: &[String]) -> String {
    let text =
        secrets.iter().fold(text.to_owned(), |text, secret| text.replace(secret.as_str(), "***"));
    let element =
        |name: &str| Some(text.split_once(&format!("<{name}>"))?.1.split_once('<')?.0.to_owned());
    let head =
        text.split('<').next().unwrap_or_default().trim_end_matches([':', ' ', '\n']).to_owned();
    let kept: Vec<String> =
        [Some(head), element("Code"), element("Message")].into_iter().flatten().collect();
    kept.join(": ").chars().filter(|c| !c.is_control()).take(EXPLANATION_CHARS_MAX).collect()
}

/// Converts a path to the key of an object.
pub(super) fn key_of(path: &Path) -> io::Result<Key> {
    let text = path.to_str().ok_or_else(|| io::Error::other("the name is not UTF-8"))?;
    Key::parse(text).map_err(io::Error::other)
}

impl Objects {
    /// Creates the store. `root` is the text that precedes a key in the name of a location.
    pub(crate) fn new(root: String, connect: Connect) -> Self {
        Self { root, client: LazyLock::new(connect) }
    }

    fn client(&self) -> io::Result<&Client> {
        LazyLock::force(&self.client).as_ref().map_err(|why| io::Error::other(why.clone()))
    }

    /// Turns a refusal into `NotFound` if a listing lacks the object. To a caller who may list only
    /// one prefix of a shared bucket, S3 can report a missing object as forbidden.
    fn unless_missing(&self, path: &Path, error: io::Error) -> io::Error {
        let (io::ErrorKind::PermissionDenied, Some(folder), Some(name)) =
            (error.kind(), path.parent(), path.file_name())
        else {
            return error;
        };
        let mut is_listed = false;
        let listing = self.walk(folder, &mut |item| {
            is_listed = *name == *item.name;
            if is_listed { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
        });
        // A failed listing explains more, because the response to a HEAD request has no body.
        listing
            .err()
            .unwrap_or_else(|| if is_listed { error } else { io::ErrorKind::NotFound.into() })
    }

    fn length(&self, path: &Path) -> io::Result<u64> {
        self.client()?.length(key_of(path)?).map_err(|error| self.unless_missing(path, error))
    }

    fn put_new(&self, path: &Path, bytes: &[u8]) -> io::Result<bool> {
        let put = |mode| self.client()?.put(key_of(path)?, bytes.to_vec(), mode).map(|()| true);
        match put(PutMode::Create) {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(false),
            // The server refuses `If-None-Match`. If it has refused something else, it refuses the
            // second request too.
            Err(error) if error.kind() == io::ErrorKind::Unsupported => match self.read(path) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => put(PutMode::Overwrite),
                found => found.map(|found| found == bytes),
            },
            written => written,
        }
    }

    fn shown(&self, path: &Path) -> String {
        format!("{}{}", self.root, path.display())
    }
}

impl Store for Objects {
    fn root(&self) -> &str {
        &self.root
    }

    fn exists(&self, path: &Path) -> io::Result<bool> {
        Ok(local::unless_missing(self.length(path))?.is_some())
    }

    fn read(&self, path: &Path) -> io::Result<Vec<u8>> {
        Ok(self
            .client()?
            .get(key_of(path)?, None)?
            .wait()
            .map_err(|error| self.unless_missing(path, error))?
            .into())
    }

    fn open(&self, path: &Path, range_bytes: u64) -> io::Result<Opened> {
        let client = self.client()?.clone();
        let key = key_of(path)?;
        let length = self.length(path)?;
        Ok((
            Box::new(Download {
                client,
                key,
                left: 0..length,
                range_bytes,
                range: Bytes::new(),
                next: None,
            }),
            length,
        ))
    }

    fn walk(
        &self,
        folder: &Path,
        visit: &mut dyn FnMut(Item) -> ControlFlow<()>,
    ) -> io::Result<()> {
        let client = self.client()?;
        let folder = key_of(folder)?;
        let prefix = folder.to_string();
        let mut listing = client.store.list((!folder.is_root()).then_some(&folder));
        loop {
            let asking = client.start(async move {
                let mut page: Vec<ObjectMeta> = Vec::new();
                while page.len() < LISTED_AT_ONCE {
                    let Some(object) = listing.next().await else { break };
                    page.push(object?);
                }
                Ok((page, listing))
            });

            let (page, rest) = asking?.wait()?;
            for object in &page {
                let key = object.location.to_string();
                let name = key
                    .strip_prefix(prefix.as_str())
                    .unwrap_or_default()
                    .trim_start_matches('/')
                    .to_owned();
                let modified_ms =
                    u64::try_from(object.last_modified.timestamp_millis()).unwrap_or(0);
                // An object that has the folder's own name is only a folder marker, so it is
                // skipped.
                if !name.is_empty()
                    && visit(Item { name, bytes: object.size, modified_ms, is_denied: false })
                        .is_break()
                {
                    return Ok(());
                }
            }

            if page.len() < LISTED_AT_ONCE {
                return Ok(());
            }
            listing = rest;
        }
    }

    fn create(&self, path: &Path) -> Result<Box<dyn Sink>, Error> {
        let shown = self.shown(path);
        let found = self.client().and_then(|client| Ok((client.clone(), key_of(path)?)));
        let (client, key) = found.map_err(failed("writing", &shown))?;
        Ok(Box::new(Upload {
            client,
            key,
            shown,
            bytes: 0,
            chunk: Vec::new(),
            multipart: None,
            sending: None,
        }))
    }

    fn create_new(&self, path: &Path, bytes: &[u8]) -> Result<bool, Error> {
        self.put_new(path, bytes).map_err(failed("writing", self.shown(path)))
    }

    fn remove(&self, paths: &[PathBuf]) -> io::Result<()> {
        let client = self.client()?;
        for group in paths.chunks(REMOVED_AT_ONCE) {
            let keys: Vec<object_store::Result<Key>> =
                group.iter().map(|path| key_of(path).map(Ok)).collect::<io::Result<_>>()?;
            let mut removing = client.store.delete_stream(stream::iter(keys).boxed());
            let removed = client.start(async move {
                loop {
                    match removing.try_next().await {
                        Ok(Some(_)) | Err(object_store::Error::NotFound { .. }) => {}
                        Ok(None) => return Ok(()),
                        Err(error) => return Err(error),
                    }
                }
            });
            removed?.wait()?;
        }
        Ok(())
    }
}

/// An object that is being read.
struct Download {
    client: Client,
    key: Key,
    /// The bytes that have not been requested yet.
    left: Range<u64>,
    range_bytes: u64,
    /// The unread rest of the current range.
    range: Bytes,
    next: Option<Call<Bytes>>,
}

impl Download {
    fn request(&mut self) -> io::Result<()> {
        if self.next.is_none() && !self.left.is_empty() {
            let range = self.left.start..self.left.end.min(self.left.start + self.range_bytes);
            self.left.start = range.end;
            self.next = Some(self.client.get(self.key.clone(), Some(range))?);
        }
        Ok(())
    }
}

impl Read for Download {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        if self.range.is_empty() {
            self.request()?;
            let Some(next) = self.next.take() else { return Ok(0) };
            self.range = next.wait()?;
            self.request()?;
        }
        let count = into.len().min(self.range.len());
        self.range.copy_to_slice(&mut into[..count]);
        Ok(count)
    }
}

type Multipart = Arc<Mutex<Box<dyn MultipartUpload>>>;

/// An object that is being written. Dropping it aborts the upload, whose chunks the server would
/// otherwise keep.
struct Upload {
    client: Client,
    key: Key,
    shown: String,
    bytes: u64,
    chunk: Vec<u8>,
    /// The upload, from its first full chunk until it is complete.
    multipart: Option<Multipart>,
    sending: Option<Call<()>>,
}

impl Upload {
    fn push(&mut self, mut bytes: &[u8]) -> io::Result<()> {
        self.bytes += bytes.len() as u64;
        while !bytes.is_empty() {
            // Some servers require that all chunks but the last have the same size.
            let (taken, rest) =
                bytes.split_at(bytes.len().min(self.client.chunk_bytes - self.chunk.len()));
            self.chunk.extend_from_slice(taken);
            bytes = rest;
            if self.chunk.len() == self.client.chunk_bytes {
                self.send_chunk()?;
                self.chunk.reserve_exact(self.client.chunk_bytes);
            }
        }
        Ok(())
    }

    fn multipart(&mut self) -> io::Result<Multipart> {
        if let Some(multipart) = &self.multipart {
            return Ok(Arc::clone(multipart));
        }
        let store = self.client.store.clone();
        let key = self.key.clone();
        let starting = self.client.start(async move {
            store.put_multipart_opts(&key, PutMultipartOptions::default()).await
        });
        let multipart = Arc::new(Mutex::new(starting?.wait()?));
        self.multipart = Some(Arc::clone(&multipart));
        Ok(multipart)
    }

    fn send_chunk(&mut self) -> io::Result<()> {
        let multipart = self.multipart()?;
        let payload = PutPayload::from(std::mem::take(&mut self.chunk));
        self.sending.take().map_or(Ok(()), Call::wait)?;
        self.sending = Some(self.client.start(async move {
            let sending = multipart.lock().await.put_part(payload);
            sending.await
        })?);
        Ok(())
    }

    fn complete(&mut self) -> io::Result<()> {
        let Some(multipart) = self.multipart.clone() else {
            return self.client.put(
                self.key.clone(),
                std::mem::take(&mut self.chunk),
                PutMode::Overwrite,
            );
        };
        if !self.chunk.is_empty() {
            self.send_chunk()?;
        }
        self.sending.take().map_or(Ok(()), Call::wait)?;
        match self
            .client
            .start(async move { multipart.lock().await.complete().await.map(drop) })?
            .wait()
        {
            // An earlier attempt has completed the upload, and its response was lost.
            Err(error)
                if error.to_string().contains("NoSuchUpload")
                    && self.client.length(self.key.clone()).ok() == Some(self.bytes) => {}
            completed => completed?,
        }
        self.multipart = None;
        Ok(())
    }
}

impl Sink for Upload {
    fn write(&mut self, bytes: &[u8]) -> Result<(), Error> {
        self.push(bytes).map_err(failed("writing", &self.shown))
    }

    fn finish(mut self: Box<Self>) -> Result<(), Error> {
        self.complete().map_err(failed("writing", &self.shown))
    }
}

impl Drop for Upload {
    fn drop(&mut self) {
        self.sending = None;
        let Some(multipart) = self.multipart.take() else { return };
        if let Err(error) = self
            .client
            .start(async move { multipart.lock().await.abort().await })
            .and_then(Call::wait)
        {
            tracing::warn!(
                %error,
                "the upload of {} could not be aborted; a lifecycle rule of the bucket can remove \
                 it",
                self.shown
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_error_keeps_only_the_code_and_the_message_of_a_response() {
        let text = "Server returned 403 Forbidden: <?xml version=\"1.0\"?>\n\
                    <Error><Code>SignatureDoesNotMatch</Code><Message>Check the key \
                    AKIA7</Message><CanonicalRequest>x-amz-security-token:unknown</CanonicalRequest></Error>";
        let explained = explanation(text, &["AKIA7".to_owned()]);
        assert_eq!(
            explained,
            "Server returned 403 Forbidden: SignatureDoesNotMatch: Check the key ***"
        );
        assert_eq!(explanation("connection refused", &[]), "connection refused");
    }
}
