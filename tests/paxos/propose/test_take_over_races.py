"""Schedules in which a take-over meets a move, a collection or a retransmission (protocol.md section 3).

Each returns the key's final value. With its mutant, that value lacks an acknowledged write, or has a deleted one.
"""

import pytest
from harness import mutants
from harness.moves import KEY, MovingCluster, key_where

from paxoskv.core.limits import Capacity
from paxoskv.core.operations import APPEND, DELETE, OK, Operation
from paxoskv.core.retry import WriteIds, as_resend
from paxoskv.paxos.messages import ForwardReplies, Proposals, SyncPage, TakeOver

ABC = (1, 2, 3)
OTHER = b"other"
NOW_MS = 1_800_000_000_000


def start_cluster(nodes=3, **options):
    """Return a cluster in which every node has reserved ballots, and can therefore take keys over."""
    cluster = MovingCluster(nodes, 3, take_over=True, capacity=Capacity(tombstones=1), **options)
    for node in cluster.up:
        cluster.put((node, *[other for other in cluster.up if other != node]), b"", b"first of %d" % node)
        cluster.run_among(seconds=0.02)
    return cluster


def append(cluster, value, key=KEY, retry=b""):
    return Operation(APPEND, key, value, deadline=cluster.now + 100, retry=retry)


def delete_and_collect(cluster, writers, replicas, key, drop=()):
    def is_collected():
        return not any(cluster.record(node, key).promised for node in replicas)

    assert cluster.call(writers, DELETE, None, key).status == OK
    cluster.run_among(replicas, 30.0, drop, until=is_collected)
    assert is_collected()
    cluster.run_among(replicas, 0.1, drop)


def cluster_with_a_lost_promise():
    """Node 3 has voted for a take-over by node 2, which has crashed before its promise was committed."""
    cluster = start_cluster()
    cluster.put(ABC, b"a")
    cluster.submit(2, append(cluster, b"c"))
    cluster.deliver(*cluster.of(2, 3, TakeOver))
    cluster.commit(3)
    cluster.packets.clear()
    cluster.crash(2)
    cluster.restart(2)
    return cluster


def sync_from_a_sender_that_has_lost_its_promise():
    """Only node 2's promise floor tells the sync of the take-over that node 3 has voted for."""
    cluster = cluster_with_a_lost_promise()
    cluster.take_over = False  # Node 4 gets no promise floor from a reservation of its own.
    cluster.begin_move((2, 1), (1, 3, 4))
    cluster.finish_move((4, 1, 2))
    cluster.engine(3).offer_map(cluster.map(4), cluster.now)
    cluster.end_iteration(3)
    cluster.engine(1).context.promise_floor = 0  # Safety must not depend on what a proposer has heard.
    assert cluster.call((1, 4), APPEND, b"b").status == OK
    return cluster.get((3, 4))


def run_without_pages_to(cluster, receivers, nodes, until):
    """Run the nodes, and return the sync pages for these receivers instead of delivering them."""
    held = []

    def is_done():
        for packet in [each for each in cluster.packets if type(each.message) is SyncPage and each.target in receivers]:
            cluster.packets.remove(packet)
            held.append(packet)
        return until()

    cluster.run_among(nodes, 10.0, until=is_done)
    assert until()
    return held


def vote_between_the_own_page_and_the_promise_floor():
    """Nodes 1 and 4 vote for a superseded step after they have read their own pages, which agree with the others'.

    Only the sources' promise floor tells them of the take-over that node 3 has voted for. It takes seven replicas for
    two that have not copied that promise floor in an earlier move. spec/runs/test_move.py has the same run.
    """
    cluster = cluster_with_a_lost_promise()
    cluster.take_over = False
    reachable, stayers = (2, 1, 4, 5, 6, 7), (1, 4)
    cluster.begin_move((2, 1), range(1, 8))
    run_without_pages_to(cluster, stayers, reachable, lambda: not any(cluster.map(node).move for node in reachable))
    assert cluster.get((4, 1, 5, 6)) == b"a"
    cluster.begin_move(reachable, (1, 3, 4))
    end = cluster.now + 0.5
    pages = run_without_pages_to(cluster, stayers, reachable, lambda: cluster.now > end)
    cluster.engine(1).context.promise_floor = 0  # As if the announcements had been lost.
    cluster.submit(1, Operation(APPEND, KEY, b"b", deadline=cluster.now + 0.001))
    cluster.deliver(*cluster.of(1, 4, Proposals))
    cluster.packets.clear()
    cluster.run_among((1,), 0.1)
    cluster.run_among((4,), 0.1)
    cluster.packets += pages
    cluster.finish_move(reachable)
    cluster.engine(3).offer_map(cluster.map(4), cluster.now)
    cluster.end_iteration(3)
    assert cluster.get((1, 4)) == b"ab"
    return cluster.get((3, 4))


def resend_through_a_node_that_has_only_the_floor():
    """Node 3 misses the key's whole life. Another key has raised its floor above it, but not its time floor."""
    cluster = start_cluster(sweeps=True)
    for node in ABC:
        cluster.engine(node).wall(NOW_MS)
    for nodes in (ABC, (2, 1, 3), ABC):
        cluster.put(nodes, b"", OTHER)
        cluster.run_among(seconds=0.02)
    first_copy = WriteIds(1).issue(NOW_MS)
    cluster.submit(1, written := append(cluster, b"once", retry=first_copy))
    cluster.run_among((1, 2), until=lambda: written.done)
    assert cluster.result(written).status == OK
    delete_and_collect(cluster, ABC, ABC, OTHER, drop=Proposals)
    for node in ABC:
        cluster.engine(node).wall(NOW_MS + 10_000)
    delete_and_collect(cluster, (1, 2), ABC, KEY, drop=Proposals)
    sender, voter = cluster.engine(3).acceptor, cluster.engine(2).acceptor
    assert sender.floor == voter.floor
    assert sender.time_floor < voter.time_floor
    cluster.submit(3, resent := append(cluster, b"once", retry=as_resend(first_copy)))
    assert cluster.of(3, 2, TakeOver)
    cluster.run_among(until=lambda: resent.done)
    return cluster.get(ABC)


def retry_by_an_origin_that_is_no_replica():
    """Node 1 has no record that could hold up the collection of its write's lineage entry."""
    cluster = start_cluster(4, sweeps=True)
    key, replicas = key_where(cluster.map(1), lambda nodes, home: 1 not in nodes), (2, 3, 4)
    cluster.put(replicas, b"", key)
    cluster.submit(1, write := append(cluster, b"once", key))
    cluster.run_among(drop=ForwardReplies, until=lambda: not cluster.packets)
    cluster.run_among(replicas, 0.1)
    assert cluster.get(replicas, key) == b"once"
    assert not write.done
    delete_and_collect(cluster, replicas, replicas, key)
    cluster.run_among(seconds=10.0, until=lambda: write.done)
    assert write.done
    return cluster.get(replicas, key)


def resend_a_take_over_of_two_keys():
    """Node 2 has missed `b`. A second write puts that key first in the retransmission, before one with a later base."""
    cluster = start_cluster()
    cluster.put(ABC, b"a")
    for nodes in (ABC, (3, 1, 2)):
        cluster.put(nodes, b"", OTHER)
        cluster.run_among(seconds=0.02)
    assert cluster.call((1, 3), APPEND, b"b").status == OK
    cluster.submit(2, append(cluster, b"", OTHER), append(cluster, b"c"))
    [lost] = cluster.of(2, 3, TakeOver)
    assert lost.message.accept_keys == (OTHER, KEY)
    cluster.packets.clear()
    cluster.submit(2, last := append(cluster, b"d"))
    cluster.run_among((2, 3), until=lambda: last.done)
    return cluster.get(ABC)


CASES = [
    (sync_from_a_sender_that_has_lost_its_promise, b"ab", mutants.KEEPS_LOWEST_PROMISE_FLOOR, b"ac"),
    (vote_between_the_own_page_and_the_promise_floor, b"ab", mutants.SKIPS_KEYS_BELOW_PROMISE_FLOOR, b"ac"),
    (resend_through_a_node_that_has_only_the_floor, None, mutants.IGNORES_TIME_FLOOR, b"once"),
    (retry_by_an_origin_that_is_no_replica, None, mutants.RENEWS_EVERY_EXPOSURE, b"once"),
    (resend_a_take_over_of_two_keys, b"abcd", mutants.MISALIGNS_BASES, b"acd"),
]
NAMES = [case[0].__name__ for case in CASES]


@pytest.mark.parametrize(("schedule", "value"), [case[:2] for case in CASES], ids=NAMES)
def test_no_write_is_lost_or_repeated(schedule, value):
    assert schedule() == value


@pytest.mark.interpreted
@pytest.mark.parametrize(("schedule", "mutant", "value"), [(case[0], *case[2:]) for case in CASES], ids=NAMES)
def test_the_mutant_loses_or_repeats_a_write(schedule, mutant, value):
    with mutants.planted(mutant):
        assert schedule() == value
