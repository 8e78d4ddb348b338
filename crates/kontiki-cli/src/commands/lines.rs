//! Reads the rows of an import. Each carries its end offset and a hash of the input up to that
//! offset, which become the checkpoint once the row's put is acknowledged.

use std::fs::File;
use std::io::{self, Read, Seek as _, SeekFrom};
use std::path::Path;

use bytes::Bytes;
use futures::{Stream, stream};
use tokio::io::{AsyncBufRead, AsyncBufReadExt as _};
use tokio::sync::mpsc;
use tokio_util::io::StreamReader;

use super::objects::Objects;
use super::row_formats::{self, FileRow, Parsed};
use super::time_left::TimeLeft;
use crate::args::low::Foreign;
use crate::checkpoint::{Checkpoint, Fingerprint};
use crate::encoding::Encoding;
use crate::failure::Failure;
use crate::text;
use crate::values::wall_ms;

const STDIN: &str = "standard input";
const RECIPES: &str = "for PostgreSQL, SQLite, CSV and Redis, see \
                       docs/reference/command-line.md#import-from-other-stores";
/// About this many of the rows before a checkpoint are sampled.
const SAMPLED_ROWS: u64 = 256;

/// A row of the input, with the input position after it.
#[derive(Debug)]
pub struct InputRow {
    pub key: Bytes,
    pub value: Bytes,
    pub ttl: Option<TimeLeft>,
    /// Whether the row asks to keep a key that exists.
    pub if_absent: bool,
    /// Whether it asks so, and the key is known to exist.
    pub is_kept: bool,
    /// Whether the input has named a table, and given the key as a typed tuple.
    pub is_typed: bool,
    /// The checkpoint to save once this row and all earlier rows are acknowledged.
    pub after: Checkpoint,
}

pub struct Lines {
    name: String,
    /// The program that has written the input, unless it has Kontiki's own format.
    from: Option<Foreign>,
    /// The encoding of the fields `key` and `value`.
    encoding: Encoding,
    reader: Box<dyn AsyncBufRead + Send + Unpin>,
    /// Holds the partly read row, which makes `next` cancel-safe.
    objects: Objects,
    place: Checkpoint,
    fingerprint: Fingerprint,
    /// The number of keys that were left out because they have a lease.
    pub leased: u64,
    /// The number of keys that were left out because their deadlines have passed.
    pub expired: u64,
    /// Whether the input has had nothing but white space so far.
    is_blank: bool,
    /// The number of rows whose flags were dropped.
    pub flagged: u64,
    /// The total size, if the input is a file.
    pub size_bytes: Option<u64>,
}

impl Lines {
    /// Opens a file, or standard input.
    pub async fn open(file: Option<&Path>) -> Result<Self, Failure> {
        let Some(path) = file else {
            return Ok(Self::new(STDIN, io::stdin(), None));
        };
        let (open, size) = open_file(path).await?;
        Ok(Self::new(&path.display().to_string(), open, size))
    }

    /// Like [`Lines::open`], but first reads the whole input, and refuses it unless it is a whole
    /// export of etcd. Only its end shows that, so a pipe is copied to a temporary file.
    pub async fn open_listing(file: Option<&Path>) -> Result<Self, Failure> {
        let name = file.map_or_else(|| STDIN.to_owned(), |path| path.display().to_string());
        let fail = |error: io::Error| Failure::file(format!("reading {name}"), &error);
        let copied = match file {
            None => copy_of(io::stdin()).await,
            Some(path) => match open_file(path).await? {
                (open, Some(_)) => Ok(open),
                (pipe, None) => copy_of(pipe).await,
            },
        };
        let mut open = copied.map_err(fail)?;

        let start = open.stream_position().map_err(fail)?;
        let first = Self::new(&name, open.try_clone().map_err(fail)?, None);
        first.in_format(Some(Foreign::Etcd), Encoding::Text).check_listing().await?;
        let end = open.stream_position().map_err(fail)?;
        open.seek(SeekFrom::Start(start)).map_err(fail)?;
        Ok(Self::new(&name, open, Some(end - start)))
    }

    async fn check_listing(mut self) -> Result<(), Failure> {
        const NO_VALUES: &str = "none of its keys has a value; run etcdctl without --keys-only, or \
                                 add \"value\":\"\" to one key if all values are empty";
        const PARTIAL: &str = "etcd has more keys; run etcdctl without --limit and --count-only";

        let mut has_rows = false;
        let mut has_values = false;
        let why = loop {
            match self.next_object().await? {
                Some(Parsed::Row(_) | Parsed::Leased { has_value: true }) => has_values = true,
                Some(Parsed::Valueless(_)) => has_rows = true,
                Some(Parsed::Listing { is_partial: true }) => break PARTIAL,
                Some(Parsed::Listing { .. }) | None if has_rows && !has_values => break NO_VALUES,
                Some(Parsed::Listing { .. }) => {
                    has_rows = false;
                    has_values = false;
                }
                Some(_) => {}
                None => return Ok(()),
            }
        };
        Err(Failure::usage(format!("{} is not a whole export: {why}", self.name)))
    }

    /// Sets the format, and the encoding of the fields `key` and `value` in Kontiki's own. Must be
    /// called before anything is read.
    pub fn in_format(mut self, from: Option<Foreign>, encoding: Encoding) -> Self {
        // The same lines are other rows in another format or encoding, so they must not match a
        // checkpoint.
        match from {
            Some(Foreign::Etcd) => self.fingerprint.add(b"etcd"),
            Some(Foreign::Consul) => self.fingerprint.add(b"consul"),
            None if encoding != Encoding::Text => self.fingerprint.add(encoding.name().as_bytes()),
            None => {}
        }
        Self { from, encoding, objects: Objects::new(from == Some(Foreign::Etcd)), ..self }
    }

    fn new(name: &str, input: impl Read + Send + 'static, size_bytes: Option<u64>) -> Self {
        let fingerprint = Fingerprint::default();
        Self {
            name: name.to_owned(),
            from: None,
            encoding: Encoding::Text,
            reader: Box::new(read_in_background(input)),
            objects: Objects::default(),
            place: Checkpoint::start(),
            fingerprint,
            leased: 0,
            expired: 0,
            is_blank: true,
            flagged: 0,
            size_bytes,
        }
    }

    /// Skips the input up to a checkpoint, and verifies that it matches the checkpoint's
    /// fingerprint. Returns a sample of the skipped keys that have no TTL, with the first and last.
    pub async fn skip_to(&mut self, checkpoint: &Checkpoint) -> Result<Vec<Bytes>, Failure> {
        let sample_every = (checkpoint.rows / SAMPLED_ROWS).max(1);
        let mut objects = 0_u64;
        let mut sample = Vec::new();
        let mut left = checkpoint.offset_bytes;
        while left > 0 {
            let buffer =
                self.reader.fill_buf().await.map_err(|error| unreadable(&self.name, &error))?;
            let take = buffer.len().min(usize::try_from(left).unwrap_or(usize::MAX));
            if take == 0 {
                break;
            }
            // The rest may begin inside an array. Mistakes can be ignored, because the fingerprint
            // reveals another input.
            for (byte, rest) in buffer[..take].iter().zip((0..left).rev()) {
                if self.objects.push(*byte) != Ok(true) {
                    continue;
                }
                if objects.is_multiple_of(sample_every) || rest == 0 {
                    let parsed = row_formats::parse(self.objects.text(), self.from, self.encoding);
                    let row = parsed.ok().and_then(Parsed::into_row);
                    sample.extend(row.filter(|row| row.ttl.is_none()).map(|row| row.key));
                }
                objects += 1;
            }
            self.fingerprint.add(&buffer[..take]);
            self.reader.consume(take);
            left -= take as u64;
        }
        if left > 0 || (checkpoint.offset_bytes > 0 && self.fingerprint.0 != checkpoint.fingerprint)
        {
            return Err(Failure::bad_file(format!(
                "the checkpoint belongs to another input: the first {} bytes of {} are not those \
                 that were imported, or had another --encoding or --from; use --restart to import \
                 it from the start",
                checkpoint.offset_bytes, self.name
            )));
        }
        self.place = *checkpoint;
        self.is_blank = checkpoint.rows == 0;
        Ok(sample)
    }

    /// Returns the next row, or `None` at the end. Cancel-safe.
    pub async fn next(&mut self) -> Result<Option<InputRow>, Failure> {
        while let Some(parsed) = self.next_object().await? {
            self.leased += u64::from(matches!(parsed, Parsed::Leased { .. }));
            self.flagged += u64::from(matches!(parsed, Parsed::Flagged(_)));
            let Some(FileRow { key, value, ttl, if_absent, is_typed }) = parsed.into_row() else {
                continue;
            };
            if ttl.is_some_and(|ttl| ttl.is_over(wall_ms())) {
                self.expired += 1;
                continue;
            }

            self.place.rows += 1;
            self.place.lines = self.objects.line();
            self.place.fingerprint = self.fingerprint.0;
            let after = self.place;
            return Ok(Some(InputRow {
                key,
                value,
                ttl,
                if_absent,
                is_kept: false,
                is_typed,
                after,
            }));
        }
        Ok(None)
    }

    /// Returns the remaining rows. The stream ends after a failure.
    pub fn rows(&mut self) -> impl Stream<Item = Result<InputRow, Failure>> {
        stream::try_unfold(self, async |lines| Ok(lines.next().await?.map(|row| (row, lines))))
    }

    async fn next_object(&mut self) -> Result<Option<Parsed>, Failure> {
        if !self.read_object().await? {
            return Ok(None);
        }
        let parsed = row_formats::parse(self.objects.text(), self.from, self.encoding);
        parsed.map(Some).map_err(|reason| self.wrong(&reason))
    }

    /// Reads up to the end of the next object. Returns `false` at the end of the input.
    async fn read_object(&mut self) -> Result<bool, Failure> {
        loop {
            let buffer =
                self.reader.fill_buf().await.map_err(|error| unreadable(&self.name, &error))?;
            self.is_blank = self.is_blank && buffer.trim_ascii().is_empty();
            if buffer.is_empty() {
                // Both programs write something even for a store without keys.
                if self.is_blank && self.from.is_some() {
                    return Err(Failure::usage(format!(
                        "{} is empty, so the export has probably failed; export again",
                        self.name
                    )));
                }
                return self.objects.finish().map(|()| false).map_err(|reason| self.wrong(&reason));
            }

            let mut outcome = Ok(false);
            let last = buffer.iter().position(|byte| {
                outcome = self.objects.push(*byte);
                outcome != Ok(false)
            });
            let taken = last.map_or(buffer.len(), |last| last + 1);
            let outcome = outcome.map_err(|why| why + &hint(&buffer[taken - 1..]));
            self.fingerprint.add(&buffer[..taken]);
            self.place.offset_bytes += taken as u64;
            self.reader.consume(taken);

            if outcome.map_err(|reason| self.wrong(&reason))? {
                return Ok(true);
            }
        }
    }

    fn wrong(&self, reason: &str) -> Failure {
        let advice = match (self.from, self.place.rows) {
            (Some(_), _) => "check that --from names the program that has written it",
            (None, 0) => &format!(
                r#"a row looks like {{"key":"a","value":"b"}}, and only the JSON of etcdctl or Consul needs --from; {RECIPES}"#
            ),
            (None, _) => r#"a row looks like {"key":"a","value":"b"}"#,
        };
        Failure::usage(format!(
            "line {} of {} is not a row: {reason}; {advice}",
            self.objects.line(),
            self.name
        ))
    }
}

/// Says what the text is that stands where an object should begin, if that is evident.
fn hint(rest: &[u8]) -> String {
    let line = rest.split(|byte| *byte == b'\n').next().unwrap_or_default();
    let separates = |pair: &[u8]| b",;\t|".contains(&pair[0]) && pair[1] != b' ';
    if !line.contains(&b'{') && line.windows(2).any(separates) {
        return ", and looks like CSV".to_owned();
    }
    row_formats::culprit(line)
}

/// Opens a file, and returns its size unless it is a pipe.
async fn open_file(path: &Path) -> Result<(File, Option<u64>), Failure> {
    let fail = Failure::on_path("opening", path);
    let open = tokio::fs::File::open(path).await.map_err(fail)?;
    let metadata = open.metadata().await.map_err(fail)?;
    if metadata.is_dir() {
        return Err(Failure::bad_file(format!(
            "{} is a folder; give a file of JSON lines",
            path.display()
        )));
    }
    Ok((open.into_std().await, metadata.is_file().then_some(metadata.len())))
}

/// Copies a pipe to a file without a name.
async fn copy_of(mut pipe: impl Read + Send + 'static) -> io::Result<File> {
    let copy = move || {
        let mut file = tempfile::tempfile()?;
        io::copy(&mut pipe, &mut file)?;
        file.rewind().map(|()| file)
    };
    tokio::task::spawn_blocking(copy).await?
}

fn unreadable(name: &str, error: &io::Error) -> Failure {
    match error.kind() {
        io::ErrorKind::InvalidData => {
            Failure::usage(format!("{name} cannot be read: {error}; {RECIPES}"))
        }
        _ => Failure::file(format!("reading {name}"), error),
    }
}

/// Reads an input as UTF-8, to which checkpoints refer. It has a thread of its own, which a silent
/// pipe may block until the exit.
fn read_in_background(input: impl Read + Send + 'static) -> impl AsyncBufRead + Send + Unpin {
    let (chunks, mut received) = mpsc::channel::<io::Result<Bytes>>(2);
    std::thread::spawn(move || {
        let send = |chunk| {
            chunks.blocking_send(chunk).map_err(|_| io::Error::from(io::ErrorKind::BrokenPipe))
        };
        if let Err(error) = text::read(input, |piece| send(Ok(piece.into()))) {
            // This fails only if the import has ended.
            let _ = send(Err(error));
        }
    });
    StreamReader::new(stream::poll_fn(move |context| received.poll_recv(context)))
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

    const TEXT: &str = "{\"key\":\"a\",\"value\":\"1\"}\n\n\
                        {\"key_hex\":\"00ff\",\"value_base64\":\"aGk=\",\"version\":\"7\"}\r\n\
                        {\"key\":\"c\",\"value\":\"\"}";

    #[tokio::test]
    async fn rows_are_read_in_every_encoding_and_without_a_last_line_break() {
        let found = all(lines(TEXT)).await;
        let rows: Vec<_> =
            found.iter().map(|line| (line.key.as_ref(), line.value.as_ref())).collect();
        assert_eq!(rows, [(b"a".as_slice(), b"1".as_slice()), (b"\x00\xff", b"hi"), (b"c", b"")]);
        let last = found.last().expect("three rows").after;
        assert_eq!((last.lines, last.rows, last.offset_bytes), (4, 3, TEXT.len() as u64));
    }

    #[tokio::test]
    async fn the_same_rows_come_from_every_form_in_which_text_is_saved() {
        let expected: Vec<_> = all(lines(TEXT))
            .await
            .into_iter()
            .map(|line| (line.key, line.value, line.after.rows))
            .collect();
        let marked = format!("\u{feff}{TEXT}");
        let utf16 =
            |bytes: fn(u16) -> [u8; 2]| marked.encode_utf16().flat_map(bytes).collect::<Vec<u8>>();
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
            let found: Vec<_> =
                found.into_iter().map(|line| (line.key, line.value, line.after.rows)).collect();
            assert_eq!(found, expected);
        }
        assert_eq!(all(lines("")).await.len(), 0, "nothing is no mistake");
    }

    #[tokio::test]
    async fn going_on_from_any_row_gives_the_rest() {
        for text in [
            TEXT,
            "[{\"key\":\"}\",\"value\":\"1\"},\n {\n\
             \"key\":\"b\",\"value\":\"2\"}\n\
             ]\n",
        ] {
            let whole = all(lines(text)).await;
            for (at, line) in whole.iter().enumerate() {
                let mut rest = lines(text);
                rest.skip_to(&line.after).await.expect("the same input");
                let rest = all(rest).await;
                assert_eq!(rest.len(), whole.len() - at - 1);
                assert_eq!(
                    rest.last().map_or(line.after, |line| line.after),
                    whole[whole.len() - 1].after
                );
            }
        }
    }

    #[tokio::test]
    async fn another_input_is_refused() {
        let checkpoint = all(lines(TEXT)).await[1].after;
        for other in [
            "",
            "{\"key\":\"a\",\"value\":\"1\"}\n",
            "{\"key\":\"b\",\"value\":\"1\"}\n\n\
             {\"key_hex\":\"00ff\",\"value_base64\":\"aGk=\",\"version\":\"7\"}\r\n\
             {}",
        ] {
            let error = lines(other).skip_to(&checkpoint).await.expect_err("another input");
            assert!(
                error.message.contains("another input") && error.message.contains("--restart"),
                "{error}"
            );
        }
    }

    #[tokio::test]
    async fn the_encoding_applies_to_fields_that_name_none_and_to_the_checkpoint() {
        let text = "{\"key\":\"6b\",\"value_base64\":\"aGk=\"}\n";
        let row = all(lines(text).in_format(None, Encoding::Hex)).await.remove(0);
        assert_eq!((row.key.as_ref(), row.value.as_ref()), (b"k".as_slice(), b"hi".as_slice()));

        lines(text)
            .in_format(None, Encoding::Hex)
            .skip_to(&row.after)
            .await
            .expect("the same encoding");
        let error = lines(text).skip_to(&row.after).await.expect_err("another encoding");
        assert!(error.message.contains("another --encoding"), "{error}");
    }

    #[tokio::test]
    async fn mistakes_name_the_line() {
        for (text, word) in [
            ("\n{\"key\":\"a\"", "line 2 of rows.jsonl is not a row: the input ends before"),
            ("{\"key\":}", "does not parse as a JSON object (expected value at byte 8)"),
            ("[{\"key\":\"a\",\"value\":\"true\",\"flags\":0}]", "`flags` is not a known field"),
            ("[1]", "has `1` where"),
            ("\u{a0}{}", "a no-break space (U+00A0)"),
            ("{\"key\":\u{a0}\"a\"}", "a no-break space (U+00A0)"),
            ("{\u{201c}key\u{201d}:1}", "a typographic quote (U+201C)"),
            ("key,value\n", "has `k` where a JSON object should begin, and looks like CSV"),
            ("SQLite format 3\0", "it is a SQLite database; for PostgreSQL, SQLite"),
            ("REDIS0011", "it is an RDB file of Redis; for PostgreSQL, SQLite"),
            ("{\"key\":\"\u{1}\",\"value\":\"\"}", "control character"),
            ("{\"key\":\"a\"}", "no `value`"),
            ("{\"key\":\"\",\"value\":\"\"}", "key is empty"),
            ("{\"key\":\"a\",\"value\":null}", "`value` is null"),
            ("{\"key\":\"a\",\"value\":\"b\",\"ttl\":1}", "`ttl` is not a known field"),
        ] {
            let error = lines(text).next().await.expect_err(text);
            assert!(error.message.contains(word), "{text}: {error}");
            assert_eq!(error.exit as u8, 2);
        }
    }

    #[tokio::test]
    async fn text_in_another_encoding_is_named_and_not_guessed() {
        let start = "\u{feff}{\"key\":\"a\",\"value\":\"1\"}\n\
                     {\"key\":\"b\",\"value\":\"";
        let latin1 = [start.as_bytes(), b"\xe5\"}"].concat();
        let lone_surrogate =
            start.encode_utf16().chain([0xd800, 0x22, 0x7d]).flat_map(u16::to_be_bytes).collect();
        for (bytes, encoding) in [(latin1, "UTF-8"), (lone_surrogate, "UTF-16BE")] {
            let mut lines = Lines::new("rows.jsonl", io::Cursor::new(bytes), None);
            assert!(lines.next().await.expect("the first row is whole").is_some());
            let error = lines.next().await.expect_err("malformed");
            assert!(error.message.contains(&format!("line 2 is not {encoding} text")), "{error}");
            assert_eq!(error.exit as u8, 2);
        }
    }

    #[tokio::test]
    async fn an_endless_line_is_refused_before_it_fills_memory() {
        let mut lines = Lines::new("endless", Read::chain(&b"{"[..], io::repeat(b'x')), None);
        let error = lines.next().await.expect_err("too long");
        assert!(error.message.contains("longer than 8388608 bytes"), "{error}");
    }
}
