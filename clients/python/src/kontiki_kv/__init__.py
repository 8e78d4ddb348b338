"""The client for Kontiki, a replicated key-value store. `Client` blocks, and `aio.Client` is for asyncio.

Each layer uses only those below it:

    _blocking, aio                                       the two APIs
    _transaction, _batch, _lock, _lease, _watch, _scan   one feature each
    _table, _queue, keys                                 the stored formats of tables, jobs and typed keys
    _scope, _session, _stream                            namespace and timeout; request ids; a watch's call
    _connection                                          retries, the cluster id, and forks
    _channels, _credentials, _token, _fork               names, connections and TLS
    _runtime, _gevent                                    threads, greenlets or tasks
    _values, _errors, _clock                             plain data; the real time
"""

from . import aio, keys
from ._batch import Batch
from ._blocking import Client, Lease, Lock, Scan, Table, TableScan, Transaction, Watch
from ._errors import (
    AmbiguousError,
    ConditionFailedError,
    ConflictError,
    CounterError,
    DeniedError,
    HistoryChangedError,
    InvalidError,
    KontikiError,
    LeaseEndedError,
    LockBusyError,
    NoNamespaceError,
    OverloadedError,
    QuotaExceededError,
    UnavailableError,
    UndecodableError,
    VersionError,
)
from ._values import Event, Row, TableRow, Tls, Update, Written

__all__ = [
    "AmbiguousError",
    "Batch",
    "Client",
    "ConditionFailedError",
    "ConflictError",
    "CounterError",
    "DeniedError",
    "Event",
    "HistoryChangedError",
    "InvalidError",
    "KontikiError",
    "Lease",
    "LeaseEndedError",
    "Lock",
    "LockBusyError",
    "NoNamespaceError",
    "OverloadedError",
    "QuotaExceededError",
    "Row",
    "Scan",
    "Table",
    "TableRow",
    "TableScan",
    "Tls",
    "Transaction",
    "UnavailableError",
    "UndecodableError",
    "Update",
    "VersionError",
    "Watch",
    "Written",
    "aio",
    "keys",
]
