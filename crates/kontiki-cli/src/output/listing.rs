//! Prints a list of any length in constant memory: a table for people, or one line of JSON for each
//! item.

use std::fmt::Display;
use std::time::Duration;

use tokio::time::timeout;

use super::{Output, Stop, line, table};
use crate::args::OutputFormat;

/// The number of rows that are formatted together: enough for even columns, yet few enough to
/// buffer.
const TABLE_ROWS: usize = 1000;
/// The size at which buffered JSON is written.
const JSON_BYTES: usize = 64 * 1024;
/// How long buffered items wait for further ones.
const HOLD_FOR: Duration = Duration::from_millis(200);

/// A list that is being printed. Call [`Listing::flush`] at its end, and before a long wait.
pub struct Listing {
    format: OutputFormat,
    /// The header, until it is printed.
    header: Vec<&'static str>,
    rows: Vec<Vec<String>>,
    json: String,
    /// The number of items so far.
    pub count: u64,
}

impl Listing {
    /// Prints nothing yet, not even the header.
    pub fn new(output: Output, header: &[&'static str]) -> Self {
        Self {
            format: output.format,
            header: header.to_vec(),
            rows: Vec::new(),
            json: String::new(),
            count: 0,
        }
    }

    /// Adds an item, in the form that the output format needs.
    pub fn push<Json: Display>(
        &mut self,
        cells: impl FnOnce() -> Vec<String>,
        json: impl FnOnce() -> Json,
    ) -> Result<(), Stop> {
        match self.format {
            OutputFormat::Table => self.rows.push(cells()),
            OutputFormat::Json => self.json += &format!("{}\n", json()),
        }
        self.count += 1;
        if self.rows.len() >= TABLE_ROWS || self.json.len() >= JSON_BYTES {
            self.flush()
        } else {
            Ok(())
        }
    }

    /// Prints the buffered items.
    pub fn flush(&mut self) -> Result<(), Stop> {
        if !self.json.is_empty() {
            line(std::mem::take(&mut self.json).trim_end())?;
        }
        if !self.rows.is_empty() {
            line(&table(&std::mem::take(&mut self.header), std::mem::take(&mut self.rows)))?;
        }
        Ok(())
    }

    /// Returns the next item of a stream. Prints the buffered items before it returns the end or an
    /// error.
    pub fn checked<T>(
        &mut self,
        next: Option<Result<T, kontiki::Error>>,
    ) -> Result<Option<T>, Stop> {
        if !matches!(next, Some(Ok(_))) {
            self.flush()?;
        }
        Ok(next.transpose()?)
    }

    /// Awaits the source of further items, and prints the buffered ones if that takes long or
    /// fails.
    pub async fn while_waiting<T>(
        &mut self,
        read: impl Future<Output = Result<T, kontiki::Error>>,
    ) -> Result<T, Stop> {
        let mut read = std::pin::pin!(read);
        match timeout(HOLD_FOR, &mut read).await {
            Ok(Ok(items)) => Ok(items),
            Ok(Err(error)) => self.flush().and(Err(error.into())),
            Err(_) => {
                self.flush()?;
                Ok(read.await?)
            }
        }
    }

    /// Ends the list. If it is empty, people get a sentence, and programs get nothing.
    pub fn finish(mut self, if_empty: &str) -> Result<(), Stop> {
        if self.count == 0 && self.format == OutputFormat::Table {
            line(if_empty)
        } else {
            self.flush()
        }
    }
}
