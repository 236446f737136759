"""The blocking client's watch."""

from collections import deque
from collections.abc import Callable, Coroutine, Generator
from types import TracebackType
from typing import Any

from paxoskv.client.arguments import Seconds
from paxoskv.client.blocking.loop_thread import LoopThread
from paxoskv.client.store import Event
from paxoskv.client.watches.watch import Watch, seconds_of_wait
from paxoskv.core.errors import BadRequest, ClientClosed


class BlockingWatch(Generator[Event]):
    """A watch, from `BlockingClient.watch()`. See `Watch`. Use it with `for`, and with `with` to close it.

    Any thread may use it, and a wait that is interrupted, as by Ctrl-C, loses no event.
    """

    def __init__(self, thread: LoopThread, watch: Watch) -> None:
        self._thread = thread
        self._watch = watch
        self._handed: deque[Event] = deque()
        """Events on their way from the loop to a caller. They stay here if that caller is interrupted."""
        self._is_handing = False
        self._was_complete = False
        self._has_reported_close = False

    @property
    def is_complete(self) -> bool:
        """See `Watch.is_complete`."""
        return self._was_complete or (self._watch.is_complete and self._has_delivered_all)

    @property
    def is_connected(self) -> bool:
        """See `Watch.is_connected`."""
        return self._watch.is_connected

    @property
    def is_current(self) -> bool:
        """See `Watch.is_current`."""
        return self._watch.is_current and self._has_delivered_all

    @property
    def is_closed(self) -> bool:
        """See `Watch.is_closed`."""
        return self._watch.is_closed

    @property
    def error(self) -> BaseException | None:
        """See `Watch.error`."""
        return self._watch.error

    @property
    def _has_delivered_all(self) -> bool:
        return not self._is_handing and not self._handed

    def next(self, timeout: Seconds | None = None) -> Event | None:
        """See `Watch.next`."""
        if self._has_reported_close:
            raise BadRequest("this watch is closed")
        event = self._next(timeout)
        self._has_reported_close = event is None and self.is_closed
        return event

    def first_state(self, timeout: Seconds | None = None) -> list[Event] | None:
        """See `Watch.first_state`."""
        if not self._run(self._hand_first_state, timeout):
            return None
        if self._was_complete:
            return []
        events, self._handed = list(self._handed), deque()
        return events

    def close(self) -> None:
        """See `Watch.close`."""
        self._watch.close()

    def __enter__(self) -> BlockingWatch:
        self._thread.run(self._watch.__aenter__())
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self.close()

    def __iter__(self) -> BlockingWatch:
        return self

    def __next__(self) -> Event:
        if (event := self._next(None)) is None:
            raise StopIteration
        return event

    def send(self, value: None) -> Event:
        """Return the next event, as a generator does.

        :meta private:
        """
        return self.__next__()

    def throw(self, kind: Any, error: Any = None, traceback: Any = None) -> Event:
        """Close the watch and raise the exception, as a generator does.

        :meta private:
        """
        self.close()
        return super().throw(kind, error, traceback)

    def _run(self, hand: Callable[[Seconds | None], Coroutine[Any, Any, bool]], timeout: Seconds | None) -> bool:
        """Return whether events were handed over. A closed watch stays quiet even if its client is closed too."""
        try:
            return not self.is_closed and self._thread.run(hand(timeout), is_open_ended=True)
        except ClientClosed:
            if not self.is_closed:
                raise
            return False

    def _next(self, timeout: Seconds | None) -> Event | None:
        while self._run(self._hand_next, timeout):
            try:
                # Not `popleft`: the interpreter raises KeyboardInterrupt, or switches threads, as a call returns.
                event = self._handed[0]
                del self._handed[0]
            except IndexError:
                continue  # Another thread has taken it.
            return event
        return None

    # In the loop's thread.

    async def _hand_next(self, timeout: Seconds | None) -> bool:
        if self._handed:
            return True
        if not await self._watch._wait_for_event(seconds_of_wait(timeout)):
            return False
        self._hand(lambda: [self._watch._take()])
        return True

    async def _hand_first_state(self, timeout: Seconds | None) -> bool:
        if not await self._watch._wait_for_first_state(timeout):
            return False
        self._hand(self._watch._take_first_state)
        return True

    def _hand(self, take: Callable[[], list[Event]]) -> None:
        self._was_complete = self.is_complete
        self._is_handing = True
        self._handed += take()
        self._is_handing = False
