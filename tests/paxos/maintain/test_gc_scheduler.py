"""Short-lived keys leave no records behind. Time is virtual."""

from itertools import pairwise

import pytest
from harness.cluster import Cluster

from paxoskv.core import operations
from paxoskv.core.limits import Capacity
from paxoskv.core.operations import Operation
from paxoskv.paxos import ballot as ballots
from paxoskv.paxos.records import Record
from paxoskv.paxos.recovery import FLOOR_KEY
from paxoskv.paxos.register import beginning

STEP_S = 0.02


def step(cluster: Cluster) -> None:
    """Advance both monotonic and wall clocks."""
    for number in cluster.up:
        cluster.engine(number).wall(round((cluster.now + STEP_S) * 1000))
    cluster.tick(STEP_S)
    cluster.exchange(*cluster.up)


def wait(cluster: Cluster, seconds: float) -> None:
    for _ in range(round(seconds / STEP_S)):
        step(cluster)


def write(cluster: Cluster, keys: range, ttl_s: float | None = None, node: int = 1) -> None:
    expiry = None if ttl_s is None else round((cluster.now + ttl_s) * 1000)
    cluster.submit(node, *[Operation(operations.PUT, b"%05d" % key, b"v", expiry=expiry) for key in keys])
    step(cluster)


def delete(cluster: Cluster, keys: range) -> None:
    cluster.submit(1, *[Operation(operations.DELETE, b"%05d" % key) for key in keys])
    step(cluster)


def counted(cluster: Cluster, name: str) -> list[int]:
    return [cluster.engine(number).status()["engine"][name] for number in cluster.up]


def cluster_after_first_sweep(capacity: Capacity | None = None) -> Cluster:
    """A cluster whose first sweep found nothing, so the next is a minute away."""
    cluster = Cluster(sweeps=True, capacity=capacity or Capacity(tombstones=1))
    wait(cluster, 0.1)
    return cluster


def test_an_overwrite_lets_the_sweep_rest_and_a_deletion_does_not(monkeypatch) -> None:
    monkeypatch.setattr("paxoskv.core.records.sweep._UNCHANGED_REST_TIMES", 10**6)
    cluster = cluster_after_first_sweep()

    def passes_in_five_minutes() -> int:
        before = sum(counted(cluster, "sweeps"))
        for _ in range(10):
            cluster.tick(30)
            wait(cluster, 0.1)
        return sum(counted(cluster, "sweeps")) - before

    write(cluster, range(3))
    passes_in_five_minutes()
    write(cluster, range(3))
    assert passes_in_five_minutes() == 0
    delete(cluster, range(3))
    assert passes_in_five_minutes() >= 9


def test_a_tombstone_unknown_to_its_home_is_collected_after_its_writer_is_replaced() -> None:
    cluster = Cluster(sweeps=True, capacity=Capacity(tombstones=1))
    key = next(key for key in (b"a", b"b", b"c", b"d") if cluster.engine(1).context.placement.home(key) == 1)
    ballot = ballots.make_ballot(1, 9)
    for number in (2, 3):
        cluster.crash(number)
        record = Record(key)
        record.promised, record.accepted, record.register = ballot, ballot << ballots.STEP_BITS | 1, beginning(0)
        cluster.nodes[number].disk.write_records([(key, record.to_blob())])
        cluster.restart(number)
    cluster.settle(200)
    assert counted(cluster, "forgotten_tombstones") == [1, 1, 1]


def test_writers_do_not_outrun_expiry() -> None:
    cluster = cluster_after_first_sweep()
    for first in range(0, 12_000, 500):
        write(cluster, range(first, first + 500), ttl_s=0.05)
    assert counted(cluster, "swept_keys")[0] > 9000


def test_mass_expiry_is_processed_in_small_waves() -> None:
    cluster = cluster_after_first_sweep()
    write(cluster, range(1000), ttl_s=1.0)
    swept = [0]
    for _ in range(100):
        step(cluster)
        swept.append(counted(cluster, "swept_keys")[0])
    assert swept[-1] == 1000
    assert max(later - sooner for sooner, later in pairwise(swept)) == 128


@pytest.mark.parametrize(("ttl_s", "swept"), [(None, [0, 0, 0]), (1e6, [0, 0, 0]), (2.0, [0, 1, 0])])
def test_only_the_last_write_of_a_key_counts(ttl_s: float | None, swept: list[int]) -> None:
    cluster = cluster_after_first_sweep()
    write(cluster, range(1), ttl_s=1.0)
    write(cluster, range(1), ttl_s, node=2)
    wait(cluster, 3.0)
    assert counted(cluster, "swept_keys") == swept


def test_a_key_created_and_collected_between_checkpoints_is_never_stored() -> None:
    cluster = cluster_after_first_sweep()
    write(cluster, range(100), ttl_s=0.1)
    wait(cluster, 7.0)
    assert counted(cluster, "forgotten_tombstones") == [100] * 3
    assert [cluster.engine(number).records.begin_checkpoint() for number in cluster.up] == [0] * 3


def test_collection_rounds_overlap(monkeypatch: pytest.MonkeyPatch) -> None:
    """Each takes a second."""
    monkeypatch.setattr("paxoskv.paxos.maintain.tombstone_gc._KEYS_MAX", 10)
    cluster = cluster_after_first_sweep()
    write(cluster, range(300))
    delete(cluster, range(300))
    wait(cluster, 7.0)
    assert counted(cluster, "forgotten_tombstones") == [300] * 3


def test_a_frequently_rewritten_lock_keeps_its_owner() -> None:
    cluster = cluster_after_first_sweep()
    for _ in range(10):
        write(cluster, range(1))
        delete(cluster, range(1))
        wait(cluster, 2.0)
    assert counted(cluster, "prepares")[0] <= 1


def test_keys_that_overflow_the_timer_wheel_are_swept_without_pauses() -> None:
    cluster = Cluster(sweeps=True, capacity=Capacity(tombstones=1, timer_wheel_bytes=0))
    write(cluster, range(3000), ttl_s=0.1)
    while not counted(cluster, "swept_keys")[0]:
        assert cluster.now < 70
        step(cluster)
    wait(cluster, 1.5)
    assert counted(cluster, "swept_keys") == [3000, 0, 0]
    wait(cluster, 65.0)
    assert counted(cluster, "forgotten_tombstones") == [3000] * 3


def test_tombstones_wait_for_a_node_that_is_down() -> None:
    cluster = cluster_after_first_sweep()
    write(cluster, range(100), ttl_s=1.0)
    cluster.crash(3)
    wait(cluster, 20.0)
    assert counted(cluster, "swept_keys") == [100, 0]
    assert counted(cluster, "forgotten_tombstones") == [0, 0]
    cluster.restart(3)
    wait(cluster, 70.0)
    assert counted(cluster, "forgotten_tombstones") == [100] * 3


def started_with_promises(
    count: int, promisers: tuple[int, ...], cache_bytes: int = 1 << 28, tombstones: int = 1, **bounds: int
) -> Cluster:
    """Start a cluster in which these nodes have promise-only records."""
    cluster = Cluster(sweeps=True, capacity=Capacity(tombstones=tombstones, **bounds), cache_bytes=cache_bytes)
    promise = Record(b"")
    promise.promised = ballots.make_ballot(1, 1)
    for number in promisers:
        cluster.crash(number)
        cluster.nodes[number].disk.write_records([(b"%05d" % key, promise.to_blob()) for key in range(count)])
        cluster.restart(number)
    return cluster


def minutes_later(cluster: Cluster) -> Cluster:
    for _ in range(10):
        cluster.settle(30)
        for number in cluster.up:
            cluster.checkpoint(number)
    return cluster


@pytest.mark.parametrize("promisers", [(1, 2, 3), (1,), (2, 3), (3,)])
@pytest.mark.parametrize("cache_bytes", [1 << 28, 2000])
def test_an_orphaned_promise_is_collected(promisers: tuple[int, ...], cache_bytes: int) -> None:
    """A first write that stops after phase 1 leaves one."""
    cluster = minutes_later(started_with_promises(100, promisers, cache_bytes))
    assert [set(node.disk.records) for node in cluster.nodes.values()] == [{FLOOR_KEY}] * 3
    assert counted(cluster, "forgotten_tombstones") == [100] * 3, "each key is collected only once"


def test_a_key_written_and_evicted_after_its_promise_was_found_is_not_collected() -> None:
    cluster = Cluster(sweeps=True, capacity=Capacity(tombstones=0), cache_bytes=2000)
    write(cluster, range(50))
    cluster.checkpoint(1)
    engine = cluster.engine(1)
    cluster.end_iteration(1)
    key = next(key for key in cluster.nodes[1].disk.records if key and key not in engine.records.resident)
    assert engine.sweeps.orphan_promises.found(key, ballots.make_ballot(1, 1), sweep=0)
    before = counted(cluster, "proposed_steps")
    cluster.settle(30)
    assert counted(cluster, "proposed_steps") == before


def test_a_few_promises_are_not_worth_a_floor() -> None:
    """One short outage must not give a store that never deletes a floor."""
    assert counted(minutes_later(started_with_promises(30, (1, 2, 3))), "proposed_steps") == [0] * 3


def test_crossing_the_threshold_collects_all_orphaned_promises() -> None:
    cluster = minutes_later(started_with_promises(4 * 64 + 1, (1, 2, 3), tombstones=4))
    assert [set(node.disk.records) for node in cluster.nodes.values()] == [{FLOOR_KEY}] * 3


def test_a_wave_does_not_wait_for_loads_that_the_load_limit_prevented() -> None:
    cluster = started_with_promises(30, (1,), tombstones=0, loads=4)
    for key in cluster.nodes[1].disk.records:
        cluster.engine(1).sweeps.orphan_promises.found(key, ballots.make_ballot(1, 1), sweep=0)
    assert set(minutes_later(cluster).nodes[1].disk.records) == {FLOOR_KEY}


def test_orphaned_promises_wait_for_an_unreachable_replica() -> None:
    cluster = started_with_promises(100, (1, 2))
    cluster.crash(3)
    assert counted(minutes_later(cluster), "proposed_steps") == [0, 0]


@pytest.mark.parametrize(("promiser", "rest_s"), [(1, 5), (2, 15)])
def test_an_orphaned_promise_is_collected_only_after_a_grace_period(promiser: int, rest_s: float) -> None:
    cluster = started_with_promises(1, (promiser,), tombstones=0)
    wait(cluster, rest_s - 0.5)
    assert counted(cluster, "proposed_steps") == [0] * 3
    wait(cluster, 2)
    assert counted(cluster, "proposed_steps")[promiser - 1]


def test_orphaned_promises_are_collected_despite_slow_loads() -> None:
    cluster = started_with_promises(400, (1,), cache_bytes=2000, tombstones=0)
    for key in cluster.nodes[1].disk.records:
        cluster.engine(1).sweeps.orphan_promises.found(key, ballots.make_ballot(1, 1), sweep=0)
    wait(cluster, 4)
    for _ in range(20):
        for _ in range(3):
            cluster.tick(0.1)
        cluster.exchange(*cluster.up)
    assert counted(cluster, "proposed_steps")[0] >= 400


def test_a_wave_of_orphaned_promises_waits_for_the_previous_one() -> None:
    cluster = started_with_promises(1000, (1,), tombstones=0)
    for key in cluster.nodes[1].disk.records:
        cluster.engine(1).sweeps.orphan_promises.found(key, ballots.make_ballot(1, 1), sweep=0)
    wait(cluster, 4)
    for _ in range(100):
        cluster.tick(STEP_S)
        cluster.exchange(1)  # Node 1 commits, but its messages are lost.
    assert 0 < cluster.engine(1).context.background < 2 * 128
    assert set(minutes_later(cluster).nodes[1].disk.records) == {FLOOR_KEY}


def test_a_stalled_node_does_not_clean_up_promises(monkeypatch: pytest.MonkeyPatch) -> None:
    """The others would accept the tombstone, and its own promise would stay to be found again."""
    cluster = started_with_promises(10, (1,), tombstones=0, backlog_bytes=1000)
    wait(cluster, 1)
    commit = cluster.commit
    monkeypatch.setattr(cluster, "commit", lambda number: number != 1 and commit(number))
    write(cluster, range(100, 200), node=2)
    assert cluster.engine(1).durability.is_stalled
    wait(cluster, 20)
    assert counted(cluster, "proposed_steps")[0] == 0
    monkeypatch.undo()
    assert not {b"%05d" % key for key in range(10)} & set(minutes_later(cluster).nodes[1].disk.records)


def test_collected_keys_do_not_fill_the_cache(monkeypatch: pytest.MonkeyPatch) -> None:
    for module in ("core.records.cache", "paxos.engine"):
        monkeypatch.setattr(f"paxoskv.{module}.NEGATIVE_MAX", 10)
    cluster = cluster_after_first_sweep()
    write(cluster, range(5))
    cluster.checkpoint(1)
    write(cluster, range(5, 200), ttl_s=0.1)
    wait(cluster, 7.0)
    records = cluster.engine(1).records
    assert (len(records.resident), records.complete) == (5 + 10, True)


def test_writers_do_not_outrun_the_expiry_of_evicted_keys() -> None:
    cluster = cluster_after_first_sweep()
    write(cluster, range(2000), ttl_s=1.0)
    records = cluster.engine(1).records
    records.cache_bytes = 4096
    cluster.checkpoint(1)
    records.evict()
    records.cache_bytes = 1 << 28
    while not counted(cluster, "swept_keys")[0]:
        assert cluster.now < 2
        step(cluster)
    write(cluster, range(2000, 3000), ttl_s=100.0)
    step(cluster)
    assert counted(cluster, "swept_keys")[0] > 1000


def test_a_wave_does_not_use_the_clients_capacity() -> None:
    cluster = cluster_after_first_sweep(Capacity(operations=50))
    write(cluster, range(50), ttl_s=1.0)
    cluster.engine(1).wall(5000)
    cluster.tick(2.0)
    write(cluster, range(50, 100))
    assert (counted(cluster, "swept_keys")[0], counted(cluster, "overloaded")[0]) == (50, 0)


def test_a_key_deleted_before_its_expiry_is_not_read_again() -> None:
    cluster = cluster_after_first_sweep()
    write(cluster, range(10), ttl_s=10.0)
    delete(cluster, range(10))
    cluster.engine(1).records.cache_bytes = 1
    wait(cluster, 12.0)
    assert not cluster.engine(1).records.resident
    assert counted(cluster, "swept_keys") == [0, 0, 0]


def test_tombstones_are_not_proposed_repeatedly_to_a_disk_that_hangs(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = cluster_after_first_sweep()
    write(cluster, range(30))
    commit = cluster.commit
    monkeypatch.setattr(cluster, "commit", lambda number: number != 3 and commit(number))
    delete(cluster, range(30))
    before = counted(cluster, "prepares")
    wait(cluster, 20.0)
    assert counted(cluster, "prepares") == before
    monkeypatch.undo()
    wait(cluster, 20.0)
    assert counted(cluster, "forgotten_tombstones") == [30] * 3


def test_a_checkpointed_key_does_not_reappear() -> None:
    cluster = cluster_after_first_sweep()
    write(cluster, range(10))
    cluster.checkpoint(2)
    delete(cluster, range(10))
    wait(cluster, 7.0)
    assert counted(cluster, "forgotten_tombstones") == [10] * 3
    cluster.checkpoint(2)
    assert list(cluster.nodes[2].disk.records) == [FLOOR_KEY]
