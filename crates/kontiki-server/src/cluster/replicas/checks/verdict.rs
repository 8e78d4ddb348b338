//! Compares the replicas' digests of one page.

use kontiki_types::Replica;
use kontiki_types::check::{Digest, PageReply, Unreadable};

/// The result of a comparison.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    /// All replicas have this digest.
    Equal(Digest),
    /// A majority or every readable replica has the digest `agreed`, and the replicas in `replaced`
    /// do not.
    Outvoted { agreed: Digest, replaced: Vec<Replica>, detail: String },
    /// No digest has a majority.
    Undecided { detail: String },
}

/// Compares the replies. `voters` is the number of voting replicas, including those that were not
/// asked.
pub(super) fn compare(replies: &[(Replica, PageReply)], voters: usize) -> Verdict {
    let holders = |digest: &Digest| -> Vec<Replica> {
        replies
            .iter()
            .filter(|(_, reply)| reply.as_ref() == Ok(digest))
            .map(|(replica, _)| *replica)
            .collect()
    };
    let commonest = replies
        .iter()
        .filter_map(|(_, reply)| reply.as_ref().ok())
        .max_by_key(|digest| holders(digest).len());
    let agreeing = commonest.map(holders).unwrap_or_default();
    let damage = |(replica, reply): &(Replica, PageReply)| {
        Some(format!("{} is damaged: {}", name(replica), reply.as_ref().err()?))
    };

    // Failed checksums say which copies are wrong, so they need no majority. The damaged replicas
    // are needed as voters though, and are replaced one at a time. All partitions begin with the
    // same node, which recovers only once it has no replica left.
    let failed = || {
        replies.iter().filter(|(_, reply)| {
            matches!(reply, Err(Unreadable::Diverged | Unreadable::Damaged(_)))
        })
    };

    // A diverged replica goes first, because it does not vote.
    let votes = |reply: &PageReply| *reply != Err(Unreadable::Diverged);
    let next = failed()
        .min_by_key(|(replica, reply)| (votes(reply), replica.node))
        .filter(|_| voters >= 3 && agreeing.len() + failed().count() == voters);

    match commonest {
        Some(digest) if agreeing.len() == replies.len() => Verdict::Equal(digest.clone()),
        Some(digest) if agreeing.len() * 2 > voters => {
            let outvoted = || replies.iter().filter(|(replica, _)| !agreeing.contains(replica));
            let differs = |replica| {
                format!("{} differs from the replicas on {}", name(replica), nodes(&agreeing))
            };
            let details: Vec<_> = outvoted()
                .map(|reply| damage(reply).unwrap_or_else(|| differs(&reply.0)))
                .collect();
            let replaced = outvoted().map(|(replica, _)| *replica).collect();
            Verdict::Outvoted { agreed: digest.clone(), replaced, detail: details.join("; ") }
        }
        Some(digest) if next.is_some() => {
            let replaced = next.iter().map(|(replica, _)| *replica).collect();
            Verdict::Outvoted {
                agreed: digest.clone(),
                replaced,
                detail: next.and_then(damage).unwrap_or_default(),
            }
        }
        _ => {
            let readable: Vec<_> = replies
                .iter()
                .filter(|(_, reply)| reply.is_ok())
                .map(|(replica, _)| *replica)
                .collect();
            let difference = (agreeing.len() < readable.len())
                .then(|| format!("the replicas on {} differ", nodes(&readable)));
            Verdict::Undecided {
                detail: difference
                    .into_iter()
                    .chain(replies.iter().filter_map(damage))
                    .collect::<Vec<_>>()
                    .join("; "),
            }
        }
    }
}

fn name(replica: &Replica) -> String {
    format!("replica {} on {}", replica.id, replica.node)
}

fn nodes(replicas: &[Replica]) -> String {
    let mut nodes: Vec<_> = replicas.iter().map(|replica| replica.node).collect();
    nodes.sort();
    nodes.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ")
}

#[cfg(test)]
mod tests {
    use kontiki_types::{NodeId, ReplicaId, Role};

    use super::*;

    /// Compares replies that are written as one character each. Equal letters stand for equal
    /// digests, `!` for damage, and `~` for a diverged replica.
    fn compared(replies: &str, voters: usize) -> String {
        let reply = |c| {
            let mut digest = Digest::default();
            digest.checksum = c as u32;
            match c {
                '!' => Err(Unreadable::Damaged("bad block".to_owned())),
                '~' => Err(Unreadable::Diverged),
                _ => Ok(digest),
            }
        };
        let replica = |id| Replica { id: ReplicaId(id), node: NodeId(id), role: Role::Voter };
        match compare(
            &(1..).map(replica).zip(replies.chars().map(reply)).collect::<Vec<_>>(),
            voters,
        ) {
            Verdict::Equal(_) => "equal".to_owned(),
            Verdict::Outvoted { replaced, detail, .. } => {
                format!("replace {}: {detail}", nodes(&replaced))
            }
            Verdict::Undecided { detail } => format!("undecided: {detail}"),
        }
    }

    #[test]
    fn only_an_agreeing_majority_or_a_failed_checksum_replaces_a_replica() {
        for (replies, voters, expected) in [
            ("a", 1, "equal"),
            ("aa", 3, "equal"),
            ("aaa", 3, "equal"),
            ("baa", 3, "replace n1: replica r1 on n1 differs from the replicas on n2, n3"),
            ("aa!", 3, "replace n3: replica r3 on n3 is damaged: bad block"),
            (
                "ab!aa",
                5,
                "replace n2, n3: replica r2 on n2 differs from the replicas on n1, n4, n5; replica \
                 r3 on n3 is damaged: bad block",
            ),
            ("a!!", 3, "replace n2: replica r2 on n2 is damaged: bad block"),
            (
                "a!~",
                3,
                "replace n3: replica r3 on n3 is damaged: it has diverged from the majority",
            ),
            ("!", 1, "undecided: replica r1 on n1 is damaged: bad block"),
            ("a!", 2, "undecided: replica r2 on n2 is damaged: bad block"),
            ("ab", 2, "undecided: the replicas on n1, n2 differ"),
            ("abc", 3, "undecided: the replicas on n1, n2, n3 differ"),
            ("aab", 4, "undecided: the replicas on n1, n2, n3 differ"),
            (
                "ab!",
                3,
                "undecided: the replicas on n1, n2 differ; replica r3 on n3 is damaged: bad block",
            ),
        ] {
            assert_eq!(compared(replies, voters), expected, "{replies} of {voters}");
        }
    }
}
