"""Operation ids and the result table, without an engine."""

import random
from collections import Counter

import pytest

from paxoskv.core import retry
from paxoskv.core.limits import Retention
from paxoskv.core.result_table import ResultTable, SoleResult, starting_at
from paxoskv.core.results import Result
from paxoskv.core.retry import WriteCopies, WriteIds


@pytest.mark.parametrize(
    "bad", [None, "", b"\0", bytes(16), bytes(18), bytes(16) + b"\2", bytes(17 + 16 * 513)], ids=type
)
def test_malformed_ids_are_rejected(bad):
    assert not retry.is_well_formed(bad)


def test_acknowledgements_are_bounded_and_sent_once_with_their_own_key():
    ids = WriteIds(2**retry.SEED_BITS - 1)
    for first in [ids.issue(b"k", 1) for _ in range(600)]:
        ids.acknowledge(b"k", first)
    other, loaded, following = ids.issue(b"other", 1), ids.issue(b"k", retry.TIMESTAMP_MAX), ids.issue(b"k", 1)
    assert len(other) == len(following) == retry.HEADER_BYTES < len(loaded)
    assert retry.is_well_formed(loaded)
    assert retry.timestamp_of(loaded) == retry.TIMESTAMP_MAX


@pytest.mark.parametrize("value", [None, bytes(64)], ids=type)
def test_a_table_stays_within_its_limits_and_keeps_the_latest_results(value):
    ids, table, result = WriteIds(0), ResultTable(), Result(0, value, 1)
    writes = [ids.issue(b"k", timestamp) for timestamp in range(1, 1000)]
    for first in writes:
        table.record(first, result)
    encoded = table.trim_and_encode(1000, Retention())
    assert len(encoded) <= Retention().table_bytes
    assert 100 < len(table.results) <= Retention().entries
    assert ResultTable(encoded).lookup(writes[-1]) == result
    assert ResultTable(encoded).check(WriteCopies(writes[0]).resend(), 1000).status == retry.REFUSED


def test_no_order_of_copies_clocks_evictions_and_collections_executes_a_write_twice():
    rng, ids, executions = random.Random(0), WriteIds(0), Counter()
    for _ in range(500):
        copies = [ids.issue(b"k", rng.randrange(1, 4000, 500)) for _ in range(4)]
        copies += [WriteCopies(first).resend() for first in copies * 2]
        rng.shuffle(copies)
        encoded = b""
        for copy in copies:
            table, now_ms = ResultTable(encoded), rng.randrange(8000)
            if table.check(copy, now_ms) is None:
                table.record(copy, Result(0, None, 1))
                executions[copy[: retry.ID_BYTES]] += 1
            encoded = table.trim_and_encode(now_ms, Retention(entries=rng.randrange(4)))
            if rng.random() < 0.1:
                encoded = starting_at(table.highest_timestamp())
    assert set(executions.values()) == {1}


def test_the_shortcut_for_a_sole_result_gives_the_same_bytes_as_the_table():
    rng, ids, result = random.Random(0), WriteIds(0), Result(0, 7, 1)
    encoded, now_ms, shortcuts, late = b"", 10_000, 0, []
    for _ in range(5000):
        now_ms += rng.choice((0, 1, 5000, -1000))
        retention = Retention(entries=rng.choice((0, 1, 2, 512)))
        copy = ids.issue(b"k", now_ms + rng.choice((0, 0, 0, -5000, -4999, 1000, 1001)))
        if rng.random() < 0.2:
            late.append(copy)
            copy = WriteCopies(copy).resend()
        elif late and rng.random() < 0.5:
            copy = late.pop()
        shortcut = SoleResult(now_ms, retention).record(encoded, copy, result)
        table = ResultTable(encoded)
        executes = table.check(copy, now_ms) is None
        if executes:
            table.record(copy, result)
        encoded = table.trim_and_encode(now_ms, retention)
        assert shortcut is None or (executes and shortcut == encoded)
        shortcuts += shortcut is not None
        if rng.random() < 0.5:
            ids.acknowledge(b"k", copy)
    assert shortcuts > 500
