"""Interactions between engine components that random schedules rarely reach."""

import random
from collections.abc import Sequence

import pytest
from harness.cluster import Cluster

from paxoskv.core import operations
from paxoskv.core.cluster.map import ClusterMap
from paxoskv.core.limits import Capacity
from paxoskv.core.operations import Operation
from paxoskv.core.results import Result
from paxoskv.paxos import ballot as ballots
from paxoskv.paxos import register as registers
from paxoskv.paxos.engine import PaxosEngine
from paxoskv.paxos.messages import Promised, Proposals, Reads
from paxoskv.paxos.records import Record
from paxoskv.sim.engine import run
from paxoskv.sim.engine.configuration import add_moves, draw

LARGE = bytes(300_000)


def put(key: bytes, value: bytes = b"1") -> Operation:
    return Operation(operations.PUT, key, value)


def incr(key: bytes) -> Operation:
    return Operation(operations.INCR, key, 1)


def get(key: bytes, deadline: float = float("inf")) -> Operation:
    return Operation(operations.GET, key, deadline=deadline)


def test_a_refusal_in_a_split_reply_is_not_counted_as_a_promise() -> None:
    """A refused key's entry is empty, like that of an unwritten key, so each part must list its own refusals."""
    cluster = Cluster()
    cluster.settle()
    # Nodes 1 and 3 hold a counter, and two values that do not fit one frame together. Node 2 has only promised.
    cluster.submit(1, put(b"counter", b"1"), put(b"x", LARGE), put(b"y", LARGE))
    for packet in cluster.of(1, 2):
        cluster.deliver(packet)
    cluster.commit(2)
    cluster.exchange(1, 3)
    # Node 1 promises the counter to node 3 at ballot 2.3, which node 3 forgets in a crash.
    cluster.submit(3, incr(b"counter"))
    for packet in cluster.of(3, 1):
        cluster.deliver(packet)
    cluster.commit(1)
    cluster.crash(3)
    cluster.packets.clear()
    cluster.restart(3)
    # Node 2 prepares all three keys at 2.2, and only the first part of node 1's reply arrives.
    again = incr(b"counter")
    cluster.submit(2, again, put(b"x"), put(b"y"))
    for packet in cluster.of(2, 1):
        cluster.deliver(packet)
    cluster.commit(1)
    assert len(cluster.of(1, 2, Promised)) == 2
    cluster.deliver(cluster.of(1, 2, Promised)[0])
    cluster.exchange(2, 3)
    cluster.settle()
    assert cluster.result(again) == Result(operations.OK, 2, cluster.run(2, get(b"counter")).version)


def test_a_local_vote_skipped_during_a_stall_is_cast_afterwards() -> None:
    """With only one peer up, the quorum needs the local vote."""
    cluster = Cluster(watched=True, capacity=Capacity(backlog_bytes=1000))
    cluster.run(1, put(b"k", b"1"))
    cluster.crash(3)
    cluster.submit(1, put(b"k3", bytes(2000)))
    for packet in cluster.of(1, 2):
        cluster.deliver(packet)
    cluster.commit(1)
    cluster.commit(2)
    for packet in cluster.of(2, 1):
        cluster.deliver(packet)
    assert cluster.engine(1).durability.is_stalled
    operation = put(b"k", b"2")
    cluster.submit(1, operation)
    cluster.settle(5)
    assert cluster.result(operation) is not None


def test_resident_records_are_never_loaded() -> None:
    """The stale copy could arrive after a newer one was saved and evicted."""
    engine = PaxosEngine(1, 1, ClusterMap.of((1, 2, 3)), random.Random(0))
    loads = []
    for key in (b"a", b"b"):
        engine.submit([get(key)], 0.0)
        loads += engine.take_effects().loads
    assert loads == [b"a", b"b"]
    engine.tick(1.0)  # The gets proceed without the local disk, in one batch.
    assert engine.take_effects().loads == []
    engine.loaded({b"a": None}, 1.1)
    engine.take_effects()
    now = 1.1
    for _ in range(100):
        now += 0.1
        engine.tick(now)
        assert engine.take_effects().loads == []


@pytest.mark.parametrize("is_prepare", [True, False])
def test_a_change_behind_a_checkpoints_slice_is_written_by_the_next_one(is_prepare: bool) -> None:
    """A slice can be taken between two changes to a record in one iteration."""
    engine = PaxosEngine(1, 1, ClusterMap.of((1, 2, 3)), random.Random(0), stored=0)
    earlier, later = ballots.make_ballot(1, 2), ballots.make_ballot(2, 3)

    def change(sender: int, ballot: int) -> None:
        if is_prepare:
            message = Proposals(1, (b"k",), (ballot,), (0,), (), (), ())
        else:
            message = Proposals(
                1, (), (), (), (b"k",), (ballot << ballots.STEP_BITS | 1,), (registers.encode(registers.Register()),)
            )
        engine.receive(sender, [message], 0.0)

    change(2, earlier)
    engine.begin_checkpoint(0)
    [(_, blob)] = engine.checkpoint_slice(10)
    change(3, later)
    engine.flushed([b"k"])
    assert blob is not None
    assert Record.from_blob(b"k", blob).promised == earlier
    assert engine.begin_checkpoint(0) == 1
    [(_, blob)] = engine.checkpoint_slice(10)
    assert blob is not None
    assert Record.from_blob(b"k", blob).promised == later


def test_a_waiting_message_is_processed_only_after_its_last_load() -> None:
    """Rescanning all waiting messages after each load would be quadratic."""
    cluster = Cluster(cache_bytes=1)
    names = [b"%02d" % number for number in range(20)]
    for name in names:
        cluster.run(1, put(name))
    cluster.settle()
    for number in cluster.nodes:
        cluster.checkpoint(number)
        cluster.end_iteration(number)  # This uses up the last record's second chance in the cache.
    for name in names:
        cluster.submit(1, put(name, b"2"))
    cluster.load(1)
    engine = cluster.engine(2)
    assert not engine.records.resident
    asked: list[Sequence[bytes]] = []
    missing = engine.records.missing

    def counted(keys: Sequence[bytes]) -> list[bytes]:
        asked.append(keys)
        return missing(keys)

    engine.records.missing = counted  # type: ignore[method-assign]
    for packet in [packet for packet in cluster.packets if packet.target == 2]:
        cluster.deliver(packet)
    first = len(asked)
    assert first
    wanted, cluster.nodes[2].loads = cluster.nodes[2].loads, []
    disk = cluster.nodes[2].disk.records
    for name in wanted[:-1]:
        engine.loaded({name: disk[name]}, cluster.now)
    assert len(asked) == first
    engine.loaded({wanted[-1]: disk[wanted[-1]]}, cluster.now)
    cluster.end_iteration(2)
    assert len(asked) > first


@pytest.mark.interpreted
def test_a_busy_engine_asks_for_deadlines_once_per_tick(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = Cluster()
    cluster.settle()
    engine = cluster.engine(2)
    tick_s = engine.context.timing.tick_s
    polls: list[float] = []
    poll = PaxosEngine._poll_components
    monkeypatch.setattr(PaxosEngine, "_poll_components", lambda self: polls.append(engine.context.now) or poll(self))
    start = cluster.now + 1
    deadlines = []
    for step in range(5):
        engine.submit([], start + step * tick_s / 10)
        engine.take_effects()
        deadlines.append(engine.deadline())
    assert polls == [start]
    assert deadlines == [None] + [pytest.approx(start + 1.1 * tick_s)] * 4, "a tick stands in for the skipped polls"
    for moment in (1.1, 1.2):
        engine.tick(start + moment * tick_s)
        engine.take_effects()
        assert engine.deadline() is None
        assert polls[-1] == start + moment * tick_s, "work that is due at once would wait for a whole tick"


def test_an_engine_that_only_serves_its_peers_ticks_rarely() -> None:
    cluster = Cluster()
    cluster.settle()
    engine = cluster.engine(2)
    start = cluster.now + 1
    engine.tick(start)
    assert engine.deadline() is None
    for number in range(1, 50):
        engine.receive(1, [Reads(number, (b"key",))], start + number / 1000)
        assert engine.take_effects().sends
        assert engine.deadline() == pytest.approx(start + 0.501)


@pytest.mark.interpreted
@pytest.mark.parametrize("seed", range(4))
def test_serving_peers_gives_no_component_an_earlier_deadline(monkeypatch: pytest.MonkeyPatch, seed: int) -> None:
    deadline = PaxosEngine.deadline
    unpolled = []

    def checked(engine: PaxosEngine) -> float | None:
        due, now = deadline(engine), engine.context.now
        if engine._polled_at < now and not engine._may_have_new_work:
            unpolled.append(now)
            for component in engine._components:
                assert due <= max(component.deadline(), now), component
                assert not component.waiting or due <= now + engine.context.timing.tick_s, component
        return due

    monkeypatch.setattr(PaxosEngine, "deadline", checked)
    configuration = draw(seed, nodes=3)
    assert run.simulate(add_moves(configuration) if seed % 2 else configuration).failure is None
    assert unpolled
