//! Finds the versions and sessions that a caller obtained from earlier calls and includes in a
//! request. If the request refers to its namespace by name, those versions and sessions may come
//! from an earlier namespace with the same name.

use kontiki_proto::v1;
use kontiki_types::namespace::Remembered;
use kontiki_types::watch::Mark;
use kontiki_types::{PartitionId, RequestId, SessionId, Version};

/// A request with keys.
pub(super) trait Holding {
    /// Returns the versions and sessions in the request. Malformed parts are skipped, because
    /// converting the request rejects them.
    fn held(&self) -> Vec<Remembered> {
        Vec::new()
    }
}

fn snapshot(level: Option<&v1::ReadLevel>) -> Option<Remembered> {
    match level?.level.as_ref()? {
        v1::read_level::Level::SnapshotVersion(version) => {
            Some(Remembered::Snapshot(Version(*version)))
        }
        _ => None,
    }
}

fn request(id: Option<&v1::RequestId>) -> Option<Remembered> {
    let id = id?;
    let session = id.session.as_ref()?;
    let session =
        SessionId { partition: PartitionId(session.partition_id), opened: Version(session.opened) };
    Some(Remembered::Request(RequestId {
        session,
        sequence: id.sequence,
        acknowledged_below: id.acknowledged_below,
    }))
}

macro_rules! holding {
    ($find:ident($field:ident): $($request:ident)*) => {$(
        impl Holding for v1::$request {
            fn held(&self) -> Vec<Remembered> {
                $find(self.$field.as_ref()).into_iter().collect()
            }
        }
    )*};
}

holding!(snapshot(level): GetRequest BatchGetRequest ScanRequest ClockRequest);
holding!(request(request_id): PutRequest DeleteRequest DeleteRangeRequest);

impl Holding for v1::WriteRequest {
    fn held(&self) -> Vec<Remembered> {
        let since = self.conditions.iter().filter_map(|condition| match &condition.test {
            Some(v1::condition::Test::Unchanged(unchanged)) => {
                Some(Remembered::After(Version(unchanged.since_version)))
            }
            _ => None,
        });
        request(self.request_id.as_ref()).into_iter().chain(since).collect()
    }
}

impl Holding for v1::ValidateRequest {
    fn held(&self) -> Vec<Remembered> {
        self.reads.iter().map(|read| Remembered::After(Version(read.since_version))).collect()
    }
}

impl Holding for v1::ChangesRequest {
    fn held(&self) -> Vec<Remembered> {
        let snapshot = (self.snapshot_version > 0)
            .then_some(Remembered::Snapshot(Version(self.snapshot_version)));
        snapshot.into_iter().chain([Remembered::After(Version(self.after_version))]).collect()
    }
}

impl Holding for v1::LifetimesRequest {
    fn held(&self) -> Vec<Remembered> {
        vec![Remembered::Snapshot(Version(self.version))]
    }
}

impl Holding for v1::CreateWatch {
    fn held(&self) -> Vec<Remembered> {
        let after = match &self.from {
            Some(v1::create_watch::From::AfterVersion(version)) => Some(Version(*version)),
            Some(v1::create_watch::From::Mark(resume_token)) => Mark::from_bytes(resume_token)
                .ok()
                .and_then(|resume_token| resume_token.bare_version()),
            None => None,
        };
        after.map(Remembered::After).into_iter().collect()
    }
}

impl Holding for v1::DeletePrefixRequest {}
impl Holding for v1::OpenSessionRequest {}
impl Holding for v1::RenewRequest {}
impl Holding for v1::ListLeasesRequest {}
impl Holding for v1::TtlRequest {}
impl Holding for v1::CheckWriteRequest {}
impl Holding for v1::ReshapeRequest {}
