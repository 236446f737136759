"""Locks and semaphores as an application sees them. Each call of `acquire` creates an `Acquisition`."""

import asyncio
import contextlib
import inspect
import math
import sys
from collections.abc import Callable, Coroutine
from types import TracebackType
from typing import Any, Final, Self

from paxoskv.client.arguments import Data, Seconds, as_seconds, bytes_of, key_text, lifetime_ms_of
from paxoskv.client.fence import Fence
from paxoskv.client.locks.acquisition import Acquisition, AcquisitionPhase, LockStore, is_foreign, label_of
from paxoskv.client.locks.callers import Attempt, Caller, Callers, current_caller
from paxoskv.client.mistakes import AsyncOnly, log_dropped, log_mistake
from paxoskv.client.nodes.routing import CLOSED
from paxoskv.client.stalls import stall_note
from paxoskv.core.errors import BadRequest, ClientClosed, LockLost, LockTimeout, NotReached, PaxosKVError, Unavailable
from paxoskv.wire.net.machine import current_machine

LIMIT_MAX: Final = 1024

_TTL_S_MIN: Final = 0.1
# A timeout limits the wait for other holders. If it also cut short the attempt on a free lock, a timeout below one
# round trip could never succeed. So that attempt always gets the time for two slow round trips, and for passing over a
# failed node. With a timeout of 0 there is no second attempt, so it also gets the time to elect a Raft leader.
_FAILOVER_S: Final = 0.25
_ATTEMPT_S_MAX: Final = 4.0
_SINGLE_ATTEMPT_S_MIN: Final = 1.0
_ATTEMPT_PARTS: Final = 4
# Maximum time that a cancelled `acquire` waits for its clean-up. The lock is then normally free when the caller goes
# on.
_CLEANUP_S: Final = 0.1
# Bounds of the doubling interval at which a waiter checks whether the lock's key holds application data by mistake.
_INSPECT_S_MIN: Final = 5.0
_INSPECT_S_MAX: Final = 60.0
# An election's label is its leader's value, which may be long.
_LABEL_BYTES_SHOWN: Final = 100


class LockUnavailable(LockTimeout, Unavailable):
    """The timeout ended while the lock's key could not be written."""


class LockNotReached(LockTimeout, NotReached):
    """The timeout ended while no node could be reached."""


class Lock(AsyncOnly):
    """A self-renewing lock, from `Client.lock()`. It is not reentrant, and each task needs its own object.

    `async with` acquires the lock, gives the lock itself to `as`, and releases it at the end. If the lock is lost
    inside the block, or another task releases it, the block is cancelled and raises `LockLost`. To handle a loss
    yourself, use `acquire()`, `wait_lost()` and `release()` instead.

    The client renews a held lock every third of its TTL. The lock is lost if its key is deleted or overwritten, or if
    no renewal succeeds for 90% of the TTL. Any call may be cancelled: the client then removes what it has written.
    If a held lock's object is garbage collected, the client logs a warning, and renews the lock until it closes.
    """

    _noun = "lock"

    def __init__(
        self,
        store: LockStore,
        name: Data,
        ttl: Seconds,
        timeout: Seconds | None,
        label: bytes = b"",
        *,
        names_process: bool = False,
    ) -> None:
        ttl = as_seconds(ttl)
        if lifetime_ms_of(ttl) is None or ttl < _TTL_S_MIN:
            raise BadRequest(f"the {self._noun}'s ttl must be at least {_TTL_S_MIN} seconds, not {ttl!r}")
        self._timeout = math.inf if timeout is None else self._seconds_of(timeout)
        self.name: bytes = bytes_of(name, "key")
        """The lock's key."""
        self.token: int = 0
        """The fencing token of the latest acquisition, or 0. It exceeds those of all earlier holders of the slot."""
        self.slot: int = 0
        """The slot of the latest acquisition, from 0 to the limit minus one. A lock has only slot 0."""
        self._store = store
        self._keys = [self.name]
        self._ttl = ttl
        self._label = None if names_process else label
        """What the key's value says about the holder. None stands for the name of the process that acquires it."""
        self._acquisition: Acquisition | None = None
        """The latest acquisition. `acquire` refuses to start another until this one has ended."""
        self._callers = Callers()

    def __del__(self, is_finalizing: Callable[[], bool] = sys.is_finalizing) -> None:  # `sys` may be gone at exit.
        if not is_finalizing() and (acquisition := getattr(self, "_acquisition", None)) and acquisition.is_renewed:
            log_dropped(self._shown, "released")

    def _seconds_of(self, timeout: Seconds) -> float:
        timeout = as_seconds(timeout)
        if not (isinstance(timeout, int | float) and timeout >= 0):
            raise BadRequest(f"the {self._noun}'s timeout is None or a number of seconds from 0 up, not {timeout!r}")
        return timeout

    @property
    def held(self) -> bool:
        """Whether the lock is still held, by this process's clock. This turns false at once after a long pause."""
        return self._acquisition is not None and self._acquisition.held

    @property
    def loss(self) -> LockLost | None:
        """The `LockLost` error, with the reason, if the latest acquisition was lost before its release."""
        return self.lost_error() if self._acquisition is not None and self._acquisition.is_lost else None

    @property
    def _is_in_use(self) -> bool:
        return self._acquisition is not None and not self._acquisition.is_ended

    @inspect.markcoroutinefunction
    def acquire(self, *, timeout: Seconds | None = None) -> Coroutine[Any, Any, int]:
        """Wait for the lock. Unlike `threading.Lock`, it raises an error at the timeout instead of returning `False`.

        Waiters are served in order of arrival while no node fails. An outage is waited out like another holder. An
        attempt on a lock that may be free is not cut short, so a very short timeout can be exceeded.

        Any value in the key counts as a holder, since it may be a Redis client's lock. If no lock of this library has
        written the value, a wait of over 5 s logs a warning.

        Args:
            timeout: Seconds to wait, or `None` for the `timeout` that the lock was created with. 0 makes one attempt,
                and `math.inf` waits without limit.

        Returns:
            The fencing token, which is also stored in `token`.

        Raises:
            LockTimeout: The timeout ended, or another task called `release()` during the wait. The message names the
                holder's host and process id, if the waiter has learned them.
            BadRequest: This object is already waiting, or was acquired and not released. A lost lock must also be
                released before it is acquired again.
        """
        return self._acquire(self._callers.begin_attempt(), timeout)

    async def _acquire(self, attempt: Attempt, timeout: Seconds | None = None) -> int:
        seconds = None if timeout is None else self._seconds_of(timeout)
        if self._is_in_use:
            raise BadRequest(f"this {self._noun} object is already in use; release it first, or create another")
        self._callers.latest = attempt
        acquisition = await self._take_key(seconds)
        acquisition.hold(self._callers.cancel_block)
        self._callers.record_success(attempt)
        self.token, self.slot = acquisition.token, self._keys.index(acquisition.key)
        return self.token

    async def _take_key(self, timeout: float | None = None, hands_over: bool = False) -> Acquisition:
        """Return a new acquisition that has written a key. The caller must hold it or hand it over at once."""
        self._store._start()
        label = current_machine().process_name().encode() if self._label is None else self._label
        acquisition = self._acquisition = Acquisition(self._store, self._keys, self._ttl, label, hands_over)
        try:
            await self._wait_for(acquisition, self._timeout if timeout is None else timeout)
        except asyncio.CancelledError:
            await asyncio.wait([acquisition.end()], timeout=_CLEANUP_S)
            raise
        except Exception:
            acquisition.end()
            raise
        return acquisition

    async def _wait_for(self, acquisition: Acquisition, timeout: float) -> None:
        """Return once the acquisition has written a key and is still WAITING. Otherwise raise."""
        contending = acquisition.contend(waits=timeout > 0)
        loop = asyncio.get_running_loop()
        began, attempt_s = loop.time(), min(_FAILOVER_S + 2 * self._store._router.slow_write_s(), _ATTEMPT_S_MAX)
        if not timeout:
            attempt_s = max(attempt_s, _SINGLE_ATTEMPT_S_MIN)
        # Split the attempt's time into several waits, so that a pause of this process uses up only one of them.
        for _ in range(_ATTEMPT_PARTS if timeout < math.inf else 0):
            if contending.done() or (timeout and (acquisition.has_seen_holder or acquisition.was_behind)):
                break
            await asyncio.wait([contending], timeout=attempt_s / _ATTEMPT_PARTS)
        if not contending.done():
            left_s = began + timeout - loop.time()
            if left_s > _INSPECT_S_MIN:
                await asyncio.wait([contending], timeout=_INSPECT_S_MIN)
                left_s = began + timeout - loop.time()
                if not contending.done():
                    inspection = self._store._background.start(self._warn_of_data(acquisition))
                    contending.add_done_callback(lambda _: inspection.cancel())
            if not contending.done():
                await asyncio.wait([contending], timeout=None if left_s == math.inf else left_s)
        is_taken = contending.done() and not contending.cancelled() and contending.result()
        if self._store._background.is_closing:
            raise ClientClosed(CLOSED)
        if acquisition.is_ended:
            raise LockTimeout(f"the wait for {self._shown} was given up")
        if not is_taken:
            note = stall_note(loop.time() - began - max(timeout, attempt_s))
            kind, text = self._explain_timeout(acquisition, timeout, max(timeout, loop.time() - began))
            cause = acquisition.obstacle
            if kind is LockTimeout and not acquisition.has_seen_holder:
                acquisition.end()
                await self._read_holder(acquisition, attempt_s)
            raise kind(f"{text}{self._describe_holder() if kind is LockTimeout else ''}{note}") from cause

    async def _read_holder(self, acquisition: Acquisition, timeout: float | None = None) -> None:
        """Try to learn the holder. Only the first waiter in the queue watches the key, so the others must read it."""
        if acquisition.was_behind and not acquisition.has_seen_holder:
            with contextlib.suppress(PaxosKVError):
                acquisition.holder = (await self._store.get(self.name, timeout=timeout)).value

    async def _warn_of_data(self, acquisition: Acquisition) -> None:
        """Log a warning once the lock's key is seen to have a value that no lock has written."""
        seconds = _INSPECT_S_MIN
        await self._read_holder(acquisition)
        while not is_foreign(acquisition.holder):
            await asyncio.sleep(seconds)
            seconds = min(2 * seconds, _INSPECT_S_MAX)
            await self._read_holder(acquisition)
        log_mistake(
            f"still waiting for {self._shown}: its key has a value that no paxoskv lock has written. The wait lasts "
            f"until that key is deleted or expires. If the key holds data, give the {self._noun} a key of its own"
        )

    def _explain_timeout(
        self, acquisition: Acquisition, timeout: float, waited_s: float
    ) -> tuple[type[LockTimeout], str]:
        failed = f"{self._shown} was not acquired within {round(waited_s, 1) or timeout:g} s"
        if not any([link.connection for link in self._store._router.links]):
            return LockNotReached, f"{failed}: {self._store._router.unreachable(round(waited_s, 1))}"
        if acquisition.obstacle is None and acquisition.has_seen_holder:
            return LockTimeout, f"{self._shown} is still taken after {timeout:g} s"
        if acquisition.obstacle is None and acquisition.was_behind:
            return LockTimeout, f"{failed}: a new holder or other waiters were ahead"
        return LockUnavailable, f"{failed}: {acquisition.obstacle or 'no answer came from a majority of its replicas'}"

    def _describe_holder(self) -> str:
        """Return a suffix for a message about the latest wait, or "" if nothing is known."""
        value = None if self._acquisition is None else self._acquisition.holder
        if is_foreign(value):
            return "; its key has a value that no lock has written"
        if not (label := label_of(value or b"")):
            return ""
        return f"; {'its' if len(self._keys) == 1 else 'one'} holder is {key_text(label[:_LABEL_BYTES_SHOWN])}"

    async def wait_lost(self, timeout: Seconds | None = None) -> bool:
        """Wait until the lock is lost or released. If it is not held, return at once.

        Args:
            timeout: Seconds to wait. `None` waits without limit.

        Returns:
            `True` if the lock is not held, or `False` if it is still held at the timeout.
        """
        if self._acquisition is not None:
            await self._acquisition.wait_ended(None if timeout is None else as_seconds(timeout))
        return not self.held

    @inspect.markcoroutinefunction
    def release(self) -> Coroutine[Any, Any, bool]:
        """Give up the lock, or the wait for it. Releasing a lock that is not held is not an error.

        This raises nothing in an outage. If it is cancelled or no node answers, the client goes on trying until it
        closes. After that, the TTL frees the lock.

        Any task or thread may release the lock. But after a caller's `acquire()` has raised, its next `release()`
        leaves another caller's lock or wait alone. So it is safe in the `finally` block of the function that has called
        `acquire()`, but not if only `acquire()` runs in a helper task or thread, as with `asyncio.to_thread`.

        Returns:
            Whether the lock was held until now. After an acquisition, `False` means that the lock was lost or had
            already been released. It is also `False` if the lock was left to another caller.
        """
        return self._release_as(current_caller())

    async def _release_as(self, caller: Caller) -> bool:
        return await self._release(self._choose_release(caller))

    def _choose_release(self, caller: Caller) -> Attempt | None:
        return self._callers.choose_release(caller, self._shown, self._is_in_use)

    async def _release(self, attempt: Attempt | None) -> bool:
        acquisition = self._acquisition
        if acquisition is None or (removal := self._abandon(attempt)) is None:
            return False
        await asyncio.wait([removal])
        return acquisition.phase is AcquisitionPhase.RELEASED

    def _abandon(self, attempt: Attempt | None) -> asyncio.Task[None] | None:
        """Start to end an attempt's acquisition, without suspending. Returns the clean-up task, if any."""
        acquisition = self._acquisition
        if attempt is None or attempt is not self._callers.latest:
            return None
        if acquisition is None or acquisition.is_ended or acquisition.is_inherited:
            return None
        if attempt.is_released_by_other:
            self._callers.cancel_block()
        return acquisition.end()

    def lost_error(self, attempt: Attempt | None = None) -> LockLost:
        """Return the error that ends a block whose lock was lost. Applications use `loss`.

        :meta private:
        """
        if attempt is not None and attempt.is_released_by_other:
            return LockLost(f"{self._shown} was lost: another task or thread released it")
        acquisition = self._acquisition
        reason = (acquisition and acquisition.loss) or "it could not be renewed in time, or its key was changed"
        if acquisition is not None and acquisition.is_inherited:
            reason = "this process is a fork of the one that acquired it"
        cause = None if acquisition is None else acquisition.error
        note = "" if acquisition is None or acquisition.is_inherited else acquisition.timers.note
        error = LockLost(f"{self._shown} was lost: {reason}" + ("" if cause is None else f": {cause}") + note)
        error.__cause__ = cause
        return error

    @property
    def _shown(self) -> str:
        return f"{self._noun} {key_text(self.name)}"

    def _fence(self) -> Fence:
        return Fence(self._store, self._shown, self._acquisition if self.held else None, self._ttl)

    async def __aenter__(self) -> Self:
        await self._acquire(attempt := self._callers.begin_attempt())
        self._callers.enter_block(attempt, asyncio.current_task())
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        block = self._callers.exit_block()
        attempt = block.attempt
        # As in `asyncio.timeout`, a cancellation from elsewhere propagates, and is not replaced by `LockLost`.
        is_own_cancel = block.is_cancelled and block.task is not None and not block.task.uncancel()
        is_lost = not await self._release(attempt) if attempt.mark_released() else attempt.is_released_by_other
        if is_lost and (kind is None or (is_own_cancel and kind is asyncio.CancelledError)):
            raise self.lost_error(attempt)


class Semaphore(Lock):
    """One of `limit` locks that share a queue, from `Client.semaphore()`. It has all the members of a `Lock`.

    Slot 0 is the key `name`, slot 1 the key `name#1`, and so on. Fencing tokens rise within a slot, but cannot be
    compared across slots.
    """

    _noun = "semaphore"

    def __init__(self, store: LockStore, name: Data, limit: int, ttl: Seconds, timeout: Seconds | None) -> None:
        super().__init__(store, name, ttl, timeout, names_process=True)
        if type(limit) is not int or not 1 <= limit <= LIMIT_MAX:
            raise BadRequest(f"a semaphore's limit is a whole number from 1 to {LIMIT_MAX:,}, not {limit!r}")
        if not self.name:
            raise BadRequest("a semaphore's name cannot be empty")
        self.limit: int = limit
        """The number of slots."""
        self._keys += [b"%s#%d" % (self.name, slot) for slot in range(1, limit)]
