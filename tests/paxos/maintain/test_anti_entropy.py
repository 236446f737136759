"""Anti-entropy repairs missed writes that have no handoff entry (protocol.md section 9)."""

import pytest
from harness.cluster import Cluster
from harness.moves import MovingCluster

from paxoskv.core import operations
from paxoskv.core.limits import Capacity
from paxoskv.core.operations import Operation
from paxoskv.paxos import ballot as ballots
from paxoskv.paxos.messages import Proposals
from paxoskv.paxos.records import Record
from paxoskv.paxos.recovery import FLOOR_KEY


def put(cluster: Cluster, node: int, *keys: bytes) -> None:
    cluster.submit(node, *[Operation(operations.PUT, key, b"v", deadline=1e6) for key in keys])
    cluster.settle(1)
    assert {result.status for _, result in cluster.answers} == {operations.OK}


def stored_versions(cluster: Cluster, number: int) -> dict[bytes, int]:
    """Return the versions on a node's disk, by key."""
    cluster.checkpoint(number)
    records = cluster.nodes[number].disk.records
    return {key: Record.from_blob(key, blob).accepted for key, blob in records.items() if key != FLOOR_KEY}


@pytest.mark.parametrize("away", [1, 2, 3])
@pytest.mark.parametrize("are_saved", [False, True])
def test_a_returning_node_receives_every_missed_write(away: int, are_saved: bool) -> None:
    """Handoff entries are bounded, and are lost when the coordinator restarts."""
    cluster = Cluster(sweeps=True, capacity=Capacity(repairs=1))
    put(cluster, 1, b"before")
    cluster.crash(away)
    others = [number for number in (1, 2, 3) if number != away]
    put(cluster, others[0], b"before", *[b"%d" % number for number in range(200)])
    put(cluster, others[1], *[b"%d" % number for number in range(200, 400)])
    for number in others:
        if are_saved:
            cluster.checkpoint(number)
        cluster.crash(number)
        cluster.restart(number)
    cluster.restart(away)
    cluster.settle(60)
    assert len(stored_versions(cluster, others[0])) == 401
    assert stored_versions(cluster, away) == stored_versions(cluster, others[0])


def test_two_of_five_nodes_can_be_repaired_together() -> None:
    """Comparing with one neighbour only would miss keys that it receives later."""
    cluster = Cluster(5, sweeps=True)
    for number in (4, 5):
        cluster.crash(number)
    put(cluster, 1, *[b"%d" % number for number in range(300)])
    for number in (1, 2, 3):
        cluster.crash(number)
        cluster.restart(number)
    for number in (4, 5):
        cluster.restart(number)
    cluster.settle(60)
    assert [len(stored_versions(cluster, number)) for number in (4, 5)] == [300, 300]


def test_a_down_node_does_not_trigger_repeated_passes() -> None:
    cluster = Cluster(sweeps=True, capacity=Capacity(repairs=10))
    cluster.crash(3)
    cluster.settle(30)
    audits = cluster.engine(1).status()["engine"]["audits"]
    for number in range(3):
        put(cluster, 1, *[b"%d-%d" % (number, each) for each in range(20)])
        cluster.settle(10)
    assert cluster.engine(1).status()["engine"]["audits"] == audits


def test_a_promise_to_a_failed_proposer_does_not_block_repair() -> None:
    cluster = Cluster(sweeps=True)
    put(cluster, 1, b"k")
    promise = Proposals(1, (b"k",), (ballots.make_ballot(50, 2),), (0,), (), (), ())
    cluster.engine(3).receive(2, [promise], cluster.now)
    cluster.end_iteration(3)
    cluster.commit(3)
    cluster.packets.clear()
    cluster.submit(1, Operation(operations.PUT, b"k", b"new", deadline=1e6))
    cluster.exchange(1, 2)
    for number in (1, 2):
        cluster.crash(number)
        cluster.restart(number)
    cluster.settle(120)
    assert stored_versions(cluster, 3)[b"k"] == stored_versions(cluster, 1)[b"k"] > promise.prepare_ballots[0]
    assert not any(cluster.engine(number).handoff._refused for number in (1, 2, 3))


def restart(cluster: Cluster, *numbers: int) -> None:
    """Restart with full disks and empty caches."""
    for number in numbers:
        cluster.checkpoint(number)
        cluster.crash(number)
    for number in numbers:
        cluster.restart(number)


def test_a_replica_that_has_only_promised_a_key_lacks_it() -> None:
    """An evicted promise-only record must not be reported as an unknown version."""
    cluster = Cluster(sweeps=True)
    key = next(key for key in (b"a", b"b", b"c") if cluster.engine(1).context.placement.home(key) != 1)
    cluster.submit(1, Operation(operations.PUT, key, b"v", deadline=1e6))
    cluster.deliver(cluster.of(1, 3, Proposals)[0])
    cluster.commit(3)
    cluster.exchange(1, 2)
    assert stored_versions(cluster, 3) == {key: 0}
    restart(cluster, 1, 2, 3)
    cluster.settle(60)
    assert stored_versions(cluster, 3) == stored_versions(cluster, 1) != {key: 0}


def test_a_replica_that_missed_a_deletion_does_not_keep_the_value() -> None:
    """Tombstone collection does not run for a few keys, so it cannot be relied on."""
    cluster = Cluster(sweeps=True)
    put(cluster, 1, b"k")
    cluster.crash(3)
    assert cluster.engine(1).context.placement.home(b"a") != 3
    put(cluster, 1, b"a")
    for key in (b"k", b"a"):
        cluster.run(1, Operation(operations.DELETE, key))
    restart(cluster, 1, 2)
    cluster.restart(3)
    cluster.settle(60)
    assert stored_versions(cluster, 3) == stored_versions(cluster, 1)


def test_an_evicted_version_below_a_replicas_floor_is_proposed_again() -> None:
    cluster = Cluster(cache_bytes=1)
    cluster.crash(3)
    put(cluster, 1, b"k")
    cluster.checkpoint(1)
    cluster.restart(3)
    cluster.engine(3).acceptor.restore_floor(ballots.make_ballot(9, 1) << ballots.STEP_BITS)
    while not cluster.of(1, 3, Proposals):
        cluster.load(1)
        cluster.tick(0.01)
    while b"k" in cluster.engine(1).records.resident:
        cluster.end_iteration(1)
    cluster.settle(60)
    assert stored_versions(cluster, 3) == stored_versions(cluster, 1) != {}


def test_a_refused_repair_is_proposed_above_the_refusing_ballot() -> None:
    """Otherwise each pass would advance by only one round."""
    cluster = Cluster()
    cluster.crash(3)
    put(cluster, 1, b"k")
    cluster.restart(3)
    cluster.engine(3).acceptor.restore_floor(ballots.make_ballot(40, 1) << ballots.STEP_BITS)
    for _ in range(100):
        cluster.tick(0.01)
        while slow := cluster.of(1, 3) + cluster.of(3, 1) or cluster.of(1, 2) + cluster.of(2, 1):
            quick = cluster.of(1, 2) + cluster.of(2, 1)
            cluster.deliver((quick or slow)[0])
            for number in cluster.up:
                cluster.commit(number)
    assert stored_versions(cluster, 3) == stored_versions(cluster, 1) != {}


def test_the_home_gets_a_tombstone_of_a_key_that_it_never_had() -> None:
    """Only the home collects it, and a higher floor does not prove that it has."""
    cluster = Cluster(sweeps=True)
    key = next(key for key in (b"a", b"b", b"c", b"d", b"e") if cluster.engine(1).context.placement.home(key) == 3)
    cluster.crash(3)
    put(cluster, 1, key)
    cluster.run(1, Operation(operations.DELETE, key))
    restart(cluster, 1, 2)
    cluster.restart(3)
    cluster.settle(60)
    assert stored_versions(cluster, 3) == stored_versions(cluster, 1) != {}


def test_a_record_loaded_for_a_repair_is_sent_before_it_is_evicted() -> None:
    cluster = Cluster(cache_bytes=1)
    cluster.crash(3)
    put(cluster, 1, b"k")
    cluster.checkpoint(1)
    while b"k" in cluster.engine(1).records.resident:
        cluster.end_iteration(1)
    cluster.restart(3)
    cluster.tick(1.0)
    assert cluster.load(1)
    assert cluster.of(1, 3, Proposals)


def test_a_periodic_pass_finds_silently_missed_writes() -> None:
    """The replica refused a step that the others chose, and its handoff entry is lost without a reconnect."""
    cluster = Cluster(sweeps=True)
    put(cluster, 1, b"k")
    cluster.settle(30)
    cluster.engine(3).receive(2, [Proposals(1, (b"k",), (ballots.make_ballot(50, 2),), (0,), (), (), ())], cluster.now)
    cluster.end_iteration(3)
    cluster.commit(3)
    cluster.packets.clear()
    cluster.submit(1, Operation(operations.PUT, b"k", b"new", deadline=1e6))
    [late] = cluster.of(1, 3, Proposals)
    cluster.exchange(1, 2)
    cluster.packets.append(late)
    cluster.exchange(1, 3)
    cluster.engine(1).handoff.map_changed()
    cluster.settle(300)
    assert stored_versions(cluster, 3) != stored_versions(cluster, 1)
    cluster.settle(400)
    assert stored_versions(cluster, 3) == stored_versions(cluster, 1)


def test_replicas_in_sync_exchange_no_values() -> None:
    cluster = Cluster(sweeps=True)
    put(cluster, 1, *[b"%d" % number for number in range(400)])
    assert cluster.run(2, Operation(operations.DELETE, b"0")).status == operations.OK
    cluster.crash(3)
    cluster.restart(3)
    cluster.settle(60)
    for number in (1, 2, 3):
        counters = cluster.engine(number).status()["engine"]
        assert counters["audits"] >= 1
        assert counters["audited_keys"] >= 399
        assert counters["repaired"] == 0


def test_a_pass_speeds_up_when_many_keys_differ() -> None:
    cluster = Cluster(sweeps=True, capacity=Capacity(repairs=1))
    cluster.scan_records = 256
    cluster.crash(3)
    put(cluster, 1, *[b"%d" % number for number in range(2560)])
    cluster.settle(30)
    for number in (1, 2):
        cluster.engine(number).context.capacity = Capacity()
    cluster.restart(3)
    for seconds in (5.0, *[0.01] * 25):
        cluster.tick(seconds)
        for _ in range(3):
            for number in cluster.up:
                cluster.load(number)
            cluster.exchange(*cluster.up)
    assert len(stored_versions(cluster, 3)) == 2560


def test_repair_loads_only_one_batch_of_records() -> None:
    """Otherwise large records evict each other before they are sent."""
    cluster = Cluster(cache_bytes=500_000)
    cluster.crash(3)
    for number in range(30):
        cluster.run(1, Operation(operations.PUT, b"%d" % number, bytes(100_000), deadline=1e6))
        cluster.checkpoint(1)
    cluster.restart(3)
    cluster.settle(60)
    assert len(stored_versions(cluster, 3)) == 30
    assert cluster.engine(1).records.loads <= 40


def test_a_pass_over_equal_replicas_slows_down_when_the_cpu_budget_is_spent() -> None:
    def audited_keys(cpu_share):
        cluster = MovingCluster(sweeps=True)
        cluster.scan_records = 4
        cluster.submit(1, *[Operation(operations.PUT, b"%d" % number, b"v") for number in range(200)])
        cluster.run_among(seconds=4.5)
        cluster.checkpoint(1)
        for _ in range(40):
            cluster.engine(1).scan_budget.charge(cpu_share * 5.0, 5.0)
            cluster.run_among(seconds=0.05)
        return cluster.engine(1).sweeps.anti_entropy.counters["audited_keys"]

    assert 0 < 2 * audited_keys(0.2) < audited_keys(0.04) == audited_keys(0.0)
