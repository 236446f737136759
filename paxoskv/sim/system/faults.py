"""The nemesis: faults of processes, the network, disks and clocks."""

import asyncio
import contextlib
import errno
import math
import random
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Final

from paxoskv.server.node import Node
from paxoskv.server.peers.intervals import DRIFT_MAX
from paxoskv.sim.system.disk import CHANNELS
from paxoskv.sim.system.gateways import GatewayServer
from paxoskv.sim.system.loop import ProcessExit, ProcessLoop
from paxoskv.sim.system.network import Route
from paxoskv.sim.system.nodes import INJECTED_FAILURE, Cluster, Server
from paxoskv.sim.system.spikes import Spikes

# Node log events after which a fault is targeted, because random faults rarely hit the steps that follow.
_AMBUSHED_EVENTS: Final = ("admitted", "cluster map", "joined", "removed", "stopping", "cluster state stored")
_AMBUSH_BATCHES_MAX: Final = 30
_COORDINATOR_POLL_S: Final = 0.002
_ROUNDS: Final = 5
_CLOCK_ERRORS_S: Final = (5, 60, 8 * 3600)
_CLOCK_RATES: Final = (0.5, 0.92, 1.08, 1.5)
_THIN_BITS_PER_S: Final = (50e3, 200e3, 1e6)
_UNEVEN_DELAYS_S: Final = (0.004, 0.02, 0.02)
_SLOW_ROUND_S: Final = 0.04
_POLLS_MAX: Final = 4000
_UNEVEN_S: Final = 0.05
_UNEVEN_CHANGES_MAX: Final = 200


class Nemesis:
    """Has a method for each kind of fault. The fault ends after `seconds`, or when the call is cancelled."""

    def __init__(self, cluster: Cluster, gateways: Sequence[GatewayServer] = ()) -> None:
        self.spikes = Spikes(cluster)
        self._cluster = cluster
        self._gateways = gateways
        self._world = cluster.world
        self._network = cluster.world.network
        self._rng = cluster.world.new_rng("ambush")
        self._wrong_clock: Server | None = None
        cluster.on_event, cluster.on_file_change = self._ambush, self._kill_before_file_change

    def _pick(self, rng: random.Random) -> Server:
        """Return a running server if there is one. A Raft leader is the likeliest."""
        running = [server for server in self._cluster.servers if server.is_running]
        leaders = [
            each for each in running if each.node and each.node.driver.engine.leader_hint == each.node.context.id
        ]
        server = rng.choice(2 * leaders + running or self._cluster.servers)
        self._world.log("nemesis", f"picks {server.host.name}")
        return server

    def _ambush(self, server: Server, event: str) -> None:
        world, rng = self._world, self._rng
        if event not in _AMBUSHED_EVENTS or world.is_calm or rng.random() >= world.scenario.ambush:
            return
        assert server.process is not None
        loop, seconds, kills = server.process.loop, rng.choice((0.05, 0.5, 2.0)), rng.random() < 0.6

        def strike() -> None:
            if world.is_calm:
                return
            world.marks["fault ambush"] += 1
            world.log("nemesis", f"{'kills' if kills else 'pauses'} {server.host.name} for {seconds} s")
            if kills:
                self._kill_and_restart(server, seconds)
            else:
                loop.pause(seconds)

        loop.after_batches(rng.randint(1, _AMBUSH_BATCHES_MAX), strike)

    def _kill_before_file_change(self, server: Server) -> None:
        world = self._world
        if not world.is_calm and self._rng.random() < world.scenario.ambush / 2:
            world.marks["killed before a file change"] += 1
            world.log("nemesis", f"kills {server.host.name} before it changes a file")
            self._kill_and_restart(server, 0.1)
            raise ProcessExit

    def _kill_and_restart(self, server: Server, seconds: float) -> None:
        world = self._world
        server.kill()
        world.scheduler.at(world.scheduler.now + seconds, lambda: None if world.is_calm else server.start())

    def heal(self) -> None:
        """End the faults that outlast their methods, and start every node that has its data. A clock stays wrong."""
        for loop in self._world.client_processes:
            loop.pause(0)
        for server in self._cluster.servers:
            server.drive.hung_until = dict.fromkeys(CHANNELS, 0.0)
            if server.drive.database.user is not None:
                server.drive.database.user.fail(None)
            if server.process is not None:
                server.process.loop.pause(0)
            server.start()
        for gateway in self._gateways:
            if gateway.loop is not None:
                gateway.loop.pause(0)
            gateway.start()

    async def spike(self, rng: random.Random, seconds: float) -> None:
        """Offer more writes than the cluster can serve."""
        await self.spikes.strike(seconds)

    # Processes.

    async def _crash(self, servers: Iterable[Server], cuts_power: bool, seconds: float) -> None:
        running = [server for server in servers if server.is_running]
        for server in running:
            server.kill(cuts_power)
        await asyncio.sleep(seconds)
        for server in running:
            server.start()

    async def kill(self, rng: random.Random, seconds: float) -> None:
        """Kill a node."""
        await self._crash([self._pick(rng)], False, seconds)

    async def power_cut(self, rng: random.Random, seconds: float) -> None:
        """Switch a machine off, so that its peers get no reset."""
        await self._crash([self._pick(rng)], True, seconds)

    async def kill_all(self, rng: random.Random, seconds: float) -> None:
        """Kill all nodes at once."""
        await self._crash(self._cluster.servers, rng.random() < 0.5, seconds / 4)

    async def restart(self, rng: random.Random, seconds: float) -> None:
        """Stop a node gracefully."""
        server = self._pick(rng)
        server.request_stop()
        await self._world.wait_until(lambda: not server.is_running, 30)
        await asyncio.sleep(seconds / 4)
        server.start()

    async def pause(self, rng: random.Random, seconds: float) -> None:
        """Suspend a node."""
        if (process := self._pick(rng).process) is not None:
            process.loop.pause(seconds)

    async def pause_client(self, rng: random.Random, seconds: float) -> None:
        """Suspend a client, which then reads no replies and renews no lock."""
        self._pick_client(rng).pause(seconds)

    async def kill_client(self, rng: random.Random, seconds: float) -> None:
        """Kill a client, in the middle of its calls or while it holds the lock."""
        self._pick_client(rng).kill()

    def _pick_client(self, rng: random.Random) -> ProcessLoop:
        world = self._world
        loop = world.lock_holder if world.lock_holder and rng.random() < 0.7 else rng.choice(world.client_processes)
        world.log("nemesis", f"picks {loop.machine.name}")
        return loop

    # Coordinators of transactions.

    async def _pick_coordinator(self, rng: random.Random) -> Server:
        """Return a node at a random point of a transaction's rounds, or just after the commit of a group."""

        def running(is_busy: Callable[[Node], bool]) -> list[Server]:
            return [each for each in self._cluster.servers if each.node and is_busy(each.node)]

        wait_until, group_s = self._world.wait_until, rng.choice((0, self._world.scenario.duration_s / 4))
        if await wait_until(lambda: running(_is_finishing_group), group_s, _COORDINATOR_POLL_S / 2):
            return rng.choice(running(_is_finishing_group))
        await wait_until(lambda: running(_is_coordinating), math.inf, _COORDINATOR_POLL_S)
        server, scenario = rng.choice(running(_is_coordinating)), self._world.scenario
        round_s = 2 * scenario.latency_s + scenario.disk_s + 2 * scenario.batch_s
        await asyncio.sleep(_ROUNDS * round_s * rng.random())
        self._world.log("nemesis", f"picks {server.host.name}")
        return server

    async def kill_coordinator(self, rng: random.Random, seconds: float) -> None:
        """Kill a node in the middle of a transaction."""
        await self._crash([await self._pick_coordinator(rng)], rng.random() < 0.3, seconds)

    async def pause_coordinator(self, rng: random.Random, seconds: float) -> None:
        """Suspend a node in the middle of a transaction."""
        if (process := (await self._pick_coordinator(rng)).process) is not None:
            process.loop.pause(seconds)

    async def isolate_coordinator(self, rng: random.Random, seconds: float) -> None:
        """Cut a node off in the middle of a transaction, from the other nodes or from the clients."""
        servers = [server.host.address for server in self._cluster.servers]
        clients = [address for address in self._network.hosts if address not in servers]
        coordinator = await self._pick_coordinator(rng)
        await self._separate([coordinator.host.address], rng.choice((servers, clients)), seconds)

    async def slow_coordinators(self, rng: random.Random, seconds: float) -> None:
        """Again and again, delay what a node sends at some point of a transaction, while the others are fast."""
        world, scenario = self._world, self._world.scenario
        ends_at, round_s = world.scheduler.now + seconds, 2 * scenario.latency_s + scenario.disk_s

        def busy() -> list[Server]:
            return [each for each in self._cluster.servers if each.node and _is_coordinating(each.node)]

        while await world.wait_until(busy, ends_at - world.scheduler.now, max(round_s / 2, seconds / _POLLS_MAX)):
            source = rng.choice(busy()).host.address
            await asyncio.sleep(round_s * (1 + 3 * rng.random()))
            self._network.uneven = {(source, each.host.address): _SLOW_ROUND_S for each in self._cluster.servers}
            try:
                await asyncio.sleep(round_s)
            finally:
                self._network.uneven = {}
            await asyncio.sleep(_SLOW_ROUND_S)  # Later segments wait behind the delayed ones.

    # Gateways.

    def _pick_gateway(self, rng: random.Random) -> GatewayServer:
        gateway = rng.choice(self._gateways)
        self._world.log("nemesis", f"picks {gateway.host.name}")
        return gateway

    async def _pick_busy_gateway(self, rng: random.Random) -> GatewayServer:
        """Return a gateway, if possible while it has operations in flight. At a random moment it rarely has."""
        server, wait_s = self._pick_gateway(rng), self._world.scenario.duration_s / 4
        await self._world.wait_until(lambda: server.in_flight, wait_s, _COORDINATOR_POLL_S)
        return server

    async def kill_gateway(self, rng: random.Random, seconds: float) -> None:
        """Kill a gateway, or switch its machine off."""
        gateway = await self._pick_busy_gateway(rng)
        gateway.kill(cuts_power=rng.random() < 0.3)
        await asyncio.sleep(seconds / 4)
        gateway.start()

    async def restart_gateway(self, rng: random.Random, seconds: float) -> None:
        """Stop a gateway gracefully."""
        gateway = await self._pick_busy_gateway(rng)
        gateway.request_stop()
        await self._world.wait_until(lambda: not gateway.is_running, math.inf)
        gateway.start()

    async def pause_gateway(self, rng: random.Random, seconds: float) -> None:
        """Suspend a gateway."""
        if (loop := (await self._pick_busy_gateway(rng)).loop) is not None:
            loop.pause(seconds)

    async def isolate_gateway(self, rng: random.Random, seconds: float) -> None:
        """Cut a gateway off from some or all nodes."""
        gateway, share = await self._pick_busy_gateway(rng), rng.choice((0.5, 1))
        servers = [server.host.address for server in self._cluster.servers if rng.random() < share]
        await self._separate([gateway.host.address], servers, seconds)

    async def wrong_gateway_clock(self, rng: random.Random, seconds: float) -> None:
        """Step a gateway's wall clock, and let its clocks drift for good. No check is relaxed for this (G3)."""
        host = self._pick_gateway(rng).host
        host.wall_error_s = rng.choice((-1, 1)) * rng.choice(_CLOCK_ERRORS_S)
        host.set_clock_rate(rng.choice(_CLOCK_RATES))
        self._world.log("nemesis", f"sets its clock off by {host.wall_error_s} s, at {host.clock_rate} times the rate")

    # The network.

    @contextlib.contextmanager
    def _counted_in(self, table: Counter[Route], routes: list[Route]) -> Iterator[None]:
        table.update(routes)
        try:
            yield
        finally:
            table.subtract(routes)
            self._network.retransmit()

    async def _separate(self, left: Iterable[str], right: list[str], seconds: float) -> None:
        routes = [(one, other) for one in left for other in right if one != other]
        with self._counted_in(self._network.blocked, routes + [(other, one) for one, other in routes]):
            await asyncio.sleep(seconds)

    def _pick_route(self, rng: random.Random) -> Route:
        """Return a route from or to a server. The other end is usually a server too."""
        first = self._pick(rng).host.address
        servers = [server.host.address for server in self._cluster.servers if server.host.address != first]
        others = servers if servers and rng.random() < 0.75 else [each for each in self._network.hosts if each != first]
        ends = [first, rng.choice(others)]
        rng.shuffle(ends)
        self._world.log("nemesis", f"picks the route from {ends[0]} to {ends[1]}")
        return ends[0], ends[1]

    async def isolate(self, rng: random.Random, seconds: float) -> None:
        """Cut a node off from the other nodes, and perhaps from the clients."""
        servers = [server.host.address for server in self._cluster.servers]
        await self._separate([self._pick(rng).host.address], rng.choice((servers, [*self._network.hosts])), seconds)

    async def split(self, rng: random.Random, seconds: float) -> None:
        """Split all hosts into two sides."""
        left = [address for address in self._network.hosts if rng.random() < 0.5]
        self._world.log("nemesis", f"splits off {left}")
        await self._separate(left, [address for address in self._network.hosts if address not in left], seconds)

    async def cut_link(self, rng: random.Random, seconds: float) -> None:
        """Separate two hosts, which both still reach all others."""
        one, other = self._pick_route(rng)
        await self._separate([one], [other], seconds)

    async def one_way(self, rng: random.Random, seconds: float) -> None:
        """Block one direction between two hosts."""
        with self._counted_in(self._network.blocked, [self._pick_route(rng)]):
            await asyncio.sleep(seconds)

    async def firewall(self, rng: random.Random, seconds: float) -> None:
        """Block the connections that one host opens to another."""
        with self._counted_in(self._network.filtered, [self._pick_route(rng)]):
            await asyncio.sleep(seconds)

    async def slow_link(self, rng: random.Random, seconds: float) -> None:
        """Delay one direction between two hosts."""
        route = self._pick_route(rng)
        self._network.slow[route] = rng.choice((0.02, 0.2, 1.0))
        try:
            await asyncio.sleep(seconds)
        finally:
            self._network.slow.pop(route, None)

    async def uneven_links(self, rng: random.Random, seconds: float) -> None:
        """Keep changing the delays of the links to the nodes. Often all links from one host are slow."""
        world, delays_s = self._world, (0.0, 0.0, rng.choice(_UNEVEN_DELAYS_S))
        ends_at = world.scheduler.now + seconds
        try:
            while world.scheduler.now < ends_at:
                nodes = [server.host.address for server in self._cluster.servers]
                for source in nodes + [gateway.host.address for gateway in self._gateways]:
                    choices = delays_s if rng.random() < 0.5 else [rng.choice(delays_s)]
                    self._network.uneven.update({(source, node): rng.choice(choices) for node in nodes})
                await asyncio.sleep(max(_UNEVEN_S, seconds / _UNEVEN_CHANGES_MAX))
        finally:
            self._network.uneven.clear()

    async def thin_link(self, rng: random.Random, seconds: float) -> None:
        """Limit the bandwidth of one host."""
        address, _ = self._pick_route(rng)
        self._network.limit_bandwidth(address, rng.choice(_THIN_BITS_PER_S), rng.choice((0.02, 0.3)))
        try:
            await asyncio.sleep(seconds)
        finally:
            self._network.limit_bandwidth(address, None)

    async def forget_connections(self, rng: random.Random, seconds: float) -> None:
        """Silently drop the open connections of one host, or between two. They stay dead after the faults."""
        one, other = self._pick_route(rng)
        self._network.forget_connections(one, rng.choice((other, None)))

    async def reset_connections(self, rng: random.Random, seconds: float) -> None:
        """Reset random connections, several times."""
        for _ in range(5):
            for end in [end for end in self._network.connections if rng.random() < 0.1]:
                end.cut()
            await asyncio.sleep(seconds / 5)

    # Disks and clocks.

    async def disk_hang(self, rng: random.Random, seconds: float) -> None:
        """Stall a whole disk, or only its journal, its database writes or its reads."""
        drive = self._pick(rng).drive
        for channel in rng.choice([CHANNELS, *[(each,) for each in CHANNELS]]):
            self._world.log("nemesis", f"hangs its {channel}")
            drive.hung_until[channel] = self._world.scheduler.now + seconds

    async def disk_full(self, rng: random.Random, seconds: float) -> None:
        """Fill a disk."""
        drive = self._pick(rng).drive
        drive.fill(True)
        try:
            await asyncio.sleep(seconds)
        finally:
            drive.fill(False)

    async def disk_failure(self, rng: random.Random, seconds: float) -> None:
        """Fail a node's next write, which ends its process."""
        server = self._pick(rng)
        if server.node is not None and (storage := server.drive.database.user) is not None:
            storage.fail(OSError(errno.EIO, INJECTED_FAILURE))
            await asyncio.sleep(seconds)
            server.start()

    async def lose_disk(self, rng: random.Random, seconds: float) -> None:
        """Destroy a member's data if its replica sets can spare it. The node may come back with an empty disk."""
        cluster, server = self._cluster, self._pick(rng)
        if not can_spare_a_member(cluster) or server not in cluster.surviving():
            return
        cluster.lose(server, cuts_power=rng.random() < 0.5)
        self._world.marks["disk lost"] += 1
        if server.startup.file is not None and rng.random() < 0.5:
            await asyncio.sleep(seconds)
            if not any([other.is_running for other in cluster.servers if other.host is server.host]):
                empty = cluster.add_server(server.host)
                empty.startup = server.startup
                empty.start()

    async def wrong_clock(self, rng: random.Random, seconds: float) -> None:
        """Step the wall clock of one fixed machine, and perhaps restart its node. The clock stays wrong."""
        server = self._wrong_clock = self._wrong_clock or self._pick(rng)
        server.host.wall_error_s = rng.choice((-1, 1)) * rng.choice(_CLOCK_ERRORS_S)
        self._world.log("nemesis", f"sets the clock of {server.host.name} off by {server.host.wall_error_s} s")
        self._cluster.check_clock_majority()
        if rng.random() < 0.4:
            await self._crash([server], True, seconds / 4)

    async def drifting_clock(self, rng: random.Random, seconds: float) -> None:
        """Let the clocks of the same machine run fast or slow for good, and perhaps cut one of its links."""
        server = self._wrong_clock = self._wrong_clock or self._pick(rng)
        server.host.set_clock_rate(rng.choice(_CLOCK_RATES))
        self._world.log("nemesis", f"lets the clock of {server.host.name} run at {server.host.clock_rate} times")
        self._cluster.check_clock_majority()
        if abs(server.host.clock_rate - 1) > DRIFT_MAX:
            # Peers age this node's readings by DRIFT_MAX, so keys may expire early. All other checks still apply.
            self._world.trusts_clocks = False
        if rng.random() < 0.5:
            await self._separate([server.host.address], [rng.choice(self._cluster.servers).host.address], seconds)


def _is_finishing_group(node: Node) -> bool:
    return node.driver.transactions.counters["finishing_groups"] > 0


def _is_coordinating(node: Node) -> bool:
    return node.driver.transactions.status()["in_flight"] > 0


def can_spare_a_member(cluster: Cluster) -> bool:
    """Whether every replica set keeps a majority if any one member is lost permanently."""
    sizes = [len(nodes) for nodes in cluster.map.replica_sets()]
    has_blanks = any([server.drive.blank_keys() for server in cluster.surviving()])
    return cluster.has_formed() and not cluster.lost_members() and not has_blanks and min(sizes) >= 3
