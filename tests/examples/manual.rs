//! The Rust examples of the manual that cannot run as doc tests, because they use fixed directories and addresses. They share
//! one program, so that the store is linked once. `tests/integration/manual/programs.rs` runs it in a private network.
//!
//! Each module begins with a copy of a code block, and `tests/integration/manual/coverage.rs` fails if the two differ.
#![allow(clippy::disallowed_methods, clippy::disallowed_types, reason = "applications with real files and sockets")]

use std::os::unix::process::CommandExt as _;
use std::process::Command;

type Program = fn() -> Result<(), kontiki::Error>;

/// The examples that end by themselves.
const PROGRAMS: [(&str, Program); 6] = [
    ("one_node", one_node::run),
    ("three_nodes", three_nodes::run),
    ("first_link", first_link::run),
    ("remote_client", remote_client::run),
    ("secret", secret::run),
    ("console", console::run),
];

/// Runs the example whose name the program was started under. Under any other name, it runs all of `PROGRAMS`, each in its own
/// process and directory.
fn main() -> Result<(), Box<dyn std::error::Error>> {
    let own_name = std::env::args().next().unwrap_or_default();
    if own_name.ends_with("/links") {
        return links::run();
    }
    if let Some((_, run)) = PROGRAMS.into_iter().find(|(name, _)| *name == own_name) {
        return run().map_err(Into::into);
    }
    for (name, _) in PROGRAMS {
        std::fs::create_dir(name)?;
        let status = Command::new(std::env::current_exe()?).arg0(name).current_dir(name).status()?;
        assert!(status.success(), "{name} has failed: {status}");
    }
    Ok(())
}

/// From README.md.
#[rustfmt::skip]
mod one_node {
    use futures::TryStreamExt;
    use kontiki::{Error, Node, ScanOptions, WriteBatch};

    #[tokio::main]
    async fn main() -> Result<(), Error> {
        let node = Node::open("./data").await?; // One node, which listens on no port.
        let client = node.client();

        let version = client.put("user/7", "Anna").await?;
        let row = client.get("user/7").await?.expect("just written");
        println!("{:?} at version {version}", row.value);

        // Applied completely or not at all, and only if the value has not changed.
        let rename = WriteBatch::new().if_version("user/7", version).put("user/7", "Anne");
        client.write(rename).await?;

        // A serializable transaction over any partitions. It is retried after a conflict.
        client.transact(async |tx| {
            let users = tx.scan(ScanOptions::prefix("user/")).await?;
            tx.put("count/users", users.len().to_string());
            Ok(())
        }).await?;

        // A scan reads one consistent snapshot of all partitions.
        let users: Vec<_> = client.scan(ScanOptions::prefix("user/")).try_collect().await?;
        println!("{} users", users.len());

        node.stop().await;
        Ok(())
    }

    pub(crate) fn run() -> Result<(), Error> {
        main()
    }
}

/// From README.md.
#[rustfmt::skip]
mod three_nodes {
    async fn start(machine: usize) -> Result<kontiki::Node, kontiki::Error> {
        let members = ["10.0.0.1:7601", "10.0.0.2:7601", "10.0.0.3:7601"];
        kontiki::Node::builder("./data").listen(members[machine]).member_addresses(members).start().await
    }

    #[tokio::main]
    pub(crate) async fn run() -> Result<(), kontiki::Error> {
        let members = ["10.0.0.1:7601", "10.0.0.2:7601", "10.0.0.3:7601"];
        let other = |at: usize| kontiki::Node::builder(format!("./{at}")).listen(members[at]).member_addresses(members).start();
        let (first, _second, _third) = tokio::try_join!(start(0), other(1), other(2))?;
        first.ready(std::time::Duration::from_secs(30)).await?;
        Ok(())
    }
}

/// From docs/start/tutorial.md, which says to run it twice.
#[rustfmt::skip]
mod first_link {
    use kontiki::recipes::Table;
    use kontiki::{Error, Node};

    #[tokio::main]
    async fn main() -> Result<(), Error> {
        let node = Node::open("data/single").await?;
        let links = Table::<String, String>::new(&node.client(), "links")?.version(1);
        println!("{:?}", links.get("home").await?);
        links.put("home", &"https://example.com".to_owned()).await?;
        node.stop().await;
        Ok(())
    }

    pub(crate) fn run() -> Result<(), Error> {
        main()?;
        main()
    }
}

/// From docs/start/tutorial.md.
#[rustfmt::skip]
mod links {
    use axum::extract::{Path, State};
    use axum::{Router, http::StatusCode, response::Redirect, routing::get};
    use kontiki::recipes::Table;
    use kontiki::{Client, Error, ErrorKind, Node};
    use tokio::signal::unix::{SignalKind, signal};

    const MEMBERS: [(u64, &str); 3] = [(1, "127.0.0.1:7701"), (2, "127.0.0.1:7702"), (3, "127.0.0.1:7703")];

    type Store = State<(Client, Table<String, String>)>;

    /// Returns whether the name now points to this URL.
    async fn claim(client: &Client, links: &Table<String, String>, name: &str, url: &str) -> Result<bool, Error> {
        client
            .transact(async |tx| match links.get_in(tx, name).await? {
                Some(existing) => Ok(existing == url),
                None => links.put_in(tx, name, &url.to_owned()).await.map(|()| true),
            })
            .await
    }

    async fn create(State((client, links)): Store, Path(name): Path<String>, url: String) -> Result<StatusCode, StatusCode> {
        url.parse::<axum::http::Uri>().map_err(|_| StatusCode::BAD_REQUEST)?;
        let claimed = claim(&client, &links, &name, &url).await.map_err(status)?;
        Ok(if claimed { StatusCode::CREATED } else { StatusCode::CONFLICT })
    }

    async fn follow(State((_, links)): Store, Path(name): Path<String>) -> Result<Redirect, StatusCode> {
        let url = links.get(&name).await.map_err(status)?.ok_or(StatusCode::NOT_FOUND)?;
        Ok(Redirect::temporary(&url))
    }

    fn status(error: Error) -> StatusCode {
        eprintln!("{error}");
        if error.kind() == ErrorKind::Invalid { StatusCode::BAD_REQUEST } else { StatusCode::SERVICE_UNAVAILABLE }
    }

    #[tokio::main]
    async fn main() -> Result<(), Box<dyn std::error::Error>> {
        let argument = std::env::args().nth(1).unwrap_or_default();
        let (id, address) = MEMBERS.into_iter().find(|(id, _)| id.to_string() == argument).ok_or("usage: links 1|2|3")?;
        let node = Node::builder(format!("data/{id}")).node_id(id).listen(address).members(MEMBERS).start().await?;
        node.ready(std::time::Duration::from_secs(60)).await?;

        let links = Table::new(&node.client(), "links")?.version(1);
        let app = Router::new().route("/{name}", get(follow).put(create)).with_state((node.client(), links));
        let listener = tokio::net::TcpListener::bind(format!("127.0.0.1:808{id}")).await?;
        let (mut terminate, mut interrupt) = (signal(SignalKind::terminate())?, signal(SignalKind::interrupt())?);
        let stop = async move { tokio::select! { _ = terminate.recv() => {}, _ = interrupt.recv() => {} } };
        println!("node {id} is ready");
        axum::serve(listener, app).with_graceful_shutdown(stop).await?;
        node.stop().await;
        Ok(())
    }

    pub(crate) fn run() -> Result<(), Box<dyn std::error::Error>> {
        main()
    }
}

/// From docs/develop/embedding.md.
#[rustfmt::skip]
mod member {
    use std::time::Duration;
    use kontiki::{Error, Node};

    async fn start() -> Result<Node, Error> {
        let members = ["10.0.0.1:7601", "10.0.0.2:7601", "10.0.0.3:7601"];
        let node = Node::builder("./data")
            .listen("10.0.0.1:7601")        // this node's own address
            .member_addresses(members)      // the same list on every node
            .http("127.0.0.1:7611")         // /metrics, /livez, /readyz
            .start()
            .await?;
        node.ready(Duration::from_secs(30)).await?;
        Ok(node)
    }

    pub(crate) async fn start_three() -> Result<(Node, Node, Node), Error> {
        let members = ["10.0.0.1:7601", "10.0.0.2:7601", "10.0.0.3:7601"];
        let other = |at: usize| Node::builder(format!("./{at}")).listen(members[at]).member_addresses(members).start();
        tokio::try_join!(start(), other(1), other(2))
    }
}

/// From docs/develop/embedding.md.
#[rustfmt::skip]
mod remote_client {
    use kontiki::{Client, Error, ReadLevel, WriteBatch};

    async fn call() -> Result<(), Error> {
        let client = Client::connect(["10.0.0.1:7601", "10.0.0.2:7601"]).await?;
        let version = client.put("user/7", "Anna").await?;
        client.write(WriteBatch::new().if_version("user/7", version).put("user/7", "Anne")).await?;
        let seen = client.get_with("user/7", ReadLevel::BoundedStale { age_ms_max: 500 }).await?;
        println!("{:?}, at most {} ms old", seen.value, seen.age_ms);
        Ok(())
    }

    #[tokio::main]
    pub(crate) async fn run() -> Result<(), Error> {
        let _nodes = super::member::start_three().await?;
        call().await
    }
}

/// From docs/operate/security.md.
#[rustfmt::skip]
mod secret {
    use kontiki::{Client, ClientOptions, Error, Node, access::Right};

    async fn start(secret: String) -> Result<(Node, Client), Error> {
        let node = Node::builder("./data").secret(secret).start().await?;
        let (token, _) = node.client().add_user("billing", None).await?;
        node.client().grant("billing", [Right::Read.on_prefix("invoice/")]).await?;

        let options = ClientOptions { token: Some(token), ..Default::default() };
        let billing = Client::connect_with([node.addr()], options).await?;
        Ok((node, billing))
    }

    #[tokio::main]
    pub(crate) async fn run() -> Result<(), Error> {
        let secret = kontiki::Secret::generate()?;
        let (node, billing) = start(secret.expose().to_owned()).await?;
        assert!(billing.get("invoice/7").await?.is_none());
        node.stop().await;
        Ok(())
    }
}

/// From docs/develop/embedding.md.
#[rustfmt::skip]
mod console {
    use kontiki::console::Console;

    fn admin_routes(client: &kontiki::Client) -> axum::Router {
        let console = Console::new(client.acting_as("support")).hosts(["admin.example.com"]);
        axum::Router::new().route_service("/admin/store", console)
    }

    #[tokio::main]
    pub(crate) async fn run() -> Result<(), kontiki::Error> {
        let node = kontiki::Node::open("./data").await?;
        assert!(admin_routes(&node.client()).has_routes());
        node.stop().await;
        Ok(())
    }
}
