"""SCAN cursors on other nodes than their issuer. tests/sim/system/test_scan_cursors.py adds failures."""

import asyncio
import contextlib
import itertools
from concurrent.futures import ThreadPoolExecutor

import pytest
import redis
from harness.gateways import GatewayCluster
from harness.mutants import Mutant, planted
from harness.redis_server import NoPeers

from paxoskv.core.cluster.map import NODE_ID_MAX
from paxoskv.frontends.redis.cursors import CURSORS_MAX, Cursors


@contextlib.asynccontextmanager
async def round_robin_proxy(ports):
    turns, writers = itertools.cycle(ports), []

    async def copy(reader, writer):
        writers.append(writer)
        with contextlib.closing(writer), contextlib.suppress(ConnectionError):
            while data := await reader.read(65536):
                writer.write(data)

    async def serve(reader, writer):
        node_reader, node_writer = await asyncio.open_connection("127.0.0.1", next(turns))
        await asyncio.gather(copy(reader, node_writer), copy(node_reader, writer))

    async with await asyncio.start_server(serve, "127.0.0.1", 0) as proxy:
        yield proxy.sockets[0].getsockname()[1]
        await asyncio.gather(*[writer.wait_closed() for writer in writers])


@pytest.mark.parametrize("redis_cluster", ["paxos", "raft"], indirect=True)
async def test_threaded_scans_through_a_round_robin_proxy_return_each_key_once(ports, redis_client):
    keys = [b"p" * 500 + b"%03d" % number for number in range(100)]
    redis_client.mset(dict.fromkeys(keys, 1))

    def scan(port):
        with redis.Redis("127.0.0.1", port) as client, ThreadPoolExecutor(6) as threads:
            return list(threads.map(lambda _: list(client.scan_iter(count=1)), range(30)))

    async with round_robin_proxy(ports) as port:
        assert await asyncio.to_thread(scan, port) == [keys] * 30


def test_a_scan_continues_on_another_node_but_not_on_another_gateway(redis_cluster, ports, redis_client):
    redis_client.mset({"a": 1, "b": 1, "c": 1})
    cursor, first = redis_client.scan(0, count=1)
    rest = redis_client.scan(cursor)[1]
    assert (first, rest[:1]) == ([b"a"], [b"b"])
    with redis.Redis(port=ports[1]) as other:
        if isinstance(redis_cluster, GatewayCluster):
            with pytest.raises(redis.ResponseError, match="invalid cursor: unknown or expired"):
                other.scan(cursor)
        else:
            assert other.scan(cursor)[1] == rest


def test_a_cursor_is_a_safe_javascript_integer():
    """node-redis 4 converts the cursor to a double, so a larger one would come back rounded."""
    cursors = Cursors(NODE_ID_MAX, 2**24 - 1, 2**63 - 5, NoPeers())
    for _ in range(10):
        cursor = cursors.issue((b"k", 1))
        assert 0 < cursor < 2**53
        assert cursors.find(cursor) == (b"k", 1)


def test_the_cursors_of_peers_are_bounded_and_do_not_evict_a_nodes_own():
    cursors = Cursors(1, 1, 0, NoPeers())
    own = cursors.issue((b"own", 1))
    for cursor in range(1, CURSORS_MAX + 2):
        cursors.record(2, cursor, (b"copy", 1))
    assert [cursors.find(each) for each in (own, 1, 2)] == [(b"own", 1), None, (b"copy", 1)]


def are_distinct():
    processes = [Cursors(node, incarnation, 0, NoPeers()) for node in (1, 2) for incarnation in (1, 2)]
    return len({cursors.issue((b"k", 1)) for cursors in processes}) == len(processes)


@pytest.mark.interpreted
@pytest.mark.parametrize("field", ["node << _NODE_SHIFT", "incarnation % 256"])
def test_two_processes_do_not_issue_the_same_cursor(field):
    assert are_distinct()
    rule = "A cursor names one position."
    with planted(Mutant("cursor_field_omitted", rule, "paxoskv.frontends.redis.cursors:Cursors.__init__", field, "0")):
        assert not are_distinct()
