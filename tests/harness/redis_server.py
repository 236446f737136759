"""The Redis API on a real socket, with an in-memory engine whose results a test can delay or replace."""

import asyncio
import socket
import time
from collections.abc import Callable, Sequence
from typing import Any
from unittest.mock import Mock

import redis

from harness.waiting import eventually
from paxoskv.core.operations import Operation, evaluate
from paxoskv.core.results import Result
from paxoskv.core.scan import Item, ScanOperation
from paxoskv.core.stamps import Stamp, StampedGet
from paxoskv.core.transaction import decode_request
from paxoskv.frontends.access import AccessControl, Session
from paxoskv.frontends.redis.atomic.worker import respond
from paxoskv.frontends.redis.connection import RedisConnection
from paxoskv.frontends.redis.cursors import Cursors
from paxoskv.frontends.redis.session import Sessions
from paxoskv.frontends.resources import Resources
from paxoskv.runtime.output_backlog import OutputBudget
from paxoskv.runtime.pauses import Pauses
from paxoskv.transactions import program
from paxoskv.transactions.checks import find_failure
from paxoskv.transactions.transaction import FoundKey, Transaction

Judge = Callable[[Operation], Result | None]


class NoPeers:
    def is_member(self, node):
        return False

    def announce(self, cursor, position):
        pass

    def query(self, cursor):
        return []


class Host:
    """A fake node. Operations on `held_keys` wait for `release`, and `judge` may replace any result."""

    is_remote = False
    key_bytes_max = 1024
    value_bytes_max = 1024 * 1024
    stopping = False
    is_time_known = True
    has_transactions = False
    has_checks = True

    def __init__(self) -> None:
        self.clock, self.access = self, AccessControl()
        self.resources = Resources(
            name="node",
            log=Mock(warning=Mock(return_value=None)),  # The compiled build checks the result's type.
            pauses=Pauses(),
            output_budget=OutputBudget(256 << 20),
            cursors=Cursors(1, 1, 0, NoPeers()),
            clients_max=1000,
            runs_scripts=True,
        )
        self.values: dict[bytes, tuple[bytes | None, int, int]] = {}
        self.held: list[Operation] = []
        self.held_keys: set[bytes] = set()
        self.transactions: list[Transaction] = []
        self._held_transactions: list[Transaction] = []
        self.submitted = 0
        self.ahead_s = 0.0
        self.limits: list[int | None] = []
        """The requested size of each scan page."""
        self.page_keys_max: int | None = None
        self.judge: Judge = lambda operation: None

    def now(self) -> float:
        return time.monotonic() + self.ahead_s

    def time_ms(self) -> int:
        return time.time_ns() // 1_000_000

    def expiry_ms(self) -> int:
        return self.time_ms()

    def knows_time(self) -> bool:
        return self.is_time_known

    def awaits_transactions(self) -> bool:
        return False

    def awaits_time(self) -> bool:
        return False

    def submit(self, operations: Sequence[Operation], session: Session, is_counted: bool = True) -> None:
        self.submitted += len(operations)
        held = [operation for operation in operations if operation.key in self.held_keys]
        self.held += held
        self.answer([operation for operation in operations if operation.key not in self.held_keys])

    def submit_transaction(self, operation, session, *, is_counted=True):
        request = decode_request(operation.argument)
        self.begin(program.build(operation, request, self.time_ms(), self.value_bytes_max), (), session)

    def begin(self, transaction, needs, session):
        """Start a transaction. It takes no locks, and starts again if a key has changed during its evaluation."""
        self.submitted += 1
        self.transactions.append(transaction)
        if self.held_keys.isdisjoint(transaction.keys):
            self._attempt(transaction)
        else:
            self._held_transactions.append(transaction)

    def _attempt(self, transaction):
        def read():
            states = {}
            for key in transaction.keys:
                value, version, expires_at = self.values.get(key, (None, 0, 0))
                fetched = value if value is None or key in transaction.reads else b""
                states[key] = FoundKey(fetched, 0 if value is None else version, expires_at, version + 1)
            return states

        def finish(outcome):
            if read() != states:
                self._attempt(transaction)
                return
            outcome = find_failure(transaction, {key: self._seen(key) for key in transaction.checks}, states) or outcome
            for key, write in outcome.writes.items():
                self.values[key] = write.value, states[key].next_version, write.expires_at
            deliver(Result(outcome.status, outcome.value, 0))

        def deliver(result):
            target, token = transaction.operation.target, transaction.operation.reply
            asyncio.get_running_loop().call_soon(target.completed, token, result)

        if (result := self.judge(transaction.operation)) is not None:
            deliver(result)
            return
        states = read()
        transaction.evaluate(states, finish)

    def _seen(self, key):
        """Return the key's version, or its stamp. No tombstone is ever collected, so that is exact."""
        value, version, _ = self.values.get(key, (None, 0, 0))
        return Stamp(0, version, version, True) if value is None else version

    def replicas_of(self, key):
        return (1,)

    def reachable_nodes(self):
        return {1}

    def answer(self, operations: Sequence[Operation]) -> None:
        """Deliver results in the next event-loop iteration."""
        asyncio.get_running_loop().call_soon(self._answer, operations)

    def release(self) -> None:
        """Complete the held operations."""
        held, self.held = self.held, []
        self.held_keys.clear()
        self.answer(held)
        while self._held_transactions:
            self._attempt(self._held_transactions.pop(0))

    def _answer(self, operations: Sequence[Operation]) -> None:
        waiting = []
        for operation in operations:
            connection, identifier = operation.target, operation.reply
            result = self.judge(operation) or self._evaluate(operation)
            if connection.completed(identifier, result):
                waiting.append(connection)
        for connection in waiting:
            connection.flush()

    def _evaluate(self, operation: Operation) -> Result:
        value, version, expires_at = self.values.get(operation.key, (None, 0, 0))
        if isinstance(operation, StampedGet) and value is None and self.has_checks:
            operation.stamp = self._seen(operation.key)
        done = evaluate(operation, value, 0 if value is None else version, expires_at, self.value_bytes_max)
        if done.effect:
            value, version, expires_at = self.values[operation.key] = done.value, version + 1, done.expires_at
        return Result(done.status, done.result, 0 if value is None else version, expires_at)

    def scan(self, operation: ScanOperation, session: Session) -> None:
        self.limits.append(operation.limit)
        limit = self.page_keys_max if operation.limit is None else operation.limit
        keys = sorted(key for key in self.values if key >= operation.key)
        operation.following = keys[limit] if limit is not None and limit < len(keys) else None
        page = [(key, *self.values[key]) for key in keys[:limit]]
        operation.items = [Item(*entry) for entry in page if entry[1] is not None]
        if operation.key in self.held_keys:
            self.held.append(operation)
        else:
            self.answer([operation])

    def status(self) -> dict[str, Any]:
        return {}


class InProcessWorker:
    """Evaluates at once. Starting a worker process can take longer than a command's deadline on a loaded machine.

    Its CPU clock stands still, so that the machine's speed does not decide where a batch ends.
    """

    def evaluate(self, request):
        future = asyncio.get_running_loop().create_future()
        future.set_result(respond(request, cpu_time=lambda: 0))
        return future

    async def close(self):
        pass


def start_script_worker(port, **options):
    """Make a real node start its worker. On a loaded machine, the first script can time out meanwhile."""

    def has_worker():
        try:
            return client.eval("return 1", 0)
        except redis.ResponseError as error:
            if not str(error).startswith("OVERLOADED "):
                raise
            return False

    with redis.Redis(port=port, **options) as client:
        eventually(has_worker)


class Server:
    """A RESP server and its clients."""

    def __init__(self, host: Host) -> None:
        self.host = host
        self.sessions = Sessions()
        self.connections: list[RedisConnection] = []
        self._writers: list[asyncio.StreamWriter] = []
        self._server: asyncio.Server | None = None

    async def start(self) -> None:
        self._server = await asyncio.get_running_loop().create_server(self._connection, "127.0.0.1", 0)

    def _connection(self) -> RedisConnection:
        self.connections.append(RedisConnection(self.host, self.sessions))
        return self.connections[-1]

    @property
    def port(self) -> int:
        assert self._server is not None
        return int(self._server.sockets[0].getsockname()[1])

    async def connect(self, receive_bytes: int = 0) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        line = socket.socket()
        if receive_bytes:
            line.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, receive_bytes)
        line.setblocking(False)
        await asyncio.get_running_loop().sock_connect(line, ("127.0.0.1", self.port))
        reader, writer = await asyncio.open_connection(sock=line, limit=2**16)
        self._writers.append(writer)
        return reader, writer

    async def stop(self) -> None:
        for writer in self._writers:
            writer.close()
        for connection in self.connections:
            connection.close()
        await self.sessions.executor.close()
        assert self._server is not None
        self._server.close()
        await self._server.wait_closed()
