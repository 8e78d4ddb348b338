from kontiki_kv._proto import kv_pb2 as _kv_pb2
from google.protobuf.internal import containers as _containers
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from typing import ClassVar as _ClassVar, Iterable as _Iterable, Mapping as _Mapping, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class RenewRequest(_message.Message):
    __slots__ = ("leases", "only_look", "route", "namespace", "namespace_id")
    LEASES_FIELD_NUMBER: _ClassVar[int]
    ONLY_LOOK_FIELD_NUMBER: _ClassVar[int]
    ROUTE_FIELD_NUMBER: _ClassVar[int]
    NAMESPACE_FIELD_NUMBER: _ClassVar[int]
    NAMESPACE_ID_FIELD_NUMBER: _ClassVar[int]
    leases: _containers.RepeatedCompositeFieldContainer[_kv_pb2.LeaseRef]
    only_look: bool
    route: _kv_pb2.Route
    namespace: str
    namespace_id: int
    def __init__(self, leases: _Optional[_Iterable[_Union[_kv_pb2.LeaseRef, _Mapping]]] = ..., only_look: bool = ..., route: _Optional[_Union[_kv_pb2.Route, _Mapping]] = ..., namespace: _Optional[str] = ..., namespace_id: _Optional[int] = ...) -> None: ...

class RenewResponse(_message.Message):
    __slots__ = ("ttl_ms",)
    TTL_MS_FIELD_NUMBER: _ClassVar[int]
    ttl_ms: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, ttl_ms: _Optional[_Iterable[int]] = ...) -> None: ...

class ListLeasesRequest(_message.Message):
    __slots__ = ("from_id", "only_id", "route", "namespace", "namespace_id")
    FROM_ID_FIELD_NUMBER: _ClassVar[int]
    ONLY_ID_FIELD_NUMBER: _ClassVar[int]
    ROUTE_FIELD_NUMBER: _ClassVar[int]
    NAMESPACE_FIELD_NUMBER: _ClassVar[int]
    NAMESPACE_ID_FIELD_NUMBER: _ClassVar[int]
    from_id: int
    only_id: int
    route: _kv_pb2.Route
    namespace: str
    namespace_id: int
    def __init__(self, from_id: _Optional[int] = ..., only_id: _Optional[int] = ..., route: _Optional[_Union[_kv_pb2.Route, _Mapping]] = ..., namespace: _Optional[str] = ..., namespace_id: _Optional[int] = ...) -> None: ...

class ListLeasesResponse(_message.Message):
    __slots__ = ("leases",)
    LEASES_FIELD_NUMBER: _ClassVar[int]
    leases: _containers.RepeatedCompositeFieldContainer[LeaseStatus]
    def __init__(self, leases: _Optional[_Iterable[_Union[LeaseStatus, _Mapping]]] = ...) -> None: ...

class LeaseStatus(_message.Message):
    __slots__ = ("lease", "ttl_ms", "left_ms", "key_count", "keys")
    LEASE_FIELD_NUMBER: _ClassVar[int]
    TTL_MS_FIELD_NUMBER: _ClassVar[int]
    LEFT_MS_FIELD_NUMBER: _ClassVar[int]
    KEY_COUNT_FIELD_NUMBER: _ClassVar[int]
    KEYS_FIELD_NUMBER: _ClassVar[int]
    lease: _kv_pb2.LeaseRef
    ttl_ms: int
    left_ms: int
    key_count: int
    keys: _containers.RepeatedScalarFieldContainer[bytes]
    def __init__(self, lease: _Optional[_Union[_kv_pb2.LeaseRef, _Mapping]] = ..., ttl_ms: _Optional[int] = ..., left_ms: _Optional[int] = ..., key_count: _Optional[int] = ..., keys: _Optional[_Iterable[bytes]] = ...) -> None: ...

class LifetimesRequest(_message.Message):
    __slots__ = ("start", "end", "version", "route", "namespace", "namespace_id")
    START_FIELD_NUMBER: _ClassVar[int]
    END_FIELD_NUMBER: _ClassVar[int]
    VERSION_FIELD_NUMBER: _ClassVar[int]
    ROUTE_FIELD_NUMBER: _ClassVar[int]
    NAMESPACE_FIELD_NUMBER: _ClassVar[int]
    NAMESPACE_ID_FIELD_NUMBER: _ClassVar[int]
    start: bytes
    end: bytes
    version: int
    route: _kv_pb2.Route
    namespace: str
    namespace_id: int
    def __init__(self, start: _Optional[bytes] = ..., end: _Optional[bytes] = ..., version: _Optional[int] = ..., route: _Optional[_Union[_kv_pb2.Route, _Mapping]] = ..., namespace: _Optional[str] = ..., namespace_id: _Optional[int] = ...) -> None: ...

class LifetimesResponse(_message.Message):
    __slots__ = ("rows", "resume")
    ROWS_FIELD_NUMBER: _ClassVar[int]
    RESUME_FIELD_NUMBER: _ClassVar[int]
    rows: _containers.RepeatedCompositeFieldContainer[Lifetime]
    resume: bytes
    def __init__(self, rows: _Optional[_Iterable[_Union[Lifetime, _Mapping]]] = ..., resume: _Optional[bytes] = ...) -> None: ...

class Lifetime(_message.Message):
    __slots__ = ("key", "ttl_ms", "lease_id", "left_ms")
    KEY_FIELD_NUMBER: _ClassVar[int]
    TTL_MS_FIELD_NUMBER: _ClassVar[int]
    LEASE_ID_FIELD_NUMBER: _ClassVar[int]
    LEFT_MS_FIELD_NUMBER: _ClassVar[int]
    key: bytes
    ttl_ms: int
    lease_id: int
    left_ms: int
    def __init__(self, key: _Optional[bytes] = ..., ttl_ms: _Optional[int] = ..., lease_id: _Optional[int] = ..., left_ms: _Optional[int] = ...) -> None: ...

class TtlRequest(_message.Message):
    __slots__ = ("key", "route", "namespace", "namespace_id")
    KEY_FIELD_NUMBER: _ClassVar[int]
    ROUTE_FIELD_NUMBER: _ClassVar[int]
    NAMESPACE_FIELD_NUMBER: _ClassVar[int]
    NAMESPACE_ID_FIELD_NUMBER: _ClassVar[int]
    key: bytes
    route: _kv_pb2.Route
    namespace: str
    namespace_id: int
    def __init__(self, key: _Optional[bytes] = ..., route: _Optional[_Union[_kv_pb2.Route, _Mapping]] = ..., namespace: _Optional[str] = ..., namespace_id: _Optional[int] = ...) -> None: ...

class TtlResponse(_message.Message):
    __slots__ = ("exists", "left_ms", "lease_id")
    EXISTS_FIELD_NUMBER: _ClassVar[int]
    LEFT_MS_FIELD_NUMBER: _ClassVar[int]
    LEASE_ID_FIELD_NUMBER: _ClassVar[int]
    exists: bool
    left_ms: int
    lease_id: int
    def __init__(self, exists: bool = ..., left_ms: _Optional[int] = ..., lease_id: _Optional[int] = ...) -> None: ...
