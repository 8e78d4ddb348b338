//! The connection to one instance. It counts as established when the first bytes arrive from the
//! instance. The TCP handshake is not enough, because the kernel accepts connections even for a
//! paused process.

use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::Duration;

use futures::FutureExt as _;
use http::uri::{Authority, Scheme};
use http::{Request, Response, Uri};
use hyper::body::Incoming;
use hyper::client::conn::http2::SendRequest;
use hyper_util::rt::TokioIo;
use kontiki_client::Dial;
use kontiki_client::dial::{Http2, KeepAlive, Monitored};
use kontiki_client::toolkit::backoff;
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep, timeout};
use tokio_util::io::InspectReader;
use tonic::Status;
use tonic::body::Body;

use super::instance::Instance;
use crate::panics;

/// An instance is disconnected within a second after it stops sending data. While other data
/// arrives, the acknowledgement of a ping may take longer, because on a slow link it is queued
/// behind that data. The timeout allows a round trip of 300 ms and a queue.
const KEEP_ALIVE: KeepAlive =
    KeepAlive::new(Duration::from_millis(375), Duration::from_millis(500));
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// The delay between connection attempts doubles from `PAUSE_FIRST` up to `PAUSE_MAX`.
const PAUSE_FIRST: Duration = Duration::from_millis(50);
const PAUSE_MAX: Duration = Duration::from_secs(1);

type Failure = Box<dyn std::error::Error + Send + Sync>;

/// The open connections of a channel.
pub(super) type Pool = watch::Sender<Vec<Arc<Connection>>>;

/// An established HTTP/2 connection to one instance.
#[derive(Debug)]
pub(super) struct Connection {
    pub(super) zone: Option<String>,
    authority: Authority,
    sender: SendRequest<Body>,
    /// The number of calls that are waiting for their response headers.
    calls: AtomicUsize,
}

/// How a call has failed.
pub(super) enum Unanswered {
    /// The request was not sent, so another instance can take it.
    NotSent(Box<Request<Body>>),
    Failed(Status),
}

impl Connection {
    pub(super) fn is_open(&self) -> bool {
        !self.sender.is_closed()
    }

    pub(super) fn calls(&self) -> usize {
        self.calls.load(Relaxed)
    }

    pub(super) async fn send(
        &self,
        mut request: Request<Body>,
    ) -> Result<Response<Incoming>, Unanswered> {
        let path = request.uri().path_and_query().map_or("/", |path| path.as_str());
        let uri = Uri::builder()
            .scheme(Scheme::HTTP)
            .authority(self.authority.clone())
            .path_and_query(path)
            .build();
        *request.uri_mut() =
            uri.map_err(|error| Unanswered::Failed(Status::invalid_argument(error.to_string())))?;
        self.calls.fetch_add(1, Relaxed);
        let _counted = scopeguard::guard((), |()| {
            self.calls.fetch_sub(1, Relaxed);
        });
        self.sender.clone().try_send_request(request).await.map_err(|mut failure| {
            match failure.take_message() {
                Some(request) => Unanswered::NotSent(Box::new(request)),
                None => {
                    let cause = failure.into_error();
                    let mut status = Status::unavailable(format!(
                        "{} has not answered, and may have run the call: {cause}",
                        self.authority
                    ));
                    status.set_source(Arc::new(cause));
                    Unanswered::Failed(status)
                }
            }
        })
    }
}

/// Keeps reconnecting to an instance, and keeps the connection in the pool while the instance
/// responds. Calls in progress outlive this future.
pub(super) async fn keep(instance: Instance, dial: Arc<dyn Dial>, pool: Pool) {
    let mut retry = 0_u32;
    loop {
        let began = Instant::now();
        if let Err(error) = serve(&instance, &*dial, &pool).await {
            tracing::debug!(address = instance.address, %error, "an instance is not connected");
        }
        retry = if began.elapsed() > PAUSE_MAX { 0 } else { retry.saturating_add(1) };
        sleep(backoff(PAUSE_FIRST, PAUSE_MAX, retry)).await;
    }
}

/// Runs one connection, from connecting until it closes.
async fn serve(instance: &Instance, dial: &dyn Dial, pool: &Pool) -> Result<(), Failure> {
    let heard = Arc::new(Notify::new());
    let mut unheard = Some(Arc::clone(&heard));
    let dialling = AssertUnwindSafe(panics::catch(|| dial.dial(instance.address.clone()))?)
        .catch_unwind()
        .boxed();
    let io = timeout(CONNECT_TIMEOUT, dialling).await?.map_err(panics::describe)??;
    let io = InspectReader::new(
        Monitored::client(io, Arc::default(), KEEP_ALIVE),
        move |bytes: &[u8]| {
            if let Some(heard) = unheard.take_if(|_| !bytes.is_empty()) {
                heard.notify_one();
            }
        },
    );
    let builder = Http2::CLIENT.connection(KEEP_ALIVE);
    let (sender, mut driver) =
        timeout(CONNECT_TIMEOUT, builder.handshake(TokioIo::new(io))).await??;
    tokio::select! {
        biased;
        ended = &mut driver => return Ok(ended?),
        () = heard.notified() => {}
    }
    let zone = instance.zone.clone();
    let authority = instance.authority()?;
    let connection = Arc::new(Connection { zone, authority, sender, calls: AtomicUsize::new(0) });
    pool.send_modify(|open| open.push(Arc::clone(&connection)));
    let _pooled = scopeguard::guard((), |()| {
        pool.send_modify(|open| open.retain(|other| !Arc::ptr_eq(other, &connection)))
    });
    Ok(driver.await?)
}
