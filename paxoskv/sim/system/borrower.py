"""The lone caller of a blocking client. A task stands in for its thread and its sockets; the `Loan` is the real one.

Writes and reads are often partial. Some are followed by a signal, whose handler raises or needs the event loop.
"""

import asyncio
import random
from collections.abc import Callable
from typing import Final

from paxoskv.client.answers import Answered, error_of
from paxoskv.client.arguments import Seconds, seconds_of
from paxoskv.client.blocking.loan import LentConnection, Loan
from paxoskv.client.client import Client
from paxoskv.client.key_operations import KeyOperations
from paxoskv.client.nodes.connection import Connection
from paxoskv.client.requests.first_attempt import FirstAttempt, Operands
from paxoskv.client.requests.retry import RetryingRequest
from paxoskv.core.errors import OutcomeUnknown
from paxoskv.core.operations import CONDITION_FAILED, GET
from paxoskv.core.retry import WriteIds
from paxoskv.sim.system.world import World

_PARTIAL_SHARE: Final = 0.1
_SIGNAL_SHARE: Final = 0.08
_OVERLAP_SHARE: Final = 0.1
_TURN_S_MAX: Final = 0.3


class _Interrupt(BaseException):
    """Raised by a signal handler."""


class _Channel(asyncio.BufferedProtocol):
    """Takes the place of the connection's protocol while the borrower waits for input."""

    def __init__(self, connection: Connection, rng: random.Random, maybe_signal: Callable[[], None]) -> None:
        self._connection = connection
        self._transport = connection.transport
        self._rng = rng
        self._maybe_signal = maybe_signal
        self._buffer = bytearray()
        self._input = b""
        self._on_input: Callable[[], None] = lambda: None

    def send(self, data: bytes) -> int:
        size = self._rng.randrange(len(data)) if self._rng.random() < _PARTIAL_SHARE else len(data)
        self._transport.write(data[:size])
        self._maybe_signal()
        return size

    def recv(self, size: int) -> bytes:
        data, self._input = self._input, b""
        if not data:
            raise BlockingIOError
        self._maybe_signal()
        return data

    def read_next(self, on_input: Callable[[], None]) -> None:
        """Call `on_input` once, when `recv` has something to return."""
        self._on_input = on_input
        self._transport.set_protocol(self)
        self._transport.resume_reading()

    def close(self) -> None:
        self._transport.pause_reading()
        self._transport.set_protocol(self._connection)

    def shutdown(self, how: int) -> None:
        self.close()

    def get_buffer(self, sizehint: int) -> bytearray:
        self._buffer = bytearray(self._rng.randint(1, 16) if self._rng.random() < _PARTIAL_SHARE else 4096)
        return self._buffer

    def buffer_updated(self, nbytes: int) -> None:
        self.close()
        self._input = bytes(self._buffer[:nbytes])
        self._on_input()

    def connection_lost(self, exc: Exception | None) -> None:
        self._connection.connection_lost(exc)


class Borrower(KeyOperations):
    """Makes each call on a lent connection if it can, and otherwise through the client."""

    def __init__(self, world: World, kv: Client, rng: random.Random) -> None:
        self._marks = world.marks
        self._kv = kv
        self._rng = rng
        self._turn: asyncio.Future[None] | None = None
        """Done when the latest call has ended."""
        self._ids: list[WriteIds] = []
        self._loan: Loan[_Channel] | None = None
        self._woken: asyncio.Future[Answered | _Interrupt | None] | None = None

    async def _call(self, operands: Operands, timeout: Seconds | None) -> Answered:
        # Calls come in bursts. Most wait for their predecessor, as those of one thread do.
        previous, turn = self._turn, asyncio.get_running_loop().create_future()
        self._turn = turn
        try:
            if previous is not None and self._rng.random() > _OVERLAP_SHARE:
                await asyncio.wait([previous], timeout=_TURN_S_MAX)
            return await self._run(operands, timeout)
        finally:
            turn.set_result(None)

    async def _run(self, operands: Operands, timeout: Seconds | None) -> Answered:
        kv, loop = self._kv, self._kv._start()
        if self._loan is None:
            self._ids.append(kv._router._new_write_ids())
        if self._loan is None or self._loan.has_ended:
            self._loan = Loan(kv._first_attempts, self._open_channel, self._wake)
        if not self._ids or (operands[0] != GET and kv._router.key_window is None):
            return await kv._call(operands, timeout)
        loan, ids, attempt, reply = self._loan, self._ids.pop(), None, None
        try:
            try:
                prepared = loan.prepare(operands, seconds_of(timeout or kv._timeout), ids, loop.time())
                if prepared is not None:
                    lent, attempt = prepared
                    if not lent.send(attempt):
                        attempt = None
                    else:
                        reply = await self._receive(lent, attempt)
            finally:
                self._ids.append(ids)
            if attempt is None:
                return await kv._call(operands, timeout)
            self._marks["loan: call completed" if reply else "loan: call handed over"] += 1
            if reply is None:
                waiter: asyncio.Future[Answered | RetryingRequest] = loop.create_future()
                loan.resume(lent, attempt, waiter)
                outcome = await waiter
                reply = outcome if isinstance(outcome, tuple) else await outcome.run()
        except (_Interrupt, asyncio.CancelledError) as error:
            if attempt is not None:
                loan.is_interrupted = True
                loan.give_up(attempt)
            if isinstance(error, _Interrupt):
                raise OutcomeUnknown("the call was interrupted") from None
            raise
        if reply[0] >= CONDITION_FAILED:
            raise error_of(reply[0], reply[1], reply[2], "")
        return reply

    async def _receive(self, lent: LentConnection[_Channel], attempt: FirstAttempt) -> Answered | None:
        loop, channel = asyncio.get_running_loop(), lent.channel

        def read() -> None:
            # The loan may end during `receive`, but only `receive` can tell who has the attempt.
            woken, self._woken = self._woken, None
            try:
                outcome: Answered | _Interrupt | None = lent.receive(loop.time())
            except _Interrupt as interrupt:
                assert self._loan is not None
                self._loan.is_interrupted, outcome = True, interrupt
            if woken is not None and not woken.done():
                woken.set_result(outcome)

        while not lent.needs_loop and loop.time() < attempt.due_at:
            woken: asyncio.Future[Answered | _Interrupt | None] = loop.create_future()
            self._woken = woken
            channel.read_next(read)
            timer = loop.call_at(attempt.due_at, self._time_out, lent)
            try:
                outcome = await woken
            finally:
                timer.cancel()
            if isinstance(outcome, _Interrupt):
                raise outcome
            if outcome is not None:
                return outcome
        return None

    def _time_out(self, lent: LentConnection[_Channel]) -> None:
        if not lent.needs_loop:
            lent.channel.close()
        self._wake()

    def _wake(self) -> None:
        if self._woken is not None and not self._woken.done():
            self._woken.set_result(None)

    def _open_channel(self, connection: Connection) -> _Channel:
        return _Channel(connection, self._rng, self._maybe_signal)

    def _maybe_signal(self) -> None:
        if self._rng.random() < _SIGNAL_SHARE:
            self._marks["loan: signal"] += 1
            if self._rng.random() < 0.5:
                raise _Interrupt
            assert self._loan is not None
            self._loan.is_interrupted = True
            self._loan.end()
