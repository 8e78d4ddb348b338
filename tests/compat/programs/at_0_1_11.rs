//! Code as it could be written for version 0.1.11. It uses what that version added, and only has to compile.

use std::num::ParseIntError;

use kontiki::recipes::{Channel, Live, Query, Registration, Table, TableMirror, TableStream, Term, Watched};
use kontiki::{Bytes, Client, Error, ErrorKind, Event, Key, PageStream, Row, ScanOptions, ScanStream, Transaction, Watch};
use kontiki_backup::Scheduler;

implements!(Send + Sync + Unpin + 'static: PageStream, ScanStream, TableStream<String>, Watch);
implements!(Send + Sync + 'static: Channel, Live<String>, Registration, Scheduler, Term, Transaction, Watched<String>);
implements!(Send + Sync + 'static: Query<u64, String>, Table<u64, String>, TableMirror<u64, String>);

const _: ErrorKind = ErrorKind::Other;
const _: fn(&Row) -> Result<&str, Error> = Row::key_str;
const _: fn(&Row) -> Result<&str, Error> = Row::value_str;
const _: fn(&Event) -> Result<&str, Error> = Event::key_str;
const _: fn(&Event) -> Result<Option<&str>, Error> = Event::value_str;
const _: fn(&Error) -> Option<&ParseIntError> = Error::downcast_ref::<ParseIntError>;

const _: fn(String, ParseIntError, Box<dyn std::error::Error + Send + Sync>) -> [Error; 4] =
    |text, typed, boxed| [Error::other(text.as_str()), Error::other(text), Error::other(typed), Error::other(boxed)];

const _: fn(&str, &Bytes, &Key) -> ScanOptions = |text, bytes, key| ScanOptions::all().after(text).after(bytes).after(key);

const _: fn(Client) -> tokio::task::JoinHandle<Result<Vec<Row>, Error>> =
    |client| tokio::spawn(client.scan(ScanOptions::all()).fetch());
