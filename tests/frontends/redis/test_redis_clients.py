"""Redis clients against real clusters."""

import asyncio
import contextlib
import random
import shlex
import signal
import socket
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
import redis
import redis.asyncio
from harness.gateways import GatewayCluster
from harness.processes import running_cluster
from harness.ttl import TTL_EXCESS_S
from harness.waiting import until_status

import paxoskv.sync
from paxoskv.tools.local.launcher import LocalCluster


def test_a_pipeline_sees_its_own_writes_in_their_order(redis_client: redis.Redis) -> None:
    pipeline = redis_client.pipeline(transaction=False)
    for number in range(300):
        pipeline.incr("n").set(f"k{number % 7}", number).get(f"k{number % 7}")
    answers = pipeline.execute()
    assert answers[0::3] == list(range(1, 301))
    assert answers[2::3] == [b"%d" % number for number in range(300)]


def test_ten_thousand_commands_in_one_write_are_answered_in_order(ports: list[int], redis_client: redis.Redis) -> None:
    commands = b"".join(
        b"*3\r\n$3\r\nSET\r\n$5\r\n%05d\r\n$5\r\n%05d\r\n" % (number, number) for number in range(5000)
    ) + b"".join(b"*2\r\n$3\r\nGET\r\n$5\r\n%05d\r\n" % number for number in range(5000))
    expected = b"+OK\r\n" * 5000 + b"".join(b"$5\r\n%05d\r\n" % number for number in range(5000))
    with socket.create_connection(("127.0.0.1", ports[1]), timeout=30) as line:
        line.sendall(commands)
        with line.makefile("rb") as answers:
            assert answers.read(len(expected)) == expected


def test_scan_asks_nodes_for_no_more_keys_than_it_was_asked_for(
    redis_cluster: LocalCluster, ports: list[int], redis_client: redis.Redis
) -> None:
    """A full page from every replica would make a small SCAN slow."""
    # A gateway may ask any node, and hedge the request on the others.
    asked = redis_cluster.endpoints if isinstance(redis_cluster, GatewayCluster) else redis_cluster.endpoints[:1]

    def scanned() -> int:
        with paxoskv.sync.connect(asked) as kv:
            statuses = kv.status()
        assert len(statuses) == len(asked)
        return sum(int(each["scan_keys"] if "scan_keys" in each else each["engine"]["scan_keys"]) for each in statuses)

    with redis.Redis(port=ports[0]) as one:
        one.mset({f"few/{number}": "v" for number in range(500)})
        before = scanned()
        cursor, keys = one.execute_command("SCAN", 0, "MATCH", "few/*", "COUNT", 10)
        assert len(keys) == 10
        assert scanned() - before <= 30 * len(asked)
        found = list(keys)
        while int(cursor):
            cursor, keys = one.execute_command("SCAN", cursor, "MATCH", "few/*")
            found += keys
        assert sorted(found) == sorted(b"few/%d" % number for number in range(500))


def test_a_write_is_visible_through_another_node(ports: list[int], redis_client: redis.Redis) -> None:
    for number, port in enumerate(ports):
        with redis.Redis(port=port, protocol=3) as other:
            assert other.set("k", number)
            assert redis_client.get("k") == b"%d" % number
            assert other.execute_command("INCR", "hits") == number + 1


def test_config_resetstat_resets_the_info_counters(redis_client: redis.Redis) -> None:
    with pytest.raises(redis.ResponseError):
        redis_client.execute_command("GET")
    assert redis_client.info("stats")["total_error_replies"] > 0
    redis_client.config_resetstat()
    assert redis_client.info("stats")["total_error_replies"] == 0


@pytest.mark.parametrize(
    ("name", "value", "hint"),
    [("maxmemory-policy", "allkeys-lru", "always 'noeviction'"), ("proto-max-bulk-len", "1gb", "value_bytes_max in")],
)
def test_config_set_explains_where_to_set_a_parameter(
    redis_client: redis.Redis, name: str, value: str, hint: str
) -> None:
    """Most of these parameters are not in cluster.toml."""
    with pytest.raises(redis.ResponseError, match=f"can't set immutable config; it is {hint}"):
        redis_client.config_set(name, value)


def test_client_list_follows_and_limits_the_requested_ids(redis_client: redis.Redis) -> None:
    own, listed = (
        redis_client.client_id(),
        redis_client.execute_command("CLIENT", "LIST", "ID", redis_client.client_id(), 0, redis_client.client_id()),
    )
    text = listed if isinstance(listed, bytes) else str(listed).encode()
    assert text.count(b"id=%d " % own) + text.count(b"'id': '%d'" % own) == 2
    assert b"client|list" in text, "the running command is listed as the last command"
    with pytest.raises(redis.ResponseError, match="5000, at most 4096"):
        redis_client.execute_command("CLIENT", "LIST", "ID", *[own] * 5000)


def test_a_scan_skips_tombstones_to_fill_its_page(redis_client: redis.Redis) -> None:
    redis_client.flushall()
    pipeline = redis_client.pipeline(transaction=False)
    for number in range(3000):
        pipeline.set(f"tk{number}", "v")
    pipeline.execute()
    redis_client.flushall()
    left = {b"a", b"b", b"za", b"zb"}
    for key in left:
        redis_client.set(key, "v")
    cursor, keys = redis_client.scan(0, count=1000)
    assert (cursor, set(keys)) == (0, left)


def test_client_list_has_the_fields_that_libraries_expect(redis_client: redis.Redis) -> None:
    [first, *_] = redis_client.client_list()
    assert {"qbuf", "qbuf-free", "omem", "tot-mem", "events", "ssub"} <= first.keys()
    assert first["flags"] == "N"


def test_writes_can_be_conditional_on_a_value_or_version(redis_client: redis.Redis) -> None:
    assert redis_client.execute_command("GETV", "k") == [None, 0]
    version = redis_client.execute_command("SETV", "k", "a", 0)
    assert version > 0
    assert redis_client.execute_command("SETV", "k", "b", 0) is None
    assert redis_client.execute_command("CAS", "k", "x", "b") == 0
    assert redis_client.execute_command("CAS", "k", "a", "b") == 1
    value, newer = redis_client.execute_command("GETV", "k")
    assert (value, newer > version) == (b"b", True)
    assert redis_client.execute_command("DELV", "k", version) == 0
    assert redis_client.execute_command("DELV", "k", newer) == 1
    with pytest.raises(redis.ResponseError, match="a version is 0"):
        redis_client.execute_command("DELV", "k", -1)


def test_a_scan_finds_every_key_once_a_page_at_a_time(redis_client: redis.Redis) -> None:
    pipeline = redis_client.pipeline(transaction=False)
    for number in range(1000):
        pipeline.set(f"user:{number}", number)
    pipeline.set("other", 1).execute()
    assert sorted(redis_client.scan_iter(match="user:*", count=37)) == sorted(
        b"user:%d" % number for number in range(1000)
    )
    assert redis_client.dbsize() == 1001
    assert len(redis_client.keys("user:1?")) == 10
    assert redis_client.randomkey() is not None
    assert redis_client.flushall()
    assert redis_client.dbsize() == 0
    with pytest.raises(redis.ResponseError, match="invalid cursor: unknown or expired"):
        redis_client.execute_command("SCAN", 12345)


def test_a_key_expires(redis_client: redis.Redis) -> None:
    redis_client.set("k", "v", px=1)
    while redis_client.exists("k"):
        pass
    assert redis_client.get("k") is None
    assert redis_client.set("k", "w", nx=True)


def test_unsupported_commands_are_refused_with_a_reason(redis_client: redis.Redis) -> None:
    for command in ("PUBLISH a b", "MOVE a 1"):
        with pytest.raises(redis.ResponseError, match="is not supported: "):
            redis_client.execute_command(*command.split())


def test_invalid_sizes_are_refused_without_closing_the_connection(redis_client: redis.Redis) -> None:
    for key in ("", "k" * 1025):
        with pytest.raises(redis.ResponseError, match="key has 1 to 1024"):
            redis_client.set(key, 1)
    assert redis_client.ping()


@pytest.mark.parametrize(
    ("command", "message"),
    [
        (["KEYS", "a" * 65_537], "at most 65536 bytes"),
        (["SCAN", "0", "MATCH", "a*" * 32_769], "at most 65536 bytes"),
        (["CONFIG", "GET", "a*" * 129], "at most 256 bytes"),
        (["CONFIG", "GET", *["*"] * 257], "too many names: 257"),
        (["COMMAND", "DOCS", *["get"] * 257], "too many names: 257"),
        (["CLIENT", "SETNAME", "n" * 1025], "name has at most 1024"),
        (["CLIENT", "SETINFO", "LIB-NAME", "n" * 1025], "name has at most 1024"),
        (["HELLO", "3", "SETNAME", "n" * 1025], "name has at most 1024"),
    ],
    ids=lambda value: value[0] if isinstance(value, list) else "",
)
def test_expensive_requests_are_refused(redis_client: redis.Redis, command: list[str], message: str) -> None:
    with pytest.raises(redis.ResponseError, match=message):
        redis_client.execute_command(*command)
    assert redis_client.ping()


async def test_the_asyncio_client_works(ports: list[int], redis_client: redis.Redis) -> None:
    async with redis.asyncio.Redis(port=ports[2]) as client:
        assert sorted(await asyncio.gather(*(client.incr("n") for _ in range(100)))) == list(range(1, 101))


async def test_the_asyncio_client_has_the_same_commands(ports: list[int], redis_client: redis.Redis) -> None:
    async with redis.asyncio.Redis(port=ports[2], protocol=3, decode_responses=True) as client:
        assert await client.set("a", "1", ex=1000, nx=True)
        assert 900 < await client.ttl("a") <= 1000 + TTL_EXCESS_S
        assert await client.set("a", "2", get=True, keepttl=True) == "1"
        assert await client.getex("a", persist=True) == "2"
        assert await client.ttl("a") == -1
        assert await client.mset({"b": "x", "c": "y"})
        assert await client.mget("a", "b", "c", "d") == ["2", "x", "y", None]
        assert sorted([key async for key in client.scan_iter(match="[ab]")]) == ["a", "b"]
        assert await client.incrbyfloat("a", 0.5) == 2.5
        assert await client.expire("b", 1000, nx=True)
        assert await client.config_get("append*") == {"appendfsync": "always", "appendonly": "yes"}
        assert (await client.info("server"))["redis_mode"] == "standalone"
        pipeline = client.pipeline(transaction=False)
        pipeline.append("b", "!").strlen("b").getrange("b", 0, 0).delete("a", "b", "c")
        assert await pipeline.execute() == [2, 2, "x", 3]


def test_contended_pipelines_keep_their_order(ports: list[int], redis_client: redis.Redis) -> None:
    """Each client sees its own increments in order, and none is applied twice."""
    found: list[list[int]] = []

    def run(port: int) -> None:
        with redis.Redis(port=port) as client:
            pipeline = client.pipeline(transaction=False)
            for _ in range(200):
                pipeline.incr("n")
            found.append(pipeline.execute())

    threads = [threading.Thread(target=run, args=(port,)) for port in ports * 3]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert all(answers == sorted(answers) for answers in found)
    assert sorted(number for answers in found for number in answers) == list(range(1, 1801))


def test_bytes_may_come_one_at_a_time(ports: list[int], redis_client: redis.Redis) -> None:
    data = b"*3\r\n$3\r\nSET\r\n$1\r\nk\r\n$4\r\na\r\n\0\r\n*2\r\n$3\r\nGET\r\n$1\r\nk\r\nSTRLEN k\r\nPING 'a b'\r\n"
    with socket.create_connection(("127.0.0.1", ports[1]), timeout=30) as line:
        line.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        for at in range(len(data)):
            line.sendall(data[at : at + 1])
        expected = b"+OK\r\n$4\r\na\r\n\0\r\n:4\r\n$3\r\na b\r\n"
        with line.makefile("rb") as answers:
            assert answers.read(len(expected)) == expected


def test_large_values_round_trip_and_oversized_ones_are_refused(redis_client: redis.Redis) -> None:
    value = random.Random(1).randbytes(1024 * 1024)
    assert redis_client.set("k", value)
    assert redis_client.get("k") == value
    assert redis_client.getrange("k", 1024 * 1024 - 3, -1) == value[-3:]
    for call in (
        lambda: redis_client.set("k", value + b"x"),
        lambda: redis_client.mset({f"k{number}": value + b"x" * (number == 2) for number in range(3)}),
        lambda: redis_client.execute_command("CAS", "k", value + b"x", "y"),
    ):
        with pytest.raises(redis.ResponseError, match=r"value .* 1048577"):
            call()
    with pytest.raises(redis.ResponseError, match="string exceeds maximum allowed size"):
        redis_client.append("k", "x")
    assert redis_client.get("k0") is None
    assert redis_client.get("k") == value


def test_a_command_may_have_very_many_keys(redis_client: redis.Redis) -> None:
    values = {b"k%05d" % number: b"%d" % number for number in range(3000)}
    assert redis_client.mset(values)
    assert redis_client.mget(list(values)) == list(values.values())
    assert redis_client.exists(*values, "nope") == 3000
    assert redis_client.delete(*values, "nope") == 3000
    assert redis_client.dbsize() == 0


DEFINITE = "UNAVAILABLE ", "OVERLOADED "


class CountingRelay:
    """A relay in front of a node that counts how often a word is sent."""

    def __init__(self, port: int, word: bytes) -> None:
        self.sent = 0
        self._word = word
        self._target = port
        self._listener = socket.create_server(("127.0.0.1", 0))
        self.port = int(self._listener.getsockname()[1])
        threading.Thread(target=self._accept, daemon=True).start()

    def _accept(self) -> None:
        while True:
            try:
                client, _ = self._listener.accept()
            except OSError:
                return
            node = socket.create_connection(("127.0.0.1", self._target))
            threading.Thread(target=self._pump, args=(client, node, True), daemon=True).start()
            threading.Thread(target=self._pump, args=(node, client, False), daemon=True).start()

    def _pump(self, source: socket.socket, target: socket.socket, counts: bool) -> None:
        with contextlib.suppress(OSError):
            while data := source.recv(65536):
                self.sent += data.count(self._word) if counts else 0
                target.sendall(data)
        for each in (source, target):
            with contextlib.suppress(OSError):
                each.shutdown(socket.SHUT_RDWR)
        source.close()

    def close(self) -> None:
        # Closing alone would not wake a thread blocked in accept.
        self._listener.shutdown(socket.SHUT_RDWR)
        self._listener.close()


@pytest.mark.parametrize("mode", ["paxos", "raft"])
@pytest.mark.parametrize("stop", [signal.SIGKILL, signal.SIGSTOP], ids=["killed", "paused"])
def test_every_command_gets_a_reply_and_an_increment_is_sent_once(
    tmp_path: Path, mode: str, stop: signal.Signals
) -> None:
    """redis-py with its default settings, after the quorum is lost."""
    with running_cluster(tmp_path, mode=mode) as cluster:
        with paxoskv.sync.connect(cluster.endpoints[0], discover=False, timeout=60) as kv:
            kv.put("ready", "")  # The first election can outlast a Redis command's deadline.
        one, *others = list(cluster.config.nodes.values())
        relay = CountingRelay(one.client.port, b"$6\r\nINCRBY\r\n$1\r\nn\r\n")
        with contextlib.closing(relay), redis.Redis(port=relay.port) as client:
            assert client.incr("n") == 1
            assert relay.sent == 1
            for node in others:
                cluster.signal(node.id, stop)
            # Both commands may wait for their timeout, so they run concurrently.
            with ThreadPoolExecutor(1) as pool:
                read = pool.submit(client.get, "n")
                with pytest.raises(redis.ResponseError) as caught:
                    client.incr("n")
            assert str(caught.value).startswith((*DEFINITE, "UNKNOWN "))
            assert relay.sent == 2
            assert str(read.exception()).startswith(DEFINITE)
            assert client.ping()


@pytest.fixture
def few_files(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Limit nodes to 200 open files."""
    limited = tmp_path / "python"
    limited.write_text(f'#!/bin/sh\nulimit -n 200\nexec {shlex.quote(sys.executable)} "$@"\n')
    limited.chmod(0o755)
    monkeypatch.setattr(sys, "executable", str(limited))


@pytest.mark.usefixtures("few_files")
@pytest.mark.parametrize("name", ["client", "peer"])
def test_a_node_survives_many_connections(tmp_path: Path, name: str) -> None:
    """Connections must leave enough file descriptors for the journal to grow."""
    with running_cluster(tmp_path / "cluster", nodes=1) as cluster, contextlib.ExitStack() as stack:
        node = next(iter(cluster.config.nodes.values()))
        with redis.Redis(port=node.client.port) as client:
            for number in range(40):
                for _ in range(20):
                    with contextlib.suppress(ConnectionError):
                        stack.enter_context(socket.create_connection(getattr(node, name), timeout=30))
                assert client.set(f"k{number}", bytes(1_000_000))


async def get_once_refused(endpoint: str) -> None:
    """Wait for the node's refusal, and then read with a timeout too short for another."""
    kv = paxoskv.connect(endpoint)
    async with contextlib.AsyncExitStack() as stack, asyncio.timeout(60):
        stack.push_async_callback(kv.close)
        await until_status(kv, lambda nodes: nodes[0].get("cause") == "refused")
        await kv.get("k", timeout=0.01)


@pytest.mark.usefixtures("few_files")
def test_only_connections_over_the_file_limit_are_refused(tmp_path: Path) -> None:
    with running_cluster(tmp_path / "cluster", nodes=1) as cluster, contextlib.ExitStack() as stack:
        port = next(iter(cluster.config.nodes.values())).client.port
        early = stack.enter_context(redis.Redis(port=port))
        allowed = int(early.config_get("maxclients")["maxclients"])
        assert 0 < allowed < 200
        lines = [
            stack.enter_context(socket.create_connection(("127.0.0.1", port), timeout=30)) for _ in range(allowed + 150)
        ]
        refused = 0
        for line in lines:
            with contextlib.suppress(ConnectionError):
                line.sendall(b"PING\r\n")
                refused += line.recv(100) == b"-ERR max number of clients reached\r\n"
        assert refused >= 150
        with pytest.raises(paxoskv.NotReached, match=r"close some, or use another node(?!; check)"):
            asyncio.run(get_once_refused(f"127.0.0.1:{port}"))
        assert early.incr("n") == 1
        assert early.info("clients")["connected_clients"] <= allowed
        for line in lines:
            line.close()
        while early.info("clients")["connected_clients"] > 1:
            pass
        with redis.Redis(port=port) as late:
            assert late.incr("n") == 2
