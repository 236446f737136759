"""The lone caller of a blocking client. A task stands in for its thread and its sockets; the `Loan` is the real one.

Writes and reads are often partial. Some are followed by a signal, whose handler raises or needs the event loop.
"""

import asyncio
import random
from collections.abc import Callable
from functools import partial
from typing import Final

from paxoskv.client.answers import Answered, error_of
from paxoskv.client.arguments import Seconds, seconds_of
from paxoskv.client.blocking.loan import Loan, can_lend
from paxoskv.client.client import Client
from paxoskv.client.key_operations import KeyOperations
from paxoskv.client.nodes.connection import Connection
from paxoskv.client.nodes.link import Link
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


type _Woken = asyncio.Future[Answered | _Interrupt | None]


class _Channel(asyncio.BufferedProtocol):
    """Takes the place of the connection's protocol while the borrower waits for input, and between its calls."""

    def __init__(
        self,
        rng: random.Random,
        maybe_signal: Callable[[], None],
        connection: Connection,
        on_idle_input: Callable[[], None],
    ) -> None:
        self._connection = connection
        self._on_idle_input = on_idle_input
        self._transport = connection.transport
        self._rng = rng
        self._maybe_signal = maybe_signal
        self._buffer = bytearray()
        self._input = b""
        self._on_input: Callable[[], None] = lambda: None
        self.on_end: Callable[[], None] = lambda: None
        self._has_ended = False
        self.unread_s = connection.unread_s

    def begin_call(self) -> None:
        self.close()

    def end_call(self) -> None:
        if not self._has_ended:
            self.read_next(self._pass_to_loop)

    def _pass_to_loop(self) -> None:
        """A real socket would have kept the input until the loop reads it."""
        data, self._input = self._input, b""
        self._on_idle_input()
        self._connection.data_received(data)

    def record_end(self) -> None:
        self._has_ended = True
        self.on_end()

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
        self._loans: dict[Link | None, Loan[_Channel]] = {}
        self._loan: Loan[_Channel] | None = None
        """The loan of the latest call that had one."""
        self._woken: _Woken | None = None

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
        if self._loan is None and not self._ids:
            self._ids.append(kv._router._new_write_ids())
        is_read = operands[0] == GET
        loan = self._borrow(kv._router.pick_sound(operands[1], is_read)) if self._ids else None
        if loan is None or (not is_read and kv._router.key_window is None):
            return await kv._call(operands, timeout)
        self._loan, ids, attempt, reply = loan, self._ids.pop(), None, None
        try:
            try:
                attempt = loan.prepare(operands, seconds_of(timeout or kv._timeout), ids, loop.time())
                if attempt is not None:
                    if loan.send(attempt):
                        reply = await self._receive(loan, attempt)
                    else:
                        attempt = None
                        loan.end()
            finally:
                self._ids.append(ids)
            if attempt is None:
                return await kv._call(operands, timeout)
            self._marks["loan: call completed" if reply else "loan: call handed over"] += 1
            if reply is None:
                waiter: asyncio.Future[Answered | RetryingRequest] = loop.create_future()
                loan.resume(attempt, waiter)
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

    def _borrow(self, link: Link | None) -> Loan[_Channel] | None:
        first_attempts = self._kv._first_attempts
        is_free = link is not None and self._kv._router.has_sent and can_lend(link, first_attempts.loop.time())
        if link is not None and is_free and link.connection is not None and link.connection.is_idle:
            open_channel = partial(_Channel, self._rng, self._maybe_signal)
            loan = self._loans[link] = Loan(first_attempts, link, open_channel, partial(self._loans.pop, link))
            loan.channel.end_call()
        return self._loans.get(link)

    async def _receive(self, lent: Loan[_Channel], attempt: FirstAttempt) -> Answered | None:
        loop, channel = asyncio.get_running_loop(), lent.channel

        def read() -> None:
            # The loan may end during `receive`, but only `receive` can tell who has the attempt.
            woken, self._woken = self._woken, None
            try:
                outcome: Answered | _Interrupt | None = lent.receive(loop.time())
            except _Interrupt as interrupt:
                lent.is_interrupted, outcome = True, interrupt
            if woken is not None and not woken.done():
                woken.set_result(outcome)

        while not lent.needs_loop and loop.time() < attempt.due_at:
            woken: _Woken = loop.create_future()
            self._woken = woken
            channel.on_end = partial(self._wake, woken)
            channel.read_next(read)
            timer = loop.call_at(attempt.due_at, self._time_out, lent, woken)
            try:
                outcome = await woken
            finally:
                timer.cancel()
            if isinstance(outcome, _Interrupt):
                raise outcome
            if outcome is not None:
                return outcome
        return None

    def _time_out(self, lent: Loan[_Channel], woken: _Woken) -> None:
        if not lent.needs_loop:
            lent.channel.close()
        self._wake(woken)

    def _wake(self, woken: _Woken) -> None:
        if woken is self._woken and not woken.done():
            woken.set_result(None)

    def _maybe_signal(self) -> None:
        if self._rng.random() < _SIGNAL_SHARE:
            self._marks["loan: signal"] += 1
            if self._rng.random() < 0.5:
                raise _Interrupt
            assert self._loan is not None
            self._loan.is_interrupted = True
            self._loan.end()
