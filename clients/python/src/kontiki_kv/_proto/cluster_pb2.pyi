from kontiki_kv._proto import access_pb2 as _access_pb2
from kontiki_kv._proto import kv_pb2 as _kv_pb2
from google.protobuf.internal import containers as _containers
from google.protobuf.internal import enum_type_wrapper as _enum_type_wrapper
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from typing import ClassVar as _ClassVar, Iterable as _Iterable, Mapping as _Mapping, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class NodeState(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    NODE_STATE_UNSPECIFIED: _ClassVar[NodeState]
    NODE_STATE_ACTIVE: _ClassVar[NodeState]
    NODE_STATE_LEAVING: _ClassVar[NodeState]
    NODE_STATE_LOST: _ClassVar[NodeState]
    NODE_STATE_GONE: _ClassVar[NodeState]

class ClockKind(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    CLOCK_KIND_UNSPECIFIED: _ClassVar[ClockKind]
    CLOCK_KIND_HYBRID: _ClassVar[ClockKind]
    CLOCK_KIND_COUNTER: _ClassVar[ClockKind]

class Role(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    ROLE_UNSPECIFIED: _ClassVar[Role]
    ROLE_VOTER: _ClassVar[Role]
    ROLE_JOINING: _ClassVar[Role]
    ROLE_LEAVING: _ClassVar[Role]
    ROLE_LEARNER: _ClassVar[Role]
NODE_STATE_UNSPECIFIED: NodeState
NODE_STATE_ACTIVE: NodeState
NODE_STATE_LEAVING: NodeState
NODE_STATE_LOST: NodeState
NODE_STATE_GONE: NodeState
CLOCK_KIND_UNSPECIFIED: ClockKind
CLOCK_KIND_HYBRID: ClockKind
CLOCK_KIND_COUNTER: ClockKind
ROLE_UNSPECIFIED: Role
ROLE_VOTER: Role
ROLE_JOINING: Role
ROLE_LEAVING: Role
ROLE_LEARNER: Role

class StatusRequest(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class StatusResponse(_message.Message):
    __slots__ = ("status",)
    STATUS_FIELD_NUMBER: _ClassVar[int]
    status: NodeStatus
    def __init__(self, status: _Optional[_Union[NodeStatus, _Mapping]] = ...) -> None: ...

class NodeStatus(_message.Message):
    __slots__ = ("node", "cluster_id", "version", "uptime_ms", "ready", "partitions", "log_bytes", "data_bytes", "fault", "fsync_us", "round_trips", "cluster_name", "known_level", "cluster_level", "earlier_starts", "replicas", "access", "is_new", "is_stopping")
    NODE_FIELD_NUMBER: _ClassVar[int]
    CLUSTER_ID_FIELD_NUMBER: _ClassVar[int]
    VERSION_FIELD_NUMBER: _ClassVar[int]
    UPTIME_MS_FIELD_NUMBER: _ClassVar[int]
    READY_FIELD_NUMBER: _ClassVar[int]
    PARTITIONS_FIELD_NUMBER: _ClassVar[int]
    LOG_BYTES_FIELD_NUMBER: _ClassVar[int]
    DATA_BYTES_FIELD_NUMBER: _ClassVar[int]
    FAULT_FIELD_NUMBER: _ClassVar[int]
    FSYNC_US_FIELD_NUMBER: _ClassVar[int]
    ROUND_TRIPS_FIELD_NUMBER: _ClassVar[int]
    CLUSTER_NAME_FIELD_NUMBER: _ClassVar[int]
    KNOWN_LEVEL_FIELD_NUMBER: _ClassVar[int]
    CLUSTER_LEVEL_FIELD_NUMBER: _ClassVar[int]
    EARLIER_STARTS_FIELD_NUMBER: _ClassVar[int]
    REPLICAS_FIELD_NUMBER: _ClassVar[int]
    ACCESS_FIELD_NUMBER: _ClassVar[int]
    IS_NEW_FIELD_NUMBER: _ClassVar[int]
    IS_STOPPING_FIELD_NUMBER: _ClassVar[int]
    node: NodeInfo
    cluster_id: str
    version: str
    uptime_ms: int
    ready: bool
    partitions: _containers.RepeatedCompositeFieldContainer[PartitionStatus]
    log_bytes: int
    data_bytes: int
    fault: str
    fsync_us: int
    round_trips: _containers.RepeatedCompositeFieldContainer[RoundTrip]
    cluster_name: str
    known_level: int
    cluster_level: int
    earlier_starts: _containers.RepeatedCompositeFieldContainer[Start]
    replicas: int
    access: _access_pb2.AccessStatus
    is_new: bool
    is_stopping: bool
    def __init__(self, node: _Optional[_Union[NodeInfo, _Mapping]] = ..., cluster_id: _Optional[str] = ..., version: _Optional[str] = ..., uptime_ms: _Optional[int] = ..., ready: bool = ..., partitions: _Optional[_Iterable[_Union[PartitionStatus, _Mapping]]] = ..., log_bytes: _Optional[int] = ..., data_bytes: _Optional[int] = ..., fault: _Optional[str] = ..., fsync_us: _Optional[int] = ..., round_trips: _Optional[_Iterable[_Union[RoundTrip, _Mapping]]] = ..., cluster_name: _Optional[str] = ..., known_level: _Optional[int] = ..., cluster_level: _Optional[int] = ..., earlier_starts: _Optional[_Iterable[_Union[Start, _Mapping]]] = ..., replicas: _Optional[int] = ..., access: _Optional[_Union[_access_pb2.AccessStatus, _Mapping]] = ..., is_new: bool = ..., is_stopping: bool = ...) -> None: ...

class Start(_message.Message):
    __slots__ = ("starts", "nonce")
    STARTS_FIELD_NUMBER: _ClassVar[int]
    NONCE_FIELD_NUMBER: _ClassVar[int]
    starts: int
    nonce: int
    def __init__(self, starts: _Optional[int] = ..., nonce: _Optional[int] = ...) -> None: ...

class RoundTrip(_message.Message):
    __slots__ = ("node_id", "took_us")
    NODE_ID_FIELD_NUMBER: _ClassVar[int]
    TOOK_US_FIELD_NUMBER: _ClassVar[int]
    node_id: int
    took_us: int
    def __init__(self, node_id: _Optional[int] = ..., took_us: _Optional[int] = ...) -> None: ...

class PartitionStatus(_message.Message):
    __slots__ = ("partition_id", "replica_id", "leader_node_id", "term", "applied_index", "committed_index", "last_index", "clock", "keys_hint", "fault", "descriptor", "voter_node_ids", "has_diverged")
    PARTITION_ID_FIELD_NUMBER: _ClassVar[int]
    REPLICA_ID_FIELD_NUMBER: _ClassVar[int]
    LEADER_NODE_ID_FIELD_NUMBER: _ClassVar[int]
    TERM_FIELD_NUMBER: _ClassVar[int]
    APPLIED_INDEX_FIELD_NUMBER: _ClassVar[int]
    COMMITTED_INDEX_FIELD_NUMBER: _ClassVar[int]
    LAST_INDEX_FIELD_NUMBER: _ClassVar[int]
    CLOCK_FIELD_NUMBER: _ClassVar[int]
    KEYS_HINT_FIELD_NUMBER: _ClassVar[int]
    FAULT_FIELD_NUMBER: _ClassVar[int]
    DESCRIPTOR_FIELD_NUMBER: _ClassVar[int]
    VOTER_NODE_IDS_FIELD_NUMBER: _ClassVar[int]
    HAS_DIVERGED_FIELD_NUMBER: _ClassVar[int]
    partition_id: int
    replica_id: int
    leader_node_id: int
    term: int
    applied_index: int
    committed_index: int
    last_index: int
    clock: int
    keys_hint: int
    fault: str
    descriptor: Descriptor
    voter_node_ids: _containers.RepeatedScalarFieldContainer[int]
    has_diverged: bool
    def __init__(self, partition_id: _Optional[int] = ..., replica_id: _Optional[int] = ..., leader_node_id: _Optional[int] = ..., term: _Optional[int] = ..., applied_index: _Optional[int] = ..., committed_index: _Optional[int] = ..., last_index: _Optional[int] = ..., clock: _Optional[int] = ..., keys_hint: _Optional[int] = ..., fault: _Optional[str] = ..., descriptor: _Optional[_Union[Descriptor, _Mapping]] = ..., voter_node_ids: _Optional[_Iterable[int]] = ..., has_diverged: bool = ...) -> None: ...

class NodeInfo(_message.Message):
    __slots__ = ("node_id", "store_id", "addr", "zone", "starts", "start_nonce", "state")
    NODE_ID_FIELD_NUMBER: _ClassVar[int]
    STORE_ID_FIELD_NUMBER: _ClassVar[int]
    ADDR_FIELD_NUMBER: _ClassVar[int]
    ZONE_FIELD_NUMBER: _ClassVar[int]
    STARTS_FIELD_NUMBER: _ClassVar[int]
    START_NONCE_FIELD_NUMBER: _ClassVar[int]
    STATE_FIELD_NUMBER: _ClassVar[int]
    node_id: int
    store_id: str
    addr: str
    zone: str
    starts: int
    start_nonce: int
    state: NodeState
    def __init__(self, node_id: _Optional[int] = ..., store_id: _Optional[str] = ..., addr: _Optional[str] = ..., zone: _Optional[str] = ..., starts: _Optional[int] = ..., start_nonce: _Optional[int] = ..., state: _Optional[_Union[NodeState, str]] = ...) -> None: ...

class NodesRequest(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class NodesResponse(_message.Message):
    __slots__ = ("nodes",)
    NODES_FIELD_NUMBER: _ClassVar[int]
    nodes: _containers.RepeatedCompositeFieldContainer[NodeInfo]
    def __init__(self, nodes: _Optional[_Iterable[_Union[NodeInfo, _Mapping]]] = ...) -> None: ...

class PartitionsRequest(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class PartitionsResponse(_message.Message):
    __slots__ = ("partitions", "nodes", "leaders", "cluster_level")
    class LeadersEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: int
        value: int
        def __init__(self, key: _Optional[int] = ..., value: _Optional[int] = ...) -> None: ...
    PARTITIONS_FIELD_NUMBER: _ClassVar[int]
    NODES_FIELD_NUMBER: _ClassVar[int]
    LEADERS_FIELD_NUMBER: _ClassVar[int]
    CLUSTER_LEVEL_FIELD_NUMBER: _ClassVar[int]
    partitions: _containers.RepeatedCompositeFieldContainer[Descriptor]
    nodes: _containers.RepeatedCompositeFieldContainer[NodeInfo]
    leaders: _containers.ScalarMap[int, int]
    cluster_level: int
    def __init__(self, partitions: _Optional[_Iterable[_Union[Descriptor, _Mapping]]] = ..., nodes: _Optional[_Iterable[_Union[NodeInfo, _Mapping]]] = ..., leaders: _Optional[_Mapping[int, int]] = ..., cluster_level: _Optional[int] = ...) -> None: ...

class Descriptor(_message.Message):
    __slots__ = ("partition_id", "start", "end", "epoch", "clock", "replicas", "next_replica_id", "range_text")
    PARTITION_ID_FIELD_NUMBER: _ClassVar[int]
    START_FIELD_NUMBER: _ClassVar[int]
    END_FIELD_NUMBER: _ClassVar[int]
    EPOCH_FIELD_NUMBER: _ClassVar[int]
    CLOCK_FIELD_NUMBER: _ClassVar[int]
    REPLICAS_FIELD_NUMBER: _ClassVar[int]
    NEXT_REPLICA_ID_FIELD_NUMBER: _ClassVar[int]
    RANGE_TEXT_FIELD_NUMBER: _ClassVar[int]
    partition_id: int
    start: bytes
    end: bytes
    epoch: _kv_pb2.Epoch
    clock: ClockKind
    replicas: _containers.RepeatedCompositeFieldContainer[Replica]
    next_replica_id: int
    range_text: str
    def __init__(self, partition_id: _Optional[int] = ..., start: _Optional[bytes] = ..., end: _Optional[bytes] = ..., epoch: _Optional[_Union[_kv_pb2.Epoch, _Mapping]] = ..., clock: _Optional[_Union[ClockKind, str]] = ..., replicas: _Optional[_Iterable[_Union[Replica, _Mapping]]] = ..., next_replica_id: _Optional[int] = ..., range_text: _Optional[str] = ...) -> None: ...

class Replica(_message.Message):
    __slots__ = ("replica_id", "node_id", "role")
    REPLICA_ID_FIELD_NUMBER: _ClassVar[int]
    NODE_ID_FIELD_NUMBER: _ClassVar[int]
    ROLE_FIELD_NUMBER: _ClassVar[int]
    replica_id: int
    node_id: int
    role: Role
    def __init__(self, replica_id: _Optional[int] = ..., node_id: _Optional[int] = ..., role: _Optional[_Union[Role, str]] = ...) -> None: ...

class TransferLeaderRequest(_message.Message):
    __slots__ = ("partition_id", "to_node_id", "local_only")
    PARTITION_ID_FIELD_NUMBER: _ClassVar[int]
    TO_NODE_ID_FIELD_NUMBER: _ClassVar[int]
    LOCAL_ONLY_FIELD_NUMBER: _ClassVar[int]
    partition_id: int
    to_node_id: int
    local_only: bool
    def __init__(self, partition_id: _Optional[int] = ..., to_node_id: _Optional[int] = ..., local_only: bool = ...) -> None: ...

class TransferLeaderResponse(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class JoinRequest(_message.Message):
    __slots__ = ("addr", "store_id", "zone", "cluster_name", "former_node_id", "local_only", "known_level")
    ADDR_FIELD_NUMBER: _ClassVar[int]
    STORE_ID_FIELD_NUMBER: _ClassVar[int]
    ZONE_FIELD_NUMBER: _ClassVar[int]
    CLUSTER_NAME_FIELD_NUMBER: _ClassVar[int]
    FORMER_NODE_ID_FIELD_NUMBER: _ClassVar[int]
    LOCAL_ONLY_FIELD_NUMBER: _ClassVar[int]
    KNOWN_LEVEL_FIELD_NUMBER: _ClassVar[int]
    addr: str
    store_id: str
    zone: str
    cluster_name: str
    former_node_id: int
    local_only: bool
    known_level: int
    def __init__(self, addr: _Optional[str] = ..., store_id: _Optional[str] = ..., zone: _Optional[str] = ..., cluster_name: _Optional[str] = ..., former_node_id: _Optional[int] = ..., local_only: bool = ..., known_level: _Optional[int] = ...) -> None: ...

class JoinResponse(_message.Message):
    __slots__ = ("cluster_id", "node_id", "cluster_name", "nodes")
    CLUSTER_ID_FIELD_NUMBER: _ClassVar[int]
    NODE_ID_FIELD_NUMBER: _ClassVar[int]
    CLUSTER_NAME_FIELD_NUMBER: _ClassVar[int]
    NODES_FIELD_NUMBER: _ClassVar[int]
    cluster_id: str
    node_id: int
    cluster_name: str
    nodes: _containers.RepeatedCompositeFieldContainer[NodeInfo]
    def __init__(self, cluster_id: _Optional[str] = ..., node_id: _Optional[int] = ..., cluster_name: _Optional[str] = ..., nodes: _Optional[_Iterable[_Union[NodeInfo, _Mapping]]] = ...) -> None: ...

class ChangeReplicasRequest(_message.Message):
    __slots__ = ("partition_id", "conf", "add_node_ids", "remove_replica_ids", "local_only")
    PARTITION_ID_FIELD_NUMBER: _ClassVar[int]
    CONF_FIELD_NUMBER: _ClassVar[int]
    ADD_NODE_IDS_FIELD_NUMBER: _ClassVar[int]
    REMOVE_REPLICA_IDS_FIELD_NUMBER: _ClassVar[int]
    LOCAL_ONLY_FIELD_NUMBER: _ClassVar[int]
    partition_id: int
    conf: int
    add_node_ids: _containers.RepeatedScalarFieldContainer[int]
    remove_replica_ids: _containers.RepeatedScalarFieldContainer[int]
    local_only: bool
    def __init__(self, partition_id: _Optional[int] = ..., conf: _Optional[int] = ..., add_node_ids: _Optional[_Iterable[int]] = ..., remove_replica_ids: _Optional[_Iterable[int]] = ..., local_only: bool = ...) -> None: ...

class ChangeReplicasResponse(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class DecommissionRequest(_message.Message):
    __slots__ = ("node_id", "local_only")
    NODE_ID_FIELD_NUMBER: _ClassVar[int]
    LOCAL_ONLY_FIELD_NUMBER: _ClassVar[int]
    node_id: int
    local_only: bool
    def __init__(self, node_id: _Optional[int] = ..., local_only: bool = ...) -> None: ...

class DecommissionResponse(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class RemoveNodeRequest(_message.Message):
    __slots__ = ("node_id", "local_only", "force")
    NODE_ID_FIELD_NUMBER: _ClassVar[int]
    LOCAL_ONLY_FIELD_NUMBER: _ClassVar[int]
    FORCE_FIELD_NUMBER: _ClassVar[int]
    node_id: int
    local_only: bool
    force: bool
    def __init__(self, node_id: _Optional[int] = ..., local_only: bool = ..., force: bool = ...) -> None: ...

class RemoveNodeResponse(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class ReadmitRequest(_message.Message):
    __slots__ = ("addr", "local_only")
    ADDR_FIELD_NUMBER: _ClassVar[int]
    LOCAL_ONLY_FIELD_NUMBER: _ClassVar[int]
    addr: str
    local_only: bool
    def __init__(self, addr: _Optional[str] = ..., local_only: bool = ...) -> None: ...

class ReadmitResponse(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class ReadmissionsRequest(_message.Message):
    __slots__ = ("local_only",)
    LOCAL_ONLY_FIELD_NUMBER: _ClassVar[int]
    local_only: bool
    def __init__(self, local_only: bool = ...) -> None: ...

class ReadmissionsResponse(_message.Message):
    __slots__ = ("addrs",)
    ADDRS_FIELD_NUMBER: _ClassVar[int]
    addrs: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, addrs: _Optional[_Iterable[str]] = ...) -> None: ...

class ReplicationRequest(_message.Message):
    __slots__ = ("local_only",)
    LOCAL_ONLY_FIELD_NUMBER: _ClassVar[int]
    local_only: bool
    def __init__(self, local_only: bool = ...) -> None: ...

class ReplicationResponse(_message.Message):
    __slots__ = ("replicas", "namespaces")
    class NamespacesEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: int
        value: int
        def __init__(self, key: _Optional[int] = ..., value: _Optional[int] = ...) -> None: ...
    REPLICAS_FIELD_NUMBER: _ClassVar[int]
    NAMESPACES_FIELD_NUMBER: _ClassVar[int]
    replicas: int
    namespaces: _containers.ScalarMap[int, int]
    def __init__(self, replicas: _Optional[int] = ..., namespaces: _Optional[_Mapping[int, int]] = ...) -> None: ...

class SetReplicasRequest(_message.Message):
    __slots__ = ("replicas", "namespace", "inherit", "local_only")
    REPLICAS_FIELD_NUMBER: _ClassVar[int]
    NAMESPACE_FIELD_NUMBER: _ClassVar[int]
    INHERIT_FIELD_NUMBER: _ClassVar[int]
    LOCAL_ONLY_FIELD_NUMBER: _ClassVar[int]
    replicas: int
    namespace: str
    inherit: bool
    local_only: bool
    def __init__(self, replicas: _Optional[int] = ..., namespace: _Optional[str] = ..., inherit: bool = ..., local_only: bool = ...) -> None: ...

class SetReplicasResponse(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...
