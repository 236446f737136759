"""Locks, semaphores and elections of the blocking client. Its background thread renews them."""

import contextlib
import inspect
from collections.abc import Callable, Coroutine, Generator
from types import TracebackType
from typing import Any, Final, Self

from paxoskv.client.arguments import Data, Seconds
from paxoskv.client.blocking.loop_thread import LoopThread
from paxoskv.client.blocking.watch import BlockingWatch
from paxoskv.client.fence import Fence
from paxoskv.client.locks.callers import Attempt, current_caller
from paxoskv.client.locks.election import Election, Terms, published
from paxoskv.client.locks.lock import Lock, Semaphore
from paxoskv.client.locks.once import PeriodicJob, check_outcome
from paxoskv.core.errors import BadRequest, ClientClosed, LockLost, PaxosKVError

ASYNC_JOB: Final = "the blocking client cannot run an async job; give a plain function, or use paxoskv.connect()"


def _run_or_abandon[T](
    thread: LoopThread,
    call: Coroutine[Any, Any, T],
    target: Lock | Election,
    attempt: Attempt | None,
    is_open_ended: bool = False,
) -> T:
    """Run a call, and end the attempt if it is interrupted.

    An interrupt may come before the call has begun or after it has ended, when cancelling it does nothing.
    """
    try:
        return thread.run(call, is_open_ended)
    except PaxosKVError:
        raise
    except BaseException:
        thread.post(target._abandon, attempt)
        with contextlib.suppress(PaxosKVError):
            thread.run(thread.client._background.wait_for_cleanups())  # The process may be about to exit.
        raise


def _run_attempt[T](thread: LoopThread, call: Coroutine[Any, Any, T], target: Lock | Election, attempt: Attempt) -> T:
    """Run an `acquire` or a `campaign`. If it raises, it has failed, even if it had succeeded on the loop."""
    try:
        return _run_or_abandon(thread, call, target, attempt, is_open_ended=True)
    except BaseException:
        target._callers.record_failure(attempt)
        raise


class BlockingLock:
    """A lock, from `BlockingClient.lock()`. See `Lock`. Each thread needs its own object.

    A `with` block cannot be interrupted when the lock is lost, so check `held` during long work. The block raises
    `LockLost` at its end, unless it is already raising another exception. A release by another thread counts as a
    loss.
    """

    def __init__(self, thread: LoopThread, lock: Lock, client: object = None) -> None:
        self.name: bytes = lock.name
        """See `Lock.name`."""
        self._client = client
        """The blocking client, which would close if it were collected."""
        self._thread = thread
        self._lock = lock

    @property
    def token(self) -> int:
        """See `Lock.token`."""
        return self._lock.token

    @property
    def slot(self) -> int:
        """See `Lock.slot`."""
        return self._lock.slot

    @property
    def held(self) -> bool:
        """See `Lock.held`."""
        return self._lock.held

    @property
    def loss(self) -> LockLost | None:
        """See `Lock.loss`."""
        return self._lock.loss

    def acquire(self, *, timeout: Seconds | None = None) -> int:
        """See `Lock.acquire`."""
        return self._acquire(self._lock._callers.begin_attempt(), timeout)

    def _acquire(self, attempt: Attempt, timeout: Seconds | None = None) -> int:
        return _run_attempt(self._thread, self._lock._acquire(attempt, timeout), self._lock, attempt)

    def wait_lost(self, timeout: Seconds | None = None) -> bool:
        """See `Lock.wait_lost`."""
        return self._thread.run(self._lock.wait_lost(timeout), is_open_ended=True)

    def release(self) -> bool:
        """See `Lock.release`."""
        attempt = self._lock._choose_release(current_caller())
        return attempt is not None and self._release(attempt)

    def _release(self, attempt: Attempt) -> bool:
        with contextlib.suppress(ClientClosed):
            return _run_or_abandon(self._thread, self._lock._release(attempt), self._lock, attempt)
        return self.held

    def _fence(self) -> Fence:
        return self._lock._fence()

    def __enter__(self) -> Self:
        self._acquire(attempt := self._lock._callers.begin_attempt())
        self._lock._callers.enter_block(attempt)
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        attempt = self._lock._callers.exit_block().attempt
        is_lost = not self._release(attempt) if attempt.mark_released() else attempt.is_released_by_other
        if is_lost and kind is None:
            raise self._lock.lost_error(attempt)


def run_once(periodic: PeriodicJob, lock: BlockingLock, job: Callable[[BlockingLock], object]) -> bool:
    """The blocking form of `PeriodicJob.run`, in which the job runs on the calling thread."""
    thread = lock._thread
    if thread.run(periodic.has_run()):
        return False

    def record_result(error: BaseException | None = None) -> None:
        with contextlib.suppress(ClientClosed):  # The job has closed the client, or this is a child that it forked.
            thread.run(periodic.record_result(lock.held, error))

    with periodic.keeping_outcome(), lock:
        if not thread.run(periodic.claim(lock)):
            return False
        try:
            if not lock.held:
                raise lock._lock.lost_error()
            if inspect.iscoroutine(outcome := check_outcome(job(lock))):
                outcome.close()
                raise BadRequest(ASYNC_JOB)
        except BaseException as error:
            record_result(error)
            raise
        record_result()
    return True


class BlockingSemaphore(BlockingLock):
    """A semaphore, from `BlockingClient.semaphore()`. See `Semaphore`. It has all the members of a `BlockingLock`."""

    def __init__(self, thread: LoopThread, semaphore: Semaphore, client: object = None) -> None:
        super().__init__(thread, semaphore, client)
        self.limit: int = semaphore.limit
        """See `Semaphore.limit`."""


class BlockingElection:
    """A candidate or observer, from `BlockingClient.election()`. See `Election`."""

    def __init__(self, thread: LoopThread, election: Election, client: object = None) -> None:
        self.name: bytes = election.name
        """See `Election.name`."""
        self._client = client
        self._thread = thread
        self._election = election

    @property
    def is_leader(self) -> bool:
        """See `Election.is_leader`."""
        return self._election.is_leader

    def campaign(self, value: Data = b"", *, timeout: Seconds | None = None) -> BlockingLock:
        """See `Election.campaign`."""
        attempt = self._election._callers.begin_attempt()
        campaign = self._election._campaign(attempt, value, timeout)
        return BlockingLock(self._thread, _run_attempt(self._thread, campaign, self._election, attempt), self._client)

    def resign(self) -> None:
        """See `Election.resign`."""
        attempt = self._election._choose_release(current_caller())
        _run_or_abandon(self._thread, self._election._resign(attempt), self._election, attempt)

    def _fence(self) -> Fence:
        return self._election._fence()

    def leader(self) -> bytes | None:
        """See `Election.leader`."""
        return self._thread.run(self._election.leader())

    def observe(self) -> BlockingObserver:
        """See `Election.observe`. The result is a generator for `for`, and any thread may end it with `close`."""
        return BlockingObserver(BlockingWatch(self._thread, self._thread.client.watch(self.name)))


class BlockingObserver(Generator[bytes | None]):
    """From `BlockingElection.observe`. It goes on after an interrupt, and any thread may close it."""

    def __init__(self, events: BlockingWatch) -> None:
        self._events = events
        self._terms = Terms()

    def send(self, value: None) -> bytes | None:
        """Wait for the next change of term."""
        while not self._terms.is_new(event := next(self._events)):
            pass
        return published(event.value)

    def throw(self, kind: Any, error: Any = None, traceback: Any = None) -> bytes | None:
        """Stop observing and raise the exception, as a generator does."""
        self._events.close()
        return super().throw(kind, error, traceback)
