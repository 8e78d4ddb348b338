//! The Rust client of `tests/external/etcd_move_drill.py`. That script describes the calls that a
//! client makes in each round.

use std::{env, error::Error, fs, io, time::Duration};

use etcd_client::{Certificate, Client, ConnectOptions, PutOptions, TlsOptions, WatchOptions};

type Result<T> = std::result::Result<T, Box<dyn Error>>;

async fn round(client: &mut Client, value: &str) -> Result<String> {
    let before = client.get("/rust/data", None).await?;
    let previous = before.kvs().first().map_or(Ok("none"), |pair| pair.value_str())?;
    let next = before.header().ok_or("no header")?.revision() + 1;
    let mut watch =
        client.watch("/rust/data", Some(WatchOptions::new().with_start_revision(next))).await?;
    client.put("/rust/data", value, None).await?;
    let watched = loop {
        if let Some(event) = watch.message().await?.ok_or("the watch ended")?.events().first() {
            break event.kv().ok_or("no pair")?.value_str()?.to_owned();
        }
    };
    let lease = match client.get("/rust/held", None).await?.kvs().first() {
        Some(pair) => pair.lease(),
        None => client.lease_grant(30, None).await?.id(),
    };
    client.put("/rust/held", "", Some(PutOptions::new().with_lease(lease))).await?;
    client.lease_keep_alive(lease).await?;
    let outside = client
        .get("/service/pg/leader", None)
        .await
        .map_or_else(|error| error.to_string(), |_| "allowed".to_owned());
    Ok(format!("ok {previous} {watched} {lease} {outside}"))
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<()> {
    let tls = TlsOptions::new().ca_certificate(Certificate::from_pem(fs::read("ca.crt")?));
    let options = ConnectOptions::new()
        .with_tls(tls)
        .with_user("rust", env::var("PASSWORD")?)
        .with_auto_token_refresh(true);

    // Given several endpoints, the client library keeps sending calls to a dead one. This program
    // therefore connects to one endpoint at a time, and switches to the next after each failure.
    let urls: Vec<String> = env::args().skip(1).collect();
    for url in urls.iter().cycle() {
        let mut client = match Client::connect([url], Some(options.clone())).await {
            Ok(client) => client,
            Err(error) => {
                eprintln!("{url}: {error}");
                tokio::time::sleep(Duration::from_millis(200)).await;
                continue;
            }
        };

        loop {
            let Some(value) = tokio::task::spawn_blocking(|| io::stdin().lines().next()).await?
            else {
                return Ok(());
            };
            match round(&mut client, &value?).await {
                Ok(report) => println!("{report}"),
                Err(error) => break println!("failed {error:?}"),
            }
        }
    }

    Ok(())
}
