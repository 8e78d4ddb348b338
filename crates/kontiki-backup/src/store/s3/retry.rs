//! Repeats a request until an outage is over.
//!
//! The retries of `object_store` do not fit. They skip a conditional put or a delete whose
//! connection broke, and a listing whose body broke, but they repeat a request that is not
//! implemented, or a handshake with an untrusted server. Every request of a backup may be repeated,
//! because each object has only one writer, who recognises its own earlier attempt.

use std::error::Error;
use std::time::Duration;

use async_trait::async_trait;
use object_store::client::{HttpClient, HttpError, HttpRequest, HttpResponse, HttpService};
use parking_lot::Mutex;
use reqwest::{Method, StatusCode};
use tokio::time::{Instant, sleep};

/// The default time limit of one attempt.
pub(super) const TIMEOUT: Duration = Duration::from_secs(60);
/// The pause after the first failure. It doubles with each further one.
const PAUSE_MIN: Duration = Duration::from_millis(50);
/// The longest pause, and how long a request is retried if waiting is unlikely to help.
const BRIEF: Duration = Duration::from_secs(5);
/// How long a request fails before the log says so.
const WARN_AFTER: Duration = Duration::from_secs(2);
/// The codes of transient errors whose HTTP status does not show that they are transient.
const TRANSIENT_CODES: [&str; 6] = [
    "RequestTimeout",
    "BadDigest",
    "ConditionalRequestConflict",
    "OperationAborted",
    "InternalError",
    "SlowDown",
];

/// Words in the errors which suggest that the endpoint is wrong: its name is unknown, or it speaks
/// another protocol.
const WRONG_ENDPOINT: [&str; 5] = [
    "dns error",
    "received corrupt message",
    "received fatal alert",
    "peer is incompatible",
    "invalid HTTP version",
];

/// Returns how long an outage may last.
fn outage_max(timeout: Duration) -> Duration {
    timeout.saturating_mul(5) / 2
}

/// Returns a time within which a request ends, with all its attempts.
pub(super) fn deadline(timeout: Duration) -> Duration {
    timeout.saturating_mul(5)
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Server {
    /// No attempt has shown yet that the endpoint may be right.
    Unknown,
    Found,
    /// A request has given up. The requests that clean up after it should not each wait as long
    /// again.
    Down,
}

#[derive(Debug)]
pub(super) struct Retrying {
    inner: HttpClient,
    timeout: Duration,
    server: Mutex<Server>,
}

impl Retrying {
    /// `timeout` is the time limit that `inner` has for one attempt.
    pub(super) fn new(inner: HttpClient, timeout: Duration) -> Self {
        Self { inner, timeout, server: Mutex::new(Server::Unknown) }
    }

    /// Returns a response with its whole body, and whether it reports a transient failure.
    async fn attempt(&self, request: HttpRequest) -> Result<(HttpResponse, bool), HttpError> {
        let is_post = request.method() == Method::POST;
        let (head, body) = self.inner.execute(request).await?.into_parts();
        let body = body.bytes().await?;
        let is_transient = match head.status {
            StatusCode::NOT_IMPLEMENTED | StatusCode::INSUFFICIENT_STORAGE => false,
            StatusCode::REQUEST_TIMEOUT | StatusCode::TOO_MANY_REQUESTS => true,
            // Only the completion of an upload reports errors with the status 200.
            status if status.is_success() && !is_post => false,
            status => {
                let text = String::from_utf8_lossy(&body);
                status.is_server_error()
                    || TRANSIENT_CODES.iter().any(|code| text.contains(&format!("<Code>{code}<")))
            }
        };
        Ok((HttpResponse::from_parts(head, body.into()), is_transient))
    }

    /// Records a failed attempt that began `elapsed` after the first, and returns whether it was
    /// the last.
    fn gives_up(&self, elapsed: Duration, is_plausible: bool) -> bool {
        let mut server = self.server.lock();
        if *server == Server::Unknown && is_plausible {
            *server = Server::Found;
        }
        let is_last =
            elapsed >= outage_max(self.timeout) || (*server != Server::Found && elapsed >= BRIEF);
        if is_last {
            *server = Server::Down;
        }
        is_last
    }
}

/// Returns the root cause of an error, and whether the endpoint may be right.
fn cause_of(error: &HttpError) -> (String, bool) {
    let mut cause: &(dyn Error + 'static) = error;
    let mut is_plausible: bool = true;
    while let Some(source) = cause.source() {
        let text = source.to_string();
        is_plausible &= !WRONG_ENDPOINT.iter().any(|words| text.contains(words));
        cause = source;
    }
    (cause.to_string(), is_plausible)
}

#[async_trait]
impl HttpService for Retrying {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let since = Instant::now();
        let mut failures = 0;
        let mut has_warned = false;
        loop {
            // An attempt that began during the outage may hang until after its end, so its start
            // decides whether it is the last.
            let elapsed = since.elapsed();
            let (failed, (why, is_plausible)) = match self.attempt(request.clone()).await {
                Ok((response, false)) => {
                    *self.server.lock() = Server::Found;
                    return Ok(response);
                }
                Ok((response, true)) => {
                    let why = response.status().to_string();
                    (Ok(response), (why, true))
                }
                Err(error) => {
                    let cause = cause_of(&error);
                    (Err(error), cause)
                }
            };
            if why.contains("invalid peer certificate") || self.gives_up(elapsed, is_plausible) {
                return failed;
            }

            if since.elapsed() >= WARN_AFTER && !std::mem::replace(&mut has_warned, true) {
                tracing::warn!(
                    "a request to {} has failed, and is retried: {why}",
                    request.uri().host().unwrap_or_default()
                );
            }
            sleep(kontiki_client::toolkit::backoff(
                PAUSE_MIN,
                BRIEF.min(self.timeout / 4),
                failures,
            ))
            .await;
            failures += 1;
        }
    }
}

#[cfg(test)]
mod tests {
    use object_store::client::{HttpErrorKind, HttpRequestBody};

    use super::*;

    /// A server that answers with `status` until `silent`, then not at all, and properly from
    /// `back` on.
    #[derive(Debug)]
    struct Outage {
        status: StatusCode,
        silent: Instant,
        back: Instant,
    }

    #[async_trait]
    impl HttpService for Outage {
        async fn call(&self, _: HttpRequest) -> Result<HttpResponse, HttpError> {
            let mut response = HttpResponse::new(String::new().into());
            if Instant::now() < self.silent {
                *response.status_mut() = self.status;
            } else if Instant::now() < self.back {
                sleep(TIMEOUT).await;
                return Err(HttpError::new_boxed(HttpErrorKind::Timeout, "timed out".into()));
            }
            Ok(response)
        }
    }

    #[derive(Debug)]
    struct Unreachable(&'static str);

    #[async_trait]
    impl HttpService for Unreachable {
        async fn call(&self, _: HttpRequest) -> Result<HttpResponse, HttpError> {
            Err(HttpError::new_boxed(HttpErrorKind::Connect, self.0.into()))
        }
    }

    fn client(status: u16, silent_s: u64, back_s: u64) -> Retrying {
        let [silent, back] =
            [silent_s, back_s].map(|seconds| Instant::now() + Duration::from_secs(seconds));
        Retrying::new(
            HttpClient::new(Outage { status: StatusCode::from_u16(status).unwrap(), silent, back }),
            TIMEOUT,
        )
    }

    /// Returns the status of a request, if it gets one, and the seconds that it takes.
    async fn ask(client: &Retrying) -> (Option<u16>, u64) {
        let since = Instant::now();
        let response = client.call(HttpRequest::new(HttpRequestBody::empty())).await;
        assert!(since.elapsed() < deadline(TIMEOUT));
        (response.ok().map(|response| response.status().as_u16()), since.elapsed().as_secs())
    }

    #[tokio::test(start_paused = true)]
    async fn any_outage_of_up_to_150_seconds_is_survived_and_a_longer_one_is_reported() {
        for silent_s in 0..=150 {
            assert_eq!(ask(&client(503, silent_s, 150)).await.0, Some(200), "{silent_s}");
            assert_eq!(ask(&client(429, silent_s, 1000)).await.0, None, "{silent_s}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn nothing_waits_in_vain() {
        for status in [400, 403, 501, 507] {
            assert_eq!(ask(&client(status, 1000, 1000)).await, (Some(status), 0));
        }
        for words in WRONG_ENDPOINT {
            assert_eq!(
                ask(&Retrying::new(HttpClient::new(Unreachable(words)), TIMEOUT)).await,
                (None, 6),
                "{words}"
            );
        }
        assert_eq!(
            ask(&Retrying::new(HttpClient::new(Unreachable("tcp connect error")), TIMEOUT)).await,
            (None, 151)
        );
        let down = client(503, 1000, 1000);
        assert_eq!([ask(&down).await, ask(&down).await], [(Some(503), 151), (Some(503), 6)]);
    }
}
