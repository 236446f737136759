"""The asyncio client against nodes that refuse, hang, disconnect or send garbage: retries and reported errors."""

import asyncio
import contextlib
import math
import socket
import sys
from collections.abc import Awaitable, Callable
from typing import Any, cast

import pytest
from client.fake_node import FakeNode, Store
from harness.ttl import TTL_EXCESS_S
from hypothesis import given, settings
from hypothesis import strategies as st

import paxoskv
from paxoskv.client.nodes import link as link_module
from paxoskv.client.nodes.identity import ClusterPin
from paxoskv.core import errors, operations
from paxoskv.core.address import Address
from paxoskv.wire import client as wire
from paxoskv.wire import framing

Pair = tuple[FakeNode, FakeNode]
Call = Callable[[paxoskv.Client], Awaitable[object]]

WRITES: dict[str, Call] = {
    "put": lambda kv: kv.put("k", "v"),
    "delete": lambda kv: kv.delete("k"),
    "cas": lambda kv: kv.cas("k", None, "v"),
    "incr": lambda kv: kv.incr("k"),
    "append": lambda kv: kv.append("k", "v"),
    "swap": lambda kv: kv.swap("k", "v"),
}
ENDLESS = 60.0


def both(pair: Pair, timeout: float = ENDLESS) -> paxoskv.Client:
    """Return a client of both nodes that prefers the first."""
    first, second = pair
    return paxoskv.connect([first.address, second.address], prefer=0, timeout=timeout)


async def ready(kv: paxoskv.Client, nodes: int) -> None:
    """Wait until the client has connected to the given number of nodes."""
    while sum(status["up"] for status in await kv.status()) < nodes:
        pass


# Connecting.


async def test_connect_can_be_entered_or_awaited(node: FakeNode) -> None:
    async with paxoskv.connect(node.address) as kv:
        await kv.put("k", "v")
    kv = await paxoskv.connect([node.address])
    assert (await kv.get("k")).value == b"v"
    await kv.close()
    await node.until(lambda: not node.connections)


async def test_a_failed_connect_is_a_definite_error_that_names_each_node_and_cause(pair: Pair) -> None:
    first, second = pair
    await first.stop()
    second.silent_at_hello = True
    with pytest.raises(paxoskv.NotReached) as failed:
        await paxoskv.connect([first.address, second.address], timeout=1.0)
    assert failed.value.definite
    assert f"{first.address}: Connection refused" in str(failed.value)
    assert second.address in str(failed.value)
    await second.until(lambda: not second.connections)  # No connection leaks.


async def test_one_node_is_enough_to_connect(pair: Pair) -> None:
    await pair[0].stop()
    async with both(pair) as kv:
        await kv.put("k", "v")
    assert len(pair[1].seen) == 1


@pytest.mark.parametrize(
    "endpoints",
    [
        "",
        "here",
        "here:",
        ":7401",
        "here:0",
        "here:65536",
        "here:-1",
        "a b:1",
        " , ",
        "[::1:1",
        "a\0b:1",
        "a:" + "9" * 9,
        "a:" + "9" * 9_999,
        "a..b:1",
        "a" * 70 + ":1",
        "::x:1",
    ],
)
def test_an_invalid_endpoint_is_refused_with_an_example(endpoints: str) -> None:
    with pytest.raises(paxoskv.BadRequest, match=r"such as 127\.0\.0\.1:7401"):
        paxoskv.connect(endpoints)


async def test_no_endpoints_are_refused() -> None:
    with pytest.raises(paxoskv.BadRequest, match="at least one"):
        paxoskv.connect([])


async def test_an_unresolvable_host_name_is_reported() -> None:
    with pytest.raises(paxoskv.NotReached, match="cannot be resolved"):
        await paxoskv.connect("no-such-host.invalid:7401", timeout=0.2)


async def test_prefer_names_an_endpoint_or_its_index(pair: Pair) -> None:
    first, second = pair
    for prefer in (1, second.address):
        async with paxoskv.connect([first.address, second.address], prefer=prefer) as kv:
            await asyncio.gather(*[kv.get(f"k{number}") for number in range(20)])
    assert (len(first.seen), len(second.seen)) == (0, 40)


async def test_writes_follow_the_leader_hint_and_reads_follow_the_key_hash(pair: Pair) -> None:
    first, second = pair
    first.leader_hint = second.leader_hint = second.node
    async with paxoskv.connect([first.address, second.address]) as kv:
        await ready(kv, 2)
        await asyncio.gather(*[kv.put(f"k{number}", "v") for number in range(20)])
        assert (len(first.seen), len(second.seen)) == (0, 20)
        await asyncio.gather(*[kv.get(f"k{number}") for number in range(20)])
        assert first.seen
        # The leader changes. The client follows the majority of leader hints, not the latest one.
        seen = len(first.seen)
        for node in pair:
            node.send_leader_hint(first.node)
        await ready(kv, 2)
        await asyncio.gather(*[kv.put(f"k{number}", "v") for number in range(20)])
        assert len(first.seen) == seen + 20
        # No node knows a leader, so the client routes as in leaderless mode.
        for node in pair:
            node.send_leader_hint(0)
        await ready(kv, 2)
        seen = len(second.seen)
        await asyncio.gather(*[kv.put(f"k{number}", "v") for number in range(20)])
        assert seen < len(second.seen) < seen + 20


async def test_writes_fail_over_when_the_leader_refuses_or_is_down(pair: Pair) -> None:
    first, second = pair
    first.leader_hint = second.leader_hint = second.node
    async with paxoskv.connect([first.address, second.address]) as kv:
        await ready(kv, 2)
        second.refuse_with = paxoskv.Unavailable.status
        await kv.put("k", "v")
        assert len(first.seen) == 1
        await second.stop()
        await kv.put("k", "w")
        assert len(first.seen) == 2


async def test_an_unknown_leader_is_ignored_and_prefer_takes_priority(pair: Pair) -> None:
    first, second = pair
    first.leader_hint = second.leader_hint = 9
    async with paxoskv.connect([first.address, second.address]) as kv:
        await kv.put("k", "v")
    first.leader_hint = second.leader_hint = second.node
    seen = len(second.seen)
    async with both(pair) as kv:
        await ready(kv, 2)
        await asyncio.gather(*[kv.put(f"k{number}", "v") for number in range(20)])
    assert len(second.seen) == seen


@pytest.mark.parametrize("prefer", [2, -1, "elsewhere:7401"])
async def test_preferring_an_unknown_endpoint_is_refused(pair: Pair, prefer: int | str) -> None:
    with pytest.raises(paxoskv.BadRequest, match="endpoints"):
        paxoskv.connect([node.address for node in pair], prefer=prefer)


async def test_endpoints_of_two_clusters_are_refused_by_name(pair: Pair) -> None:
    """Otherwise each client would write to whichever cluster answered first."""
    pair[1].cluster = "another"

    async def read_forever() -> None:
        async with both(pair) as kv:
            while True:
                await kv.get("k")

    with pytest.raises(paxoskv.BadRequest) as refused:
        await read_forever()
    for name in (pair[0].address, "'fake'", pair[1].address, "'another'"):
        assert name in str(refused.value)


async def test_a_node_that_restarts_in_another_cluster_is_skipped(pair: Pair) -> None:
    first, second = pair
    async with both(pair) as kv:
        await ready(kv, 2)
        await first.stop()
        first.cluster = "another"
        await first.start()
        await first.until(lambda: first.accepted >= 3)  # The client has connected, rejected the node and retried.
        for _ in range(10):
            await kv.put("k", "v")
        statuses = await kv.status()
    assert first.seen == []
    assert len(second.seen) == 10
    assert "belongs to cluster 'another'" in statuses[0]["error"]


async def test_a_foreign_node_at_a_reused_address_is_skipped(pair: Pair) -> None:
    """Addresses get reassigned, which must not disable the client permanently."""
    first, second = pair
    async with both(pair) as kv:
        await kv.put("k", "v")
    await first.stop()
    first.cluster = "another"
    async with both(pair) as kv:
        await kv.put("k", "v")
        await first.start()
        await first.until(lambda: first.accepted >= 3)
        await kv.put("k", "v")
        assert "belongs to cluster 'another'" in (await kv.status())[0]["error"]
        await first.stop()
        first.cluster = second.cluster
        await first.start()
        await ready(kv, 2)


@pytest.mark.parametrize("endpoints", [None, 7, b"127.0.0.1:7401", [7401]])
async def test_endpoints_of_another_type_are_refused(endpoints: Any) -> None:
    with pytest.raises(paxoskv.BadRequest, match="endpoint"):
        paxoskv.connect(endpoints)


@pytest.mark.parametrize("prefer", [1.0, True, b"127.0.0.1:7401"])
async def test_a_preference_of_another_type_is_refused(pair: Pair, prefer: Any) -> None:
    with pytest.raises(paxoskv.BadRequest, match="prefer is"):
        paxoskv.connect([node.address for node in pair], prefer=prefer)


async def test_a_client_belongs_to_the_event_loop_in_which_it_was_first_used(node: FakeNode) -> None:
    async def error_of(call: Call) -> str:
        with pytest.raises(paxoskv.BadRequest) as failed:
            await call(kv)
        return str(failed.value)

    async def scan(kv: paxoskv.Client) -> None:
        async for _ in kv.scan():
            pass

    calls: list[Call] = [*WRITES.values(), lambda kv: kv.get("k"), scan, lambda kv: kv.status(), lambda kv: kv.close()]
    async with paxoskv.connect(node.address) as kv:
        for call in calls:
            assert "event loop" in await asyncio.to_thread(asyncio.run, error_of(call))
        await kv.put("k", "v")


@pytest.mark.parametrize("seconds", [0, -1, float("nan"), "1"])
async def test_an_invalid_timeout_is_refused(node: FakeNode, seconds: float) -> None:
    with pytest.raises(paxoskv.BadRequest, match="timeout"):
        paxoskv.connect(node.address, timeout=seconds)
    async with paxoskv.connect(node.address) as kv:
        with pytest.raises(paxoskv.BadRequest, match="timeout"):
            await kv.get("k", timeout=seconds)


# Results of operations.


async def test_every_operation_returns_its_documented_result(node: FakeNode) -> None:
    async with paxoskv.connect(node.address) as kv:
        assert await kv.get("k") == (None, 0)
        version = await kv.put("k", "v")
        assert await kv.get("k") == paxoskv.Entry(b"v", version)
        newer = await kv.cas("k", "v", "5")
        assert newer > version
        assert (await kv.incr("k", -7)).value == -2
        assert (await kv.append("k", "0")).length == 3
        swapped = await kv.swap("k", b"\x00\xff")
        assert swapped.old == b"-20"
        assert await kv.delete("k", if_version=swapped.version)
        assert not await kv.delete("k")
        assert (await kv.swap("k", "v")).old is None


SETTERS: dict[str, Callable[..., Awaitable[object]]] = {
    "put": lambda kv, **options: kv.put("k", "v", **options),
    "cas": lambda kv, **options: kv.cas("k", "v", "v", **options),
    "swap": lambda kv, **options: kv.swap("k", "v", **options),
}


@pytest.mark.parametrize("name", SETTERS)
async def test_writes_clear_the_ttl_by_default(node: FakeNode, name: str) -> None:
    """Each of these writes must also be able to keep or set the TTL, or an updated session would never expire."""
    setter = SETTERS[name]
    async with paxoskv.connect(node.address) as kv:
        await kv.put("k", "v", ttl=5000)
        await setter(kv, keep_ttl=True)
        assert 4000 < (await kv.ttl("k") or 0) <= 5000 + TTL_EXCESS_S
        await setter(kv, ttl=900)
        assert 800 < (await kv.ttl("k") or 0) <= 900 + TTL_EXCESS_S
        await setter(kv)
        assert await kv.ttl("k") == math.inf
        await setter(kv, ttl=math.inf)
        assert await kv.ttl("k") == math.inf
        with pytest.raises(paxoskv.BadRequest, match="not both"):
            await setter(kv, ttl=5, keep_ttl=True)
        with pytest.raises(paxoskv.BadRequest, match="a time to live is"):
            await setter(kv, ttl=0)


async def test_incr_can_set_a_ttl(node: FakeNode) -> None:
    """With separate incr and expire calls, a crash between them would leave a counter that never expires."""
    async with paxoskv.connect(node.address) as kv:
        for value, ttl in ((1, 900), (2, 5000)):
            assert (await kv.incr("n", ttl=ttl)).value == value
            assert ttl - 100 < (await kv.ttl("n") or 0) <= ttl + TTL_EXCESS_S
        await kv.incr("n")
        assert 4000 < (await kv.ttl("n") or 0) <= 5000 + TTL_EXCESS_S


async def test_only_the_holder_can_renew_a_lease(node: FakeNode) -> None:
    """Without the version condition, a former holder could extend the next holder's lock."""
    async with paxoskv.connect(node.address) as kv:
        ours = await kv.put("lock", "us", ttl=30, if_version=0)
        for _ in range(2):
            ours = await kv.expire("lock", 900, if_version=ours)
            assert await kv.get("lock") == (b"us", ours)
        theirs = await kv.put("lock", "them", ttl=30)
        for late in (kv.expire("lock", 900, if_version=ours), kv.persist("lock", if_version=ours)):
            with pytest.raises(paxoskv.ConditionFailed) as failed:
                await late
            assert (failed.value.value, failed.value.version) == (b"them", theirs)
        assert 0 < (await kv.ttl("lock") or 0) <= 30 + TTL_EXCESS_S
        theirs = await kv.persist("lock", if_version=theirs)
        assert await kv.ttl("lock") == math.inf
        assert await kv.delete("lock", if_version=theirs)
        assert await kv.expire("lock", 30) == await kv.persist("lock") == 0
        with pytest.raises(paxoskv.ConditionFailed, match="the key is absent"):
            await kv.expire("lock", 30, if_version=theirs)


async def test_a_failed_condition_reports_the_current_value_and_version(node: FakeNode) -> None:
    async with paxoskv.connect(node.address) as kv:
        version = await kv.put("k", "v")
        for call in (
            kv.put("k", "w", if_version=version + 1),
            kv.delete("k", if_version=0),
            kv.cas("k", "x", "w"),
            kv.incr("k"),
        ):
            with pytest.raises(paxoskv.ConditionFailed) as failed:
                await call
            assert (failed.value.value, failed.value.version) == (b"v", version)
            assert f"version {version} and" in str(failed.value)
            assert failed.value.definite
        with pytest.raises(paxoskv.ConditionFailed, match="key is absent"):
            await kv.cas("absent", "x", "w")


async def test_keys_and_values_may_be_str_or_any_bytes_like_type(node: FakeNode) -> None:
    async with paxoskv.connect(node.address) as kv:
        values: list[Any] = ["é", b"\xc3\xa9", bytearray(b"\xc3\xa9"), memoryview(b"\xc3\xa9")]
        for value in values:
            await kv.put(value, value)
            assert (await kv.get(value)).value == b"\xc3\xa9"
    assert set(node.store) == {b"", b"\xc3\xa9"}


async def test_invalid_requests_are_not_sent(node: FakeNode) -> None:
    nonsense: Any = 7
    async with paxoskv.connect(node.address) as kv:
        calls: list[tuple[Awaitable[object], str]] = [
            (kv.get(""), "a key has 1 to 1024 bytes, this one 0"),
            (kv.get("k" * 1025), "a key has 1 to 1024 bytes, this one 1025"),
            (kv.put("k", b"v" * (1024 * 1024 + 1)), "at most 1048576 bytes, this one 1048577"),
            (kv.cas("k", b"v" * (1024 * 1024 + 1), "v"), "at most 1048576 bytes"),
            (kv.get(nonsense), "a key is bytes or str, not int"),
            (kv.put("k", nonsense / 2), "a value is bytes, str or int, not float"),
            (kv.cas("k", nonsense / 2, "v"), "a value to compare with is bytes, str or int, not float"),
            (kv.put("k", "\ud800"), "UTF-8"),
            (kv.put("k", "v", if_version=-1), "if_version is a version"),
            (kv.delete("k", if_version=2**64), "if_version is a version"),
            (kv.incr("k", 2**63), "signed 64-bit"),
        ]
        for call, message in calls:
            with pytest.raises(paxoskv.BadRequest, match=message):
                await call
    assert node.seen == []


async def test_a_scan_that_a_node_would_refuse_is_not_sent(node: FakeNode) -> None:
    """This node never answers scans, so a scan that is sent raises Unavailable instead of BadRequest."""
    long = b"k" * 1026
    nonsense: Any = 7
    refused: list[tuple[dict[str, Any], str]] = [
        ({"prefix": long}, "a bound of a scan has at most 1025 bytes"),
        ({"start": long}, "a bound of a scan has at most 1025 bytes"),
        ({"end": long}, "a bound of a scan has at most 1025 bytes"),
        ({"start": nonsense}, "a bound is bytes or str, not int"),
        ({"limit": 0}, "the limit of a scan is a whole number from 1 to 9,223,372,036,854,775,807, not 0"),
        ({"limit": 10.0}, "a whole number from 1 to 9,223,372,036,854,775,807, not 10.0"),
        ({"limit": True}, "a whole number from 1 to 9,223,372,036,854,775,807, not True"),
        ({"limit": "3"}, "a whole number from 1 to 9,223,372,036,854,775,807, not '3'"),
    ]
    async with paxoskv.connect(node.address) as kv:
        await ready(kv, 1)
        for bounds, message in refused:
            with pytest.raises(paxoskv.BadRequest, match=message):
                await anext(kv.scan(**bounds))
        with pytest.raises(paxoskv.Unavailable):
            await anext(kv.scan(start=long[1:], end=long[1:], timeout=0.05))


async def test_out_of_order_replies_reach_the_right_calls(node: FakeNode) -> None:
    node.backwards = True
    async with paxoskv.connect(node.address) as kv:
        await asyncio.gather(*[kv.put(f"k{number}", str(number)) for number in range(50)])
        entries = await asyncio.gather(*[kv.get(f"k{number}") for number in range(50)])
    assert [entry.value for entry in entries] == [str(number).encode() for number in range(50)]


async def test_ten_thousand_calls_at_once_share_one_connection_for_each_node(pair: Pair) -> None:
    async with paxoskv.connect([node.address for node in pair]) as kv:
        await ready(kv, 2)
        counters = await asyncio.gather(*[kv.incr(f"k{number % 100}") for number in range(10_000)])
    assert sorted(counter.value for counter in counters) == sorted(list(range(1, 101)) * 100)
    assert [node.accepted for node in pair] == [1, 1]
    assert min(len(node.seen) for node in pair) > 1000


async def test_a_key_is_routed_to_the_same_node_regardless_of_endpoint_order(
    pair: Pair,
) -> None:
    """The key's owner needs one round trip for a write instead of two."""
    first, second = pair
    for addresses in ([first.address, second.address], [second.address, first.address]):
        async with paxoskv.connect(addresses) as kv:
            await ready(kv, 2)
            await asyncio.gather(*[kv.get(f"k{number}") for number in range(100)])
    for node in pair:
        keys = [request.key for request in node.seen]
        assert len(keys) == 2 * len(set(keys))
        assert len(set(keys)) > 20


# Definite failures are retried.


@pytest.mark.parametrize("error", [cls for cls in errors.all_errors() if cls.retryable and cls.status])
@pytest.mark.parametrize("write", WRITES)
async def test_a_retryable_refusal_fails_over(pair: Pair, write: str, error: type[paxoskv.PaxosKVError]) -> None:
    first, second = pair
    first.refuse_with = error.status
    async with both(pair) as kv:
        await ready(kv, 2)
        await WRITES[write](kv)
    assert (len(first.seen), len(second.seen)) == (1, 1)


async def test_a_refused_request_is_retried_until_accepted(pair: Pair) -> None:
    first, second = pair
    first.refuse_with = second.refuse_with = errors.Overloaded.status
    async with both(pair) as kv:
        await ready(kv, 2)
        call = asyncio.create_task(kv.incr("k"))
        await first.until(lambda: len(first.seen) == 2)
        await second.until(lambda: len(second.seen) == 2)
        second.refuse_with = None
        assert (await call).value == 1


async def test_a_request_refused_until_its_deadline_fails_definitely(pair: Pair) -> None:
    for node in pair:
        node.refuse_with = errors.Overloaded.status
    async with both(pair, 0.3) as kv:
        with pytest.raises(paxoskv.Overloaded, match="because the test says so") as failed:
            await kv.put("k", "v")
    assert failed.value.definite
    assert pair[0].store == {}


class Clock:
    """The event loop's time, which advances only when the test changes it."""

    def __init__(self, now: float) -> None:
        self.now = now


@pytest.fixture
async def clock(steady_clock: None, monkeypatch: pytest.MonkeyPatch) -> Clock:
    loop = asyncio.get_running_loop()
    clock = Clock(loop.time())
    monkeypatch.setattr(loop, "time", lambda: clock.now)
    return clock


async def refused_late(pair: Pair, clock: Clock, call: Call, timeout: float, left: float) -> object:
    """Run a call that the first node refuses `left` seconds before its deadline. The second node would accept it."""

    def refuse(identifier: int) -> tuple[Any, ...]:
        clock.now += timeout - left
        return identifier, errors.Overloaded.status, b"because the test says so", 0

    pair[0].answer_as = refuse
    async with both(pair, timeout) as kv:
        await ready(kv, 2)
        return await call(kv)


@pytest.mark.parametrize("write", WRITES)
async def test_a_refused_write_is_not_retried_close_to_its_deadline(pair: Pair, clock: Clock, write: str) -> None:
    """A retry that times out would turn a definite failure into an unknown outcome."""
    with pytest.raises(paxoskv.Overloaded, match="because the test says so") as failed:
        await refused_late(pair, clock, WRITES[write], 60.0, 0.1)
    assert failed.value.definite
    assert pair[1].seen == []


@pytest.mark.parametrize(
    ("call", "timeout", "left"),
    [
        (WRITES["put"], 60.0, 0.3),
        # A read has no unknown outcome.
        (lambda kv: kv.get("k"), 60.0, 0.1),
        # The time needed for a retry scales down with a short timeout.
        (WRITES["put"], 0.2, 0.1),
    ],
    ids=["enough time", "a read", "a short timeout"],
)
async def test_a_refused_call_is_retried_if_it_is_a_read_or_has_enough_time(
    pair: Pair, clock: Clock, call: Call, timeout: float, left: float
) -> None:
    await refused_late(pair, clock, call, timeout, left)
    assert len(pair[1].seen) == 1


async def test_a_bad_request_is_not_retried(pair: Pair) -> None:
    pair[0].refuse_with = errors.BadRequest.status
    async with both(pair) as kv:
        await ready(kv, 2)
        with pytest.raises(paxoskv.BadRequest):
            await kv.put("k", "v")
    assert pair[1].seen == []


async def test_calls_fail_over_while_a_node_is_down_and_return_when_it_recovers(pair: Pair) -> None:
    first, second = pair
    async with both(pair) as kv:
        await ready(kv, 2)
        await kv.put("k", "1")
        await first.stop()
        for _ in range(10):
            await kv.put("k", "2")
        assert (len(first.seen), len(second.seen)) == (1, 10)
        await first.start()
        await ready(kv, 2)
        await kv.put("k", "3")
        assert (len(first.seen), len(second.seen)) == (2, 10)


@pytest.mark.parametrize(("count", "rest"), [(1, "calls wait for it"), (2, "using the other nodes meanwhile")])
async def test_an_unreachable_node_is_logged_with_the_effect_on_calls(
    pair: Pair, caplog: pytest.LogCaptureFixture, count: int, rest: str
) -> None:
    """With a single endpoint, the message must not mention other nodes."""
    first = pair[0]
    async with paxoskv.connect([node.address for node in pair[:count]]) as kv:
        await ready(kv, count)
        await first.stop()
        while (await kv.status())[0]["error"] != f"{first.address}: Connection refused":
            pass
    assert [record.getMessage() for record in caplog.records] == [f"{first.address}: Connection refused; {rest}"]


async def test_with_every_node_down_a_call_waits_for_the_first_to_recover(pair: Pair) -> None:
    first, second = pair
    async with both(pair) as kv:
        await first.stop()
        await second.stop()
        call = asyncio.create_task(kv.put("k", "v"))
        await second.start()
        await call
    assert len(second.seen) == 1


async def test_a_call_raises_not_reached_if_every_node_stays_down(pair: Pair) -> None:
    async with both(pair) as kv:
        await ready(kv, 2)
        for node in pair:
            await node.stop()
        while any(status["up"] for status in await kv.status()):
            pass
        with pytest.raises(paxoskv.NotReached, match=r"reached within 0\.1 s"):
            await kv.put("k", "v", timeout=0.1)


# Writes with unknown outcomes are not retried.


def hang(node: FakeNode) -> None:
    node.hang = True


def cut_before_execute(node: FakeNode) -> None:
    node.cut_before_execute = True


def execute_then_cut(node: FakeNode) -> None:
    node.execute_then_cut = True


def say_goodbye(node: FakeNode) -> None:
    node.goodbye = "enough"


def answer_garbage(node: FakeNode) -> None:
    node.instead_of_answers = b"\xff\xff\xff\xff"


def answer_half_a_frame(node: FakeNode) -> None:
    node.instead_of_answers, node.close_after_answers = b"\x00\x00", True


def answer_with_an_unknown_status(node: FakeNode) -> None:
    node.refuse_with = 99


def answer_outcome_unknown(node: FakeNode) -> None:
    node.refuse_with = errors.OutcomeUnknown.status


AMBIGUOUS_FAULTS = [
    hang,
    cut_before_execute,
    execute_then_cut,
    say_goodbye,
    answer_garbage,
    answer_half_a_frame,
    answer_with_an_unknown_status,
    answer_outcome_unknown,
]


@pytest.mark.parametrize("misbehave", AMBIGUOUS_FAULTS)
@pytest.mark.parametrize("write", WRITES)
async def test_a_write_of_unknown_outcome_is_sent_once_and_reported(
    pair: Pair, write: str, misbehave: Callable[[FakeNode], None]
) -> None:
    first, second = pair
    async with both(pair, 0.2) as kv:
        await ready(kv, 2)
        misbehave(first)
        with pytest.raises(paxoskv.OutcomeUnknown, match=first.address):
            await WRITES[write](kv)
    assert (len(first.seen), len(second.seen)) == (1, 0)


@pytest.mark.parametrize("misbehave", AMBIGUOUS_FAULTS)
async def test_a_read_fails_over_after_any_ambiguous_fault(pair: Pair, misbehave: Callable[[FakeNode], None]) -> None:
    first, second = pair
    first.store[b"k"] = (b"v", 5, 0)
    async with both(pair, 1.0) as kv:
        await ready(kv, 2)
        misbehave(first)
        assert await kv.get("k") == (b"v", 5)
    assert (len(first.seen), len(second.seen)) == (1, 1)


async def test_an_unanswered_read_raises_unavailable(pair: Pair) -> None:
    async with both(pair, 0.3) as kv:
        await ready(kv, 2)
        for node in pair:
            node.hang = True
        with pytest.raises(paxoskv.Unavailable, match=r"read within 0\.3 s; last tried 127"):
            await kv.get("k")


MISTYPED_REPLIES: list[tuple[str, operations.Argument, Any]] = [
    ("get", 7, 1),
    ("put", b"v", 1),
    ("incr", b"1", 1),
    ("incr", None, 1),
    ("append", b"1", 1),
    ("swap", 7, 1),
    ("put", None, "1"),
    ("put", None, None),
]


@pytest.mark.parametrize(("name", "value", "version"), MISTYPED_REPLIES)
async def test_a_reply_of_the_wrong_type_leaves_the_outcome_unknown(
    node: FakeNode, name: str, value: operations.Argument, version: Any
) -> None:
    node.answer_as = lambda identifier: (identifier, operations.OK, value, version)
    calls: dict[str, Call] = WRITES | {"get": lambda kv: kv.get("k")}
    async with paxoskv.connect(node.address) as kv:
        with pytest.raises(paxoskv.OutcomeUnknown, match=r"wrong type|malformed ANSWERS"):
            await calls[name](kv)


SWITCHES = (
    "hang",
    "cut_before_execute",
    "execute_then_cut",
    "hold",
    "backwards",
    "overloaded",
    "unknown",
    "garbage",
    "well",
)


def _set_fault(node: FakeNode, switch: str) -> None:
    node.hang = switch == "hang"
    node.cut_before_execute = switch == "cut_before_execute"
    node.execute_then_cut = switch == "execute_then_cut"
    node.backwards = switch == "backwards"
    node.refuse_with = errors.Overloaded.status if switch == "overloaded" else None
    node.answer_as = (lambda identifier: (identifier, 99, None, 0)) if switch == "unknown" else None
    node.instead_of_answers = b"\xff\xff\xff\xff" if switch == "garbage" else None
    if switch == "hold":
        node.hold = True
    elif node.hold:
        node.release()


@given(st.lists(st.tuples(st.sampled_from(SWITCHES), st.sampled_from(SWITCHES)), min_size=1, max_size=6))
@settings(max_examples=25)
def test_under_any_faults_a_write_applies_at_most_once_and_matches_its_reported_outcome(
    script: list[tuple[str, str]],
) -> None:
    """An acknowledged write applied once, a definite failure never, and an unknown outcome at most once."""

    async def run_script() -> None:
        store: Store = {}
        reported: dict[str, str] = {}

        async def write(kv: paxoskv.Client, key: str) -> None:
            try:
                await kv.incr(key, timeout=0.06)
                reported[key] = "done"
            except paxoskv.PaxosKVError as error:
                reported[key] = "did not happen" if error.definite else "unknown"

        async with FakeNode(store, 1) as first, FakeNode(store, 2) as second:
            async with paxoskv.connect([first.address, second.address], timeout=ENDLESS) as kv:
                for number, switches in enumerate(script):
                    for node, switch in zip((first, second), switches, strict=True):
                        _set_fault(node, switch)
                    await asyncio.gather(*[write(kv, f"{number}/{index}") for index in range(4)])
            for node in (first, second):
                await node.until(node.is_idle)
        assert len(reported) == 4 * len(script)
        for key, outcome in reported.items():
            value = store.get(key.encode(), (None, 0))[0]
            assert value in {"done": (b"1",), "did not happen": (None,), "unknown": (None, b"1")}[outcome]

    asyncio.run(run_script())


# Timeouts.


async def test_the_timeout_sent_to_the_node_is_shorter_than_the_calls(node: FakeNode, clock: Clock) -> None:
    """The node's error then arrives in time, and says more than a client-side timeout could."""
    async with paxoskv.connect(node.address, timeout=ENDLESS) as kv:
        await kv.put("k", "v")
        await kv.put("k", "v", timeout=2.0)
        await kv.put("k", "v", timeout=0.05)
    timeouts_ms = [request.timeout_ms for request in node.seen]
    assert 50_000 < timeouts_ms[0] < 60_000
    assert 1_500 < timeouts_ms[1] < 2_000
    assert 1 <= timeouts_ms[2] < 50


async def test_a_timed_out_write_reports_the_callers_timeout(pair: Pair, clock: Clock) -> None:
    """The message must not give the time that remained for the last attempt."""

    def refuse(identifier: int) -> tuple[Any, ...]:
        clock.now += 0.3
        return identifier, errors.Overloaded.status, b"because the test says so", 0

    first, second = pair
    first.answer_as = refuse
    async with both(pair) as kv:
        await ready(kv, 2)
        second.hang = True
        write = asyncio.create_task(kv.put("k", "v", timeout=2))
        await second.until(lambda: bool(second.seen))
        clock.now += 1.8
        with pytest.raises(paxoskv.OutcomeUnknown, match=rf"{second.address}: .* 2 s ended"):
            await write


def suspend_process(clock: Clock, monkeypatch: pytest.MonkeyPatch, seconds: float) -> None:
    """Simulate suspending this process for `seconds` while its event loop waits in select.

    The system call then returns no events, so timers fire before pending socket data is read.
    """
    selector: Any = cast(Any, asyncio.get_running_loop())._selector
    select = selector.select

    def interrupted(timeout: float | None) -> list[object]:
        monkeypatch.setattr(selector, "select", select)
        clock.now += seconds
        return []

    monkeypatch.setattr(selector, "select", interrupted)


async def first_page(kv: paxoskv.Client) -> object:
    return await anext(kv.scan())


@pytest.mark.parametrize("call", [*WRITES.values(), lambda kv: kv.get("k"), first_page], ids=[*WRITES, "get", "scan"])
async def test_replies_received_during_suspension_beat_the_timeout(
    node: FakeNode, clock: Clock, monkeypatch: pytest.MonkeyPatch, call: Call
) -> None:
    """Replies that are already in the socket buffer must not become unknown outcomes."""
    node.page_keys = 1
    async with paxoskv.connect(node.address, timeout=ENDLESS) as kv:
        await kv.put("a", "v")
        node.hold = True
        in_flight = asyncio.ensure_future(call(kv))
        await node.until(lambda: len(node.seen) + len(node.scans_seen) == 2)
        node.release()
        suspend_process(clock, monkeypatch, 2 * ENDLESS)
        await in_flight


async def test_a_node_that_replied_during_suspension_keeps_its_connection(
    node: FakeNode, clock: Clock, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with paxoskv.connect(node.address, timeout=ENDLESS) as kv:
        node.hang = True
        late = asyncio.create_task(kv.put("k", "v", timeout=1))
        await node.until(lambda: bool(node.seen))
        asked = node.statuses_seen
        clock.now += 2
        with pytest.raises(paxoskv.OutcomeUnknown):
            await late
        await node.until(lambda: node.statuses_seen > asked)
        node.hang = False
        node.send_leader_hint(0)
        suspend_process(clock, monkeypatch, 3600)
        await asyncio.sleep(0)
        following = asyncio.create_task(kv.put("k", "v"))
        await node.until(lambda: len(node.seen) == 2 or node.is_idle())
        assert not node.is_idle()
        await following


async def test_a_request_that_expires_in_the_queue_is_not_sent(node: FakeNode, clock: Clock) -> None:
    """When the event loop stalls, sending expired requests would apply writes whose callers get unknown outcomes."""
    async with paxoskv.connect(node.address) as kv:
        calls = [asyncio.create_task(kv.put("k", "v", timeout=1)) for _ in range(20)]
        in_time = asyncio.create_task(kv.put("k", "v", timeout=ENDLESS))
        await asyncio.sleep(0)
        clock.now += 1.5
        for call in calls:
            with pytest.raises(paxoskv.Unavailable, match=r"no time .* 1\.5 s"):
                await call
        await in_time
    assert len(node.seen) == 1


async def test_a_late_reply_is_not_delivered_to_another_call(node: FakeNode) -> None:
    async with paxoskv.connect(node.address) as kv:
        await kv.put("other", "right")
        node.hold = True
        with pytest.raises(paxoskv.OutcomeUnknown):
            await kv.swap("k", "wrong", timeout=0.05)
        calls = [asyncio.create_task(kv.get("other")) for _ in range(5)]
        await node.until(lambda: len(node.seen) == 7)
        node.release()
        assert {(await call).value for call in calls} == {b"right"}
    assert node.accepted == 1


async def test_an_unresponsive_node_is_avoided_until_it_responds(pair: Pair) -> None:
    first, second = pair
    async with both(pair) as kv:
        await ready(kv, 2)
        first.hang = True
        with pytest.raises(paxoskv.OutcomeUnknown):
            await kv.put("k", "v", timeout=0.05)
        for _ in range(10):
            await kv.put("k", "v")
        assert (len(first.seen), len(second.seen)) == (1, 10)
        first.hang = False
        await ready(kv, 2)  # Its status reply marks it as responsive.
        await kv.put("k", "v")
        assert (len(first.seen), len(second.seen)) == (2, 10)
    assert first.accepted == 1


async def test_a_node_that_stays_silent_gets_a_new_connection(pair: Pair, monkeypatch: pytest.MonkeyPatch) -> None:
    """The old connection may lead to a machine that has lost power."""
    monkeypatch.setattr("paxoskv.client.policy.SILENCE_S_MAX", 0.05)
    monkeypatch.setattr("paxoskv.client.policy.health.SILENCE_S_MAX", 0.05)
    first, _ = pair
    async with both(pair) as kv:
        first.hang = True
        with pytest.raises(paxoskv.OutcomeUnknown):
            await kv.put("k", "v", timeout=0.02)
        await first.until(lambda: first.accepted == 2)


async def test_status_calls_also_trigger_reconnection(node: FakeNode, monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise a monitor would report a node as down for minutes after it came back at another address."""
    monkeypatch.setattr("paxoskv.client.policy.SILENCE_S_MAX", 0.05)
    monkeypatch.setattr("paxoskv.client.policy.health.SILENCE_S_MAX", 0.05)
    async with paxoskv.connect(node.address) as kv:
        node.hang = True
        assert not (await kv.status(timeout=0.02))[0]["up"]
        await node.until(lambda: node.accepted == 2)


async def test_no_write_is_sent_to_the_only_node_while_it_is_unresponsive(node: FakeNode) -> None:
    """Otherwise every write during an outage of the client's network would have an unknown outcome."""
    async with paxoskv.connect(node.address, timeout=ENDLESS) as kv:
        node.hang = True
        with pytest.raises(paxoskv.OutcomeUnknown):
            await kv.put("k", "v", timeout=0.05)
        with pytest.raises(paxoskv.Unavailable, match="never sent"):
            await kv.put("k", "v", timeout=0.1)
        patient = []
        for _ in range(30):
            patient.append(asyncio.create_task(kv.incr("n")))
            await asyncio.sleep(0.003)
        assert len(node.seen) == 1
        node.hang = False
        node.send_leader_hint(0)
        assert [(await call).value for call in patient] == list(range(1, 31)), "held writes must keep their order"
    assert node.accepted == 1


@pytest.mark.parametrize("refuses", [False, True], ids=["the only node", "the other refuses"])
async def test_calls_with_short_timeouts_notice_a_recovered_node(pair: Pair, refuses: bool) -> None:
    """Calls that fail without yielding would starve the event loop, so the node's reply would never be read."""
    first, second = pair
    second.refuse_with = errors.Unavailable.status
    async with both(pair) if refuses else paxoskv.connect(first.address) as kv:
        await ready(kv, 1 + refuses)
        first.hang = True
        with pytest.raises(paxoskv.OutcomeUnknown):
            await kv.put("k", "v", timeout=0.05)
        first.hang = False
        for _ in range(1000):
            with contextlib.suppress(paxoskv.PaxosKVError):
                await kv.put("k", "v", timeout=0.02)
                break
        assert len(first.seen) > 1


async def test_all_unresponsive_nodes_are_probed_while_a_write_waits(pair: Pair) -> None:
    """Only a probe detects that a machine was reset, or that a node other than the chosen one has recovered."""
    first, second = pair
    async with both(pair) as kv:
        await ready(kv, 2)
        first.hang = second.hang = True
        first.silent_at_hello = second.silent_at_hello = True  # A new connection must not show the recovery.
        await kv.status(timeout=0.02)
        asked = min(first.statuses_seen, second.statuses_seen)
        waiting = asyncio.create_task(kv.put("k", "v"))
        for node in pair:
            await node.until(lambda node=node: node.statuses_seen > asked + 3)
        second.hang = False
        await waiting
    assert (len(first.seen), len(second.seen)) == (0, 1)


async def yield_to_loop() -> None:
    """Run enough loop iterations for a round trip to a node that involves no timer."""
    for _ in range(100):
        await asyncio.sleep(0)


async def make_unresponsive(kv: paxoskv.Client, clock: Clock, *nodes: FakeNode) -> None:
    """Make these nodes hang, and let the client detect it."""
    for node in nodes:
        node.hang = True
    status = asyncio.create_task(kv.status(timeout=1))
    await yield_to_loop()
    clock.now += 1.1
    await status
    await yield_to_loop()


async def test_a_briefly_unresponsive_node_does_not_cut_the_retry_backoff_short(node: FakeNode, clock: Clock) -> None:
    """An overloaded cluster also responds late, and ending the backoff would multiply its load."""
    node.refuse_with = errors.Overloaded.status
    async with paxoskv.connect(node.address, timeout=ENDLESS) as kv:
        refused = asyncio.create_task(kv.put("k", "v"))
        await node.until(lambda: bool(node.seen))
        await yield_to_loop()
        (link,) = kv._router.links
        assert link.connection is not None
        link.health.mark_silent(link.connection)
        await node.until(lambda: node.statuses_seen == 1)
        await yield_to_loop()
        assert link.usable
        assert len(node.seen) == 1
        node.refuse_with = None
        clock.now += 1
        await refused


async def test_a_write_queued_for_an_unresponsive_node_moves_to_a_recovered_one(
    pair: Pair, clock: Clock, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(link_module, "_IN_FLIGHT_MAX", 1)
    first, second = pair
    async with both(pair) as kv:
        await ready(kv, 2)
        key = next(
            key for key in map(str, range(99)) if kv._router.pick_replica(key.encode(), ()) is kv._router.links[0]
        )
        first.hang = True
        in_the_way = asyncio.create_task(kv.put(key, "v"))
        await make_unresponsive(kv, clock, first, second)
        write = asyncio.create_task(kv.put(key, "v"))
        await yield_to_loop()
        second.hang = False
        second.send_leader_hint(0)
        await yield_to_loop()
        assert write.done()
        in_the_way.cancel()


async def test_a_held_write_raises_not_reached_if_its_node_goes_down(node: FakeNode, clock: Clock) -> None:
    async with paxoskv.connect(node.address, timeout=ENDLESS) as kv:
        await make_unresponsive(kv, clock, node)
        write = asyncio.create_task(kv.put("k", "v", timeout=5))
        await yield_to_loop()
        await node.stop()
        await yield_to_loop()
        clock.now += 6
        with pytest.raises(paxoskv.NotReached, match="reached within 5 s"):
            await write


async def test_close_fails_a_write_that_waits_for_an_unresponsive_node(node: FakeNode) -> None:
    async with paxoskv.connect(node.address, timeout=ENDLESS) as kv:
        node.hang = True
        with pytest.raises(paxoskv.OutcomeUnknown):
            await kv.put("k", "v", timeout=0.05)
        waiting = asyncio.create_task(kv.put("k", "v"))
        await asyncio.sleep(0)
    async with asyncio.timeout(ENDLESS / 4):
        with pytest.raises(paxoskv.ClientClosed):
            await waiting


@pytest.mark.skipif(sys.platform != "linux", reason="needs socket buffers that hold 512 KiB")
async def test_an_abandoned_write_does_not_arrive_after_the_connection_is_closed(node: FakeNode) -> None:
    """If the kernel kept sending it, it could overwrite a newer write once the network recovers."""
    async with paxoskv.connect(node.address) as kv:
        (session,) = node.connections
        session.pause_reading()
        with pytest.raises(paxoskv.OutcomeUnknown):
            await kv.put("k", bytes(512 * 1024), timeout=0.1)
    session.resume_reading()
    await node.until(node.is_idle)
    assert not node.seen


async def test_connections_use_tcp_keepalive(node: FakeNode) -> None:
    """Otherwise an idle client's first write after the node's machine reboots would have an unknown outcome."""
    async with paxoskv.connect(node.address) as kv:
        connection = kv._router.links[0].connection
        assert connection is not None
        assert connection._transport is not None
        assert connection._transport.get_extra_info("socket").getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE)


async def test_calls_blocked_by_backpressure_can_time_out(node: FakeNode) -> None:
    """Unsent calls fail definitely, while sent ones have unknown outcomes."""
    outcomes = []

    async def put(kv: paxoskv.Client) -> None:
        try:
            await kv.put("k", b"v" * 1024 * 1024, timeout=0.5)
        except paxoskv.PaxosKVError as error:
            outcomes.append(error.definite)

    async with paxoskv.connect(node.address) as kv:
        (session,) = node.connections
        session.pause_reading()
        await asyncio.gather(*[put(kv) for _ in range(64)])
        assert set(outcomes) == {True, False}
        session.resume_reading()
        await kv.put("k", "v", timeout=ENDLESS)
    assert len(node.seen) == outcomes.count(False) + 1


# Cancellation and closing.


async def test_a_cancelled_call_leaves_the_connection_usable(node: FakeNode) -> None:
    async with paxoskv.connect(node.address) as kv:
        await kv.put("k", "before")
        node.hold = True
        calls = [asyncio.create_task(kv.append("k", "x")) for _ in range(10)]
        await node.until(lambda: len(node.seen) == 11)
        for call in calls[::2]:
            call.cancel()
        await asyncio.wait(calls[::2])
        assert all(call.cancelled() for call in calls[::2])
        node.release()
        lengths = [(await call).length for call in calls[1::2]]
        assert lengths == [8, 10, 12, 14, 16]
        assert (await kv.get("k")).value == b"before" + b"x" * 10
    assert node.accepted == 1


async def test_a_call_cancelled_before_it_starts_does_not_affect_the_others(node: FakeNode) -> None:
    async with paxoskv.connect(node.address) as kv:
        calls = [asyncio.create_task(kv.incr("k")) for _ in range(10)]
        calls[0].cancel()
        await asyncio.wait(calls)
        assert calls[0].cancelled()
        assert sorted(call.result().value for call in calls[1:]) == list(range(1, 10))


async def test_cancelling_a_queued_call_wakes_the_next_one(node: FakeNode, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(link_module, "_IN_FLIGHT_MAX", 1)
    async with paxoskv.connect(node.address) as kv:
        node.hold = True
        waiting: list[asyncio.Task[int]] = []

        async def put_and_cancel_next() -> None:
            try:
                await kv.put("k", "1")
            finally:
                waiting[0].cancel()

        first = asyncio.create_task(put_and_cancel_next())
        await node.until(lambda: len(node.seen) == 1)
        waiting += [asyncio.create_task(kv.put("k", "2")) for _ in range(3)]
        await asyncio.sleep(0)
        node.release()
        await asyncio.gather(first, *waiting[1:])
    assert waiting[0].cancelled()
    assert len(node.seen) == 3


async def test_an_abandoned_call_frees_its_in_flight_slot(node: FakeNode, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(link_module, "_IN_FLIGHT_MAX", 1)
    async with paxoskv.connect(node.address, timeout=ENDLESS) as kv:
        node.hold = True
        with pytest.raises(paxoskv.OutcomeUnknown):
            await kv.put("k", "v", timeout=0.05)
        cancelled = asyncio.create_task(kv.put("k", "v"))
        await node.until(lambda: len(node.seen) == 2)
        cancelled.cancel()
        third = asyncio.create_task(kv.put("k", "v"))
        await node.until(lambda: len(node.seen) == 3)
        node.release()
        await third


async def test_calls_queued_for_a_hung_node_fail_over(pair: Pair, monkeypatch: pytest.MonkeyPatch) -> None:
    """A woken call that fails over must wake the next one, or the rest of the queue sleeps until its deadline."""
    monkeypatch.setattr(link_module, "_IN_FLIGHT_MAX", 2)
    first, second = pair
    async with paxoskv.connect([first.address, second.address], prefer=0, timeout=3) as kv:
        await ready(kv, 2)
        first.hang = True
        found = await asyncio.gather(*[kv.get("k") for _ in range(20)])
    assert [entry.version for entry in found] == [0] * 20
    assert len(second.seen) == 20


async def test_a_read_queued_on_a_full_connection_fails_over_and_the_next_read_skips_it(
    pair: Pair, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(link_module, "_IN_FLIGHT_MAX", 1)
    first, second = pair
    async with paxoskv.connect([first.address, second.address], prefer=0, timeout=ENDLESS) as kv:
        await ready(kv, 2)
        first.hang = True
        stuck = asyncio.create_task(kv.put("k", "v"))
        await first.until(lambda: len(first.seen) == 1)
        await kv.get("k", timeout=0.9)
        assert len(second.seen) == 1
        await kv.get("k")  # Does not wait for the first node.
        assert len(second.seen) == 2
        stuck.cancel()


async def test_writes_queued_for_a_leader_move_to_the_new_leader(pair: Pair, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(link_module, "_IN_FLIGHT_MAX", 2)
    first, second = pair
    first.leader_hint = second.leader_hint = first.node
    async with paxoskv.connect([first.address, second.address], timeout=ENDLESS) as kv:
        await ready(kv, 2)
        first.hold = True
        calls = [asyncio.create_task(kv.put("k", "v")) for _ in range(10)]
        await first.until(lambda: len(first.seen) == 2)
        for node in pair:
            node.send_leader_hint(second.node)
        await second.until(lambda: len(second.seen) == 8)
        first.release()
        await asyncio.gather(*calls)


async def test_a_scan_waits_only_once_for_an_unresponsive_node(pair: Pair) -> None:
    first, second = pair
    second.page_keys = 1
    async with paxoskv.connect([first.address, second.address], prefer=0, timeout=0.9) as kv:
        await ready(kv, 2)
        for key in ("a", "b", "c"):
            await kv.put(key, "v")
        first.hang = True
        assert [found.key async for found in kv.scan()] == [b"a", b"b", b"c"]
    assert len(first.scans_seen) == 1


@pytest.mark.parametrize("keys_only", [0, 1, None, "yes", object()])
async def test_an_invalid_keys_only_is_refused_before_it_is_sent(node: FakeNode, keys_only: Any) -> None:
    async with paxoskv.connect(node.address) as kv:
        with pytest.raises(paxoskv.BadRequest, match="keys_only is True or False"):
            _ = [found async for found in kv.scan(keys_only=keys_only)]
    assert not node.scans_seen


async def test_a_released_memoryview_is_refused(node: FakeNode) -> None:
    view = memoryview(b"k")
    view.release()
    async with paxoskv.connect(node.address) as kv:
        with pytest.raises(paxoskv.BadRequest, match="released"):
            await kv.get(view)


async def test_status_of_a_closed_client_is_refused(node: FakeNode) -> None:
    kv = await paxoskv.connect(node.address)
    await kv.close()
    with pytest.raises(paxoskv.NotReached, match="the client is closed"):
        await kv.status()


async def test_a_link_survives_unexpected_errors(pair: Pair, monkeypatch: pytest.MonkeyPatch) -> None:
    """For example, name lookups fail during interpreter shutdown. The link must report the error and keep retrying."""

    async def broken(*_: object) -> None:
        raise RuntimeError("can't register atexit after shutdown")

    monkeypatch.setattr("paxoskv.client.nodes.dialing.open_connection", broken)
    with pytest.raises(paxoskv.NotReached, match=r"RuntimeError: .*atexit"):
        await paxoskv.connect(pair[0].address, timeout=0.1)


@pytest.mark.parametrize(("lasts_s", "pauses_s"), [(10.0, (0.0, 0.05)), (0.1, (0.25, 0.5))])
async def test_reconnect_backoff_resets_only_after_a_stable_connection(
    node: FakeNode,
    clock: Clock,
    monkeypatch: pytest.MonkeyPatch,
    lasts_s: float,
    pauses_s: tuple[float, float],
) -> None:
    sleep, slept = asyncio.sleep, []

    async def record_sleep(seconds: float) -> None:
        slept.append(seconds)
        await sleep(0)

    monkeypatch.setattr(asyncio, "sleep", record_sleep)
    connected = asyncio.Event()
    hooks = link_module.Hooks(
        handshake=lambda *_: connected.set(),
        heard=lambda: None,
        route=lambda: None,
        refused=lambda: None,
        is_connected=bool,
    )
    link = link_module.Link(Address("127.0.0.1", node.port), hooks, [], ClusterPin(), link_module.Credentials())
    # The backoff grows while handshakes fail.
    node.instead_of_hello = b"\0\0\0\0"
    link.start()
    await node.until(lambda: node.accepted == 10)
    node.instead_of_hello = None
    await connected.wait()
    connected.clear()
    assert max(slept) > 0.2
    before = len(slept)
    clock.now += lasts_s
    for session in list(node.connections):
        session.cut()
    await connected.wait()
    least, most = pauses_s
    assert len(slept) == before + 1
    assert least <= slept[-1] <= most
    link.stop()
    await link.stopped()


async def test_close_fails_pending_calls_with_the_right_outcome(
    node: FakeNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(link_module, "_IN_FLIGHT_MAX", 2)
    kv = await paxoskv.connect(node.address, timeout=ENDLESS)
    node.hang = True
    sent_write = asyncio.create_task(kv.put("k", "v"))
    sent_read = asyncio.create_task(kv.get("k"))
    waiting_write = asyncio.create_task(kv.put("k", "w"))
    await node.until(lambda: len(node.seen) == 2)
    await kv.close()
    with pytest.raises(paxoskv.OutcomeUnknown, match="this client closed the connection"):
        await sent_write
    for call in (sent_read, waiting_write):
        with pytest.raises(paxoskv.NotReached, match="the client is closed"):
            await call
    assert len(node.seen) == 2


async def test_close_ends_calls_that_wait_for_any_node_or_between_attempts(pair: Pair) -> None:
    first, second = pair
    kv = await both(pair)
    first.refuse_with = second.refuse_with = errors.Overloaded.status
    pausing = asyncio.create_task(kv.put("k", "v"))
    await second.until(lambda: len(second.seen) == 5)
    await kv.status()  # This reply follows the refusal, so the call is now backing off.
    await kv.close()
    with pytest.raises(paxoskv.NotReached, match="the client is closed"):
        await pausing
    kv = await both(pair)
    for node in pair:
        await node.stop()
    calls = [asyncio.create_task(kv.get("k")) for _ in range(3)]
    await asyncio.wait(calls, timeout=0.05)
    await kv.close()
    for call in calls:
        with pytest.raises(paxoskv.NotReached, match="the client is closed"):
            await call


async def test_close_can_be_called_repeatedly_and_concurrently(node: FakeNode) -> None:
    kv = await paxoskv.connect(node.address)
    await asyncio.gather(kv.close(), kv.close())
    await kv.close()
    with pytest.raises(paxoskv.NotReached, match="the client is closed"):
        await kv.get("k")
    with pytest.raises(paxoskv.NotReached):
        await kv
    await node.until(lambda: not node.connections)


async def test_close_can_be_cancelled(node: FakeNode) -> None:
    """It must not swallow the cancellation of the task that closes."""
    kv = await paxoskv.connect(node.address)
    closing = asyncio.create_task(kv.close())
    await asyncio.sleep(0)
    closing.cancel()
    with pytest.raises(asyncio.CancelledError):
        await closing
    # Everything is released without a second close.
    await node.until(lambda: not node.connections)
    assert asyncio.all_tasks() == {asyncio.current_task()}
    await kv.close()


async def test_a_cancelled_connect_leaks_no_connection_or_task(node: FakeNode) -> None:
    node.silent_at_hello = True
    connecting = asyncio.ensure_future(paxoskv.connect(node.address, timeout=ENDLESS)._open())
    await node.until(lambda: node.accepted == 1)
    connecting.cancel()
    with contextlib.suppress(asyncio.CancelledError):
        await connecting
    await node.until(lambda: not node.connections)
    assert asyncio.all_tasks() == {asyncio.current_task()}


# Status.


async def test_status_has_one_entry_for_each_endpoint_in_their_order(pair: Pair) -> None:
    first, second = pair
    async with both(pair) as kv:
        await ready(kv, 2)
        second.hang = second.silent_at_hello = True
        statuses = await kv.status(timeout=1.0)
    assert statuses[0] == {"node": 1, "mode": "fake", "address": first.address, "up": True}
    error = f"{second.address}: no answer within 1 s"
    assert statuses[1] == {"address": second.address, "up": False, "error": error, "cause": "unreachable"}


async def test_status_works_with_all_nodes_down(pair: Pair) -> None:
    for node in pair:
        await node.stop()
    kv = both(pair)
    statuses = await kv.status(timeout=5)
    await kv.close()
    assert [status["up"] for status in statuses] == [False, False]
    assert statuses[0]["error"] == f"{pair[0].address}: Connection refused"


async def test_a_malformed_status_does_not_hide_the_others(pair: Pair) -> None:
    pair[0].status_json = "{"
    async with both(pair) as kv:
        while True:
            statuses = await kv.status()
            if statuses[1]["up"]:
                break
    assert statuses[0]["error"] == f"{pair[0].address}: malformed STATUS"


async def test_no_request_is_sent_to_a_draining_node_even_if_it_is_the_only_one(node: FakeNode) -> None:
    """If a busy client kept sending, the node would have to drop the connection and leave outcomes unknown."""
    async with paxoskv.connect(node.address, timeout=ENDLESS) as kv:
        node.hold = True
        first = asyncio.create_task(kv.put("first", "v"))
        await node.until(lambda: bool(node.seen))
        [session] = node.connections
        session.write(framing.pack((wire.LEAVING,)))
        await kv.status()
        with pytest.raises(errors.Unavailable):
            await kv.put("never", "v", timeout=0.05)
        second = asyncio.create_task(kv.put("second", "v"))
        node.release()
        await asyncio.gather(first, second)
    assert ([request.key for request in node.seen], node.accepted) == ([b"first", b"second"], 2)
