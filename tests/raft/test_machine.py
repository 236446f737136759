"""Entries whose records do not fit into memory together are applied in parts."""

from paxoskv.core import operations
from paxoskv.core.results import Result
from paxoskv.raft.configuration import POSITION_BITS
from paxoskv.raft.entry import Entry, OperationBatch
from paxoskv.raft.machine import ALREADY_APPLIED, StateMachine
from paxoskv.raft.records import Record, Records

KEYS = (b"a", b"b", b"c")


def create_machine(node: int = 1) -> StateMachine:
    """Create a state machine whose storage is not empty."""
    records = Records(1 << 20)
    records.complete = False
    return StateMachine(node, 1, records)


def deletes(number: int, origin: int = 1) -> OperationBatch:
    return OperationBatch(origin, 1, number, bytes([operations.DELETE]) * 3, KEYS, (None,) * 3, (), ())


def test_entry_resumes_after_a_missing_record_loads() -> None:
    """Otherwise one entry that deletes many large values would exhaust memory on every node, and again on replay."""
    machine = create_machine()
    entry = Entry(1, 1000, 0, (deletes(1), deletes(1, origin=2)))
    for key in KEYS:
        assert machine.apply(1, entry) is None
        assert machine.missing_keys(entry)[0] == key
        assert machine.base().sessions == (), "sessions change only once the whole entry is applied"
        machine.records.add(Record(key, b"value", 1))
    found = machine.apply(1, entry)
    assert found is not None
    [(number, results)] = found
    assert number == 1
    assert results == [Result(operations.OK, None, 0)] * 3
    assert machine.applied == 1
    assert machine.applied_operations == 6
    assert [machine.records.resident[key].version for key in KEYS] == [1 << POSITION_BITS | at for at in (1, 2, 3)]


def test_partly_applied_operations_are_skipped_after_a_snapshot() -> None:
    machine = create_machine()
    entry = Entry(1, 1000, 0, (deletes(1),))
    machine.records.add(Record(b"a", b"value", 1))
    assert machine.apply(1, entry) is None
    machine.rebase(machine.base())
    for key in KEYS[1:]:
        machine.records.add(Record(key, b"value", 1))
    assert machine.apply(1, entry) == [(1, [ALREADY_APPLIED, *[Result(operations.OK, None, 0)] * 2])]
