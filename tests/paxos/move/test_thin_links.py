"""Paged transfers are judged by their progress, not by elapsed time (sharding.md, "Progress")."""

import pytest
from harness.moves import KEY, MovingCluster

from paxoskv.core.operations import PUT, Operation
from paxoskv.paxos.messages import Page, Pages, Proposals, Reads, SyncPage, SyncRequest, Versions

ABC = (1, 2, 3)
LARGE = bytes(8192)


def joining(**options):
    """Return a cluster that is adding node 4, which has yet to ask for its first page."""
    cluster = MovingCluster(**options)
    cluster.put(ABC, LARGE)
    cluster.begin_move(ABC, (1, 2, 3, 4))
    cluster.run_among(ABC, 0.5)
    cluster.packets.clear()
    return cluster


def run(cluster, seconds, target=4, slow=(), paused=(), hanging=(), busy=()):
    """Run the cluster, and return the messages to and from `target` that were delivered.

    The links from `slow` to `target` stop at their first page. Those from `busy` carry parts of some large frame.
    """
    delivered, end = [], cluster.now + seconds
    running = [node for node in cluster.up if node not in paused]

    def deliverable():
        stopped = set()
        for packet in cluster.packets:
            if packet.target == target and packet.source in slow and isinstance(packet.message, SyncPage | Page):
                stopped.add((packet.source, target))
            if (packet.source, packet.target) not in stopped and packet.target not in paused:
                return packet
        return None

    while cluster.now < end:
        while True:
            if packet := deliverable():
                delivered += [packet] if target in (packet.source, packet.target) else []
                cluster.deliver(packet)
            elif not any([cluster.commit(node) or cluster.load(node) for node in running if node not in hanging]):
                break
        for node in busy:
            cluster.engine(target).record_peer_activity(node, cluster.now)
        cluster.tick(0.05, *running)
    return delivered


def asked(packets, kind=SyncRequest, requester=4):
    return sorted(each.target for each in packets if each.source == requester and type(each.message) is kind)


def test_a_move_waits_for_a_page_that_is_arriving_and_does_not_ask_again():
    cluster = joining(sync_grace_s=0.2)
    assert asked(run(cluster, 2, slow=ABC, busy=ABC)) == [1, 2]
    assert cluster.map(1).move is not None
    run(cluster, 1)
    assert cluster.map(1).move is None
    assert cluster.record(4).accepted == cluster.record(1).accepted


def test_a_move_gives_up_on_a_node_whose_pages_have_stopped_arriving():
    cluster = joining(sync_grace_s=0.2)
    assert asked(run(cluster, 2, slow=ABC)) == [1, 2, 3]
    assert cluster.map(1).move is None


@pytest.mark.parametrize("fault", [{"paused": (1,)}, {"hanging": (1,)}, {"hanging": (1,), "busy": (1,)}], ids=str)
def test_a_source_that_sends_no_page_costs_one_timeout(fault):
    cluster = joining(sync_grace_s=10.0)
    assert 3 in asked(run(cluster, 0.19, **fault))
    assert cluster.engine(4).sync.pages


def test_lost_pages_are_sent_again():
    cluster = joining(sync_grace_s=10.0)
    run(cluster, 0.5, slow=ABC)
    cluster.packets.clear()
    run(cluster, 3)
    assert cluster.engine(4).move_progress().synced


@pytest.mark.parametrize(
    ("build", "reply"),
    [(lambda number: SyncRequest(number, b"", 1), SyncPage), (lambda _: Pages(7, b"", None, epoch=1), Page)],
    ids=["sync", "scan"],
)
def test_a_repeated_request_is_answered_only_once_its_page_is_known_to_be_lost(build, reply):
    """Earlier releases repeat their requests without waiting for a ping."""
    cluster = joining(sync_grace_s=10.0)
    cluster.scan_records = 100
    cluster.submit(1, *[Operation(PUT, b"%d" % number * 1000, b"x") for number in range(5)])
    cluster.run_among(ABC, 0.1)
    cluster.packets.clear()

    def repeat(*before):
        cluster.engine(1).receive(4, [*before, build(1), build(2)], cluster.now)
        cluster.end_iteration(1)
        while cluster.load(1):
            pass
        cluster.tick(1.0, 1)
        return len(cluster.of(1, 4, reply))

    assert [repeat(), repeat(), repeat()] == [1, 1, 1]
    pong = Versions(cluster.of(1, 4, Reads)[-1].message.number, (), 0)
    assert [repeat(pong), repeat(pong)] == [2, 2]
    cluster.engine(1).peer_up(4, cluster.nodes[4].disk.incarnation, cluster.now)
    assert repeat() == 3


def test_anti_entropy_waits_for_a_page_that_is_queued_on_its_link():
    cluster = MovingCluster(2, sweeps=True)
    cluster.put((1, 2), b"x", KEY)
    cluster.run_among(seconds=0.5, until=lambda: not cluster.engine(2).is_lagging)
    assert asked(run(cluster, 17, target=2, slow=(1,)), Pages, requester=2) == [1]
    run(cluster, 1, target=2)
    assert cluster.engine(2).status()["engine"]["audits"] == 1


def test_a_dispute_whose_value_needs_longer_than_its_timeout_is_resolved():
    cluster = MovingCluster(sync_grace_s=1.0)
    cluster.put(ABC, b"old")
    cluster.put((1, 3), LARGE)
    cluster.begin_move(ABC, (1, 2, 3, 4))
    cluster.run_among(drop=Proposals, until=lambda: cluster.engine(4).sync.counters["sync_disputes"])
    for _ in range(10):
        # Each round of the proposal takes 11 s, during which only progress reports and pings pass.
        for _ in range(44):
            for packet in list(cluster.packets):
                if packet.source != 4 or type(packet.message) is not Proposals:
                    cluster.deliver(packet)
            for node in ABC:
                cluster.engine(4).record_peer_activity(node, cluster.now + 0.25)
            cluster.tick(0.25)
            for node in cluster.up:
                cluster.commit(node)
                cluster.load(node)
            assert cluster.map(1).move is not None or cluster.engine(4).move_progress().synced
        for packet in list(cluster.packets):
            cluster.deliver(packet)
    assert cluster.engine(4).move_progress().synced
