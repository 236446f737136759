"""How clients detect and avoid unresponsive or slow nodes."""

import asyncio
import gc
import socket
import threading
import time
import weakref
from typing import Any

import pytest
from client.fake_node import FakeNode, ThreadedNodes
from harness.waiting import eventually_async, until_status

import paxoskv
import paxoskv.sync
from paxoskv.client.client import Client
from paxoskv.client.policy import Health

Pair = tuple[FakeNode, FakeNode]


async def all_up(kv: Client) -> None:
    """Wait until every node answers."""
    await until_status(kv, lambda nodes: all(node["up"] for node in nodes))


async def connected(pair: Pair) -> Client:
    kv = await paxoskv.connect([node.address for node in pair], timeout=5.0)
    await all_up(kv)
    return kv


async def test_a_hung_node_is_detected_when_callers_cancel_on_their_own_deadlines(pair: Pair) -> None:
    """These calls are cancelled before the client's deadline, so detection cannot rely on that deadline."""
    kv = await connected(pair)
    pair[0].hang = True
    in_a_row = 0
    async with asyncio.timeout(20):
        while in_a_row < 20:
            try:
                async with asyncio.timeout(0.25):
                    await kv.put(f"k{in_a_row}", "v")
                in_a_row += 1
            except TimeoutError:
                in_a_row = 0
    await kv.close()


async def test_reads_fail_over_well_before_their_deadline(pair: Pair, monkeypatch: pytest.MonkeyPatch) -> None:
    kv = await connected(pair)
    for node in pair:
        await asyncio.gather(*[kv.put(f"k{number}", "v") for number in range(20)])
        node.hang = True
        # With a one-hour timeout, only detecting the hang can cause the failover.
        found = await asyncio.gather(*[kv.get(f"k{number}", timeout=3600) for number in range(20)])
        assert {entry.value for entry in found} == {b"v"}
        node.hang = False
        for session in list(node.connections):
            session.cut()
        await all_up(kv)
    await kv.close()


async def test_a_scan_fails_over_from_an_unresponsive_node(pair: Pair) -> None:
    for node in pair:
        node.page_keys = 1
    async with paxoskv.connect([node.address for node in pair], prefer=0) as kv:
        await all_up(kv)
        for key in ("a", "b", "c"):
            await kv.put(key, "v")
        scan = kv.scan(timeout=3600)  # Only detecting the hang can cause the failover.
        assert (await anext(scan)).key == b"a"
        pair[0].hang = True
        async with asyncio.timeout(60):
            assert [found.key async for found in scan] == [b"b", b"c"]
    assert [len(node.scans_seen) for node in pair] == [2, 2]


async def test_a_read_takes_the_first_reply_and_asks_each_node_once(pair: Pair) -> None:
    """Earlier attempts must stay pending, or no reply would arrive in time when all nodes are slow."""
    kv = await connected(pair)
    await kv.put("k", "v")
    for node in pair:
        node.hold = True
        node.seen.clear()
    read = asyncio.create_task(kv.get("k", timeout=1.5))
    for node in pair:
        await node.until(lambda node=node: len(node.seen) == 1)  # type: ignore[misc]
    first = min(pair, key=lambda node: node.seen[0].timeout_ms < 1000)
    first.release()
    assert (await read).value == b"v"
    assert [len(node.seen) for node in pair] == [1, 1]
    await kv.close()


async def test_a_read_fails_over_to_a_node_that_reconnects(pair: Pair) -> None:
    """The read must neither fail at once nor keep waiting for a hung node when another is available again."""
    kv = await connected(pair)
    await kv.put("k", "v")
    first, second = pair
    for hung, other in ((first, second), (second, first)):
        await other.stop()
        hung.hang = True
        hung.seen.clear()
        read = asyncio.create_task(kv.get("k", timeout=3600))
        await hung.until(lambda hung=hung: hung.seen)  # type: ignore[misc]
        if hung is first:
            # The hung node drops its connection and then recovers.
            hung.hang = False
            for session in list(hung.connections):
                session.cut()
            assert (await read).value == b"v"
            await other.start()
        else:
            await other.start()
            assert (await read).value == b"v"
            hung.hang = False
        await all_up(kv)
    await kv.close()


class Group:
    """Health trackers for several nodes, with a fake clock."""

    def __init__(self, count: int) -> None:
        self.now = 100.0
        group: list[Health] = []
        self.nodes = [Health(group) for _ in range(count)]

    def record_latencies(self, *seconds: float) -> None:
        for node, each in zip(self.nodes, seconds, strict=True):
            node.record_latency(False, each, False)
            node.record_answer(False, self.now)


def test_a_slow_node_is_avoided_until_it_has_been_steady() -> None:
    group = Group(3)
    slow = group.nodes[2]
    group.record_latencies(0.001, 0.002, 0.001)
    for _ in range(2):
        group.record_latencies(0.001, 0.002, 0.1)
        assert not slow.is_slow(False), "two slow replies are not enough"
    group.record_latencies(0.001, 0.002, 0.1)
    assert slow.is_slow(False)
    assert not slow.is_slow(True), "read latency is tracked separately"
    group.record_latencies(0.001, 0.002, 0.001)
    assert slow.is_slow(False), "one prompt reply is not enough"
    group.now += 0.3
    group.record_latencies(0.001, 0.002, 0.001)
    assert not slow.is_slow(False)


def test_latency_alone_does_not_make_a_chosen_node_slow() -> None:
    group = Group(3)
    group.record_latencies(0.001, 0.001, 0.001)
    for _ in range(5):
        group.nodes[0].record_latency(False, 0.1, True)
        group.nodes[0].record_answer(False, group.now)
    assert not group.nodes[0].is_slow(False)


def test_a_distant_node_or_a_cluster_wide_slowdown_causes_no_avoidance() -> None:
    group = Group(3)
    for _ in range(5):
        group.record_latencies(0.001, 0.001, 0.08)
    assert not any(node.is_slow(False) for node in group.nodes)
    for _ in range(5):
        group.record_latencies(0.3, 0.3, 0.4)
    assert not any(node.is_slow(False) for node in group.nodes)


async def test_a_request_on_a_closed_idle_connection_fails_over(threaded: ThreadedNodes) -> None:
    """A busy event loop has not seen the close yet. Sending on that connection would leave the outcome unknown."""
    async with paxoskv.connect(threaded.endpoints) as kv:
        for count in range(1, 6):
            await all_up(kv)
            threaded.do(lambda node: [session.cut() for session in list(node.connections)])
            threaded.until(FakeNode.is_idle)  # Blocks the event loop on purpose.
            time.sleep(0.02)  # noqa: ASYNC251
            assert (await kv.incr("n")).value == count


async def test_an_unreferenced_client_closes_its_connections(pair: Pair) -> None:
    kv = await connected(pair)
    with pytest.warns(ResourceWarning, match="never closed"):
        del kv
    for node in pair:
        await node.until(node.is_idle)


def test_an_unreferenced_blocking_client_stops_its_thread(threaded: Any) -> None:
    kv: Any = paxoskv.sync.connect(threaded.endpoints)
    thread = kv._thread._thread
    kv.put("k", "v")
    with pytest.warns(ResourceWarning, match="never closed"):
        del kv
    thread.join(10)
    assert not thread.is_alive()


async def test_an_error_is_freed_without_cycle_collection(pair: Pair) -> None:
    kv = await connected(pair)
    await kv.put("k", "v")
    gc.disable()
    try:
        try:
            await kv.put("k", "w", if_version=0)
        except paxoskv.ConditionFailed as error:
            known = weakref.ref(error)
        assert known() is None
    finally:
        gc.enable()
    await kv.close()


async def test_a_hung_dns_lookup_uses_none_of_the_applications_threads(
    pair: Pair, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise each connection attempt would occupy another thread of the pool behind `asyncio.to_thread`."""
    answers, lookups = threading.Event(), []
    genuine = socket.getaddrinfo

    def look_up(host: Any, *arguments: Any, **options: Any) -> Any:
        if host != "slow.example":
            return genuine(host, *arguments, **options)
        lookups.append(threading.current_thread())
        answers.wait()
        return genuine("127.0.0.1", *arguments, **options)

    monkeypatch.setattr(socket, "getaddrinfo", look_up)
    monkeypatch.setattr("paxoskv.client.nodes.link.CONNECT_S", 0.05)
    first, second = pair
    try:
        async with paxoskv.connect([f"slow.example:{first.port}", second.address]) as kv:
            for _ in range(5):
                assert "slow.example" in (await kv.status(timeout=0.2))[0]["error"]
            await eventually_async(lambda: lookups)
            assert len(lookups) == 1
            assert lookups[0].daemon
            answers.set()
            await first.until(lambda: first.connections)
    finally:
        answers.set()
