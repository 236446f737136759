"""Bounds on broadcast and cached results. test_survivors.py covers their effect on clients."""

from harness.cluster import Cluster

from paxoskv.core import operations
from paxoskv.core.cluster.map import ClusterMap
from paxoskv.core.cluster.placement import Placement
from paxoskv.core.operations import Operation
from paxoskv.core.results import Result
from paxoskv.paxos.forward import result_cache
from paxoskv.paxos.messages import Evaluated, Evaluations
from paxoskv.paxos.propose.key_state import ForwardedRequest, KeyState


def broadcast_operations(kind: int, *values: bytes | None) -> list[tuple[int, ...]]:
    """Return which operations are broadcast when their results have these values."""
    job = ForwardedRequest(2, 1, [Operation(kind, b"k", b"v") for _ in values])
    for number, operation in enumerate(job.operations):
        operation.number = number
    job.results = [Result(operations.OK, value, 1) for value in values]
    state = KeyState(b"k", Placement(ClusterMap.of((1, 2, 3))).replicas(b"k"), None)
    return [item.numbers for item in result_cache.evaluated(state, [job])]


def test_large_results_are_omitted_and_do_not_block_others() -> None:
    large = bytes(result_cache.VALUE_BYTES_MAX * 2 // 3)
    assert broadcast_operations(operations.SWAP, large, large, b"small") == [(0, 2)]


def test_results_are_broadcast_for_two_puts_but_not_for_one() -> None:
    assert broadcast_operations(operations.PUT, None) == []
    assert broadcast_operations(operations.PUT, None, None) == [(0, 1)]


def test_the_latest_keys_are_kept_and_passed_on_once() -> None:
    engine = Cluster().engine(3)
    keys = [b"%d" % number for number in range(1000)]
    results = (Result(operations.OK, bytes(10_000), 1),)
    for key in keys:
        engine.receive(2, [Evaluations(tuple(Evaluated(each, 258, 1, (1,), results) for each in (b"hot", key)))], 0.0)
    engine.proposer.result_cache.prepared([b"hot", *keys, *keys])
    passed = [message.items[0].key for message in engine.take_effects().sends[1] if type(message) is Evaluations]
    assert 100 < len(passed) <= result_cache.KEPT_BYTES_MAX // 10_000
    assert passed == [b"hot", *keys[1 - len(passed) :]]
    assert engine.proposer.result_cache.bytes == 0


def test_old_results_are_dropped_although_there_is_room() -> None:
    engine = Cluster().engine(3)
    results = (Result(operations.OK, None, 1),)
    for key, age in [(b"renewed", 0.0), (b"old", 0.1), (b"renewed", 0.5), (b"recent", 0.6), (b"new", 1.2)]:
        engine.receive(2, [Evaluations((Evaluated(key, 258, 1, (1,), results),))], age * result_cache.KEPT_S)
    engine.proposer.result_cache.prepared([b"old", b"renewed", b"recent", b"new"])
    passed = [message.items[0].key for message in engine.take_effects().sends[1] if type(message) is Evaluations]
    assert passed == [b"renewed", b"recent", b"new"]
    assert engine.proposer.result_cache.bytes == 0
