"""Locks and elections of the blocking client. Its background thread renews them."""

import contextlib
from collections.abc import Generator
from types import TracebackType

from paxoskv.client.arguments import Data
from paxoskv.client.coordination.election import Election
from paxoskv.client.coordination.lock import Lock
from paxoskv.client.loop_thread import LoopThread
from paxoskv.core.errors import ClientClosed, PaxosKVError


class BlockingLock:
    """See `paxoskv.Lock`. A ``with`` block cannot be interrupted, so check `held`. LockLost comes at its end."""

    def __init__(self, thread: LoopThread, lock: Lock) -> None:
        self.name = lock.name
        self._thread = thread
        self._lock = lock
        self._is_released = False

    @property
    def token(self) -> int:
        """See `Lock.token`."""
        return self._lock.token

    @property
    def held(self) -> bool:
        """See `Lock.held`."""
        return self._lock.held

    def acquire(self) -> int:
        """See `Lock.acquire`."""
        self._is_released = False
        try:
            return self._thread.run(self._lock.acquire())
        except PaxosKVError:
            raise
        except BaseException:
            self.release()  # The interrupt may have come just after the lock was taken.
            raise

    def wait_lost(self, timeout: float | None = None) -> bool:
        """See `Lock.wait_lost`."""
        return self._thread.run(self._lock.wait_lost(timeout))

    def release(self) -> bool:
        """See `Lock.release`."""
        self._is_released = True
        with contextlib.suppress(ClientClosed):
            return self._thread.run(self._lock.release())
        return self.held

    def __enter__(self) -> "BlockingLock":
        self.acquire()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        if not self._is_released and not self.release() and kind is None:
            raise self._lock.lost_error()


class BlockingElection:
    """See `paxoskv.Election`."""

    def __init__(self, thread: LoopThread, election: Election) -> None:
        self.name = election.name
        self._thread = thread
        self._election = election

    @property
    def is_leader(self) -> bool:
        """See `Election.is_leader`."""
        return self._election.is_leader

    def campaign(self, value: Data = b"", *, timeout: float | None = None) -> BlockingLock:
        """See `Election.campaign`."""
        return BlockingLock(self._thread, self._thread.run(self._election.campaign(value, timeout=timeout)))

    def resign(self) -> None:
        """See `Election.resign`."""
        self._thread.run(self._election.resign())

    def leader(self) -> bytes | None:
        """See `Election.leader`."""
        return self._thread.run(self._election.leader())

    def observe(self) -> Generator[bytes | None, None, None]:
        """See `Election.observe`."""
        return self._thread.follow(self._election.observe())
