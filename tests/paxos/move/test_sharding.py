"""Partial placement and the progress of moves. The safety rules are in test_move_rules.py."""

import msgspec
import pytest
from harness.moves import KEY, MovingCluster, key_where
from harness.mutants import Mutant, planted

from paxoskv.core.cluster.map import ClusterMap, Member
from paxoskv.core.cluster.placement import Placement
from paxoskv.core.errors import Unavailable
from paxoskv.core.limits import Capacity
from paxoskv.core.operations import APPEND, DELETE, INCR, OK, PUT, Operation
from paxoskv.core.scan import ScanOperation
from paxoskv.core.system_keys import MAP_KEY, is_system_key
from paxoskv.paxos.messages import Accepted, GcRequest, SyncRequest
from paxoskv.sim.engine.run import Simulations, Totals

KEYS = sorted(b"key %d" % number for number in range(70))


def fill(cluster):
    cluster.submit(1, *[Operation(PUT, key, key) for key in KEYS])
    cluster.run_among()
    return cluster


def scan_all(cluster, node, keys_only=False, drop=()):
    found, start = [], b""
    while start is not None:
        page = ScanOperation(start, None, keys_only, limit=16)
        cluster.scan(node, page)
        cluster.run_among(drop=drop, until=lambda page=page: page.done)
        assert cluster.result(page).status == OK
        found += [(item.key, item.value) for item in page.items if not is_system_key(item.key)]
        start = page.following
    return found


def assert_stored_on_exactly_the_replicas(cluster):
    placement = cluster.engine(cluster.up[-1]).context.placement
    for key in KEYS:
        holders = [node for node in placement.map.ids if not cluster.record(node, key).is_void]
        assert tuple(holders) == placement.replicas(key).nodes


def test_any_node_serves_any_key_and_stores_only_its_own():
    cluster = fill(MovingCluster(7, 3))
    assert_stored_on_exactly_the_replicas(cluster)
    assert [cluster.get(cluster.up, key) for key in KEYS] == KEYS
    assert scan_all(cluster, 7) == [(key, key) for key in KEYS]
    assert scan_all(cluster, 7, keys_only=True) == [(key, None) for key in KEYS]
    assert cluster.engine(7).scanner.counters["scan_reads"] == 0
    assert cluster.engine(1).proposer.counters["takeovers"] == 0


def test_writes_through_a_non_replica_keep_their_order():
    cluster = MovingCluster(6, 3)
    key = key_where(cluster.map(1), lambda nodes, _: 1 not in nodes)
    for digit in b"0123456789":
        cluster.submit(1, Operation(APPEND, key, bytes([digit])))
        if cluster.packets:
            cluster.deliver(cluster.packets[-1])
    cluster.run_among()
    assert cluster.get(cluster.up, key) == b"0123456789"


@pytest.mark.parametrize("in_mid_write", [False, True])
def test_a_paused_owner_does_not_stall_a_non_replica(in_mid_write):
    cluster = MovingCluster(6, 3)
    key = key_where(cluster.map(1), lambda _, home: home == 4)
    increment = Operation(INCR, key, 1)
    cluster.submit(1, increment)
    if in_mid_write:
        cluster.run_among(seconds=0.01, drop=Accepted)
    cluster.run_among((1, 5, 6), 0.06)
    assert cluster.result(increment).value == 1
    cluster.run_among()
    assert cluster.get(cluster.up, key) == b"1"


def test_a_non_replica_gets_a_result_despite_a_floor_that_the_home_does_not_know():
    cluster = MovingCluster(6, 3)
    key = key_where(cluster.map(1), lambda _, home: home == 4)
    for node in (5, 6):
        cluster.engine(node).acceptor.raise_floor(2**40)
    assert cluster.call(cluster.up, INCR, 1, key).value == 1


def cluster_with_tombstone(**capacity):
    cluster = MovingCluster(6, 3, capacity=Capacity(tombstones=1, **capacity))
    key = key_where(cluster.map(1), lambda _, home: home == 4)
    cluster.put((4, 5, 6), b"old", key)
    cluster.call((4, 5, 6), DELETE, None, key)
    cluster.run_among()
    return cluster, key


def collect(cluster, key, *nodes):
    """Run a collection of the key's tombstone without a grace period, in which only `nodes` get the order to drop."""
    tombstone = (key,), (cluster.record(4, key).accepted,)
    for node in (4, 5, 6):
        cluster.engine(node).receive(2, [GcRequest(1, False, *tombstone)], cluster.now)
        [reply] = cluster.engine(node).take_effects().sends[2]
        if reply.exceptions or reply.too_recent:
            return False
    for node in nodes:
        cluster.engine(node).receive(2, [GcRequest(2, True, *tombstone)], cluster.now)
        cluster.end_iteration(node)
        cluster.commit(node)
    return True


def test_a_non_replica_gets_a_result_despite_a_half_collected_tombstone():
    cluster, key = cluster_with_tombstone()
    assert collect(cluster, key, 5, 6)
    for node in (5, 6):
        cluster.engine(node).acceptor.raise_floor(2**40)
    increment = Operation(INCR, key, 1)
    cluster.submit(1, increment)
    cluster.deliver(cluster.packets[-1])
    cluster.run_among((1, 4), 0.01)
    cluster.run_among((1, 5, 6))
    assert cluster.result(increment).value == 1


def test_a_tombstone_is_not_collected_between_an_owner_lookup_and_its_write():
    cluster, key = cluster_with_tombstone()
    increment = Operation(INCR, key, 1)
    cluster.submit(1, increment)
    cluster.deliver(cluster.packets[-1])
    collect(cluster, key, 4, 5, 6)
    cluster.run_among()
    assert cluster.result(increment).value == 1
    cluster.call((4, 5, 6), DELETE, None, key)
    cluster.run_among(seconds=10)
    assert collect(cluster, key, 4, 5, 6)


@pytest.mark.parametrize(
    ("schedule", "method", "old"),
    [
        (
            test_a_non_replica_gets_a_result_despite_a_half_collected_tombstone,
            "_awaits_floor",
            "is_tombstone(record.register)",
        ),
        (
            test_a_tombstone_is_not_collected_between_an_owner_lookup_and_its_write,
            "on_find_owners",
            "self.recent.add(request.keys)",
        ),
    ],
)
def test_the_tombstone_schedules_catch_their_mutants(schedule, method, old):
    mutant = Mutant(old, "M10", f"paxoskv.paxos.forward.owner_service:OwnerService.{method}", old, "False")
    with planted(mutant), pytest.raises(AssertionError, match="may or may not"):
        schedule()


def test_a_ballot_on_the_fast_path_is_reported_only_after_its_promises():
    cluster = MovingCluster(6, 3)
    key = key_where(cluster.map(1), lambda _, home: home == 4)
    for node, floor in ((4, 1), (5, 2**40), (6, 2**40)):
        cluster.engine(node).acceptor.raise_floor(floor)
    first, second = Operation(INCR, key, 1), Operation(INCR, key, 1)
    cluster.submit(4, first)
    cluster.submit(1, second)
    cluster.deliver(cluster.packets[-1])
    cluster.run_among()
    assert {cluster.result(first).value, cluster.result(second).value} == {1, 2}


def test_a_replica_that_does_not_acquire_a_confirmed_tombstone_reports_no_owner():
    """With this window every record counts as large, and is left to the sender."""
    cluster, key = cluster_with_tombstone(window_bytes=1)
    assert collect(cluster, key)
    increment = Operation(INCR, key, 1)
    cluster.submit(1, increment)
    cluster.deliver(cluster.packets[-1])
    assert cluster.packets[-1].message.ballots == (0,)
    cluster.run_among()
    assert cluster.result(increment).value == 1


def test_a_superseded_ballot_is_not_reported():
    cluster = MovingCluster(6, 3)
    key = key_where(cluster.map(1), lambda _, home: home == 4)
    cluster.submit(1, Operation(INCR, key, 1))
    cluster.deliver(cluster.packets[-1])
    cluster.packets.clear()
    cluster.submit(6, Operation(INCR, key, 1))
    for source, target in ((6, 5), (5, 6)):
        cluster.commit(source)
        cluster.deliver(cluster.of(source, target)[0])
    for packet in cluster.of(6, 4):
        cluster.deliver(packet)
    assert [packet.message.ballots for packet in cluster.of(4, 1)] == [(cluster.record(6, key).promised,)]


def test_all_nodes_learn_a_floor_before_any_replica_has_it():
    cluster, key = cluster_with_tombstone()
    tombstone = cluster.record(4, key)
    cluster.engine(4).tombstone_gc.offer(key, tombstone.accepted)
    cluster.engine(4).tombstone_gc.tick()
    cluster.end_iteration(4)
    cluster.run_among(seconds=0.2)
    assert cluster.engine(5).acceptor.floor == 0
    assert {cluster.engine(node).context.floor_ballot for node in cluster.up} == {tombstone.promised}


def test_a_replica_set_without_quorum_is_refused_at_once_and_others_serve():
    cluster = MovingCluster(6, 3)
    cluster.crash(2)
    cluster.crash(3)
    cluster.run_among()
    write = Operation(PUT, key_where(cluster.map(1), lambda nodes, _: 2 in nodes), b"x")
    scan = ScanOperation(b"", None)
    cluster.submit(1, write)
    cluster.scan(1, scan)
    assert cluster.result(write).status == cluster.result(scan).status == Unavailable.status
    assert cluster.put(cluster.up, b"x", key_where(cluster.map(1), lambda nodes, _: 4 in nodes))


@pytest.mark.parametrize("cache_bytes", [1 << 28, 4000])
def test_data_follows_a_cluster_that_grows_and_shrinks(cache_bytes):
    cluster = fill(MovingCluster(1, 3, sync_grace_s=5.0, cache_bytes=cache_bytes))
    cluster.scan_records = 20
    for members in (range(1, 4), range(1, 7), range(1, 10), range(6, 10)):
        for node in cluster.up:
            cluster.checkpoint(node)
        cluster.begin_move(cluster.up, members, 3)
        assert scan_all(cluster, members[-1], drop=SyncRequest) == [(key, key) for key in KEYS]
        cluster.finish_move(cluster.up)
        assert_stored_on_exactly_the_replicas(cluster)


def test_a_sync_resumes_near_where_it_crashed():
    cluster = fill(MovingCluster(capacity=Capacity(page_bytes=1)))
    cluster.begin_move(cluster.up, (4,))
    cluster.run_among(seconds=10, until=lambda: cluster.engine(4).move_progress().copied_keys > 50)
    assert 0.6 < cluster.engine(4).move_progress().fraction < 0.8
    cluster.checkpoint(4)
    cluster.crash(4)
    cluster.restart(4)
    cluster.finish_move(cluster.up)
    assert cluster.engine(4).sync.counters["synced_keys"] < 30
    assert_stored_on_exactly_the_replicas(cluster)


def test_anti_entropy_fills_in_a_member_that_missed_the_move():
    cluster = fill(MovingCluster(3, 3, sweeps=True))
    cluster.begin_move(cluster.up, (1, 2, 3, 4), 3)
    cluster.crash(4)
    cluster.finish_move(cluster.up)
    cluster.restart(4)
    cluster.run_among(seconds=8)
    assert_stored_on_exactly_the_replicas(cluster)


def test_a_move_continues_if_its_proposer_dies_before_it_learns_the_outcome():
    cluster = MovingCluster()
    cluster.engine(1).propose_map(cluster.map(1).begin_move(map(Member, (2, 3)), 0), cluster.now)
    cluster.end_iteration(1)
    cluster.run_among(seconds=0.05, drop=Accepted)
    cluster.crash(1)
    cluster.run_among()
    assert cluster.map(2).ids == (2, 3)


@pytest.mark.parametrize("restarts", [False, True])
def test_a_map_that_was_chosen_unnoticed_takes_effect_without_waiting_for_a_failure(restarts):
    cluster = MovingCluster(sweeps=True)
    cluster.engine(1).propose_map(cluster.map(1).begin_move(map(Member, (1, 2)), 0), cluster.now)
    cluster.end_iteration(1)
    cluster.run_among(seconds=0.5 if restarts else 5.005, drop=Accepted)
    assert cluster.map(1).epoch == 0
    if restarts:
        for step in (cluster.checkpoint, cluster.crash, cluster.restart):
            for node in (1, 2, 3):
                step(node)
    cluster.run_among()
    assert cluster.map(2).ids == (1, 2)


@pytest.mark.parametrize("fields", [pytest.param(10, id="added field"), pytest.param(5, id="omitted defaults")])
def test_moves_continue_from_a_map_that_another_release_encoded(fields):
    cluster = MovingCluster()
    cluster.begin_move((1, 2, 3), (1, 2))
    cluster.finish_move((1, 2, 3))
    current = cluster.map(1)
    foreign = msgspec.msgpack.encode([*msgspec.msgpack.decode(current.encode()), current.routing, "unknown"][:fields])
    assert ClusterMap.decode(foreign) == current
    cluster.put((1, 2), foreign, MAP_KEY)
    cluster.begin_move((1, 2), (2,))
    cluster.finish_move((1, 2))
    assert cluster.map(2).ids == (2,)


def test_simulated_moves_under_faults_break_no_invariant():
    totals = Totals()
    for seed in range(12, 24):
        report = Simulations("paxos", None, 80, replicas=3).simulate(seed)
        assert report.failure is None, seed
        totals.add(report)
    assert not {"moves finished", "moves aborted", "lost joiners removed", "purged_keys", "sync_disputes"} & set(
        totals.unreached
    )


def step(cluster):
    """Deliver the packets in flight, but not the replies to them."""
    for packet in list(cluster.packets):
        if packet in cluster.packets:
            cluster.deliver(packet)
    for node in cluster.up:
        cluster.commit(node)
        cluster.load(node)
    cluster.tick(0.002, *cluster.up)


def test_a_key_written_through_every_node_does_not_stall_a_move():
    cluster = MovingCluster(3, sync_grace_s=10.0)
    cluster.put([1, 2, 3], b"0")
    cluster.begin_move([1, 2, 3], [1, 2, 3, 4])
    deadline = cluster.now + 3
    while cluster.map(1).move:
        assert cluster.now < deadline
        for node in (1, 2, 3):
            cluster.submit(node, Operation(PUT, KEY, b"x"))
        step(cluster)


@pytest.mark.parametrize("is_owned", [True, False])
def test_large_values_written_through_a_non_replica_are_flow_controlled(is_owned):
    cluster = MovingCluster(6, 3, capacity=Capacity(window_bytes=20_000))
    placement = Placement(cluster.map(1))
    keys = [key for key in (b"%d" % number for number in range(300)) if placement.home(key) == 1]
    outsider = min(set(cluster.up) - set(placement.replicas(keys[0]).nodes))
    cluster.submit(1, *[Operation(PUT, key, bytes(10_000)) for key in keys])
    cluster.run_among()
    for record in cluster.engine(1).records.resident.values():
        record.owned &= is_owned
    appends = [Operation(APPEND, key, b"x", deadline=cluster.now + 5) for key in keys]
    cluster.submit(outsider, *appends)
    while not all(operation.done for operation in appends):
        assert sum(len(msgspec.msgpack.encode(packet.message)) for packet in cluster.packets) < 200_000
        step(cluster)
    assert {cluster.result(operation).value for operation in appends} == {10_001}
