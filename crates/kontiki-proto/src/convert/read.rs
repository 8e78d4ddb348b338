//! Converts reads to and from protobuf: `Get`, `BatchGet`, `Clock`, and single pages of `Scan` and
//! `Changes`.

use bytes::Bytes;
use kontiki_types::command::Route;
use kontiki_types::limits::{self, SCAN_PAGE_BYTES_MAX, SCAN_ROWS_MAX};
use kontiki_types::read::{Change, Changes, ReadData, Scan};
use kontiki_types::{CallError, Read, ReadLevel, ReadReply, Reject, Row, Version, key};

use super::{Answerer, Asked, Space, header, missing, route_to, token, token_to, user_key};
use crate::v1;

/// Converts a read level from protobuf. A missing level means linearizable.
pub fn read_level(level: Option<v1::ReadLevel>) -> Result<ReadLevel, Reject> {
    use v1::read_level::Level;
    Ok(match level.and_then(|level| level.level) {
        None | Some(Level::Linearizable(_)) => ReadLevel::Linearizable,
        Some(Level::AtLeast(seen)) => ReadLevel::AtLeast(token(seen)?),
        Some(Level::BoundedStaleMs(age_ms_max)) => ReadLevel::BoundedStale { age_ms_max },
        Some(Level::SnapshotVersion(version)) => ReadLevel::Snapshot(Version(version)),
    })
}

/// Converts a read level to protobuf. The default level is omitted.
pub(crate) fn read_level_to(level: &ReadLevel) -> Option<v1::ReadLevel> {
    use v1::read_level::Level;
    let level = match level {
        ReadLevel::Linearizable => return None,
        ReadLevel::AtLeast(seen) => Level::AtLeast(token_to(seen)),
        ReadLevel::BoundedStale { age_ms_max } => Level::BoundedStaleMs(*age_ms_max),
        ReadLevel::Snapshot(version) => Level::SnapshotVersion(version.0),
    };
    Some(v1::ReadLevel { level: Some(level) })
}

fn row_in(space: Space, row: v1::Row) -> Row {
    Row { key: space.key(&row.key), value: row.value, version: Version(row.version) }
}

/// Converts a row with an internal key to protobuf.
pub(crate) fn row_to(row: Row) -> Result<v1::Row, Reject> {
    Ok(user_row(Row { key: user_key(&row.key)?, ..row }))
}

/// Converts a row that already has a user key, as the client returns it, to protobuf.
pub fn user_row(row: Row) -> v1::Row {
    v1::Row { key: row.key, value: row.value, version: row.version.0 }
}

fn checked(
    route: Option<v1::Route>,
    level: Option<v1::ReadLevel>,
    read: Read,
) -> Result<Asked<(ReadLevel, Read)>, Reject> {
    limits::check_read(&read)?;
    Ok(Asked::new(route, (read_level(level)?, read)))
}

/// Converts and validates a `Get` request.
pub fn read_of_get(request: v1::GetRequest) -> Result<Asked<(ReadLevel, Read)>, Reject> {
    let space = Space::named(request.namespace_id);
    checked(request.route, request.level, Read::Get { keys: vec![space.key(&request.key)] })
}

/// Converts and validates a `BatchGet` request.
pub fn read_of_batch_get(request: v1::BatchGetRequest) -> Result<Asked<(ReadLevel, Read)>, Reject> {
    let space = Space::named(request.namespace_id);
    // The count is checked before the keys are copied.
    if request.keys.len() > limits::BATCH_GET_KEYS_MAX {
        return checked(request.route, request.level, Read::Get { keys: request.keys });
    }
    let keys = request.keys.iter().map(|key| space.key(key)).collect();
    checked(request.route, request.level, Read::Get { keys })
}

/// Converts and validates a `Scan` request. A request routed to one partition asks for one page.
/// Any other request is converted to a read of the scan's first page, whose `rows_max` is the
/// request's `limit`, capped at the page size.
pub fn read_of_scan(request: v1::ScanRequest) -> Result<Asked<(ReadLevel, Read)>, Reject> {
    let space = Space::named(request.namespace_id);
    let (start, end) = if request.prefix.is_empty() {
        (request.start, request.end)
    } else if request.start.is_empty() && request.end.is_empty() {
        (request.prefix.clone(), key::prefix_end(&request.prefix))
    } else {
        return Err(Reject::invalid("both a prefix and a start or end are given; use one of them"));
    };
    let rows_max = match request.limit {
        0 => SCAN_ROWS_MAX,
        limit if request.route.is_none() => limit.min(u64::from(SCAN_ROWS_MAX)) as u32,
        limit => u32::try_from(limit).unwrap_or(u32::MAX),
    };
    let bytes_max =
        if request.page_bytes_max == 0 { SCAN_PAGE_BYTES_MAX } else { request.page_bytes_max };
    let range = space.range(&start, &end);
    let scan =
        Scan { range, reverse: request.reverse, keys_only: request.keys_only, rows_max, bytes_max };
    let read = if request.count_only { Read::Count(scan) } else { Read::Scan(scan) };
    checked(request.route, request.level, read)
}

/// Converts a `Clock` request that does not advance the clock.
pub fn read_of_clock(request: &v1::ClockRequest) -> Result<Asked<(ReadLevel, Read)>, Reject> {
    checked(request.route, request.level.clone(), Read::Clock)
}

/// Builds the `Get` request for one key.
pub fn get_request(route: Route, level: &ReadLevel, key: &Bytes) -> Result<v1::GetRequest, Reject> {
    let space = Space::of(key);
    Ok(v1::GetRequest {
        key: space.user_key(key)?,
        level: read_level_to(level),
        route: Some(route_to(route)),
        namespace_id: space.field(),
        ..Default::default()
    })
}

/// Builds the `BatchGet` request for several keys.
pub fn batch_get_request(
    route: Route,
    level: &ReadLevel,
    keys: &[Bytes],
) -> Result<v1::BatchGetRequest, Reject> {
    let space = Space::of_first(keys);
    let keys = keys.iter().map(|key| space.user_key(key)).collect::<Result<_, _>>()?;
    Ok(v1::BatchGetRequest {
        keys,
        level: read_level_to(level),

        route: Some(route_to(route)),
        namespace_id: space.field(),
        ..Default::default()
    })
}

/// Builds the `Scan` request for one page.
pub fn scan_request(
    route: Route,
    level: &ReadLevel,
    scan: &Scan,
) -> Result<v1::ScanRequest, Reject> {
    let space = Space::of(&scan.range.start);
    let (start, end) = space.user_range(&scan.range)?;
    Ok(v1::ScanRequest {
        start,
        end,

        reverse: scan.reverse,
        keys_only: scan.keys_only,
        limit: u64::from(scan.rows_max),
        page_bytes_max: scan.bytes_max,
        level: read_level_to(level),

        route: Some(route_to(route)),
        namespace_id: space.field(),
        ..Default::default()
    })
}

/// Converts and validates a `Changes` request. A request routed to one partition asks for one page.
/// Any other request is converted to a read of the first page. The returned version is
/// `Version::ZERO` if the request is for the newest version.
pub fn read_of_changes(request: v1::ChangesRequest) -> Result<Asked<(Version, Changes)>, Reject> {
    let space = Space::named(request.namespace_id);
    if request.route.is_some() && request.snapshot_version == 0 {
        return Err(Reject::invalid(
            "the request has a route and no snapshot_version; a client that routes its own \
             requests must choose the version",
        ));
    }
    let rows_max = if request.page_rows_max == 0 { SCAN_ROWS_MAX } else { request.page_rows_max };
    let bytes_max =
        if request.page_bytes_max == 0 { SCAN_PAGE_BYTES_MAX } else { request.page_bytes_max };
    let range = space.range(&request.start, &request.end);
    let changes = Changes { range, after: Version(request.after_version), rows_max, bytes_max };
    limits::check_read(&Read::Changes(changes.clone()))?;
    Ok(Asked::new(request.route, (Version(request.snapshot_version), changes)))
}

/// Builds the `Changes` request for one page at a version.
pub fn changes_request(
    route: Route,
    at: Version,
    changes: &Changes,
) -> Result<v1::ChangesRequest, Reject> {
    let space = Space::of(&changes.range.start);
    let (start, end) = space.user_range(&changes.range)?;
    Ok(v1::ChangesRequest {
        start,
        end,
        after_version: changes.after.0,
        snapshot_version: at.0,
        page_rows_max: changes.rows_max,
        page_bytes_max: changes.bytes_max,
        route: Some(route_to(route)),
        namespace_id: space.field(),
        ..Default::default()
    })
}

/// Converts a change that already has a user key to protobuf.
pub fn user_change(change: Change) -> v1::Change {
    v1::Change { key: change.key, value: change.value, version: change.version.0 }
}

/// Builds a `Clock` request. A non-zero `advance_to` also advances the clock.
pub fn clock_request(route: Route, level: &ReadLevel, advance_to: Version) -> v1::ClockRequest {
    v1::ClockRequest {
        advance_to: advance_to.0,
        level: read_level_to(level),
        route: Some(route_to(route)),
        ..Default::default()
    }
}

fn wrong_kind() -> Reject {
    Reject::invalid("the replica answered with a different kind of data than requested")
}

/// Builds the response header for a reply, including the namespace of the reply's keys.
fn header_of(from: Answerer, reply: &ReadReply) -> Option<v1::ResponseHeader> {
    let space = match &reply.data {
        ReadData::Values(rows) => Space::of_first(rows.iter().flatten().map(|row| &row.key)),
        ReadData::Page { rows, resume } => {
            Space::of_first(rows.iter().map(|row| &row.key).chain(resume))
        }
        ReadData::Changes { changes, resume } => {
            Space::of_first(changes.iter().map(|change| &change.key).chain(resume))
        }
        ReadData::Count { resume, .. } => Space::of_first(resume),
        ReadData::Clock => Space::DEFAULT,
    };
    Some(v1::ResponseHeader {
        namespace_id: space.field(),
        settled: reply.is_settled,
        ..header(from, reply.clock, reply.age_ms)
    })
}

fn space_of(header: Option<&v1::ResponseHeader>) -> Space {
    Space::named(header.map_or(0, |header| header.namespace_id))
}

/// Builds one partition's response to a `Get`.
pub fn get_response(from: Answerer, reply: ReadReply) -> Result<v1::GetResponse, Reject> {
    let header = header_of(from, &reply);
    let ReadData::Values(values) = reply.data else { return Err(wrong_kind()) };
    let row = values.into_iter().next().flatten().map(row_to).transpose()?;
    Ok(v1::GetResponse { header, row })
}

/// Builds one partition's response to a `BatchGet`.
pub fn batch_get_response(
    from: Answerer,
    reply: ReadReply,
) -> Result<v1::BatchGetResponse, Reject> {
    let header = header_of(from, &reply);
    let ReadData::Values(values) = reply.data else { return Err(wrong_kind()) };
    let lookup =
        |value: Option<Row>| Ok(v1::Lookup { row: value.map(row_to).transpose()?, clock: 0 });
    let lookups = values.into_iter().map(lookup).collect::<Result<_, Reject>>()?;
    Ok(v1::BatchGetResponse { header, lookups, turns: Vec::new() })
}

/// Builds the response to a `Scan` that the client routed to one partition.
pub fn scan_response(from: Answerer, reply: ReadReply) -> Result<v1::ScanResponse, Reject> {
    let header = header_of(from, &reply);
    let (rows, count, resume) = match reply.data {
        ReadData::Page { rows, resume } => (rows, None, resume),
        ReadData::Count { rows, resume } => (Vec::new(), Some(rows), resume),
        _ => return Err(wrong_kind()),
    };
    let rows = rows.into_iter().map(row_to).collect::<Result<_, _>>()?;
    let resume = resume.as_ref().map(user_key).transpose()?;
    Ok(v1::ScanResponse { header, rows, resume, snapshot_version: 0, has_turn: false, count })
}

/// Builds the response to a `Changes` request that the client routed to one partition.
pub fn changes_response(from: Answerer, reply: ReadReply) -> Result<v1::ChangesResponse, Reject> {
    let header = header_of(from, &reply);
    let ReadData::Changes { changes, resume } = reply.data else { return Err(wrong_kind()) };
    let changes = changes
        .into_iter()
        .map(|change| Ok(user_change(Change { key: user_key(&change.key)?, ..change })));
    let changes = changes.collect::<Result<_, Reject>>()?;
    let resume = resume.as_ref().map(user_key).transpose()?;
    Ok(v1::ChangesResponse { header, changes, resume, snapshot_version: 0 })
}

/// Builds one partition's response to a `Clock`.
pub fn clock_response(from: Answerer, clock: Version, age_ms: u64) -> v1::ClockResponse {
    v1::ClockResponse { header: Some(header(from, clock, age_ms)) }
}

fn reply(header: Option<v1::ResponseHeader>, data: ReadData) -> Result<ReadReply, CallError> {
    let v1::ResponseHeader { clock, age_ms, settled, .. } =
        header.ok_or_else(|| missing("header"))?;
    Ok(ReadReply { clock: Version(clock), age_ms, is_settled: settled, data })
}

/// Extracts the reply from the response to a routed `Get`.
pub fn reply_of_get(response: v1::GetResponse) -> Result<ReadReply, CallError> {
    let space = space_of(response.header.as_ref());
    reply(response.header, ReadData::Values(vec![response.row.map(|row| row_in(space, row))]))
}

/// Extracts the reply from the response to a routed `BatchGet`.
pub fn reply_of_batch_get(response: v1::BatchGetResponse) -> Result<ReadReply, CallError> {
    let space = space_of(response.header.as_ref());
    let values = response
        .lookups
        .into_iter()
        .map(|lookup| lookup.row.map(|row| row_in(space, row)))
        .collect();
    reply(response.header, ReadData::Values(values))
}

/// Extracts the reply from the single response to a routed `Scan`.
pub fn reply_of_scan(response: v1::ScanResponse) -> Result<ReadReply, CallError> {
    let space = space_of(response.header.as_ref());
    let resume = response.resume.map(|key| space.key(&key));
    if let Some(rows) = response.count {
        return reply(response.header, ReadData::Count { rows, resume });
    }
    let rows = response.rows.into_iter().map(|row| row_in(space, row)).collect();
    reply(response.header, ReadData::Page { rows, resume })
}

/// Extracts the reply from the single response to a routed `Changes`.
pub fn reply_of_changes(response: v1::ChangesResponse) -> Result<ReadReply, CallError> {
    let space = space_of(response.header.as_ref());
    let change = |change: v1::Change| Change {
        key: space.key(&change.key),
        value: change.value,
        version: Version(change.version),
    };
    let changes = response.changes.into_iter().map(change).collect();
    let resume = response.resume.map(|key| space.key(&key));
    reply(response.header, ReadData::Changes { changes, resume })
}

/// Extracts the reply from the response to a routed `Clock`.
pub fn reply_of_clock(response: v1::ClockResponse) -> Result<ReadReply, CallError> {
    reply(response.header, ReadData::Clock)
}
