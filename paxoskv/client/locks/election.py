"""Leader election: a lock whose holder publishes a value."""

import asyncio
import inspect
from collections.abc import AsyncGenerator, Coroutine
from typing import Any

from paxoskv.client.arguments import Data, Seconds, as_seconds, bytes_of, key_text
from paxoskv.client.fence import Fence
from paxoskv.client.locks.acquisition import LockStore, label_of
from paxoskv.client.locks.callers import Attempt, Caller, Callers, current_caller
from paxoskv.client.locks.lock import Lock
from paxoskv.client.store import Event, EventStream
from paxoskv.core.errors import BadRequest, LockTimeout


class _Term(Lock):
    _noun = "election"


class Election:
    """One candidate or observer, from `Client.election()`. A term of leadership is a lock with a published value.

    An election does not support `async with`, so call `resign()` in a `finally` block. After a lost term, call
    `campaign()` again. There is no need to resign first.
    """

    def __init__(self, store: LockStore, name: Data, ttl: Seconds) -> None:
        self.name: bytes = bytes_of(name, "key")
        """The election's key."""
        self._store = store
        self._ttl = as_seconds(ttl)
        self._term: Lock | None = None
        self._callers = Callers()

    @property
    def is_leader(self) -> bool:
        """Whether this candidate leads, by this process's clock."""
        return self._term is not None and self._term.held

    @inspect.markcoroutinefunction
    def campaign(self, value: Data = b"", *, timeout: Seconds | None = None) -> Coroutine[Any, Any, Lock]:
        """Wait until this candidate is elected, and publish a value. Cancelling the call withdraws the candidate.

        Args:
            value: What `leader()` and `observe()` report during the term, such as this process's address.
            timeout: Seconds to wait. `None` waits without limit, and 0 makes one attempt.

        Returns:
            The term, as a held `Lock`. Losing it cancels nothing, so check `Lock.held` or call `Lock.wait_lost()`.
            `Lock.token` is the term's fencing token.

        Raises:
            LockTimeout: The timeout ended, or another task called `resign()` or `campaign` on this object meanwhile.
            BadRequest: This candidate is already the leader, or the election's `ttl` is out of range.
        """
        return self._campaign(self._callers.begin_attempt(), value, timeout)

    async def _campaign(self, attempt: Attempt, value: Data, timeout: Seconds | None) -> Lock:
        if self.is_leader:
            raise BadRequest("this candidate is already the leader; resign first")
        term = _Term(self._store, self.name, self._ttl, timeout, bytes_of(value, "value"))
        previous, self._term = self._term, term
        self._callers.latest = attempt
        if previous is not None:
            await previous._release(previous._callers.latest)
        if self._term is not term:
            raise LockTimeout("the candidate resigned before it was elected")
        await term._acquire(attempt)
        self._callers.record_success(attempt)
        return term

    @inspect.markcoroutinefunction
    def resign(self) -> Coroutine[Any, Any, None]:
        """End this candidate's term or campaign, if any. Like `Lock.release()`, this raises nothing in an outage.

        After a caller's `campaign()` has raised, its next `resign()` leaves another caller's term or campaign alone.
        """
        return self._resign_as(current_caller())

    async def _resign_as(self, caller: Caller) -> None:
        await self._resign(self._choose_release(caller))

    def _choose_release(self, caller: Caller) -> Attempt | None:
        term = self._term
        return self._callers.choose_release(caller, self._shown, term is not None and term._is_in_use)

    async def _resign(self, attempt: Attempt | None) -> None:
        if (removal := self._abandon(attempt)) is not None:
            await asyncio.wait([removal])

    def _abandon(self, attempt: Attempt | None) -> asyncio.Task[None] | None:
        """Start to end an attempt's term or campaign, without suspending. Returns the clean-up task, if any."""
        if attempt is not self._callers.latest:
            return None
        term, self._term = self._term, None
        return None if term is None else term._abandon(term._callers.latest)

    @property
    def _shown(self) -> str:
        return f"election {key_text(self.name)}"

    def _fence(self) -> Fence:
        term = self._term
        if term is None:
            return Fence(self._store, self._shown, None, self._ttl)
        return term._fence()

    async def leader(self) -> bytes | None:
        """Read who leads, within the client's default timeout.

        Returns:
            The value that the leader has published, or `None` if there is no leader.
        """
        return published((await self._store.get(self.name)).value)

    def observe(self) -> Observer:
        """Follow who leads. Short terms may be skipped.

        The result is an async generator for `async for`, which `aclose` ends. It is built on a `Watch`, so it waits out
        outages, and it continues after a wait has been cancelled.

        Yields:
            The leader's value as `bytes`, or `None` if there is no leader. The current one comes first, and
            another follows each change of term.
        """
        return Observer(self._store.watch(self.name))


class Terms:
    """Tells a change of term from a renewal, which changes only the key's version."""

    _last: bytes | None = b""

    def is_new(self, event: Event) -> bool:
        """Record the next event of the election's key, and return whether it begins or ends a term."""
        last, self._last = self._last, event.value
        return event.value != last


class Observer(AsyncGenerator[bytes | None]):
    """The iterator of `Election.observe`. Unlike a generator, it stays usable after a wait has been cancelled."""

    def __init__(self, events: EventStream) -> None:
        self._events = events
        self._terms = Terms()

    async def asend(self, value: None) -> bytes | None:
        """Wait for the next change of term."""
        while not self._terms.is_new(event := await anext(self._events)):
            pass
        return published(event.value)

    async def athrow(self, kind: Any, error: Any = None, traceback: Any = None) -> bytes | None:
        """Stop observing and raise the exception, as a generator does."""
        await self._events.aclose()
        return await super().athrow(kind, error, traceback)


def published(value: bytes | None) -> bytes | None:
    """Extract the leader's published value from the value of the election's key. An absent key gives None."""
    return None if value is None else label_of(value)
