"""Record encoding, eviction and memory accounting."""

import gc
import tracemalloc

import pytest

from paxoskv.core.blanks import encode_blank
from paxoskv.core.records.cache import DIRTY
from paxoskv.paxos import register
from paxoskv.paxos.records import RECORD_BYTES, Record, Records

VALUE_BYTES = 64


def encoded() -> bytes:
    made = register.Register()
    made.value = bytes(VALUE_BYTES)
    made.lineage = {1: (1 << 40, 1 << 40), 2: (2 << 40, 2 << 40)}
    return register.encode(made)


COST = RECORD_BYTES + len(b"key000000") + len(encoded())


def filled(cache_bytes: int, count: int) -> Records:
    records = Records(cache_bytes)
    for number in range(count):
        record = Record(b"key%06d" % number)
        record.register = encoded()
        records.admit(record.key, record.to_blob())
    return records


def test_a_record_round_trips() -> None:
    record = Record(b"k")
    record.promised = 5
    again = Record.from_blob(b"k", record.to_blob())
    assert (again.promised, again.accepted, again.register) == (5, 0, b"")


@pytest.mark.parametrize("blob", [b"", b"123", bytes(15), bytes(16) + b"\x05", encode_blank(5)])
def test_a_damaged_record_is_refused(blob: bytes) -> None:
    with pytest.raises(ValueError, match=r"damaged|register"):
        Record.from_blob(b"k", blob)


def test_eviction_keeps_dirty_and_busy_records_and_meets_the_limit() -> None:
    records = filled(50 * COST, 100)
    dirty = records.resident[b"key000001"]
    dirty.state = DIRTY
    busy = records.resident[b"key000002"]
    busy.busy = True
    for _ in range(3):
        records.evict()
    assert records.bytes <= records.cache_bytes
    assert records.resident[b"key000001"] is dirty
    assert records.resident[b"key000002"] is busy
    assert not records.complete


def test_a_record_that_was_used_gets_a_second_chance() -> None:
    records = filled(10 * COST, 10)
    records.evict()
    for record in records.resident.values():
        record.used = False
    records.resident[b"key000000"].used = True
    records.cache_bytes = 9 * COST
    records.evict()
    assert b"key000000" in records.resident


def test_a_checkpoint_writes_dirty_records_once_and_later_changes_again() -> None:
    records = filled(1 << 20, 5)
    for record in records.resident.values():
        record.state = DIRTY
        records.dirty[record.key] = record
    assert records.begin_checkpoint() == 5
    first = records.checkpoint_slice(2)
    assert [key for key, _ in first] == [b"key000000", b"key000001"]
    again = records.resident[b"key000000"]
    again.state = DIRTY
    records.dirty[again.key] = again
    records.flushed([key for key, _ in first])
    rest = records.checkpoint_slice(10)
    records.flushed([key for key, _ in rest])
    assert len(rest) == 3
    assert list(records.dirty) == [b"key000000"]


def test_memory_accounting_matches_the_real_cost_of_a_key() -> None:
    """The overhead is under 450 bytes and no more than the cache counts."""
    count = 20_000
    filled(1 << 30, 100)
    gc.collect()
    tracemalloc.start()
    try:
        records = filled(1 << 30, count)
        gc.collect()
        used, _ = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    over = used / count - len(b"key000000") - VALUE_BYTES
    assert over < 450
    assert used <= records.bytes * 1.1
