//! `etcdserverpb.Maintenance/Snapshot`. The file is a Kontiki backup, whose format belongs to a
//! higher layer, so the host writes it.

use std::time::Duration;

use bytes::Bytes;
use futures::stream::{self, BoxStream};
use futures::{StreamExt as _, TryStreamExt as _};
use tokio::sync::{OwnedSemaphorePermit, mpsc};
use tokio::time::timeout;
use tonic::Status;

use super::{Call, Messages, encoded};
use crate::error::{mixed_up, not_changed};
use crate::pb::etcdserverpb as pb;
use crate::store::SCAN_TIMEOUT;

/// The maximum number of the file's bytes in one response. It is far below the 4 MiB that many gRPC
/// clients accept.
const PIECE_BYTES_MAX: usize = 256 * 1024;
/// How long a snapshot keeps its concurrency permit and its page of keys while the caller does not
/// read.
const STALL_MAX: Duration = Duration::from_secs(60);

/// Streams the file with the caller's permissions, and no faster than the caller reads it.
pub(super) fn snapshot(
    call: Call,
    _: BoxStream<'static, Result<pb::SnapshotRequest, Status>>,
) -> Messages {
    let store = call.store;
    let Some(file) =
        store.host.snapshot(call.client.with_timeout(SCAN_TIMEOUT), &store.settings.namespace)
    else {
        let why = "kontiki: this embedded node serves no snapshots; start it with \
                   `NodeBuilder::etcd_snapshots`";
        return stream::iter([Err(Status::unimplemented(why))]).boxed();
    };
    let checked = async move {
        let turn = store.snapshots.clone().acquire_owned().await.map_err(|_| mixed_up())?;
        store.check_not_importing().await?;
        Ok::<_, Status>(unless_stalled(responses(file.map_err(not_changed).boxed()), turn))
    };
    stream::once(checked).try_flatten().boxed()
}

/// Forwards the responses through a task that holds the permit `turn`. A task is needed because a
/// timeout inside the stream would not fire while the caller does not poll.
fn unless_stalled(mut responses: Messages, turn: OwnedSemaphorePermit) -> Messages {
    let (sender, mut receiver) = mpsc::channel(1);
    let task = tokio::spawn(async move {
        let _turn = turn;
        let stalled = |_| {
            Status::cancelled(format!(
                "kontiki: the snapshot was not read for {} s",
                STALL_MAX.as_secs()
            ))
        };
        while let Ok(room) = timeout(STALL_MAX, sender.reserve()).await.map_err(stalled)?
            && let Some(response) = responses.try_next().await?
        {
            room.send(response);
        }
        Ok::<_, Status>(())
    });
    let failure = stream::once(task)
        .filter_map(async |ended| ended.unwrap_or_else(|_| Err(mixed_up())).err().map(Err));
    stream::poll_fn(move |cx| receiver.poll_recv(cx)).map(Ok).chain(failure).boxed()
}

/// Splits a file into responses. Some clients stop at the first response whose `remaining_bytes`
/// is 0. The file's size is not known in advance, so that field is a lower bound, which is 0 only
/// at the end.
fn responses(file: Messages) -> Messages {
    let next = |(mut file, mut unsent): (Messages, Bytes)| async move {
        let mut blob = Bytes::new();
        loop {
            if blob.is_empty() {
                blob = unsent.split_to(unsent.len().min(PIECE_BYTES_MAX));
            }
            if !unsent.is_empty() {
                break;
            }
            let Some(more) = file.try_next().await? else { break };
            unsent = more;
        }
        let is_over = blob.is_empty();
        let remaining_bytes = unsent.len() as u64;
        let response = encoded(&pb::SnapshotResponse { header: None, remaining_bytes, blob });
        Ok::<_, Status>((!is_over).then_some((response, (file, unsent))))
    };
    stream::try_unfold((file.fuse().boxed(), Bytes::new()), next).boxed()
}

#[cfg(test)]
mod tests {
    use prost::Message as _;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_caller_that_stops_reading_loses_its_turn_and_gets_an_error() {
        let turns = std::sync::Arc::new(tokio::sync::Semaphore::new(1));
        let sent = unless_stalled(
            stream::repeat(Ok(Bytes::new())).boxed(),
            turns.clone().acquire_owned().await.unwrap(),
        );
        assert!(timeout(2 * STALL_MAX, turns.acquire()).await.is_ok());
        assert_eq!(sent.try_collect::<Vec<_>>().await.unwrap_err().code(), tonic::Code::Cancelled);
    }

    #[test]
    fn only_the_last_response_says_that_nothing_remains() {
        let sizes = [0, 7, PIECE_BYTES_MAX, 0, 2 * PIECE_BYTES_MAX + 1, 32, 0];
        let chunks: Vec<Bytes> =
            (0_u8..).zip(sizes).map(|(byte, size)| Bytes::from(vec![byte; size])).collect();
        let sent = futures::executor::block_on_stream(responses(
            stream::iter(chunks.clone()).map(Ok).boxed(),
        ));
        let sent: Vec<_> =
            sent.map(|response| pb::SnapshotResponse::decode(response.unwrap()).unwrap()).collect();
        assert_eq!(
            sent.iter().position(|response| response.remaining_bytes == 0),
            Some(sent.len() - 1)
        );
        assert!(sent.iter().all(|response| (1..=PIECE_BYTES_MAX).contains(&response.blob.len())));
        assert!(
            sent.iter()
                .flat_map(|response| response.blob.iter())
                .eq(chunks.iter().flat_map(|chunk| chunk.iter()))
        );
    }
}
