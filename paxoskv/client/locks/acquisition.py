"""One acquisition of a lock or of a semaphore's slot, from the wait to the release (docs/internals/locks.md).

A lock is a key with a TTL, whose value identifies one acquisition. Each successful write starts a *validity period*:
90% of the TTL from the moment that the write was sent. The nodes start the TTL later than that, so the period ends
before the key can expire and another acquisition can take it.

`AcquisitionPhase` names the phases, and `TRANSITIONS` lists the changes between them. The fields mean:

phase    token          _valid_until                      _tasks
WAITING  0              0 until a write has succeeded     `_contend`
HOLDING  fencing token  the end of the validity period    `_renew`, `_watch` and two timers
LOST     fencing token  0                                 none
ended    unchanged      0                                 none; `_removal` cleans up

Invariants:

- Every write and delete is conditional on a version at which the key was absent or had this acquisition's value, so a
  delayed request cannot change another holder's key.
- A key that has this acquisition's value, or may get it later, is `key` with `_version` set or a write in flight, or is
  in `_in_doubt`, or has been passed to `Strays`. So the clean-up finds the key, and no waiter has to sit out a TTL.
- In HOLDING, `held` never turns true again once it is false: the application may have stopped its work by then.
- An acquisition that is to be handed over never writes a value again once a write of it is in doubt. Its holder can
  therefore prove its tenure by the value alone.
- `end` does not suspend, and the clean-up is a task of the client. So no cancellation of the caller can prevent it.

HOLDING alone does not prove that the lock is held. After a pause of the process, the validity period may be over before
any task has run, and a renewal task that was cancelled from outside reports nothing. `held` checks both.
"""

import asyncio
import contextlib
import os
import re
from collections.abc import Callable, Sequence
from enum import Enum, auto
from typing import Any, Final, Protocol

from paxoskv.client.locks.strays import Strays, delete_own
from paxoskv.client.locks.turn import Turn
from paxoskv.client.locks.vacancy import VacancySearch
from paxoskv.client.stalls import RenewalTimers
from paxoskv.client.store import Owner, is_transient
from paxoskv.core.errors import ConditionFailed, PaxosKVError
from paxoskv.wire.lock_queue import FIRST_ASKS_S
from paxoskv.wire.net.machine import current_machine

RENEWER_NAME: Final = "paxoskv lock renewal"

_VALUE: Final = re.compile(rb"[0-9a-f]{32} ")
# The fraction of the TTL after which the holder renews its key.
_RENEW_AFTER: Final = 1 / 3
# The validity period, as a fraction of the TTL. The rest allows for clock differences between nodes.
_USABLE: Final = 0.9
_RETRY_S: Final = 0.05
_CALL_S_MAX: Final = 2.0
# In a quick hand-over, the next write follows the delete so closely that no watch sees the key free. Contenders outside
# the queue, such as the clients of a node that is cut off from it, would starve. So in _GAP_SHARE of the hand-overs,
# the next waiter leaves the key free for _GAP_S.
_GAP_SHARE: Final = 1 / 64
_GAP_S: Final = 0.01
# The delay before a holder starts to watch its key, so that a brief hold does not pay for a watch.
_WATCH_AFTER_S: Final = 0.02


class AcquisitionPhase(Enum):
    """How far an acquisition has come. In the last four phases, the acquisition has *ended*."""

    WAITING = auto()
    """In the queue, looking for a free key, or writing one."""
    HOLDING = auto()
    """The application has the lock, and the key is being renewed."""
    LOST = auto()
    """The key is no longer renewed. It is not deleted before `end`, because the holder may still be at work."""
    WITHDRAWN = auto()
    """The application never had the lock."""
    RELEASED = auto()
    """The application had the lock until it released it."""
    FORFEITED = auto()
    """The application had the lock, but lost it before the release."""
    HANDED_OVER = auto()
    """Another process has the lock, and renews and releases it. This one does not touch the key again."""


TRANSITIONS: Final = {
    (AcquisitionPhase.WAITING, AcquisitionPhase.HOLDING),  # `hold`: a write has succeeded, and the caller still waits.
    (
        AcquisitionPhase.WAITING,
        AcquisitionPhase.WITHDRAWN,
    ),  # `end`: timeout, error, cancellation, release or client close.
    (
        AcquisitionPhase.HOLDING,
        AcquisitionPhase.LOST,
    ),  # `_lose`: no renewal has succeeded in time, or the key has changed.
    (AcquisitionPhase.WAITING, AcquisitionPhase.HANDED_OVER),  # `hand_over`, in place of `hold`.
    (AcquisitionPhase.HOLDING, AcquisitionPhase.RELEASED),  # `end`, while `held` is true.
    (AcquisitionPhase.HOLDING, AcquisitionPhase.FORFEITED),  # `end`, when `held` is false but no task has noticed.
    (AcquisitionPhase.LOST, AcquisitionPhase.FORFEITED),  # `end`.
    (
        AcquisitionPhase.RELEASED,
        AcquisitionPhase.FORFEITED,
    ),  # `_remove`: the delete found the key absent or overwritten.
}


class LockStore(Owner, Protocol):
    """What a lock needs from its client. Implemented by `paxoskv.Client`."""

    _strays: Strays


def label_of(value: bytes) -> bytes:
    """Return the holder's label from the value of a lock's key."""
    return value.partition(b" ")[2]


def is_foreign(value: bytes | None) -> bool:
    """Whether a key has a value that no acquisition has written."""
    return value is not None and not _VALUE.match(value)


class Acquisition:
    """Takes one of the keys of a lock or semaphore, and renews that key until `end` or a loss."""

    def __init__(
        self, store: LockStore, keys: Sequence[bytes], ttl: float, label: bytes, hands_over: bool = False
    ) -> None:
        self.phase = AcquisitionPhase.WAITING
        self.key = keys[0]
        """The key that was written last."""
        self.token = 0

        # Diagnostics, which `Lock` and the command line report. None of them affects the phase.
        self.has_seen_holder = False
        """Whether all keys were seen taken."""
        self.holder: bytes | None = None
        """The value last seen in a taken key."""
        self.is_left_behind = False
        """Whether the clean-up's delete has failed, so that the key may still be there."""
        self.error: PaxosKVError | None = None
        """Why the latest write has failed. None after a success or a failed condition, or once a holder is seen."""
        self.loss = ""
        """Why the lock was lost, if that is known."""
        self.timers = RenewalTimers()

        self._store = store
        self._background = store._background
        self._keys = keys
        self._ttl = ttl
        self._call_s = min(ttl * _RENEW_AFTER, _CALL_S_MAX)
        self._machine, self._process = current_machine(), os.getpid()
        self._hands_over = hands_over
        self._value = self._new_value(label)
        self._version = 0
        """The last version at which `key` had this acquisition's value, or 0."""
        self._valid_until = 0.0
        self._in_doubt: dict[bytes, bool] = {}
        """The keys that may have this acquisition's value. A key maps to True if a delayed write can still store the
        value there."""
        self._turn = Turn(store._router, self._background, keys[0])
        self._search: VacancySearch | None = None
        self._taking: asyncio.Task[bool] | None = None
        """The latest write of WAITING. It is not in `_tasks`, because `end` must not cancel it."""
        self._renewer: asyncio.Task[None] | None = None
        self._tasks: list[asyncio.Task[Any] | asyncio.TimerHandle] = []
        """The tasks and timers that a loss or `end` cancels."""
        self._removal: asyncio.Task[None] | None = None

    @property
    def held(self) -> bool:
        """Whether the application has the lock now, by this process's clock. Any thread may ask."""
        has_stopped = self._renewer is not None and self._renewer.done()
        return self.phase is AcquisitionPhase.HOLDING and self._is_valid() and not has_stopped and not self.is_inherited

    @property
    def is_renewed(self) -> bool:
        """Whether the lock is held, and will go on being renewed. Any thread may ask."""
        renewer = self._renewer
        return self.held and renewer is not None and not (self._background.is_closing or renewer.get_loop().is_closed())

    @property
    def is_inherited(self) -> bool:
        """Whether this is a forked child's copy. The lock and the client's connections still belong to the parent."""
        return self._process != os.getpid()

    @property
    def is_lost(self) -> bool:
        """Whether the application had the lock, and lost it before the release."""
        phase = self.phase
        return (
            not self.held
            if phase is AcquisitionPhase.HOLDING
            else phase in (AcquisitionPhase.LOST, AcquisitionPhase.FORFEITED)
        )

    @property
    def is_ended(self) -> bool:
        """Whether `end` or `hand_over` has been called."""
        return self.phase not in (AcquisitionPhase.WAITING, AcquisitionPhase.HOLDING, AcquisitionPhase.LOST)

    @property
    def was_behind(self) -> bool:
        """Whether another waiter has ever been ahead of this one in the lock's queue."""
        return self._turn.was_behind

    @property
    def obstacle(self) -> BaseException | None:
        """The failure that the acquisition is waiting out, if any."""
        return self.error or (None if self._search is None else self._search.outage)

    def condition(self) -> bytes | int | None:
        """Return a transaction's condition on `key` that proves that the lock is still held, or None if it is not.

        The value is the better condition, because a renewal changes the version and would fail the transaction. But a
        write in doubt could store the value again after another holder's turn. Then only the version is proof.
        """
        if not self.held:
            return None
        return self._version if self.key in self._in_doubt else self._value

    def may_have_written(self, value: bytes | None) -> bool:
        """Whether `value` is the unique value that this acquisition writes."""
        return value == self._value

    def _new_value(self, label: bytes) -> bytes:
        return b"%032x %s" % (self._machine.rng.getrandbits(128), label)

    def _is_valid(self) -> bool:
        return self._machine.monotonic() < self._valid_until

    def _enter(self, phase: AcquisitionPhase) -> None:
        assert (self.phase, phase) in TRANSITIONS, (self.phase, phase)
        self.phase = phase

    # Waiting.

    def contend(self, waits: bool) -> asyncio.Task[bool]:
        """Start a task that takes a key and returns True. Without `waits`, it returns False if all keys are taken."""
        task = self._background.start(self._contend(waits))
        self._tasks.append(task)
        return task

    async def _contend(self, waits: bool) -> bool:
        is_lock = len(self._keys) == 1
        # The key to write next, or None to search first. A lock's only key is tried at once, which saves a read.
        key = self.key if is_lock else None
        if (link := self._store._router.pick_replica(self.key, ())) is not None:
            # Check the size of the longest key, so that the error does not depend on which slot is free.
            link.check(self._keys[-1], None, None)
        try:
            await (self._turn.wait() if waits else self._turn.give_head_start())
            if self.was_behind and self._machine.rng.random() < _GAP_SHARE:
                await asyncio.sleep(_GAP_S)
            while not self._is_valid():
                # An acquisition whose value may be in the key must not wait for its turn. An earlier waiter that has
                # become first again would wait for that value to go, so the two would block each other for a TTL.
                if waits and not (self._in_doubt or self._version):
                    await self._turn.wait()
                if key is None:
                    if (key := await self._find_key(waits)) is None:
                        return False
                    continue  # Check the turn again: an earlier waiter may have become first during the search.
                if await self._take(key):
                    continue  # If the reply came after the validity period, write again.
                if self.error is not None:
                    await asyncio.sleep(_RETRY_S)
                elif is_lock and not waits:
                    return False
                if not is_lock or self.error is None:
                    key = None  # Search again: the key is taken, or another slot's shard may have a quorum.
        except asyncio.CancelledError:
            # Start the clean-up here and not in `Lock`: a closing client waits only for clean-ups that have begun.
            self.end()
            raise
        return True

    async def _find_key(self, waits: bool) -> bytes | None:
        keys = self._machine.rng.sample(self._keys, len(self._keys))
        self._search = VacancySearch(self._store, keys, self._value, self._record_holder)
        try:
            return await self._search.run(waits)
        finally:
            self._search, self._turn.is_blocked = None, False

    def _record_holder(self, value: bytes | None) -> None:
        self.holder, self.has_seen_holder, self.error = value, True, None
        self._turn.steps_aside, self._turn.is_blocked = False, self._search is not None

    async def _take(self, key: bytes) -> bool:
        """Try to write this acquisition's value to a key, and return whether the write has succeeded.

        Cancelling this call does not cancel the write. The clean-up needs its reply: a read or delete that was sent
        without waiting could overtake the write, find nothing, and leave the lock taken for a whole TTL.
        """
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
                if self._hands_over:
                    self._abandon_key()
                    self._hand_over_strays()
                    self._value = self._new_value(label_of(self._value))
            self._turn.steps_aside = True
        else:
            return True
        return False

    async def _write(self) -> None:
        """Write the key and start a validity period. Raises ConditionFailed if the key is taken or was deleted."""
        while not self.is_ended:
            sent_at = self._machine.monotonic()
            try:
                self._version = await self._store.put(
                    self.key, self._value, ttl=self._ttl, if_version=self._version, timeout=self._call_s
                )
            except ConditionFailed as conflict:
                if conflict.value != self._value:
                    raise
                # An earlier write of this value took effect unnoticed. When its TTL began is unknown, so write again.
                self._version = conflict.version
            else:
                self.error = None
                # A late reply must not make `held` true again: the holder may have seen it false and stopped its work.
                if self.phase is AcquisitionPhase.WAITING or self.held:
                    self._valid_until = sent_at + _USABLE * self._ttl
                    self.timers.record_success()
                return

    def hand_over(self) -> tuple[int, bytes, float]:
        """Leave the key that `contend` has taken to another process.

        Returns the fencing token, the key's value, and the rest of the validity period in seconds.
        """
        assert self._hands_over
        assert not self._in_doubt
        self._enter(AcquisitionPhase.HANDED_OVER)
        valid_s = max(self._valid_until - self._machine.monotonic(), 0.0)
        self.token, self._version = self._version, 0  # Without a version, a later `end` deletes nothing.
        self._stop()
        self._turn.leave()
        return self.token, self._value, valid_s

    # Holding.

    def hold(self, on_lost: Callable[[], None]) -> None:
        """Start renewing the key that `contend` has taken."""
        loop = asyncio.get_running_loop()
        self.token = self._version
        self._enter(AcquisitionPhase.HOLDING)
        self.timers.expect(self._machine.monotonic())  # The application may block before the renewer's first step.
        # The renewer is not a task of `Background`, which a closing client would cancel without telling the holder.
        # After a close, the renewer runs on until its next renewal fails, and then reports the loss.
        self._renewer = asyncio.create_task(self._renew(on_lost), name=RENEWER_NAME)
        self._renewer.add_done_callback(lambda _: self.timers.expect())  # It may be cancelled from outside.
        self._tasks += [self._renewer, loop.call_later(_WATCH_AFTER_S, self._start_watch, on_lost)]
        self._hand_over_strays(except_for=self.key)
        # A lock's holder stays first in the queue for a moment. If it left now, the next waiter would spend a failed
        # write and a watch on a lock that is often released at once. A semaphore's holder leaves now, because another
        # slot may be free.
        self._tasks.append(loop.call_later(FIRST_ASKS_S if len(self._keys) == 1 else 0, self._turn.leave))

    async def _renew(self, on_lost: Callable[[], None]) -> None:
        loss = "it could not be renewed in time"
        while self.held:
            due_in_s = self._valid_until - (_USABLE - _RENEW_AFTER) * self._ttl - self._machine.monotonic()
            sleep_s = max(due_in_s, min(_RETRY_S, self._call_s / 4))
            self.timers.expect(self._machine.monotonic() + sleep_s)
            try:
                async with asyncio.timeout(self._valid_until - self._machine.monotonic()):
                    await asyncio.sleep(sleep_s)
                    self.timers.expect(self._valid_until)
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
        # The watch starts after the key was written, so no event is older than that write. Any other value therefore
        # proves a loss, and cannot be the previous holder's.
        with contextlib.suppress(PaxosKVError):  # If the watch fails, the next renewal still detects a loss.
            async with contextlib.aclosing(self._store.watch(self.key)) as events:
                async for event in events:
                    if event.value != self._value and self.held:
                        self.error = None
                        self._lose(_change_of(event.value), on_lost)

    def _lose(self, loss: str, on_lost: Callable[[], None]) -> None:
        """End the validity period and tell the holder."""
        if self.phase is not AcquisitionPhase.HOLDING:
            return  # `_stop` has cancelled the caller, but a call that swallows the cancellation lets it run on.
        self.loss = loss
        self._enter(AcquisitionPhase.LOST)
        self._stop()
        self._turn.leave()
        on_lost()

    async def wait_ended(self, timeout: float | None) -> None:
        """Wait until the key is no longer renewed by this process."""
        if self._renewer is not None and not self.is_inherited:
            await asyncio.wait([self._renewer], timeout=timeout)

    # Ending.

    def end(self) -> asyncio.Task[None]:
        """Stop waiting or holding, and start the clean-up."""
        if self._removal is None:
            if self.phase is AcquisitionPhase.WAITING:
                self._enter(AcquisitionPhase.WITHDRAWN)
            elif not self.is_ended:  # An earlier call may have failed to start the clean-up.
                self._enter(AcquisitionPhase.RELEASED if self.held else AcquisitionPhase.FORFEITED)
            self._removal = self._background.finish(self._remove())
            self._stop()
        return self._removal

    def _stop(self) -> None:
        self._valid_until = 0.0
        self.timers.expect()
        for task in self._tasks:
            task.cancel()
        self._tasks.clear()

    async def _remove(self) -> None:
        # Leave the queue before the delete, so that the next waiter does not wait for the delete's round trip. That
        # waiter's write normally still arrives after the delete: it takes three hops (to the queue, to the waiter, to
        # the key) against one. If the write arrives first, its condition fails and the waiter watches the key.
        self._turn.leave()
        try:
            if self._taking is not None and not self._taking.done():
                await asyncio.wait([self._taking])
            if self._version:
                was_own = await delete_own(self._store, self.key, self._value, self._version, self._call_s)
                if not was_own and self.phase is AcquisitionPhase.RELEASED:
                    self._enter(AcquisitionPhase.FORFEITED)
        except PaxosKVError:
            self.is_left_behind = True
            self._abandon_key()
        finally:
            self._hand_over_strays()

    def _abandon_key(self) -> None:
        """Note that `key` may keep this acquisition's value, so that `Strays` will delete it."""
        if self._version:
            self._in_doubt.setdefault(self.key, False)
            self._version = 0

    def _hand_over_strays(self, except_for: bytes = b"") -> None:
        for key in [key for key in self._in_doubt if key != except_for]:
            self._store._strays.add(self._store, key, self._value, self._ttl, self._in_doubt.pop(key))


def _change_of(value: bytes | None) -> str:
    return "its key was deleted or has expired" if value is None else "its key was overwritten"
