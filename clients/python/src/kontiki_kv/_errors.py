"""The exceptions, and their mapping from gRPC statuses (see `error.proto`)."""

from contextlib import suppress
from dataclasses import dataclass
from typing import Any, ClassVar

import grpc
from google.protobuf.message import DecodeError

from ._proto import error_pb2, kv_pb2

NODE_HOST = "node.kontiki.internal"
"""A name in the certificate of every node that has a cluster secret."""


class KontikiError(Exception):
    """The base of all errors. A write that fails with any but `AmbiguousError` was not applied."""

    kind: ClassVar[str] = "internal"


class AmbiguousError(KontikiError):
    """The write may have been applied, or a range delete was partly applied. Read its keys before you repeat it."""

    kind = "ambiguous"


class ConditionFailedError(KontikiError):
    """The condition at `index` did not hold. Its `key` now has `version`, which is `None` if the key is absent."""

    kind = "condition_failed"

    def __init__(self, message: str, index: int = 0, key: bytes = b"", version: int | None = None) -> None:
        super().__init__(message)
        self.index, self.key, self.version = index, key, version


class CounterError(KontikiError):
    """An add was rejected. The `reason` is `out_of_bounds`, `overflow` or `not_a_number`."""

    kind = "counter"

    def __init__(self, message: str, reason: str = "", key: bytes = b"") -> None:
        super().__init__(message)
        self.reason, self.key = reason, key


class ConflictError(KontikiError):
    """Other writes changed what a transaction had read, in every run until its timeout."""

    kind = "conflict"


class DeniedError(KontikiError):
    """The cluster does not know the caller, the caller lacks a right, or no node's certificate is trusted."""

    kind = "denied"


class HistoryChangedError(KontikiError):
    """The cluster was restored or recreated. Create a new client, and discard all versions and resume tokens."""

    kind = "history_changed"


class InvalidError(KontikiError, ValueError):
    """The request is malformed or exceeds a limit."""

    kind = "invalid"


class LeaseEndedError(KontikiError):
    """The lease has expired or was revoked, or the lock was lost before its release."""

    kind = "lease_ended"


class LockBusyError(KontikiError):
    """The lock was not acquired within the time allowed."""

    kind = "lock_busy"


class NoNamespaceError(KontikiError):
    """The namespace does not exist, was deleted or replaced, or the caller has no right in it."""

    kind = "no_namespace"


class QuotaExceededError(KontikiError):
    """The namespace has reached its byte quota."""

    kind = "quota_exceeded"


class UnavailableError(KontikiError):
    """No node served the request within the timeout. It is safe to repeat."""

    kind = "unavailable"


class OverloadedError(UnavailableError):
    """A queue or a rate quota stayed full until the timeout."""

    kind = "overloaded"


class UndecodableError(KontikiError):
    """The key or the value of a table's row cannot be decoded. `key` is the row's key in the store."""

    kind = "undecodable"

    def __init__(self, message: str, key: bytes = b"") -> None:
        super().__init__(message)
        self.key = key


class VersionError(KontikiError):
    """The version or resume token is older than the retained history, or is in the future."""

    kind = "version"


class SessionExpiredError(KontikiError):
    """A write needs a new session. This never reaches the application."""


class FutureVersionError(VersionError):
    """The version is too far ahead of a leader's clock."""


@dataclass(frozen=True)
class Failure:
    """The outcome of one failed attempt. It is transient if `error` is an `UnavailableError`."""

    error: KontikiError
    may_have_applied: bool = False
    retry_after: float = 0.0
    is_unsent: bool = False

    @property
    def blames_node(self) -> bool:
        """Whether another node behind the same endpoint might do better. New connections would only add to an overload."""
        return self.is_unsent or self.error.kind in ("unavailable", "history_changed")


_NOT_APPLIED: dict[str | None, type[KontikiError]] = {
    **dict.fromkeys(["too_large", "invalid", "cross_partition"], InvalidError),
    **dict.fromkeys(["stale_epoch", "not_leader", "unknown_partition", "unavailable"], UnavailableError),
    **dict.fromkeys(["unauthenticated", "permission_denied"], DeniedError),
    "no_namespace": NoNamespaceError,
    "other_cluster": HistoryChangedError,
    "overloaded": OverloadedError,
    "quota_exceeded": QuotaExceededError,
    "session_conflict": KontikiError,
    "session_expired": SessionExpiredError,
    "version_in_future": FutureVersionError,
    "version_too_old": VersionError,
}
_LEASE_INDEX = 2**32 - 1
_COUNTER_REASONS = {2**32 - 2: "not_a_number", 2**32 - 3: "overflow", 2**32 - 4: "out_of_bounds"}
# gRPC reports only in its message that a call never had a connection. Any other wording errs on the side of doubt.
_UNSENT = "failed to connect to all addresses"
_UNTRUSTED = ("CERTIFICATE_VERIFY_FAILED", "Hostname Verification", "is not in peer certificate")


def from_status(status: kv_pb2.Failure) -> Failure:
    """Classifies a `google.rpc.Status`, which has the same fields as `kv_pb2.Failure`."""
    detail, message = error_pb2.ErrorDetail(), status.message
    for packed in status.details:
        if packed.type_url.endswith("/kontiki.v1.ErrorDetail"):
            with suppress(DecodeError):
                detail = error_pb2.ErrorDetail.FromString(packed.value)
    reason = detail.WhichOneof("detail")
    if reason == "condition_failed":
        failed = detail.condition_failed
        if failed.index == _LEASE_INDEX:
            return Failure(LeaseEndedError(message))
        if failed.index in _COUNTER_REASONS:
            return Failure(CounterError(message, _COUNTER_REASONS[failed.index], failed.key.key))
        return Failure(ConditionFailedError(message, failed.index, failed.key.key, failed.version or None))
    if reason == "ambiguous":
        message = detail.ambiguous.reason or message  # The node's own advice may be meant for callers with request ids.
    if reason in _NOT_APPLIED:
        return Failure(_NOT_APPLIED[reason](message), retry_after=detail.overloaded.retry_after_ms / 1000)
    return Failure(UnavailableError(message), may_have_applied=True)


def from_rpc(error: Any, address: str) -> Failure:
    """Classifies the `grpc.RpcError` of a blocking or an asyncio call."""
    for name, value in error.trailing_metadata() or ():
        if name == "grpc-status-details-bin":
            with suppress(DecodeError):
                return from_status(kv_pb2.Failure.FromString(value))
    code, message = error.code(), error.details() or ""
    if code == grpc.StatusCode.OUT_OF_RANGE:
        return Failure(InvalidError(f"{message}; send less in one request"))
    if code == grpc.StatusCode.UNIMPLEMENTED:
        return Failure(InvalidError(f"the server at {address} does not know this call; check the address, or upgrade the node"))
    is_unsent = code == grpc.StatusCode.UNAVAILABLE and message.startswith(_UNSENT)
    if is_unsent and any(sign in message for sign in _UNTRUSTED):
        remedy = f"check `ca` or the token, and pass `node_name` if its certificate lacks this host ({NODE_HOST} with a secret)"
        return Failure(DeniedError(f"the node at {address} is not trusted; {remedy}: {message}"), is_unsent=True)
    unavailable = UnavailableError(f"{code.name} from {address}: {message}")
    return Failure(unavailable, may_have_applied=not is_unsent, is_unsent=is_unsent)
