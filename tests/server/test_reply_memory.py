"""Every kind of reply counts against the output budget, so slow readers cannot exhaust a node's memory."""

import asyncio
import contextlib
import http.client
import json
import re
import resource
import socket
import sys
from pathlib import Path

import pytest
from harness.http_api import Api, read_reply
from harness.native import NativeConnection, node_in_thread
from harness.processes import running_cluster
from harness.waiting import TIMEOUT_S, eventually

from paxoskv.core import errors, transaction
from paxoskv.core.address import Address
from paxoskv.core.operations import CAS, GET, OK, PUT, SWAP, TAKE, TRANSACTION
from paxoskv.core.transaction import Action
from paxoskv.core.watch.messages import CONFIRM, WATCH_CALL, Poll
from paxoskv.server.clients.http_api import start_api
from paxoskv.tools.local.launcher import api_address, free_ports, http_address
from paxoskv.wire import backup, framing
from paxoskv.wire import client as wire

MIB = 1 << 20
VALUE = bytes(100_000)
OVERLOADED, UNKNOWN = errors.Overloaded.status, errors.OutcomeUnknown.status
SCAN = (wire.SCAN, 1, b"k", b"l", None, False, 30_000, None)


def send_without_reading(stack, address, data):
    client = stack.enter_context(socket.socket())
    client.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
    client.settimeout(TIMEOUT_S)
    client.connect(tuple(address))
    client.sendall(data)
    return client


def encode_actions(*actions):
    return transaction.encode_request(transaction.Request(list(actions)))


@pytest.mark.skipif(sys.platform != "linux", reason="needs prlimit and /proc")
@pytest.mark.parametrize(
    ("mode", "data", "clients"),
    [
        ("raft", b"GET /v1/keys?prefix=k HTTP/1.1\r\nHost: localhost\r\n\r\n", 100),
        ("paxos", framing.pack(SCAN) * 250, 4),
    ],
    ids=["HTTP listings", "native scans"],
)
def test_a_node_under_a_memory_cap_survives_a_burst_of_slow_readers(tmp_path, mode, data, clients):
    with running_cluster(tmp_path, 1, mode=mode, api=True, http=True) as cluster, contextlib.ExitStack() as stack:
        node, pid = cluster.config.node(1), cluster.nodes[1].process.pid
        api = stack.enter_context(contextlib.closing(Api(cluster)))
        assert api("PUT kv/k", bytes(MIB)).status == api("PUT kv/medium", VALUE).status == 204
        used = int(re.search(r"VmData:\s+(\d+)", Path(f"/proc/{pid}/status").read_text())[1]) << 10
        resource.prlimit(pid, resource.RLIMIT_DATA, (used + 700 * MIB,) * 2)
        address = api_address(node) if data.startswith(b"GET") else node.client
        for client in [send_without_reading(stack, address, data) for _ in range(clients)]:
            with contextlib.suppress(ConnectionResetError):  # The node disconnects idle clients.
                assert client.recv(12) != b"HTTP/1.1 500"
        assert api("GET keys?prefix=none").status == 200
        assert eventually(lambda: api("GET kv/medium").body == VALUE)
        probe = stack.enter_context(contextlib.closing(http.client.HTTPConnection(*http_address(node))))
        probe.request("GET", "/readyz")
        assert probe.getresponse().status == 200
        with NativeConnection(node.client) as native:
            assert json.loads(native.ask(wire.STATUS, 1)[2])["engine"]["refused_values"]


class Served:
    """A node in this process, with a client for each port."""

    def __init__(self, stack, folder):
        self.node, self.address = stack.enter_context(node_in_thread(folder))
        self.budget = self.node.driver.output_budget
        self.api_address = Address("127.0.0.1", free_ports(1)[0])
        asyncio.run_coroutine_threadsafe(start_api(self.node, self.api_address), self.node.context.loop).result()
        self.native = stack.enter_context(NativeConnection(self.address))
        self._redis = stack.enter_context(NativeConnection(self.address))
        self._api = stack.enter_context(contextlib.closing(http.client.HTTPConnection(*self.api_address)))

    def redis(self, *commands):
        """Return the first word of the last reply. Each reply must be one line."""
        self._redis.socket.sendall("".join(f"{each}\r\n" for each in commands).encode())
        return [self._redis.input.readline() for _ in commands][-1].split()[0].decode()

    def api(self, method, path, body=None):
        self._api.request(method, f"/v1/{path}", body and json.dumps(body))
        return read_reply(self._api.getresponse())

    @contextlib.contextmanager
    def filled(self, share=1.3):
        """Leave no room for VALUE. The engine keeps its own limit, as if the budget had filled after it answered."""
        eventually(lambda: not self.budget.used_bytes)
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(self.budget, "bytes_max", MIB)
            self.budget.used_bytes = size = int(share * MIB)
            yield
            eventually(lambda: self.budget.used_bytes == size)
            self.budget.used_bytes = 0


@pytest.fixture(scope="module")
def shared(tmp_path_factory):
    with contextlib.ExitStack() as stack:
        yield Served(stack, tmp_path_factory.mktemp("node"))


@pytest.fixture
def served(shared):
    assert shared.native.run(PUT, b"k", VALUE).status == OK
    return shared


def test_large_native_reads_are_refused(served):
    native = served.native
    with served.filled():
        assert native.run(GET, b"k").status == OVERLOADED
        assert native.run(CAS, b"k", b"new", b"other").status == OVERLOADED
        assert native.ask(*SCAN)[2] == OVERLOADED
        for action in Action(GET, b"k"), Action(CAS, b"k", b"new", b"other"):
            assert native.run(TRANSACTION, b"k", encode_actions(action)).status == OVERLOADED
        assert native.try_call(backup.READ_PAGE, backup.ReadPage(b"k", 30_000)).status == OVERLOADED
        assert native.try_call(backup.READ_KEYS, backup.ReadKeys([b"k"], 30_000)).status == OVERLOADED
        assert native.run(PUT, b"small", b"1").status == native.run(GET, b"small").status == OK


def test_a_refused_watch_batch_is_not_lost(served):
    poll = Poll(bytes(16), b"k", False, CONFIRM)
    with served.filled():
        assert served.native.try_call(WATCH_CALL, poll).status == OVERLOADED
    assert served.native.call(WATCH_CALL, poll)[0][0][1] == VALUE


def test_large_redis_reads_are_refused(served):
    served.redis(*[f"SET long{number:01000} 1" for number in range(5)])
    with served.filled():
        for command in "GET k", "GETRANGE k 0 -1", "MGET k k", "KEYS *", "SCAN 0", "COMMAND", f"ECHO {0:05000}":
            assert served.redis(*[command] * 3) == "-OVERLOADED", command
        assert (served.redis("STRLEN k"), served.redis("PING")) == (":100000", "+PONG")


def test_http_reads_are_refused_by_their_encoded_size(served):
    served.native.run(PUT, b"zeros", bytes(1000))
    with served.filled():
        assert served.api("GET", "kv/zeros").status == 200
        for path in "kv/k", "kv/k?changed_from=0", "keys?prefix=zeros":
            assert served.api("GET", path).error == (503, "overloaded", True)
        assert served.api("POST", "txn", [{"op": "get", "key": "zeros"}]).error == (503, "overloaded", True)


WRITES = {
    "swap": lambda to: to.native.run(SWAP, b"k", b"new").status == UNKNOWN,
    "take": lambda to: to.native.run(TAKE, b"k").status == UNKNOWN,
    "transaction": lambda to: to.native.run(TRANSACTION, b"k", encode_actions(Action(TAKE, b"k"))).status == UNKNOWN,
    "GETDEL": lambda to: to.redis("GETDEL k") == "-UNKNOWN",
    "SET GET": lambda to: to.redis("SET k new GET") == "-UNKNOWN",
    "EXEC": lambda to: to.redis("MULTI", "GET k", "DEL k other", "EXEC") == "-UNKNOWN",
    "EVAL": lambda to: to.redis("EVAL \"return redis.call('GETDEL', KEYS[1])\" 1 k") == "-UNKNOWN",
    "HTTP": lambda to: not to.api("POST", "txn", [{"op": "swap", "key": "k", "value": "new"}]).json["definite"],
}


@pytest.mark.parametrize("name", WRITES)
def test_a_write_whose_reply_does_not_fit_has_an_unknown_outcome(served, name):
    with served.filled():
        assert WRITES[name](served)
    assert served.native.run(GET, b"k").value != VALUE


def test_a_write_keeps_its_reply_when_reads_are_already_refused(served):
    with served.filled(1.1):
        assert served.native.run(GET, b"k").status == OVERLOADED
        assert served.native.run(TAKE, b"k").value == VALUE


def test_a_redis_reply_counts_while_it_is_built(served):
    with served.filled(0.99), NativeConnection(served.address) as redis:
        redis.socket.sendall(b"MGET k" + b" absent" * 1000 + f"\r\nECHO {0:020000}\r\n".encode())
        # The second reply waits for the first, and has taken the remaining room.
        assert redis.input.readline().startswith(b"-OVERLOADED")


def test_a_partly_sent_reply_counts_in_full_until_it_is_read(served):
    with contextlib.ExitStack() as stack:
        client = send_without_reading(stack, served.address, b"MGET" + b" k" * 80 + b"\r\n")
        eventually(lambda: served.budget.backlogs and served.budget.used_bytes > 80 * len(VALUE))
        stack.enter_context(client.makefile("rb")).read(80 * len(VALUE))
        eventually(lambda: not served.budget.used_bytes)


def test_replies_that_are_never_refused_cannot_exceed_the_reserve(served):
    with served.filled(1.49), contextlib.ExitStack() as stack:
        served.native.run(PUT, b"page", bytes(4000))
        request = wire.Request(1, GET, b"page", None, None, 30_000)
        client = send_without_reading(stack, served.address, framing.pack((wire.REQUESTS, [request] * 2000)))
        assert len(stack.enter_context(client.makefile("rb")).read(8_000_000)) < 8_000_000


def test_pipelined_http_responses_wait_for_their_reader(served):
    request = b"GET /v1/kv/k HTTP/1.1\r\nHost: localhost\r\n"
    requests = (request + b"\r\n") * 99 + request + b"Connection: close\r\n\r\n"
    with contextlib.ExitStack() as stack:
        client = send_without_reading(stack, served.api_address, requests)
        eventually(lambda: len(VALUE) <= served.budget.used_bytes < 2 * len(VALUE))
        assert stack.enter_context(client.makefile("rb")).read().count(b"\r\n\r\n" + VALUE) == 100
