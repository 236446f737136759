"""One acquisition of a lock or of a semaphore's slot, from the wait to the release (docs/internals/locks.md).

A lock is a key with a TTL, whose value identifies one claim. Every write is conditional on the key's version, so a
delayed one can neither shorten a later lease nor release another holder's lock. After an unknown outcome, the next
write's failure shows whose value the key has.

All work runs in tasks of the client. `end` does not suspend, so no cancellation can come between a claim and its
clean-up.
"""

import asyncio
import contextlib
import re
from collections.abc import Callable, Sequence
from typing import Any, Final, Protocol

from paxoskv.client.locks.strays import Strays, delete_own
from paxoskv.client.locks.turn import Turn
from paxoskv.client.locks.vacancy import Search
from paxoskv.client.store import Owner, is_transient
from paxoskv.core.errors import ConditionFailed, PaxosKVError
from paxoskv.wire.lock_queue import FIRST_ASKS_S
from paxoskv.wire.net.machine import current_machine

RENEWER_NAME: Final = "paxoskv lock renewal"

_VALUE: Final = re.compile(rb"[0-9a-f]{32} ")
# Fractions of the TTL. The part that the holder does not use allows for clock differences between nodes.
_RENEW_AFTER: Final = 1 / 3
_USABLE: Final = 0.9
_RETRY_S: Final = 0.05
_CALL_S_MAX: Final = 2.0
# A quick hand-over leaves no moment at which the key is free. Occasional gaps keep those who are not in this queue from
# starving: released clients, and clients of a node that is cut off from the queue.
_GAP_SHARE: Final = 1 / 64
_GAP_S: Final = 0.01
# A shorter hold needs no watch.
_WATCH_AFTER_S: Final = 0.02


class LockStore(Owner, Protocol):
    """Implemented by `paxoskv.Client`."""

    _strays: Strays


def label_of(value: bytes) -> bytes:
    """Return the holder's label from the value of a lock's key."""
    return value.partition(b" ")[2]


class Claim:
    """Takes one of `keys`, and keeps it until `end`."""

    def __init__(self, store: LockStore, keys: Sequence[bytes], ttl: float, label: bytes) -> None:
        self.key = keys[0]
        """The key that was written last."""
        self.token = 0
        self.has_seen_holder = False
        """Whether all keys were seen taken."""
        self.is_foreign = False
        """Whether the value last seen is not that of a claim."""
        self.error: PaxosKVError | None = None
        """The failure of the latest write, unless that got an answer."""
        self.loss = ""
        """Why the claim was lost, if that is known."""
        self.is_ended = False
        self.is_left_behind = False
        """Whether the release has failed, so that the key may still be there."""
        self._was_held_to_end = False
        self._store = store
        self._background = store._background
        self._keys = keys
        self._ttl = ttl
        self._call_s = min(ttl * _RENEW_AFTER, _CALL_S_MAX)
        self._machine = current_machine()
        self._value = b"%032x %s" % (self._machine.rng.getrandbits(128), label)
        self._version = 0
        """The last version at which `key` had this claim's value, or 0."""
        self._valid_until = 0.0
        self._in_doubt: dict[bytes, bool] = {}
        """The keys that may have this claim's value. True if a write can also put it there at any later time."""
        self._turn = Turn(store._router, self._background, keys[0])
        self._search: Search | None = None
        self._taking: asyncio.Task[bool] | None = None
        self._renewer: asyncio.Task[None] | None = None
        self._tasks: list[asyncio.Task[Any] | asyncio.TimerHandle] = []
        self._removal: asyncio.Task[None] | None = None

    @property
    def held(self) -> bool:
        """Whether the lease is still valid by this process's clock."""
        has_stopped = self._renewer is not None and self._renewer.done()
        return self._machine.monotonic() < self._valid_until and not has_stopped

    @property
    def is_lost(self) -> bool:
        """Whether the claim was granted, and has lapsed before its release."""
        return bool(self.token) and not (self._was_held_to_end if self.is_ended else self.held)

    @property
    def was_behind(self) -> bool:
        """Whether other waiters have been ahead."""
        return self._turn.was_behind

    @property
    def obstacle(self) -> BaseException | None:
        """The failure that the claim is waiting out, if any."""
        return self.error or (None if self._search is None else self._search.outage)

    def condition(self) -> bytes | int | None:
        """Return a condition on `key` that proves that the claim has lasted, or None if it has not.

        Renewals keep the value. But a write in doubt could restore it after another holder's turn.
        """
        if not (self.token and self.held):
            return None
        return self._version if self.key in self._in_doubt else self._value

    def may_have_written(self, value: bytes | None) -> bool:
        """Whether this is the claim's value."""
        return value == self._value

    # Waiting.

    def contend(self, waits: bool) -> asyncio.Task[bool]:
        """Start taking a key. Without `waits`, end with False if all keys are taken."""
        task = self._background.start(self._contend(waits))
        self._tasks.append(task)
        return task

    async def _contend(self, waits: bool) -> bool:
        is_lock = len(self._keys) == 1
        key = self.key if is_lock else None
        if (link := self._store._router.pick_replica(self.key, ())) is not None:
            link.check(self._keys[-1], None, None)
        try:
            await (self._turn.wait() if waits else self._turn.give_head_start())
            if self.was_behind and self._machine.rng.random() < _GAP_SHARE:
                await asyncio.sleep(_GAP_S)
            while not self.held:
                # The first waiter would wait for this claim's value, so a claim that may have written it goes on.
                if waits and not (self._in_doubt or self._version):
                    await self._turn.wait()
                if key is None:
                    if (key := await self._find_key(waits)) is None:
                        return False
                    continue  # An earlier waiter may have returned meanwhile.
                if await self._take(key):
                    continue
                if self.error is not None:
                    await asyncio.sleep(_RETRY_S)
                elif is_lock and not waits:
                    return False
                key = key if is_lock and self.error is not None else None
        except asyncio.CancelledError:
            self.end()  # The client may be closing.
            raise
        return True

    async def _find_key(self, waits: bool) -> bytes | None:
        keys = self._machine.rng.sample(self._keys, len(self._keys))
        self._search = Search(self._store, keys, self._value, self._record_holder)
        try:
            return await self._search.run(waits)
        finally:
            self._search, self._turn.is_blocked = None, False

    def _record_holder(self, value: bytes | None) -> None:
        self.is_foreign = value is not None and not _VALUE.match(value)
        self.has_seen_holder, self.error = True, None
        self._turn.steps_aside, self._turn.is_blocked = False, self._search is not None

    async def _take(self, key: bytes) -> bool:
        """Try to write a key. The write outlives this call, so that the clean-up can follow it and not overtake it."""
        if key != self.key:
            self._abandon_key()
            self.key = key
        self._taking = self._background.finish(self._try_write())
        is_taken = await asyncio.shield(self._taking)
        if self.error is not None and not is_transient(self.error):
            raise self.error
        return is_taken

    async def _try_write(self) -> bool:
        try:
            await self._write()
        except ConditionFailed as conflict:
            self._version = 0
            self.error, self._turn.steps_aside = None, False
            if len(self._keys) == 1:
                self._record_holder(conflict.value)
        except PaxosKVError as error:
            self.error = error
            if not error.definite:
                self._in_doubt[self.key] = True
            self._turn.steps_aside = True
        else:
            return True
        return False

    async def _write(self) -> None:
        """Start or extend the lease. Raises ConditionFailed if the key has another holder or was removed."""
        while not self.is_ended:
            sent_at = self._machine.monotonic()
            try:
                self._version = await self._store.put(
                    self.key, self._value, ttl=self._ttl, if_version=self._version, timeout=self._call_s
                )
            except ConditionFailed as conflict:
                if conflict.value != self._value:
                    raise
                self._version = conflict.version
            else:
                self.error = None
                # Once the holder may have seen the lease end, it stays ended.
                if not self.is_ended and (self._renewer is None or self.held):
                    self._valid_until = sent_at + _USABLE * self._ttl
                return

    # Holding.

    def hold(self, on_lost: Callable[[], None]) -> None:
        """Start renewing the key that `contend` has taken."""
        loop = asyncio.get_running_loop()
        self.token = self._version
        # Not a background task: if the client closes, the holder keeps its lease until the next renewal fails.
        self._renewer = asyncio.create_task(self._renew(on_lost), name=RENEWER_NAME)
        self._tasks += [self._renewer, loop.call_later(_WATCH_AFTER_S, self._start_watch, on_lost)]
        self._hand_over_strays(except_for=self.key)
        # If a lock is released soon, leaving the queue then tells the next waiter, which needs no watch.
        self._tasks.append(loop.call_later(FIRST_ASKS_S if len(self._keys) == 1 else 0, self._turn.leave))

    async def _renew(self, on_lost: Callable[[], None]) -> None:
        loss = "it could not be renewed in time"
        while self.held:
            due_in_s = self._valid_until - (_USABLE - _RENEW_AFTER) * self._ttl - self._machine.monotonic()
            try:
                async with asyncio.timeout(self._valid_until - self._machine.monotonic()):
                    await asyncio.sleep(max(due_in_s, min(_RETRY_S, self._call_s / 4)))
                    if self.held:
                        await self._write()
            except TimeoutError:
                break
            except ConditionFailed as conflict:
                self.error, loss = None, _change_of(conflict.value)
                break
            except PaxosKVError as error:
                self.error = error
                if not is_transient(error):
                    loss = "it could not be renewed"
                    break
        self._lose(loss, on_lost)

    def _start_watch(self, on_lost: Callable[[], None]) -> None:
        self._tasks.append(self._background.start(self._watch(on_lost)))

    async def _watch(self, on_lost: Callable[[], None]) -> None:
        # The watch starts after the key was written, so every event is at least as new as that write.
        with contextlib.suppress(PaxosKVError):  # The next renewal reports the cause.
            async with contextlib.aclosing(self._store.watch(self.key)) as events:
                async for event in events:
                    if event.value != self._value and self.held:
                        self.error = None
                        self._lose(_change_of(event.value), on_lost)

    def _lose(self, loss: str, on_lost: Callable[[], None]) -> None:
        """End the lease. The key stays until `end`, since the holder may still be at work."""
        self.loss = loss
        self._stop()
        self._turn.leave()
        on_lost()

    async def wait_ended(self, timeout: float | None) -> None:
        """Wait until the key is no longer renewed."""
        if self._renewer is not None:
            await asyncio.wait([self._renewer], timeout=timeout)

    # Ending.

    def end(self) -> asyncio.Task[None]:
        """Stop waiting or holding, and start the clean-up."""
        if self._removal is None:
            self._was_held_to_end = self.held
            self.is_ended = True
            self._removal = self._background.finish(self._remove())
            self._stop()
        return self._removal

    def _stop(self) -> None:
        self._valid_until = 0.0
        for task in self._tasks:
            task.cancel()
        self._tasks.clear()

    async def _remove(self) -> None:
        self._turn.leave()  # The next waiter's write needs two more hops than the delete, so it queues behind it.
        try:
            if self._taking is not None and not self._taking.done():
                await asyncio.wait([self._taking])
            if self._version and not await delete_own(self._store, self.key, self._value, self._version, self._call_s):
                self._was_held_to_end = False
        except PaxosKVError:
            self.is_left_behind = True
            self._abandon_key()
        finally:
            self._hand_over_strays()

    def _abandon_key(self) -> None:
        if self._version:
            self._in_doubt.setdefault(self.key, False)
            self._version = 0

    def _hand_over_strays(self, except_for: bytes = b"") -> None:
        for key in [key for key in self._in_doubt if key != except_for]:
            self._store._strays.add(self._store, key, self._value, self._ttl, self._in_doubt.pop(key))


def _change_of(value: bytes | None) -> str:
    return "its key was deleted or has expired" if value is None else "its key was overwritten"
