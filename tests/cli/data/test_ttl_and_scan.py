"""Time to live and scans through real processes, in both modes."""

import asyncio
import contextlib
import itertools
import json
import math
from itertools import pairwise
from pathlib import Path
from typing import Any

import pytest
import redis
from click.testing import CliRunner, Result
from harness.processes import running_cluster
from harness.ttl import TTL_EXCESS_S

import paxoskv
from paxoskv.cli import main
from paxoskv.client.nodes.connection import Connection
from paxoskv.client.nodes.dialing import open_connection
from paxoskv.core.errors import BY_STATUS
from paxoskv.tools.local.launcher import LocalCluster

pytestmark = pytest.mark.cluster("paxos", "raft")


def call(cluster: LocalCluster, *arguments: str) -> Result:
    variables = {"PAXOSKV_ENDPOINTS": ",".join(cluster.endpoints), "COLUMNS": "80"}
    return CliRunner().invoke(main, arguments, env=variables, prog_name="paxoskv")


async def page(
    connection: Connection, start: bytes, end: bytes | None, cursor: bytes | None, limit: int | None = None
) -> tuple[int, Any, tuple[Any, ...], bytes | None]:
    """Request one scan page and return the raw reply."""
    future: asyncio.Future[tuple[int, Any, tuple[Any, ...], bytes | None]] = asyncio.get_running_loop().create_future()
    connection.submit_scan(start, end, cursor, False, 5000, limit, lambda *answer: future.set_result(answer))
    return await future


def test_a_ttl_can_be_set_read_and_removed_and_expires_the_key(cluster: LocalCluster) -> None:
    assert call(cluster, "put", "t", "v", "--ttl", "1h").exit_code == 0
    assert 3000 < float(call(cluster, "ttl", "t").stdout) <= 3600 + TTL_EXCESS_S
    assert 3000 < json.loads(call(cluster, "ttl", "t", "--json").stdout)["seconds"] <= 3600 + TTL_EXCESS_S
    assert call(cluster, "persist", "t").exit_code == 0
    for key, found, message in (("t", True, "t does not expire\n"), ("no-t", False, "no-t is absent\n")):
        stays = call(cluster, "ttl", key)
        assert (stays.exit_code, stays.stdout, stays.stderr) == (1, "", message)
        stays = call(cluster, "ttl", key, "--json")
        assert (stays.exit_code, json.loads(stays.stdout)) == (1, {"seconds": None, "found": found})
    assert call(cluster, "expire", "t", "1ms").exit_code == 0
    gone = call(cluster, "get", "t")
    while gone.exit_code == 0:  # A millisecond may not have passed yet.
        gone = call(cluster, "get", "t")
    assert gone.exit_code == 1
    assert call(cluster, "expire", "t", "5s").exit_code == 1
    assert call(cluster, "persist", "t").exit_code == 1


@pytest.mark.parametrize(
    "setter", [["put", "l", "v"], ["cas", "l", "v", "v"], ["swap", "l", "v"]], ids=lambda each: each[0]
)
def test_writes_can_set_or_keep_a_ttl(cluster: LocalCluster, setter: list[str]) -> None:
    call(cluster, "put", "l", "v")
    assert call(cluster, *setter, "--ttl", "1h").exit_code == 0
    assert call(cluster, *setter, "--keep-ttl").exit_code == 0
    assert 3000 < float(call(cluster, "ttl", "l").stdout) <= 3600 + TTL_EXCESS_S
    assert call(cluster, *setter).exit_code == 0
    assert call(cluster, "ttl", "l").stderr == "l does not expire\n"
    refused = call(cluster, *setter, "--ttl", "1h", "--keep-ttl")
    assert refused.exit_code == 2
    assert "ttl or keep_ttl" in refused.stderr


def test_incr_can_set_a_ttl(cluster: LocalCluster) -> None:
    assert call(cluster, "incr", "hits", "--ttl", "1h").stdout == "1\n"
    assert call(cluster, "incr", "hits", "-3").stdout == "-2\n"
    assert 3000 < float(call(cluster, "ttl", "hits").stdout) <= 3600 + TTL_EXCESS_S


def test_a_ttl_change_can_be_conditional_on_the_version(cluster: LocalCluster) -> None:
    version = call(cluster, "put", "lease", "mine", "--ttl", "1h").stdout.strip()
    renewed = call(cluster, "expire", "lease", "2h", "--if-version", version).stdout.strip()
    assert int(renewed) > int(version)
    for arguments in (["expire", "lease", "3h"], ["persist", "lease"]):
        refused = call(cluster, *arguments, "--if-version", version)
        assert (refused.exit_code, refused.stdout) == (1, "")
        assert f"version {renewed} and" in refused.stderr
    assert 3600 < float(call(cluster, "ttl", "lease").stdout) <= 7200 + TTL_EXCESS_S
    lasting = json.loads(call(cluster, "persist", "lease", "--if-version", renewed, "--json").stdout)
    assert lasting == {"version": json.loads(call(cluster, "get", "lease", "--json").stdout)["version"], "found": True}


@pytest.mark.parametrize("time", ["0", "-5s", "5x", "nan", "inf", "1e400d", "99999999d", "", "s"])
def test_invalid_ttls_are_bad_usage(cluster: LocalCluster, time: str) -> None:
    refused = call(cluster, "put", "t", "v", "--ttl", time)
    assert refused.exit_code == 2
    assert "not a duration" in refused.stderr


async def test_invalid_ttls_are_refused_by_the_client(cluster: LocalCluster) -> None:
    async with paxoskv.connect(cluster.endpoints) as kv:
        with pytest.raises(paxoskv.BadRequest, match="a time to live is"):
            await kv.expire("t", math.inf)
        for ttl in (0, -1, float("nan"), 1e300, 10**11):
            with pytest.raises(paxoskv.BadRequest, match="a time to live is"):
                await kv.put("t", "v", ttl=ttl)
            with pytest.raises(paxoskv.BadRequest, match="a time to live is"):
                await kv.expire("t", ttl)
        with pytest.raises(paxoskv.BadRequest, match="not both"):
            await kv.put("t", "v", ttl=5, keep_ttl=True)


async def test_put_clears_the_ttl_unless_asked_to_keep_it(cluster: LocalCluster) -> None:
    async with paxoskv.connect(cluster.endpoints) as kv:
        await kv.put("keep", "a", ttl=500)
        await kv.put("keep", "b", keep_ttl=True)
        await kv.append("keep", "c")
        left = await kv.ttl("keep")
        assert left is not None
        assert 400 < left <= 500 + TTL_EXCESS_S
        await kv.put("keep", "d")
        assert await kv.ttl("keep") == math.inf
        await kv.put("keep", "e", ttl=5)
        await kv.put("keep", "f", ttl=math.inf)
        assert await kv.ttl("keep") == math.inf
        await kv.delete("keep")
        assert await kv.ttl("keep") is None


async def test_a_scan_is_ordered_and_complete(cluster: LocalCluster) -> None:
    names = [b"s/%05d" % number for number in range(1500)] + [b"s/\xff\x00 \n"]
    async with paxoskv.connect(cluster.endpoints) as kv:
        for begin in range(0, len(names), 300):
            versions = {name: kv.put(name, b"value " + name) for name in names[begin : begin + 300]}
            for write in versions.values():
                await write
        for endpoint in cluster.endpoints:
            async with paxoskv.connect(cluster.endpoints, prefer=endpoint) as through:
                found = [item async for item in through.scan("s/")]
            assert [item.key for item in found] == sorted(names)
            assert all(item.value == b"value " + item.key and item.version for item in found)
        part = [item.key async for item in kv.scan(start="s/00010", end="s/00013", keys_only=True)]
        assert part == [b"s/00010", b"s/00011", b"s/00012"]
        assert [item async for item in kv.scan("nothing/")] == []
        for limit in (1, 7, 1400, 5000):
            assert [item.key async for item in kv.scan("s/", limit=limit)] == sorted(names)[:limit]
    with paxoskv.sync.connect(cluster.endpoints) as blocking:
        assert [key for key, _, _ in blocking.scan("s/")] == sorted(names)
        assert [key for key, _, _ in blocking.scan("s/", limit=100)] == sorted(names)[:100]


async def test_the_longest_key_is_within_the_bounds_of_a_scan(cluster: LocalCluster) -> None:
    """A bound may be one byte longer than the longest key, to name that key's successor."""
    longest = b"z" * 1024
    async with paxoskv.connect(cluster.endpoints) as kv:
        await kv.put(longest, "v")
        assert [key async for key, _, _ in kv.scan(start=longest, end=longest + b"\0")] == [longest]
        assert [item async for item in kv.scan(longest + b"\0")] == []
    address = cluster.config.node(1).client
    connection = await open_connection(address.host, address.port, 5.0, lambda *_: None)
    try:
        for start, end in ((longest + b"\0\0", None), (b"", longest + b"\0\0")):
            status, message, _, _ = await page(connection, start, end, None)
            assert status == paxoskv.BadRequest.status
            assert b"1025 bytes" in message
    finally:
        connection.close()


def test_the_command_prints_keys_in_order(cluster: LocalCluster) -> None:
    for name, value in (("c/b", "2"), ("c/a", "one\ttab"), ("c/c", "3")):
        call(cluster, "put", name, value)
    assert call(cluster, "scan", "c/").stdout == "c/a\tone\\x09tab\nc/b\t2\nc/c\t3\n"
    assert call(cluster, "scan", "c/", "--keys-only", "--limit", "2").stdout == "c/a\nc/b\n"
    lines = [json.loads(line) for line in call(cluster, "scan", "c/", "--json").stdout.splitlines()]
    assert [(line["key"], line["value"]) for line in lines] == [("c/a", "one\ttab"), ("c/b", "2"), ("c/c", "3")]
    assert all(line["version"] for line in lines)
    none = call(cluster, "scan", "no such prefix")
    assert (none.exit_code, none.stdout) == (1, "")


async def test_a_page_respects_the_requested_limit(cluster: LocalCluster) -> None:
    host, _, port = cluster.endpoints[0].rpartition(":")
    connection = await open_connection(host, int(port), 5.0, lambda lost, reason: None)
    async with paxoskv.connect(cluster.endpoints) as kv:
        for number in range(12):
            await kv.put(f"l/{number:02}", "v")
    try:
        found: list[bytes] = []
        pages = []
        cursor = None
        while cursor is not None or not pages:
            status, _, items, cursor = await page(connection, b"l/", b"l0", cursor, 5)
            assert status == 0
            pages.append(len(items))
            found += [item[0] for item in items]
        assert found == [b"l/%02d" % number for number in range(12)]
        assert pages == [5, 5, 2]
        status, reason, _, _ = await page(connection, b"l/", b"l0", None, 0)
        assert (BY_STATUS[status], b"limit" in reason) == (paxoskv.BadRequest, True)
    finally:
        connection.close()


async def test_a_limited_scan_skips_tombstones(cluster: LocalCluster) -> None:
    async with paxoskv.connect(cluster.endpoints) as kv:
        names = [f"d/{number:03}" for number in range(120)]
        await kv.put_many(dict.fromkeys(names, "v"))
        await asyncio.gather(*map(kv.delete, names[:100]))
        assert [item.key async for item in kv.scan("d/", limit=3)] == [b"d/100", b"d/101", b"d/102"]


@pytest.mark.parametrize("kind", ["garbage", "empty", "of another range", "damaged"])
async def test_a_cursor_of_another_scan_is_a_bad_request(cluster: LocalCluster, kind: str) -> None:
    host, _, port = cluster.endpoints[0].rpartition(":")
    connection = await open_connection(host, int(port), 5.0, lambda lost, reason: None)
    async with paxoskv.connect(cluster.endpoints) as kv:
        await kv.put_many({f"p/{number:04}": "v" * 2000 for number in range(300)})
    status, _, items, cursor = await page(connection, b"p/", b"p0", None)
    assert status == 0
    assert items
    assert cursor is not None
    wrong = {"garbage": b"x" * 20, "empty": b"", "of another range": cursor, "damaged": cursor[:-1] + b"?"}[kind]
    start = b"p" if kind == "of another range" else b"p/"
    status, reason, items, _ = await page(connection, start, b"p0", wrong)
    assert BY_STATUS[status] is paxoskv.BadRequest
    assert b"begin the scan again" in reason
    assert items == ()
    connection.close()


@pytest.mark.parametrize("mode", ["paxos", "raft"])
async def test_a_scan_is_complete_despite_concurrent_writes_and_node_failures(tmp_path: Path, mode: str) -> None:
    with running_cluster(tmp_path, mode=mode) as cluster:
        stays = [b"k/%05d" % number for number in range(0, 4000, 2)]
        with redis.Redis(port=cluster.config.node(1).client.port) as filler:
            filler.mset(dict.fromkeys(stays, b"v" * 600))
        async with paxoskv.connect(cluster.endpoints, timeout=60) as kv, asyncio.TaskGroup() as tasks:
            churn = [tasks.create_task(_churn_keys(kv, first)) for first in (1, 3)]
            for round_ in range(3):
                victim = round_ + 1
                found = []
                async for key, value, _ in kv.scan("k/"):
                    found.append(key)
                    assert value is not None
                    assert len(value) == 600
                    if len(found) == 600:
                        await asyncio.to_thread(cluster.kill, victim)
                    if len(found) == 1500:
                        cluster.start(victim)
                        await asyncio.to_thread(cluster.wait_ready, victim)
                assert all(one < other for one, other in pairwise(found))
                assert set(stays) <= set(found)
                assert all(int(key[2:]) < 4000 for key in found)
            with redis.Redis(port=cluster.config.node(2).client.port) as door:
                cluster.kill(1)
                keys = await asyncio.to_thread(lambda: list(door.scan_iter(match="k/*", count=20)))
                assert set(stays) <= set(keys)
                assert len(set(keys)) == len(keys)
            for task in churn:
                task.cancel()


async def _churn_keys(kv: paxoskv.Client, first: int) -> None:
    """Write and delete keys among the scanned ones until cancelled."""
    for number in itertools.cycle(range(first, 4000, 4)):
        with contextlib.suppress(paxoskv.PaxosKVError):
            await kv.put(b"k/%05d" % number, b"w" * 600, ttl=0.05 if number % 3 == 0 else None)
            await kv.delete(b"k/%05d" % (number - 40 if number > 40 else first))
