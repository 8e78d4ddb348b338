from google.protobuf.internal import containers as _containers
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from typing import ClassVar as _ClassVar, Iterable as _Iterable, Mapping as _Mapping, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class Quotas(_message.Message):
    __slots__ = ("bytes", "reads", "writes", "weight", "total_bytes")
    BYTES_FIELD_NUMBER: _ClassVar[int]
    READS_FIELD_NUMBER: _ClassVar[int]
    WRITES_FIELD_NUMBER: _ClassVar[int]
    WEIGHT_FIELD_NUMBER: _ClassVar[int]
    TOTAL_BYTES_FIELD_NUMBER: _ClassVar[int]
    bytes: int
    reads: int
    writes: int
    weight: int
    total_bytes: int
    def __init__(self, bytes: _Optional[int] = ..., reads: _Optional[int] = ..., writes: _Optional[int] = ..., weight: _Optional[int] = ..., total_bytes: _Optional[int] = ...) -> None: ...

class Namespace(_message.Message):
    __slots__ = ("id", "name", "aliases", "quotas", "gone_at_ms", "named_at")
    ID_FIELD_NUMBER: _ClassVar[int]
    NAME_FIELD_NUMBER: _ClassVar[int]
    ALIASES_FIELD_NUMBER: _ClassVar[int]
    QUOTAS_FIELD_NUMBER: _ClassVar[int]
    GONE_AT_MS_FIELD_NUMBER: _ClassVar[int]
    NAMED_AT_FIELD_NUMBER: _ClassVar[int]
    id: int
    name: str
    aliases: _containers.RepeatedScalarFieldContainer[str]
    quotas: Quotas
    gone_at_ms: int
    named_at: int
    def __init__(self, id: _Optional[int] = ..., name: _Optional[str] = ..., aliases: _Optional[_Iterable[str]] = ..., quotas: _Optional[_Union[Quotas, _Mapping]] = ..., gone_at_ms: _Optional[int] = ..., named_at: _Optional[int] = ...) -> None: ...

class Usage(_message.Message):
    __slots__ = ("bytes", "reads", "writes", "load_us", "total_bytes", "is_size_unverified", "refused_reads", "refused_writes")
    BYTES_FIELD_NUMBER: _ClassVar[int]
    READS_FIELD_NUMBER: _ClassVar[int]
    WRITES_FIELD_NUMBER: _ClassVar[int]
    LOAD_US_FIELD_NUMBER: _ClassVar[int]
    TOTAL_BYTES_FIELD_NUMBER: _ClassVar[int]
    IS_SIZE_UNVERIFIED_FIELD_NUMBER: _ClassVar[int]
    REFUSED_READS_FIELD_NUMBER: _ClassVar[int]
    REFUSED_WRITES_FIELD_NUMBER: _ClassVar[int]
    bytes: int
    reads: int
    writes: int
    load_us: int
    total_bytes: int
    is_size_unverified: bool
    refused_reads: int
    refused_writes: int
    def __init__(self, bytes: _Optional[int] = ..., reads: _Optional[int] = ..., writes: _Optional[int] = ..., load_us: _Optional[int] = ..., total_bytes: _Optional[int] = ..., is_size_unverified: bool = ..., refused_reads: _Optional[int] = ..., refused_writes: _Optional[int] = ...) -> None: ...

class ListNamespacesRequest(_message.Message):
    __slots__ = ("name", "with_usage", "local_only")
    NAME_FIELD_NUMBER: _ClassVar[int]
    WITH_USAGE_FIELD_NUMBER: _ClassVar[int]
    LOCAL_ONLY_FIELD_NUMBER: _ClassVar[int]
    name: str
    with_usage: bool
    local_only: bool
    def __init__(self, name: _Optional[str] = ..., with_usage: bool = ..., local_only: bool = ...) -> None: ...

class ListNamespacesResponse(_message.Message):
    __slots__ = ("version", "namespaces", "usages", "now_ms")
    class UsagesEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: int
        value: Usage
        def __init__(self, key: _Optional[int] = ..., value: _Optional[_Union[Usage, _Mapping]] = ...) -> None: ...
    VERSION_FIELD_NUMBER: _ClassVar[int]
    NAMESPACES_FIELD_NUMBER: _ClassVar[int]
    USAGES_FIELD_NUMBER: _ClassVar[int]
    NOW_MS_FIELD_NUMBER: _ClassVar[int]
    version: int
    namespaces: _containers.RepeatedCompositeFieldContainer[Namespace]
    usages: _containers.MessageMap[int, Usage]
    now_ms: int
    def __init__(self, version: _Optional[int] = ..., namespaces: _Optional[_Iterable[_Union[Namespace, _Mapping]]] = ..., usages: _Optional[_Mapping[int, Usage]] = ..., now_ms: _Optional[int] = ...) -> None: ...

class ChangeNamespaceRequest(_message.Message):
    __slots__ = ("name", "create", "rename", "set_quotas", "delete", "undelete", "expire", "pin", "replace_with", "pin_once", "after_version")
    class Rename(_message.Message):
        __slots__ = ("to", "keep")
        TO_FIELD_NUMBER: _ClassVar[int]
        KEEP_FIELD_NUMBER: _ClassVar[int]
        to: str
        keep: bool
        def __init__(self, to: _Optional[str] = ..., keep: bool = ...) -> None: ...
    class Delete(_message.Message):
        __slots__ = ("now",)
        NOW_FIELD_NUMBER: _ClassVar[int]
        now: bool
        def __init__(self, now: bool = ...) -> None: ...
    class Empty(_message.Message):
        __slots__ = ()
        def __init__(self) -> None: ...
    NAME_FIELD_NUMBER: _ClassVar[int]
    CREATE_FIELD_NUMBER: _ClassVar[int]
    RENAME_FIELD_NUMBER: _ClassVar[int]
    SET_QUOTAS_FIELD_NUMBER: _ClassVar[int]
    DELETE_FIELD_NUMBER: _ClassVar[int]
    UNDELETE_FIELD_NUMBER: _ClassVar[int]
    EXPIRE_FIELD_NUMBER: _ClassVar[int]
    PIN_FIELD_NUMBER: _ClassVar[int]
    REPLACE_WITH_FIELD_NUMBER: _ClassVar[int]
    PIN_ONCE_FIELD_NUMBER: _ClassVar[int]
    AFTER_VERSION_FIELD_NUMBER: _ClassVar[int]
    name: str
    create: Quotas
    rename: ChangeNamespaceRequest.Rename
    set_quotas: Quotas
    delete: ChangeNamespaceRequest.Delete
    undelete: ChangeNamespaceRequest.Empty
    expire: ChangeNamespaceRequest.Empty
    pin: ChangeNamespaceRequest.Empty
    replace_with: str
    pin_once: ChangeNamespaceRequest.Empty
    after_version: int
    def __init__(self, name: _Optional[str] = ..., create: _Optional[_Union[Quotas, _Mapping]] = ..., rename: _Optional[_Union[ChangeNamespaceRequest.Rename, _Mapping]] = ..., set_quotas: _Optional[_Union[Quotas, _Mapping]] = ..., delete: _Optional[_Union[ChangeNamespaceRequest.Delete, _Mapping]] = ..., undelete: _Optional[_Union[ChangeNamespaceRequest.Empty, _Mapping]] = ..., expire: _Optional[_Union[ChangeNamespaceRequest.Empty, _Mapping]] = ..., pin: _Optional[_Union[ChangeNamespaceRequest.Empty, _Mapping]] = ..., replace_with: _Optional[str] = ..., pin_once: _Optional[_Union[ChangeNamespaceRequest.Empty, _Mapping]] = ..., after_version: _Optional[int] = ...) -> None: ...

class ChangeNamespaceResponse(_message.Message):
    __slots__ = ("version", "unconfirmed_node_ids")
    VERSION_FIELD_NUMBER: _ClassVar[int]
    UNCONFIRMED_NODE_IDS_FIELD_NUMBER: _ClassVar[int]
    version: int
    unconfirmed_node_ids: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, version: _Optional[int] = ..., unconfirmed_node_ids: _Optional[_Iterable[int]] = ...) -> None: ...

class UsageRequest(_message.Message):
    __slots__ = ("only_limited", "fresh_namespace_ids")
    ONLY_LIMITED_FIELD_NUMBER: _ClassVar[int]
    FRESH_NAMESPACE_IDS_FIELD_NUMBER: _ClassVar[int]
    only_limited: bool
    fresh_namespace_ids: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, only_limited: bool = ..., fresh_namespace_ids: _Optional[_Iterable[int]] = ...) -> None: ...

class UsageResponse(_message.Message):
    __slots__ = ("usages",)
    class UsagesEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: int
        value: Usage
        def __init__(self, key: _Optional[int] = ..., value: _Optional[_Union[Usage, _Mapping]] = ...) -> None: ...
    USAGES_FIELD_NUMBER: _ClassVar[int]
    usages: _containers.MessageMap[int, Usage]
    def __init__(self, usages: _Optional[_Mapping[int, Usage]] = ...) -> None: ...
