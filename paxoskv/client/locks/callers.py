"""Decides whose acquisition a release may end, when several tasks or threads share a lock or election object.

Any caller may release the object's acquisition, because one thread may acquire a lock and another finish the work. But
the `release` in `try: acquire() ... finally: release()` also runs after a failed `acquire`, and must not free the lock
of the caller that got it. Hence two rules:

1. After a caller's attempt has failed, its next release ends only an acquisition of its own, and never that of a block.
2. A `with` block releases only its own acquisition, and learns if another caller has released that.

A task that a caller starts inherits its context. Such a helper may release the lock of the block in which it was
started. Once it has ended, what it has acquired belongs to that block, or to the caller after whose failed attempt it
was started. The end of a job in a thread pool cannot be seen reliably, so a lock that such a job leaves behind stays.

The caller is whoever calls the method, not whoever runs the coroutine: `shield` and `create_task` run it in another
task. So the methods are plain functions that identify the caller and return a coroutine.
An attempt counts as failed until it has succeeded, because it may be cancelled before it starts.

The blocking client uses this class from its callers' threads. It takes no locks, because a signal handler may release.
"""

import asyncio
import threading
import weakref
from contextvars import ContextVar
from dataclasses import dataclass
from typing import Any, Final

from paxoskv.client.mistakes import log_mistake


class _Thread:
    """A caller outside asyncio."""

    def __init__(self) -> None:
        self.ident = threading.get_ident()


# Unlike a thread-local variable, this tells greenlets apart even if threads are not patched, and it does not carry one
# job's failure over to the next job that `asyncio.to_thread` gives to the same thread.
_THREAD: Final[ContextVar[_Thread | None]] = ContextVar("paxoskv lock caller", default=None)
# These are weak, because a context outlives the locks that it has used.
_BLOCKS: Final[ContextVar[tuple[weakref.ref[Block], ...]]] = ContextVar("paxoskv lock blocks", default=())
_LAST_ATTEMPT: Final[ContextVar[weakref.ref[Attempt] | None]] = ContextVar("paxoskv lock attempt", default=None)

Caller = asyncio.Task[Any] | _Thread


def current_caller() -> Caller:
    """Return the running task, or else an object that stands for this thread or greenlet."""
    loop = asyncio._get_running_loop()
    if loop is not None and (task := asyncio.current_task(loop)) is not None:
        return task
    thread = _THREAD.get()
    if thread is None or thread.ident != threading.get_ident():  # A thread may have a copy of another one's context.
        _THREAD.set(thread := _Thread())
    return thread


class Attempt:
    """One call of `acquire` or `campaign`."""

    def __init__(self, caller: Caller) -> None:
        self.caller = weakref.ref(caller)
        """Weak, so that a lock does not keep a finished task and its result alive."""
        self.blocks = _BLOCKS.get()
        """The blocks in which the caller is, or was started."""
        previous = (last := _LAST_ATTEMPT.get()) and last()
        self.follows: weakref.ref[Attempt] | None = previous.follows if previous and previous.is_by(caller) else last
        """The last attempt of whoever started the caller."""
        self.has_succeeded = False
        self.is_released = False
        """Whether a release has chosen this attempt."""
        self.is_released_by_other = False
        """Whether the first such release came from another caller."""

    def is_by(self, caller: Caller) -> bool:
        """Whether this caller has made the attempt."""
        return self.caller() is caller

    @property
    def has_caller_ended(self) -> bool:
        """Whether the caller was a helper that has ended, and has left the lock to whoever started it."""
        caller = self.caller()
        return caller is None or (isinstance(caller, asyncio.Task) and caller.done())

    def mark_released(self, is_by_other: bool = False) -> bool:
        """Record a release, and return whether it is the first."""
        if self.is_released:
            return False
        self.is_released, self.is_released_by_other = True, is_by_other
        return True


@dataclass(slots=True, weakref_slot=True, eq=False)
class Block:
    """An open `with` or `async with` block."""

    first: Attempt
    """The attempt with which its caller has entered it."""
    attempt: Attempt
    """The latest successful attempt of its caller, which may release and acquire again inside the block."""
    task: asyncio.Task[Any] | None
    """The task to cancel if the lock is lost. A blocking client's block has none."""
    is_cancelled: bool = False


class Callers:
    """The callers of one lock or election object."""

    def __init__(self) -> None:
        self.latest: Attempt | None = None
        """The attempt that started the object's latest acquisition. A refused attempt starts none."""
        self._failed: weakref.WeakKeyDictionary[Caller, Attempt] = weakref.WeakKeyDictionary()
        """Each caller's last attempt, if that has not succeeded and the caller has not released since."""
        self._blocks: list[Block] = []
        """There are several only if a caller enters a block after another block's lock has been released."""

    def begin_attempt(self) -> Attempt:
        """Record an attempt of the current caller."""
        attempt = Attempt(current_caller())
        _LAST_ATTEMPT.set(weakref.ref(attempt))
        self.record_failure(attempt)
        return attempt

    def record_failure(self, attempt: Attempt) -> None:
        """Keep the caller's next release from ending another caller's acquisition."""
        if (caller := attempt.caller()) is not None:
            self._failed[caller] = attempt

    def record_success(self, attempt: Attempt) -> None:
        """Record that the attempt's caller has the lock."""
        attempt.has_succeeded = True
        if (caller := attempt.caller()) is not None:
            self._failed.pop(caller, None)
            for block in self._blocks_of(caller):
                block.attempt = attempt

    def choose_release(self, caller: Caller, shown: str, is_in_use: bool) -> Attempt | None:
        """Return the attempt that this caller's release ends, if any. `shown` names the object in the log."""
        attempt, failed = self.latest, self._failed.pop(caller, None)
        if attempt is None:
            return None
        self._adopt_from_helper()
        blocks = [block for block in self._blocks.copy() if block.attempt is attempt]
        is_retry = failed is not None and attempt.follows == weakref.ref(failed) and attempt.has_caller_ended
        is_own = attempt.is_by(caller) or is_retry
        if failed is not None and not is_retry and (blocks or not is_own):
            if is_in_use:
                log_mistake(
                    f"{shown} was not released: this caller's last attempt has failed, and the same object is in use "
                    "elsewhere. Give each task or thread an object of its own"
                )
            return None
        # If a helper has entered the block and ended, nothing tells the block's owner from other callers.
        is_inside = any([weakref.ref(block) in _BLOCKS.get() or block.first.has_caller_ended for block in blocks])
        attempt.mark_released(is_by_other=not (is_own or is_inside))
        return attempt

    def enter_block(self, attempt: Attempt, task: asyncio.Task[Any] | None = None) -> None:
        """Open a block for a successful attempt."""
        self._blocks.append(block := Block(attempt, attempt, task))
        _BLOCKS.set((*[each for each in _BLOCKS.get() if each()], weakref.ref(block)))

    def exit_block(self) -> Block:
        """Close the current caller's innermost block. A framework may end a block elsewhere; then close the oldest."""
        self._adopt_from_helper()
        block = next(reversed(self._blocks_of(current_caller()) or self._blocks[:1]), None)
        if block is None:
            # `ExitStack.push` exits a lock that was acquired without a block.
            attempt = self.latest or Attempt(current_caller())
            return Block(attempt, attempt, None)
        self._blocks.remove(block)
        return block

    def cancel_block(self) -> None:
        """Cancel the task that is in a block of the latest acquisition, unless that has been done."""
        self._adopt_from_helper()
        block = next((each for each in reversed(self._blocks) if each.attempt is self.latest), None)
        if block is not None and block.task is not None and not block.is_cancelled:
            block.is_cancelled = block.task.cancel()

    def _adopt_from_helper(self) -> None:
        """Give a block that has released its lock the acquisition that one of its helpers has left behind."""
        latest = self.latest
        if latest is not None and latest.has_succeeded and latest.has_caller_ended:
            for block in self._blocks.copy():
                if weakref.ref(block) in latest.blocks and not block.attempt.is_released_by_other:
                    block.attempt = latest

    def _blocks_of(self, caller: Caller) -> list[Block]:
        return [block for block in self._blocks.copy() if block.first.is_by(caller)]
