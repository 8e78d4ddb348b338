//! Passes a gRPC call to the service that its path names. tonic's router and interceptors would do
//! the same, but they copy the path, box the service, and box the bodies of the request and the
//! response several times for each call.

use std::convert::Infallible;
use std::sync::Arc;

use http::{Request, Response};
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::{BoxFuture, Service};
use tonic::server::NamedService;

pub(super) type Answer = BoxFuture<Response<Body>, Infallible>;

/// A service's name, and the function that serves its calls.
pub(super) type Route = (&'static str, Box<dyn Fn(Request<Body>) -> Answer + Send + Sync>);

/// Services by name, which are searched in order. Cheap to clone.
#[derive(Clone)]
pub(super) struct Routes(pub Arc<[Route]>);

impl Routes {
    pub(super) fn call(&self, request: Request<Body>) -> Answer {
        let service = request.uri().path().split('/').nth(1);
        match self.0.iter().find(|(name, _)| Some(*name) == service) {
            Some((_, serve)) => serve(request),
            None => refuse(Status::unimplemented("")),
        }
    }
}

/// Returns the route to a generated service. Such a service is always ready.
pub(super) fn generated<S>(service: S) -> Route
where
    S: Service<Request<Body>, Future = Answer> + NamedService + Clone + Send + Sync + 'static,
{
    (S::NAME, Box::new(move |request| service.clone().call(request)))
}

pub(super) fn refuse(status: Status) -> Answer {
    Box::pin(std::future::ready(Ok(status.into_http())))
}
