//! `etcdserverpb.Cluster`. A Kontiki node joins on its own (`--join`), so adding a member only
//! records it in the member list. Removing a member decommissions its node.

use kontiki_types::access::Need;
use kontiki_types::pinned::{Change, Member, Query};
use kontiki_types::{ErrorKind, Role};
use tonic::{Code, Status};

use super::Call;
use crate::error::{etcd, failed, invalid, not_changed};
use crate::pb::etcdserverpb as pb;
use crate::store::{Listed, host_and_port};

async fn members(call: &Call) -> Result<Vec<pb::Member>, Status> {
    let all = call.store.members(&call.client).await?;
    let mut members: Vec<_> = all.into_iter().map(|listed| call.store.member(listed)).collect();
    // If no voter serves etcd's API, report the learners that do as voters. Clients skip learners
    // when they refresh their endpoints, and would otherwise be left with none.
    if members.iter().all(|member| member.is_learner || member.client_ur_ls.is_empty()) {
        members
            .iter_mut()
            .filter(|member| !member.client_ur_ls.is_empty())
            .for_each(|member| member.is_learner = false);
    }
    Ok(members)
}

async fn find(call: &Call, id: u64) -> Result<Listed, Status> {
    call.caller.judge("etcdserverpb.Cluster", Need::Admin).map_err(failed)?;
    let found =
        call.store.members(&call.client).await?.into_iter().find(|listed| listed.record.id == id);
    found.ok_or_else(|| etcd(Code::NotFound, "member not found"))
}

/// Validates the new peer URLs of a member.
async fn check_urls(call: &Call, id: u64, urls: &[String]) -> Result<(), Status> {
    let addrs = urls
        .iter()
        .map(|url| host_and_port(url))
        .collect::<Option<Vec<_>>>()
        .filter(|addrs| !addrs.is_empty());
    let addrs = addrs.ok_or_else(|| invalid("given member URLs are invalid"))?;
    let all = members(call).await?;
    let mut taken = all
        .iter()
        .filter(|other| other.id != id)
        .flat_map(|other| &other.peer_ur_ls)
        .filter_map(|url| host_and_port(url));
    if taken.any(|addr| addrs.contains(&addr)) {
        Err(etcd(Code::FailedPrecondition, "Peer URLs already exists"))
    } else {
        Ok(())
    }
}

pub(super) async fn list(
    call: &Call,
    request: pb::MemberListRequest,
) -> Result<pb::MemberListResponse, Status> {
    if request.linearizable {
        call.query(Query::Members, false).await?;
    }
    let mut members = members(call).await?;
    if let Some(scheme) = call.caller.url_scheme() {
        for url in members.iter_mut().flat_map(|member| &mut member.client_ur_ls) {
            url.replace_range(..url.find("://").unwrap_or_default(), scheme);
        }
    }
    Ok(pb::MemberListResponse { members, header: call.header(0) })
}

pub(super) async fn add(
    call: &Call,
    request: pb::MemberAddRequest,
) -> Result<pb::MemberAddResponse, Status> {
    let record = Member {
        id: call.store.generate_id(),
        peer_urls: request.peer_ur_ls,
        is_learner: request.is_learner,
        ..Member::default()
    };
    check_urls(call, record.id, &record.peer_urls).await?;
    call.change(Change::SetMember(record.clone())).await?;
    let member = Some(call.store.member(Listed { record, node: None }));
    Ok(pb::MemberAddResponse { header: call.header(0), member, members: members(call).await? })
}

pub(super) async fn remove(
    call: &Call,
    request: pb::MemberRemoveRequest,
) -> Result<pb::MemberRemoveResponse, Status> {
    match find(call, request.id).await?.node {
        None => drop(call.change(Change::RemoveMember(request.id)).await?),
        // A node that still responds cannot be removed directly. It is decommissioned, which moves
        // its replicas away first.
        Some(node) => match call.client.remove_node(node.id, false).await {
            Err(error) if error.kind() == ErrorKind::Invalid => {
                call.client.decommission(node.id).await.map_err(not_changed)?
            }
            removed => removed.map_err(not_changed)?,
        },
    }
    let members =
        members(call).await?.into_iter().filter(|member| member.id != request.id).collect();
    Ok(pb::MemberRemoveResponse { header: call.header(0), members })
}

pub(super) async fn update(
    call: &Call,
    request: pb::MemberUpdateRequest,
) -> Result<pb::MemberUpdateResponse, Status> {
    let Listed { record, node } = find(call, request.id).await?;
    check_urls(call, request.id, &request.peer_ur_ls).await?;
    match node {
        None => drop(
            call.change(Change::SetMember(Member { peer_urls: request.peer_ur_ls, ..record }))
                .await?,
        ),
        Some(node)
            if request.peer_ur_ls.iter().any(|url| host_and_port(url) == Some(&node.addr)) => {}
        Some(node) => {
            let why = format!(
                "kontiki: {} is at {}, and announces its own address; restart it with --advertise",
                node.id, node.addr
            );
            return Err(Status::failed_precondition(why));
        }
    }
    Ok(pb::MemberUpdateResponse { header: call.header(0), members: members(call).await? })
}

/// Clears the learner flag of a node that has joined. The replication factor decides whether the
/// node gets a vote.
pub(super) async fn promote(
    call: &Call,
    request: pb::MemberPromoteRequest,
) -> Result<pb::MemberPromoteResponse, Status> {
    let Listed { record, node } = find(call, request.id).await?;
    if !record.is_learner {
        let Some(node) = node.filter(|node| call.store.lacks_vote(node.id)) else {
            return Err(etcd(Code::FailedPrecondition, "can only promote a learner member"));
        };
        let id = node.id;
        let name = &call.store.settings.namespace;
        return Err(Status::failed_precondition(format!(
            "kontiki: {id} is listed as a learner because it has no voting replica of the \
             namespace; to give five members a vote, run `kontiki replicas set 5 -n {name}`"
        )));
    }
    let is_joining = |id| {
        call.store
            .host
            .map()
            .partitions
            .iter()
            .filter_map(|of| of.replica_on(id))
            .any(|replica| replica.role == Role::Joining)
    };
    if node.is_none_or(|node| is_joining(node.id)) {
        return Err(etcd(
            Code::FailedPrecondition,
            "can only promote a learner member which is in sync with leader",
        ));
    }
    call.change(Change::SetMember(Member { is_learner: false, ..record })).await?;
    Ok(pb::MemberPromoteResponse { header: call.header(0), members: members(call).await? })
}
