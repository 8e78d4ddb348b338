//! Reports a node that has more table files than it may keep open.

use kontiki_types::problem::{Problem, Severity, code};

use crate::state::{Problems, Replicas};

const REMEDY: &str = "raise the limit of open files (ulimit -n, LimitNOFILE), of which tables get \
                      a quarter, or `open_files_max` if you have set it, and restart the node";

/// Lists or clears the problem.
pub(super) fn note(replicas: &Replicas, problems: &Problems) {
    let node = replicas.node;
    let problem = replicas.groups().and_then(|groups| groups.engine().exceeded_open_tables()).map(
        |open_max| {
            let summary = format!(
                "{node} has more table files than the {open_max} that it may keep open, which \
                 slows reads down"
            );
            Problem::new(code::BAD_SETTING, Severity::Note, summary, REMEDY).on(node)
        },
    );
    problems.note("open tables", problem);
}
