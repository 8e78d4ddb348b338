from google.protobuf import any_pb2 as _any_pb2
from google.protobuf.internal import containers as _containers
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from typing import ClassVar as _ClassVar, Iterable as _Iterable, Mapping as _Mapping, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class Row(_message.Message):
    __slots__ = ("key", "value", "version")
    KEY_FIELD_NUMBER: _ClassVar[int]
    VALUE_FIELD_NUMBER: _ClassVar[int]
    VERSION_FIELD_NUMBER: _ClassVar[int]
    key: bytes
    value: bytes
    version: int
    def __init__(self, key: _Optional[bytes] = ..., value: _Optional[bytes] = ..., version: _Optional[int] = ...) -> None: ...

class ReadLevel(_message.Message):
    __slots__ = ("linearizable", "at_least", "bounded_stale_ms", "snapshot_version")
    LINEARIZABLE_FIELD_NUMBER: _ClassVar[int]
    AT_LEAST_FIELD_NUMBER: _ClassVar[int]
    BOUNDED_STALE_MS_FIELD_NUMBER: _ClassVar[int]
    SNAPSHOT_VERSION_FIELD_NUMBER: _ClassVar[int]
    linearizable: Linearizable
    at_least: Token
    bounded_stale_ms: int
    snapshot_version: int
    def __init__(self, linearizable: _Optional[_Union[Linearizable, _Mapping]] = ..., at_least: _Optional[_Union[Token, _Mapping]] = ..., bounded_stale_ms: _Optional[int] = ..., snapshot_version: _Optional[int] = ...) -> None: ...

class Linearizable(_message.Message):
    __slots__ = ("allow_follower",)
    ALLOW_FOLLOWER_FIELD_NUMBER: _ClassVar[int]
    allow_follower: bool
    def __init__(self, allow_follower: bool = ...) -> None: ...

class Token(_message.Message):
    __slots__ = ("seen", "cluster_id")
    class SeenEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: int
        value: int
        def __init__(self, key: _Optional[int] = ..., value: _Optional[int] = ...) -> None: ...
    SEEN_FIELD_NUMBER: _ClassVar[int]
    CLUSTER_ID_FIELD_NUMBER: _ClassVar[int]
    seen: _containers.ScalarMap[int, int]
    cluster_id: str
    def __init__(self, seen: _Optional[_Mapping[int, int]] = ..., cluster_id: _Optional[str] = ...) -> None: ...

class Route(_message.Message):
    __slots__ = ("partition_id", "epoch")
    PARTITION_ID_FIELD_NUMBER: _ClassVar[int]
    EPOCH_FIELD_NUMBER: _ClassVar[int]
    partition_id: int
    epoch: Epoch
    def __init__(self, partition_id: _Optional[int] = ..., epoch: _Optional[_Union[Epoch, _Mapping]] = ...) -> None: ...

class Epoch(_message.Message):
    __slots__ = ("conf", "bounds")
    CONF_FIELD_NUMBER: _ClassVar[int]
    BOUNDS_FIELD_NUMBER: _ClassVar[int]
    conf: int
    bounds: int
    def __init__(self, conf: _Optional[int] = ..., bounds: _Optional[int] = ...) -> None: ...

class Session(_message.Message):
    __slots__ = ("partition_id", "opened")
    PARTITION_ID_FIELD_NUMBER: _ClassVar[int]
    OPENED_FIELD_NUMBER: _ClassVar[int]
    partition_id: int
    opened: int
    def __init__(self, partition_id: _Optional[int] = ..., opened: _Optional[int] = ...) -> None: ...

class RequestId(_message.Message):
    __slots__ = ("session", "sequence", "acknowledged_below")
    SESSION_FIELD_NUMBER: _ClassVar[int]
    SEQUENCE_FIELD_NUMBER: _ClassVar[int]
    ACKNOWLEDGED_BELOW_FIELD_NUMBER: _ClassVar[int]
    session: Session
    sequence: int
    acknowledged_below: int
    def __init__(self, session: _Optional[_Union[Session, _Mapping]] = ..., sequence: _Optional[int] = ..., acknowledged_below: _Optional[int] = ...) -> None: ...

class ResponseHeader(_message.Message):
    __slots__ = ("node_id", "partition_id", "clock", "age_ms", "token", "namespace_id", "settled")
    NODE_ID_FIELD_NUMBER: _ClassVar[int]
    PARTITION_ID_FIELD_NUMBER: _ClassVar[int]
    CLOCK_FIELD_NUMBER: _ClassVar[int]
    AGE_MS_FIELD_NUMBER: _ClassVar[int]
    TOKEN_FIELD_NUMBER: _ClassVar[int]
    NAMESPACE_ID_FIELD_NUMBER: _ClassVar[int]
    SETTLED_FIELD_NUMBER: _ClassVar[int]
    node_id: int
    partition_id: int
    clock: int
    age_ms: int
    token: Token
    namespace_id: int
    settled: bool
    def __init__(self, node_id: _Optional[int] = ..., partition_id: _Optional[int] = ..., clock: _Optional[int] = ..., age_ms: _Optional[int] = ..., token: _Optional[_Union[Token, _Mapping]] = ..., namespace_id: _Optional[int] = ..., settled: bool = ...) -> None: ...

class GetRequest(_message.Message):
    __slots__ = ("key", "level", "route", "namespace", "namespace_id")
    KEY_FIELD_NUMBER: _ClassVar[int]
    LEVEL_FIELD_NUMBER: _ClassVar[int]
    ROUTE_FIELD_NUMBER: _ClassVar[int]
    NAMESPACE_FIELD_NUMBER: _ClassVar[int]
    NAMESPACE_ID_FIELD_NUMBER: _ClassVar[int]
    key: bytes
    level: ReadLevel
    route: Route
    namespace: str
    namespace_id: int
    def __init__(self, key: _Optional[bytes] = ..., level: _Optional[_Union[ReadLevel, _Mapping]] = ..., route: _Optional[_Union[Route, _Mapping]] = ..., namespace: _Optional[str] = ..., namespace_id: _Optional[int] = ...) -> None: ...

class GetResponse(_message.Message):
    __slots__ = ("header", "row")
    HEADER_FIELD_NUMBER: _ClassVar[int]
    ROW_FIELD_NUMBER: _ClassVar[int]
    header: ResponseHeader
    row: Row
    def __init__(self, header: _Optional[_Union[ResponseHeader, _Mapping]] = ..., row: _Optional[_Union[Row, _Mapping]] = ...) -> None: ...

class BatchGetRequest(_message.Message):
    __slots__ = ("keys", "level", "turn", "route", "namespace", "namespace_id")
    KEYS_FIELD_NUMBER: _ClassVar[int]
    LEVEL_FIELD_NUMBER: _ClassVar[int]
    TURN_FIELD_NUMBER: _ClassVar[int]
    ROUTE_FIELD_NUMBER: _ClassVar[int]
    NAMESPACE_FIELD_NUMBER: _ClassVar[int]
    NAMESPACE_ID_FIELD_NUMBER: _ClassVar[int]
    keys: _containers.RepeatedScalarFieldContainer[bytes]
    level: ReadLevel
    turn: Turn
    route: Route
    namespace: str
    namespace_id: int
    def __init__(self, keys: _Optional[_Iterable[bytes]] = ..., level: _Optional[_Union[ReadLevel, _Mapping]] = ..., turn: _Optional[_Union[Turn, _Mapping]] = ..., route: _Optional[_Union[Route, _Mapping]] = ..., namespace: _Optional[str] = ..., namespace_id: _Optional[int] = ...) -> None: ...

class Turn(_message.Message):
    __slots__ = ("transaction", "run", "age_us", "contended", "holds_others", "ends")
    TRANSACTION_FIELD_NUMBER: _ClassVar[int]
    RUN_FIELD_NUMBER: _ClassVar[int]
    AGE_US_FIELD_NUMBER: _ClassVar[int]
    CONTENDED_FIELD_NUMBER: _ClassVar[int]
    HOLDS_OTHERS_FIELD_NUMBER: _ClassVar[int]
    ENDS_FIELD_NUMBER: _ClassVar[int]
    transaction: int
    run: int
    age_us: int
    contended: _containers.RepeatedScalarFieldContainer[int]
    holds_others: bool
    ends: bool
    def __init__(self, transaction: _Optional[int] = ..., run: _Optional[int] = ..., age_us: _Optional[int] = ..., contended: _Optional[_Iterable[int]] = ..., holds_others: bool = ..., ends: bool = ...) -> None: ...

class BatchGetResponse(_message.Message):
    __slots__ = ("header", "lookups", "turns")
    HEADER_FIELD_NUMBER: _ClassVar[int]
    LOOKUPS_FIELD_NUMBER: _ClassVar[int]
    TURNS_FIELD_NUMBER: _ClassVar[int]
    header: ResponseHeader
    lookups: _containers.RepeatedCompositeFieldContainer[Lookup]
    turns: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, header: _Optional[_Union[ResponseHeader, _Mapping]] = ..., lookups: _Optional[_Iterable[_Union[Lookup, _Mapping]]] = ..., turns: _Optional[_Iterable[int]] = ...) -> None: ...

class Lookup(_message.Message):
    __slots__ = ("row", "clock")
    ROW_FIELD_NUMBER: _ClassVar[int]
    CLOCK_FIELD_NUMBER: _ClassVar[int]
    row: Row
    clock: int
    def __init__(self, row: _Optional[_Union[Row, _Mapping]] = ..., clock: _Optional[int] = ...) -> None: ...

class PutRequest(_message.Message):
    __slots__ = ("key", "value", "request_id", "route", "namespace", "namespace_id")
    KEY_FIELD_NUMBER: _ClassVar[int]
    VALUE_FIELD_NUMBER: _ClassVar[int]
    REQUEST_ID_FIELD_NUMBER: _ClassVar[int]
    ROUTE_FIELD_NUMBER: _ClassVar[int]
    NAMESPACE_FIELD_NUMBER: _ClassVar[int]
    NAMESPACE_ID_FIELD_NUMBER: _ClassVar[int]
    key: bytes
    value: bytes
    request_id: RequestId
    route: Route
    namespace: str
    namespace_id: int
    def __init__(self, key: _Optional[bytes] = ..., value: _Optional[bytes] = ..., request_id: _Optional[_Union[RequestId, _Mapping]] = ..., route: _Optional[_Union[Route, _Mapping]] = ..., namespace: _Optional[str] = ..., namespace_id: _Optional[int] = ...) -> None: ...

class PutResponse(_message.Message):
    __slots__ = ("header", "version")
    HEADER_FIELD_NUMBER: _ClassVar[int]
    VERSION_FIELD_NUMBER: _ClassVar[int]
    header: ResponseHeader
    version: int
    def __init__(self, header: _Optional[_Union[ResponseHeader, _Mapping]] = ..., version: _Optional[int] = ...) -> None: ...

class DeleteRequest(_message.Message):
    __slots__ = ("key", "request_id", "route", "namespace", "namespace_id")
    KEY_FIELD_NUMBER: _ClassVar[int]
    REQUEST_ID_FIELD_NUMBER: _ClassVar[int]
    ROUTE_FIELD_NUMBER: _ClassVar[int]
    NAMESPACE_FIELD_NUMBER: _ClassVar[int]
    NAMESPACE_ID_FIELD_NUMBER: _ClassVar[int]
    key: bytes
    request_id: RequestId
    route: Route
    namespace: str
    namespace_id: int
    def __init__(self, key: _Optional[bytes] = ..., request_id: _Optional[_Union[RequestId, _Mapping]] = ..., route: _Optional[_Union[Route, _Mapping]] = ..., namespace: _Optional[str] = ..., namespace_id: _Optional[int] = ...) -> None: ...

class DeleteResponse(_message.Message):
    __slots__ = ("header", "version", "existed")
    HEADER_FIELD_NUMBER: _ClassVar[int]
    VERSION_FIELD_NUMBER: _ClassVar[int]
    EXISTED_FIELD_NUMBER: _ClassVar[int]
    header: ResponseHeader
    version: int
    existed: bool
    def __init__(self, header: _Optional[_Union[ResponseHeader, _Mapping]] = ..., version: _Optional[int] = ..., existed: bool = ...) -> None: ...

class DeleteRangeRequest(_message.Message):
    __slots__ = ("start", "end", "unbounded", "request_id", "route", "namespace", "namespace_id")
    START_FIELD_NUMBER: _ClassVar[int]
    END_FIELD_NUMBER: _ClassVar[int]
    UNBOUNDED_FIELD_NUMBER: _ClassVar[int]
    REQUEST_ID_FIELD_NUMBER: _ClassVar[int]
    ROUTE_FIELD_NUMBER: _ClassVar[int]
    NAMESPACE_FIELD_NUMBER: _ClassVar[int]
    NAMESPACE_ID_FIELD_NUMBER: _ClassVar[int]
    start: bytes
    end: bytes
    unbounded: bool
    request_id: RequestId
    route: Route
    namespace: str
    namespace_id: int
    def __init__(self, start: _Optional[bytes] = ..., end: _Optional[bytes] = ..., unbounded: bool = ..., request_id: _Optional[_Union[RequestId, _Mapping]] = ..., route: _Optional[_Union[Route, _Mapping]] = ..., namespace: _Optional[str] = ..., namespace_id: _Optional[int] = ...) -> None: ...

class DeleteRangeResponse(_message.Message):
    __slots__ = ("header", "deleted", "resume")
    HEADER_FIELD_NUMBER: _ClassVar[int]
    DELETED_FIELD_NUMBER: _ClassVar[int]
    RESUME_FIELD_NUMBER: _ClassVar[int]
    header: ResponseHeader
    deleted: int
    resume: bytes
    def __init__(self, header: _Optional[_Union[ResponseHeader, _Mapping]] = ..., deleted: _Optional[int] = ..., resume: _Optional[bytes] = ...) -> None: ...

class DeletePrefixRequest(_message.Message):
    __slots__ = ("prefix", "namespace", "namespace_id")
    PREFIX_FIELD_NUMBER: _ClassVar[int]
    NAMESPACE_FIELD_NUMBER: _ClassVar[int]
    NAMESPACE_ID_FIELD_NUMBER: _ClassVar[int]
    prefix: bytes
    namespace: str
    namespace_id: int
    def __init__(self, prefix: _Optional[bytes] = ..., namespace: _Optional[str] = ..., namespace_id: _Optional[int] = ...) -> None: ...

class DeletePrefixResponse(_message.Message):
    __slots__ = ("header", "deleted")
    HEADER_FIELD_NUMBER: _ClassVar[int]
    DELETED_FIELD_NUMBER: _ClassVar[int]
    header: ResponseHeader
    deleted: int
    def __init__(self, header: _Optional[_Union[ResponseHeader, _Mapping]] = ..., deleted: _Optional[int] = ...) -> None: ...

class ScanRequest(_message.Message):
    __slots__ = ("start", "end", "prefix", "reverse", "keys_only", "limit", "page_bytes_max", "level", "not_resumable", "turn", "count_only", "route", "namespace", "namespace_id")
    START_FIELD_NUMBER: _ClassVar[int]
    END_FIELD_NUMBER: _ClassVar[int]
    PREFIX_FIELD_NUMBER: _ClassVar[int]
    REVERSE_FIELD_NUMBER: _ClassVar[int]
    KEYS_ONLY_FIELD_NUMBER: _ClassVar[int]
    LIMIT_FIELD_NUMBER: _ClassVar[int]
    PAGE_BYTES_MAX_FIELD_NUMBER: _ClassVar[int]
    LEVEL_FIELD_NUMBER: _ClassVar[int]
    NOT_RESUMABLE_FIELD_NUMBER: _ClassVar[int]
    TURN_FIELD_NUMBER: _ClassVar[int]
    COUNT_ONLY_FIELD_NUMBER: _ClassVar[int]
    ROUTE_FIELD_NUMBER: _ClassVar[int]
    NAMESPACE_FIELD_NUMBER: _ClassVar[int]
    NAMESPACE_ID_FIELD_NUMBER: _ClassVar[int]
    start: bytes
    end: bytes
    prefix: bytes
    reverse: bool
    keys_only: bool
    limit: int
    page_bytes_max: int
    level: ReadLevel
    not_resumable: bool
    turn: Turn
    count_only: bool
    route: Route
    namespace: str
    namespace_id: int
    def __init__(self, start: _Optional[bytes] = ..., end: _Optional[bytes] = ..., prefix: _Optional[bytes] = ..., reverse: bool = ..., keys_only: bool = ..., limit: _Optional[int] = ..., page_bytes_max: _Optional[int] = ..., level: _Optional[_Union[ReadLevel, _Mapping]] = ..., not_resumable: bool = ..., turn: _Optional[_Union[Turn, _Mapping]] = ..., count_only: bool = ..., route: _Optional[_Union[Route, _Mapping]] = ..., namespace: _Optional[str] = ..., namespace_id: _Optional[int] = ...) -> None: ...

class ScanResponse(_message.Message):
    __slots__ = ("header", "rows", "resume", "snapshot_version", "has_turn", "count")
    HEADER_FIELD_NUMBER: _ClassVar[int]
    ROWS_FIELD_NUMBER: _ClassVar[int]
    RESUME_FIELD_NUMBER: _ClassVar[int]
    SNAPSHOT_VERSION_FIELD_NUMBER: _ClassVar[int]
    HAS_TURN_FIELD_NUMBER: _ClassVar[int]
    COUNT_FIELD_NUMBER: _ClassVar[int]
    header: ResponseHeader
    rows: _containers.RepeatedCompositeFieldContainer[Row]
    resume: bytes
    snapshot_version: int
    has_turn: bool
    count: int
    def __init__(self, header: _Optional[_Union[ResponseHeader, _Mapping]] = ..., rows: _Optional[_Iterable[_Union[Row, _Mapping]]] = ..., resume: _Optional[bytes] = ..., snapshot_version: _Optional[int] = ..., has_turn: bool = ..., count: _Optional[int] = ...) -> None: ...

class ChangesRequest(_message.Message):
    __slots__ = ("start", "end", "after_version", "snapshot_version", "page_rows_max", "page_bytes_max", "route", "namespace", "namespace_id")
    START_FIELD_NUMBER: _ClassVar[int]
    END_FIELD_NUMBER: _ClassVar[int]
    AFTER_VERSION_FIELD_NUMBER: _ClassVar[int]
    SNAPSHOT_VERSION_FIELD_NUMBER: _ClassVar[int]
    PAGE_ROWS_MAX_FIELD_NUMBER: _ClassVar[int]
    PAGE_BYTES_MAX_FIELD_NUMBER: _ClassVar[int]
    ROUTE_FIELD_NUMBER: _ClassVar[int]
    NAMESPACE_FIELD_NUMBER: _ClassVar[int]
    NAMESPACE_ID_FIELD_NUMBER: _ClassVar[int]
    start: bytes
    end: bytes
    after_version: int
    snapshot_version: int
    page_rows_max: int
    page_bytes_max: int
    route: Route
    namespace: str
    namespace_id: int
    def __init__(self, start: _Optional[bytes] = ..., end: _Optional[bytes] = ..., after_version: _Optional[int] = ..., snapshot_version: _Optional[int] = ..., page_rows_max: _Optional[int] = ..., page_bytes_max: _Optional[int] = ..., route: _Optional[_Union[Route, _Mapping]] = ..., namespace: _Optional[str] = ..., namespace_id: _Optional[int] = ...) -> None: ...

class ChangesResponse(_message.Message):
    __slots__ = ("header", "changes", "resume", "snapshot_version")
    HEADER_FIELD_NUMBER: _ClassVar[int]
    CHANGES_FIELD_NUMBER: _ClassVar[int]
    RESUME_FIELD_NUMBER: _ClassVar[int]
    SNAPSHOT_VERSION_FIELD_NUMBER: _ClassVar[int]
    header: ResponseHeader
    changes: _containers.RepeatedCompositeFieldContainer[Change]
    resume: bytes
    snapshot_version: int
    def __init__(self, header: _Optional[_Union[ResponseHeader, _Mapping]] = ..., changes: _Optional[_Iterable[_Union[Change, _Mapping]]] = ..., resume: _Optional[bytes] = ..., snapshot_version: _Optional[int] = ...) -> None: ...

class Change(_message.Message):
    __slots__ = ("key", "value", "version")
    KEY_FIELD_NUMBER: _ClassVar[int]
    VALUE_FIELD_NUMBER: _ClassVar[int]
    VERSION_FIELD_NUMBER: _ClassVar[int]
    key: bytes
    value: bytes
    version: int
    def __init__(self, key: _Optional[bytes] = ..., value: _Optional[bytes] = ..., version: _Optional[int] = ...) -> None: ...

class WriteRequest(_message.Message):
    __slots__ = ("conditions", "ops", "else_branch", "after_version", "participant_ids", "client_level", "request_id", "route", "namespace", "namespace_id")
    CONDITIONS_FIELD_NUMBER: _ClassVar[int]
    OPS_FIELD_NUMBER: _ClassVar[int]
    ELSE_BRANCH_FIELD_NUMBER: _ClassVar[int]
    AFTER_VERSION_FIELD_NUMBER: _ClassVar[int]
    PARTICIPANT_IDS_FIELD_NUMBER: _ClassVar[int]
    CLIENT_LEVEL_FIELD_NUMBER: _ClassVar[int]
    REQUEST_ID_FIELD_NUMBER: _ClassVar[int]
    ROUTE_FIELD_NUMBER: _ClassVar[int]
    NAMESPACE_FIELD_NUMBER: _ClassVar[int]
    NAMESPACE_ID_FIELD_NUMBER: _ClassVar[int]
    conditions: _containers.RepeatedCompositeFieldContainer[Condition]
    ops: _containers.RepeatedCompositeFieldContainer[Op]
    else_branch: ElseBranch
    after_version: int
    participant_ids: _containers.RepeatedScalarFieldContainer[int]
    client_level: int
    request_id: RequestId
    route: Route
    namespace: str
    namespace_id: int
    def __init__(self, conditions: _Optional[_Iterable[_Union[Condition, _Mapping]]] = ..., ops: _Optional[_Iterable[_Union[Op, _Mapping]]] = ..., else_branch: _Optional[_Union[ElseBranch, _Mapping]] = ..., after_version: _Optional[int] = ..., participant_ids: _Optional[_Iterable[int]] = ..., client_level: _Optional[int] = ..., request_id: _Optional[_Union[RequestId, _Mapping]] = ..., route: _Optional[_Union[Route, _Mapping]] = ..., namespace: _Optional[str] = ..., namespace_id: _Optional[int] = ...) -> None: ...

class ElseBranch(_message.Message):
    __slots__ = ("ops",)
    OPS_FIELD_NUMBER: _ClassVar[int]
    ops: _containers.RepeatedCompositeFieldContainer[Op]
    def __init__(self, ops: _Optional[_Iterable[_Union[Op, _Mapping]]] = ...) -> None: ...

class Condition(_message.Message):
    __slots__ = ("key", "exists", "absent", "version_is", "value_is", "version_above", "version_below", "unchanged")
    KEY_FIELD_NUMBER: _ClassVar[int]
    EXISTS_FIELD_NUMBER: _ClassVar[int]
    ABSENT_FIELD_NUMBER: _ClassVar[int]
    VERSION_IS_FIELD_NUMBER: _ClassVar[int]
    VALUE_IS_FIELD_NUMBER: _ClassVar[int]
    VERSION_ABOVE_FIELD_NUMBER: _ClassVar[int]
    VERSION_BELOW_FIELD_NUMBER: _ClassVar[int]
    UNCHANGED_FIELD_NUMBER: _ClassVar[int]
    key: bytes
    exists: bool
    absent: bool
    version_is: int
    value_is: bytes
    version_above: int
    version_below: int
    unchanged: Unchanged
    def __init__(self, key: _Optional[bytes] = ..., exists: bool = ..., absent: bool = ..., version_is: _Optional[int] = ..., value_is: _Optional[bytes] = ..., version_above: _Optional[int] = ..., version_below: _Optional[int] = ..., unchanged: _Optional[_Union[Unchanged, _Mapping]] = ...) -> None: ...

class Unchanged(_message.Message):
    __slots__ = ("end", "since_version")
    END_FIELD_NUMBER: _ClassVar[int]
    SINCE_VERSION_FIELD_NUMBER: _ClassVar[int]
    end: bytes
    since_version: int
    def __init__(self, end: _Optional[bytes] = ..., since_version: _Optional[int] = ...) -> None: ...

class ValidateRequest(_message.Message):
    __slots__ = ("reads", "route", "namespace", "namespace_id")
    READS_FIELD_NUMBER: _ClassVar[int]
    ROUTE_FIELD_NUMBER: _ClassVar[int]
    NAMESPACE_FIELD_NUMBER: _ClassVar[int]
    NAMESPACE_ID_FIELD_NUMBER: _ClassVar[int]
    reads: _containers.RepeatedCompositeFieldContainer[ReadRange]
    route: Route
    namespace: str
    namespace_id: int
    def __init__(self, reads: _Optional[_Iterable[_Union[ReadRange, _Mapping]]] = ..., route: _Optional[_Union[Route, _Mapping]] = ..., namespace: _Optional[str] = ..., namespace_id: _Optional[int] = ...) -> None: ...

class ReadRange(_message.Message):
    __slots__ = ("start", "end", "since_version")
    START_FIELD_NUMBER: _ClassVar[int]
    END_FIELD_NUMBER: _ClassVar[int]
    SINCE_VERSION_FIELD_NUMBER: _ClassVar[int]
    start: bytes
    end: bytes
    since_version: int
    def __init__(self, start: _Optional[bytes] = ..., end: _Optional[bytes] = ..., since_version: _Optional[int] = ...) -> None: ...

class ValidateResponse(_message.Message):
    __slots__ = ("header", "unchanged")
    HEADER_FIELD_NUMBER: _ClassVar[int]
    UNCHANGED_FIELD_NUMBER: _ClassVar[int]
    header: ResponseHeader
    unchanged: bool
    def __init__(self, header: _Optional[_Union[ResponseHeader, _Mapping]] = ..., unchanged: bool = ...) -> None: ...

class TransactionsRequest(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class TransactionsResponse(_message.Message):
    __slots__ = ("transactions",)
    TRANSACTIONS_FIELD_NUMBER: _ClassVar[int]
    transactions: _containers.RepeatedCompositeFieldContainer[TransactionStatus]
    def __init__(self, transactions: _Optional[_Iterable[_Union[TransactionStatus, _Mapping]]] = ...) -> None: ...

class TransactionStatus(_message.Message):
    __slots__ = ("id", "partition_id", "anchor", "locks", "committed_version", "age_ms", "namespace_id")
    ID_FIELD_NUMBER: _ClassVar[int]
    PARTITION_ID_FIELD_NUMBER: _ClassVar[int]
    ANCHOR_FIELD_NUMBER: _ClassVar[int]
    LOCKS_FIELD_NUMBER: _ClassVar[int]
    COMMITTED_VERSION_FIELD_NUMBER: _ClassVar[int]
    AGE_MS_FIELD_NUMBER: _ClassVar[int]
    NAMESPACE_ID_FIELD_NUMBER: _ClassVar[int]
    id: str
    partition_id: int
    anchor: bytes
    locks: int
    committed_version: int
    age_ms: int
    namespace_id: int
    def __init__(self, id: _Optional[str] = ..., partition_id: _Optional[int] = ..., anchor: _Optional[bytes] = ..., locks: _Optional[int] = ..., committed_version: _Optional[int] = ..., age_ms: _Optional[int] = ..., namespace_id: _Optional[int] = ...) -> None: ...

class StepRequest(_message.Message):
    __slots__ = ("step", "waits", "route")
    STEP_FIELD_NUMBER: _ClassVar[int]
    WAITS_FIELD_NUMBER: _ClassVar[int]
    ROUTE_FIELD_NUMBER: _ClassVar[int]
    step: bytes
    waits: bool
    route: Route
    def __init__(self, step: _Optional[bytes] = ..., waits: bool = ..., route: _Optional[_Union[Route, _Mapping]] = ...) -> None: ...

class PinnedRequest(_message.Message):
    __slots__ = ("call", "route")
    CALL_FIELD_NUMBER: _ClassVar[int]
    ROUTE_FIELD_NUMBER: _ClassVar[int]
    call: bytes
    route: Route
    def __init__(self, call: _Optional[bytes] = ..., route: _Optional[_Union[Route, _Mapping]] = ...) -> None: ...

class PinnedResponse(_message.Message):
    __slots__ = ("answer",)
    ANSWER_FIELD_NUMBER: _ClassVar[int]
    answer: bytes
    def __init__(self, answer: _Optional[bytes] = ...) -> None: ...

class StepResponse(_message.Message):
    __slots__ = ("reply",)
    REPLY_FIELD_NUMBER: _ClassVar[int]
    reply: bytes
    def __init__(self, reply: _Optional[bytes] = ...) -> None: ...

class Op(_message.Message):
    __slots__ = ("put", "delete", "delete_range", "put_for", "append", "grant", "end_lease", "delete_prefix", "add", "put_keeping_ttl", "touch")
    PUT_FIELD_NUMBER: _ClassVar[int]
    DELETE_FIELD_NUMBER: _ClassVar[int]
    DELETE_RANGE_FIELD_NUMBER: _ClassVar[int]
    PUT_FOR_FIELD_NUMBER: _ClassVar[int]
    APPEND_FIELD_NUMBER: _ClassVar[int]
    GRANT_FIELD_NUMBER: _ClassVar[int]
    END_LEASE_FIELD_NUMBER: _ClassVar[int]
    DELETE_PREFIX_FIELD_NUMBER: _ClassVar[int]
    ADD_FIELD_NUMBER: _ClassVar[int]
    PUT_KEEPING_TTL_FIELD_NUMBER: _ClassVar[int]
    TOUCH_FIELD_NUMBER: _ClassVar[int]
    put: PutOp
    delete: DeleteOp
    delete_range: DeleteRangeOp
    put_for: PutForOp
    append: AppendOp
    grant: GrantOp
    end_lease: LeaseRef
    delete_prefix: DeletePrefixOp
    add: AddOp
    put_keeping_ttl: PutOp
    touch: TouchOp
    def __init__(self, put: _Optional[_Union[PutOp, _Mapping]] = ..., delete: _Optional[_Union[DeleteOp, _Mapping]] = ..., delete_range: _Optional[_Union[DeleteRangeOp, _Mapping]] = ..., put_for: _Optional[_Union[PutForOp, _Mapping]] = ..., append: _Optional[_Union[AppendOp, _Mapping]] = ..., grant: _Optional[_Union[GrantOp, _Mapping]] = ..., end_lease: _Optional[_Union[LeaseRef, _Mapping]] = ..., delete_prefix: _Optional[_Union[DeletePrefixOp, _Mapping]] = ..., add: _Optional[_Union[AddOp, _Mapping]] = ..., put_keeping_ttl: _Optional[_Union[PutOp, _Mapping]] = ..., touch: _Optional[_Union[TouchOp, _Mapping]] = ...) -> None: ...

class TouchOp(_message.Message):
    __slots__ = ("key", "ttl_ms")
    KEY_FIELD_NUMBER: _ClassVar[int]
    TTL_MS_FIELD_NUMBER: _ClassVar[int]
    key: bytes
    ttl_ms: int
    def __init__(self, key: _Optional[bytes] = ..., ttl_ms: _Optional[int] = ...) -> None: ...

class AddOp(_message.Message):
    __slots__ = ("key", "delta", "min", "max", "ttl_ms")
    KEY_FIELD_NUMBER: _ClassVar[int]
    DELTA_FIELD_NUMBER: _ClassVar[int]
    MIN_FIELD_NUMBER: _ClassVar[int]
    MAX_FIELD_NUMBER: _ClassVar[int]
    TTL_MS_FIELD_NUMBER: _ClassVar[int]
    key: bytes
    delta: int
    min: int
    max: int
    ttl_ms: int
    def __init__(self, key: _Optional[bytes] = ..., delta: _Optional[int] = ..., min: _Optional[int] = ..., max: _Optional[int] = ..., ttl_ms: _Optional[int] = ...) -> None: ...

class PutForOp(_message.Message):
    __slots__ = ("key", "value", "life")
    KEY_FIELD_NUMBER: _ClassVar[int]
    VALUE_FIELD_NUMBER: _ClassVar[int]
    LIFE_FIELD_NUMBER: _ClassVar[int]
    key: bytes
    value: bytes
    life: Life
    def __init__(self, key: _Optional[bytes] = ..., value: _Optional[bytes] = ..., life: _Optional[_Union[Life, _Mapping]] = ...) -> None: ...

class AppendOp(_message.Message):
    __slots__ = ("prefix", "value", "life")
    PREFIX_FIELD_NUMBER: _ClassVar[int]
    VALUE_FIELD_NUMBER: _ClassVar[int]
    LIFE_FIELD_NUMBER: _ClassVar[int]
    prefix: bytes
    value: bytes
    life: Life
    def __init__(self, prefix: _Optional[bytes] = ..., value: _Optional[bytes] = ..., life: _Optional[_Union[Life, _Mapping]] = ...) -> None: ...

class Life(_message.Message):
    __slots__ = ("ttl_ms", "lease")
    TTL_MS_FIELD_NUMBER: _ClassVar[int]
    LEASE_FIELD_NUMBER: _ClassVar[int]
    ttl_ms: int
    lease: LeaseRef
    def __init__(self, ttl_ms: _Optional[int] = ..., lease: _Optional[_Union[LeaseRef, _Mapping]] = ...) -> None: ...

class LeaseRef(_message.Message):
    __slots__ = ("id", "at")
    ID_FIELD_NUMBER: _ClassVar[int]
    AT_FIELD_NUMBER: _ClassVar[int]
    id: int
    at: bytes
    def __init__(self, id: _Optional[int] = ..., at: _Optional[bytes] = ...) -> None: ...

class GrantOp(_message.Message):
    __slots__ = ("lease", "ttl_ms")
    LEASE_FIELD_NUMBER: _ClassVar[int]
    TTL_MS_FIELD_NUMBER: _ClassVar[int]
    lease: LeaseRef
    ttl_ms: int
    def __init__(self, lease: _Optional[_Union[LeaseRef, _Mapping]] = ..., ttl_ms: _Optional[int] = ...) -> None: ...

class PutOp(_message.Message):
    __slots__ = ("key", "value")
    KEY_FIELD_NUMBER: _ClassVar[int]
    VALUE_FIELD_NUMBER: _ClassVar[int]
    key: bytes
    value: bytes
    def __init__(self, key: _Optional[bytes] = ..., value: _Optional[bytes] = ...) -> None: ...

class DeleteOp(_message.Message):
    __slots__ = ("key",)
    KEY_FIELD_NUMBER: _ClassVar[int]
    key: bytes
    def __init__(self, key: _Optional[bytes] = ...) -> None: ...

class DeleteRangeOp(_message.Message):
    __slots__ = ("start", "end", "unbounded", "paged")
    START_FIELD_NUMBER: _ClassVar[int]
    END_FIELD_NUMBER: _ClassVar[int]
    UNBOUNDED_FIELD_NUMBER: _ClassVar[int]
    PAGED_FIELD_NUMBER: _ClassVar[int]
    start: bytes
    end: bytes
    unbounded: bool
    paged: bool
    def __init__(self, start: _Optional[bytes] = ..., end: _Optional[bytes] = ..., unbounded: bool = ..., paged: bool = ...) -> None: ...

class DeletePrefixOp(_message.Message):
    __slots__ = ("prefix",)
    PREFIX_FIELD_NUMBER: _ClassVar[int]
    prefix: bytes
    def __init__(self, prefix: _Optional[bytes] = ...) -> None: ...

class WriteResponse(_message.Message):
    __slots__ = ("header", "version", "results", "took_else", "committed")
    HEADER_FIELD_NUMBER: _ClassVar[int]
    VERSION_FIELD_NUMBER: _ClassVar[int]
    RESULTS_FIELD_NUMBER: _ClassVar[int]
    TOOK_ELSE_FIELD_NUMBER: _ClassVar[int]
    COMMITTED_FIELD_NUMBER: _ClassVar[int]
    header: ResponseHeader
    version: int
    results: _containers.RepeatedCompositeFieldContainer[OpResult]
    took_else: bool
    committed: LogId
    def __init__(self, header: _Optional[_Union[ResponseHeader, _Mapping]] = ..., version: _Optional[int] = ..., results: _Optional[_Iterable[_Union[OpResult, _Mapping]]] = ..., took_else: bool = ..., committed: _Optional[_Union[LogId, _Mapping]] = ...) -> None: ...

class LogId(_message.Message):
    __slots__ = ("term", "leader_replica_id", "index")
    TERM_FIELD_NUMBER: _ClassVar[int]
    LEADER_REPLICA_ID_FIELD_NUMBER: _ClassVar[int]
    INDEX_FIELD_NUMBER: _ClassVar[int]
    term: int
    leader_replica_id: int
    index: int
    def __init__(self, term: _Optional[int] = ..., leader_replica_id: _Optional[int] = ..., index: _Optional[int] = ...) -> None: ...

class OpResult(_message.Message):
    __slots__ = ("put", "delete", "delete_range", "add")
    PUT_FIELD_NUMBER: _ClassVar[int]
    DELETE_FIELD_NUMBER: _ClassVar[int]
    DELETE_RANGE_FIELD_NUMBER: _ClassVar[int]
    ADD_FIELD_NUMBER: _ClassVar[int]
    put: PutResult
    delete: DeleteResult
    delete_range: DeleteRangeResult
    add: AddResult
    def __init__(self, put: _Optional[_Union[PutResult, _Mapping]] = ..., delete: _Optional[_Union[DeleteResult, _Mapping]] = ..., delete_range: _Optional[_Union[DeleteRangeResult, _Mapping]] = ..., add: _Optional[_Union[AddResult, _Mapping]] = ...) -> None: ...

class AddResult(_message.Message):
    __slots__ = ("value",)
    VALUE_FIELD_NUMBER: _ClassVar[int]
    value: int
    def __init__(self, value: _Optional[int] = ...) -> None: ...

class PutResult(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class DeleteResult(_message.Message):
    __slots__ = ("existed",)
    EXISTED_FIELD_NUMBER: _ClassVar[int]
    existed: bool
    def __init__(self, existed: bool = ...) -> None: ...

class DeleteRangeResult(_message.Message):
    __slots__ = ("deleted", "resume")
    DELETED_FIELD_NUMBER: _ClassVar[int]
    RESUME_FIELD_NUMBER: _ClassVar[int]
    deleted: int
    resume: bytes
    def __init__(self, deleted: _Optional[int] = ..., resume: _Optional[bytes] = ...) -> None: ...

class OpenSessionRequest(_message.Message):
    __slots__ = ("key", "route", "namespace", "namespace_id")
    KEY_FIELD_NUMBER: _ClassVar[int]
    ROUTE_FIELD_NUMBER: _ClassVar[int]
    NAMESPACE_FIELD_NUMBER: _ClassVar[int]
    NAMESPACE_ID_FIELD_NUMBER: _ClassVar[int]
    key: bytes
    route: Route
    namespace: str
    namespace_id: int
    def __init__(self, key: _Optional[bytes] = ..., route: _Optional[_Union[Route, _Mapping]] = ..., namespace: _Optional[str] = ..., namespace_id: _Optional[int] = ...) -> None: ...

class OpenSessionResponse(_message.Message):
    __slots__ = ("header", "session", "limits")
    HEADER_FIELD_NUMBER: _ClassVar[int]
    SESSION_FIELD_NUMBER: _ClassVar[int]
    LIMITS_FIELD_NUMBER: _ClassVar[int]
    header: ResponseHeader
    session: Session
    limits: SessionLimits
    def __init__(self, header: _Optional[_Union[ResponseHeader, _Mapping]] = ..., session: _Optional[_Union[Session, _Mapping]] = ..., limits: _Optional[_Union[SessionLimits, _Mapping]] = ...) -> None: ...

class SessionLimits(_message.Message):
    __slots__ = ("replies_max", "sessions_max", "table_bytes_max", "idle_ms_max")
    REPLIES_MAX_FIELD_NUMBER: _ClassVar[int]
    SESSIONS_MAX_FIELD_NUMBER: _ClassVar[int]
    TABLE_BYTES_MAX_FIELD_NUMBER: _ClassVar[int]
    IDLE_MS_MAX_FIELD_NUMBER: _ClassVar[int]
    replies_max: int
    sessions_max: int
    table_bytes_max: int
    idle_ms_max: int
    def __init__(self, replies_max: _Optional[int] = ..., sessions_max: _Optional[int] = ..., table_bytes_max: _Optional[int] = ..., idle_ms_max: _Optional[int] = ...) -> None: ...

class ClockRequest(_message.Message):
    __slots__ = ("key", "advance_to", "level", "route", "namespace", "namespace_id")
    KEY_FIELD_NUMBER: _ClassVar[int]
    ADVANCE_TO_FIELD_NUMBER: _ClassVar[int]
    LEVEL_FIELD_NUMBER: _ClassVar[int]
    ROUTE_FIELD_NUMBER: _ClassVar[int]
    NAMESPACE_FIELD_NUMBER: _ClassVar[int]
    NAMESPACE_ID_FIELD_NUMBER: _ClassVar[int]
    key: bytes
    advance_to: int
    level: ReadLevel
    route: Route
    namespace: str
    namespace_id: int
    def __init__(self, key: _Optional[bytes] = ..., advance_to: _Optional[int] = ..., level: _Optional[_Union[ReadLevel, _Mapping]] = ..., route: _Optional[_Union[Route, _Mapping]] = ..., namespace: _Optional[str] = ..., namespace_id: _Optional[int] = ...) -> None: ...

class ClockResponse(_message.Message):
    __slots__ = ("header",)
    HEADER_FIELD_NUMBER: _ClassVar[int]
    header: ResponseHeader
    def __init__(self, header: _Optional[_Union[ResponseHeader, _Mapping]] = ...) -> None: ...

class StreamRequest(_message.Message):
    __slots__ = ("calls",)
    CALLS_FIELD_NUMBER: _ClassVar[int]
    calls: _containers.RepeatedCompositeFieldContainer[StreamCall]
    def __init__(self, calls: _Optional[_Iterable[_Union[StreamCall, _Mapping]]] = ...) -> None: ...

class StreamCall(_message.Message):
    __slots__ = ("id", "timeout_ms", "get", "batch_get", "put", "delete", "write", "clock", "validate", "step", "pinned", "scan", "on_behalf", "traceparent")
    ID_FIELD_NUMBER: _ClassVar[int]
    TIMEOUT_MS_FIELD_NUMBER: _ClassVar[int]
    GET_FIELD_NUMBER: _ClassVar[int]
    BATCH_GET_FIELD_NUMBER: _ClassVar[int]
    PUT_FIELD_NUMBER: _ClassVar[int]
    DELETE_FIELD_NUMBER: _ClassVar[int]
    WRITE_FIELD_NUMBER: _ClassVar[int]
    CLOCK_FIELD_NUMBER: _ClassVar[int]
    VALIDATE_FIELD_NUMBER: _ClassVar[int]
    STEP_FIELD_NUMBER: _ClassVar[int]
    PINNED_FIELD_NUMBER: _ClassVar[int]
    SCAN_FIELD_NUMBER: _ClassVar[int]
    ON_BEHALF_FIELD_NUMBER: _ClassVar[int]
    TRACEPARENT_FIELD_NUMBER: _ClassVar[int]
    id: int
    timeout_ms: int
    get: GetRequest
    batch_get: BatchGetRequest
    put: PutRequest
    delete: DeleteRequest
    write: WriteRequest
    clock: ClockRequest
    validate: ValidateRequest
    step: StepRequest
    pinned: PinnedRequest
    scan: ScanRequest
    on_behalf: bytes
    traceparent: str
    def __init__(self, id: _Optional[int] = ..., timeout_ms: _Optional[int] = ..., get: _Optional[_Union[GetRequest, _Mapping]] = ..., batch_get: _Optional[_Union[BatchGetRequest, _Mapping]] = ..., put: _Optional[_Union[PutRequest, _Mapping]] = ..., delete: _Optional[_Union[DeleteRequest, _Mapping]] = ..., write: _Optional[_Union[WriteRequest, _Mapping]] = ..., clock: _Optional[_Union[ClockRequest, _Mapping]] = ..., validate: _Optional[_Union[ValidateRequest, _Mapping]] = ..., step: _Optional[_Union[StepRequest, _Mapping]] = ..., pinned: _Optional[_Union[PinnedRequest, _Mapping]] = ..., scan: _Optional[_Union[ScanRequest, _Mapping]] = ..., on_behalf: _Optional[bytes] = ..., traceparent: _Optional[str] = ...) -> None: ...

class StreamResponse(_message.Message):
    __slots__ = ("answers",)
    ANSWERS_FIELD_NUMBER: _ClassVar[int]
    answers: _containers.RepeatedCompositeFieldContainer[StreamAnswer]
    def __init__(self, answers: _Optional[_Iterable[_Union[StreamAnswer, _Mapping]]] = ...) -> None: ...

class StreamAnswer(_message.Message):
    __slots__ = ("id", "get", "batch_get", "put", "delete", "write", "clock", "validate", "step", "pinned", "scan", "failure")
    ID_FIELD_NUMBER: _ClassVar[int]
    GET_FIELD_NUMBER: _ClassVar[int]
    BATCH_GET_FIELD_NUMBER: _ClassVar[int]
    PUT_FIELD_NUMBER: _ClassVar[int]
    DELETE_FIELD_NUMBER: _ClassVar[int]
    WRITE_FIELD_NUMBER: _ClassVar[int]
    CLOCK_FIELD_NUMBER: _ClassVar[int]
    VALIDATE_FIELD_NUMBER: _ClassVar[int]
    STEP_FIELD_NUMBER: _ClassVar[int]
    PINNED_FIELD_NUMBER: _ClassVar[int]
    SCAN_FIELD_NUMBER: _ClassVar[int]
    FAILURE_FIELD_NUMBER: _ClassVar[int]
    id: int
    get: GetResponse
    batch_get: BatchGetResponse
    put: PutResponse
    delete: DeleteResponse
    write: WriteResponse
    clock: ClockResponse
    validate: ValidateResponse
    step: StepResponse
    pinned: PinnedResponse
    scan: ScanResponse
    failure: Failure
    def __init__(self, id: _Optional[int] = ..., get: _Optional[_Union[GetResponse, _Mapping]] = ..., batch_get: _Optional[_Union[BatchGetResponse, _Mapping]] = ..., put: _Optional[_Union[PutResponse, _Mapping]] = ..., delete: _Optional[_Union[DeleteResponse, _Mapping]] = ..., write: _Optional[_Union[WriteResponse, _Mapping]] = ..., clock: _Optional[_Union[ClockResponse, _Mapping]] = ..., validate: _Optional[_Union[ValidateResponse, _Mapping]] = ..., step: _Optional[_Union[StepResponse, _Mapping]] = ..., pinned: _Optional[_Union[PinnedResponse, _Mapping]] = ..., scan: _Optional[_Union[ScanResponse, _Mapping]] = ..., failure: _Optional[_Union[Failure, _Mapping]] = ...) -> None: ...

class Failure(_message.Message):
    __slots__ = ("code", "message", "details")
    CODE_FIELD_NUMBER: _ClassVar[int]
    MESSAGE_FIELD_NUMBER: _ClassVar[int]
    DETAILS_FIELD_NUMBER: _ClassVar[int]
    code: int
    message: str
    details: _containers.RepeatedCompositeFieldContainer[_any_pb2.Any]
    def __init__(self, code: _Optional[int] = ..., message: _Optional[str] = ..., details: _Optional[_Iterable[_Union[_any_pb2.Any, _Mapping]]] = ...) -> None: ...
