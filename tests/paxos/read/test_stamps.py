"""The rules for the stamps of absent keys (S1 to S5), and pins. tests/core/test_stamps.py has the ordinary cases."""

import pytest
from harness.guards import release
from harness.moves import KEY, key_where
from harness.rules import Rules
from harness.stamps import PaxosCluster

from paxoskv.core import stamps
from paxoskv.core.operations import DELETE, GET, OK, PUT, TAKE, Operation
from paxoskv.core.results import Result
from paxoskv.core.stamps import StampedGet
from paxoskv.paxos import ballot as ballots
from paxoskv.paxos import register as registers
from paxoskv.paxos.messages import Accepted, FindOwners, GcRequest, Promised, Proposals, Reads, StampedReads

ACCEPTOR = "paxos.acceptor:Acceptor."
ADD_BOUNDS = "paxos.read.batch:ReadBatch.add_bounds"
rules = Rules()


def drop(cluster, node, key, version):
    cluster.engine(node).receive(2 if node == 1 else 1, [GcRequest(0, True, (key,), (version,))], cluster.now)
    cluster.end_iteration(node)


def raise_floor(cluster, node, round_=100, is_durable=True):
    """Let one replica drop the tombstone of another key. No other node hears of it."""
    held, cluster.packets = cluster.packets, []
    key = key_where(cluster.map(node), lambda replicas, _: node in replicas)
    key, version = b"{%s}other" % key, ballots.make_ballot(round_, 1) << ballots.STEP_BITS | 1
    accept = Proposals(0, (), (), (), (key,), (version,), (registers.beginning(0),))
    cluster.engine(node).receive(2 if node == 1 else 1, [accept], cluster.now)
    cluster.end_iteration(node)
    while cluster.commit(node):
        pass
    drop(cluster, node, key, version)
    if is_durable:
        cluster.commit(node)
    assert cluster.engine(node).acceptor.floor == version
    cluster.packets = held


def collect(cluster, key=KEY, drops=None):
    """Drop the key's tombstone at once, after checking that all replicas would confirm it."""
    replicas = cluster.engine(1).context.placement.replicas(key).nodes
    version = max(cluster.record(node, key).accepted for node in replicas)
    for node in replicas:
        cluster.engine(node).records.get(key)
        assert not cluster.engine(node).acceptor.lacking([key], [version]), "the schedule has gone wrong"
    for node in drops or replicas:
        drop(cluster, node, key, version)
        cluster.commit(node)
        assert not cluster.record(node, key).accepted


def sharded():
    """Return a cluster, and a key of nodes 4, 5 and 6 that shares no slot with those of `raise_floor`."""
    cluster = PaxosCluster(nodes=6, replicas=3)
    placement = cluster.engine(1).context.placement
    keys = (b"key%d" % number for number in range(100))
    return cluster, next(key for key in keys if placement.replicas(key).nodes == (4, 5, 6))


# The past.


@rules.catches(
    "S1",
    "a drop is not remembered",
    ACCEPTOR + "forget",
    "self.forgotten.add(record.key, versions[index])",
    "pass",
    "none",
)
@rules.catches(
    "S1", "a replay forgets drops", ACCEPTOR + "replay_forget", "self.forgotten.add(key, version)", "pass", "replay"
)
@rules.catches(
    "S1", "a start forgets drops", ACCEPTOR + "restore_floor", "self.forgotten.add_all(floor)", "pass", "checkpoint"
)
@pytest.mark.parametrize("restart", ["none", "replay", "checkpoint"])
def test_a_collected_deletion_is_noticed(restart):
    cluster = PaxosCluster()
    earlier = cluster.stamp(1)
    cluster.set_and_delete(1)
    cluster.collect_tombstone()
    if restart == "checkpoint":
        cluster.restart_from_checkpoints()
    for node in cluster.nodes if restart == "replay" else ():
        cluster.crash(node)
        cluster.restart(node)
    assert not stamps.is_unchanged(earlier, cluster.stamp(1))


@rules.catches("S1", "the lowest past counts", ADD_BOUNDS, "max(past, known_past)", "min(past, known_past)")
def test_a_slow_read_notices_a_deletion_that_is_collected_between_its_answers():
    """Node 3 answers before it has heard of the key, and node 2 after it has dropped the tombstone."""
    cluster = PaxosCluster()
    earlier = cluster.stamp(3)
    cluster.set_and_delete(1, among=(1, 2))
    get = StampedGet(KEY)
    cluster.submit(3, get)
    cluster.run_among(seconds=3, drop=StampedReads)
    collect(cluster)
    cluster.run_among(until=lambda: get.done)
    assert cluster.result(get) == Result(OK, None, 0)
    assert not stamps.is_unchanged(earlier, get.stamp)


@rules.catches(
    "S1", "a copied floor bounds no past", ACCEPTOR + "raise_floor", "self.forgotten.add_all(version)", "pass"
)
def test_a_new_disk_learns_the_past_from_the_floor():
    cluster = PaxosCluster()
    earlier = cluster.stamp(1)
    cluster.set_and_delete(1)
    cluster.collect_tombstone()
    cluster.begin_move((1, 2, 3), (4, 5, 6))
    cluster.finish_move((1, 2, 3, 4, 5, 6))
    later = cluster.stamp(4)
    assert later.epoch != earlier.epoch
    assert later.past > earlier.future


@rules.catches(
    "S3",
    "a new register has no past",
    "paxos.register:stamp_of",
    "register.horizon, register.horizon",
    "0, 0",
    also=["paxos.read.reader"],
)
def test_a_lock_does_not_hide_a_collected_deletion():
    cluster = PaxosCluster()
    earlier = cluster.stamp(1)
    cluster.set_and_delete(1)
    cluster.collect_tombstone()
    cluster.lock(2)
    assert not stamps.is_unchanged(earlier, cluster.stamp(2))


# The future. In each schedule the key is set and deleted below the floor of a replica that the first read has asked.


@rules.catches("S2", "the highest future counts", ADD_BOUNDS, "min(future, known_future)", "max(future, known_future)")
def test_a_write_avoids_the_replica_with_the_highest_floor():
    cluster = PaxosCluster()
    raise_floor(cluster, 1)
    earlier = cluster.stamp(1, among=(1, 2))
    cluster.set_and_delete(3, among=(2, 3))
    collect(cluster)
    assert not stamps.is_unchanged(earlier, cluster.stamp(3, among=(2, 3)))


@rules.catches(
    "S2", "the floor bounds a key with a promise", ACCEPTOR + "_has_no_record", "record.is_void and ", "", True
)
@rules.catches(
    "S2",
    "an older peer's floor is trusted",
    "paxos.read.reader:Reader.on_versions",
    "(message.floor, 0)",
    "(0, message.floor)",
    False,
)
@pytest.mark.parametrize("has_feature", [True, False])
def test_a_write_has_a_promise_below_the_floor(has_feature):
    cluster = PaxosCluster()
    cluster.engine(1).reader.asks_for_bounds = has_feature
    put = Operation(PUT, KEY, b"v")
    cluster.submit(3, put)
    cluster.deliver(*cluster.of(3, 2, Proposals))
    cluster.commit(2)
    cluster.commit(3)
    cluster.deliver(*cluster.of(2, 3, Promised))
    cluster.packets.clear()
    raise_floor(cluster, 1)
    raise_floor(cluster, 2)
    earlier = cluster.stamp(1, among=(1, 2))
    cluster.run_among((2, 3), until=lambda: put.done)
    assert cluster.execute(3, Operation(DELETE, KEY), among=(2, 3)).status == OK
    collect(cluster)
    assert not stamps.is_unchanged(earlier, cluster.stamp(3, among=(2, 3)))


@rules.catches(
    "S2", "the floor need not be durable", ACCEPTOR + "bounds", "self.store.floor_at(self.store.durable)", "self.floor"
)
def test_a_crash_lowers_the_floors():
    cluster = PaxosCluster()
    for node in (1, 2):
        raise_floor(cluster, node, is_durable=False)
    get = StampedGet(KEY)
    cluster.submit(1, get)
    cluster.deliver(*cluster.of(1, 2, StampedReads))
    cluster.deliver(*cluster.of(2, 1))
    for node in (1, 2):
        cluster.crash(node)
    for node in (1, 2):
        cluster.restart(node)
    cluster.set_and_delete(3)
    collect(cluster)
    assert get.stamp is not None
    assert not stamps.is_unchanged(get.stamp, cluster.stamp(3))


@rules.catches("S4", "an exact stamp is a mere bound", "core.stamps:is_unchanged", "if later.is_exact:", "if False:")
def test_a_higher_ballot_adopts_writes_from_below_the_floors():
    """Node 1 goes on with its ballot while its tombstone is being collected. Only node 6 accepts those steps."""
    cluster, key = sharded()
    cluster.submit(1, Operation(DELETE, key))
    cluster.run_among(seconds=0.5, drop=(Accepted, FindOwners))
    collect(cluster, key, drops=(4, 5))
    raise_floor(cluster, 4)
    raise_floor(cluster, 5)
    earlier = cluster.stamp(4, key, among=(4, 5))
    put, take = Operation(PUT, key, b"v"), Operation(TAKE, key)
    cluster.submit(1, put, take)
    cluster.run_among((1, 6), seconds=0.01)
    cluster.run_among((1, 5, 6), until=lambda: take.done)
    assert cluster.result(take).value == b"v"
    later = cluster.stamp(5, key, among=(5, 6))
    assert later.past < earlier.future
    assert not stamps.is_unchanged(earlier, later)


@rules.catches("S5", "the floor's ballot may go on", ACCEPTOR + "accept", " | ballots.STEP_MAX", "")
def test_a_replica_never_acknowledges_a_step_below_the_future_that_it_has_reported():
    """It would acknowledge the step as a duplicate, once it had accepted a later one of the same ballot."""
    cluster = PaxosCluster()
    raise_floor(cluster, 1)
    raise_floor(cluster, 2)
    future = cluster.stamp(1, among=(1, 2)).future
    for version in (future + 1, future):
        cluster.engine(2).receive(
            1, [Proposals(0, (), (), (), (KEY,), (version,), (registers.beginning(0),))], cluster.now
        )
        cluster.end_iteration(2)
        cluster.commit(2)
    assert cluster.of(2, 1, Accepted)[-1].message.exceptions


# Precision.


def test_unequal_floors_and_other_collections_do_not_look_like_a_change():
    cluster, key = sharded()
    cluster.set_and_delete(4, key)
    cluster.collect(cluster.up, key)
    seen = []
    for number, quorum in enumerate([(4, 5), (5, 6), (6, 4), (1, 4, 6), (2, 5, 6)]):
        raise_floor(cluster, 4 + number % 3, 100 + number)
        seen.append(cluster.stamp(quorum[0], key, among=quorum))
        assert all(stamps.is_unchanged(earlier, seen[-1]) for earlier in seen)


def test_a_promise_for_one_key_does_not_spoil_the_others_in_its_batch():
    cluster = PaxosCluster()
    cluster.set_and_delete(1)
    cluster.collect_tombstone()
    cluster.submit(2, Operation(PUT, b"new", b"v"))
    cluster.packets.clear()
    get = StampedGet(KEY)
    cluster.submit(1, StampedGet(b"new"), get)
    cluster.run_among((1, 2), drop=Proposals, until=lambda: get.done)
    assert stamps.is_unchanged(get.stamp, cluster.stamp(3))


def test_only_a_stamped_get_asks_for_bounds_and_only_if_all_nodes_know_them():
    cluster = PaxosCluster()
    cluster.engine(2).use_features(())
    for node, get in [(1, Operation(GET, KEY)), (2, StampedGet(KEY))]:
        cluster.submit(node, get)
    assert {type(packet.message) for packet in cluster.packets} == {Reads}


# Pins.


@pytest.mark.parametrize("watcher", [1, 4])
@pytest.mark.parametrize("locker", [2, 4, 5])
def test_a_pinned_stamp_survives_rising_floors_and_a_lock(watcher, locker):
    cluster, key = sharded()
    raise_floor(cluster, 4, 100)
    unpinned, pinned = cluster.stamp(watcher, key), cluster.stamp(watcher, key, pins=True)
    for node in (4, 5, 6):
        raise_floor(cluster, node, 200 + node)
    name = cluster.lock(locker, key)
    assert stamps.is_unchanged(pinned, cluster.stamp(locker, key))
    cluster.execute(locker, release(name, key))
    assert stamps.is_unchanged(pinned, cluster.stamp(6, key))
    assert not stamps.is_unchanged(unpinned, cluster.stamp(6, key))


def test_concurrent_pins_get_one_stamp():
    cluster = PaxosCluster()
    for node in cluster.nodes:
        raise_floor(cluster, node, 100 + node)
    gets = {node: [StampedGet(KEY, pins=True) for _ in range(2)] for node in cluster.nodes}
    for node, pair in gets.items():
        cluster.submit(node, *pair)
    cluster.idle(0.5)
    assert {(cluster.result(get), get.stamp) for pair in gets.values() for get in pair} == {
        (Result(OK, None, 0), cluster.stamp(1))
    }
    assert [cluster.engine(node).context.in_flight for node in cluster.nodes] == [0, 0, 0]


def test_a_pinned_key_is_not_written_again():
    cluster = PaxosCluster()
    cluster.stamp(1, pins=True)
    cluster.idle(0.1)
    version = cluster.record(2).accepted
    cluster.stamp(2, pins=True)
    assert 0 != version == cluster.record(2).accepted


def test_a_pin_that_cannot_be_written_returns_the_unpinned_stamp_in_time():
    cluster = PaxosCluster()
    cluster.commit = lambda node: False  # The disks are full.
    unpinned = cluster.stamp(1)
    get = StampedGet(KEY, cluster.now + 1, pins=True)
    assert cluster.execute(1, get) == Result(OK, None, 0)
    assert get.stamp == unpinned
    assert cluster.now < get.deadline


test_mutant = rules.mutant_test()
