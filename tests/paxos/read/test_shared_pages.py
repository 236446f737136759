"""A source builds a page once for all receivers (sharding.md, M5). Each safety test fails with each of its mutants."""

import pytest
from harness.moves import KEY, MovingCluster
from harness.mutants import Mutant, planted
from msgspec.structs import replace

from paxoskv.core.cluster.map import Member
from paxoskv.core.operations import PUT, Operation
from paxoskv.paxos import register as registers
from paxoskv.paxos.messages import Proposals, SyncPage, SyncRequest

ABC = (1, 2, 3)
MUTANTS = []


def catches(where, old, new):
    def register(schedule):
        mutant = Mutant(schedule.__name__, "M5", f"paxoskv.paxos.move.{where}", old, new)
        MUTANTS.append(pytest.param(schedule, mutant, id=mutant.name))
        return schedule

    return register


def ask(cluster, source, receiver, start=b""):
    cluster.engine(source).receive(receiver, [SyncRequest(1, start, cluster.map(source).epoch)], cluster.now)
    cluster.end_iteration(source)


def read(cluster, source, receiver, start=b""):
    """Return the source's reply to a request, without delivering it."""
    ask(cluster, source, receiver, start)
    while cluster.load(source):
        pass
    packet = cluster.of(source, receiver, SyncPage)[-1]
    cluster.packets.remove(packet)
    return packet.message


def value_in(page):
    return registers.user_view(page.registers[page.keys.index(KEY)])[0]


def begin_move(cluster, members, replicas=0):
    """Begin a move that cannot finish, and let any pages that were built expire."""
    cluster.begin_move(cluster.up, members, replicas)
    cluster.run_among(seconds=0.5, drop=(SyncRequest, SyncPage))
    cluster.packets.clear()


def replacing_node_3(keys=(KEY,)):
    cluster = MovingCluster()
    for key in keys:
        cluster.put(ABC, b"old", key)
    for node in ABC:
        cluster.checkpoint(node)
    begin_move(cluster, (1, 2, 4))
    return cluster


def test_concurrent_and_later_requests_share_one_read_until_the_page_expires():
    cluster = replacing_node_3()
    for receiver in (1, 2):
        ask(cluster, 3, receiver)
    assert len(cluster.nodes[3].scans) == 1
    cluster.load(3)
    ask(cluster, 3, 4)
    assert not cluster.nodes[3].scans
    assert [value_in(packet.message) for node in (1, 2, 4) for packet in cluster.of(3, node, SyncPage)] == [b"old"] * 3
    cluster.tick(0.3, 3)
    ask(cluster, 3, 4)
    assert len(cluster.nodes[3].scans) == 1


def test_a_repeated_request_replaces_a_lost_read():
    cluster = replacing_node_3()
    ask(cluster, 3, 4)
    cluster.nodes[3].scans.clear()
    assert value_in(read(cluster, 3, 4)) == b"old"


@catches("source:_spans", "page.start <= key and ", "")
@catches("source:_spans", "_has_long_tail(page, key, page.following)", "True")
@catches("source:_rest", "bisect_left(page.keys, start)", "bisect_left(page.keys, start + b'\\0')")
def test_a_page_serves_only_requests_that_start_in_its_range():
    cluster = replacing_node_3([b"a", b"b", b"c", b"d", b"e", b"f"])
    assert read(cluster, 3, 1, b"b").keys == (b"b", b"c", b"d")
    assert read(cluster, 3, 2, b"c").keys == (b"c", b"d")
    assert read(cluster, 3, 2, b"e").keys[:2] == (b"e", b"f")
    assert read(cluster, 3, 4, b"a").keys == (b"a", b"b", b"c")


@catches("source:SharedPages.find", "built.groups == groups and ", "")
def test_a_page_is_not_shared_with_a_node_that_gains_other_slots():
    cluster = MovingCluster(1, 1)
    cluster.scan_records = 100
    keys = [b"k%d" % number for number in range(30)]
    for key in keys:
        cluster.put((1,), b"x", key)
    begin_move(cluster, ABC, 1)
    placement = cluster.engine(1).context.placement
    for receiver in (2, 3):
        gained = {key for key in keys if placement.replicas(key).new == (receiver,)}
        assert gained
        assert gained <= set(read(cluster, 1, receiver).keys)


@catches(
    "source:PageSource.map_changed",
    "self._shared.clear()",
    "[self._shared.add(each._replace(groups=self._moving_to(2))) for each in list(self._shared._built)]",
)
def test_a_page_is_not_shared_with_a_later_move():
    cluster = replacing_node_3()
    assert value_in(read(cluster, 3, 2)) == b"old"
    built_at = cluster.now
    aborted = cluster.map(1).abort_move()
    for node in ABC:
        cluster.engine(node).offer_map(aborted, cluster.now)
        cluster.end_iteration(node)
    cluster.put(ABC, b"new")
    cluster.engine(3).offer_map(aborted.begin_move(map(Member, (1, 2)), 0), cluster.now)
    cluster.end_iteration(3)
    while cluster.commit(3):
        pass
    assert cluster.now < built_at + 0.2
    assert value_in(read(cluster, 3, 2)) == b"new"


@catches("source:PageSource.on_sync_request", "context.placement.map.move is None", "False")
def test_a_bootstrapping_node_gets_a_fresh_page():
    cluster = MovingCluster()
    for value in (b"old", b"new"):
        cluster.put(ABC, value)
        page = read(cluster, 1, 3)
        assert KEY in page.keys
        assert value_in(page) == value


@catches("sync:Sync._note_uncommitted_votes", " + self._source.omitted_votes(own_page)", "")
@catches("source:PageSource._build", "uncommitted.append(key)", "pass")
def test_a_vote_that_a_shared_page_omits_is_disputed_even_after_its_eviction():
    cluster = MovingCluster(cache_bytes=1)
    cluster.put(ABC, b"old")
    cluster.submit(2, Operation(PUT, KEY, b"late"))
    cluster.run_among(ABC, until=lambda: any(each.message.accept_keys for each in cluster.of(2, 1, Proposals)))
    late = cluster.of(2, 1, Proposals)[-1].message
    cluster.crash(2)
    cluster.packets.clear()
    engine = cluster.engine(1)
    joint = engine.cluster_map.begin_move(map(Member, (1, 2, 4)), 0)
    for node in (1, 3):
        cluster.engine(node).offer_map(joint, cluster.now)
        cluster.end_iteration(node)
        while cluster.commit(node):
            pass
    engine.receive(2, [replace(late, epoch=1, encoded=b"")], cluster.now)
    cluster.end_iteration(1)
    while cluster.load(1):
        pass
    assert value_in(read(cluster, 1, 4)) == b"old"
    cluster.commit(1)
    cluster.checkpoint(1)
    cluster.end_iteration(1)
    cluster.end_iteration(1)
    assert KEY not in engine.records.resident
    cluster.tick(0.01, 1)
    engine.receive(3, [read(cluster, 3, 1)], cluster.now)
    assert engine.sync.counters["sync_disputes"] == 1


def test_a_staying_replica_keeps_pace_with_a_joining_one_unless_it_stops():
    cluster = replacing_node_3([b"%02d" % number for number in range(30)])
    for source in (1, 2):
        read(cluster, source, 4)
    cluster.run_among(ABC, 0.8)
    assert 1 <= cluster.engine(1).sync.pages <= 2
    cluster.run_among(ABC, 3.0)
    assert cluster.engine(1).sync.is_complete


@pytest.mark.parametrize(("schedule", "mutant"), MUTANTS)
def test_the_schedule_catches_its_mutant(schedule, mutant):
    with planted(mutant), pytest.raises(AssertionError):
        schedule()
