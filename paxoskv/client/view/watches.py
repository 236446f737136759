"""Watches, as a view sees them."""

from collections import deque
from typing import Protocol, Self

from paxoskv.client.arguments import Seconds
from paxoskv.client.mistakes import AsyncOnly
from paxoskv.client.store import Event
from paxoskv.client.view.scope import Scope, ViewItem
from paxoskv.client.watches.watch import Watch
from paxoskv.core.errors import DecodeError


class _Source(Protocol):
    """A watch of either client."""

    @property
    def is_complete(self) -> bool: ...
    @property
    def is_connected(self) -> bool: ...
    @property
    def is_current(self) -> bool: ...
    @property
    def is_closed(self) -> bool: ...
    @property
    def error(self) -> BaseException | None: ...
    def close(self) -> None: ...


class WatchEvents[V, Source: _Source]:
    """The part of a watch that both clients share."""

    def __init__(self, scope: Scope[V], watch: Source) -> None:
        self._scope = scope
        self._watch: Source = watch
        self._kept: deque[Event] = deque()
        """The rest of a first state in which some value could not be decoded."""

    @property
    def is_complete(self) -> bool:
        """See `Watch.is_complete`."""
        return self._watch.is_complete and not self._kept

    @property
    def is_connected(self) -> bool:
        """See `Watch.is_connected`."""
        return self._watch.is_connected

    @property
    def is_current(self) -> bool:
        """See `Watch.is_current`."""
        return self._watch.is_current and not self._kept

    @property
    def is_closed(self) -> bool:
        """See `Watch.is_closed`."""
        return self._watch.is_closed

    @property
    def error(self) -> BaseException | None:
        """See `Watch.error`."""
        return self._watch.error

    def close(self) -> None:
        """See `Watch.close`."""
        self._watch.close()

    def _take_kept(self) -> Event | None:
        return self._kept.popleft() if self._kept and not self.is_closed else None

    def _decode_first_state(self, events: list[Event] | None) -> list[ViewItem[V | None]] | None:
        if events is None:
            return None
        self._kept += events
        try:
            items = [self._scope.item(event) for event in self._kept]
        except DecodeError as error:
            self._kept = deque([event for event in self._kept if event.key != error.key])
            raise
        self._kept.clear()
        return items


class ViewWatch[V](WatchEvents[V, Watch], AsyncOnly):
    """A `Watch` that yields each `ViewItem`, from `View.watch()`. Use it with `async with` and `async for`.

    A value that cannot be decoded raises `DecodeError` in place of its event. The watch goes on, and loses no other.
    """

    async def next(self, timeout: Seconds | None = None) -> ViewItem[V | None] | None:
        """See `Watch.next`."""
        event = self._take_kept() or await self._watch.next(timeout)
        return None if event is None else self._scope.item(event)

    async def first_state(self, timeout: Seconds | None = None) -> list[ViewItem[V | None]] | None:
        """See `Watch.first_state`."""
        return self._decode_first_state(await self._watch.first_state(timeout))

    async def aclose(self) -> None:
        """See `Watch.aclose`."""
        await self._watch.aclose()

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> ViewItem[V | None]:
        return self._scope.item(self._take_kept() or await anext(self._watch))

    async def __aenter__(self) -> Self:
        await self._watch.__aenter__()
        return self

    async def __aexit__(self, *details: object) -> None:
        await self.aclose()
