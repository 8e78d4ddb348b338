//! A bucket in memory. Each of its clients has a plan that decides what happens to each request.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};
use std::time::Duration;

use async_trait::async_trait;
use futures::future::BoxFuture;
use futures::stream::{self, BoxStream};
use futures::{StreamExt as _, TryStreamExt as _};
use object_store::memory::InMemory;
use object_store::path::Path as Key;
use object_store::{
    CopyOptions, GetOptions, GetResult, ListResult, MultipartUpload, ObjectMeta, ObjectStore,
    PutMultipartOptions, PutOptions, PutPayload, PutResult, Result, UploadPart,
};
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

use crate::Location;
use crate::store::objects::{Client, Objects};

/// The chunk size of uploads. A file above this size is uploaded in chunks.
pub(super) const CHUNK_BYTES: usize = 256;

/// What happens to a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Fate {
    Succeeds,
    Fails,
    /// The request is refused, because the object is in an archive.
    Archived,
    /// The request is carried out, but the client gets an error.
    LosesResponse,
    /// The request is carried out once the test resumes the client.
    Pauses,
}

/// Decides what happens to a request, given the request's number and a text such as
/// `put a/MANIFEST`.
type Plan = Box<dyn Fn(usize, &str) -> Fate + Send + Sync>;

/// One client's requests.
pub(super) struct Requests {
    plan: Plan,
    log: Mutex<Vec<String>>,
    /// The uploads that the client has started, and has neither completed nor aborted.
    pub open_uploads: AtomicUsize,
    pub paused: CancellationToken,
    pub resumed: CancellationToken,
}

impl Requests {
    pub(super) fn log(&self) -> Vec<String> {
        self.log.lock().clone()
    }

    async fn admit(&self, request: String) -> Result<Fate> {
        let number = {
            let mut log = self.log.lock();
            log.push(request.clone());
            log.len() - 1
        };
        let fate = (self.plan)(number, &request);
        if fate == Fate::Pauses {
            self.paused.cancel();
            self.resumed.cancelled().await;
        }
        match fate {
            Fate::Fails => Err(broken()),
            Fate::Archived => {
                Err(refused("403 Forbidden: <Error><Code>InvalidObjectState</Code></Error>"))
            }
            _ => Ok(fate),
        }
    }
}

fn broken() -> object_store::Error {
    refused("the bucket is full or gone")
}

fn refused(why: &str) -> object_store::Error {
    object_store::Error::Generic { store: "test", source: why.into() }
}

fn answer<T>(fate: Fate, result: Result<T>) -> Result<T> {
    if fate == Fate::LosesResponse { Err(broken()) } else { result }
}

/// The objects that all clients share.
#[derive(Clone, Default)]
pub(super) struct Bucket {
    memory: Arc<InMemory>,
    chunk_bytes: Option<usize>,
}

impl Bucket {
    /// Returns a bucket for files of several MiB, which would need too many chunks of
    /// `CHUNK_BYTES`.
    pub(super) fn for_large_files() -> Self {
        Self { chunk_bytes: Some(1 << 20), ..Self::default() }
    }

    /// Returns the bucket's root for a client whose requests all succeed.
    pub(super) fn sound(&self) -> Location {
        self.client(|_, _| Fate::Succeeds).0
    }

    /// Returns the bucket's root for a client whose request number `special` has the given fate.
    pub(super) fn with(&self, special: usize, fate: Fate) -> (Location, Arc<Requests>) {
        self.client(move |number, _| if number == special { fate } else { Fate::Succeeds })
    }

    /// Returns the bucket's root for a client with this plan.
    pub(super) fn client(
        &self,
        plan: impl Fn(usize, &str) -> Fate + Send + Sync + 'static,
    ) -> (Location, Arc<Requests>) {
        let requests = Arc::new(Requests {
            plan: Box::new(plan),
            log: Mutex::default(),
            open_uploads: AtomicUsize::new(0),
            paused: CancellationToken::new(),
            resumed: CancellationToken::new(),
        });
        let store =
            Arc::new(Faulty { memory: Arc::clone(&self.memory), requests: Arc::clone(&requests) });
        let chunk_bytes = self.chunk_bytes.unwrap_or(CHUNK_BYTES);
        let client = Client {
            store,
            deadline: Duration::from_secs(60),
            chunk_bytes,
            secrets: Vec::new().into(),
        };
        let store = Arc::new(Objects::new("s3://test/".to_owned(), Box::new(move || Ok(client))));
        (Location { store, path: "".into() }, requests)
    }
}

#[derive(Clone)]
struct Faulty {
    memory: Arc<InMemory>,
    requests: Arc<Requests>,
}

impl fmt::Debug for Faulty {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Faulty")
    }
}

impl fmt::Display for Faulty {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Faulty")
    }
}

impl Faulty {
    fn deleting(self, key: Key) -> BoxFuture<'static, Result<Key>> {
        Box::pin(async move {
            let fate = self.requests.admit(format!("delete {key}")).await?;
            let deleted = self.memory.delete_stream(stream::iter([Ok(key)]).boxed()).next().await;
            answer(fate, deleted.expect("one key"))
        })
    }

    fn listing(self, prefix: Key) -> BoxFuture<'static, Vec<Result<ObjectMeta>>> {
        Box::pin(async move {
            match self
                .requests
                .admit(format!("list {prefix}"))
                .await
                .and_then(|fate| answer(fate, Ok(())))
            {
                Ok(()) => self.memory.list(Some(&prefix)).collect().await,
                Err(error) => vec![Err(error)],
            }
        })
    }
}

#[async_trait]
impl ObjectStore for Faulty {
    async fn put_opts(
        &self,
        key: &Key,
        payload: PutPayload,
        options: PutOptions,
    ) -> Result<PutResult> {
        let fate = self.requests.admit(format!("put {key}")).await?;
        answer(fate, self.memory.put_opts(key, payload, options).await)
    }

    async fn put_multipart_opts(
        &self,
        key: &Key,
        options: PutMultipartOptions,
    ) -> Result<Box<dyn MultipartUpload>> {
        let fate = self.requests.admit(format!("upload {key}")).await?;
        let inner = answer(fate, self.memory.put_multipart_opts(key, options).await)?;
        self.requests.open_uploads.fetch_add(1, SeqCst);
        Ok(Box::new(Upload { inner, key: key.clone(), store: self.clone() }))
    }

    async fn get_opts(&self, key: &Key, options: GetOptions) -> Result<GetResult> {
        let fate = self.requests.admit(format!("get {key}")).await?;
        answer(fate, self.memory.get_opts(key, options).await)
    }

    fn delete_stream(
        &self,
        keys: BoxStream<'static, Result<Key>>,
    ) -> BoxStream<'static, Result<Key>> {
        let this = self.clone();
        keys.and_then(move |key| this.clone().deleting(key)).boxed()
    }

    fn list(&self, prefix: Option<&Key>) -> BoxStream<'static, Result<ObjectMeta>> {
        stream::once(self.clone().listing(prefix.cloned().unwrap_or_default()))
            .flat_map(stream::iter)
            .boxed()
    }

    async fn list_with_delimiter(&self, _: Option<&Key>) -> Result<ListResult> {
        Err(broken())
    }

    async fn copy_opts(&self, _: &Key, _: &Key, _: CopyOptions) -> Result<()> {
        Err(broken())
    }
}

#[derive(Debug)]
struct Upload {
    inner: Box<dyn MultipartUpload>,
    key: Key,
    store: Faulty,
}

#[async_trait]
impl MultipartUpload for Upload {
    fn put_part(&mut self, data: PutPayload) -> UploadPart {
        let requests = Arc::clone(&self.store.requests);
        let request = format!("chunk {}", self.key);
        let sending = self.inner.put_part(data);
        Box::pin(async move {
            let fate = requests.admit(request).await?;
            answer(fate, sending.await)
        })
    }

    async fn complete(&mut self) -> Result<PutResult> {
        let requests = Arc::clone(&self.store.requests);
        let request = format!("complete {}", self.key);
        let fate = requests.admit(request).await?;
        let completed = answer(fate, self.inner.complete().await)?;
        requests.open_uploads.fetch_sub(1, SeqCst);
        Ok(completed)
    }

    async fn abort(&mut self) -> Result<()> {
        let requests = Arc::clone(&self.store.requests);
        let request = format!("abort {}", self.key);
        requests.admit(request).await?;
        requests.open_uploads.fetch_sub(1, SeqCst);
        self.inner.abort().await
    }
}
