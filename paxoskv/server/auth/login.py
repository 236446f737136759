"""Verifies passwords, at a limited rate."""

import asyncio
import contextlib
import hmac
import math
import secrets
import time
import weakref
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Final

from paxoskv.core.errors import AuthenticationFailed, BadRequest, Overloaded, Unavailable
from paxoskv.frontends.access import NO_USERS_YET, AccessControl, Session
from paxoskv.wire.security.passwords import NO_PASSWORD, PASSWORD_BYTES_MAX, PasswordHash

FAILURES_MAX: Final = 10
"""Wrong passwords per address and user name before attempts are limited to one per `_FAILURE_S`."""
_FAILURE_S: Final = 3.0
WAITING_MAX: Final = 1024
"""Logins in progress per address."""
HASHES_MAX: Final = 32
"""Different passwords queued for hashing. At 0.1 to 0.2 s each they take up to 6.4 s, and clients wait for 10 s."""
_BUSY: Final = "the node is busy checking passwords; try again in a few seconds"
_NO_USERS: Final = "the cluster has no users; connect without credentials"
_ENTRIES_MAX: Final = 10_000


class _LoginQueue:
    """The logins of one address."""

    def __init__(self) -> None:
        self.length = 0
        self.is_settled = asyncio.Event()
        """Clear while a password is being hashed, even if its client has gone."""
        self.is_settled.set()


class Authenticator:
    """Hashes on one thread. Each address queues one password at a time, so a flood from one cannot starve others.

    A slow reply already shows that a guess is wrong, so a client need not wait for it. A check that has begun therefore
    always runs to its end and is counted, and the address's next password is not looked at until then.
    """

    def __init__(self, access: AccessControl, clock: Callable[[], float] = time.monotonic) -> None:
        self._access = access
        self._clock = clock
        self._thread = ThreadPoolExecutor(1, "scrypt")
        self._queues: weakref.WeakValueDictionary[str, _LoginQueue] = weakref.WeakValueDictionary()
        self._hashes: dict[tuple[str, PasswordHash, bytes], Future[bool]] = {}
        """Checks in progress, which logins share. Unknown users have one hash, so the name keeps them apart too."""
        self._failures_expire_at: dict[tuple[str, str], float] = {}
        """By address and user name: when all failures will have expired."""
        self._secret = secrets.token_bytes(32)
        self._verified: dict[PasswordHash, bytes] = {}
        """Keyed digests of verified passwords, so that a connection pool pays for scrypt once."""

    async def hash_password(self, password: bytes) -> PasswordHash:
        """Hash a new password. Raises BadRequest."""
        if not 0 < len(password) <= PASSWORD_BYTES_MAX:
            raise BadRequest(f"a password must have 1 to {PASSWORD_BYTES_MAX} bytes")
        return await asyncio.wrap_future(self._thread.submit(PasswordHash.of, password))

    async def log_in(self, session: Session, name: str, password: bytes) -> None:
        """Authenticate a session. On a PaxosKVError it keeps its previous identity."""
        if session.is_logging_in:
            raise BadRequest("a login is already in progress on this connection")
        queue = self._queues.setdefault(session.address, _LoginQueue())
        if queue.length >= WAITING_MAX:
            raise Overloaded(_BUSY)
        session.is_logging_in = True
        queue.length += 1
        try:
            is_current = await self._access.refresh()
            # All waiters wake together, in order. A lock would pass only one for each iteration of the event loop.
            while not queue.is_settled.is_set():
                await queue.is_settled.wait()
            session.log_in(name, await self._verify(queue, session, name, password, is_current))
        finally:
            queue.length -= 1
            session.is_logging_in = False

    async def _verify(
        self, queue: _LoginQueue, session: Session, name: str, password: bytes, is_current: bool
    ) -> PasswordHash:
        table = self._access.table
        if table is None or not (table.users or is_current):
            raise Unavailable("the node has not read the cluster's users yet; use another one")
        if not table.users:
            raise AuthenticationFailed(NO_USERS_YET if session.awaits_first_user else _NO_USERS)
        source = (session.address, name[:64])
        if self._failures_expire_at.get(source, -math.inf) - self._clock() > (FAILURES_MAX - 1) * _FAILURE_S:
            raise Overloaded("too many failed logins for this user from this address; try again in a few seconds")
        expected = table.users[name].password if name in table.users else NO_PASSWORD
        digest = hmac.digest(self._secret, password, "sha256")
        if hmac.compare_digest(digest, self._verified.get(expected, b"")):
            return expected
        # Joining a check in a full queue would confirm a guess without counting the wrong ones.
        if len(self._hashes) >= HASHES_MAX:
            if expected in self._verified:  # The right password would have passed, so this reply answers a guess.
                self._count_failure(source)
            raise Overloaded(_BUSY)

        # The future keeps its callbacks, so they take it as an argument. Capturing it would form a reference cycle.
        def settle(done: Future[bool]) -> None:
            if self._hashes.get(check) is done:
                del self._hashes[check]
            queue.is_settled.set()
            if done.exception() is not None:
                return
            if done.result():
                _remember(self._verified, expected, digest)
            else:
                self._count_failure(source)

        def settle_on_loop(done: Future[bool]) -> None:
            with contextlib.suppress(RuntimeError):  # The node has stopped.
                loop.call_soon_threadsafe(settle, done)

        check = (name, expected, digest)
        if check not in self._hashes:
            self._hashes[check] = self._thread.submit(expected.matches, password)
        loop, hashing = asyncio.get_running_loop(), self._hashes[check]
        queue.is_settled.clear()
        hashing.add_done_callback(settle_on_loop)
        await queue.is_settled.wait()
        if not hashing.result():
            raise AuthenticationFailed("wrong user name or password")
        return expected

    def _count_failure(self, source: tuple[str, str]) -> None:
        expire_at = max(self._failures_expire_at.get(source, -math.inf), self._clock())
        _remember(self._failures_expire_at, source, expire_at + _FAILURE_S)


def _remember[KeyT, ValueT](entries: dict[KeyT, ValueT], key: KeyT, value: ValueT) -> None:
    entries.pop(key, None)
    entries[key] = value
    if len(entries) > _ENTRIES_MAX:
        del entries[next(iter(entries))]
