"""Gateways for scripted tests, and the Redis and HTTP callers that use them."""

import asyncio
import contextlib
import json
import shlex
from unittest import mock

from paxoskv.core import features
from paxoskv.core.address import Address
from paxoskv.server.membership.cluster_state import ClusterState
from paxoskv.sim.system.gateways import GatewayServer
from paxoskv.sim.system.nodes import InlineWorker

INCR = "\"return redis.call('incr', KEYS[1])\""
"""A script, quoted for `Redis.send`."""


async def start_gateway(stage):
    gateway = GatewayServer(stage.cluster, serves_api=True)
    gateway.start()
    await stage.until(lambda: gateway.gateway)
    await asyncio.sleep(0.05)
    return gateway


async def start_front_end(stage, kind):
    """Return the host of a new "gateway" or of the first "node", and its Redis address."""
    if kind == "node":
        return stage.server(1).node.dispatcher, Address.parse(stage.server(1).client_address)
    gateway = await start_gateway(stage)
    return gateway.gateway.host, gateway.redis_address


async def connect(stage, kind="gateway", order="FULL"):
    """Return a Redis connection to a new "gateway" or to the first "node"."""
    return await Redis.open((await start_front_end(stage, kind))[1], order)


def without_checked_reads():
    """Let the nodes that start in this context lack the feature, as during an upgrade from release 0.6.0."""
    initialize = ClusterState.__init__

    def start(state, *arguments):
        initialize(state, *arguments)
        state.capabilities = tuple([each for each in state.capabilities if each != features.CHECKED_READS])

    return mock.patch.object(ClusterState, "__init__", start)


def codes(replies):
    """Shorten each error to its prefix."""
    return [each.split()[0] if isinstance(each, str) and each.startswith("-") else each for each in replies]


def client_of(gateway):
    return gateway.gateway._client


def first_node(gateway, key):
    """Return the node to which a gateway would now send a write."""
    return client_of(gateway)._router.pick(key.encode(), (), False).node


@contextlib.contextmanager
def blocked(stage, senders, receivers):
    """Hold back all that some machines send to others. It arrives afterwards."""
    network = stage.world.network
    routes = [(stage.host(one).address, stage.host(other).address) for one in senders for other in receivers]
    network.blocked.update(routes)
    try:
        yield
    finally:
        network.blocked.subtract(routes)
        network.retransmit()


def reset_connections(stage, host, node):
    for end in list(stage.world.network.connections):
        if end.route == (host.address, stage.host(node).address):
            end.cut()


@contextlib.contextmanager
def at_first_evaluation(action):
    """Call `action` when a script or MULTI has read its keys. Yields the list of all evaluations."""
    evaluate, requests = InlineWorker.evaluate, []

    def spy(worker, request):
        requests.append(request)
        if len(requests) == 1:
            action()
        return evaluate(worker, request)

    with mock.patch.object(InlineWorker, "evaluate", spy):
        yield requests


class Redis:
    """One connection, which lasts as long as the script.

    A reply is an int, None, a list, or text that keeps its "-" if it is an error.
    """

    @classmethod
    async def open(cls, address, order="FULL"):
        redis = cls()
        redis.reader, redis.writer = await asyncio.open_connection(*address)
        asyncio.get_running_loop().on_exit.append(redis.writer.close)
        if order != "FULL":
            assert await redis.call(f"CLIENT ORDER {order}") == "OK"
        return redis

    def send(self, *commands):
        """Send commands in one write. Their words are split as by a shell."""
        lines = []
        for command in commands:
            words = shlex.split(command) if '"' in command else command.split()
            lines += [f"*{len(words)}\r\n", *[f"${len(word)}\r\n{word}\r\n" for word in words]]
        self.writer.write("".join(lines).encode())

    async def read(self):
        line = (await self.reader.readline()).decode()
        assert line, "the connection was closed"
        kind, rest = line[0], line[1:-2]
        if kind in "+-":
            return line[:-2].removeprefix("+")
        if kind == ":" or rest == "-1":
            return int(rest) if kind == ":" else None
        if kind == "$":
            return (await self.reader.readexactly(int(rest) + 2))[:-2].decode()
        return await self.read_many(int(rest))

    async def read_many(self, count):
        return [await self.read() for _ in range(count)]

    async def pipeline(self, *commands):
        self.send(*commands)
        return await self.read_many(len(commands))

    async def call(self, *commands):
        """Return the last command's reply."""
        return (await self.pipeline(*commands))[-1]


async def http(address, line, body="", write_id=None, header=None):
    """Send a request such as "GET kv/a" on a new connection, and return the status and the body."""
    head = [f"{line.replace(' ', ' /v1/')} HTTP/1.1", "Host: localhost", "Connection: close", header]
    head += [f"Content-Length: {len(body)}", write_id and f"Idempotency-Key: {write_id}"]
    reader, writer = await asyncio.open_connection(*address)
    with contextlib.closing(writer):
        writer.write("\r\n".join([*filter(None, head), "", body]).encode())
        if not (reply := (await reader.read()).decode()):
            raise ConnectionResetError
    return int(reply.split()[1]), reply.partition("\r\n\r\n")[2]


async def acquire(gateway, query=""):
    """Wait for the lock "lock", and return the grant."""
    status, body = await http(gateway.api_address, f"POST lock/lock{query}")
    assert status == 200, body
    return json.loads(body)


async def commit(gateway, actions):
    """Run a transaction, such as a grant's release, and return the status."""
    return (await http(gateway.api_address, "POST txn", json.dumps(actions)))[0]
