"""The search for a free key among those of a lock or semaphore."""

import asyncio
import contextlib
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Final

from paxoskv.client.store import EventStream, Store

# Most searches end at one of the first keys, so a search begins with few watches, and quadruples them every _BATCH_S.
_BATCH_MIN: Final = 4
_BATCH_S: Final = 0.02
_CHECK_S: Final = 1.0


@dataclass(eq=False)
class VacancySearch:
    """Looks for a key that is absent or has the value `_own`. Calls `_on_taken` with a value when all are taken.

    Each search opens new watches, which begin with the current state. A watch that had already reported the key as
    absent could miss a rival's whole hold, see no change, and never report the key as free again.
    """

    _store: Store
    _keys: Sequence[bytes]
    _own: bytes
    _on_taken: Callable[[bytes | None], None]
    _watches: list[EventStream] = field(default_factory=list)
    _taken: set[bytes] = field(default_factory=set)
    _outcome: asyncio.Future[bytes | None] = field(default_factory=lambda: asyncio.get_running_loop().create_future())

    @property
    def outage(self) -> BaseException | None:
        """The first watch's error if every watch is waiting out an outage, and otherwise None."""
        errors = [watch.error for watch in self._watches]
        return errors[0] if errors and all(errors) else None

    async def run(self, waits: bool) -> bytes | None:
        """Return a key to write. Without `waits`, return None once all keys were seen taken.

        In an outage, return any key: a watch would wait silently, but a failed write lets the next waiter try.
        """
        keys, outcome = self._keys, self._outcome
        tasks: list[asyncio.Task[None]] = []
        try:
            while not outcome.done():
                for key in keys[len(tasks) : max(_BATCH_MIN, 4 * len(tasks))]:
                    self._watches.append(self._store.watch(key))
                    tasks.append(asyncio.create_task(self._follow(key, self._watches[-1], waits)))
                has_all = len(tasks) == len(keys)
                await asyncio.wait([outcome], timeout=_CHECK_S if has_all else _BATCH_S)
                if has_all and not outcome.done() and not any([watch.is_connected for watch in self._watches]):
                    return keys[0]
            return outcome.result()
        finally:
            if not outcome.cancel():
                outcome.exception()  # Keeps asyncio from logging an unretrieved error if the search was cancelled.
            for task in tasks:
                task.cancel()

    async def _follow(self, key: bytes, watch: EventStream, waits: bool) -> None:
        outcome = self._outcome
        try:
            async with contextlib.aclosing(watch):
                async for event in watch:
                    if outcome.done():
                        return
                    if event.value in (None, self._own):
                        outcome.set_result(key)
                        return
                    self._taken.add(key)
                    if len(self._taken) == len(self._keys):
                        self._on_taken(event.value)
                        if not waits:
                            outcome.set_result(None)
        except Exception as error:
            if not outcome.done():
                outcome.set_exception(error)
