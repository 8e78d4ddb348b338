//! Mounts the console in a service's own HTTP server, and shows a few keys in it.
//!
//! ```sh
//! cargo run -p kontiki --example console --features console
//! ```
#![allow(clippy::disallowed_types, reason = "an application, which opens its own port")]

use axum::Router;
use axum::routing::get;
use kontiki::Node;
use kontiki::access::Right;
use kontiki::console::Console;

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let data = tempfile::tempdir()?;
    let node = Node::open(data.path()).await?;
    let client = node.client();
    client.put("shop/orders/1", r#"{"item":"tea"}"#).await?;
    client.put("secrets/api-key", "not for the console").await?;

    // The console shows only what its client may see. This user may see the cluster's status, and
    // the keys under `shop/`.
    client.add_user("support", None).await?;
    client.grant("support", [Right::Observe.everywhere(), Right::Read.on_prefix("shop/")]).await?;
    let console = Console::new(client.acting_as("support")).with_keys().hosts(["shop.example.com"]);

    // The console has no login. In a real service, put this route behind your own authentication.
    let app =
        Router::new().route("/", get(async || "the shop")).route_service("/admin/store", console);
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await?;
    println!("http://{}/admin/store", listener.local_addr()?);
    axum::serve(listener, app)
        .with_graceful_shutdown(async { drop(tokio::signal::ctrl_c().await) })
        .await?;
    node.stop().await;
    Ok(())
}
