"""An owner moves to a new ballot when its steps run out (A3)."""

import pytest
from harness.cluster import Cluster

from paxoskv.cli.cluster.serve import serve
from paxoskv.core import operations
from paxoskv.core.operations import Operation
from paxoskv.paxos import ballot
from paxoskv.paxos.messages import ForwardedOperation, ForwardItem, Forwards

FEW = 63


@pytest.mark.parametrize("together", [1, 2, 20])
def test_an_owner_that_runs_out_of_steps_takes_a_new_ballot_and_loses_no_write(
    monkeypatch: pytest.MonkeyPatch, together: int
) -> None:
    """One more step would overflow into another node's ballot."""
    monkeypatch.setattr(ballot, "STEP_MAX", FEW)
    cluster = Cluster(3)
    versions: list[int] = []
    for turn in range(200 // together):
        asked = [Operation(operations.INCR, b"k", 1, deadline=float("inf")) for _ in range(together)]
        cluster.submit(1, *asked)
        cluster.settle(0.1)
        results = [cluster.result(operation) for operation in asked]
        values = [result.value for result in results if result is not None]
        assert values == list(range(turn * together + 1, (turn + 1) * together + 1))
        versions += [result.version for result in results if result is not None]
    assert sorted(versions) == versions
    assert {ballot.node_of(ballot.ballot_of(version)) for version in versions} == {1}
    assert max(version & 2**ballot.STEP_BITS - 1 for version in versions) <= FEW
    assert len({ballot.ballot_of(version) for version in versions}) > 2


@pytest.mark.parametrize("is_relayed", [False, True])
def test_steps_are_reserved_for_immediate_expiries(monkeypatch: pytest.MonkeyPatch, is_relayed: bool) -> None:
    """Each write takes one step, and its expiry another."""
    monkeypatch.setattr(ballot, "STEP_MAX", FEW)
    cluster = Cluster(3)
    cluster.run(1, Operation(operations.PUT, b"k", b"v"))
    engine = cluster.engine(1)
    engine.wall(1000)
    record = engine.records.resident[b"k"]
    used = set()
    for turn in range(12):
        if is_relayed:
            numbers = range(20 * turn + 1, 20 * turn + 21)
            puts = [ForwardedOperation(number, record.promised, operations.PUT, b"v", None, 1) for number in numbers]
            engine.receive(2, [Forwards((ForwardItem(turn + 1, b"k", record.promised, tuple(puts)),))], cluster.now)
            cluster.end_iteration(1)
        else:
            cluster.submit(1, *[Operation(operations.PUT, b"k", b"v", expiry=1) for _ in range(20)])
        cluster.settle(0.1)
        assert record.accepted & 2**ballot.STEP_BITS - 1 <= FEW
        used.add(record.promised)
    assert len(used) > 1


def test_no_node_takes_more_operations_of_one_key_than_a_ballot_has_steps_for() -> None:
    """No ballot could ever fit them."""
    [option] = [parameter for parameter in serve.params if parameter.name == "operations_max"]
    most = getattr(option.type, "max", None)
    assert most is not None
    assert 2 * (most + 1) < ballot.STEP_MAX
