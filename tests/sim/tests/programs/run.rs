//! Runs a generated program with the public API, and records what it sees.

use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use futures::TryStreamExt as _;
use kontiki_client::{Client, ScanOptions, Transaction, Watch, WatchOptions, WriteBatch};
use kontiki_recipes::{Table, UniqueIndex};
use kontiki_testing::{Cluster, Machine};
use kontiki_types::{Bytes, Error, ErrorKind, Row, Version};
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, timeout};

use super::program::{Answer, Ending, Mishap, Program, Read, Record, Source};

/// The timeout of a transaction that is expected to conflict until then.
const SHORT_TIMEOUT: Duration = Duration::from_secs(1);
/// The time for which a closure waits for a write whose reply is held back.
const PATIENCE: Duration = Duration::from_millis(200);

type Numbers = Table<u64, u64>;

fn table(client: &Client) -> Result<(Numbers, UniqueIndex<u64, u64, u64>), Error> {
    let table = Numbers::new(client, "t")?.version(1);
    let index = table.unique_index("number", |number| *number)?;
    Ok((table, index))
}

/// A write of a number.
#[derive(Clone)]
enum Write {
    Key(Bytes, u64),
    TableRow(u64, u64),
}

impl Write {
    async fn apply(self, client: &Client) -> Result<(), Error> {
        match self {
            Self::Key(key, number) => client.put(key, number.to_string()).await.map(drop),
            Self::TableRow(row, number) => table(client)?.0.put(&row, &number).await,
        }
    }
}

enum Request {
    Write(Write),
    /// Holds back the messages between a machine and the other nodes.
    Hold(Machine),
    Heal,
}

/// A client in another process, which also controls the network.
#[derive(Clone)]
pub(super) struct Rival(mpsc::Sender<(Request, oneshot::Sender<Result<(), Error>>)>);

impl Rival {
    pub(super) fn spawn(cluster: Cluster, client: Client) -> Self {
        let (sender, mut requests) = mpsc::channel(1);
        let rival = Self(sender);
        tokio::spawn(async move {
            while let Some((request, done)) = requests.recv().await {
                let result = match request {
                    Request::Write(write) => write.apply(&client).await,
                    Request::Hold(machine) => {
                        let others = cluster
                            .nodes()
                            .into_iter()
                            .filter(|node| Machine::from(*node) != machine);
                        cluster.hold([machine], others.collect::<Vec<_>>()).await
                    }
                    Request::Heal => {
                        cluster.heal().await;
                        Ok(())
                    }
                };
                let _ = done.send(result);
            }
        });
        rival
    }

    async fn write(&self, write: Write) -> Result<(), Error> {
        self.ask(Request::Write(write)).await
    }

    async fn ask(&self, request: Request) -> Result<(), Error> {
        let (done, result) = oneshot::channel();
        assert!(self.0.send((request, done)).await.is_ok(), "the rival outlives the programs");
        result.await.expect("the rival answers")
    }
}

/// Why a closure has failed.
enum Failure {
    /// Its own error, from this run.
    Own(usize),
    Store(Error),
}

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        Self::Store(error)
    }
}

struct Runner {
    program: Program,
    client: Client,
    machine: Machine,
    rival: Rival,
    watch: tokio::sync::Mutex<Watch>,
    runs: AtomicUsize,
    answers: Mutex<Vec<Answer>>,
    /// The last row that was read.
    row: Mutex<Option<(Bytes, Version)>>,
}

pub(super) async fn run(
    program: Program,
    client: Client,
    machine: Machine,
    rival: Rival,
) -> Result<Record, Error> {
    let mut watch = client.watch(WatchOptions::prefix(format!("{}/", program.partition())));
    if program.source == Source::Watch {
        watch.next().await.transpose()?;
    }

    let timed =
        if program.cannot_end() { client.with_timeout(SHORT_TIMEOUT) } else { client.clone() };
    let runner = Runner {
        program,
        client,
        machine,
        rival,
        watch: watch.into(),
        runs: 0.into(),
        answers: Mutex::default(),
        row: Mutex::default(),
    };
    if program.mishap.is_some() {
        // Without an open session, a write that is held back would never be sent.
        runner.client.add(runner.counter(), 0).await?;
    }

    let returned_at = Mutex::new(Instant::now());
    let closure = async |tx: &mut Transaction| {
        let returned = runner.closure(tx).await;
        *returned_at.lock() = Instant::now();
        returned
    };
    let ended = timed.transact_with(closure).await;
    let delay = returned_at.lock().elapsed();

    let mut versions = Vec::new();
    let outcome = match ended {
        Ok((run, version)) => {
            assert_eq!(version.is_some(), program.ending == Ending::Commit);
            versions.extend(version.map(|version| (runner.key("result"), version)));
            Ok(run)
        }
        Err(Failure::Own(run)) => Ok(run),
        Err(Failure::Store(error)) => Err(error.kind()),
    };

    // A row's version is current only if its run has seen the latest write.
    let answers = runner.answers.into_inner();
    let is_current =
        outcome.is_ok() && answers.last().is_some_and(|last| last.read == Some(last.written));
    versions.extend(runner.row.into_inner().filter(|_| is_current));
    let runs = runner.runs.into_inner().saturating_sub(program.forced_conflicts);
    Ok(Record { runs, answers, outcome, delay, versions })
}

impl Runner {
    async fn closure(&self, tx: &mut Transaction) -> Result<usize, Failure> {
        let program = self.program;
        let busy =
            Bytes::from(format!("{}-busy", program.busy_partition.unwrap_or(program.partition())));
        let Some(run) = self.runs.fetch_add(1, Relaxed).checked_sub(program.forced_conflicts)
        else {
            tx.get(busy.clone()).await?;
            self.rival.write(Write::Key(busy, 0)).await?;
            tx.put(self.key("result"), "");
            return Ok(usize::MAX);
        };

        let first = 1000 * (program.number + 1);
        let written = first + run as u64;
        let row = if program.moves { written } else { first };

        if !program.learns_between {
            tx.outside(self.learn(row, written)).await?;
        }
        tx.get(busy.clone()).await?;
        if program.learns_between {
            tx.outside(self.learn(row, written)).await?;
        }

        let read = self.read(tx, row, written).await?;
        self.answers.lock().push(Answer { run, written, read });

        if run < program.conflicts {
            self.rival.write(Write::Key(busy.clone(), written)).await?;
        }
        if program.calls_afterwards {
            self.client.get(busy).await?;
        }

        if let Some(mishap) = program.mishap {
            tx.outside(self.suffer(mishap)).await?;
        }

        match program.ending {
            Ending::Commit => tx.put(self.key("result"), written.to_string()),
            Ending::NoWrites => {}
            Ending::OwnError => return Err(Failure::Own(run)),
        }
        Ok(run)
    }

    fn key(&self, name: impl std::fmt::Display) -> Bytes {
        format!("d/a/{}/{name}", self.program.number).into()
    }

    fn counter(&self) -> Bytes {
        format!("d/z/attempts/{}", self.program.number).into()
    }

    async fn suffer(&self, mishap: Mishap) -> Result<(), Error> {
        self.rival.ask(Request::Hold(self.machine)).await?;
        match mishap {
            Mishap::Outage => return Ok(()),
            Mishap::AmbiguousWrite => {
                let added = self.client.with_timeout(PATIENCE).add(self.counter(), 1).await;
                assert_eq!(added.map_err(|error| error.kind()), Err(ErrorKind::Ambiguous));
            }
            Mishap::AbandonedWrite => {
                assert!(timeout(PATIENCE, self.client.add(self.counter(), 1)).await.is_err())
            }
        }
        self.rival.ask(Request::Heal).await
    }

    /// Has the number written to the row, and learns of that in the program's way.
    async fn learn(&self, row: u64, number: u64) -> Result<(), Error> {
        let client = &self.client;
        let (write, key) = if self.program.uses_table() {
            (Write::TableRow(row, number), table(client)?.0.stored_key(&row).into())
        } else {
            (Write::Key(self.key(row), number), self.key(row))
        };
        if !matches!(self.program.source, Source::OwnPut | Source::OtherTask) {
            self.rival.write(write.clone()).await?;
        }

        match self.program.source {
            Source::OwnPut => write.apply(client).await?,
            Source::Get => assert_eq!(number_in(client.get(key).await?), Some(number)),
            Source::Scan => assert_eq!(
                number_in(client.scan(ScanOptions::prefix(key)).try_next().await?),
                Some(number)
            ),
            Source::NestedTransaction => {
                let found = client.transact(async |nested| nested.get(key.clone()).await).await?;
                assert_eq!(number_in(found), Some(number));
            }
            Source::FailedCondition => {
                let refused =
                    client.write(WriteBatch::new().if_absent(key.clone()).delete(key)).await;
                assert_eq!(refused.map_err(|error| error.kind()), Err(ErrorKind::ConditionFailed));
            }
            Source::Watch => self.await_event(key, number).await?,
            Source::OtherTask => {
                let client = client.clone();
                tokio::spawn(async move { write.apply(&client).await }).await.expect("no panic")?;
            }
            Source::OtherClient => {}
        }
        Ok(())
    }

    async fn await_event(&self, key: Bytes, number: u64) -> Result<(), Error> {
        let value = Some(Bytes::from(number.to_string()));
        let mut watch = self.watch.lock().await;
        loop {
            let update = watch.next().await.expect("a watch ends only after an error")?;
            if update.events.iter().any(|event| event.key == key && event.value == value) {
                return Ok(());
            }
        }
    }

    async fn read(
        &self,
        tx: &mut Transaction,
        row: u64,
        number: u64,
    ) -> Result<Option<u64>, Error> {
        let (table, index) = table(&self.client)?;
        let all = ScanOptions::prefix(self.key(""));
        let found = match self.program.read {
            Read::Get => tx.get(self.key(row)).await?,
            Read::Scan => tx.scan(all).await?.pop(),
            Read::LimitedScan => tx.scan(all.reverse().limit(1)).await?.pop(),
            Read::Table => return table.get_in(tx, &row).await,
            Read::Index => return Ok(index.get_in(tx, &number).await?.map(|(_, number)| number)),
        };
        *self.row.lock() = found.as_ref().map(|row| (row.key.clone(), row.version));
        Ok(number_in(found))
    }
}

fn number_in(row: Option<Row>) -> Option<u64> {
    row.map(|row| String::from_utf8_lossy(&row.value).parse().expect("a number"))
}
