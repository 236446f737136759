"""Retryable writes execute at most once across leader changes, checkpoints, snapshots and purging (L11)."""

import random

import msgspec
import pytest
from harness.mutants import Mutant, planted
from raft.purging import KEY, delete, get, idle_with_checkpoints, purging, put

from paxoskv.core import operations
from paxoskv.core.limits import Limits, Retention
from paxoskv.core.operations import Operation
from paxoskv.core.results import Result
from paxoskv.core.retry import REFUSED, WriteCopies, WriteIds
from paxoskv.raft.configuration import POSITION_BITS
from paxoskv.raft.entry import Entry, OperationBatch, decode_batch
from paxoskv.raft.machine import Base, StateMachine
from paxoskv.raft.messages import Install
from paxoskv.raft.records import Record, Records
from paxoskv.raft.retries import RESULT_LOST, Retries, decode_retries
from paxoskv.wire import raft

FIRST = WriteIds(0).issue(1)
RESENT = WriteCopies(FIRST).resend()


def append(retry):
    return Operation(operations.APPEND, KEY, b"x", deadline=1e9, retry=retry)


def test_resend_through_a_new_leader_returns_the_original_result():
    cluster = purging()
    result = cluster.run(1, append(FIRST))
    cluster.crash(1)
    assert cluster.run(2, append(RESENT)) == result
    assert cluster.run(3, get()).value == b"x"


def test_failed_condition_is_not_evaluated_again():
    cluster = purging()
    cluster.run(1, put(b"old"))
    first, resent = put(b"new", 0), put(b"new", 0)
    first.retry, resent.retry = FIRST, RESENT
    result = cluster.run(1, resent)
    assert result.status == operations.CONDITION_FAILED
    cluster.run(1, delete())
    assert cluster.run(2, first) == result
    assert cluster.run(3, get()).value is None


def test_result_survives_a_snapshot_a_purge_and_a_restart():
    cluster = purging()
    cluster.crash(3)
    result = cluster.run(1, append(FIRST))
    cluster.run(1, delete())
    cluster.restart(3)
    idle_with_checkpoints(cluster)
    assert cluster.engine(3).follower.counters["snapshots_taken"]
    assert KEY not in cluster.nodes[3].disk.records
    cluster.crash(3)
    cluster.restart(3)
    assert cluster.run(3, append(RESENT)) == result
    assert cluster.run(3, get()).value is None


def random_batches(rng, kind):
    ids, copies = WriteIds(0), []
    for serial in range(20):
        key = rng.choice((b"a", b"b"))
        first = ids.issue(serial + rng.randint(1, 4))
        both = (first, WriteCopies(first).resend())
        copies += [(serial + rng.uniform(0, 8), key, bytes([serial]), retry) for retry in both]
    copies.sort()
    for number in range(10):
        _, keys, values, retries = zip(*copies[4 * number : 4 * number + 4], strict=True)
        yield OperationBatch(1, 1, number + 1, bytes([kind]) * 4, keys, values, (), (), retries=retries)


def apply_stepwise(machine, batches):
    """Return the base and the records after every write."""
    states = []
    while machine.applied < len(batches):
        machine.bytes_left = 0
        machine.apply(machine.applied + 1, Entry(1, 1000, 0, [batches[machine.applied]]))
        records = sorted((each.key, each.value, each.version) for each in machine.records.resident.values())
        states.append((machine.base(), records))
    return states


def apply_each_prefix(machine, batches):
    """Return the base and the records after every entry."""
    states = []
    for index, batch in enumerate(batches, 1):
        machine.apply(index, Entry(1, 1000, 0, [batch]))
        records = sorted((each.key, each.value, each.version) for each in machine.records.resident.values())
        states.append((machine.base(), records))
    return states


def test_plain_puts_leave_the_same_state_as_puts_that_are_evaluated():
    """Replicas of different releases must agree on the tables. An expiry of NEVER avoids the shortcut."""
    for seed in range(30):
        plain = list(random_batches(random.Random(seed), operations.PUT))
        never = [operations.NEVER] * 4
        evaluated = [
            OperationBatch(1, 1, each.number, each.kinds, each.keys, each.arguments, (), never, retries=each.retries)
            for each in plain
        ]
        # A node that replays over newer records, or from a base within an entry, skips some executions.
        for saved_version, newer in ((0, 0), (5 << POSITION_BITS | 2, 0), (0, 5 << POSITION_BITS | 2)):
            states = []
            for batches in (plain, evaluated):
                machine = StateMachine(2, 1, Records(1 << 20, 0), Retention(entries=seed % 4))
                machine.records.add(Record(b"a", b"newer", newer))
                machine.retries.check(b"a", FIRST, 1, 0)
                machine.retries.version = saved_version
                states.append(apply_each_prefix(machine, batches))
            assert states[0] == states[1]


def test_replay_from_any_base_over_newer_records_reaches_the_same_state():
    for seed in range(30):
        rng = random.Random(seed)
        batches, retention = list(random_batches(rng, operations.APPEND)), Retention(entries=seed % 4)
        states = apply_stepwise(StateMachine(1, 1, Records(1 << 20, 0), retention), batches)
        final = states[-1][1]
        assert all(len(set(value)) == len(value) for _, value, _ in final), "a write executed twice"
        for step, (base, _) in enumerate(states[:-1]):
            machine = StateMachine(2, 1, Records(1 << 20, 0), retention)
            for fields in rng.choice(states[step : step + 4])[1]:
                machine.records.add(Record(*fields))
            machine.rebase(base)
            assert apply_stepwise(machine, batches)[-1][1] == final


def test_full_tables_fit_in_the_smallest_frame_and_keep_the_newest_results():
    retries, ids = Retries(Retention().entries), WriteIds(0)
    result = Result(operations.OK, bytes(64), 2**62, 2**42)
    writes = [(b"%d" % number, WriteCopies(ids.issue(number)).resend()) for number in range(1, 40_000)]
    for version, (key, retry) in enumerate(writes, 1):
        assert retries.check(key, retry, version, version) is None
        retries.record(key, retry, version, result)
    encoded = raft.CODEC.encode(Install(1, 1, 1, 0, Base(1, 1, (), None, retries.encode())))
    assert len(encoded) < Limits(value_bytes_max=1).frame_bytes_max
    retries.restore(raft.CODEC.decode(encoded).base.retries)
    assert retries.check(*writes[0], 50_000, 0).status == REFUSED
    assert retries.check(*writes[20_000], 50_001, 0) == RESULT_LOST
    assert retries.check(*writes[-1], 50_002, 0) == result


@pytest.mark.parametrize("retries", [[b"short"], [1], [FIRST, FIRST], FIRST])
def test_malformed_retry_column_is_rejected(retries):
    with pytest.raises(ValueError, match=r"retry id|columns"):
        decode_batch(OperationBatch(1, 1, 1, bytes([operations.PUT]), [KEY], [b"v"], (), (), retries=retries).encoded)


@pytest.mark.parametrize("table", [1, (0, b"", b"", b"", [], []), (0, bytes(6), bytes(6), bytes(16), [1], [])])
def test_malformed_table_is_rejected(table):
    with pytest.raises(ValueError, match="malformed result table"):
        decode_retries(msgspec.msgpack.encode((1, [table])))


_MACHINE = "paxoskv.raft.machine:StateMachine."
_RETRIES = "paxoskv.raft.retries:"
_REPLAY = test_replay_from_any_base_over_newer_records_reaches_the_same_state
MUTANTS = {
    Mutant(
        "base omits the tables", "L11", _MACHINE + "base", "self.retries.encode()", "b''"
    ): test_result_survives_a_snapshot_a_purge_and_a_restart,
    Mutant(
        "failures are not recorded", "R5", _MACHINE + "_report", "if retry:", "if retry and not result.status:"
    ): test_failed_condition_is_not_evaluated_again,
    Mutant("replay omits skipped writes", "L11", _MACHINE + "_evaluate", "if retry:", "if False:"): _REPLAY,
    Mutant(
        "partial entry is checked twice", "L11", _RETRIES + "Retries.check", "version <= self.version", "False"
    ): _REPLAY,
    Mutant(
        "partial entry's puts are recorded twice",
        "L11",
        _RETRIES + "Retries.record_first_copy",
        "version <= self.version",
        "False",
    ): test_plain_puts_leave_the_same_state_as_puts_that_are_evaluated,
    Mutant(
        "a skipped put records a result", "L12", _MACHINE + "_evaluate", "and record.version < version", ""
    ): test_plain_puts_leave_the_same_state_as_puts_that_are_evaluated,
    Mutant("base omits resent marks", "L11", _RETRIES + "_save", "set(table.resent)", "set()"): _REPLAY,
}


@pytest.mark.parametrize("mutant", MUTANTS, ids=str)
def test_mutant_is_caught(mutant):
    with planted(mutant), pytest.raises(AssertionError):
        MUTANTS[mutant]()
