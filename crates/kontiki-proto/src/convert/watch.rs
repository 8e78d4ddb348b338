//! Converts watches to and from protobuf. In both representations, the keys of events have no
//! namespace prefix.

use bytes::Bytes;
use kontiki_types::command::Route;
use kontiki_types::watch::{Event, Filters, Frontier, Mark, Subscription};
use kontiki_types::{ClusterId, Reject, Row, Version, key};

use super::{Space, route_to};
use crate::v1::{self, create_watch};

/// Returns the start and end of the watched range, as user keys.
pub fn bounds(create: &v1::CreateWatch) -> Result<(Bytes, Bytes), Reject> {
    if create.prefix.is_empty() {
        return Ok((create.start.clone(), create.end.clone()));
    }
    if !create.start.is_empty() || !create.end.is_empty() {
        return Err(Reject::invalid("the watch has a prefix and a range; give one of them"));
    }
    Ok((create.prefix.clone(), key::prefix_end(&create.prefix)))
}

/// The filters of a watch.
pub fn filters(create: &v1::CreateWatch) -> Filters {
    Filters {
        keys_only: create.keys_only,
        without_puts: create.without_puts,
        without_deletes: create.without_deletes,
        with_previous: create.with_previous,
        newest_only: create.newest_only,
    }
}

/// Converts a request to watch one partition into a subscription. `here` is the id of the cluster
/// that received the request.
pub fn subscription(create: &v1::CreateWatch, here: ClusterId) -> Result<Subscription, Reject> {
    let space = Space::named(create.namespace_id);
    let wrong = || {
        Reject::invalid(
            "a watch with a route needs `from`, and supports neither `rows_first` nor `in_order`; \
             leave the route out",
        )
    };
    let after = match create
        .from
        .as_ref()
        .filter(|_| !create.rows_first && !create.in_order)
        .ok_or_else(wrong)?
    {
        create_watch::From::AfterVersion(version) => Frontier::even(Version(*version)),
        create_watch::From::Mark(resume_token) => {
            let resume_token = Mark::from_bytes(resume_token)?;
            let is_own = resume_token.check_namespace(space.id());
            match resume_token.into_parts() {
                (asked, ..) if asked != here => return Err(Reject::OtherCluster { asked, here }),
                (_, _, Some(_)) => return Err(wrong()),
                (_, after, None) => is_own.map(|()| after)?,
            }
        }
    };
    let (start, end) = bounds(create)?;
    let until =
        if create.until_version == 0 { Version::MAX } else { Version(create.until_version) };
    let reports_progress = create.reports_progress;
    Ok(Subscription {
        range: space.range(&start, &end),
        after,
        until,
        filters: filters(create),
        reports_progress,
    })
}

/// Builds the request for a watch of one partition.
pub fn create(
    route: Route,
    asked: Subscription,
    cluster: ClusterId,
) -> Result<v1::CreateWatch, Reject> {
    let space = Space::of(&asked.range.start);
    let Filters { keys_only, without_puts, without_deletes, with_previous, newest_only } =
        asked.filters;
    let (start, end) = space.user_range(&asked.range)?;
    Ok(v1::CreateWatch {
        start,
        end,
        from: Some(create_watch::From::Mark(Mark::new(cluster, asked.after, None).to_bytes())),
        keys_only,
        without_puts,
        without_deletes,
        with_previous,
        newest_only,
        until_version: asked.until.0,
        reports_progress: asked.reports_progress,
        route: Some(route_to(route)),
        namespace_id: space.field(),
        ..Default::default()
    })
}

impl From<Event> for v1::Event {
    fn from(Event { key, value, version, expired, previous, .. }: Event) -> Self {
        let previous = previous.map(|row| v1::Row {
            key: Bytes::new(),
            value: row.value,
            version: row.version.0,
        });
        Self { key, value, version: version.0, expired, previous }
    }
}

impl From<v1::Event> for Event {
    fn from(told: v1::Event) -> Self {
        let mut event = Self::new(told.key, told.value, Version(told.version));
        event.expired = told.expired;
        event.previous = told.previous.map(|row| Row {
            key: event.key.clone(),
            value: row.value,
            version: Version(row.version),
        });
        event
    }
}
