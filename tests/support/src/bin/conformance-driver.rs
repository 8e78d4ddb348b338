//! Lets the conformance suite drive the Rust client, which is the reference for all other clients.
//! It answers each line of JSON on standard input with one line on standard output.
//! `docs/internals/clients.md` introduces the suite.
#![allow(clippy::disallowed_methods, reason = "a program: it reads certificate files")]

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use futures::TryStreamExt as _;
use futures::future::BoxFuture;
use kontiki::recipes::{Held, Lock};
use kontiki_client::dial::{Io, TcpDial};
use kontiki_client::{
    Certificates, Client, ClientOptions, Dial, Lease, Pem, ScanOptions, Watch, WatchOptions,
    WriteBatch,
};
use kontiki_types::{Error, Row};
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt as _, BufReader, stdin};

type Failure = Box<dyn std::error::Error>;

#[derive(Deserialize)]
#[serde(tag = "op", rename_all = "snake_case", deny_unknown_fields)]
enum Command {
    Connect {
        proxies: BTreeMap<String, String>,
        timeout_ms: u64,
        tls: Option<Tls>,
        hosts: Option<Vec<String>>,
    },
    Timeout {
        timeout_ms: u64,
    },
    Namespace {
        name: String,
    },
    Get {
        key: String,
    },
    Scan {
        prefix: String,
    },
    Add {
        key: String,
        delta: i64,
    },
    Write(Write),
    Transfer {
        source: String,
        target: String,
        amount: i64,
    },
    Watch {
        prefix: String,
        mark: Option<String>,
    },
    Next,
    Lease {
        at: String,
        ttl_ms: u64,
    },
    Revoke,
    Lock {
        name: String,
        ttl_ms: u64,
    },
    Lost,
    Unlock,
}

#[derive(Deserialize)]
struct Tls {
    ca: String,
    cert: Option<String>,
    key: Option<String>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Write {
    if_absent: Vec<String>,
    guarded: bool,
    leased: bool,
    put: BTreeMap<String, String>,
    add: BTreeMap<String, i64>,
    delete: Vec<String>,
}

/// Dials each node through its proxy. The addresses in the partition map would bypass the proxies.
struct Proxied {
    proxies: BTreeMap<String, String>,
    /// The IP addresses to which the proxies' host name resolves, if they have one.
    hosts: Option<Vec<String>>,
}

impl Dial for Proxied {
    fn dial(&self, addr: String) -> BoxFuture<'static, io::Result<Box<dyn Io>>> {
        self.dial_from(addr, 0)
    }

    fn dial_from(&self, addr: String, first: usize) -> BoxFuture<'static, io::Result<Box<dyn Io>>> {
        match self.proxies.get(&addr) {
            Some(proxy) => match (&self.hosts, proxy.rsplit_once(':')) {
                (Some(hosts), Some((_, port))) => {
                    TcpDial.dial(format!("{}:{port}", hosts[first % hosts.len()]))
                }
                _ => TcpDial.dial(proxy.clone()),
            },
            None => Box::pin(async move { Err(io::Error::other(format!("{addr} has no proxy"))) }),
        }
    }
}

#[derive(Default)]
struct Driver {
    client: Option<Client>,
    watch: Option<Watch>,
    lease: Option<Lease>,
    lock: Option<Held>,
}

impl Driver {
    async fn run(&mut self, command: Command) -> Result<Value, Failure> {
        let client = self.client.clone().ok_or("no client");
        let ms = Duration::from_millis;
        match command {
            Command::Connect { proxies, timeout_ms, tls, hosts } => {
                self.client = Some(connect(Proxied { proxies, hosts }, ms(timeout_ms), tls).await?)
            }
            Command::Timeout { timeout_ms } => {
                self.client = Some(client?.with_timeout(ms(timeout_ms)))
            }
            Command::Namespace { name } => self.client = Some(client?.namespace(&name).await?),
            Command::Get { key } => {
                return Ok(json!(client?.get(key).await?.map(|row| text(&row.value))));
            }
            Command::Scan { prefix } => {
                let rows: Vec<Row> =
                    client?.scan(ScanOptions::prefix(prefix)).try_collect().await?;
                return Ok(rows
                    .iter()
                    .map(|row| json!([text(&row.key), text(&row.value)]))
                    .collect());
            }
            Command::Add { key, delta } => return Ok(json!(client?.add(key, delta).await?)),
            Command::Write(write) => {
                return Ok(json!(client?.write(self.batch(write)?).await?.version.0.to_string()));
            }
            Command::Transfer { source, target, amount } => {
                return Ok(json!(transfer(&client?, &source, &target, amount).await?));
            }
            Command::Watch { prefix, mark } => {
                let options = WatchOptions::prefix(prefix);
                self.watch = Some(client?.watch(if let Some(mark) = mark {
                    options.after(mark.parse()?)
                } else {
                    options
                }));
            }
            Command::Next => {
                let update = self
                    .watch
                    .as_mut()
                    .ok_or("no watch")?
                    .next()
                    .await
                    .ok_or("the watch has ended")??;
                let events: Value = update
                    .events
                    .iter()
                    .map(|event| json!([text(&event.key), event.value.as_deref().map(text)]))
                    .collect();
                return Ok(json!({ "events": events, "mark": update.mark.to_string() }));
            }
            Command::Lease { at, ttl_ms } => {
                self.lease = Some(client?.lease(at, ms(ttl_ms)).await?)
            }
            Command::Revoke => self.lease.as_ref().ok_or("no lease")?.end().await?,
            Command::Lock { name, ttl_ms } => {
                let held = Lock::new(&client?, name).ttl(ms(ttl_ms)).acquire().await?;
                return Ok(json!(self.lock.insert(held).number().to_string()));
            }
            Command::Lost => self.lock.as_ref().ok_or("no lock")?.lost().await,
            Command::Unlock => self.lock.take().ok_or("no lock")?.release().await?,
        }

        Ok(Value::Null)
    }

    fn batch(&self, write: Write) -> Result<WriteBatch, Failure> {
        let mut batch = write.if_absent.into_iter().fold(WriteBatch::new(), WriteBatch::if_absent);
        if write.guarded {
            batch = batch.guard(self.lock.as_ref().ok_or("no lock")?);
        }
        for (key, value) in write.put {
            batch = if write.leased {
                batch.put_with(self.lease.as_ref().ok_or("no lease")?, key, value)
            } else {
                batch.put(key, value)
            };
        }
        batch = write.add.into_iter().fold(batch, |batch, (key, delta)| batch.add(key, delta));
        Ok(write.delete.into_iter().fold(batch, WriteBatch::delete))
    }
}

async fn connect(dial: Proxied, timeout: Duration, tls: Option<Tls>) -> Result<Client, Failure> {
    let mut options = ClientOptions { timeout, ..Default::default() };
    if let Some(Tls { ca, cert, key }) = tls {
        let read = |path: Option<String>| path.map(std::fs::read_to_string).transpose();
        let pem = Pem { certificate: read(cert)?, key: read(key)?, authorities: read(Some(ca))? };
        options.certificates = Some(Certificates::from_pem(&pem)?);
    }
    let addrs = Vec::from_iter(dial.proxies.keys().cloned());
    Ok(Client::connect_by(Arc::new(dial), addrs, options).await?)
}

async fn transfer(
    client: &Client,
    source: &str,
    target: &str,
    amount: i64,
) -> Result<bool, Failure> {
    let balance = |row: Option<Row>| row.map_or(Ok(0), |row| text(&row.value).parse::<i64>());
    let moved = client.transact_with(async |tx| -> Result<bool, Failure> {
        let from = balance(tx.get(source).await?)?;
        let to = balance(tx.get(target).await?)?;
        if from >= amount {
            tx.put(source, (from - amount).to_string());
            tx.put(target, (to + amount).to_string());
        }
        Ok(from >= amount)
    });
    Ok(moved.await?.0)
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Failure> {
    let mut driver = Driver::default();
    let mut lines = BufReader::new(stdin()).lines();
    while let Some(line) = lines.next_line().await? {
        let answer = match driver.run(serde_json::from_str(&line)?).await {
            Ok(value) => json!({ "ok": value }),
            // An error that does not come from the client is a bug in the test runner, and
            // terminates the driver.
            Err(error) => error.downcast::<Error>().map(
                |error| json!({ "error": error.kind().name(), "message": error.to_string() }),
            )?,
        };
        println!("{answer}");
    }
    Ok(())
}
