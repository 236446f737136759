"""Paxos mode on real processes, sockets and disks."""

import asyncio
import contextlib
import signal
from pathlib import Path

import pytest
from harness.processes import check_all_operations, fill, move_data, running_cluster, small_disk
from harness.waiting import eventually_async
from sim.system.scripted import run

import paxoskv
from paxoskv.client.nodes.dialing import open_connection
from paxoskv.sim.system.world import new_client
from paxoskv.tools.local.launcher import LocalCluster


def through(cluster: LocalCluster, number: int, timeout: float = 10.0) -> paxoskv.Client:
    """Connect a client that uses one node while it is reachable."""
    return paxoskv.connect(cluster.endpoints, prefer=number - 1, timeout=timeout)


def only(cluster: LocalCluster, number: int, timeout: float = 10.0) -> paxoskv.Client:
    """Connect a client that knows only one node."""
    return paxoskv.connect(cluster.endpoints[number - 1], timeout=timeout, discover=False)


async def test_every_node_coordinates_every_operation(cluster: LocalCluster) -> None:
    async with only(cluster, 1) as one, only(cluster, 2) as two, only(cluster, 3) as three:
        await check_all_operations(one, two, three)


async def test_versions_make_writes_conditional(cluster: LocalCluster) -> None:
    async with only(cluster, 1) as one, only(cluster, 2) as two:
        version = await one.put("versioned", "a", if_version=0)
        with pytest.raises(paxoskv.ConditionFailed) as failed:
            await two.put("versioned", "b", if_version=0)
        assert (failed.value.value, failed.value.version) == (b"a", version)
        newer = await two.put("versioned", "b", if_version=version)
        with pytest.raises(paxoskv.ConditionFailed):
            await one.delete("versioned", if_version=version)
        assert await one.delete("versioned", if_version=newer)
        with pytest.raises(paxoskv.ConditionFailed):
            await one.cas("versioned", "b", "c")
        await one.cas("versioned", None, "c")


async def test_incr_leaves_a_non_integer_unchanged(cluster: LocalCluster) -> None:
    async with only(cluster, 1) as kv:
        await kv.put("text", "12x")
        with pytest.raises(paxoskv.NotAnInteger):
            await kv.incr("text")
        await kv.put("big", str(2**63 - 1))
        with pytest.raises(paxoskv.IntegerOverflow):
            await kv.incr("big")
        assert (await kv.get("text")).value == b"12x"
        assert (await kv.get("big")).value == str(2**63 - 1).encode()


async def test_concurrent_reads_of_many_large_values_all_succeed(cluster: LocalCluster) -> None:
    async with only(cluster, 1) as kv:
        values = {f"large/{number}": b"%03d" % number + b"v" * (1024 * 1024 - 3) for number in range(100)}
        for key, value in values.items():
            await kv.put(key, value)
        entries = await asyncio.gather(*[kv.get(key) for key in values])
        assert [entry.value for entry in entries] == [*values.values()]


async def test_keys_and_values_out_of_bounds_are_definite_errors(cluster: LocalCluster) -> None:
    async with only(cluster, 1) as kv:
        for key, value in (("", "v"), ("k" * 1025, "v"), ("k", b"v" * (1024 * 1024 + 1))):
            with pytest.raises(paxoskv.BadRequest) as refused:
                await kv.put(key, value)
            assert refused.value.definite
        await kv.put(b"\x00" * 1024, b"\xff" * 1024 * 1024)
        assert (await kv.get(b"\x00" * 1024)).value == b"\xff" * 1024 * 1024
        with pytest.raises(paxoskv.ValueTooLarge):
            await kv.append(b"\x00" * 1024, b"x")


async def test_the_node_validates_requests_itself(cluster: LocalCluster) -> None:
    """The library checks first; other clients may not."""
    address = cluster.config.node(1).client
    connection = await open_connection(address.host, address.port, 5.0, lambda *_: None)
    answers: asyncio.Queue[tuple[int, object]] = asyncio.Queue()
    for key, value in ((b"", b"v"), (b"k" * 1025, b"v"), (b"k", b"v" * (1024 * 1024 + 1))):
        connection.submit(1, key, value, None, 5000, lambda status, text, _: answers.put_nowait((status, text)))
        status, text = await answers.get()
        assert status == paxoskv.BadRequest.status, text
    connection.close()


async def test_thousands_of_calls_share_a_connection(cluster: LocalCluster) -> None:
    async with only(cluster, 2) as kv:
        await asyncio.gather(*[kv.put(f"many/{i}", str(i)) for i in range(3000)])
        entries = await asyncio.gather(*[kv.get(f"many/{i}") for i in range(3000)])
    assert [entry.value for entry in entries] == [str(i).encode() for i in range(3000)]


async def test_one_key_is_incremented_through_all_nodes_and_nothing_is_counted_twice(cluster: LocalCluster) -> None:
    async with only(cluster, 1) as one, only(cluster, 2) as two, only(cluster, 3) as three:
        calls = [kv.incr("hot") for kv in (one, two, three) for _ in range(300)]
        values = [counter.value for counter in await asyncio.gather(*calls)]
        assert sorted(values) == list(range(1, 901))


async def test_a_node_whose_disk_hangs_still_completes_its_clients_operations(cluster: LocalCluster) -> None:
    address = cluster.config.node(2).client
    control = await open_connection(address.host, address.port, 5.0, lambda *_: None)
    async with only(cluster, 2) as stalled, only(cluster, 1) as healthy:
        await stalled.put("before", "1")
        await control.inject_fault("disk-stall", True)
        try:
            for number in range(20):
                await stalled.put(f"stalled/{number}", "x")
                await healthy.incr("stalled/counter")
                assert (await stalled.incr("stalled/counter")).value == 2 * number + 2
                assert (await stalled.get("before")).value == b"1"
            assert (await healthy.get("stalled/7")).value == b"x"
            async with asyncio.timeout(60):
                while (await stalled.status())[0]["disk"] != "hangs":
                    await stalled.put("again", "x")
        finally:
            await control.inject_fault("disk-stall", False)
            control.close()
        async with asyncio.timeout(60):
            while (await stalled.status())[0]["disk"] != "ok":
                await stalled.put("again", "x")


async def test_a_paused_node_does_not_affect_the_others(cluster: LocalCluster) -> None:
    async with only(cluster, 1) as one, only(cluster, 3) as three:
        cluster.signal(2, signal.SIGSTOP)
        try:
            for number in range(30):
                await one.incr("paused")
                assert (await three.incr("paused")).value == 2 * number + 2
        finally:
            cluster.signal(2, signal.SIGCONT)
    async with only(cluster, 2) as two:
        assert (await two.get("paused")).value == b"60"


async def test_a_node_killed_under_load_recovers_and_its_peers_survive(
    cluster: LocalCluster,
) -> None:
    """The peers may write to the broken connection before the event loop reports it."""
    acknowledged: dict[str, str] = {}
    stop = False

    async def write(kv: paxoskv.Client, name: str) -> None:
        number = 0
        while not stop:
            number += 1
            key, value = f"load/{name}/{number % 50}", str(number)
            await kv.put(key, value)
            acknowledged[key] = value

    # The task group ends the test if a writer fails. Otherwise it would wait forever for the writes.
    async with only(cluster, 1) as one, only(cluster, 2) as two, asyncio.TaskGroup() as group:
        writers = [group.create_task(write(kv, f"{i}-{j}")) for i, kv in enumerate((one, two)) for j in range(16)]
        for _ in range(3):
            while len(acknowledged) < 400:
                await asyncio.wait(writers, timeout=0.01)
            await asyncio.to_thread(cluster.kill, 3)
            acknowledged_at_kill = dict(acknowledged)
            while acknowledged == acknowledged_at_kill:
                await asyncio.wait(writers, timeout=0.01)
            cluster.start(3)
            await asyncio.to_thread(cluster.wait_ready, 3)
        stop = True
        await asyncio.gather(*writers)
        assert all(cluster.nodes[number].process.poll() is None for number in (1, 2, 3))
    async with only(cluster, 3) as three:
        entries = await asyncio.gather(*[three.get(key) for key in acknowledged])
    assert {key: entry.value for key, entry in zip(acknowledged, entries, strict=True)} == {
        key: value.encode() for key, value in acknowledged.items()
    }


@pytest.mark.parametrize("is_silent", [False, True])
def test_without_a_majority_errors_are_definite_until_something_was_sent(is_silent: bool) -> None:
    """In virtual time, because a refusal that a stall delays past the timeout leaves the outcome unknown."""

    async def script(stage, _):
        one, two, three = stage.cluster.servers
        async with new_client([one.client_address], timeout=1.0, discover=False) as kv:
            await kv.put("held", "1")
            two.kill(cuts_power=is_silent)
            three.kill(cuts_power=is_silent)
            with pytest.raises(paxoskv.OutcomeUnknown, match=one.client_address):
                await kv.put("held", "2")  # Node 1 owns this key, so an Accept goes out.
            await eventually_async(lambda: not one.node.driver.engine.context.up)
            with pytest.raises(paxoskv.Unavailable, match=one.client_address):
                await kv.put("fresh", "2")  # Without a reachable peer, only a Prepare goes out for this key.
            with pytest.raises(paxoskv.Unavailable, match=one.client_address):
                await kv.get("held")
            two.start()
            assert (await kv.get("held", timeout=10)).value in (b"1", b"2")
            assert (await kv.get("fresh", timeout=10)).value is None
            await kv.put("fresh", "3", timeout=10)

    run(script)


@pytest.mark.real_start
@pytest.mark.parametrize("mode", ["paxos", "raft"])
async def test_sigterm_drains_requests_and_data_survives_the_restart(tmp_path: Path, mode: str) -> None:
    with running_cluster(tmp_path, 3, mode=mode) as cluster:
        await test_every_node_coordinates_every_operation(cluster)
        async with paxoskv.connect(cluster.endpoints) as kv:
            await asyncio.gather(*[kv.put(f"k{i}", str(i)) for i in range(500)])
        cluster.stop_all()
        assert [node.process.returncode for node in cluster.nodes.values()] == [0, 0, 0]
        cluster.start_all()
        async with paxoskv.connect(cluster.endpoints) as kv:
            entries = await asyncio.gather(*[kv.get(f"k{i}") for i in range(500)])
            statuses = await kv.status()
        assert [entry.value for entry in entries] == [str(i).encode() for i in range(500)]
        assert [status["incarnation"] for status in statuses] == [2, 2, 2]


@pytest.mark.parametrize("mode", ["paxos", "raft"])
async def test_a_store_ten_times_the_cache_works_and_memory_stays_bounded(tmp_path: Path, mode: str) -> None:
    cache_bytes = 1024 * 1024
    options = ("--cache-bytes", str(cache_bytes), "--journal-bytes", "1m")
    with running_cluster(tmp_path, 3, *options, mode=mode) as cluster:
        async with paxoskv.connect(cluster.endpoints, timeout=30) as kv:
            for start in range(0, 3000, 250):
                await asyncio.gather(*[kv.put(f"k{i}", b"%08d" % i * 512) for i in range(start, start + 250)])
            for start in range(0, 3000, 250):
                entries = await asyncio.gather(*[kv.get(f"k{i}") for i in range(start, start + 250)])
                for number, entry in enumerate(entries, start):
                    assert entry.value == b"%08d" % number * 512

            def has_settled(status) -> bool:
                return status["cached_bytes"] <= cache_bytes and status["evictions"] > 1000 and status["keys"] >= 2000

            # Dirty records may exceed the bound until the pending checkpoint writes them, and one node may lag.
            async with asyncio.timeout(60):
                while not all(map(has_settled, await kv.status())):
                    await kv.get("k0")


@pytest.mark.parametrize("mode", ["paxos", "raft"])
async def test_reading_an_absent_key_does_not_raise_the_key_count(tmp_path: Path, mode: str) -> None:
    with running_cluster(tmp_path, 3, mode=mode) as cluster:
        async with paxoskv.connect(cluster.endpoints, timeout=30) as kv:
            await asyncio.gather(*[kv.put(f"k{i}", "x") for i in range(3)])
            for _ in range(3):
                await asyncio.gather(*[kv.get(f"absent{i}") for i in range(50)])
            assert max([status["keys"] for status in await kv.status()]) == 3


async def test_engine_metadata_does_not_count_as_keys(tmp_path: Path) -> None:
    with running_cluster(tmp_path, 3, "--journal-bytes", "64k", mode="raft") as cluster:
        async with paxoskv.connect(cluster.endpoints, timeout=30) as kv, asyncio.timeout(60):
            while min([status["storage"]["record_count"] for status in await kv.status()]) < 4:
                await asyncio.gather(*[kv.put(f"k{i % 3}", "x") for i in range(300)])
            assert [status["keys"] for status in await kv.status()] == [3] * 3


async def test_a_cluster_whose_disks_are_all_full_serves_reads_after_a_restart(tmp_path: Path) -> None:
    with contextlib.ExitStack() as stack:
        disks = {number: stack.enter_context(small_disk(tmp_path / f"small{number}")) for number in (1, 2, 3)}
        cluster = stack.enter_context(running_cluster(tmp_path / "cluster", 3))
        cluster.stop_all()
        for number, disk in disks.items():
            move_data(cluster, number, disk)
        cluster.start_all()
        async with paxoskv.connect(cluster.endpoints, timeout=30) as kv:
            version = await kv.put("kept", "1")
            for disk in disks.values():
                fill(disk / "filler")
            with pytest.raises((paxoskv.Unavailable, paxoskv.OutcomeUnknown)):  # noqa: PT012 (until the journals are full)
                for number in range(10_000):
                    await kv.put(f"k{number}", bytes(65536), timeout=3)
        for number, disk in disks.items():
            cluster.kill(number)
            fill(disk / "filler-after-the-kill")
        cluster.start_all()
        async with paxoskv.connect(cluster.endpoints, timeout=30) as kv:
            assert await kv.get("kept") == (b"1", version)
            assert (await kv.get("absent")).value is None


async def test_a_full_disk_stops_the_votes_of_one_node_and_nothing_else(tmp_path: Path) -> None:
    with small_disk(tmp_path / "small") as disk, running_cluster(tmp_path / "cluster", 3) as cluster:
        cluster.stop_all()
        move_data(cluster, 2, disk)
        cluster.start_all()
        fill(disk / "filler")
        async with only(cluster, 2, timeout=30) as full, only(cluster, 1, timeout=30) as healthy:
            await full.put("first", "1")
            number = 0
            while (await full.status())[0]["disk"] != "full":
                number += 1
                await full.put(f"k{number}", b"x" * 65536)
            for i in range(10):
                await full.put(f"on/{i}", "through the others")
                assert (await healthy.get(f"on/{i}")).value == b"through the others"
            (disk / "filler").unlink()
            while (await full.status())[0]["disk"] == "full":
                await full.put("again", "1")
            cluster.kill(3)  # Now node 2's vote is needed.
            await healthy.put("needed", "2")
            assert (await full.get("needed")).value == b"2"
