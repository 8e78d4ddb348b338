//! The steps of transactions in scripts. Each step names its attempt by
//! `by=SESSION seq=N [attempt=N]`. `[anchor=a]` names the key whose partition decides the outcome.
//!
//! ```text
//!   prepare ARGS [else ARGS]                        ARGS as for `write`
//!   commit [after=V] [unmet=k] ARGS [else ARGS]     `after`, `unmet`: the vote of the others
//!   resolve [at=V] [else]                           without `at`: aborted
//!   abort, forget, locks
//! ```

use std::collections::BTreeMap;

use goldenscript::{Argument, Command as Line};
use kontiki_types::txn::{
    Branch, Commit, Decision, Outcome, Part, Step, StepReply, TxnId, TxnStep, Unmet, Vote,
};
use kontiki_types::{Command, KeyRange, Version, WriteReply};

use super::{MachineRunner, Output, Queued, internal, parse, show, show_outcome, show_reject};

impl MachineRunner {
    pub(super) fn step(&mut self, line: &Line) -> Output {
        let mut own = BTreeMap::new();
        let mut branches = [vec![], vec![]];
        let mut has_else = false;
        for argument in &line.args {
            match argument {
                Argument::KeyValue(name, value)
                    if ["attempt", "after", "unmet", "at", "anchor"].contains(&name.as_str()) =>
                {
                    own.extend([(name.as_str(), value.as_str())])
                }
                _ if argument.to_string() == "else" => has_else = true,
                _ => branches[usize::from(has_else)].push(argument),
            }
        }

        let [write, otherwise] = branches.map(|args| self.write(args));
        let write = write?;
        let otherwise = otherwise?;
        let request = write.request.ok_or("by=SESSION")?;
        let txn = TxnId {
            session: request.session,
            sequence: request.sequence,
            fingerprint: 7,
            attempt: own.get("attempt").unwrap_or(&"0").parse()?,
        };

        let part = Part {
            conditions: (0..).zip(write.conditions).collect(),
            ops: [write.ops, otherwise.ops].map(|ops| (0..).zip(ops).collect()),
            has_else,
        };

        let anchor = internal(own.get("anchor").unwrap_or(&"a"));
        let version = |name| own.get(name).copied().map(parse);
        let step = match line.name.as_str() {
            "prepare" => TxnStep::Prepare { txn, anchor, part },
            "commit" => {
                let unmet = own.get("unmet").map(|key| Unmet {
                    index: 9,
                    key: internal(key),
                    version: None,
                });
                let vote = Vote {
                    version: version("after").unwrap_or_default(),
                    unmet,
                    ..Vote::default()
                };
                let others = version("after")
                    .map(|_| KeyRange::new(internal("z"), ""))
                    .into_iter()
                    .collect();
                TxnStep::Commit(Commit {
                    txn,
                    acknowledged_below: request.acknowledged_below,
                    anchor,
                    part,
                    others,
                    vote,
                })
            }
            "abort" => TxnStep::Abort { txn },
            "resolve" => {
                let branch = if has_else { Branch::Else } else { Branch::Then };
                TxnStep::Resolve {
                    txn,
                    decision: version("at").map(|version| Decision { version, branch }),
                }
            }
            _ => TxnStep::Forget { txns: vec![txn] },
        };
        let steps = vec![Step::Txn(write.epoch, Box::new(step))];
        self.push(Queued::Command(Command::Steps {
            stamp_ms: self.wall_ms,
            after: Version::ZERO,
            steps,
        }))
    }

    pub(super) fn locks(&self) -> Output {
        let reader = self.machine()?.reader();
        let mut lines: Vec<_> = reader
            .locks()
            .iter()
            .map(|(txn, held)| format!("{} prepared at {}", name(txn), show(held.vote.version)))
            .collect();
        lines.extend(reader.decisions().all().into_iter().map(|(txn, decided)| {
            format!("{} decided at {}", name(txn), show(decided.decision.version))
        }));
        Ok(if lines.is_empty() { "nothing".to_owned() } else { lines.join("\n") })
    }
}

fn name(txn: TxnId) -> String {
    format!("#{}.{}", txn.sequence, txn.attempt)
}

pub(super) fn show_step(reply: &StepReply) -> String {
    let written = |reply: &WriteReply| show_outcome(&Ok(reply.clone())).trim_end().to_owned();
    match reply {
        StepReply::Written(reply) => written(reply),
        StepReply::Rejected(reject) => show_reject(reject),
        StepReply::Locked(txn) => format!("locked by {}", name(*txn)),
        StepReply::Renewed(_) | StepReply::Ended { .. } | StepReply::Pinned(_) => {
            format!("{reply:?}")
        }
        StepReply::Voted(Vote { version, unmet, results }) => {
            let results = results.iter().flatten().map(|(_, result)| result.clone()).collect();
            let unmet = unmet.as_ref().map(|unmet| format!(" (condition {} fails)", unmet.index));
            format!(
                "vote {}{}",
                written(&WriteReply { version: *version, results }),
                unmet.unwrap_or_default()
            )
        }
        StepReply::Decided { decision, outcome } => {
            let outcome = match outcome {
                Outcome::Applied(reply) => written(reply),
                Outcome::Otherwise(reply) => format!("else {}", written(reply)),
                Outcome::Rejected(reject) => show_reject(reject),
                Outcome::Aborted(attempt) => format!("aborted up to attempt {attempt}"),
                Outcome::Pinned(_) => format!("{outcome:?}"),
            };
            format!(
                "{outcome}; {}",
                decision.map_or("no decision".to_owned(), |decision| format!(
                    "decided at {}",
                    show(decision.version)
                ))
            )
        }
        StepReply::Done => "done".to_owned(),
        StepReply::VotedInPart(voted) => format!("voted in part: {:?}", voted.1),
        StepReply::GrantVersions(_) => unreachable!("no step of the log has this reply"),
    }
}
