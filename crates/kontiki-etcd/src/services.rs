//! The table of etcd's methods, shared by gRPC and the gateway. The handlers accept and return
//! encoded messages.

mod auth;
mod call;
mod cluster;
mod counts;
mod identity;
mod kv;
mod lease;
mod maintenance;
mod metrics;
pub(crate) mod password;
mod snapshot;
mod wait_queue;
mod watch;

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::stream::BoxStream;
use futures::{FutureExt as _, StreamExt as _, TryStreamExt as _};
use prost::Message;
use tonic::Status;

pub(crate) use self::call::{Call, Current, Opened};
pub(crate) use self::counts::Handling;
pub(crate) use self::maintenance::check_health;
pub(crate) use self::metrics::metrics_text;

/// Encoded messages, in either direction.
pub(crate) type Messages = BoxStream<'static, Result<Bytes, Status>>;

/// The function that handles a method.
#[derive(Clone, Copy)]
pub(crate) enum Handler {
    /// One request, one response.
    Unary(fn(Call, Bytes) -> BoxFuture<'static, Result<Bytes, Status>>),
    /// Any number of requests and responses.
    Stream(fn(Call, Messages) -> Messages),
}

impl Handler {
    pub(crate) fn is_stream(self) -> bool {
        matches!(self, Self::Stream(_))
    }
}

/// One method.
pub(crate) struct Method {
    /// Its gRPC path, without the leading slash.
    pub(crate) name: &'static str,
    /// Its gateway paths, relative to `/v3/`.
    pub(crate) paths: &'static [&'static str],
    pub(crate) handler: Handler,
}

fn encoded(message: &impl Message) -> Bytes {
    message.encode_to_vec().into()
}

macro_rules! unary {
    ($name:literal, $paths:expr, $answer:path) => {
        Method {
            name: $name,
            paths: &$paths,
            handler: Handler::Unary(|call, bytes| {
                async move { Ok(encoded(&$answer(&call, call.decode(bytes)?).await?)) }.boxed()
            }),
        }
    };
}

macro_rules! stream {
    ($name:literal, $paths:expr, $answer:path) => {
        Method {
            name: $name,
            paths: &$paths,
            handler: Handler::Stream(|call, requests| {
                let decoding = call.clone();
                let requests = requests
                    .and_then(move |bytes| std::future::ready(decoding.decode(bytes)))
                    .boxed();
                call.until_aborted($answer(call.clone(), requests))
            }),
        }
    };
}

/// The implemented methods, the most frequently used first.
pub(crate) const METHODS: &[Method] = &[
    unary!("etcdserverpb.KV/Range", ["kv/range"], kv::range),
    unary!("etcdserverpb.KV/Put", ["kv/put"], kv::put),
    unary!("etcdserverpb.KV/Txn", ["kv/txn"], kv::txn),
    unary!("etcdserverpb.KV/DeleteRange", ["kv/deleterange"], kv::delete_range),
    unary!("etcdserverpb.KV/Compact", ["kv/compaction"], kv::compact),
    stream!("etcdserverpb.Watch/Watch", ["watch"], watch::watch),
    unary!("etcdserverpb.Lease/LeaseGrant", ["lease/grant"], lease::grant),
    unary!("etcdserverpb.Lease/LeaseRevoke", ["lease/revoke", "kv/lease/revoke"], lease::revoke),
    stream!("etcdserverpb.Lease/LeaseKeepAlive", ["lease/keepalive"], lease::keep_alive),
    unary!(
        "etcdserverpb.Lease/LeaseTimeToLive",
        ["lease/timetolive", "kv/lease/timetolive"],
        lease::time_to_live
    ),
    unary!("etcdserverpb.Lease/LeaseLeases", ["lease/leases", "kv/lease/leases"], lease::leases),
    unary!("v3lockpb.Lock/Lock", ["lock/lock"], wait_queue::lock),
    unary!("v3lockpb.Lock/Unlock", ["lock/unlock"], wait_queue::unlock),
    unary!("v3electionpb.Election/Campaign", ["election/campaign"], wait_queue::campaign),
    unary!("v3electionpb.Election/Proclaim", ["election/proclaim"], wait_queue::proclaim),
    unary!("v3electionpb.Election/Leader", ["election/leader"], wait_queue::leader),
    stream!("v3electionpb.Election/Observe", ["election/observe"], wait_queue::observe),
    unary!("v3electionpb.Election/Resign", ["election/resign"], wait_queue::resign),
    unary!("etcdserverpb.Cluster/MemberList", ["cluster/member/list"], cluster::list),
    unary!("etcdserverpb.Cluster/MemberAdd", ["cluster/member/add"], cluster::add),
    unary!("etcdserverpb.Cluster/MemberRemove", ["cluster/member/remove"], cluster::remove),
    unary!("etcdserverpb.Cluster/MemberUpdate", ["cluster/member/update"], cluster::update),
    unary!("etcdserverpb.Cluster/MemberPromote", ["cluster/member/promote"], cluster::promote),
    unary!("etcdserverpb.Maintenance/Status", ["maintenance/status"], maintenance::status),
    unary!("etcdserverpb.Maintenance/Alarm", ["maintenance/alarm"], maintenance::alarm),
    unary!(
        "etcdserverpb.Maintenance/Defragment",
        ["maintenance/defragment"],
        maintenance::defragment
    ),
    stream!("etcdserverpb.Maintenance/Snapshot", ["maintenance/snapshot"], snapshot::snapshot),
    unary!("etcdserverpb.Maintenance/HashKV", ["maintenance/hashkv"], maintenance::hash_kv),
    unary!(
        "etcdserverpb.Maintenance/MoveLeader",
        ["maintenance/transfer-leadership"],
        maintenance::move_leader
    ),
    unary!("etcdserverpb.Auth/AuthStatus", ["auth/status"], auth::status),
    unary!("etcdserverpb.Auth/Authenticate", ["auth/authenticate"], auth::authenticate),
    unary!("etcdserverpb.Auth/AuthEnable", ["auth/enable"], auth::enable),
    unary!("etcdserverpb.Auth/AuthDisable", ["auth/disable"], auth::disable),
    unary!("etcdserverpb.Auth/UserAdd", ["auth/user/add"], auth::user_add),
    unary!("etcdserverpb.Auth/UserGet", ["auth/user/get"], auth::user_get),
    unary!("etcdserverpb.Auth/UserList", ["auth/user/list"], auth::user_list),
    unary!("etcdserverpb.Auth/UserDelete", ["auth/user/delete"], auth::user_delete),
    unary!(
        "etcdserverpb.Auth/UserChangePassword",
        ["auth/user/changepw"],
        auth::user_change_password
    ),
    unary!("etcdserverpb.Auth/UserGrantRole", ["auth/user/grant"], auth::user_grant_role),
    unary!("etcdserverpb.Auth/UserRevokeRole", ["auth/user/revoke"], auth::user_revoke_role),
    unary!("etcdserverpb.Auth/RoleAdd", ["auth/role/add"], auth::role_add),
    unary!("etcdserverpb.Auth/RoleGet", ["auth/role/get"], auth::role_get),
    unary!("etcdserverpb.Auth/RoleList", ["auth/role/list"], auth::role_list),
    unary!("etcdserverpb.Auth/RoleDelete", ["auth/role/delete"], auth::role_delete),
    unary!(
        "etcdserverpb.Auth/RoleGrantPermission",
        ["auth/role/grant"],
        auth::role_grant_permission
    ),
    unary!(
        "etcdserverpb.Auth/RoleRevokePermission",
        ["auth/role/revoke"],
        auth::role_revoke_permission
    ),
];

#[cfg(test)]
mod tests {
    use prost_reflect::DescriptorPool;

    use super::*;

    #[test]
    fn each_method_has_one_row_of_its_kind() {
        let pool = DescriptorPool::decode(crate::pb::FILE_DESCRIPTOR_SET).unwrap();
        let of_service = |service: prost_reflect::ServiceDescriptor| {
            let named = |method: prost_reflect::MethodDescriptor| {
                (format!("{}/{}", service.full_name(), method.name()), method.is_server_streaming())
            };
            service.methods().map(named).collect::<Vec<_>>()
        };
        let mut methods: Vec<_> = pool.services().flat_map(of_service).collect();
        let mut rows: Vec<_> = METHODS
            .iter()
            .map(|row| (row.name.to_owned(), matches!(row.handler, Handler::Stream(_))))
            .collect();
        methods.sort();
        rows.sort();
        assert_eq!(methods, rows);
    }
}
