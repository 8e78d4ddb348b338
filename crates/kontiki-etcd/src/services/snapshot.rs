//! `etcdserverpb.Maintenance/Snapshot`. The file is a Kontiki backup, whose format belongs to a higher layer, so the host writes
//! it.

use bytes::Bytes;
use futures::stream::{self, BoxStream};
use futures::{StreamExt as _, TryStreamExt as _};
use tonic::Status;

use super::{Call, Messages, encoded};
use crate::error::not_changed;
use crate::pb::etcdserverpb as pb;
use crate::store::SCAN_TIMEOUT;

/// The maximum size of the piece in one response. It is far below the 4 MiB that many gRPC clients accept.
const PIECE_BYTES_MAX: usize = 256 * 1024;

/// Streams the file with the caller's permissions, and no faster than the caller reads it.
pub(super) fn snapshot(call: Call, _: BoxStream<'static, Result<pb::SnapshotRequest, Status>>) -> Messages {
    match call.store.host.snapshot(call.client.with_timeout(SCAN_TIMEOUT), &call.store.settings.namespace) {
        Some(file) => responses(file.map_err(not_changed).boxed()),
        None => {
            let why = "kontiki: this embedded node serves no snapshots; start it with `NodeBuilder::etcd_snapshots`";
            stream::iter([Err(Status::unimplemented(why))]).boxed()
        }
    }
}

/// Cuts a file into responses. Some clients stop at the first response without `remaining_bytes`. The file's size is not known in
/// advance, so that field is a lower bound that is 0 only at the end.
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
        let (is_over, remaining_bytes) = (blob.is_empty(), unsent.len() as u64);
        let response = encoded(&pb::SnapshotResponse { header: None, remaining_bytes, blob });
        Ok::<_, Status>((!is_over).then_some((response, (file, unsent))))
    };
    stream::try_unfold((file.fuse().boxed(), Bytes::new()), next).boxed()
}

#[cfg(test)]
mod tests {
    use prost::Message as _;

    use super::*;

    #[test]
    fn only_the_last_response_says_that_nothing_remains() {
        let sizes = [0, 7, PIECE_BYTES_MAX, 0, 2 * PIECE_BYTES_MAX + 1, 32, 0];
        let chunks: Vec<Bytes> = (0_u8..).zip(sizes).map(|(byte, size)| Bytes::from(vec![byte; size])).collect();
        let sent = futures::executor::block_on_stream(responses(stream::iter(chunks.clone()).map(Ok).boxed()));
        let sent: Vec<_> = sent.map(|response| pb::SnapshotResponse::decode(response.unwrap()).unwrap()).collect();
        assert_eq!(sent.iter().position(|response| response.remaining_bytes == 0), Some(sent.len() - 1));
        assert!(sent.iter().all(|response| (1..=PIECE_BYTES_MAX).contains(&response.blob.len())));
        assert!(sent.iter().flat_map(|response| response.blob.iter()).eq(chunks.iter().flat_map(|chunk| chunk.iter())));
    }
}
