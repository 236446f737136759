"""Guards in Raft mode: replay after a fuzzy checkpoint, and snapshots (docs/internals/transactions.md)."""

from harness.guards import START_MS, RaftCluster, acquire, commit, evict, release
from harness.moves import KEY
from harness.rules import Rules

from paxoskv.core.guard_operations import Receipt
from paxoskv.core.operations import APPEND, COMMITTED, LOCKED, PUT, Operation
from paxoskv.core.retry import WriteIds, as_resend, next_id
from paxoskv.raft.configuration import POSITION_BITS
from paxoskv.raft.entry import Entry, OperationBatch
from paxoskv.raft.machine import StateMachine
from paxoskv.raft.records import Record, Records, parse

MACHINE = "raft.machine:StateMachine."
FIRST = WriteIds(0).issue(START_MS)
rules = Rules()
catches = rules.catches


def version_of(index):
    return index << POSITION_BITS | 1


def append(suffix, retry=b""):
    return Operation(APPEND, KEY, suffix, retry=retry)


def apply_log(machine, log):
    """Apply the rest of a log that has one (origin, operation) per entry. Returns each base and stored record."""
    states = []
    while machine.applied < len(log):
        index = machine.applied + 1
        origin, operation = log[index - 1]
        number = [each for each, _ in log[:index]].count(origin)
        retries = [operation.retry] if operation.retry else ()
        batch = OperationBatch(
            origin, 1, number, bytes([operation.kind]), [KEY], [operation.argument], (), (), retries=retries
        )
        machine.apply(index, Entry(1, 1000, START_MS, [batch]))
        states.append((machine.base(), machine.records.resident[KEY].to_blob()))
    return states


def value_after_every_replay(log):
    """Replay from each base over each later state of the record, and return the value on which all must agree."""
    states = apply_log(StateMachine(1, 1, Records(1 << 20, 0)), log)
    final = states[-1][1]
    for start, (base, _) in enumerate(states[:-1]):
        for _, blob in states[start:]:
            machine = StateMachine(2, 1, Records(1 << 20, 0))
            machine.records.add(Record(KEY, *parse(blob)))
            machine.rebase(base)
            assert apply_log(machine, log)[-1][1] == final
    return parse(final)[0]


@catches(
    "X22",
    "guard_keeps_record_version",
    MACHINE + "_apply_guarded",
    "cell.value, version, cell.expires_at",
    "cell.value, version if cell.modified != modified else record.version, cell.expires_at",
)
def test_replay_skips_the_changes_of_a_guard_that_the_record_has():
    log = [
        (1, append(b"a")),
        (1, acquire()),
        (1, release(version_of(2))),
        (2, acquire()),
        (3, append(b"refused")),
        (2, commit(version_of(4), b"b")),
        (2, evict(version_of(5))),
        (1, append(b"c")),
        (3, acquire()),
    ]
    assert value_after_every_replay(log) == b"bc"


REFUSAL_NOT_STORED = (
    MACHINE + "_report",
    "if retry:",
    "if retry and result.status not in (operations.LOCKED, operations.ABORTED):",
)


@catches("X11", "refusal_not_stored", *REFUSAL_NOT_STORED)
def test_replay_agrees_on_the_copies_of_a_refused_write():
    log = [
        (1, append(b"a")),
        (1, acquire()),
        (2, append(b"x", FIRST)),
        (1, release(version_of(2))),
        (1, evict(version_of(3))),
        (3, append(b"x", as_resend(FIRST))),
        (3, append(b"x", next_id(as_resend(FIRST)))),
        (2, append(b"x", next_id(FIRST))),
    ]
    assert value_after_every_replay(log) == b"ax"


@catches("X11", "abort_not_stored", *REFUSAL_NOT_STORED)
def test_replay_agrees_on_the_copies_of_an_aborted_commit():
    log = [
        (1, acquire()),
        (2, release(version_of(1))),
        (1, commit(version_of(1), b"aborted", retry=FIRST)),
        (2, acquire()),
        (2, commit(version_of(4), b"used id", retry=as_resend(FIRST))),
        (2, commit(version_of(4), b"next id", retry=next_id(as_resend(FIRST)))),
    ]
    assert value_after_every_replay(log) == b"next id"


@catches(
    "X25",
    "receipts_after_skip",
    MACHINE + "_evaluate",
    "retries.store_receipts(",
    "record.version < version and retries.store_receipts(",
)
def test_replay_stores_the_receipts_of_a_release_that_it_skips():
    log = [
        (1, append(b"a")),
        (1, acquire()),
        (1, release(version_of(2), receipts=(Receipt(FIRST, True, b"outcome"),))),
        (2, acquire()),
        (2, commit(version_of(4), b"twice", retry=as_resend(FIRST))),
    ]
    assert value_after_every_replay(log) == b"a"


@catches(
    "X1",
    "snapshot_drops_guard",
    "raft.records:Records.put",
    "record = self.resident",
    "guarded = None\n    record = self.resident",
)
def test_a_snapshot_carries_locks_and_the_versions_of_values():
    cluster = RaftCluster()
    cluster.execute(1, Operation(PUT, KEY, b"old"))
    cluster.crash(3)
    names = {key: cluster.lock(1, key) for key in (KEY, b"absent")}
    expected = [cluster.inspect(1, key) for key in names]
    cluster.restart(3)
    cluster.idle(1.0)
    assert cluster.engine(3).follower.counters["snapshots_taken"]
    assert [cluster.inspect(3, key) for key in names] == expected
    assert cluster.execute(3, Operation(PUT, KEY, b"refused")).status == LOCKED
    assert cluster.execute(3, commit(names[KEY], b"new")).status == COMMITTED


test_each_mutant_is_caught = rules.mutant_test()
