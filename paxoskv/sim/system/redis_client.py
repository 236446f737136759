"""The workload of Redis clients: pipelined commands, and transactions on one key."""

import abc
import asyncio
import contextlib
from typing import Any, Final, NamedTuple

from paxoskv.check.history import Answer
from paxoskv.core import operations
from paxoskv.core.address import Address
from paxoskv.sim.history.pipelines import Command
from paxoskv.sim.system.clients import LEDGERS
from paxoskv.sim.system.nodes import Cluster
from paxoskv.sim.workload import Request, Workload

_KEY_PREFIX: Final = b"redis/"
CONNECT_S: Final = 0.5
_REPLY_S: Final = 6.0
_DEFINITE_ERRORS: Final = (b"OVERLOADED", b"UNAVAILABLE")
_PIPELINES: Final = (1, 1, 2, 6)


class _Error(NamedTuple):
    text: bytes


def new_workload(cluster: Cluster) -> Workload:
    """Return the requests for the Redis clients to share. They have their own keys, since replies carry no versions."""
    return Workload("register", 2, 0.3, 0.0, cluster.world.new_rng("redis workload"), _KEY_PREFIX)


def encode(command: Command) -> bytes:
    """Return a command as it is sent."""
    return b"*%d\r\n%b" % (len(command), b"".join([b"$%d\r\n%b\r\n" % (len(word), word) for word in command]))


class RedisProcess:
    """A client process that speaks RESP, on one connection at a time."""

    _reader: asyncio.StreamReader
    _writer: asyncio.StreamWriter

    def __init__(self, cluster: Cluster, name: str) -> None:
        self._cluster = cluster
        self._world = cluster.world
        self._history = cluster.world.history
        self._name = name
        self._rng = cluster.world.new_rng(f"{name} calls")

    def _send(self, commands: list[Command]) -> None:
        for command in commands:
            self._writer.write(encode(command))

    async def _read_reply(self) -> Any:
        line = (await self._reader.readuntil(b"\r\n"))[:-2]
        kind, rest = line[:1], line[1:]
        if kind in b"+-":
            return rest if kind == b"+" else _Error(rest)
        number = int(rest)
        if kind == b":" or number < 0:
            return number if kind == b":" else None
        if kind == b"$":
            return (await self._reader.readexactly(number + 2))[:-2]
        return [await self._read_reply() for _ in range(number)]

    def _outcome_of_error(self, reply: object) -> str:
        """Return "failed" or "unknown" for an error, and nothing for any other reply."""
        if not isinstance(reply, _Error):
            return ""
        code = reply.text.split()[0]
        assert code in (*_DEFINITE_ERRORS, b"UNKNOWN"), f"a command is valid, but was refused: {reply.text!r}"
        self._world.marks[f"redis error {code.decode()}"] += 1
        return "failed" if code in _DEFINITE_ERRORS else "unknown"


class RedisClient(RedisProcess, abc.ABC):
    """Spreads calls over a run. It connects to a random gateway or else member, and to another after any failure."""

    async def run(self, count: int) -> None:
        """Make about `count` calls during the fault phase."""
        world, rng = self._world, self._rng
        pause_s = world.scenario.duration_s * sum(_PIPELINES) / len(_PIPELINES) / max(count, 1)
        while not world.is_calm:
            with contextlib.suppress(OSError, EOFError):
                async with asyncio.timeout(CONNECT_S):
                    address = Address.parse(rng.choice(self._addresses()))
                    self._reader, self._writer = await asyncio.open_connection(*address)
                with contextlib.closing(self._writer):
                    while not world.is_calm and rng.random() < 0.95:
                        async with asyncio.timeout(0.01 if rng.random() < world.scenario.cancel else _REPLY_S):
                            await self._call()
                        await world.idle(rng.expovariate(1 / pause_s))
            await asyncio.sleep(0.05)

    def _addresses(self) -> list[str]:
        return self._cluster.gateway_addresses or self._cluster.endpoints()

    @abc.abstractmethod
    async def _call(self) -> None:
        """Send some commands, and read their replies."""

    @abc.abstractmethod
    def _draw(self) -> Request:
        """Return a request without a condition, for a pipeline."""

    async def _pipeline(self) -> None:
        """Send several calls at once, each as a plain command or as a transaction."""
        calls = []
        for _ in range(self._rng.choice(_PIPELINES)):
            commands = self._commands_of(request := self._draw())
            number = self._history.begin(self._name, operations.KIND_NAMES[request[0]], *request[1:])
            calls.append((number, request[0], len(commands)))
            self._send(commands)
        if self._rng.random() < 0.1:
            await asyncio.sleep(self._rng.random())  # A slow consumer.
        for number, kind, count in calls:
            reply = [await self._read_reply() for _ in range(count)][-1]
            if not self._record_error(number, reply):
                self._world.marks["redis transaction" if count > 1 else "redis command"] += 1
                self._history.complete(number, "ok", _result_of(kind, reply))

    def _commands_of(self, request: Request) -> list[Command]:
        return _transaction_of(request) if self._rng.random() < 0.4 else [command_of(request)]

    def _record_error(self, number: int, reply: object) -> bool:
        if outcome := self._outcome_of_error(reply):
            self._history.complete(number, outcome)
        return bool(outcome)


class RedisWorkload(RedisClient):
    """Commands and transactions on one key."""

    def __init__(self, cluster: Cluster, name: str, workload: Workload) -> None:
        super().__init__(cluster, name)
        self._workload = workload

    async def _call(self) -> None:
        await (self._pipeline() if self._rng.random() < 0.8 else self._watch_and_set())

    def _draw(self) -> Request:
        if self._rng.random() < 0.3:
            return operations.APPEND, self._rng.choice(LEDGERS), self._history.new_token(), None
        kind, key, argument, _ = self._workload.draw()
        return operations.SWAP if kind == operations.CAS else kind, key, argument, None

    async def _watch_and_set(self) -> None:
        """Compare and swap with WATCH. Equal versions before and after it show which value was watched."""
        _, key, value, _ = self._workload.write(self._rng.choice(self._workload.keys))
        assert isinstance(value, bytes)
        replies = []
        for command in ([b"GETV", key], [b"WATCH", key], [b"GETV", key]):
            self._send([command])
            replies.append(await self._read_reply())
        before, _, after = replies
        if before != after or any([isinstance(reply, _Error) for reply in replies]):
            self._send([[b"UNWATCH"]])
            await self._read_reply()
            return
        await asyncio.sleep(0.2 * self._rng.random() ** 2)  # Leave time for a conflict.
        number = self._history.begin(self._name, "cas", key, value, before[0])
        self._send([[b"MULTI"], [b"SET", key, value], [b"EXEC"]])
        reply = [await self._read_reply() for _ in range(3)][-1]
        if not self._record_error(number, reply):
            self._world.marks["redis watch conflict" if reply is None else "redis watch success"] += 1
            self._history.complete(number, "failed" if reply is None else "ok")


def command_of(request: Request) -> Command:
    """Return the plain command for a request without a condition."""
    kind, key, argument, _ = request
    if kind == operations.INCR:
        return [b"INCRBY", key, str(argument).encode()]
    names = {
        operations.GET: b"GET",
        operations.PUT: b"SET",
        operations.DELETE: b"DEL",
        operations.APPEND: b"APPEND",
        operations.SWAP: b"GETSET",
    }
    return [names[kind], key, *([argument] if isinstance(argument, bytes) else [])]


def _transaction_of(request: Request) -> list[Command]:
    """Return a transaction that equals the request only if it is atomic. Its last reply is the request's."""
    kind, key, argument, _ = request
    steps = [command_of(request)]
    if kind == operations.APPEND:
        assert isinstance(argument, bytes)
        steps = [[b"APPEND", key, argument[:2]], [b"APPEND", key, argument[2:]]]
    elif kind == operations.PUT:
        steps.insert(0, [b"SET", key, b"never visible"])
    return [[b"MULTI"], *steps, [b"EXEC"]]


def _result_of(kind: int, reply: Any) -> Answer:
    last: Answer = reply[-1] if isinstance(reply, list) else reply
    return None if kind == operations.PUT else bool(last) if kind == operations.DELETE else last
