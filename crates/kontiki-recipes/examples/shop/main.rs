//! A shop made of several identical processes, which uses four recipes together. `scripts/shop up`
//! starts three such processes.
//!
//! ```text
//!   election       the leader takes orders ----> queue: each process works on its share
//!   configuration  how many, at what price          | asks for the price
//!   registry       every process is a till <--------+ over the balanced channel
//! ```
//!
//!     shop NAME GRPC_ADDRESS HTTP_ADDRESS STORE_ADDRESS...

#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "a program reads its command line and takes its ports"
)]

mod page;
mod till;

use std::process::ExitCode;
use std::time::Duration;

use kontiki_client::{Client, WriteBatch};
use kontiki_recipes::{Channel, Election, Instance, Job, JobError, Queue, Registry, Term, Watched};
use kontiki_types::Error;
use serde::{Deserialize, Serialize};
use tokio::net::TcpListener;
use tokio::time::sleep;

/// The TTL of the shop's leases. It is short, so that a failover is quickly visible.
const TTL: Duration = Duration::from_secs(3);
const CUSTOMERS: [&str; 7] = ["Anna", "Bengt", "Chidi", "Dana", "Erik", "Fatu", "Gao"];
/// The key that stores the number of the last order.
const TAKEN: &str = "shop/taken";
/// The key prefix of the receipts for served orders. They expire after a minute.
const SERVED: &str = "shop/served/";

/// The configuration, at `shop/menu`.
#[derive(Serialize, Deserialize)]
struct Menu {
    dish: String,
    price_cents: u32,
    orders_per_second: u32,
}

/// The result of a job.
#[derive(Serialize, Deserialize)]
struct Receipt {
    order: u64,
    customer: String,
    taken_by: String,
    served_by: String,
    bill: till::Bill,
    failures: u32,
}

/// The state of one process.
struct Shop {
    name: String,
    client: Client,
    menu: Watched<Menu>,
    election: Election,
    orders: Queue,
    tills: Channel,
}

impl Shop {
    /// Numbers the orders and queues them. Each write is conditional on `term`, so a former leader
    /// cannot assign a number twice.
    async fn take_orders(&self, term: &Term) -> Result<(), JobError> {
        for order in taken(&self.client).await? + 1.. {
            let push = self.orders.pushing(
                CUSTOMERS[order as usize % CUSTOMERS.len()],
                serde_json::to_vec(&(order, &self.name))?,
            )?;
            self.client
                .write(WriteBatch::new().guard(term).put(TAKEN, order.to_string()).and(push))
                .await?;
            sleep(Duration::from_secs(1) / self.menu.get().orders_per_second.max(1)).await;
        }
        Ok(())
    }

    /// Serves one order. If the till (the billing service) fails during the call, the queue retries
    /// the job.
    async fn serve(&self, job: Job) -> Result<WriteBatch, JobError> {
        let (order, taken_by) = serde_json::from_slice(&job.body)?;
        let customer = String::from_utf8_lossy(&job.order_key).into_owned();
        let bill = till::ask(self.tills.clone()).await?;
        let receipt = Receipt {
            order,
            customer,
            taken_by,
            served_by: self.name.clone(),
            bill,
            failures: job.failures,
        };
        Ok(WriteBatch::new().put_for(
            Duration::from_secs(60),
            format!("{SERVED}{order:012}"),
            serde_json::to_vec(&receipt)?,
        ))
    }
}

async fn taken(client: &Client) -> Result<u64, Error> {
    Ok(client.get(TAKEN).await?.and_then(|row| row.value_str().ok()?.parse().ok()).unwrap_or(0))
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> ExitCode {
    let Err(error) = run().await else { return ExitCode::SUCCESS };
    eprintln!("shop: {error}");
    ExitCode::FAILURE
}

async fn run() -> Result<(), JobError> {
    let words: Vec<String> = std::env::args().skip(1).collect();
    let [name, grpc, http, store @ ..] = &words[..] else {
        return Err("usage: shop NAME GRPC_ADDRESS HTTP_ADDRESS STORE_ADDRESS...".into());
    };

    let client = Client::connect(store).await?;
    let grpc_port = TcpListener::bind(grpc).await?;
    let http_port = TcpListener::bind(http).await?;
    let first = Menu { dish: "coconut soup".into(), price_cents: 450, orders_per_second: 4 };
    let registry = Registry::new(&client).ttl(TTL);
    let shop = Shop {
        name: name.clone(),
        menu: Watched::or_insert(&client, "shop/menu", &first).await?,
        election: Election::new(&client, "shop/leader").ttl(TTL),
        orders: Queue::new(&client, "shop/orders").ttl(TTL),
        tills: registry.channel("till").await?,
        client,
    };

    let _till = registry.register("till", Instance::at(grpc)).await?;
    let _page = registry.register("shop-page", Instance::at(http)).await?;
    tokio::try_join!(
        shop.election.while_leading(name.clone(), async |term| shop.take_orders(term).await),
        async { Ok(shop.orders.work(8, async |job| shop.serve(job).await).await?) },
        till::serve(grpc_port, name.clone(), shop.menu.clone()),
        page::serve(http_port, &shop, &registry),
    )?;
    Ok(())
}
