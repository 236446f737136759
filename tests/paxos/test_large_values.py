"""Flow control for operations on large values."""

import pytest
from harness.cluster import Cluster

from paxoskv.core import errors
from paxoskv.core.limits import Capacity
from paxoskv.core.operations import APPEND, GET, OFFSET_BYTES, OK, PUT, SETRANGE, Operation
from paxoskv.paxos.messages import Proposals

LARGE = bytes(100_000)
KEYS = [b"%d" % number for number in range(20)]


def holding(value: bytes, cache_bytes: int = 1 << 28) -> Cluster:
    """Node 1 owns all keys, and its window fits three large values."""
    cluster = Cluster(capacity=Capacity(window_bytes=250_000), cache_bytes=cache_bytes)
    for key in KEYS:
        cluster.run(1, Operation(PUT, key, value))
    return cluster


def statuses(cluster: Cluster, asked: list[Operation]) -> list[int | None]:
    return [None if (result := cluster.result(each)) is None else result.status for each in asked]


@pytest.mark.parametrize(
    ("before", "kind", "argument"),
    [(b"", PUT, LARGE), (LARGE, APPEND, b"x"), (b"", SETRANGE, len(LARGE).to_bytes(OFFSET_BYTES, "big") + b"x")],
    ids=["put", "append", "setrange"],
)
def test_large_writes_are_throttled_and_small_ones_bypass_them(before: bytes, kind: int, argument: bytes) -> None:
    cluster = holding(before)
    cluster.run(1, Operation(PUT, b"small", b"v"))
    asked = [*[Operation(kind, key, argument) for key in KEYS], Operation(PUT, b"small", b"w")]
    cluster.submit(1, *asked)
    assert [each.key for each in asked if each.number] == [*KEYS[:3], b"small"]
    cluster.exchange(1, 2)
    assert set(statuses(cluster, asked)) == {OK}


def test_a_small_write_does_not_overtake_a_large_one_of_its_key() -> None:
    cluster = holding(b"")
    cluster.submit(1, *[Operation(PUT, key, LARGE) for key in KEYS])
    cluster.run(1, Operation(PUT, KEYS[-1], b"last"))
    assert cluster.run(2, Operation(GET, KEYS[-1])).value == b"last"


def test_appends_to_one_key_count_once() -> None:
    cluster = holding(LARGE)
    asked = [Operation(APPEND, KEYS[0], b"x") for _ in range(50)]
    cluster.submit(1, *asked)
    assert all(each.number for each in asked)


@pytest.mark.parametrize(("down", "error"), [((), errors.Overloaded), ((2, 3), errors.Unavailable)])
def test_a_timeout_in_the_window_is_a_definite_error(down: tuple[int, ...], error: type[errors.PaxosKVError]) -> None:
    cluster = holding(b"")
    asked = [Operation(PUT, key, LARGE, deadline=cluster.now + 4) for key in KEYS]
    cluster.submit(1, *asked)
    for number in down:
        cluster.crash(number)
    cluster.tick(3.5, 1)
    assert statuses(cluster, asked) == [None] * 3 + [error.status] * 17
    assert cluster.engine(1).status()["operations_in_flight"] == 3


def test_gets_load_few_large_records_at_a_time() -> None:
    """Otherwise the records evict each other on every replica."""
    cluster = holding(LARGE, cache_bytes=150_000)
    cluster.checkpoint(1)
    cluster.run(1, Operation(GET, KEYS[0]))
    cluster.submit(1, *[Operation(PUT, b"small %d" % number, b"v") for number in range(100)])
    cluster.settle()
    asked = [Operation(GET, key) for key in KEYS]
    cluster.submit(1, *asked)
    assert len(cluster.engine(1).records.loading) == 3
    cluster.settle()
    assert set(statuses(cluster, asked)) == {OK}


@pytest.mark.parametrize(("kind", "argument"), [(GET, None), (PUT, b"v")])
def test_the_window_opens_while_loads_hang(kind: int, argument: bytes | None) -> None:
    """Size estimates cannot be corrected then, so small keys would be rejected as large."""
    cluster = holding(b"", cache_bytes=1)
    cluster.checkpoint(1)
    cluster.run(1, Operation(GET, b"other"))
    engine = cluster.engine(1)
    engine.records.sizes.loaded(b"large", 1_000_000)
    cluster.submit(1, *[Operation(kind, key, argument) for key in KEYS])
    cluster.tick(0.05, 1)
    assert engine.intake.read_window.waiting or engine.intake.write_window.waiting
    cluster.tick(0.5, 1)
    assert not engine.intake.read_window.waiting
    assert not engine.intake.write_window.waiting


def mixed() -> Cluster:
    """Large keys and a small one, none of them in node 1's memory."""
    cluster = holding(LARGE, cache_bytes=1)
    cluster.run(1, Operation(PUT, b"small", b"v"))
    cluster.checkpoint(1)
    cluster.run(1, Operation(GET, b"other"))
    records = cluster.engine(1).records
    assert records.resident.keys().isdisjoint([*KEYS, b"small"])
    records.cache_bytes = 1 << 28
    return cluster


@pytest.mark.parametrize("read_last", [b"small", KEYS[0]])
def test_a_write_is_sized_by_its_stored_record(read_last: bytes) -> None:
    cluster = mixed()
    cluster.run(1, Operation(GET, read_last))
    asked = [Operation(APPEND, key, b"x") for key in [*KEYS, b"small"]]
    cluster.submit(1, *asked)
    cluster.load(1)
    assert {key for packet in cluster.of(1, 2, Proposals) for key in packet.message.prepare_keys} == {
        *KEYS[:3],
        b"small",
    }
    cluster.settle()
    assert set(statuses(cluster, asked)) == {OK}


def test_writes_keep_their_order_while_their_record_is_loaded_and_evicted() -> None:
    cluster = mixed()
    cluster.engine(1).records.cache_bytes = 1
    for suffix in b"abcdefgh":
        cluster.submit(1, *[Operation(APPEND, key, bytes([suffix])) for key in KEYS])
        if suffix % 2:
            cluster.load(1)
        if suffix % 4 == 0:
            cluster.exchange(1, 2)
    cluster.settle()
    assert {cluster.run(1, Operation(GET, key)).value for key in KEYS} == {LARGE + b"abcdefgh"}
