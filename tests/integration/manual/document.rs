//! Finds the code blocks of a page, and the commands of a shell block.
//!
//! A command must succeed, unless it has the comment `# fails: MESSAGE`. The comment
//! `# prints: LINE` promises a line of output, in which `...` stands for any text. Other comments
//! are explanations.

use std::path::{Path, PathBuf};

/// The absolute paths in the examples that a test must not touch.
const ELSEWHERE: [&str; 3] = ["/var/lib/", "/mnt/", "/backups"];

/// Resolves a path from the root of the workspace.
pub(crate) fn path(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..").join(name)
}

/// Reads a file of the workspace.
pub(crate) fn read(name: &str) -> String {
    std::fs::read_to_string(path(name)).unwrap_or_else(|error| panic!("reading {name}: {error}"))
}

/// A fenced code block.
pub(crate) struct Fence {
    /// The number of the line that opens the block.
    pub(crate) line: usize,
    heading: String,
    /// The language and its attributes, such as `rust,no_run`.
    pub(crate) info: String,
    pub(crate) text: String,
}

/// Returns all code blocks of a page.
pub(crate) fn fences(page: &str) -> Vec<Fence> {
    let mut found = Vec::new();
    let mut heading = "";
    let mut lines = page.lines().enumerate();
    while let Some((at, line)) = lines.next() {
        if let Some(info) = line.trim_start().strip_prefix("```") {
            let inside: Vec<&str> = lines
                .by_ref()
                .map(|(_, line)| line)
                .take_while(|line| line.trim() != "```")
                .collect();
            found.push(Fence {
                line: at + 1,
                heading: heading.to_owned(),
                info: info.to_owned(),
                text: inside.join("\n"),
            });
        } else if line.starts_with('#') {
            heading = line.trim_start_matches('#').trim();
        }
    }
    found
}

/// The place of a shell or TOML block in the manual.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Block {
    pub(crate) page: &'static str,
    pub(crate) heading: &'static str,
    /// Its position among the shell and TOML blocks under the heading, counted from 1.
    pub(crate) number: usize,
}

impl Block {
    /// Reads the block from its page.
    pub(crate) fn read(self) -> Fence {
        let is_counted = |fence: &Fence| {
            fence.heading == self.heading && matches!(fence.info.as_str(), "sh" | "toml")
        };
        let found = fences(&read(self.page)).into_iter().filter(is_counted).nth(self.number - 1);
        found.unwrap_or_else(|| panic!("the manual does not have {self:?}"))
    }

    /// Returns the block's text with the reader's own values filled in, and with absolute paths
    /// moved below `folder`.
    pub(crate) fn adapted(self, values: &[(&str, &str)], folder: &Path) -> String {
        let mut text = self.read().text;
        for &(example, own) in values {
            assert!(text.contains(example), "{self:?} does not contain `{example}`");
            text = text.replace(example, own);
        }
        for path in ELSEWHERE {
            for before in [' ', '"'] {
                text = text.replace(
                    &format!("{before}{path}"),
                    &format!("{before}{}{path}", folder.display()),
                );
            }
        }
        text
    }
}

/// One command of a shell block, which may span several lines.
#[derive(Debug, Default)]
pub(crate) struct Step {
    pub(crate) command: String,
    pub(crate) fails: bool,
    /// The lines of output that its comments promise.
    pub(crate) promises: Vec<String>,
}

impl Step {
    /// Returns whether the output has all promised lines.
    pub(crate) fn is_kept_by(&self, output: &str) -> bool {
        self.promises
            .iter()
            .all(|promise| output.lines().any(|line| fits(&plain(line), &plain(promise))))
    }
}

/// Splits a shell block into its commands. Indented lines, and the end of a compound command,
/// continue a command.
pub(crate) fn steps(block: &str) -> Vec<Step> {
    let mut found: Vec<Step> = Vec::new();
    for line in block.lines() {
        let (code, comment) = line.split_once("# ").unwrap_or((line, ""));
        let code = code.trim_end();
        if !code.is_empty() && !code.starts_with([' ', ')']) && !["done", "fi"].contains(&code) {
            found.push(Step::default());
        }
        let Some(step) = found.last_mut() else { continue };
        step.command = format!("{}\n{code}", step.command).trim().to_owned();
        if let Some(output) = comment.strip_prefix("prints: ") {
            step.promises.push(output.to_owned());
        } else if let Some(message) = comment.strip_prefix("fails: ") {
            step.fails = true;
            step.promises.push(format!("{message}..."));
        }
    }
    found
}

/// Removes what differs from run to run: the padding of columns, and long numbers such as versions
/// and times.
fn plain(line: &str) -> String {
    let is_numeric = |c: char| c.is_ascii_digit() || c == '.';
    let line = line.split_whitespace().collect::<Vec<_>>().join(" ");
    let pieces = line.split_inclusive(|c: char| !is_numeric(c));
    pieces
        .map(|piece| if piece.len() > 4 { piece.trim_start_matches(is_numeric) } else { piece })
        .collect()
}

fn fits(line: &str, promise: &str) -> bool {
    let Some((start, rest)) = promise.split_once("...") else { return line == promise };
    let Some(line) = line.strip_prefix(start) else { return false };
    (0..=line.len()).filter_map(|at| line.get(at..)).any(|end| fits(end, rest))
}

#[test]
fn a_block_is_found_and_split_into_commands() {
    let page = "# a\n\n```rust\n\
                # no\n```\n\n\
                ## b\n\n```sh\n\
                # why\none  # prints: 1\n\
                for n; do\n    two\n\
                done\nthree\n\
                # fails: no\n\
                ```\n";
    let found = fences(page);
    let places: Vec<_> = found
        .iter()
        .map(|fence| (fence.line, fence.heading.as_str(), fence.info.as_str()))
        .collect();
    assert_eq!(places, [(3, "a", "rust"), (9, "b", "sh")]);
    let all = steps(&found[1].text);
    let commands: Vec<_> =
        all.iter().map(|step| (step.command.as_str(), step.fails, step.promises.len())).collect();
    assert_eq!(
        commands,
        [("one", false, 1), ("for n; do\n    two\ndone", false, 0), ("three", true, 1)]
    );
}

#[test]
fn output_may_differ_from_a_promise_only_in_long_numbers_and_at_dots() {
    let keeps = |promise: &str, output: &str| {
        steps(&format!("command # prints: {promise}"))[0].is_kept_by(output)
    };
    assert!(keeps("put  at 117826551254548480", "a log line\nput at 117826553229606912"));
    assert!(keeps("copied ... of ... keys", "copied 1 of 2 keys"));
    assert!(!keeps("copied ... keys", "copied 1 row"));
    assert!(!keeps("201", "409"));
    assert!(!keeps("hello", "hello, world"));
}
