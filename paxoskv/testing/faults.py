"""Random faults around an application of unknown length.

A test may be over in milliseconds, and most of its bugs need a fault during a call. So requests set off the faults. The
chance falls with each repeat of a request from the same place in the code, so a loop that loads a thousand keys draws
only a few faults more than one of ten, and the code after it starts afresh. This needs no trial run and no state from
other seeds. A timer adds a few faults for an application that only waits.

Faults that stop calls are independent of those that the cluster masks, because a test would otherwise run to its end
behind one masked fault. Their total time is limited, so every run ends with a healthy cluster. None loses data or
changes a clock: all guarantees hold throughout.

A lock without fencing fails only if its holder is cut off between a read and a write, while another worker is waiting.
Random faults rarely hit that moment, and early ones separate the workers so that they never compete. With
`isolate_clients`, some seeds therefore *lie in wait*: only a holder's write sets off a fault. That write is held back,
and its client is cut off until its keys have expired. A fault at a harmless write separates the workers too, so most of
these seeds pass over writes of low `Risk`. They also go on waiting during and after a fault, and count repeats for each
client: workers that are cut off at the same place stay in step, and can still compete for a later lock.
"""

import asyncio
import contextlib
import random
from collections import Counter
from typing import Final, NamedTuple

from paxoskv.client.arguments import key_text
from paxoskv.client.nodes.connection import Connection
from paxoskv.core.operations import GET
from paxoskv.sim.system.faults import Nemesis
from paxoskv.sim.system.loop import ProcessLoop
from paxoskv.sim.system.network import Transport
from paxoskv.sim.system.nodes import Cluster
from paxoskv.testing.holders import Holders, HolderWrite, Risk
from paxoskv.testing.sandbox import ApplicationLoop
from paxoskv.wire import client as wire
from paxoskv.wire import framing

# Relative frequencies. These faults hide the outcome of a call, which is what applications most often mishandle.
_STOPPING: Final = {"hold_replies": 9, "outage": 3, "isolate_client": 20}
_MASKED: Final = {
    "kill": 2,
    "power_cut": 1,
    "pause": 2,
    "isolate": 1,
    "split": 1,
    "slow_link": 1,
    "reset_connections": 1,
}
# On both sides of the client's default timeout, and of the default TTL of a lock.
_DURATIONS_S: Final = (0.1, 1.0, 7.0, 7.0, 12.0)
_ISOLATIONS_S: Final = (7.0, 12.0, 12.0)
# How long a holder stays cut off after its TTL, for a successor to do its work.
_SUCCESSOR_S: Final = (1.5, 1.5, 9.0)
_TOTAL_S_MAX: Final = 72.0
# A write whose timeout outlasts all faults loads a test's data, and should succeed. A key keeps the result for a resend
# for only 5 s, so the faults that begin during such a write are brief.
_BRIEF_S: Final = 1.0
_CALL_S: Final = 0.003
_WORK_S: Final = 0.05
_IDLE_S: Final = 10.0
# The seeds that lie in wait, modulo 5, and the lowest risk that each aims at. They test little if there are no locks.
_WAITING_SEEDS: Final = {0: Risk.MEDIUM, 2: Risk.HIGH, 4: Risk.LOW}
# The chances of those seeds. A low one reaches later writes. Caches are common, so MEDIUM keeps the workers in step.
_WAITING_CHANCES: Final = {Risk.HIGH: (0.5, 1.0), Risk.MEDIUM: (1.0,), Risk.LOW: (0.5, 1.0)}
# The number of a holder's keys that an event names. A lease may have thousands.
_NAMED_KEYS_MAX: Final = 5


class _Request(NamedTuple):
    kind: int | str
    is_loading: bool = False


class RandomFaults(Nemesis):
    """Strikes the cluster, and the network between it and the application."""

    def __init__(self, cluster: Cluster, application: ApplicationLoop) -> None:
        super().__init__(cluster)
        self.has_hit_call = False
        """Whether a request was sent or unanswered during a fault."""
        self._application = application
        self._weights = _STOPPING | _MASKED
        if not application.separates_clients:
            del self._weights["isolate_client"]
        self._dice = cluster.world.new_rng("faults")
        self._aim = _WAITING_SEEDS.get(cluster.world.scenario.seed % 5) if application.separates_clients else None
        """The lowest risk of a write that sets off a fault, or None if the run does not lie in wait."""
        self._chance = self._dice.choice((0.1, 0.5, 1.0, 1.0) if self._aim is None else _WAITING_CHANCES[self._aim])
        """The chance that the first request from a place sets off a fault, while all of the total time is left."""
        self._holders = Holders(fault_s_max=max(_ISOLATIONS_S))
        self._delayed_keys: dict[str, bytes] = {}
        """By the address of each holder that is cut off, the key of its delayed write."""
        self._left_s = _TOTAL_S_MAX
        self._repeats: Counter[object] = Counter()
        self._greeted: set[Transport] = set()
        self._latest: dict[Transport, tuple[_Request, int]] = {}
        """Each connection's latest request, and how many bytes it had received by then."""
        self._sender = ""
        """The address from which the latest request came. It does not change while a fault stops calls."""
        self._ends_at = {True: 0.0, False: 0.0}
        """When the latest fault ends, by whether it stops calls."""
        self._active = 0
        self._loop: ProcessLoop | None = None

    async def run(self, loop: ProcessLoop) -> None:
        """Inject this seed's faults. Killing the process ends the current ones, except for what `heal` undoes."""
        self._loop = loop
        self._network.taps[self._application.machine.address] = self._on_write
        await loop.create_future()

    def _on_write(self, connection: asyncio.Transport, data: bytes) -> None:
        assert isinstance(connection, Transport)
        if connection not in self._greeted:  # Sparing the handshake lets an application start.
            self._greeted.add(connection)
            return
        is_native = isinstance(connection.get_protocol(), Connection)
        request = _first_request(data) if is_native else _Request("redis")
        if request is None or self._loop is None or not self._loop.is_alive:
            return
        if not self._sender:
            self._loop.create_task(self._draw_by_timer())
        self._latest[connection] = request, connection.received_bytes
        self.has_hit_call |= self._active > 0
        place = request.kind, self._application.take_call_site()
        now = self._world.scheduler.now
        address, is_stopped = connection.route[0], now < self._ends_at[True]
        if not is_stopped:
            self._sender = address
        if self._aim is not None:
            write = self._holders.record(address, data, now) if is_native else None
            if write and write.risk >= self._aim and self._may_delay(address, write.key):
                self._repeats[place, address] += 1
                if self._dice.random() < self._chance / self._repeats[place, address]:
                    self._cut_off_holder(connection, write)
        elif not is_stopped:  # Retries during a fault do not count as repeats.
            self._repeats[place] += 1
            if self._dice.random() < self._chance * self._left_s / _TOTAL_S_MAX / self._repeats[place]:
                self._draw()

    def _may_delay(self, address: str, key: bytes) -> bool:
        """Spare a client that is already cut off, and a successor's write, which must overtake the delayed one."""
        return address not in self._delayed_keys and key not in self._delayed_keys.values()

    def _cut_off_holder(self, connection: Transport, write: HolderWrite) -> None:
        """Isolate the client that is sending a write, until a successor has had time to take over."""
        assert self._loop is not None
        left_s = write.held_until - self._world.scheduler.now
        seconds = min(round(left_s + self._dice.choice(_SUCCESSOR_S), 1), max(_ISOLATIONS_S))
        if not self._reserve_time(stops_calls=True, delay_s=0.0, seconds=seconds):
            return
        address = connection.route[0]
        held = ", ".join([key_text(key) for key in reversed(write.held_keys[-_NAMED_KEYS_MAX:])])
        self._world.log("nemesis", f"delays a write of {key_text(write.key)} by the holder of {held}, for {seconds} s")
        # The isolation begins in the next batch of the nemesis. By then the write could have arrived.
        held_back = contextlib.ExitStack()
        held_back.enter_context(self._counted_in(self._network.blocked, [connection.route]))
        # The client gives its connection up before a TTL of 10 s ends, but cannot take back what it has sent.
        connection.is_relayed = True
        held_back.callback(setattr, connection, "is_relayed", False)
        self._delayed_keys[address] = write.key
        held_back.callback(self._delayed_keys.pop, address)
        isolation = self._loop.create_task(self._inject("isolate_client", 0.0, seconds, address=address))
        isolation.add_done_callback(lambda _: held_back.close())

    def _unanswered(self) -> list[_Request]:
        latest = self._latest.items()
        return [request for end, (request, then) in latest if end.received_bytes == then and not end.is_closing()]

    async def _draw_by_timer(self) -> None:
        for _ in range(self._dice.choice((1, 2, 4))):
            await asyncio.sleep(self._dice.expovariate(1 / _IDLE_S))
            self._draw()

    def _draw(self) -> None:
        """Start a random fault."""
        dice = self._dice
        [kind] = dice.choices(list(self._weights), list(self._weights.values()))
        seconds, delay_s = dice.choice(_DURATIONS_S), dice.choice((0.0, _CALL_S * dice.random()))
        if kind == "isolate_client":  # Before the request arrives, or while the client works with the reply.
            seconds, delay_s = dice.choice(_ISOLATIONS_S), dice.choice((0.0, _WORK_S))
        elif any([request.is_loading for request in self._unanswered()]):
            seconds = min(seconds, _BRIEF_S)
        self._start(kind, delay_s, seconds)

    def _start(self, kind: str, delay_s: float, seconds: float) -> None:
        """Start a fault, unless one of its group is under way or too little of the total time is left."""
        assert self._loop is not None
        stops_calls = kind in _STOPPING
        is_under_way = self._world.scheduler.now < self._ends_at[stops_calls]
        if not is_under_way and self._reserve_time(stops_calls, delay_s, seconds):
            self._loop.create_task(self._inject(kind, delay_s, seconds))

    def _reserve_time(self, stops_calls: bool, delay_s: float, seconds: float) -> bool:
        """Take a fault's time from the total, if enough is left. Time in which faults overlap counts once."""
        now = self._world.scheduler.now
        ends_at = now + delay_s + seconds
        added_s = max(0.0, ends_at - max(now, *self._ends_at.values()))
        if added_s > self._left_s:
            return False
        self._ends_at[stops_calls] = max(ends_at, self._ends_at[stops_calls])
        self._left_s -= added_s
        return True

    async def _inject(self, kind: str, delay_s: float, seconds: float, **options: str) -> None:
        await asyncio.sleep(delay_s)
        self._world.log("nemesis", f"begins {kind.replace('_', '-')}, for {seconds} s")
        self.has_hit_call |= bool(self._unanswered())
        self._active += 1
        ends_at = self._world.scheduler.now + seconds
        await getattr(self, kind)(self._dice, seconds, **options)
        await asyncio.sleep(ends_at - self._world.scheduler.now)  # Some methods return before their fault ends.
        self._active -= 1

    async def hold_replies(self, rng: random.Random, seconds: float) -> None:
        """Let the application's requests through, but not the replies."""
        addresses = [address for address, host in self._network.hosts.items() if host is self._application.machine]
        routes = [(server.host.address, address) for server in self._cluster.servers for address in addresses]
        with self._counted_in(self._network.blocked, routes):
            await asyncio.sleep(seconds)

    async def outage(self, rng: random.Random, seconds: float) -> None:
        """Kill a majority of the nodes, or all of them."""
        servers = self._cluster.servers
        await self._crash(rng.sample(servers, rng.choice((len(servers) // 2 + 1, len(servers)))), False, seconds)

    async def isolate_client(self, rng: random.Random, seconds: float, address: str = "") -> None:
        """Cut a client off from all nodes, by default the one that sent the latest request. The others go on."""
        address = address or self._sender
        self._world.log("nemesis", f"picks the client at {address}")
        await self._separate([address], [server.host.address for server in self._cluster.servers], seconds)


def _first_request(data: bytes) -> _Request | None:
    """Return the first request in a client's write, or None if the client only maintains its connection."""
    for body in framing.FrameBuffer(framing.FRAME_BYTES_CEILING - 1).feed(data):
        if body.startswith(wire.REQUESTS_BEGIN):
            first = wire.parse_requests(body)[0]
            return _Request(first.kind, first.kind != GET and first.timeout_ms > 1000 * _TOTAL_S_MAX)
        frame = framing.unpack(body)
        if frame[0] == wire.SCAN:
            return _Request("scan")
        if frame[0] == wire.CALL and frame[2] != "map":
            return _Request(frame[2])
    return None
