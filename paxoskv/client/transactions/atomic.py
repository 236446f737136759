"""A transaction that is built action by action, and sent as one request."""

from collections.abc import Callable, Coroutine
from enum import Enum
from typing import Any, Final, Self

from paxoskv.client import answers
from paxoskv.client.arguments import Data, bytes_of, expiry_of, lifetime_ms_of, seconds_of, version_of
from paxoskv.client.coordination.fence import Fence, Holder, KeysHolder, fence_of_lease, fence_of_lock
from paxoskv.client.coordination.store import Owner
from paxoskv.client.results import ActionResult
from paxoskv.client.transactions.execution import check_counts, execute
from paxoskv.core.errors import BadRequest, PaxosKVError
from paxoskv.core.operations import APPEND, CAS, DELETE, EXISTS, EXPIRE, GET, INCR, NEVER, OK, PUT, SWAP
from paxoskv.core.transaction import CHECK, Action


class _Omitted(Enum):
    OMITTED = 0


_OMITTED: Final = _Omitted.OMITTED


class Actions:
    """The part of a builder that both clients share. Each method adds one action and returns the builder.

    Checks see the state before the transaction. Every other action sees the effects of those before it.
    """

    def __init__(self) -> None:
        self._actions: list[Action] = []
        self._keys: set[bytes] = set()
        self._fences: dict[int, Fence] = {}
        self._is_committed = False
        """Whether a commit is running, or may have taken effect."""

    def check(
        self,
        key: Data,
        *,
        version: int | None = None,
        value: Data | _Omitted | None = _OMITTED,
        exists: bool | None = None,
    ) -> Self:
        """Require a version, a value, or that the key exists or not. Version 0 and the value None mean absent."""
        if (version is not None) + (value is not _OMITTED) + (exists is not None) != 1:
            raise BadRequest("a check takes exactly one of version, value and exists")
        condition: bytes | int | None
        if value is not _OMITTED:
            condition = 0 if value is None else bytes_of(value, "value to compare with")
        elif exists is None:
            condition = version_of(version, "version")
        elif type(exists) is bool:
            condition = EXISTS if exists else 0
        else:
            raise BadRequest(f"exists is True or False, not {exists!r}")
        return self._add(Action(CHECK, bytes_of(key, "key"), None, condition))

    def check_lock(self, lock: Holder) -> Self:
        """Require that the current acquisition of a lock, semaphore or election lasts until the commit.

        Otherwise this call or `commit` raises LockNotHeld, even if the lock has been acquired again.
        """
        return self._add_fence(fence_of_lock(lock))

    def check_lease(self, lease: KeysHolder, key: Data) -> Self:
        """Require that a lease keeps one of its keys from now until the commit, as in `check_lock`."""
        return self._add_fence(fence_of_lease(lease, key))

    def get(self, key: Data) -> Self:
        """Read the key. The result is its value."""
        return self._add(Action(GET, bytes_of(key, "key")))

    def put(
        self, key: Data, value: Data, *, ttl: float | None = None, keep_ttl: bool = False, if_version: int | None = None
    ) -> Self:
        """See `Client.put`."""
        data, condition = bytes_of(value, "value"), version_of(if_version)
        return self._add(Action(PUT, bytes_of(key, "key"), data, condition, *expiry_of(ttl, keep_ttl)))

    def delete(self, key: Data, *, if_version: int | None = None) -> Self:
        """See `Client.delete`. The result is whether the key existed."""
        return self._add(Action(DELETE, bytes_of(key, "key"), None, version_of(if_version)))

    def expire(self, key: Data, ttl: float, *, if_version: int | None = None) -> Self:
        """See `Client.expire`. The result is whether the key exists."""
        return self._add(Action(EXPIRE, bytes_of(key, "key"), None, version_of(if_version), None, lifetime_ms_of(ttl)))

    def persist(self, key: Data, *, if_version: int | None = None) -> Self:
        """See `Client.persist`. The result is whether the key exists."""
        return self._add(Action(EXPIRE, bytes_of(key, "key"), None, version_of(if_version), NEVER))

    def cas(
        self, key: Data, expected: Data | None, value: Data, *, ttl: float | None = None, keep_ttl: bool = False
    ) -> Self:
        """See `Client.cas`."""
        condition = None if expected is None else bytes_of(expected, "value to compare with")
        data = bytes_of(value, "value")
        return self._add(Action(CAS, bytes_of(key, "key"), data, condition, *expiry_of(ttl, keep_ttl)))

    def incr(self, key: Data, by: int = 1, *, ttl: float | None = None) -> Self:
        """See `Client.incr`. The result is the new number."""
        return self._add(Action(INCR, bytes_of(key, "key"), by, None, None, lifetime_ms_of(ttl)))

    def append(self, key: Data, suffix: Data) -> Self:
        """See `Client.append`. The result is the new length."""
        return self._add(Action(APPEND, bytes_of(key, "key"), bytes_of(suffix, "suffix")))

    def swap(self, key: Data, value: Data, *, ttl: float | None = None, keep_ttl: bool = False) -> Self:
        """See `Client.swap`. The result is the previous value."""
        return self._add(Action(SWAP, bytes_of(key, "key"), bytes_of(value, "value"), None, *expiry_of(ttl, keep_ttl)))

    def _add_fence(self, fence: Fence) -> Self:
        self._add(Action(CHECK, fence.tenure.key))
        self._fences[len(self._actions) - 1] = fence
        return self

    def _add(self, action: Action) -> Self:
        self._check_uncommitted()
        if not action.is_well_formed():
            raise BadRequest(answers.MALFORMED[action.kind])
        check_counts(len(self._keys) + (action.key not in self._keys), len(self._actions) + 1)
        self._keys.add(action.key)
        self._actions.append(action)
        return self

    def _check_uncommitted(self) -> None:
        if self._is_committed:
            raise BadRequest("this transaction has been committed, or may have been; call atomic() for a new one")

    async def _commit(self, client: Owner, timeout: float | None) -> list[ActionResult]:
        seconds = client._timeout if timeout is None else seconds_of(timeout)
        self._check_uncommitted()
        self._is_committed = True
        try:
            results = await execute(client, self._actions, self._fences, seconds)
        except PaxosKVError as error:
            self._is_committed = not error.definite
            raise
        return [
            ActionResult(result.status == OK if action.kind in (DELETE, EXPIRE) else result.value, result.version)
            for action, result in zip(self._actions, results, strict=True)
        ]


class Atomic(Actions):
    """A transaction under construction, from `Client.atomic`."""

    def __init__(self, client: Owner) -> None:
        super().__init__()
        self._client = client

    async def commit(self, *, timeout: float | None = None) -> list[ActionResult]:
        """Apply all actions or none, and return one result for each. Without actions, nothing is sent.

        Raises ConditionFailed or one of its subclasses for the first action that fails. After a definite error, the
        transaction may be committed again. After any other outcome, that raises BadRequest.
        """
        return await self._commit(self._client, timeout)


Commit = Callable[[Owner], Coroutine[Any, Any, list[ActionResult]]]


class BlockingAtomic(Actions):
    """See `paxoskv.Atomic`."""

    def __init__(self, run: Callable[[Commit], list[ActionResult]]) -> None:
        super().__init__()
        self._run = run

    def commit(self, *, timeout: float | None = None) -> list[ActionResult]:
        """See `Atomic.commit`."""
        return self._run(lambda client: self._commit(client, timeout))
