"""Expiry goes through the log and uses the leader's clock."""

from harness.raft import Cluster

from paxoskv.core import operations
from paxoskv.core.operations import Operation
from paxoskv.core.records.sweep import Sweep
from paxoskv.core.results import Result

KEY = b"k"


def put(value: bytes, expiry: int | None = None, condition: int | None = None) -> Operation:
    return Operation(operations.PUT, KEY, value, condition, expiry=expiry)


def get() -> Operation:
    return Operation(operations.GET, KEY)


def set_clocks(cluster: Cluster, milliseconds: int, *numbers: int) -> None:
    for number in numbers or cluster.nodes:
        cluster.engine(number).wall(milliseconds)


def led_by(number: int) -> Cluster:
    cluster = Cluster()
    cluster.elect(number)
    return cluster


def test_value_is_readable_until_it_expires() -> None:
    cluster = led_by(1)
    set_clocks(cluster, 1_000)
    written = cluster.run(2, put(b"v", 2_000))
    assert written == Result(operations.OK, None, written.version, 2_000)
    set_clocks(cluster, 1_999)
    assert cluster.run(3, get()) == Result(operations.OK, b"v", written.version, 2_000)
    set_clocks(cluster, 2_000)
    assert cluster.run(3, get()) == Result(operations.OK, None, 0, 0)
    assert cluster.run(1, get()) == Result(operations.OK, None, 0, 0)


def test_the_leaders_clock_decides_and_all_replicas_agree() -> None:
    cluster = led_by(1)
    set_clocks(cluster, 1_000)
    cluster.run(2, put(b"v", 2_000))
    set_clocks(cluster, 3_000, 2)
    assert cluster.run(2, get()).value == b"v", "the leader's clock has not expired it"
    set_clocks(cluster, 3_000, 1)
    assert cluster.run(2, get()).value is None
    set_clocks(cluster, 0)
    for number in cluster.nodes:
        assert cluster.run(number, get()).value is None


def test_operations_treat_an_expired_key_as_absent() -> None:
    cluster = led_by(1)
    cluster.run(1, put(b"7", 2_000))
    set_clocks(cluster, 2_000)
    assert cluster.run(1, put(b"v", condition=operations.EXISTS)) == Result(operations.CONDITION_FAILED, None, 0, 0)
    assert cluster.run(1, Operation(operations.INCR, KEY, 1)).value == 1


def test_past_expiry_deletes_the_key_whatever_the_local_clock() -> None:
    cluster = led_by(1)
    set_clocks(cluster, 5_000, 1)
    assert cluster.run(2, put(b"v", 4_000)).status == operations.OK
    assert cluster.run(3, get()) == Result(operations.OK, None, 0, 0)


def test_failed_condition_persists_an_expiry() -> None:
    """Otherwise replaying the log over a newer record would produce a different state (L12)."""
    cluster = led_by(1)
    set_clocks(cluster, 1_000)
    cluster.run(1, put(b"v", 2_000))
    cluster.run(1, put(b"only if absent", condition=0))
    set_clocks(cluster, 2_000)
    assert cluster.run(1, put(b"w", condition=operations.EXISTS)).status == operations.CONDITION_FAILED
    node = cluster.nodes[1]
    base = cluster.engine(1).begin_checkpoint(0)
    blobs = dict(cluster.engine(1).checkpoint_slice(100))
    assert base
    record = cluster.engine(1).records.resident[KEY]
    assert record.value is None
    # Store the record but not the base, as after a crash between checkpoint slices.
    node.disk.records[KEY] = blobs[KEY]
    cluster.crash(1)
    cluster.restart(1)
    cluster.settle()
    assert cluster.run(1, get()) == Result(operations.OK, None, 0, 0)


def test_the_expiry_survives_a_restart_and_a_checkpoint() -> None:
    cluster = led_by(1)
    cluster.run(1, put(b"v", 2_000))
    for number in cluster.nodes:
        cluster.checkpoint(number)
        cluster.crash(number)
        cluster.restart(number)
    assert cluster.run(3, get()).expires_at == 2_000
    set_clocks(cluster, 2_000)
    assert cluster.run(3, get()).value is None


def test_leader_expires_unread_keys_in_memory_and_on_disk() -> None:
    cluster = led_by(1)
    engine = cluster.engine(1)
    engine.cleanup.sweep = Sweep(engine.pages, engine.cleanup._check_page, engine.scan_budget)
    set_clocks(cluster, 1_000)
    keys = [b"%02d" % number for number in range(12)]
    for index, key in enumerate(keys):
        cluster.run(index % 3 + 1, Operation(operations.PUT, key, b"v", expiry=2_000 if index % 2 else None))
        if index == 6:
            cluster.checkpoint(1)
    set_clocks(cluster, 3_000)
    cluster.settle(10)
    for number in cluster.nodes:
        resident = cluster.engine(number).records.resident
        assert [key for key in keys if resident[key].value is not None] == keys[::2]
