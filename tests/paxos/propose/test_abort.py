"""Rule M13 (sharding.md): the old replicas abort a move by themselves."""

import contextlib

import pytest
from harness.moves import MovingCluster
from harness.mutants import MethodMutant, planted

from paxoskv.core.operations import GET, OK
from paxoskv.core.system_keys import MAP_KEY
from paxoskv.paxos import register as registers
from paxoskv.paxos.messages import Accepted, MapStatus, Proposals, SyncRequest

ABC = (1, 2, 3)


def moving(nodes, new, replicas=0):
    cluster = MovingCluster(nodes, replicas)
    old = tuple(cluster.up)
    cluster.put(old, b"kept")
    cluster.begin_move(old, new, replicas)
    cluster.run_among(old, 0.02, drop=SyncRequest)
    return cluster


def abort(cluster, nodes, drop=(), seconds=2.0):
    """Repeat the proposal through the first of the nodes, as a server does. Return that node's map."""
    successor, end = cluster.map(nodes[0]).abort_move(), cluster.now + seconds
    while cluster.now < end and cluster.map(nodes[0]).epoch < successor.epoch:
        cluster.engine(nodes[0]).propose_map(successor, cluster.now)
        cluster.end_iteration(nodes[0])
        cluster.run_among(nodes, 0.1, drop)
    return cluster.map(nodes[0])


def has_accepted_final_map(cluster, node):
    stored = registers.user_view(cluster.record(node, MAP_KEY).register)[0]
    return stored == cluster.map(node).finish_move().encode()


def restart(cluster, *nodes):
    for node in nodes:
        cluster.crash(node)
        cluster.restart(node)


@pytest.mark.parametrize(
    ("nodes", "new", "replicas", "survivors"),
    [
        (1, (1, 2), 0, (1,)),
        (1, (2,), 0, (1,)),
        (3, (1, 2, 3, 4), 0, (1, 2)),
        (3, (1, 2, 4), 0, (3, 1)),
        (3, (4, 5, 6), 0, (2, 3)),
        (2, (1, 2, 3), 1, (1, 2)),
        (2, (1, 2, 3), 1, (2, 1)),
    ],
)
def test_an_old_majority_aborts_after_a_restart_and_can_move_again(nodes, new, replicas, survivors):
    cluster = moving(nodes, new, replicas)
    expected = cluster.map(1).abort_move()
    restart(cluster, *survivors)
    assert abort(cluster, survivors) == expected
    assert cluster.get(survivors) == b"kept"
    cluster.begin_move(survivors, (9,))
    cluster.finish_move((*survivors, 9))
    assert cluster.get((9,)) == b"kept"


def test_a_joiner_that_is_lost_after_it_synced_does_not_finish_the_move():
    cluster = moving(1, (1, 2))
    cluster.run_among(until=lambda: 2 in cluster.engine(1).mover._synced)
    cluster.run_among((1,))
    assert abort(cluster, (1,)).ids == (1,)


def test_an_old_minority_cannot_abort():
    assert abort(moving(3, (3, 4, 5)), (3, 4, 5)).move is not None


def test_an_abort_whose_proposer_failed_is_found_by_the_next():
    cluster = moving(3, (4, 5, 6))
    assert abort(cluster, (1, 2), drop=Accepted, seconds=0.2).move is not None
    assert abort(cluster, (3, 2)).ids == ABC


def test_a_finish_loses_to_an_abort_that_no_node_has_learned():
    cluster = moving(3, (4, 5, 6))
    abort(cluster, (1, 2), drop=Accepted, seconds=0.2)
    restart(cluster, 1)
    cluster.finish_move((2, 3, 4, 5))
    assert cluster.map(4).ids == ABC
    assert cluster.get((2, 3)) == b"kept"


def test_a_final_map_on_an_old_minority_does_not_prevent_an_abort():
    cluster = moving(3, (4, 5, 6))
    cluster.run_among(until=lambda: any(has_accepted_final_map(cluster, node) for node in ABC))
    cluster.packets.clear()
    [holder] = [node for node in ABC if has_accepted_final_map(cluster, node)]
    restart(cluster, *ABC)
    assert abort(cluster, sorted(ABC, key=lambda node: node != holder)).ids == ABC


def test_an_abort_that_finds_the_final_map_writes_nothing():
    cluster = moving(3, (4, 5, 6))
    cluster.run_among(until=lambda: any(cluster.map(node).move is None for node in cluster.up))
    final = next(cluster.map(node) for node in cluster.up if cluster.map(node).move is None)
    cluster.packets.clear()
    late = [node for node in ABC if cluster.map(node).move is not None]
    sent = []
    deliver = cluster.deliver
    cluster.deliver = lambda packet: (sent.append(packet.message), deliver(packet))
    restart(cluster, *late)
    assert abort(cluster, late, drop=MapStatus).move is not None
    assert not any(isinstance(message, Proposals) and MAP_KEY in message.accept_keys for message in sent)
    cluster.run_among()
    assert cluster.map(late[0]) == final
    assert cluster.call((4, 5), GET).status == OK


def mutant(method, function):
    return MethodMutant(method, "M13", f"paxoskv.paxos.move.abort:Abort.{method}", function)


@pytest.mark.parametrize(
    ("bug", "test"),
    [
        (mutant("_choose_value", lambda self, found: found), test_an_abort_that_finds_the_final_map_writes_nothing),
        (mutant("_voters", lambda self: (self._context.node,)), test_an_old_minority_cannot_abort),
    ],
    ids=lambda value: getattr(value, "__name__", str(value)),
)
def test_the_schedule_catches_its_mutant(bug, test):
    with planted(bug), pytest.raises(AssertionError):
        test()


COUNTS_LOST_NODES = MethodMutant(
    "a lost node's sync counts",
    "M6",
    "paxoskv.paxos.move.coordinator:MoveCoordinator._reachable_synced",
    lambda self: self._synced,
)


@pytest.mark.parametrize("is_mutated", [False, True])
@pytest.mark.parametrize("replicas", [1, 2])
def test_a_move_does_not_finish_onto_a_joiner_that_was_lost_after_its_sync(replicas, is_mutated):
    """The map's own replicas exclude the joiner, so they could choose the final map without it."""
    cluster = moving(3, (1, 2, 3, 4), replicas)
    cluster.run_among(until=lambda: any(4 in cluster.engine(node).mover._synced for node in ABC))
    cluster.crash(4)
    for node in ABC:
        cluster.engine(node).peer_lost(4, cluster.now)
    with planted(COUNTS_LOST_NODES) if is_mutated else contextlib.nullcontext():
        cluster.run_among(ABC, 3.0)
    assert (cluster.map(1).move is None) == is_mutated
    if not is_mutated:
        assert abort(cluster, ABC).ids == ABC
        assert cluster.get(ABC) == b"kept"
