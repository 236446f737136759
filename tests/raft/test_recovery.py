"""Crash recovery from every possible disk state (the paper's figure 2, persistent state)."""

import random
from typing import Any

import pytest
from harness.raft import Cluster

from paxoskv.core import operations
from paxoskv.core.cluster.map import ClusterMap
from paxoskv.core.limits import Capacity
from paxoskv.core.operations import Operation
from paxoskv.raft import messages
from paxoskv.raft.checkpoint import BASE_KEY
from paxoskv.raft.configuration import POSITION_BITS
from paxoskv.raft.engine import RaftEngine
from paxoskv.raft.entry import Entry, OperationBatch
from paxoskv.raft.machine import Base
from paxoskv.raft.records import Record


def put(key: bytes, value: bytes) -> Operation:
    return Operation(operations.PUT, key, value, deadline=1e9)


def read_value(cluster: Cluster, number: int, key: bytes = b"k") -> bytes | None:
    return cluster.run(number, Operation(operations.GET, key, deadline=1e9)).value  # type: ignore[return-value]


def test_term_vote_and_log_are_recovered() -> None:
    cluster = Cluster()
    cluster.elect(1)
    cluster.run(1, put(b"k", b"v"))
    cluster.settle()
    before = cluster.engine(2)
    cluster.crash(2, notice=False)
    cluster.restart(2)
    after = cluster.engine(2)
    assert (after.election.term, after.election.vote) == (before.election.term, before.election.vote)
    assert (after.log.last_index, after.log.last_term) == (before.log.last_index, before.log.last_term)


def test_recovery_applies_the_log_before_an_incremental_snapshot() -> None:
    """The snapshot holds only changes after entry 2, whose commit was announced by a heartbeat and never journaled."""
    engine = RaftEngine(2, 2, ClusterMap.of((1, 2, 3)), random.Random(1), stored=0)
    batch = OperationBatch(1, 1, 1, bytes([operations.INCR]), [b"k"], [5], (), ())
    log = [Entry(1, 1 << 20, 0, ()), Entry(1, 1 << 20, 0, [batch])]
    other = Record(b"other", b"v", 3 << POSITION_BITS | 1)
    rows = [
        [messages.Append(1, 0, 0, 0, 0, log)],
        [messages.Chunk(1, 1, 1, 3, (b"other",), (other.to_blob(),))],
        [messages.Install(1, 1, 2, 2, Base(3, 1, ((1, 1, 2),)))],
    ]
    for row in [[], *rows]:
        assert engine.recover(row) == []
    assert engine.machine.applied == 3
    assert engine.records.resident[b"other"].value == b"v"
    assert engine.records.resident[b"k"].value == b"5"


def test_recovery_applies_only_committed_entries() -> None:
    cluster = Cluster()
    cluster.elect(1)
    cluster.run(1, put(b"k", b"v"))
    cluster.settle()
    cluster.submit(1, put(b"k", b"w"))
    cluster.deliver_link(1, 2)
    cluster.commit(2)
    cluster.crash(2)
    cluster.restart(2)
    engine = cluster.engine(2)
    assert engine.log.last_index == 3
    assert engine.machine.applied == 2, "entry 3 is not committed"
    assert engine.records.resident[b"k"].value == b"v"


@pytest.mark.parametrize("rows", range(6))
def test_any_journal_prefix_is_recoverable(rows: int) -> None:
    """Rows reach the disk in order, so a crash leaves a prefix."""
    cluster = Cluster()
    cluster.elect(1)
    for number in range(5):
        cluster.submit(1, put(b"k", b"%d" % number))
        cluster.deliver_link(1, 2)
        cluster.deliver_link(1, 3)
    queued = len(cluster.nodes[2].disk.queued)
    assert queued == 5
    cluster.crash(2, committed=rows)
    cluster.restart(2)
    assert cluster.engine(2).log.last_index == 1 + rows
    cluster.settle()
    assert read_value(cluster, 2) == b"4"


def test_replay_repeats_a_truncation() -> None:
    cluster = Cluster()
    cluster.elect(1)
    term = cluster.engine(2).election.term
    entry = cluster.engine(1).log.at(1)
    cluster.inject(1, 2, messages.Append(term, 1, term, 1, 0, [entry, entry, entry]))
    cluster.commit(2)
    entry = type(entry)(term + 1, 1 << 20, 0, ())
    cluster.inject(3, 2, messages.Append(term + 1, 2, term, 1, 0, [entry]))
    cluster.commit(2)
    cluster.crash(2)
    cluster.restart(2)
    log = cluster.engine(2).log
    assert [log.term_at(index) for index in range(1, log.last_index + 1)] == [term, term, term + 1]


@pytest.mark.parametrize("steps", range(8))
def test_a_crash_in_the_middle_of_a_checkpoint_loses_nothing(steps: int) -> None:
    """The crash comes between slices, before or after the base, or before or after the trim (L12)."""
    cluster = Cluster()
    cluster.elect(1)
    for number in range(8):
        cluster.run(1, put(b"k%d" % number, b"old"))
    cluster.checkpoint(1)
    for number in range(8):
        cluster.run(1, put(b"k%d" % number, b"new"))
    cluster.run(1, Operation(operations.INCR, b"n", 1, deadline=1e9))
    for _ in range(steps):
        cluster.step_checkpoint(1)
        cluster.run(1, Operation(operations.INCR, b"n", 1, deadline=1e9))
    cluster.settle()
    cluster.crash(1)
    cluster.restart(1)
    cluster.settle()
    assert [read_value(cluster, 1, b"k%d" % number) for number in range(8)] == [b"new"] * 8
    assert read_value(cluster, 1, b"n") == b"%d" % (1 + steps)


def test_base_preserves_term_vote_and_tail_after_trimming() -> None:
    cluster = Cluster()
    cluster.elect(1)
    cluster.run(1, put(b"k", b"v"))
    cluster.settle()
    cluster.submit(1, put(b"k", b"w"))
    cluster.commit(1)
    cluster.packets.clear()
    cluster.checkpoint(1)
    engine = cluster.engine(1)
    assert not cluster.nodes[1].disk.rows
    assert BASE_KEY in cluster.nodes[1].disk.records
    before = (engine.election.term, engine.election.vote, engine.log.last_index)
    cluster.crash(1)
    cluster.restart(1)
    engine = cluster.engine(1)
    assert (engine.election.term, engine.election.vote, engine.log.last_index) == before
    assert engine.log.last_index == engine.machine.applied + 1


@pytest.mark.parametrize("seed", range(20))
def test_acknowledged_writes_survive_repeated_full_crashes(seed: int) -> None:
    rng = random.Random(seed)
    cluster = Cluster(seed=seed, log_bytes=rng.choice((0, 1 << 25)))
    acknowledged = 0
    for _ in range(6):
        cluster.settle(10.0, until=lambda: bool(cluster.leader()))
        wanted = [Operation(operations.INCR, b"n", 1, deadline=1e9) for _ in range(rng.randint(1, 5))]
        for operation in wanted:
            cluster.submit(rng.choice(cluster.up), operation)
        for _ in range(rng.randint(0, 60)):
            step = rng.randrange(3)
            if step == 0 and cluster.packets:
                cluster.deliver(cluster.packets[0])
            elif step == 1:
                cluster.commit(rng.choice(cluster.up))
            elif rng.random() < 0.2:
                cluster.step_checkpoint(rng.choice(cluster.up))
        acknowledged += sum(cluster.result(operation) is not None for operation in wanted)
        for number in cluster.up:
            cluster.crash(number, rng.randint(0, len(cluster.nodes[number].disk.queued)))
        cluster.packets.clear()
        for number in cluster.nodes:
            cluster.restart(number)
    value = int(read_value(cluster, rng.choice(cluster.up), b"n") or 0)
    assert acknowledged <= value <= 30


@pytest.mark.parametrize("crashes", [False, True])
def test_a_long_journal_that_does_not_fit_into_memory_stays_until_it_is_applied(crashes: bool) -> None:
    """Copying all unapplied entries into the base could exceed SQLite's row size limit."""
    capacity = Capacity(excess_bytes=10_000, unapplied_bytes=20_000, iteration_operations=4)
    cache_bytes = 1 << 28

    def build(*arguments: Any, **options: Any) -> RaftEngine:
        return RaftEngine(*arguments, **options | {"cache_bytes": cache_bytes, "capacity": capacity})

    cluster = Cluster(build=build)
    cluster.elect(1)
    values = {b"%d" % number: b"%1000d" % number for number in range(300)}
    for key, value in values.items():
        cluster.run(1, put(key, value))
    cluster.settle()
    cache_bytes = 10_000
    cluster.crash(3)
    cluster.restart(3)
    disk = cluster.nodes[3].disk
    for number in range(len(values)):
        cluster.settle(0.02)
        cluster.checkpoint(3)
        assert len(disk.records.get(BASE_KEY, b"")) < 2 * capacity.unapplied_bytes
        if not disk.rows:
            break
        if crashes and number == 3:
            cluster.crash(3)
            cluster.restart(3)
    assert number > 3
    assert not disk.rows
    cluster.crash(3)
    cluster.restart(3)
    cluster.settle(1.0)
    assert {key: read_value(cluster, 3, key) for key in values} == values
