from kontiki_kv._proto import cluster_pb2 as _cluster_pb2
from kontiki_kv._proto import kv_pb2 as _kv_pb2
from google.protobuf.internal import containers as _containers
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from typing import ClassVar as _ClassVar, Iterable as _Iterable, Mapping as _Mapping, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class ErrorDetail(_message.Message):
    __slots__ = ("condition_failed", "too_large", "invalid", "cross_partition", "session_expired", "session_conflict", "stale_epoch", "version_too_old", "version_in_future", "other_cluster", "not_leader", "unknown_partition", "unavailable", "overloaded", "ambiguous", "fault_io", "fault_corrupt", "fault_format", "fault_invariant", "unauthenticated", "permission_denied", "no_namespace", "quota_exceeded")
    CONDITION_FAILED_FIELD_NUMBER: _ClassVar[int]
    TOO_LARGE_FIELD_NUMBER: _ClassVar[int]
    INVALID_FIELD_NUMBER: _ClassVar[int]
    CROSS_PARTITION_FIELD_NUMBER: _ClassVar[int]
    SESSION_EXPIRED_FIELD_NUMBER: _ClassVar[int]
    SESSION_CONFLICT_FIELD_NUMBER: _ClassVar[int]
    STALE_EPOCH_FIELD_NUMBER: _ClassVar[int]
    VERSION_TOO_OLD_FIELD_NUMBER: _ClassVar[int]
    VERSION_IN_FUTURE_FIELD_NUMBER: _ClassVar[int]
    OTHER_CLUSTER_FIELD_NUMBER: _ClassVar[int]
    NOT_LEADER_FIELD_NUMBER: _ClassVar[int]
    UNKNOWN_PARTITION_FIELD_NUMBER: _ClassVar[int]
    UNAVAILABLE_FIELD_NUMBER: _ClassVar[int]
    OVERLOADED_FIELD_NUMBER: _ClassVar[int]
    AMBIGUOUS_FIELD_NUMBER: _ClassVar[int]
    FAULT_IO_FIELD_NUMBER: _ClassVar[int]
    FAULT_CORRUPT_FIELD_NUMBER: _ClassVar[int]
    FAULT_FORMAT_FIELD_NUMBER: _ClassVar[int]
    FAULT_INVARIANT_FIELD_NUMBER: _ClassVar[int]
    UNAUTHENTICATED_FIELD_NUMBER: _ClassVar[int]
    PERMISSION_DENIED_FIELD_NUMBER: _ClassVar[int]
    NO_NAMESPACE_FIELD_NUMBER: _ClassVar[int]
    QUOTA_EXCEEDED_FIELD_NUMBER: _ClassVar[int]
    condition_failed: ConditionFailed
    too_large: TooLarge
    invalid: Invalid
    cross_partition: CrossPartition
    session_expired: SessionExpired
    session_conflict: SessionConflict
    stale_epoch: StaleEpoch
    version_too_old: VersionTooOld
    version_in_future: VersionInFuture
    other_cluster: OtherCluster
    not_leader: NotLeader
    unknown_partition: UnknownPartition
    unavailable: Unavailable
    overloaded: Overloaded
    ambiguous: Ambiguous
    fault_io: FaultIo
    fault_corrupt: FaultCorrupt
    fault_format: FaultFormat
    fault_invariant: FaultInvariant
    unauthenticated: Denied
    permission_denied: Denied
    no_namespace: Denied
    quota_exceeded: Denied
    def __init__(self, condition_failed: _Optional[_Union[ConditionFailed, _Mapping]] = ..., too_large: _Optional[_Union[TooLarge, _Mapping]] = ..., invalid: _Optional[_Union[Invalid, _Mapping]] = ..., cross_partition: _Optional[_Union[CrossPartition, _Mapping]] = ..., session_expired: _Optional[_Union[SessionExpired, _Mapping]] = ..., session_conflict: _Optional[_Union[SessionConflict, _Mapping]] = ..., stale_epoch: _Optional[_Union[StaleEpoch, _Mapping]] = ..., version_too_old: _Optional[_Union[VersionTooOld, _Mapping]] = ..., version_in_future: _Optional[_Union[VersionInFuture, _Mapping]] = ..., other_cluster: _Optional[_Union[OtherCluster, _Mapping]] = ..., not_leader: _Optional[_Union[NotLeader, _Mapping]] = ..., unknown_partition: _Optional[_Union[UnknownPartition, _Mapping]] = ..., unavailable: _Optional[_Union[Unavailable, _Mapping]] = ..., overloaded: _Optional[_Union[Overloaded, _Mapping]] = ..., ambiguous: _Optional[_Union[Ambiguous, _Mapping]] = ..., fault_io: _Optional[_Union[FaultIo, _Mapping]] = ..., fault_corrupt: _Optional[_Union[FaultCorrupt, _Mapping]] = ..., fault_format: _Optional[_Union[FaultFormat, _Mapping]] = ..., fault_invariant: _Optional[_Union[FaultInvariant, _Mapping]] = ..., unauthenticated: _Optional[_Union[Denied, _Mapping]] = ..., permission_denied: _Optional[_Union[Denied, _Mapping]] = ..., no_namespace: _Optional[_Union[Denied, _Mapping]] = ..., quota_exceeded: _Optional[_Union[Denied, _Mapping]] = ...) -> None: ...

class ErrorKey(_message.Message):
    __slots__ = ("namespace_id", "key")
    NAMESPACE_ID_FIELD_NUMBER: _ClassVar[int]
    KEY_FIELD_NUMBER: _ClassVar[int]
    namespace_id: int
    key: bytes
    def __init__(self, namespace_id: _Optional[int] = ..., key: _Optional[bytes] = ...) -> None: ...

class ConditionFailed(_message.Message):
    __slots__ = ("index", "key", "version")
    INDEX_FIELD_NUMBER: _ClassVar[int]
    KEY_FIELD_NUMBER: _ClassVar[int]
    VERSION_FIELD_NUMBER: _ClassVar[int]
    index: int
    key: ErrorKey
    version: int
    def __init__(self, index: _Optional[int] = ..., key: _Optional[_Union[ErrorKey, _Mapping]] = ..., version: _Optional[int] = ...) -> None: ...

class TooLarge(_message.Message):
    __slots__ = ("what", "actual", "limit")
    WHAT_FIELD_NUMBER: _ClassVar[int]
    ACTUAL_FIELD_NUMBER: _ClassVar[int]
    LIMIT_FIELD_NUMBER: _ClassVar[int]
    what: str
    actual: int
    limit: int
    def __init__(self, what: _Optional[str] = ..., actual: _Optional[int] = ..., limit: _Optional[int] = ...) -> None: ...

class Invalid(_message.Message):
    __slots__ = ("reason",)
    REASON_FIELD_NUMBER: _ClassVar[int]
    reason: str
    def __init__(self, reason: _Optional[str] = ...) -> None: ...

class CrossPartition(_message.Message):
    __slots__ = ("key_a", "first_partition_id", "key_b", "second_partition_id")
    KEY_A_FIELD_NUMBER: _ClassVar[int]
    FIRST_PARTITION_ID_FIELD_NUMBER: _ClassVar[int]
    KEY_B_FIELD_NUMBER: _ClassVar[int]
    SECOND_PARTITION_ID_FIELD_NUMBER: _ClassVar[int]
    key_a: ErrorKey
    first_partition_id: int
    key_b: ErrorKey
    second_partition_id: int
    def __init__(self, key_a: _Optional[_Union[ErrorKey, _Mapping]] = ..., first_partition_id: _Optional[int] = ..., key_b: _Optional[_Union[ErrorKey, _Mapping]] = ..., second_partition_id: _Optional[int] = ...) -> None: ...

class SessionExpired(_message.Message):
    __slots__ = ("session", "sequence")
    SESSION_FIELD_NUMBER: _ClassVar[int]
    SEQUENCE_FIELD_NUMBER: _ClassVar[int]
    session: _kv_pb2.Session
    sequence: int
    def __init__(self, session: _Optional[_Union[_kv_pb2.Session, _Mapping]] = ..., sequence: _Optional[int] = ...) -> None: ...

class SessionConflict(_message.Message):
    __slots__ = ("session", "sequence")
    SESSION_FIELD_NUMBER: _ClassVar[int]
    SEQUENCE_FIELD_NUMBER: _ClassVar[int]
    session: _kv_pb2.Session
    sequence: int
    def __init__(self, session: _Optional[_Union[_kv_pb2.Session, _Mapping]] = ..., sequence: _Optional[int] = ...) -> None: ...

class StaleEpoch(_message.Message):
    __slots__ = ("partition_id", "descriptors")
    PARTITION_ID_FIELD_NUMBER: _ClassVar[int]
    DESCRIPTORS_FIELD_NUMBER: _ClassVar[int]
    partition_id: int
    descriptors: _containers.RepeatedCompositeFieldContainer[_cluster_pb2.Descriptor]
    def __init__(self, partition_id: _Optional[int] = ..., descriptors: _Optional[_Iterable[_Union[_cluster_pb2.Descriptor, _Mapping]]] = ...) -> None: ...

class VersionTooOld(_message.Message):
    __slots__ = ("version", "oldest")
    VERSION_FIELD_NUMBER: _ClassVar[int]
    OLDEST_FIELD_NUMBER: _ClassVar[int]
    version: int
    oldest: int
    def __init__(self, version: _Optional[int] = ..., oldest: _Optional[int] = ...) -> None: ...

class VersionInFuture(_message.Message):
    __slots__ = ("version", "newest")
    VERSION_FIELD_NUMBER: _ClassVar[int]
    NEWEST_FIELD_NUMBER: _ClassVar[int]
    version: int
    newest: int
    def __init__(self, version: _Optional[int] = ..., newest: _Optional[int] = ...) -> None: ...

class OtherCluster(_message.Message):
    __slots__ = ("asked_cluster_id", "here_cluster_id")
    ASKED_CLUSTER_ID_FIELD_NUMBER: _ClassVar[int]
    HERE_CLUSTER_ID_FIELD_NUMBER: _ClassVar[int]
    asked_cluster_id: str
    here_cluster_id: str
    def __init__(self, asked_cluster_id: _Optional[str] = ..., here_cluster_id: _Optional[str] = ...) -> None: ...

class NotLeader(_message.Message):
    __slots__ = ("partition_id", "leader_node_id")
    PARTITION_ID_FIELD_NUMBER: _ClassVar[int]
    LEADER_NODE_ID_FIELD_NUMBER: _ClassVar[int]
    partition_id: int
    leader_node_id: int
    def __init__(self, partition_id: _Optional[int] = ..., leader_node_id: _Optional[int] = ...) -> None: ...

class UnknownPartition(_message.Message):
    __slots__ = ("partition_id",)
    PARTITION_ID_FIELD_NUMBER: _ClassVar[int]
    partition_id: int
    def __init__(self, partition_id: _Optional[int] = ...) -> None: ...

class Unavailable(_message.Message):
    __slots__ = ("reason",)
    REASON_FIELD_NUMBER: _ClassVar[int]
    reason: str
    def __init__(self, reason: _Optional[str] = ...) -> None: ...

class Overloaded(_message.Message):
    __slots__ = ("what", "limit", "retry_after_ms")
    WHAT_FIELD_NUMBER: _ClassVar[int]
    LIMIT_FIELD_NUMBER: _ClassVar[int]
    RETRY_AFTER_MS_FIELD_NUMBER: _ClassVar[int]
    what: str
    limit: int
    retry_after_ms: int
    def __init__(self, what: _Optional[str] = ..., limit: _Optional[int] = ..., retry_after_ms: _Optional[int] = ...) -> None: ...

class Ambiguous(_message.Message):
    __slots__ = ("reason",)
    REASON_FIELD_NUMBER: _ClassVar[int]
    reason: str
    def __init__(self, reason: _Optional[str] = ...) -> None: ...

class FaultIo(_message.Message):
    __slots__ = ("action", "message", "disk_full")
    ACTION_FIELD_NUMBER: _ClassVar[int]
    MESSAGE_FIELD_NUMBER: _ClassVar[int]
    DISK_FULL_FIELD_NUMBER: _ClassVar[int]
    action: str
    message: str
    disk_full: bool
    def __init__(self, action: _Optional[str] = ..., message: _Optional[str] = ..., disk_full: bool = ...) -> None: ...

class FaultCorrupt(_message.Message):
    __slots__ = ("place", "detail")
    PLACE_FIELD_NUMBER: _ClassVar[int]
    DETAIL_FIELD_NUMBER: _ClassVar[int]
    place: str
    detail: str
    def __init__(self, place: _Optional[str] = ..., detail: _Optional[str] = ...) -> None: ...

class FaultFormat(_message.Message):
    __slots__ = ("place", "found", "known", "advice")
    PLACE_FIELD_NUMBER: _ClassVar[int]
    FOUND_FIELD_NUMBER: _ClassVar[int]
    KNOWN_FIELD_NUMBER: _ClassVar[int]
    ADVICE_FIELD_NUMBER: _ClassVar[int]
    place: str
    found: int
    known: int
    advice: str
    def __init__(self, place: _Optional[str] = ..., found: _Optional[int] = ..., known: _Optional[int] = ..., advice: _Optional[str] = ...) -> None: ...

class FaultInvariant(_message.Message):
    __slots__ = ("message",)
    MESSAGE_FIELD_NUMBER: _ClassVar[int]
    message: str
    def __init__(self, message: _Optional[str] = ...) -> None: ...

class Denied(_message.Message):
    __slots__ = ("message",)
    MESSAGE_FIELD_NUMBER: _ClassVar[int]
    message: str
    def __init__(self, message: _Optional[str] = ...) -> None: ...
