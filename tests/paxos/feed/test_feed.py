"""A watch reaches the last value whatever hints are lost (watch.md). Each schedule fails with its mutants."""

import pytest
from harness.moves import KEY, MovingCluster
from harness.mutants import Mutant, planted

from paxoskv.core.operations import DELETE, PUT, Operation
from paxoskv.core.scan import ScanOperation
from paxoskv.core.watch.hub import Hub
from paxoskv.core.watch.messages import WatchBatch
from paxoskv.core.watch.view import View
from paxoskv.paxos.messages import Accepted, Hints, MapStatus, Subscribe

MUTANTS = []
SUBSCRIBER = "paxos.feed.subscriber:Subscriber."


def catches(rule, where, old, new):
    def register(schedule):
        mutant = Mutant(schedule.__name__, rule, f"paxoskv.{where}", old, new)
        MUTANTS.append(pytest.param(schedule, mutant, id=f"{rule}-{mutant.name}"))
        return schedule

    return register


class Watcher:
    """A hub and one watch on node 1."""

    def __init__(self, cluster, interest=(KEY, False)):
        self.cluster = cluster
        self.events = []
        self.is_slow = False
        self.reads = {}
        self.hub = Hub(self, probes=False, hinted_max=4, changes_bytes=4000)
        self.view = View(*interest)
        self.watch = self.hub.open(interest)

    def now(self):
        return self.cluster.now

    def wall_ms(self):
        return 0

    def follow(self, interest, is_watched):
        self.cluster.engine(1).follow(interest, is_watched, self.now())

    def read(self, operation, then):
        self.reads[operation] = then
        (self.cluster.scan if isinstance(operation, ScanOperation) else self.cluster.submit)(1, operation)

    def step(self):
        self.hub.on_hints(self.cluster.hints.pop(1, ()))
        self.hub.tick()
        for operation in [operation for operation in self.reads if operation.done]:
            self.reads.pop(operation)(self.cluster.result(operation))
        if self.watch.reply is None and not self.is_slow:
            self.hub.poll(self.watch, self.receive)

    def receive(self, batch):
        assert isinstance(batch, WatchBatch)
        self.events += self.view.apply(batch)

    def run(self, nodes=None, seconds=0.1, drop=()):
        self.cluster.run_among(nodes, seconds, drop, until=self.step)
        return [event.value for event in self.events]


def watching(nodes=3):
    cluster = MovingCluster(nodes)
    cluster.put((2, 1, *range(3, nodes + 1)), b"old")
    watcher = Watcher(cluster)
    assert watcher.run() == [b"old"]
    return cluster, watcher


@catches("W1", "paxos.engine:PaxosEngine.committed", "changed_keys(sequence)", "changed_keys(sequence - 1)")
def test_a_write_arrives_although_its_writer_never_learns_that_it_was_chosen():
    cluster, watcher = watching()
    cluster.submit(2, Operation(PUT, KEY, b"new"))
    assert watcher.run(drop=Accepted) == [b"old", b"new"]


@catches("W2", "paxos.feed.publisher:Publisher.on_subscribe", "if is_watched]", "if False]")
def test_a_write_between_the_first_read_and_the_subscription_arrives():
    cluster = MovingCluster()
    watcher = Watcher(cluster)
    watcher.step()
    delayed = cluster.of(1, 2, Subscribe) + cluster.of(1, 3, Subscribe)
    assert watcher.run(drop=Subscribe) == [None]
    cluster.put((2, 3), b"new")
    cluster.packets += delayed
    assert watcher.run() == [None, b"new"]


@catches("W3", SUBSCRIBER + "on_hints", " or message.sequence != session.received", "")
def test_a_lost_hint_is_noticed():
    cluster, watcher = watching()
    cluster.put((2, 3), b"new")
    cluster.engine(2).proposer.rounds.clear()  # No hinted handoff, which would repair node 1.
    assert watcher.run(seconds=2.0) == [b"old", b"new"]


@catches("W3", SUBSCRIBER + "end_session", "self._context.report_lost_changes()", "pass")
def test_a_replica_that_votes_after_a_read_and_then_dies_hides_nothing():
    cluster, watcher = watching()
    cluster.submit(2, Operation(PUT, KEY, b"new"))
    [accept] = cluster.of(2, 3)
    cluster.commit(2)
    cluster.deliver(*cluster.of(2, 1, Hints))
    assert watcher.run((1, 3), 0.05) == [b"old"]
    cluster.engine(2).proposer.rounds.clear()
    cluster.deliver(accept, keep=True)
    cluster.commit(3)
    cluster.crash(3)
    assert watcher.run((1, 2), 2.0) == [b"old", b"new"]


@catches("W3", SUBSCRIBER + "map_changed", "self._context.report_lost_changes()", "pass")
def test_a_write_on_replicas_that_the_node_did_not_know_arrives():
    cluster, watcher = watching()
    cluster.begin_move((2, 3), (4, 5, 6))
    watcher.run(seconds=0.01, drop=MapStatus)
    cluster.finish_move((2, 3, 4, 5, 6))
    cluster.put((4, 5), b"new")
    cluster.engine(1).offer_map(cluster.map(4), cluster.now)
    cluster.end_iteration(1)
    assert watcher.run(drop=Hints) == [b"old", b"new"]


@catches("W4", "core.watch.feed:Feed.hint", "if is_in_slots(", "if self._is_reading or is_in_slots(")
def test_a_hint_during_a_read_causes_another_read():
    cluster, watcher = watching()
    watcher.hub.on_hints([(KEY, False)])
    cluster.run_among(seconds=0.01)
    cluster.put((2, 1, 3), b"new")
    cluster.run_among(seconds=0.01)
    assert watcher.run() == [b"old", b"new"]


@catches("W4", "core.watch.view:View.apply", "if batch.ends_scan:", "if False:")
def test_a_slow_watcher_costs_a_bounded_list_and_still_sees_deletes():
    cluster = MovingCluster()
    cluster.put(cluster.up, b"x", b"p/deleted")
    watcher = Watcher(cluster, (b"p/", True))
    watcher.run()
    watcher.is_slow = True
    cluster.put(cluster.up, b"x", b"p/00")  # This answers the poll in flight.
    watcher.run()
    cluster.call(cluster.up, DELETE, key=b"p/deleted")
    keys = [b"p/%02d" % number for number in range(30)]
    for key in [*keys, b"other"]:
        cluster.put(cluster.up, b"x", key)
        watcher.run(seconds=0.01)
        assert watcher.watch.feed.changes.size <= 4000
    watcher.is_slow = False
    watcher.run()
    assert sorted(watcher.view.versions) == keys


def test_an_unwatched_write_sends_no_hint_and_a_closed_watch_leaves_the_nodes_idle():
    cluster, watcher = watching()
    cluster.submit(2, Operation(PUT, b"other", b"x"))
    cluster.run_among(seconds=0.05)
    assert not cluster.hints
    watcher.hub.close(watcher.watch)
    cluster.end_iteration(1)
    cluster.run_among()
    assert [cluster.engine(node).deadline() for node in cluster.up] == [None] * 3


@pytest.mark.parametrize(("schedule", "mutant"), MUTANTS)
def test_the_schedule_catches_its_mutant(schedule, mutant):
    with planted(mutant), pytest.raises(AssertionError):
        schedule()
