"""Operation ids and the result table, without an engine."""

import random
from collections import Counter

import pytest
from harness.mutants import Mutant, planted

from paxoskv.core import retry
from paxoskv.core.limits import Retention
from paxoskv.core.operations import COMMITTED
from paxoskv.core.result_table import FirstCopies, ResultTable, latest_timestamp, starting_at
from paxoskv.core.results import Result
from paxoskv.core.retry import WriteCopies, WriteIds


@pytest.mark.parametrize(
    "bad", [None, "", b"\0", bytes(16), bytes(18), bytes(16) + b"\2", bytes(17 + 16 * 513)], ids=type
)
def test_malformed_ids_are_rejected(bad):
    assert not retry.is_well_formed(bad)


def test_acknowledgements_are_bounded_and_sent_once_with_their_own_key():
    ids, settled = WriteIds(2**retry.SEED_BITS - 1), retry.SettledIds()
    settled.add([(b"k", ids.issue(1)[: retry.ID_BYTES]) for _ in range(600)], 0)
    for unchanged in (b"", b"malformed", ids.issue(1) + bytes(retry.ID_BYTES)):
        assert settled.attach(b"k", unchanged) == unchanged
    other, loaded, following = [settled.attach(key, ids.issue(retry.TIMESTAMP_MAX)) for key in (b"other", b"k", b"k")]
    assert len(other) == len(following) == retry.HEADER_BYTES < len(loaded)
    assert retry.is_well_formed(loaded)
    assert retry.timestamp_of(loaded) == retry.TIMESTAMP_MAX


@pytest.mark.parametrize("value", [None, bytes(64)], ids=type)
def test_a_table_stays_within_its_limits_and_keeps_the_latest_results(value):
    ids, table, result = WriteIds(0), ResultTable(), Result(0, value, 1)
    writes = [ids.issue(timestamp) for timestamp in range(1, 1000)]
    for first in writes:
        table.record(first, result)
    encoded = table.trim_and_encode(1000, Retention())
    assert len(encoded) <= Retention().table_bytes
    assert 100 < len(table.results) <= Retention().entries
    assert ResultTable(encoded).lookup(writes[-1]) == result
    assert ResultTable(encoded).check(WriteCopies(writes[0]).resend(), 1000).status == retry.REFUSED


@pytest.mark.parametrize(
    ("sizes", "ids_min", "outcomes_min"),
    [([35] * 600, 512, 512), ([64] * 600, 400, 400), ([1024] * 600, 512, 16), ([64] * 600 + [1024] * 20, 250, 16)],
    ids=["short", "longest that is never dropped", "long", "long after short"],
)
def test_a_full_table_keeps_hundreds_of_ids_and_the_latest_outcomes(sizes, ids_min, outcomes_min):
    ids, table = WriteIds(0), ResultTable()
    for size in sizes:
        table.record(retry.with_digest(ids.issue(1), b""), Result(COMMITTED, bytes(size), 0))
    encoded = table.trim_and_encode(1000, Retention())
    assert len(encoded) <= Retention().table_bytes < 2**16
    kept = ResultTable(encoded)
    assert len(kept.results) == len(kept.resent) == len(kept.stamps) >= ids_min
    assert [len(each.value) for each in kept.results.values()][-outcomes_min:] == sizes[-outcomes_min:]


def test_no_order_of_copies_clocks_evictions_and_collections_executes_a_write_twice():
    rng, ids, executions = random.Random(0), WriteIds(0), Counter()
    for _ in range(500):
        copies = [ids.issue(rng.randrange(1, 4000, 500)) for _ in range(4)]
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


def random_copies():
    """Yield copies of three clients' writes on one key, with the time: late, repeated, resent and with odd clocks."""
    rng, now_ms, late = random.Random(0), 10_000, []
    clients = [(WriteIds(number << 32), retry.SettledIds()) for number in range(3)]
    for _ in range(4000):
        now_ms += rng.choice((0, 0, 1, 5000, -1000))
        ids, settled = clients[rng.choice((0, 0, 0, 1, 2))]
        copy = settled.attach(b"k", ids.issue(now_ms + rng.choice((0, 0, 0, 0, -5000, -4999, 1000, 1001))))
        if rng.random() < 0.2:
            late.append(copy)
            copy = rng.choice((copy, WriteCopies(copy).resend()))
        elif late and rng.random() < 0.3:
            copy = late.pop()
        yield copy, now_ms, rng
        if rng.random() < 0.7:
            settled.add([(b"k", copy[: retry.ID_BYTES])], 0)


def test_the_shortcut_for_encoded_tables_gives_the_same_bytes_as_the_table():
    encoded, shortcuts = b"", Counter()
    for copy, now_ms, rng in random_copies():
        result = Result(0, rng.choice((7, 7, 7, None, bytes(65))), 1)
        retention = Retention(entries=rng.choice((0, 1, 2, 512, 512)), table_bytes=rng.choice((70, 16_384)))
        shortcut, entries = FirstCopies(now_ms, retention).record(encoded, copy, result)
        table = ResultTable(encoded)
        executes = table.check(copy, now_ms) is None
        if executes:
            table.record(copy, result)
        encoded = table.trim_and_encode(now_ms, retention)
        assert not entries or (executes and (shortcut, entries) == (encoded, len(table.results)))
        shortcuts[min(entries, 2)] += 1
    assert min(shortcuts[1], shortcuts[2]) > 100


def test_recording_a_first_copy_at_once_equals_checking_and_recording_it():
    table, shortcuts = ResultTable(), 0
    for version, (copy, now_ms, rng) in enumerate(random_copies()):
        before, result = table.encode(), Result(0, None, version)
        quick = ResultTable(before)
        is_recorded = quick.record_first_copy(copy, result, latest_timestamp(now_ms))
        executes = table.check(copy, now_ms) is None
        if executes:
            table.record(copy, result)
        assert executes or not is_recorded
        assert quick.encode() == (table.encode() if is_recorded else before)
        shortcuts += is_recorded
        table.trim(now_ms, Retention(entries=rng.choice((0, 2, 512))))
    assert shortcuts > 500


def test_evicting_several_entries_equals_evicting_each():
    table = ResultTable()
    for copy, now_ms, rng in random_copies():
        if table.check(copy, now_ms) is None:
            table.record(copy, Result(0, None, 1))
        if len(table.results) > 6:
            count, expected = rng.randint(1, 7), ResultTable(table.encode())
            for operation_id in list(expected.results)[:count]:
                expected.evict(operation_id)
            table.evict_earliest(count)
            assert table.encode() == expected.encode()


def mutants(where, test, *conditions):
    """Each mutant removes one condition."""
    where = f"paxoskv.core.result_table:{where}"
    return [pytest.param(Mutant(old, rule, where, old, new), test, id=old) for rule, old, new in conditions]


@pytest.mark.parametrize(
    ("mutant", "test"),
    [
        *mutants(
            "FirstCopies.record",
            test_the_shortcut_for_encoded_tables_gives_the_same_bytes_as_the_table,
            ("R1", "or retry[ID_BYTES]", ""),
            ("R3", "or operation_id in results", ""),
            ("R4", "timestamp <= watermarks[TIMESTAMP_BYTES:]", "False"),
            ("R7", "if resent or", "if"),
            ("R7", "watermarks = max(", "max("),
            ("R8", "and encoded[-ID_BYTES:] != acknowledged", ""),
            ("R13", "<= self._latest", ""),
        ),
        *mutants(
            "ResultTable.record_first_copy",
            test_recording_a_first_copy_at_once_equals_checking_and_recording_it,
            ("R1", "retry[ID_BYTES] or", ""),
            ("R3", "operation_id in results or", ""),
            ("R4", "self.evicted_resent <", ""),
            ("R8", "or acknowledged in self.resent", ""),
            ("R13", "<= latest", ""),
        ),
        *mutants(
            "ResultTable.evict_earliest",
            test_evicting_several_entries_equals_evicting_each,
            ("R7", "self.evict(highest)", "pass"),
            ("R7", "self.evict(operation_id)", "self.resent.remove(operation_id)"),
        ),
    ],
)
def test_each_condition_of_the_shortcuts_is_needed(mutant, test):
    with planted(mutant), pytest.raises(AssertionError):
        test()
