//! Imitates a transaction coordinator that crashes between the phases of two-phase commit. The
//! transaction writes one value to two keys: `anchor`, whose partition decides the outcome, and
//! `other`.

use kontiki_client::Client;
use kontiki_types::txn::{Commit, Part, StepReply, TxnId, TxnStep};
use kontiki_types::{Bytes, Descriptor, Error, Op, key};

fn part(client: &Client, user: &str, value: &str) -> (Descriptor, Bytes, Part) {
    let key = key::internal(client.namespace_id(), user.as_bytes());
    let ops = [vec![(0, Op::Put { key: key.clone(), value: value.to_owned().into() })], vec![]];
    (
        client.map().lookup(&key).expect("the map covers everything").clone(),
        key,
        Part { ops, ..Part::default() },
    )
}

/// Runs the prepare phase, which locks the key `other`. Returns the commit request without sending
/// it.
pub async fn prepare(
    client: &Client,
    anchor: &str,
    other: &str,
    value: &str,
) -> Result<Commit, Error> {
    let txn = TxnId {
        session: client.open_session(anchor).await?.value,
        sequence: 1,
        fingerprint: 0,
        attempt: 0,
    };
    let (_, anchor, own) = part(client, anchor, value);
    let (participant, _, part) = part(client, other, value);
    match client
        .rpc()
        .step(participant.route(), &TxnStep::Prepare { txn, anchor: anchor.clone(), part }, true)
        .await?
    {
        StepReply::Voted(vote) => Ok(Commit {
            txn,
            acknowledged_below: 0,
            anchor,
            part: own,
            others: vec![participant.range],
            vote,
        }),
        other => panic!("not prepared: {other:?}"),
    }
}

/// Commits the transaction without notifying the partition of the key `other`, which therefore
/// keeps its lock.
pub async fn commit(client: &Client, anchor: &str, other: &str, value: &str) -> Result<(), Error> {
    loop {
        let commit = TxnStep::Commit(prepare(client, anchor, other, value).await?);
        // On a stalled machine, the transaction resolver may abort the transaction first, so retry.
        if let StepReply::Decided { decision: Some(_), .. } =
            client.rpc().step(part(client, anchor, value).0.route(), &commit, false).await?
        {
            return Ok(());
        }
    }
}
