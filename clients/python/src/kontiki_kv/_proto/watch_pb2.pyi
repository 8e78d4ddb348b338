from kontiki_kv._proto import cluster_pb2 as _cluster_pb2
from kontiki_kv._proto import kv_pb2 as _kv_pb2
from google.protobuf.internal import containers as _containers
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from typing import ClassVar as _ClassVar, Iterable as _Iterable, Mapping as _Mapping, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class WatchRequest(_message.Message):
    __slots__ = ("id", "create", "credit", "cancel", "stamp_ms")
    ID_FIELD_NUMBER: _ClassVar[int]
    CREATE_FIELD_NUMBER: _ClassVar[int]
    CREDIT_FIELD_NUMBER: _ClassVar[int]
    CANCEL_FIELD_NUMBER: _ClassVar[int]
    STAMP_MS_FIELD_NUMBER: _ClassVar[int]
    id: int
    create: CreateWatch
    credit: int
    cancel: CancelWatch
    stamp_ms: int
    def __init__(self, id: _Optional[int] = ..., create: _Optional[_Union[CreateWatch, _Mapping]] = ..., credit: _Optional[int] = ..., cancel: _Optional[_Union[CancelWatch, _Mapping]] = ..., stamp_ms: _Optional[int] = ...) -> None: ...

class CreateWatch(_message.Message):
    __slots__ = ("start", "end", "prefix", "mark", "after_version", "rows_first", "keys_only", "without_puts", "without_deletes", "with_previous", "newest_only", "in_order", "credit", "until_version", "route", "caller", "namespace", "namespace_id", "unordered", "reports_progress")
    START_FIELD_NUMBER: _ClassVar[int]
    END_FIELD_NUMBER: _ClassVar[int]
    PREFIX_FIELD_NUMBER: _ClassVar[int]
    MARK_FIELD_NUMBER: _ClassVar[int]
    AFTER_VERSION_FIELD_NUMBER: _ClassVar[int]
    ROWS_FIRST_FIELD_NUMBER: _ClassVar[int]
    KEYS_ONLY_FIELD_NUMBER: _ClassVar[int]
    WITHOUT_PUTS_FIELD_NUMBER: _ClassVar[int]
    WITHOUT_DELETES_FIELD_NUMBER: _ClassVar[int]
    WITH_PREVIOUS_FIELD_NUMBER: _ClassVar[int]
    NEWEST_ONLY_FIELD_NUMBER: _ClassVar[int]
    IN_ORDER_FIELD_NUMBER: _ClassVar[int]
    CREDIT_FIELD_NUMBER: _ClassVar[int]
    UNTIL_VERSION_FIELD_NUMBER: _ClassVar[int]
    ROUTE_FIELD_NUMBER: _ClassVar[int]
    CALLER_FIELD_NUMBER: _ClassVar[int]
    NAMESPACE_FIELD_NUMBER: _ClassVar[int]
    NAMESPACE_ID_FIELD_NUMBER: _ClassVar[int]
    UNORDERED_FIELD_NUMBER: _ClassVar[int]
    REPORTS_PROGRESS_FIELD_NUMBER: _ClassVar[int]
    start: bytes
    end: bytes
    prefix: bytes
    mark: bytes
    after_version: int
    rows_first: bool
    keys_only: bool
    without_puts: bool
    without_deletes: bool
    with_previous: bool
    newest_only: bool
    in_order: bool
    credit: int
    until_version: int
    route: _kv_pb2.Route
    caller: bytes
    namespace: str
    namespace_id: int
    unordered: bool
    reports_progress: bool
    def __init__(self, start: _Optional[bytes] = ..., end: _Optional[bytes] = ..., prefix: _Optional[bytes] = ..., mark: _Optional[bytes] = ..., after_version: _Optional[int] = ..., rows_first: bool = ..., keys_only: bool = ..., without_puts: bool = ..., without_deletes: bool = ..., with_previous: bool = ..., newest_only: bool = ..., in_order: bool = ..., credit: _Optional[int] = ..., until_version: _Optional[int] = ..., route: _Optional[_Union[_kv_pb2.Route, _Mapping]] = ..., caller: _Optional[bytes] = ..., namespace: _Optional[str] = ..., namespace_id: _Optional[int] = ..., unordered: bool = ..., reports_progress: bool = ...) -> None: ...

class CancelWatch(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class WatchResponse(_message.Message):
    __slots__ = ("ids", "events", "mark", "age_ms", "restarts", "continues", "cost", "stamp_ms", "failure")
    IDS_FIELD_NUMBER: _ClassVar[int]
    EVENTS_FIELD_NUMBER: _ClassVar[int]
    MARK_FIELD_NUMBER: _ClassVar[int]
    AGE_MS_FIELD_NUMBER: _ClassVar[int]
    RESTARTS_FIELD_NUMBER: _ClassVar[int]
    CONTINUES_FIELD_NUMBER: _ClassVar[int]
    COST_FIELD_NUMBER: _ClassVar[int]
    STAMP_MS_FIELD_NUMBER: _ClassVar[int]
    FAILURE_FIELD_NUMBER: _ClassVar[int]
    ids: _containers.RepeatedScalarFieldContainer[int]
    events: _containers.RepeatedCompositeFieldContainer[Event]
    mark: bytes
    age_ms: int
    restarts: bool
    continues: bool
    cost: int
    stamp_ms: int
    failure: _kv_pb2.Failure
    def __init__(self, ids: _Optional[_Iterable[int]] = ..., events: _Optional[_Iterable[_Union[Event, _Mapping]]] = ..., mark: _Optional[bytes] = ..., age_ms: _Optional[int] = ..., restarts: bool = ..., continues: bool = ..., cost: _Optional[int] = ..., stamp_ms: _Optional[int] = ..., failure: _Optional[_Union[_kv_pb2.Failure, _Mapping]] = ...) -> None: ...

class Event(_message.Message):
    __slots__ = ("key", "value", "version", "expired", "previous")
    KEY_FIELD_NUMBER: _ClassVar[int]
    VALUE_FIELD_NUMBER: _ClassVar[int]
    VERSION_FIELD_NUMBER: _ClassVar[int]
    EXPIRED_FIELD_NUMBER: _ClassVar[int]
    PREVIOUS_FIELD_NUMBER: _ClassVar[int]
    key: bytes
    value: bytes
    version: int
    expired: bool
    previous: _kv_pb2.Row
    def __init__(self, key: _Optional[bytes] = ..., value: _Optional[bytes] = ..., version: _Optional[int] = ..., expired: bool = ..., previous: _Optional[_Union[_kv_pb2.Row, _Mapping]] = ...) -> None: ...
