"""Runs every short transaction body against a plain model, as `tests/sim/tests/programs` does for Rust.

Each run reads a busy key, learns of a new write, and reads that write's row. The row must have the number of that write.
"""

import asyncio
import itertools
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import pytest

import kontiki_kv as kv
from kontiki_kv import aio

CONFLICTS_BEFORE_SNAPSHOT = 2
ALWAYS = 1000
RUNS_MAX = 5
THROUGH_CLIENT = ["own put", "get", "scan", "nested transaction", "failed condition", "watch"]
ELSEWHERE = ["other thread", "other client"]
READS = {
    "get": lambda tx, prefix, key: tx.get(key),
    "scan": lambda tx, prefix, key: max(tx.scan(prefix), default=None),
    "limited scan": lambda tx, prefix, key: max(tx.scan(prefix, reverse=True, limit=1), default=None),
}


class OwnError(Exception):
    pass


@pytest.fixture
def other(kontiki_node, kontiki_namespace):
    with kv.Client(kontiki_node.address, timeout=120) as client:
        yield client.namespace(kontiki_namespace)


def learn(source, db, other, watch, key, value):
    if source == "own put":
        db.put(key, value)
    elif source == "other thread":
        with ThreadPoolExecutor(1) as pool:
            pool.submit(db.put, key, value).result()
    else:
        other.put(key, value)

    if source == "get":
        db.get(key)
    elif source == "scan":
        list(db.scan(key))
    elif source == "nested transaction":
        db.transact(lambda nested: nested.get(key))
    elif source == "failed condition":
        with pytest.raises(kv.ConditionFailedError):
            db.write(kv.Batch().if_absent(key).delete(key))
    elif source == "watch":
        next(event for update in watch for event in update.events if (event.key, event.value) == (key, value))


def run_program(db, other, watch, prefix, source, between, conflicts, ending, read, moves):
    """Returns what each run has read, and the run whose result or error the caller gets."""
    answers = []

    def body(tx):
        run = len(answers)
        assert run < RUNS_MAX
        value = b"%d" % run
        key = prefix + (value if moves else b"row")

        if not between:
            with tx.outside():
                learn(source, db, other, watch, key, value)
        tx.get("busy")
        if between:
            with tx.outside():
                learn(source, db, other, watch, key, value)
        row = READS[read](tx, prefix, key)
        answers.append(row and int(row.value))

        if run < conflicts:
            other.put("busy", value)
        db.get("busy")
        if ending == "commit":
            tx.put("result", value)
        if ending == "own error":
            raise OwnError(run)
        return run

    try:
        return answers, db.transact(body)
    except OwnError as error:
        return answers, error.args[0]


@pytest.mark.parametrize("source", THROUGH_CLIENT + ELSEWHERE)
def test_generated_programs_get_the_answers_of_the_model(kontiki_client, other, source):
    db = kontiki_client.with_timeout(600)
    ways_to_read = itertools.cycle([*itertools.product(READS, [False, True]), ("get", False)])
    shapes = itertools.product([False, True], [0, 1, 2, 3, ALWAYS], ["commit", "no writes", "own error"])

    with closing(db.watch("rows/")) as watch:
        next(watch)
        for number, ((between, conflicts, ending), (read, moves)) in enumerate(zip(shapes, ways_to_read, strict=False)):
            is_reader = ending != "commit"
            if conflicts == ALWAYS and (not is_reader or (between and source in THROUGH_CLIENT)):
                continue  # No snapshot helps such a body, so it conflicts until its timeout.

            program = (source, between, conflicts, ending, read, moves)
            answers, last = run_program(db, other, watch, b"rows/%d/" % number, *program)
            for run, answer in enumerate(answers):
                may_be_hidden = run >= CONFLICTS_BEFORE_SNAPSHOT and between and source in ELSEWHERE
                assert answer == run or (may_be_hidden and answer in (None, run - 1)), (program, answers)
            assert last == len(answers) - 1, (program, answers)
            assert last >= min(conflicts, CONFLICTS_BEFORE_SNAPSHOT), (program, answers)
            assert ending != "commit" or (answers[last] == last and last >= conflicts), (program, answers)


@pytest.mark.parametrize("limit", [None, 1])
def test_each_returned_version_serves_a_watch_and_a_condition(kontiki_client, other, limit):
    db = kontiki_client
    db.put("a", "")
    of_put = db.put("z", "old")
    of_row = db.transact(lambda tx: tx.get("z")).version
    scan = db.scan(limit=limit)
    list(scan)

    written = other.write(kv.Batch().if_version("z", of_row).put("z", "new")).version
    with pytest.raises(kv.ConditionFailedError):
        db.write(kv.Batch().if_version("z", of_put).put("z", "lost"))
    for version in (of_put, of_row, scan.version):
        with closing(db.watch(after=version)) as watch:
            assert next(event for update in watch for event in update.events).version == written


def test_concurrent_first_reads_share_one_snapshot(kontiki_node, kontiki_namespace, other):
    async def body(tx):
        runs.append(await asyncio.gather(tx.get("a"), tx.get("z")))
        assert len(runs) <= CONFLICTS_BEFORE_SNAPSHOT + 1
        other.write(kv.Batch().add("a").add("z"))

    async def main():
        async with aio.Client(kontiki_node.address, timeout=600) as client:
            await (await client.namespace(kontiki_namespace)).transact(body)

    runs = []
    asyncio.run(main())
    assert [row.value for row in runs[-1]] == [b"2", b"2"]
