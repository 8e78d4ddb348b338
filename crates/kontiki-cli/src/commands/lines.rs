//! Reads the input of an import as lines of bounded length. Each line carries its end offset and a hash of the input up to that
//! offset, which become the checkpoint once the line's put is acknowledged.

use std::io::{self, Read};
use std::path::Path;

use bytes::Bytes;
use kontiki_backup::shared::SavedRow;
use serde_json::{Map, Value};
use tokio::io::{AsyncBufRead, AsyncBufReadExt as _, AsyncReadExt as _};
use tokio::sync::mpsc;
use tokio_util::io::StreamReader;

use super::conversion::{self, Foreign};
use crate::checkpoint::{Checkpoint, Fingerprint};
use crate::encoding::{Encoding, take_field};
use crate::failure::Failure;
use crate::text::{as_utf8, without_mark};

/// The maximum length of a line: the largest key and value with every byte escaped in JSON (six characters each), plus room
/// for the other fields.
const LINE_BYTES_MAX: u64 = 8 * 1024 * 1024;
/// The size of the read buffer for files and pipes.
const BUFFER_BYTES: usize = 256 * 1024;
/// How much of the input's start is kept, to recognise the dump of another program.
const HEAD_BYTES: usize = 32 * 1024;

/// A row of the input, with the input position after it.
#[derive(Debug)]
pub struct InputRow {
    /// The key.
    pub key: Bytes,
    /// The value.
    pub value: Bytes,
    /// The row's TTL.
    pub ttl_ms: Option<u64>,
    /// The checkpoint to save once this row and all earlier rows are acknowledged.
    pub after: Checkpoint,
}

/// The input.
pub struct Lines {
    name: String,
    /// The file as it was typed, unless the input is standard input.
    file: Option<String>,
    /// The encoding of the fields `key` and `value`.
    encoding: Encoding,
    /// The first bytes of the input.
    head: Vec<u8>,
    reader: Box<dyn AsyncBufRead + Send + Unpin>,
    /// Whether the first bytes have been read.
    begun: bool,
    /// The partly read line. Keeping it here makes `next` cancel-safe.
    partial: Vec<u8>,
    place: Checkpoint,
    fingerprint: Fingerprint,
    /// The total size, if the input is a file.
    pub size_bytes: Option<u64>,
}

impl Lines {
    /// Opens a file, or standard input.
    pub async fn open(file: Option<&Path>) -> Result<Self, Failure> {
        let Some(path) = file else {
            return Ok(Self::new("standard input", io::stdin(), None));
        };
        let fail = |error| Failure::file(format!("opening {}", path.display()), &error);
        let open = tokio::fs::File::open(path).await.map_err(fail)?;
        let metadata = open.metadata().await.map_err(fail)?;
        if metadata.is_dir() {
            return Err(Failure::bad_file(format!("{} is a folder; give a file of JSON lines", path.display())));
        }
        let size = metadata.is_file().then_some(metadata.len());
        let name = path.display().to_string();
        Ok(Self { file: Some(name.clone()), ..Self::new(&name, open.into_std().await, size) })
    }

    /// Sets the encoding of the fields `key` and `value`. Must be called before anything is read.
    pub fn encoded_in(mut self, encoding: Encoding) -> Self {
        // The same lines are other rows in another encoding, so they must not match a checkpoint.
        if encoding != Encoding::Text {
            self.fingerprint.add(encoding.name().as_bytes());
        }
        Self { encoding, ..self }
    }

    fn new(name: &str, input: impl Read + Send + 'static, size_bytes: Option<u64>) -> Self {
        let fingerprint = Fingerprint::default();
        Self {
            name: name.to_owned(),
            file: None,
            encoding: Encoding::Text,
            head: Vec::new(),
            reader: Box::new(read_in_background(input)),
            begun: false,
            partial: Vec::new(),
            place: Checkpoint::start(),
            fingerprint,
            size_bytes,
        }
    }

    /// Keeps the first bytes. Cancel-safe.
    async fn begin(&mut self) -> Result<(), Failure> {
        if self.begun {
            return Ok(());
        }
        let start = self.reader.fill_buf().await.map_err(|error| Failure::file(format!("reading {}", self.name), &error))?;
        self.head = start[..start.len().min(HEAD_BYTES)].to_vec();
        self.begun = true;
        Ok(())
    }

    /// Skips the input up to a checkpoint, and verifies that it matches the checkpoint's fingerprint.
    pub async fn skip_to(&mut self, checkpoint: &Checkpoint) -> Result<(), Failure> {
        self.begin().await?;
        let mut left = checkpoint.offset_bytes;
        while left > 0 {
            let buffer = self.reader.fill_buf().await.map_err(|error| Failure::file(format!("reading {}", self.name), &error))?;
            let take = buffer.len().min(usize::try_from(left).unwrap_or(usize::MAX));
            if take == 0 {
                break;
            }
            self.fingerprint.add(&buffer[..take]);
            self.reader.consume(take);
            left -= take as u64;
        }
        if left > 0 || (checkpoint.offset_bytes > 0 && self.fingerprint.0 != checkpoint.fingerprint) {
            return Err(Failure::bad_file(format!(
                "the checkpoint belongs to another input: the first {} bytes of {} are not those that were imported, or \
                 had another --encoding; use --restart to import it from the start",
                checkpoint.offset_bytes, self.name
            )));
        }
        self.place = *checkpoint;
        Ok(())
    }

    /// Returns the next row, or `None` at the end. Skips blank lines. Cancel-safe.
    pub async fn next(&mut self) -> Result<Option<InputRow>, Failure> {
        self.begin().await?;
        loop {
            let room = LINE_BYTES_MAX + 1 - self.partial.len() as u64;
            let read = (&mut self.reader).take(room).read_until(b'\n', &mut self.partial).await;
            read.map_err(|error| Failure::file(format!("reading {}", self.name), &error))?;
            if self.partial.is_empty() {
                return Ok(None);
            }

            let number = self.place.lines + 1;
            if self.partial.len() as u64 > LINE_BYTES_MAX {
                return Err(self.wrong(number, &self.partial, &format!("it is longer than {LINE_BYTES_MAX} bytes")));
            }

            let line = std::mem::take(&mut self.partial);
            self.fingerprint.add(&line);
            self.place.offset_bytes += line.len() as u64;
            self.place.lines = number;
            self.place.fingerprint = self.fingerprint.0;

            let text = without_mark(&line).trim_ascii();
            if text.is_empty() {
                continue;
            }

            let SavedRow { key, value, ttl_ms, .. } =
                parse(text, self.encoding).map_err(|reason| self.wrong(number, text, &reason))?;
            self.place.rows += 1;
            return Ok(Some(InputRow { key, value, ttl_ms, after: self.place }));
        }
    }

    fn wrong(&self, number: u64, line: &[u8], reason: &str) -> Failure {
        let name = &self.name;
        // A later line of a file with rows is no sign of another format.
        let foreign = Foreign::recognise(line, &self.head).filter(|_| self.place.rows == 0);

        Failure::usage(match foreign {
            Some(foreign) => {
                let typed = std::env::args_os().skip(1).map(|word| word.to_string_lossy().into_owned());
                let command = conversion::command(foreign, self.file.as_deref(), typed.collect());
                format!("line {number} of {name} is not a row, because the input {}; import it with `{command}`", foreign.what())
            }
            None => format!("line {number} of {name} is not a row: {reason}; a row looks like {{\"key\":\"a\",\"value\":\"b\"}}"),
        })
    }
}

/// Reads an input as UTF-8, to which checkpoints refer. It has a thread of its own, which a silent pipe may block until the exit.
fn read_in_background(input: impl Read + Send + 'static) -> impl AsyncBufRead + Send + Unpin {
    let (chunks, mut received) = mpsc::channel::<io::Result<Bytes>>(2);
    std::thread::spawn(move || {
        let mut input = as_utf8(input);
        let mut buffer = vec![0; BUFFER_BYTES];
        loop {
            let chunk = match input.read(&mut buffer) {
                Ok(0) => return,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
                read => read.map(|length| Bytes::copy_from_slice(&buffer[..length])),
            };
            if chunks.blocking_send(chunk).is_err() {
                return;
            }
        }
    });
    StreamReader::new(futures::stream::poll_fn(move |context| received.poll_recv(context)))
}

/// Parses a row: a key, a value and an optional TTL. The only other field allowed is the version that `export` adds.
fn parse(line: &[u8], encoding: Encoding) -> Result<SavedRow, String> {
    let mut object: Map<String, Value> = serde_json::from_slice(line).map_err(|error| {
        if let Err(error) = std::str::from_utf8(line) {
            return format!("it is not UTF-8 text (at byte {}); save the file as UTF-8", error.valid_up_to() + 1);
        }
        let why = error.to_string().replace(" at line 1 column ", " at byte ");
        format!("it does not parse as a JSON object ({why})")
    })?;
    let key = take_field(&mut object, "key", encoding)?;
    if key.is_empty() {
        return Err("its key is empty".to_owned());
    }

    let value = take_field(&mut object, "value", encoding)?;
    object.remove("version");

    let ttl_ms = object.remove("ttl_ms").filter(|given| !given.is_null()).map(|given| {
        let least = kontiki::limits::TTL_MS_MIN;
        let most = kontiki::limits::TTL_MS_MAX;
        let ttl_ms = given.as_u64().filter(|ttl_ms| (least..=most).contains(ttl_ms));
        ttl_ms.ok_or_else(|| format!("its `ttl_ms` is not a whole number from {least} to {most}"))
    });
    match object.keys().next() {
        Some(unknown) => Err(format!("`{unknown}` is not a known field")),
        None => Ok(SavedRow::new(key, value, ttl_ms.transpose()?)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn lines(text: &'static str) -> Lines {
        Lines::new("rows.jsonl", text.as_bytes(), None)
    }

    async fn all(mut lines: Lines) -> Vec<InputRow> {
        let mut found = Vec::new();
        while let Some(line) = lines.next().await.expect("reads") {
            found.push(line);
        }
        found
    }

    const TEXT: &str = "{\"key\":\"a\",\"value\":\"1\"}\n\n{\"key_hex\":\"00ff\",\"value_base64\":\"aGk=\",\"version\":\"7\"}\r\n{\"key\":\"c\",\"value\":\"\"}";

    #[tokio::test]
    async fn rows_are_read_in_every_encoding_and_without_a_last_line_break() {
        let found = all(lines(TEXT)).await;
        let rows: Vec<_> = found.iter().map(|line| (line.key.as_ref(), line.value.as_ref())).collect();
        assert_eq!(rows, [(b"a".as_slice(), b"1".as_slice()), (b"\x00\xff", b"hi"), (b"c", b"")]);
        let last = found.last().expect("three rows").after;
        assert_eq!((last.lines, last.rows, last.offset_bytes), (4, 3, TEXT.len() as u64));
    }

    #[tokio::test]
    async fn the_same_rows_come_from_every_form_in_which_text_is_saved() {
        let expected: Vec<_> = all(lines(TEXT)).await.into_iter().map(|line| (line.key, line.value, line.after.rows)).collect();
        let marked = format!("\u{feff}{TEXT}");
        let utf16 = |bytes: fn(u16) -> [u8; 2]| marked.encode_utf16().flat_map(bytes).collect::<Vec<u8>>();
        for bytes in [
            marked.clone().into_bytes(),
            utf16(u16::to_le_bytes),
            utf16(u16::to_be_bytes),
            marked.replace('\n', "\r\n").into_bytes(),
        ] {
            let read = || Lines::new("rows.jsonl", std::io::Cursor::new(bytes.clone()), None);
            let found = all(read()).await;
            let mut rest = read();
            rest.skip_to(&found[0].after).await.expect("the same input");
            assert_eq!(all(rest).await.len(), 2, "it goes on from a checkpoint");
            let found: Vec<_> = found.into_iter().map(|line| (line.key, line.value, line.after.rows)).collect();
            assert_eq!(found, expected);
        }
        assert_eq!(all(lines("")).await.len(), 0, "nothing is no mistake");
    }

    #[tokio::test]
    async fn going_on_from_any_row_gives_the_rest() {
        let whole = all(lines(TEXT)).await;
        for (at, line) in whole.iter().enumerate() {
            let mut rest = lines(TEXT);
            rest.skip_to(&line.after).await.expect("the same input");
            let rest = all(rest).await;
            assert_eq!(rest.len(), whole.len() - at - 1);
            assert_eq!(rest.last().map_or(line.after, |line| line.after), whole[whole.len() - 1].after);
        }
    }

    #[tokio::test]
    async fn another_input_is_refused() {
        let checkpoint = all(lines(TEXT)).await[1].after;
        for other in [
            "",
            "{\"key\":\"a\",\"value\":\"1\"}\n",
            "{\"key\":\"b\",\"value\":\"1\"}\n\n{\"key_hex\":\"00ff\",\"value_base64\":\"aGk=\",\"version\":\"7\"}\r\n{}",
        ] {
            let error = lines(other).skip_to(&checkpoint).await.expect_err("another input");
            assert!(error.message.contains("another input") && error.message.contains("--restart"), "{error}");
        }
    }

    #[tokio::test]
    async fn the_encoding_applies_to_fields_that_name_none_and_to_the_checkpoint() {
        let text = "{\"key\":\"6b\",\"value_base64\":\"aGk=\"}\n";
        let row = all(lines(text).encoded_in(Encoding::Hex)).await.remove(0);
        assert_eq!((row.key.as_ref(), row.value.as_ref()), (b"k".as_slice(), b"hi".as_slice()));

        lines(text).encoded_in(Encoding::Hex).skip_to(&row.after).await.expect("the same encoding");
        let error = lines(text).skip_to(&row.after).await.expect_err("another encoding");
        assert!(error.message.contains("another --encoding"), "{error}");
    }

    #[tokio::test]
    async fn mistakes_name_the_line() {
        for (text, word) in [
            ("\n{\"key\":\"a\"", "line 2 of rows.jsonl is not a row: it does not parse"),
            ("[1]", "is a JSON array"),
            ("{\n", "on several lines"),
            ("key,value\n", "expected value at byte 1"),
            ("{\"key\":\"\u{1}\",\"value\":\"\"}", "control character"),
            ("{\"key\":\"a\"}", "no `value`"),
            ("{\"key\":\"\",\"value\":\"\"}", "key is empty"),
            ("{\"key\":\"a\",\"value\":1}", "not a string"),
            ("{\"key\":\"a\",\"value\":\"b\",\"ttl\":1}", "`ttl` is not a known field"),
        ] {
            let error = lines(text).next().await.expect_err(text);
            assert!(error.message.contains(word), "{text}: {error}");
            assert_eq!(error.exit as u8, 2);
        }
    }

    #[tokio::test]
    async fn text_in_another_encoding_is_named_and_not_guessed() {
        let mut lines = Lines::new("rows.jsonl", &b"{\"key\":\"a\",\"value\":\"\xe5\"}"[..], None);
        let error = lines.next().await.expect_err("Latin-1");
        assert!(error.message.contains("not UTF-8 text (at byte 21); save the file as UTF-8"), "{error}");
    }

    #[tokio::test]
    async fn an_endless_line_is_refused_before_it_fills_memory() {
        let mut lines = Lines::new("endless", io::repeat(b'x'), None);
        let error = lines.next().await.expect_err("too long");
        assert!(error.message.contains("longer than 8388608 bytes"), "{error}");
    }
}
