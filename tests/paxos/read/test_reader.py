"""Read timeouts, retries and read repair."""

import random

import pytest
from harness.cluster import Cluster
from harness.moves import MovingCluster
from harness.rules import Rules

from paxoskv.core import errors, operations
from paxoskv.core.cluster.map import ClusterMap
from paxoskv.core.operations import Operation
from paxoskv.paxos import ballot as ballots
from paxoskv.paxos import register as registers
from paxoskv.paxos.engine import PaxosEngine
from paxoskv.paxos.messages import Fetched, Fetches, Reads, Registers, Versions


def test_a_read_without_a_deadline_outlives_the_ones_it_shares_a_batch_with() -> None:
    cluster = Cluster(watched=True)
    cluster.settle()
    cluster.crash(2)
    cluster.crash(3)
    short_deadline = Operation(operations.GET, b"k", deadline=cluster.now + 0.5)
    patient = Operation(operations.GET, b"k")
    cluster.submit(1, short_deadline, patient)
    cluster.settle(2)
    result = cluster.result(short_deadline)
    assert result is not None
    assert result.status == errors.Unavailable.status
    assert cluster.result(patient) is None
    cluster.restart(2)
    cluster.settle()
    assert cluster.result(patient) is not None


@pytest.mark.parametrize("is_under_way", [False, True])
def test_a_proposed_read_of_an_owned_key_needs_its_own_accept(is_under_way: bool) -> None:
    """Another node may have written the key since the earlier Accepts were sent."""
    cluster = Cluster(watched=True)
    cluster.run(1, Operation(operations.PUT, b"k", b"v"))
    if is_under_way:
        cluster.submit(1, *[Operation(operations.PUT, b"k", b"w") for _ in range(2)])
    sent = len(cluster.of(1, 2))
    get = Operation(operations.GET, b"k")
    engine = cluster.engine(1)
    engine.context.in_flight += 1
    engine._propose_read(get)
    cluster.end_iteration(1)
    assert cluster.result(get) is None
    assert len(cluster.of(1, 2)) == sent + 1
    cluster.settle()
    assert cluster.result(get) is not None


def version(round_: int, node: int, step: int = 1) -> int:
    return ballots.make_ballot(round_, node) << ballots.STEP_BITS | step


def encoded_register(value: bytes) -> bytes:
    register = registers.Register()
    register.value = value
    return registers.encode(register)


SEEN = version(3, 2)


@pytest.fixture
def engine() -> PaxosEngine:
    """Node 1 reads a key that it does not have."""
    engine = PaxosEngine(1, 1, ClusterMap.of((1, 2, 3)), random.Random(0), stored=0)
    for peer in (2, 3):
        engine.peer_up(peer, 1, 0.0)
    engine.submit([Operation(operations.GET, b"k", deadline=9.0)], 0.0)
    return engine


def sent_reads(engine: PaxosEngine) -> Reads:
    [reads] = engine.take_effects().sends[2]
    assert isinstance(reads, Reads)
    return reads


def fetched(engine: PaxosEngine) -> int:
    """Let the peers report SEEN, and return the number of the fetch sent to node 2."""
    number = sent_reads(engine).number
    engine.receive(2, [Versions(number, (SEEN,), 0)], 0.0)
    [fetches] = engine.take_effects().sends[2]
    assert isinstance(fetches, Fetches)
    engine.receive(3, [Versions(number, (SEEN,), 0)], 0.0)
    return fetches.items[0].number


def test_fetching_a_newer_version_restarts_the_tally(engine: PaxosEngine) -> None:
    engine.receive(2, [Registers((Fetched(fetched(engine), version(4, 3), encoded_register(b"new")),))], 0.0)
    effects = engine.take_effects()
    assert effects.answers == []
    # The local acceptor's vote completes the quorum.
    engine.committed(effects.sequence, 0.0)
    [(_, result)] = engine.take_effects().answers
    assert result.value == b"new"


def test_a_replica_that_has_collected_the_key_is_not_used_as_a_source(engine: PaxosEngine) -> None:
    """The version would have no register."""
    engine.receive(2, [Registers((Fetched(fetched(engine), 0, b""),))], 0.0)
    assert sent_reads(engine).keys == (b"k",)


def test_a_reply_for_other_keys_is_ignored(engine: PaxosEngine) -> None:
    number = sent_reads(engine).number
    for versions in ((), (0, 0)):
        engine.receive(2, [Versions(number, versions, 0)], 0.0)
        assert engine.take_effects().answers == []
    engine.receive(2, [Versions(number, (0,), 0)], 0.0)
    assert len(engine.take_effects().answers) == 1


def test_agreed_keys_do_not_wait_for_disputed_keys_in_their_batch() -> None:
    cluster = Cluster(5, watched=True)
    keys = (b"a", b"b", b"c")
    for key in keys:
        cluster.run(4, Operation(operations.PUT, key, b"old"))
    for peer, key in ((2, b"b"), (3, b"c")):
        cluster.submit(4, Operation(operations.PUT, key, b"new"))
        cluster.deliver(cluster.of(4, peer)[-1])
        cluster.commit(peer)
    cluster.crash(4)
    cluster.packets.clear()
    gets = [Operation(operations.GET, key) for key in (*keys, b"never written")]
    cluster.submit(1, *gets)
    for peer in (2, 3):
        cluster.deliver(*cluster.of(1, peer))
        cluster.deliver(*cluster.of(peer, 1))
    assert [get.done for get in gets] == [True, False, False, True]
    cluster.settle(1.0)
    assert [result and result.value for result in map(cluster.result, gets)] == [b"old", b"new", b"new", None]


def test_three_failed_write_backs_hand_the_read_to_the_proposer(engine: PaxosEngine) -> None:
    for settled in (0, 0, 1):
        engine.receive(2, [Registers((Fetched(fetched(engine), 0, b""),))], 0.0)
        assert engine.reader.counters["settled_reads"] == settled


def test_a_read_does_not_wait_for_a_disconnected_source_even_if_it_was_slow(engine: PaxosEngine) -> None:
    engine.receive(2, [Versions(sent_reads(engine).number, (SEEN,), 0)], 0.35)
    assert isinstance(engine.take_effects().sends[2][0], Fetches)
    engine.peer_lost(2, 0.35)
    engine.tick(0.36)
    assert [message.keys for message in engine.take_effects().sends[3] if isinstance(message, Reads)] == [(b"k",)]


rules = Rules()


@rules.catches("Q1", "lowest version", "paxos.read.repair:ReadRepair.begin", "max(column)", "min(column)")
def test_a_read_through_a_replica_that_has_missed_a_write_returns_that_write() -> None:
    cluster = MovingCluster()
    cluster.put((1, 2, 3), b"old")
    cluster.put((1, 2), b"new")
    assert cluster.get((3, 2)) == b"new"


test_mutant = rules.mutant_test()
