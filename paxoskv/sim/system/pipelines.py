"""The workload of Redis connections with many commands in flight, which `sim.history.pipelines` checks for one order.

The clients work in rounds that begin at the same moment, because calls that are spread over a run would rarely meet.
All use the same few keys. After a few writes a client replaces a key with its next *generation*, which keeps the
check cheap and supplies absent keys.

Half of the rounds are a free mix. The others make two rare situations common:

- Two writers each have a key of their own. Their batches then commit on the strength of their checks, whereas in a free
  mix they mostly find that a key has changed, and lock it.
- One client keeps setting and deleting a key, which the others watch.
"""

import asyncio
import contextlib
import random
from bisect import bisect_left, bisect_right
from collections import Counter, deque
from collections.abc import Sequence
from typing import Any, Final, NamedTuple

from paxoskv.client.client import Client
from paxoskv.core.address import Address
from paxoskv.sim.engine.simulation import Failure
from paxoskv.sim.history.pipelines import Command, PipelinedCall, judge_pipelines
from paxoskv.sim.system.network import Transport
from paxoskv.sim.system.nodes import Cluster
from paxoskv.sim.system.redis_client import CONNECT_S, RedisProcess, encode
from paxoskv.sim.system.world import World

_PREFIX: Final = b"pipe/"
_BUDGET: Final = 1000
_OPERATIONS_PER_ROUND: Final = 15
_ROUND_S_MAX: Final = 10.0
_KEY_ORDER_SHARE: Final = 0.3
_TWO_WRITERS_SHARE: Final = 0.35
_WATCHERS_SHARE: Final = 0.15
_WRITES_PER_CLIENT: Final = {"register": 3, "log": 12, "counter": 12}
_SHARES_PER_KEY: Final = 4
"""A key takes the writes of this many clients. That keeps a counter exact in Lua, whose numbers have 53 bits."""
_SCRIPT: Final = b"""local replies, at = {}, 1
while ARGV[at] do
    replies[#replies + 1] = redis.call(unpack(ARGV, at + 1, at + ARGV[at]))
    at = at + ARGV[at] + 1
end
return replies"""


class _Shape(NamedTuple):
    """How a client sends the calls of one round."""

    calls: int
    depth: int
    """The most calls that it has in flight."""
    refills: bool = False
    """Whether each reply is followed by a new call, as when callers share a connection. Otherwise all are awaited."""


_SHAPES: Final = {
    _Shape(12, 1): 6,
    _Shape(16, 2): 6,
    _Shape(20, 5): 4,
    _Shape(20, 20): 6,
    _Shape(40, 20): 4,
    _Shape(20, 4, refills=True): 2,
    _Shape(60, 24, refills=True): 3,
    _Shape(300, 300): 0.3,
    _Shape(400, 256, refills=True): 0.2,
}
# The commands of one client in one round. A name that is repeated is more frequent.
_READS: Final = ("GET", "GET", "GET", "GET", "MGET", "EXISTS")
_WRITES: Final = ("SET", "SET", "DEL", "DEL", "SETNX", "GETSET", "MSET", "APPEND", "INCRBY")
_MIXES: Final = (
    (*_READS, *_WRITES),
    (*_READS, *_WRITES, "MULTI", "EVAL", "WATCH"),
    _READS,
    (*_READS * 3, "SET"),
    ("GET", "SET"),
    ("SET", "DEL"),
    ("SET", "APPEND", "INCRBY"),
    ("APPEND", "INCRBY", "GET"),
    ("MULTI", "EVAL", "EVAL", "APPEND", "GET"),
    ("WATCH", "GET"),
)


class _Slot(NamedTuple):
    """Names a series of keys."""

    kind: str
    name: bytes


class _Role(NamedTuple):
    """What one client does in one round."""

    mix: tuple[str, ...]
    shape: _Shape
    pause_s: float
    """The mean time for which it waits before it sends a pipeline."""
    slots: Sequence[_Slot]
    writable: Sequence[_Slot]
    has_key_order: bool = False


class _Round(NamedTuple):
    start_s: float
    roles: list[_Role]


def _draw_roles(rng: random.Random, count: int, slots: Sequence[_Slot]) -> list[_Role]:
    share, pair = rng.random(), slots[:2]
    if share < _TWO_WRITERS_SHARE:
        mix = ("GET", "GET", "SET")
        batcher = _Role(mix, _Shape(128, 32), 0.01, pair, pair[:1])
        rival = _Role(mix, _Shape(48, 3), 0.01, pair, pair[1:])
        roles = [batcher, rng.choice((rival, rival, batcher._replace(writable=pair[1:])))]
        roles += [_Role(_READS, _Shape(24, 2), 0.015, pair, ())] * (count - 2)
    elif share > 1 - _WATCHERS_SHARE:
        roles = [_Role(("SET", "DEL", "DEL"), _Shape(30, 3), 0.01, pair, pair[:1])]
        roles += [_Role(("WATCH",), _Shape(16, 1), 0.005, pair, pair[1:])] * (count - 1)
    else:
        roles = [
            _Role(rng.choice(_MIXES), shape, rng.choice((0, 0, 0.01)), slots, slots, rng.random() < _KEY_ORDER_SHARE)
            for shape in rng.choices(list(_SHAPES), list(_SHAPES.values()), k=count)
        ]
    return rng.sample(roles, count)


class _Connection:
    """The calls of one connection, and where each ends in the bytes that it has sent."""

    def __init__(self, name: str, server: Transport, has_key_order: bool) -> None:
        self.name = name
        self.has_key_order = has_key_order
        self.watch: PipelinedCall | None = None
        self.calls: list[PipelinedCall] = []
        self.sent_bytes = 0
        self.call_ends: list[int] = []
        self._read_ends = server.record_reads()

    def mark_received_calls(self) -> None:
        """Tell each call which later ones the server has read together with it, and so before it could fail.

        Later reads prove nothing: a call may have failed long before its reply can be sent.
        """
        for call, end in zip(self.calls, self.call_ends, strict=True):
            if (read := bisect_left(self._read_ends, end)) < len(self._read_ends):
                call.last_received = self.calls[bisect_right(self.call_ends, self._read_ends[read]) - 1].number


class Pipelines:
    """What the pipelining clients of a run share: the keys, the times of the rounds, and the history."""

    def __init__(self, world: World) -> None:
        self.calls: list[PipelinedCall] = []
        self.connections: list[_Connection] = []
        self.writes: Counter[bytes] = Counter()
        """For each key, the number of writes that have been sent."""
        rng, scenario = world.new_rng("pipelines"), world.scenario
        kinds = ["register"] * rng.choice((2, 3, 3, 5)) + ["log", "counter"]
        self.generations = {_Slot(kind, b"%b%d" % (kind[:3].encode(), at)): 0 for at, kind in enumerate(kinds)}
        """For each slot, the latest generation that any client uses."""
        # Rounds are short, so half of them begin just before a fault.
        aimed = [max(fault.start_s - 0.05 * rng.random(), 0) for fault in scenario.faults]
        self.rounds: list[_Round] = []
        for _ in range(max(scenario.operations // _OPERATIONS_PER_ROUND, 1) if scenario.pipeliners else 0):
            is_aimed = aimed and rng.random() < 0.5
            start_s = aimed.pop(rng.randrange(len(aimed))) if is_aimed else scenario.duration_s * rng.random()
            self.rounds.append(_Round(start_s, _draw_roles(rng, scenario.pipeliners, list(self.generations))))
        self.rounds.sort(key=lambda each: each.start_s)

    async def read_all(self, kv: Client) -> None:
        """Read every key that may have been written. A scan is no snapshot, so each key has a call of its own."""
        reads = {key: self.add_call(f"the last read of {key.decode()}", [[b"GET", key]]) for key in self.writes}
        found = {entry.key: entry.value async for entry in kv.scan(_PREFIX)}
        for key, call in reads.items():
            call.outcome, call.replies, call.end = "ok", [found.get(key)], len(self.calls)

    def add_call(self, connection: str, commands: list[Command], **details: Any) -> PipelinedCall:
        """Record a call that is about to be sent."""
        self.calls.append(PipelinedCall(len(self.calls), connection, commands, **details))
        return self.calls[-1]

    def outcomes(self) -> Counter[str]:
        """Count the calls as `History.outcomes` does."""
        names = {"aborted": "failed", "unanswered": "unknown"}
        return Counter([names.get(call.outcome, call.outcome) for call in self.calls])

    def judge(self) -> Failure | None:
        """Return the first violation, if any."""
        for connection in self.connections:
            connection.mark_received_calls()
        found = judge_pipelines(self.calls, _BUDGET)
        return None if found is None else Failure(found.kind, found.message)


class _Commands:
    """Draws the commands of one client for one round."""

    def __init__(self, world: World, shared: Pipelines, role: _Role, rng: random.Random) -> None:
        self._new_token = world.history.new_token
        self._shared = shared
        self._role = role
        self._rng = rng
        self._generations = dict(shared.generations)
        self._writes: Counter[bytes] = Counter()
        self._free: list[_Slot] = []
        """The slots that the call being drawn has not used."""

    def draw(self, is_watching: bool) -> tuple[str, list[Command]]:
        """Return the form and the commands of a call."""
        rng = self._rng
        self._free = rng.sample(self._role.slots, len(self._role.slots))
        name = "MULTI" if is_watching and rng.random() < 0.3 else rng.choice(self._role.mix)
        if name not in ("MULTI", "EVAL"):
            return "", self._draw_command("GET" if is_watching and name == "WATCH" else name)
        names = rng.choices((*_READS, *_WRITES), k=rng.choice((1, 2, 2, 3)))
        return name, [command for each in names for command in self._draw_command(each)]

    def _draw_command(self, name: str) -> list[Command]:
        """Return one command. It is a GET if the call has no key left to write, and none if it has none to read."""
        rng, word = self._rng, name.encode()
        count = rng.choice({"MGET": (2, 3), "MSET": (2, 3), "EXISTS": (1, 2, 3)}.get(name, (1,)))
        count += name in ("DEL", "WATCH") and rng.random() < 0.3
        if name in (*_READS, "WATCH"):
            kinds = ("register",) if rng.random() < 0.6 else tuple(_WRITES_PER_CLIENT)
            slots = self._take(count, [slot for slot in self._free if slot.kind in kinds])
            keys = [self._key_to_read(slot) for slot in slots]
            if name == "EXISTS":  # With these repetitions, the count tells which keys exist.
                keys = [key for index, key in enumerate(keys) for _ in range(1 << index)]
            return [[word, *keys]] if keys else []
        kind = {"APPEND": "log", "INCRBY": "counter"}.get(name, "register")
        slots = self._take(count, [slot for slot in self._free if slot.kind == kind and slot in self._role.writable])
        if not (keys := [self._key_to_write(slot) for slot in slots]):
            return self._draw_command("GET")
        if name == "DEL":
            return [[word, *keys]]
        if name == "INCRBY":
            return [[word, keys[0], b"%d" % (1 << self._shared.writes[keys[0]] - 1)]]
        pairs = [each for key in keys for each in (key, self._new_token())]
        return [[b"SET", *pairs, b"NX"] if name == "SETNX" else [word, *pairs]]

    def _take(self, count: int, slots: list[_Slot]) -> list[_Slot]:
        self._free = [slot for slot in self._free if slot not in slots[:count]]
        return slots[:count]

    def _key_to_read(self, slot: _Slot) -> bytes:
        """Return a key that is being written: usually by this client, if it may, and else by a faster one."""
        own, latest = self._generations[slot], self._shared.generations[slot]
        if slot not in self._role.writable:
            return _key(slot, latest)
        return _key(slot, own if self._rng.random() < 0.7 else self._rng.randint(own, latest))

    def _key_to_write(self, slot: _Slot) -> bytes:
        shared, limit = self._shared, _WRITES_PER_CLIENT[slot.kind]
        while self._writes[key := _key(slot, self._generations[slot])] >= limit or (
            shared.writes[key] >= _SHARES_PER_KEY * limit
        ):
            self._generations[slot] += 1
        shared.generations[slot] = max(shared.generations[slot], self._generations[slot])
        self._writes[key] += 1
        shared.writes[key] += 1
        return key


def _key(slot: _Slot, generation: int) -> bytes:
    return b"%b%b.%d" % (_PREFIX, slot.name, generation)


class PipeliningClient(RedisProcess):
    """One client process. It opens a connection for each round, to a gateway or a node."""

    def __init__(self, cluster: Cluster, number: int, shared: Pipelines) -> None:
        super().__init__(cluster, f"pipeliner-{number}")
        self._number = number
        self._shared = shared

    async def run(self) -> None:
        """Take part in each round that begins during the fault phase."""
        world, rng = self._world, self._rng
        began = world.scheduler.now
        for number, (start_s, roles) in enumerate(self._shared.rounds, 1):
            await world.idle(began + start_s - world.scheduler.now)
            if world.is_calm:
                return
            role = roles[self._number - 1]
            commands = _Commands(world, self._shared, role, rng)
            with contextlib.suppress(OSError, EOFError):
                async with asyncio.timeout(CONNECT_S):
                    address = rng.choice([*self._cluster.gateway_addresses * 3, *self._cluster.endpoints()])
                    self._reader, self._writer = await asyncio.open_connection(*Address.parse(address))
                with contextlib.closing(self._writer):
                    is_cut_short = rng.random() < world.scenario.cancel
                    async with asyncio.timeout(0.1 * rng.random() if is_cut_short else _ROUND_S_MAX):
                        await self._run_round(f"{self._name}.{number}", role, commands)

    async def _run_round(self, name: str, role: _Role, commands: _Commands) -> None:
        rng, transport = self._rng, self._writer.transport
        assert isinstance(transport, Transport)
        connection = _Connection(name, transport.peer, role.has_key_order)
        self._shared.connections.append(connection)
        if connection.has_key_order:
            self._writer.write(data := encode([b"CLIENT", b"ORDER", b"KEY"]))
            connection.sent_bytes = len(data)
            if await self._read_reply() != b"OK":
                return
        shape = role.shape
        in_flight: deque[PipelinedCall] = deque()
        while True:
            if role.pause_s and not in_flight:
                await asyncio.sleep(rng.expovariate(1 / role.pause_s))
            if (shape.refills or not in_flight) and not self._world.is_calm:
                count = min(shape.depth - len(in_flight), shape.calls - len(connection.calls))
                in_flight += self._send_calls(connection, commands, count)
            if not in_flight:
                return
            await self._read_result(in_flight.popleft())

    def _send_calls(self, connection: _Connection, commands: _Commands, count: int) -> list[PipelinedCall]:
        calls, pieces = [], []
        for _ in range(count):
            form, drawn = commands.draw(connection.watch is not None)
            call = self._shared.add_call(connection.name, drawn, form=form, has_key_order=connection.has_key_order)
            if form == "MULTI":
                call.watch, connection.watch = connection.watch, None
            elif drawn[0][0] == b"WATCH":
                connection.watch = call
            calls.append(call)
            pieces.append(b"".join(map(encode, _wire_commands(call))))
            connection.sent_bytes += len(pieces[-1])
            connection.call_ends.append(connection.sent_bytes)
            self._log(call)
        connection.calls += calls
        for piece in pieces if self._rng.random() < 0.2 else [b"".join(pieces)]:
            self._writer.write(piece)
        return calls

    async def _read_result(self, call: PipelinedCall) -> None:
        for _ in range(len(call.commands) + 1 if call.form == "MULTI" else 0):
            await self._read_reply()
        reply = await self._read_reply()
        if outcome := self._outcome_of_error(reply):
            call.outcome = outcome
        elif call.form and reply is None:
            assert call.watch, f"EXEC has reported a conflict without WATCH: {call}"
            call.outcome = "aborted"
        else:
            call.outcome, call.replies, call.end = "ok", reply if call.form else [reply], len(self._shared.calls)
            assert not any([isinstance(each, tuple) for each in call.replies]), f"a valid command has failed: {call}"
        self._world.marks[f"pipelined {'watched EXEC' if call.watch else 'call'} {call.outcome}"] += 1
        self._log(call)

    def _log(self, call: PipelinedCall) -> None:
        if self._world.is_logging:
            self._world.log(self._name, str(call))


def _wire_commands(call: PipelinedCall) -> list[Command]:
    if call.form == "EVAL":
        arguments = [word for command in call.commands for word in (b"%d" % len(command), *command)]
        return [[b"EVAL", _SCRIPT, b"%d" % len(call.keys), *call.keys, *arguments]]
    return [[b"MULTI"], *call.commands, [b"EXEC"]] if call.form else call.commands
