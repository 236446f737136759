"""Runs a script against real nodes and clients in virtual time."""

import asyncio
import contextlib
import re
from dataclasses import replace

from harness.waiting import eventually_async

from paxoskv.core.address import Address
from paxoskv.sim.system.nodes import Cluster
from paxoskv.sim.system.scenario import ROOMY, draw
from paxoskv.sim.system.world import World, new_client

_SCRIPT_S_MAX = 600


class Stage:
    """The script runs on the host `here`. `remote` acts from another host."""

    def __init__(self, world, cluster, lines):
        self.world, self.cluster = world, cluster
        self._lines = lines
        self.here, self._there = world.add_host("here"), world.add_host("there")

    def connect(self, **options):
        return new_client(self.cluster.first_endpoints, **options)

    def through(self, node, **options):
        """Return a client that uses only this node."""
        return new_client([self.server(node).client_address], discover=False, **options)

    async def redis(self, node, command):
        """Send one inline Redis command to a node, and return the lines of its reply."""
        reader, writer = await asyncio.open_connection(*Address.parse(self.server(node).client_address))
        with contextlib.closing(writer):
            writer.write(f"{command}\r\nQUIT\r\n".encode())
            return (await reader.read()).decode().splitlines()[:-1]

    @property
    def now(self):
        """The true time in seconds."""
        return self.world.scheduler.now

    async def until(self, check, within_s=10):
        """Wait until `check` holds, and fail if that takes longer in virtual time."""
        return await eventually_async(check, timeout_s=within_s, interval_s=0.01)

    def log(self, node):
        """Return all that the nodes on one machine have logged."""
        source = f"{self.server(node).host.name}:"
        return "\n".join([line for line in self._lines if line.split(maxsplit=2)[1] == source])

    async def until_logged(self, node, text, within_s=10):
        assert await self.world.wait_until(lambda: text in self.log(node), within_s), self.log(node)

    async def remote(self, action):
        """Return `await action(kv)`, run in a new process on another host."""
        results = []

        async def main(loop):
            async with self.connect() as kv:
                results.append(await action(kv))

        self.world.start_process(self._there, main)
        assert await self.world.wait_until(lambda: results, 60, poll_s=0.005)
        return results[0]

    async def read(self, key):
        return (await self.remote(lambda kv: kv.get(key))).value

    def server(self, node):
        """Return a server, given either itself or its position from 1, which for a founder is its id."""
        return self.cluster.servers[node - 1] if isinstance(node, int) else node

    async def start(self, *nodes):
        """Start nodes, and wait until they are ready or refused."""
        servers = [self.server(node) for node in nodes]

        def count_reports(server):
            return len(re.findall(r"event=(ready|refused)\b", self.log(server)))

        before = {server: count_reports(server) for server in servers}
        for server in servers:
            server.start()
        await self.until(lambda: all(count_reports(server) > before[server] for server in servers))

    async def stop(self, *nodes):
        """Shut nodes down gracefully, and wait until they have exited."""
        servers = [self.server(node) for node in nodes]
        for server in servers:
            server.request_stop()
        await self.until(lambda: not any(server.is_running for server in servers))

    async def restart(self, *nodes):
        await self.stop(*nodes)
        await self.start(*nodes)

    def host(self, node=None):
        """Return a node's machine, or by default the script's. In all methods below, `node` may also be a machine."""
        return self.cluster.servers[node - 1].host if isinstance(node, int) else node or self.here

    def limit_bandwidth(self, bits_per_s, node=None, queue_s=0.1):
        """Limit a machine's link in each direction. None lifts the limit."""
        self.world.network.limit_bandwidth(self.host(node).address, bits_per_s, queue_s)

    def sent_bytes(self, node=None):
        return self.world.network.sent_bytes[self.host(node).address]

    def received_bytes(self, node=None):
        return self.world.network.received_bytes[self.host(node).address]

    def forget_connections(self, node=None, other=None):
        """Silently drop a machine's open connections, or only those with `other`. New connections work."""
        self.world.network.forget_connections(self.host(node).address, other and self.host(other).address)

    def set_clock_rate(self, rate, node=None):
        """Let a machine's clocks and timers run fast or slow. `world.scheduler.now` remains the true time."""
        self.host(node).set_clock_rate(rate)

    @contextlib.contextmanager
    def cut_link(self, node, other):
        """Separate two machines, which both still reach all others."""
        network, ends = self.world.network, (self.host(node).address, self.host(other).address)
        network.blocked.update([ends, ends[::-1]])
        try:
            yield
        finally:
            network.blocked.subtract([ends, ends[::-1]])
            network.retransmit()

    @contextlib.contextmanager
    def cut_off(self, requests=True):
        """Hold back the nodes' replies to this host, and perhaps its requests. They arrive afterwards."""
        network, own = self.world.network, self.here.address
        routes = [(server.host.address, own) for server in self.cluster.servers]
        routes += [(own, node) for node, _ in routes if requests]
        network.blocked.update(routes)
        try:
            yield
        finally:
            network.blocked.subtract(routes)
            network.retransmit()

    @contextlib.contextmanager
    def killed(self, *nodes):
        servers = [self.server(node) for node in nodes]
        for server in servers:
            server.kill()
        try:
            yield
        finally:
            for server in servers:
                server.start()

    @contextlib.contextmanager
    def paused(self, *nodes):
        loops = [self.server(node).process.loop for node in nodes]
        for loop in loops:
            loop.pause(_SCRIPT_S_MAX)
        try:
            yield
        finally:
            for loop in loops:
                loop.pause(0)


def run(script, mode="paxos", nodes=3, replicas=0, is_formed=True, **options):
    """Run `script(stage, kv)`. `options` are those of the client. Unless `is_formed`, the script starts the nodes."""
    lines, finished = [], []
    world = World(replace(draw(0, mode, nodes=nodes, replicas=replicas), **ROOMY), lines.append)
    stage = Stage(world, Cluster(world), lines)

    async def main(loop):
        if is_formed:
            for server in stage.cluster.servers:
                server.start()
            assert await world.wait_until(stage.cluster.has_formed, 10)
            await asyncio.sleep(2)
        client = stage.connect(**options) if is_formed else contextlib.nullcontext()
        async with asyncio.timeout(_SCRIPT_S_MAX), client as kv:
            await script(stage, kv)
        finished.append(True)
        world.scheduler.is_stopped = True

    try:
        world.start_process(stage.here, main)
        world.scheduler.run()
    finally:
        world.shut_down()
    assert world.failure is None, world.failure.message
    assert finished
