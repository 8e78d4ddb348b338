//! `doctor`: the cluster's list of problems. Their texts come from the nodes, so control characters
//! in them are escaped.

use kontiki::Client;
use kontiki::admin::{Problem, Severity};
use serde_json::{Value, json};

use crate::encoding::show_text;
use crate::failure::Exit;
use crate::output::{Output, Stop};

/// Prints the problems. The exit code gives the highest severity.
pub async fn run(client: &Client, output: Output) -> Result<(), Stop> {
    let problems = client.problems().await?;
    let exit = match problems.iter().map(|problem| problem.severity).max() {
        None | Some(Severity::Note) => None,
        Some(Severity::Warning) => Some(Exit::NotFound),
        Some(_) => Some(Exit::Unavailable),
    };
    let verdict = exit.is_none().then(|| "no problems".to_owned());
    let paragraphs: Vec<_> = verdict.into_iter().chain(problems.iter().map(paragraph)).collect();
    let printed = output.print(paragraphs.join("\n\n"), json!({ "problems": to_json(&problems) }));
    // A closed pipe must not hide a problem.
    exit.map_or(printed, |exit| Err(Stop::Exited(exit as u8)))
}

fn paragraph(problem: &Problem) -> String {
    let [code, summary, remedy] = [&problem.code, &problem.summary, &problem.remedy].map(show_text);
    format!(
        "{} {code}: {summary}\n  what to do: {remedy}\n  see {}",
        problem.severity.name(),
        problem.manual()
    )
}

/// Returns the line with which `status` reports a problem.
pub fn line(problem: &Problem) -> String {
    format!("kontiki: {}", show_text(problem.to_string()))
}

pub fn to_json(problems: &[Problem]) -> Value {
    let one = |problem: &Problem| {
        json!({
            "code": problem.code,
            "severity": problem.severity.name(),
            "node": problem.node.map(|node| node.0),
            "summary": problem.summary,
            "remedy": problem.remedy,
            "manual": problem.manual(),
        })
    };
    problems.iter().map(one).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_texts_of_a_node_stay_text() {
        let problem = Problem::new("new", Severity::Warning, "two\nlines", "\u{1b}[2J");
        assert_eq!(line(&problem), r"kontiki: two\x0alines; \x1b[2J [warning new]");
        assert_eq!(
            paragraph(&problem),
            "warning new: two\\x0alines\n  what to do: \\x1b[2J\n  see docs/operate/repair.md"
        );
    }
}
