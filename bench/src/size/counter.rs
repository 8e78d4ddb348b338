//! Compares atomic adds to one counter with puts to many keys, measuring them alternately.

use std::sync::Arc;

use kontiki::Client;

use super::{Run, rate};
use crate::Failure;
use crate::figure::{Figure, Limit, Spread};
use crate::keys::Keyspace;
use crate::load::Work;
use crate::operation::Operation;
use crate::workload::{KEYS, VALUE_BYTES};

/// A caller that adds to the counter.
struct Adder {
    client: Client,
    last: i64,
}

impl Work for Adder {
    async fn next(&mut self) -> Result<u64, String> {
        let now = self.client.add("counter", 1).await.map_err(|error| error.to_string())?;
        let before = std::mem::replace(&mut self.last, now);
        if now > before { Ok(0) } else { Err(format!("an add returned {now} after {before}")) }
    }
}

pub(super) async fn measure(run: &Run<'_>) -> Result<Vec<Figure>, Failure> {
    let cluster = run.start(&[]).await?;
    let keyspace = Arc::new(Keyspace::new(KEYS, VALUE_BYTES));
    let library = cluster.library();
    let mut rates = Vec::new();
    let mut ratios = Vec::new();
    for round in 1..=run.plan.rounds {
        let turn = run.turn(&library, &keyspace, Operation::Put, round);
        let puts = rate(&turn.run().await?)?;
        let adds = rate(&turn.run_with(|_| Adder { client: cluster.client.clone(), last: 0 }).await?)?;
        rates.push(adds);
        ratios.push(adds / puts);
    }
    Ok(vec![
        run.figure("counter", "add", Spread::of(&rates).median, "per second", Limit::None),
        run.figure("counter", "add, times put", Spread::of(&ratios).median, "times", Limit::AtLeast(0.7)),
    ])
}
