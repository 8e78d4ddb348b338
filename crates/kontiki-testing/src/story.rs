//! The events of a run as text: one line for each fault and each notable change, with its time.

use std::collections::VecDeque;

use parking_lot::Mutex;

use crate::clock;

/// A long log keeps this many lines from its beginning, and this many from its end.
const FIRST_LINES: usize = 500;
const LAST_LINES: usize = 1500;

/// The event log of a run.
#[derive(Debug, Default)]
pub struct Story {
    lines: Mutex<Lines>,
    aloud: bool,
}

/// The test's own lines have a separate limit, so that they never displace a fault.
#[derive(Debug, Default)]
struct Lines {
    count: usize,
    of_kit: Ends,
    of_test: Ends,
}

/// The first and the last lines of one source.
#[derive(Debug, Default)]
struct Ends {
    first: Vec<Line>,
    last: VecDeque<Line>,
}

#[derive(Debug)]
struct Line {
    number: usize,
    text: String,
}

impl Story {
    /// Creates an empty event log. With `aloud`, each line is also printed immediately.
    pub fn new(aloud: bool) -> Self {
        Self { lines: Mutex::default(), aloud }
    }

    /// Adds a line.
    pub fn tell(&self, text: impl Into<String>) {
        self.add(&text.into(), |lines| &mut lines.of_kit);
    }

    /// Adds one of the test's own lines.
    pub(crate) fn note(&self, text: &str) {
        self.add(text, |lines| &mut lines.of_test);
    }

    fn add(&self, text: &str, source: fn(&mut Lines) -> &mut Ends) {
        tracing::info!(target: "sim", "{text}");
        let text = line(clock::now_us(), text);
        if self.aloud {
            println!("{text}");
        }

        let mut lines = self.lines.lock();
        let line = Line { number: lines.count, text };
        lines.count += 1;
        source(&mut lines).push(line);
    }

    /// All lines. In a long log, a count stands for those in the middle.
    pub fn text(&self) -> String {
        let lines = self.lines.lock();
        let mut kept: Vec<_> = [&lines.of_kit, &lines.of_test]
            .iter()
            .flat_map(|ends| ends.first.iter().chain(&ends.last))
            .collect();
        kept.sort_by_key(|line| line.number);

        let mut text = String::new();
        let mut next = 0;
        for line in kept {
            if line.number > next {
                text += &format!("{:>13}  {} more\n", "...", line.number - next);
            }
            text += &line.text;
            text.push('\n');
            next = line.number + 1;
        }
        text
    }
}

impl Ends {
    fn push(&mut self, line: Line) {
        if self.first.len() < FIRST_LINES {
            return self.first.push(line);
        }
        if self.last.len() == LAST_LINES {
            self.last.pop_front();
        }
        self.last.push_back(line);
    }
}

fn line(at_us: u64, text: &str) -> String {
    format!("{:>9}.{:03}  {text}", at_us / 1_000_000, at_us / 1000 % 1000)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_long_log_keeps_both_ends_and_the_faults_between_them() {
        let story = Story::new(false);
        (0..3000).for_each(|call| story.note(&format!("call {call}")));
        story.tell("n2 loses its power");
        (3000..6000).for_each(|call| story.note(&format!("call {call}")));

        let text = story.text();
        let lines: Vec<_> = text.lines().map(|line| &line[15..]).collect();
        assert_eq!(
            lines[499..504],
            ["call 499", "2500 more", "n2 loses its power", "1500 more", "call 4500"]
        );
        assert_eq!([lines[0], lines[lines.len() - 1]], ["call 0", "call 5999"]);
    }
}
