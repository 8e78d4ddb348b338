//! Runs the examples in the reference of `Client`, each on an empty node in memory. `build.rs`
//! extracts them. As doc tests they are only compiled, because the client's crate must not depend
//! on a node.

macro_rules! examples {
    ($($method:ident { $($code:item)* })*) => {
        const METHODS: &[&str] = &[$(stringify!($method)),*];

        $(
            #[tokio::test(start_paused = true)]
            async fn $method() -> Result<(), kontiki::Error> {
                $($code)*

                let node = kontiki::testing::node().await;
                let within = std::time::Duration::from_secs(60);
                tokio::time::timeout(within, example(node.client())).await.expect("the example ends")
            }
        )*
    };
}

include!(concat!(env!("OUT_DIR"), "/reference.rs"));

#[test]
fn every_everyday_method_has_an_example() {
    for method in "get get_many scan put delete add write delete_range transact update watch lease \
                   namespace"
        .split(' ')
    {
        assert!(
            METHODS.contains(&method),
            "no example of `Client::{method}` has the signature that build.rs looks for"
        );
    }
}
