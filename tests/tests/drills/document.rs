//! Extracts the commands under a heading of a document.
//!
//! These commands, called a drill, run unmodified with two exceptions: absolute paths are moved below the test's directory, and a
//! foreground server is started in the background. The whole drill is pasted at once, and the test waits for the output of its
//! last command.

use std::path::Path;

/// The absolute paths in the examples that a test must not touch.
const ELSEWHERE: [&str; 3] = ["/var/lib/", "/mnt/", "/backups/"];

/// One document.
pub(crate) struct Document {
    name: String,
    text: String,
}

impl Document {
    /// A document of the workspace.
    pub(crate) fn read(name: &str) -> Self {
        let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("..").join(name);
        let text = std::fs::read_to_string(&path).unwrap_or_else(|error| panic!("reading {}: {error}", path.display()));
        Self { name: name.to_owned(), text }
    }

    /// Returns the commands in all shell blocks under a heading, adapted to run in `folder`.
    pub(crate) fn commands(&self, heading: &str, folder: &Path) -> Vec<String> {
        let commands: Vec<String> = commands(&self.text, heading).iter().map(|line| here(line, folder)).collect();
        assert!(!commands.is_empty(), "{} has no commands under `{heading}`", self.name);
        commands
    }

    /// Returns the first TOML code block after a heading.
    pub(crate) fn settings(&self, heading: &str) -> &str {
        let below = self.text.split_once(&format!("# {heading}\n")).and_then(|(_, below)| below.split_once("```toml\n"));
        let block = below.and_then(|(_, block)| block.split_once("```"));
        block.unwrap_or_else(|| panic!("{} has no settings under `{heading}`", self.name)).0
    }
}

fn commands<'a>(text: &'a str, heading: &str) -> Vec<&'a str> {
    let (mut found, mut under, mut inside) = (Vec::new(), false, false);
    for line in text.lines() {
        if line.starts_with("```") {
            inside = !inside && line == "```sh";
        } else if inside && under {
            found.push(line);
        } else if !inside && let Some(title) = line.strip_prefix("##") {
            under = title.trim_start_matches('#').trim() == heading;
        }
    }
    found.retain(|line| !line.trim().is_empty() && !line.starts_with('#'));
    found
}

fn here(line: &str, folder: &Path) -> String {
    let mut line = line.to_owned();
    for path in ELSEWHERE {
        line = line.replace(&format!(" {path}"), &format!(" {}{path}", folder.display()));
    }
    let (command, _) = line.split_once(" #").unwrap_or((&line, ""));
    let command = command.trim();
    let foreground = command.starts_with("kontiki server") && !command.ends_with('&');
    if foreground { format!("{command} &") } else { line }
}

#[test]
fn commands_are_found_under_their_heading_and_typed_here() {
    let text = "## a\n\n```sh\none\n```\n\ntext\n\n### b\n\n```rust\nno\n```\n\n```sh\n# no\ntwo > /mnt/x\n\nkontiki server --data /var/lib/k  # it\n```\n## c\n";
    assert_eq!(commands(text, "a"), ["one"]);
    assert_eq!(commands(text, "b"), ["two > /mnt/x", "kontiki server --data /var/lib/k  # it"]);
    assert_eq!(commands(text, "c"), [""; 0]);
    let typed: Vec<String> = commands(text, "b").iter().map(|line| here(line, Path::new("/t"))).collect();
    assert_eq!(typed, ["two > /t/mnt/x", "kontiki server --data /t/var/lib/k &"]);
}
