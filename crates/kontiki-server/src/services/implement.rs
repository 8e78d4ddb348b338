//! Implements a generated gRPC service as `#[async_trait]` does, in half the compile time of this
//! crate.
//!
//! The methods of such a trait have lifetime bounds, under which the compiler caches no proof. It
//! would prove for each method again that all of a node's state is `Send`. Here each future is
//! boxed in a function without bounds.

macro_rules! implement {
    // Without the attribute, rustfmt would take the argument for a type, and leave it unformatted.
    (#[async_trait] impl $service:ident for $own:ty {
        $(type $stream:ident = $items:ty;)*
        $($(#[$doc:meta])* async fn $method:ident(&$this:ident, $argument:tt: $request:ty $(,)?) -> $response:ty $body:block)*
    }) => {
        impl $service for $own {
            $(type $stream = $items;)*
            $($(#[$doc])*
            fn $method<'own, 'call>(&'own self, request: $request) -> futures::future::BoxFuture<'call, $response>
            where
                'own: 'call,
            {
                trait Unbounded: $service {
                    fn unbounded(&self, request: $request) -> futures::future::BoxFuture<'_, $response>;
                }
                impl Unbounded for $own {
                    fn unbounded(&$this, $argument: $request) -> futures::future::BoxFuture<'_, $response> {
                        Box::pin(async move $body)
                    }
                }
                self.unbounded(request)
            })*
        }
    };
}

pub(super) use implement;
