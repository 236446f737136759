"""The asyncio client's watch."""

import asyncio
import math
import sys
from collections.abc import AsyncGenerator, Callable
from types import TracebackType
from typing import Any

from paxoskv.client.arguments import Data, Seconds, as_seconds, bytes_of
from paxoskv.client.mistakes import AsyncOnly
from paxoskv.client.stalls import stall_note
from paxoskv.client.store import Event, Owner
from paxoskv.client.watches.polls import Topic
from paxoskv.client.watches.reader import WatchReader
from paxoskv.client.watches.subscription import Shared
from paxoskv.core.errors import BadRequest, Unavailable
from paxoskv.wire.net.machine import current_machine


class Watch(AsyncGenerator[Event], AsyncOnly):
    """The state of a key or prefix and then its changes, from `Client.watch()`. `async for` yields each `Event`.

    A watch begins with the *first state*: one event for a watched key, even an absent one, or one for each key that
    has the prefix. Events are in order for each key, but not between keys. Intermediate values may be skipped, but the
    last one always arrives.

    It starts with `async with` or the first wait, and ends when it is closed or dropped. It waits out failed nodes and
    outages without raising. A wait that is cancelled or times out loses no event. An error that ends the watch is
    raised by every later wait.

    Raises:
        BadRequest: The watch was given both a key and a prefix, or neither.
        PermissionDenied: The user lacks the read right for the key, or for the whole prefix.
        ClientClosed: The client was closed.
    """

    def __init__(
        self, owner: Owner, key: Data | None, prefix: Data | None, skip_renewals: bool, shared: Shared | None = None
    ) -> None:
        self._reader: WatchReader | None = None
        self._owner, self._shared = owner, Shared() if shared is None else shared
        self._key, self._prefix, self._skip_renewals = key, prefix, skip_renewals
        self._is_closed = False
        self._has_reported_close = False

    @property
    def is_complete(self) -> bool:
        """Whether every event of the first state has been delivered. Once true, it stays true."""
        return self._reader is not None and self._reader.backlog.is_complete

    @property
    def is_connected(self) -> bool:
        """Whether a node serves this watch and reaches a quorum for at least some of its keys.

        Noticing a failure takes up to about five seconds.
        """
        return self._reader is not None and self._reader.is_connected

    @property
    def is_current(self) -> bool:
        """Whether the delivered events add up to the present state, as far as this process can know.

        The watch is then complete and connected, all its keys have a quorum, and no event waits to be taken. A change
        may still be on its way, and noticing a failure takes up to about five seconds.
        """
        return self._reader is not None and self._reader.is_current

    @property
    def is_closed(self) -> bool:
        """Whether `close()` has been called."""
        return self._is_closed

    @property
    def error(self) -> BaseException | None:
        """The error that has ended the watch or that it is waiting out, if any."""
        return None if self._reader is None else self._reader.error

    async def next(self, timeout: Seconds | None = None) -> Event | None:
        """Wait for the next event.

        Args:
            timeout: Seconds to wait, from 0 up. `None` waits without limit.

        Returns:
            The next `Event`, or `None` at the timeout or when the watch is closed.

        Raises:
            BadRequest: An earlier call has already returned `None` for the closed watch. This keeps a loop from
                spinning.
        """
        if self._has_reported_close:
            raise BadRequest("this watch is closed")
        if await self._wait_for_event(seconds_of_wait(timeout)):
            return self._take()
        self._has_reported_close = self._is_closed
        return None

    async def first_state(self, timeout: Seconds | None = None) -> list[Event] | None:
        """Wait until the first state is complete, and take its events at once.

        Args:
            timeout: Seconds to wait, from 0 up. `None` waits without limit.

        Returns:
            The events of the first state that have not been delivered yet, or `None` if the watch is closed. The list
            is empty if no key has the prefix.

        Raises:
            Unavailable: The timeout ended. The watch continues, and no event is lost.
        """
        return self._take_first_state() if await self._wait_for_first_state(timeout) else None

    def close(self) -> None:
        """End the watch, and any iteration over it. Any thread may call this, and it does not block."""
        self._is_closed = True
        if self._reader is not None:
            self._reader.stop()

    async def aclose(self) -> None:
        """Close the watch and wait for its task to end. Leaving `async with` calls this."""
        self.close()
        reader = self._reader
        if reader is not None and reader.is_in_own_loop() and not reader.task.done():
            await asyncio.wait([reader.task])

    def __del__(self, is_finalizing: Callable[[], bool] = sys.is_finalizing) -> None:  # `sys` may be gone at exit.
        if not is_finalizing() and hasattr(self, "_reader"):  # Missing in a deep copy that has failed.
            self.close()

    async def __aenter__(self) -> Watch:
        self._start()
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        await self.aclose()

    def __aiter__(self) -> Watch:
        return self

    async def __anext__(self) -> Event:
        if self._reader is not None and (event := self._reader.take_if_fresh()) is not None:
            return event
        if not await self._wait_for_event(math.inf):
            raise StopAsyncIteration
        return self._take()

    async def asend(self, value: None) -> Event:
        """Return the next event, as a generator does.

        :meta private:
        """
        return await self.__anext__()

    async def athrow(self, kind: Any, error: Any = None, traceback: Any = None) -> Event:
        """Close the watch and raise the exception, as a generator does.

        :meta private:
        """
        await self.aclose()
        return await super().athrow(kind, error, traceback)

    # Waiting and taking are separate steps. With an await between taking an event and returning it, a cancellation
    # there would lose the event.

    def _start(self) -> WatchReader | None:
        """Return the reader, or None if the watch is closed. Raises the error that has ended the watch."""
        if self._is_closed:
            return None
        self._owner._start()
        if self._reader is None:
            watched = self._prefix if self._key is None else self._key
            if watched is None or (self._key is not None and self._prefix is not None):
                raise BadRequest("watch takes either a key or a prefix")
            if type(self._skip_renewals) is not bool:
                raise BadRequest(f"skip_renewals is True or False, not {self._skip_renewals!r}")
            topic = Topic(bytes_of(watched, "key"), self._key is None, self._skip_renewals)
            self._reader = WatchReader(self._owner, self._shared, topic)
        reader = self._reader
        if not reader.is_running and not self.is_closed:
            assert reader.error is not None
            raise reader.error.with_traceback(None)
        if self.is_closed:  # By another thread, which may not have seen the reader.
            reader.stop()
            return None
        return reader

    async def _wait_for_event(self, seconds: float) -> bool:
        """Return whether an event can be taken. If not, the time is up or the watch is closed."""
        machine = current_machine()
        deadline = machine.monotonic() + seconds
        while (reader := self._start()) is not None:
            await reader.wait(seconds, False)
            if reader.is_running and reader.backlog:
                return True
            if (seconds := deadline - machine.monotonic()) <= 0 and reader.is_running:
                break
        return False

    async def _wait_for_first_state(self, timeout: Seconds | None) -> bool:
        """Return whether the first state can be taken. If not, the watch is closed."""
        seconds, now = seconds_of_wait(timeout), current_machine().monotonic
        due_at = now() + seconds
        if (reader := self._start()) is not None and not self.is_complete:
            await reader.wait(seconds, True)
        if (reader := self._start()) is None:
            return False
        if not reader.backlog.has_first_state:
            reason = ("" if reader.error is None else f": {reader.error}") + stall_note(now() - due_at)
            raise Unavailable(f"the watch did not get its first state within {seconds:g} s{reason}") from reader.error
        return True

    def _take(self) -> Event:
        assert self._reader is not None
        return self._reader.take()

    def _take_first_state(self) -> list[Event]:
        assert self._reader is not None
        return self._reader.take_first_state()


def seconds_of_wait(timeout: Seconds | None) -> float:
    """Validate the timeout of a wait."""
    if timeout is None:
        return math.inf
    timeout = as_seconds(timeout)
    # Negated, so that NaN is refused too.
    if type(timeout) is bool or not isinstance(timeout, int | float) or not timeout >= 0:
        raise BadRequest(f"a watch's timeout is None or a number of seconds from 0 up, not {timeout!r}")
    return timeout
