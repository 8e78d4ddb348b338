//! A wholesale shop with the access patterns of TPC-C. Every payment changes the warehouse's row,
//! and every order reads it before a dozen other rows, so orders starve if a transaction's reads
//! are slow.

use std::collections::BTreeMap;
use std::ops::Range;

use futures::FutureExt as _;
use futures::future::BoxFuture;
use kontiki_client::{Client, Error, Transaction};
use kontiki_recipes::{Index, Table};
use rand::RngExt as _;
use rand::rngs::SmallRng;
use serde::{Deserialize, Serialize};

use crate::application::{Answer, Application, Clock, Contents, Size, check_index, list, present};

const WAREHOUSE: u64 = 1;
const LINES_PER_ORDER: usize = 10;
/// The customers of a district, and the items, at scale 1.
const CUSTOMERS: u64 = 30;
const ITEMS: u64 = 1000;
const CUSTOMERS_PER_NAME: u64 = 3;
const ITEMS_PER_REQUEST: u64 = 500;

/// The warehouse, or one of its districts.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
struct Account {
    paid: u64,
    orders: u64,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
struct Customer {
    district: u64,
    name: u64,
    balance: i64,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
struct Order {
    customer: u64,
    is_delivered: bool,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
struct Line {
    item: u64,
    is_delivered: bool,
}

/// The tables of a shop. Customers and orders are numbered within their district.
pub struct Shop {
    districts: u64,
    scale: u64,
    warehouse: Table<u64, Account>,
    district: Table<u64, Account>,
    customer: Table<(u64, u64), Customer>,
    by_name: Index<(u64, u64), (u64, u64), Customer>,
    /// The number of each item that was sold.
    sold: Table<u64, u64>,
    order: Table<(u64, u64), Order>,
    by_customer: Index<u64, (u64, u64), Order>,
    undelivered: Table<(u64, u64), bool>,
    line: Table<(u64, u64, u64), Line>,
}

#[derive(Clone, Debug)]
pub enum Request {
    OpenDistrict(u64),
    AddItems(Range<u64>),
    /// Returns the order's number, and the warehouse's takings.
    Order {
        district: u64,
        customer: u64,
        items: Vec<u64>,
    },
    /// Charges the middle one of the customers with a name, and returns the customer's number.
    Payment {
        district: u64,
        name: u64,
        amount: u64,
    },
    /// Delivers the oldest order of each district, and returns their numbers.
    Delivery,
}

#[derive(Default)]
pub struct Model {
    warehouse: Account,
    district: BTreeMap<u64, Account>,
    customer: BTreeMap<(u64, u64), Customer>,
    sold: BTreeMap<u64, u64>,
    order: BTreeMap<(u64, u64), Order>,
    line: BTreeMap<(u64, u64, u64), Line>,
}

impl Shop {
    fn open_at(client: &Client, size: Size, version: u32) -> Result<Self, Error> {
        let customer = Table::<_, Customer>::new(client, "shop/customer")?.version(version);
        let by_name = customer.index("name", |customer| (customer.district, customer.name))?;
        let order = Table::<_, Order>::new(client, "shop/order")?.version(version);
        let by_customer = order.index("customer", |order| order.customer)?;

        Ok(Self {
            // A delivery reads two ranges in each district.
            districts: (size.ranges_max / 2).min(10),
            scale: size.scale,
            warehouse: Table::new(client, "shop/warehouse")?.version(version),
            district: Table::new(client, "shop/district")?.version(version),
            customer,
            by_name,
            sold: Table::new(client, "shop/sold")?.version(version),
            order,
            by_customer,
            undelivered: Table::new(client, "shop/undelivered")?.version(version),
            line: Table::new(client, "shop/line")?.version(version),
        })
    }

    fn customers_of(&self, district: u64) -> Vec<((u64, u64), Customer)> {
        let customer = |number| {
            (
                (district, number),
                Customer { district, name: number / CUSTOMERS_PER_NAME, balance: 0 },
            )
        };
        (0..CUSTOMERS * self.scale).map(customer).collect()
    }

    async fn open_district(&self, tx: &mut Transaction, district: u64) -> Result<Answer, Error> {
        self.warehouse.put_in(tx, &WAREHOUSE, &Account::default()).await?;
        self.district.put_in(tx, &district, &Account::default()).await?;
        for (key, customer) in self.customers_of(district) {
            self.customer.put_in(tx, &key, &customer).await?;
        }
        Ok(vec![])
    }

    async fn add_items(&self, tx: &mut Transaction, items: Range<u64>) -> Result<Answer, Error> {
        for item in items {
            self.sold.put_in(tx, &item, &0).await?;
        }
        Ok(vec![])
    }

    async fn order(
        &self,
        tx: &mut Transaction,
        district: u64,
        customer: u64,
        items: &[u64],
    ) -> Result<Answer, Error> {
        let warehouse = present(self.warehouse.get_in(tx, &WAREHOUSE).await?, "warehouse")?;
        let mut account = present(self.district.get_in(tx, &district).await?, "district")?;
        present(self.customer.get_in(tx, &(district, customer)).await?, "customer")?;

        let number = account.orders;
        account.orders += 1;
        self.district.put_in(tx, &district, &account).await?;
        self.order
            .put_in(tx, &(district, number), &Order { customer, is_delivered: false })
            .await?;
        self.undelivered.put_in(tx, &(district, number), &true).await?;

        for (position, &item) in (0..).zip(items) {
            let sold = present(self.sold.get_in(tx, &item).await?, "item")?;
            self.sold.put_in(tx, &item, &(sold + 1)).await?;
            self.line
                .put_in(tx, &(district, number, position), &Line { item, is_delivered: false })
                .await?;
        }
        Ok(vec![number, warehouse.paid])
    }

    async fn payment(
        &self,
        tx: &mut Transaction,
        district: u64,
        name: u64,
        amount: u64,
    ) -> Result<Answer, Error> {
        for (table, key) in [(&self.warehouse, WAREHOUSE), (&self.district, district)] {
            let mut account = present(table.get_in(tx, &key).await?, "account")?;
            account.paid += amount;
            table.put_in(tx, &key, &account).await?;
        }

        let namesakes = self.by_name.find(&(district, name)).fetch_in(tx).await?;
        let (key, mut customer) = present(namesakes.get(namesakes.len() / 2).cloned(), "customer")?;
        customer.balance -= amount.cast_signed();
        self.customer.put_in(tx, &key, &customer).await?;
        Ok(vec![key.1])
    }

    async fn delivery(&self, tx: &mut Transaction) -> Result<Answer, Error> {
        let mut delivered = Vec::new();
        for district in 0..self.districts {
            let Some((key, _)) =
                self.undelivered.prefix(district).limit(1).fetch_in(tx).await?.pop()
            else {
                continue;
            };
            self.undelivered.delete_in(tx, &key).await?;

            let order = present(self.order.get_in(tx, &key).await?, "order")?;
            self.order.put_in(tx, &key, &Order { is_delivered: true, ..order }).await?;
            for (key, line) in self.line.prefix(key).fetch_in(tx).await? {
                self.line.put_in(tx, &key, &Line { is_delivered: true, ..line }).await?;
            }
            delivered.push(key.1);
        }
        Ok(delivered)
    }

    async fn read_all(&self) -> Result<Contents, Error> {
        let mut contents = Contents::new();
        list(&mut contents, "warehouse", self.warehouse.range(..).fetch().await?);
        list(&mut contents, "district", self.district.range(..).fetch().await?);
        list(&mut contents, "customer", self.customer.range(..).fetch().await?);
        list(&mut contents, "customer by name", self.by_name.range(..).fetch().await?);
        list(&mut contents, "sold", self.sold.range(..).fetch().await?);
        list(&mut contents, "order", self.order.range(..).fetch().await?);
        list(&mut contents, "undelivered", self.undelivered.range(..).fetch().await?);
        list(&mut contents, "line", self.line.range(..).fetch().await?);
        Ok(contents)
    }
}

impl Model {
    fn order(&mut self, district: u64, customer: u64, items: &[u64]) -> Answer {
        let account = self.district.entry(district).or_default();
        let number = account.orders;
        account.orders += 1;
        self.order.insert((district, number), Order { customer, is_delivered: false });

        for (position, &item) in (0..).zip(items) {
            *self.sold.entry(item).or_default() += 1;
            self.line.insert((district, number, position), Line { item, is_delivered: false });
        }
        vec![number, self.warehouse.paid]
    }

    fn payment(&mut self, district: u64, name: u64, amount: u64) -> Answer {
        self.warehouse.paid += amount;
        self.district.entry(district).or_default().paid += amount;

        let number = name * CUSTOMERS_PER_NAME + CUSTOMERS_PER_NAME / 2;
        self.customer
            .entry((district, number))
            .and_modify(|customer| customer.balance -= amount.cast_signed());
        vec![number]
    }

    fn delivery(&mut self) -> Answer {
        let mut delivered = Vec::new();
        for &district in self.district.keys() {
            let mut orders = self.order.range_mut((district, 0)..(district + 1, 0));
            let Some((&(_, number), order)) = orders.find(|(_, order)| !order.is_delivered) else {
                continue;
            };

            order.is_delivered = true;
            for (_, line) in self.line.range_mut((district, number, 0)..(district, number + 1, 0)) {
                line.is_delivered = true;
            }
            delivered.push(number);
        }
        delivered
    }
}

impl Application for Shop {
    type Request = Request;
    type Model = Model;

    const NAME: &'static str = "shop";

    fn open(client: &Client, size: Size, _: Clock) -> Result<Self, Error> {
        Self::open_at(client, size, 1)
    }

    fn open_next(client: &Client, size: Size, _: Clock) -> Result<Self, Error> {
        Self::open_at(client, size, 2)
    }

    fn upgrade(&self) -> BoxFuture<'_, Result<(), Error>> {
        Box::pin(async {
            self.customer.upgrade(|_, customer| Ok(customer)).await?;
            self.order.upgrade(|_, order| Ok(order)).await.map(drop)
        })
    }

    fn check_indexes(&self) -> BoxFuture<'_, Result<(), Error>> {
        Box::pin(async {
            check_index(&self.by_name, &self.customer).await?;
            check_index(&self.by_customer, &self.order).await
        })
    }

    fn initial_requests(&self) -> Vec<Request> {
        let pages = 0..ITEMS * self.scale / ITEMS_PER_REQUEST;
        let items = pages.map(|page| {
            Request::AddItems(page * ITEMS_PER_REQUEST..(page + 1) * ITEMS_PER_REQUEST)
        });
        (0..self.districts).map(Request::OpenDistrict).chain(items).collect()
    }

    fn draw(&self, caller: u64, random: &mut SmallRng) -> Request {
        let district = random.random_range(0..self.districts);
        let customer = random.random_range(0..CUSTOMERS * self.scale);
        if caller % 2 == 1 {
            return Request::Payment {
                district,
                name: customer / CUSTOMERS_PER_NAME,
                amount: random.random_range(1..100),
            };
        }
        if caller == 0 && random.random_ratio(1, 3) {
            return Request::Delivery;
        }

        let items =
            (0..LINES_PER_ORDER).map(|_| random.random_range(0..ITEMS * self.scale)).collect();
        Request::Order { district, customer, items }
    }

    fn run<'a>(
        &'a self,
        tx: &'a mut Transaction,
        _: u64,
        request: &'a Request,
    ) -> BoxFuture<'a, Result<Answer, Error>> {
        match request {
            Request::OpenDistrict(district) => self.open_district(tx, *district).boxed(),
            Request::AddItems(items) => self.add_items(tx, items.clone()).boxed(),
            Request::Order { district, customer, items } => {
                self.order(tx, *district, *customer, items).boxed()
            }
            Request::Payment { district, name, amount } => {
                self.payment(tx, *district, *name, *amount).boxed()
            }
            Request::Delivery => self.delivery(tx).boxed(),
        }
    }

    fn apply(&self, model: &mut Model, _: u64, request: &Request, _: &[u64]) -> Answer {
        match request {
            Request::OpenDistrict(district) => {
                model.district.insert(*district, Account::default());
                model.customer.extend(self.customers_of(*district));
                vec![]
            }
            Request::AddItems(items) => {
                model.sold.extend(items.clone().map(|item| (item, 0)));
                vec![]
            }
            Request::Order { district, customer, items } => {
                model.order(*district, *customer, items)
            }
            Request::Payment { district, name, amount } => model.payment(*district, *name, *amount),
            Request::Delivery => model.delivery(),
        }
    }

    fn stored<'a>(&'a self, _: &'a Model) -> BoxFuture<'a, Result<Contents, Error>> {
        self.read_all().boxed()
    }

    fn expected(&self, model: &Model) -> Contents {
        let undelivered = model.order.iter().filter(|(_, order)| !order.is_delivered);

        let mut contents = Contents::new();
        list(&mut contents, "warehouse", [(WAREHOUSE, &model.warehouse)]);
        list(&mut contents, "district", &model.district);
        list(&mut contents, "customer", &model.customer);
        list(&mut contents, "customer by name", &model.customer);
        list(&mut contents, "sold", &model.sold);
        list(&mut contents, "order", &model.order);
        list(&mut contents, "undelivered", undelivered.map(|(key, _)| (key, true)));
        list(&mut contents, "line", &model.line);
        contents
    }
}
