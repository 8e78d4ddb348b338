//! Passes a gRPC call to the service that its path names. tonic's router and interceptors would do
//! the same, but they copy the path, box the service, and box the bodies of the request and the
//! response several times for each call.

use std::convert::Infallible;
use std::sync::Arc;
use std::task::{Context, Poll};

use http::{HeaderMap, Request, Response};
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::{BoxFuture, Service};
use tonic::server::NamedService;

type Answer = BoxFuture<Response<Body>, Infallible>;
type Handler = Arc<dyn Fn(Request<Body>) -> Answer + Send + Sync>;

/// Services by name, which are searched in order. Cheap to clone.
#[derive(Clone, Default)]
pub(crate) struct Routes(Arc<Vec<(&'static str, Handler)>>);

impl Routes {
    /// Adds a service for the calls whose metadata passes `check`. The service must always be
    /// ready, as generated ones are.
    pub(super) fn with<S>(
        mut self,
        service: S,
        check: impl Fn(&HeaderMap) -> Result<(), Status> + Send + Sync + 'static,
    ) -> Self
    where
        S: Service<Request<Body>, Response = Response<Body>, Error = Infallible, Future = Answer>,
        S: NamedService + Clone + Send + Sync + 'static,
    {
        let handler: Handler =
            Arc::new(move |request: Request<Body>| match check(request.headers()) {
                Ok(()) => service.clone().call(request),
                Err(status) => refuse(status),
            });
        Arc::make_mut(&mut self.0).push((S::NAME, handler));
        self
    }
}

fn refuse(status: Status) -> Answer {
    Box::pin(std::future::ready(Ok(status.into_http())))
}

impl Service<Request<Body>> for Routes {
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = Answer;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<Body>) -> Answer {
        let service = request.uri().path().split('/').nth(1);
        match self.0.iter().find(|(name, _)| Some(*name) == service) {
            Some((_, handler)) => handler(request),
            None => refuse(Status::unimplemented("")),
        }
    }
}
