"""A replica that refuses a write after the others have chosen it gets that write from hinted handoff."""

import pytest
from harness.moves import KEY, MovingCluster
from harness.rules import Rules

from paxoskv.core.operations import OK, PUT, Operation
from paxoskv.paxos import register as registers
from paxoskv.paxos.ballot import STEP_BITS, make_ballot, start_of_round
from paxoskv.paxos.messages import Proposals

ROUNDS = "paxos.propose.rounds:Rounds."
BATCH = "paxos.propose.batch:ProposalBatch."
rules = Rules()
catches = rules.catches


def warm_cluster(nodes=3):
    """Return a cluster in which node 1 owns `KEY` and can take keys over."""
    cluster = MovingCluster(nodes, take_over=True)
    cluster.put(cluster.up, b"old")
    cluster.run_among(seconds=0.02)
    return cluster


def put_with_late_replies(cluster, late, key):
    """Write through node 1. The `late` replicas get their requests once the write is acknowledged."""
    operation = Operation(PUT, key, b"new", deadline=cluster.now + 5)
    cluster.submit(1, operation)
    held = [packet for packet in cluster.packets if packet.target in late]
    cluster.run_among([node for node in cluster.up if node not in late], until=lambda: operation.done)
    assert cluster.result(operation).status == OK
    cluster.packets += [packet for packet in held if packet not in cluster.packets]


def value_at(cluster, node, key):
    return registers.user_view(cluster.record(node, key).register)[0]


FLOORS = {
    "floor below the ballot": ("floor", 1),
    "floor above the ballot": ("floor", make_ballot(50, 2) << STEP_BITS),
    "time floor": ("time_floor", 1),
    "promise floor": ("promise_floor", start_of_round(50)),
}


@catches("repair", "late refusal forgotten", BATCH + "record_refusals", "self.acks.has_quorum()", "False", "time floor")
@catches("repair", "no handoff at the end", ROUNDS + "_end", "batch.refusals is not None", "False", "promise floor")
@pytest.mark.parametrize("cause", FLOORS)
def test_a_replica_whose_floor_refuses_a_new_key_late_soon_has_it(cause):
    cluster = warm_cluster()
    setattr(cluster.engine(3).acceptor, *FLOORS[cause])
    put_with_late_replies(cluster, [3], b"inserted")
    cluster.run_among(seconds=0.1)
    assert value_at(cluster, 3, b"inserted") == b"new"


@catches(
    "P6",
    "floors not reported",
    "paxos.acceptor_service:AcceptorService._apply",
    "is_take_over and",
    "0 and",
    "time floor",
)
@pytest.mark.parametrize("cause", FLOORS)
def test_one_late_refusal_teaches_the_sender_the_floors(cause):
    cluster = warm_cluster()
    setattr(cluster.engine(3).acceptor, *FLOORS[cause])
    for key in (b"first", b"second"):  # The second write may have to extend the reservation.
        put_with_late_replies(cluster, [3], key)
        cluster.run_among(seconds=0.1)
    repaired = cluster.engine(1).handoff.counters["repaired"]
    put_with_late_replies(cluster, [3], b"third")
    cluster.run_among(seconds=0.1)
    assert value_at(cluster, 3, b"third") == b"new"
    assert cluster.engine(1).handoff.counters["repaired"] == repaired


def test_a_late_refusal_is_repaired_although_another_replica_never_answers():
    cluster = warm_cluster(5)
    cluster.engine(4).acceptor.promise_floor = start_of_round(50)
    put_with_late_replies(cluster, [4, 5], KEY)
    cluster.run_among((1, 2, 3, 4), 1.0)
    assert value_at(cluster, 4, KEY) == b"new"


def test_a_replica_with_an_abandoned_promise_gets_the_write_that_it_has_refused_late():
    cluster = warm_cluster()
    cluster.engine(3).receive(2, [Proposals(1, (KEY,), (make_ballot(50, 2),), (0,), (), (), ())], cluster.now)
    cluster.end_iteration(3)
    cluster.commit(3)
    cluster.packets.clear()
    put_with_late_replies(cluster, [3], KEY)
    cluster.run_among(seconds=11.0)
    assert value_at(cluster, 3, KEY) == b"new"


@catches("repair", "every refusal handed off", BATCH + "record_refusals", "if refusal.key not in known", "if True")
def test_a_preempted_write_needs_no_handoff():
    cluster = warm_cluster()
    cluster.put((2, 3), b"other")
    cluster.engine(2).proposer.rounds.clear()  # Node 1 still believes that it owns the key.
    cluster.submit(1, Operation(PUT, KEY, b"new", deadline=cluster.now + 5))
    cluster.commit(1)
    cluster.run_among(seconds=1.0)
    assert [value_at(cluster, node, KEY) for node in (1, 2, 3)] == [b"new"] * 3
    assert "3" not in cluster.engine(1).handoff.status()["behind"]


test_mutant = rules.mutant_test()
