"""The parts that need no node: parsers, request ids, and which error a series of failed attempts amounts to."""

import asyncio
import math
import pickle
import random
import sys
from concurrent.futures import ThreadPoolExecutor

import pytest

import kontiki_kv as kv
from kontiki_kv._clock import monotonic
from kontiki_kv._connection import Retries, backoff, parse_endpoints
from kontiki_kv._errors import Failure, from_status
from kontiki_kv._places import PLACES, Places
from kontiki_kv._proto import error_pb2, kv_pb2
from kontiki_kv._session import _reply_bytes, _Session


def failure(detail):
    return from_status(kv_pb2.Failure(details=[{"type_url": "type.googleapis.com/kontiki.v1.ErrorDetail", "value": detail}]))


def named(reason):
    if reason == "unsent":
        return Failure(kv.UnavailableError(), is_unsent=True)
    if reason == "untrusted":
        return Failure(kv.DeniedError(), is_unsent=True)
    return failure(error_pb2.ErrorDetail(**{reason: {}}).SerializeToString())


def test_every_reason_of_the_protocol_is_classified():
    for reason in error_pb2.ErrorDetail.DESCRIPTOR.fields_by_name:
        assert named(reason).may_have_applied == (reason == "ambiguous" or reason.startswith("fault_")), reason


def test_ambiguous_write_is_not_told_to_reuse_a_request_id() -> None:
    detail = error_pb2.ErrorDetail(ambiguous={"reason": "no answer"}).SerializeToString()
    status = kv_pb2.Failure(message="no answer; retry with the same request id")
    status.details.add(type_url="type.googleapis.com/kontiki.v1.ErrorDetail", value=detail)

    retries = Retries(nodes=1, is_write=True)
    retries.note(from_status(status))
    assert str(retries.timed_out()).endswith("no answer")


def test_damaged_details_leave_the_outcome_open():
    rng = random.Random(1)
    for _ in range(2000):
        whole = error_pb2.ErrorDetail(condition_failed={"key": {"key": rng.randbytes(20)}}).SerializeToString()
        assert failure(whole[: rng.randrange(len(whole))]).may_have_applied
        assert isinstance(failure(rng.randbytes(rng.randrange(8))).error, kv.KontikiError)


@pytest.mark.parametrize(
    ("attempts", "kind"),
    [
        ("unsent not_leader", "unavailable"),
        ("unavailable overloaded", "overloaded"),
        ("unavailable permission_denied", "denied"),
        ("ambiguous unavailable", "ambiguous"),
        ("ambiguous permission_denied", "ambiguous"),
        ("fault_io session_expired", "ambiguous"),
        ("ambiguous condition_failed", "condition_failed"),
        ("untrusted unsent untrusted", "denied"),
        ("untrusted not_leader untrusted", "unavailable"),
        ("other_cluster unsent unsent", "history_changed"),
        ("other_cluster unsent not_leader other_cluster", "unavailable"),
    ],
)
def test_error_of_a_write(attempts, kind):
    retries = Retries(nodes=3, is_write=True)
    with pytest.raises(kv.KontikiError) as failed:
        for reason in attempts.split():
            retries.note(named(reason))
        raise retries.timed_out()
    assert failed.value.kind == kind


@pytest.mark.parametrize(
    ("attempts", "seconds"), [("overloaded", 1), ("ambiguous overloaded", 0.05), ("overloaded unavailable", 1)]
)
def test_only_a_write_that_was_certainly_refused_for_overload_gives_up_early(attempts, seconds):
    retries = Retries(nodes=3, is_write=True)
    for reason in attempts.split():
        retries.note(named(reason))
    assert retries.time_needed(call_timeout=4) == seconds


@pytest.mark.parametrize(("waited", "allowance", "seconds"), [(0, 0, 2), (3, 0, 3), (0, 2, 4), (9, 9, 5)])
def test_time_needed_grows_with_the_wait_and_the_size_up_to_half_of_the_timeout(waited, allowance, seconds):
    retries = Retries(nodes=3, is_write=True)
    retries.note(named("overloaded"), waited)
    assert retries.time_needed(call_timeout=10, allowance=allowance) == seconds


def test_session_acknowledges_only_finished_writes_and_keeps_to_its_window():
    session = _Session(kv_pb2.OpenSessionResponse(limits={"replies_max": 3, "idle_ms_max": 3_600_000}))
    request_id = kv_pb2.RequestId()
    first, second, third, refused = (session.begin(request_id, 64) for _ in range(4))
    assert (first.sequence, second.sequence, third.sequence, refused) == (1, 2, 3, None)
    second.has_ended = True
    assert session.begin(request_id, 64) is None
    first.has_ended = True
    assert (session.begin(request_id, 64).sequence, request_id.acknowledged_below) == (4, 3)


def test_threads_share_a_session_without_sharing_a_number() -> None:
    def write(_: int) -> int:
        request_id = kv_pb2.RequestId()
        begun = session.begin(request_id, 0)
        assert request_id.acknowledged_below <= request_id.sequence
        begun.has_ended = True
        return request_id.sequence

    session = _Session(kv_pb2.OpenSessionResponse(limits={"replies_max": 1 << 20, "idle_ms_max": 3_600_000}))
    interval = sys.getswitchinterval()
    sys.setswitchinterval(1e-6)
    try:
        with ThreadPoolExecutor(4) as pool:
            assert sorted(pool.map(write, range(5000))) == list(range(1, 5001))
    finally:
        sys.setswitchinterval(interval)


def test_session_is_full_before_its_partition_would_forget_a_reply():
    session = _Session(kv_pb2.OpenSessionResponse(limits={"replies_max": 1024, "idle_ms_max": 3_600_000}))
    reply_bytes = _reply_bytes(kv_pb2.WriteRequest(ops=[{"add": {"key": b"views"}}] * 20))
    assert reply_bytes == 64 + 20 * 16
    begun = [write for _ in range(1024) if (write := session.begin(kv_pb2.RequestId(), reply_bytes))]
    assert 64 << 10 < len(begun) * reply_bytes < 128 << 10
    begun[0].has_ended = True
    assert session.begin(kv_pb2.RequestId(), reply_bytes).sequence == len(begun) + 1


def test_a_burst_of_reads_keeps_to_its_places_unless_they_are_stuck():
    async def burst() -> None:
        places = Places()
        assert all([await places.take(math.inf) for _ in range(PLACES)])
        assert not await places.take(monotonic())

        first, second = (asyncio.create_task(places.take(math.inf)) for _ in range(2))
        await asyncio.sleep(0)
        places.free()
        assert await first
        assert await second, "no place is freed, so more are added"

    asyncio.run(burst())


def test_endpoints_are_normalized_or_rejected():
    assert parse_endpoints("a, http://b:1/ [::1]:2", False) == ["a:7601", "b:1", "[::1]:2"]
    assert parse_endpoints(["10.0.0.1:1,", " HTTPS://7a"], True) == ["10.0.0.1:1", "7a:7601"]
    rng, pieces = random.Random(1), ["a", "1", ":", "0", "99999", "[::1]", "http://", "/", ",", " ", "\0", "²"]
    for _ in range(5000):
        try:
            parsed = parse_endpoints("".join(rng.choices(pieces, k=rng.randrange(6))), False)
        except kv.InvalidError:
            continue
        assert parse_endpoints(parsed, False) == parsed
        assert all(0 < int(address.rpartition(":")[2]) < 65536 for address in parsed)


def test_client_leaves_the_global_random_generator_alone():
    state = random.getstate()
    kv.Client("127.0.0.1:1,127.0.0.1:2").close()
    backoff(1)
    assert random.getstate() == state


def test_errors_pass_between_processes():
    error = pickle.loads(pickle.dumps(kv.ConditionFailedError("text", 2, b"k", 7)))
    assert (str(error), error.index, error.key, error.version) == ("text", 2, b"k", 7)
