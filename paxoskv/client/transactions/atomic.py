"""A transaction that is built action by action, and sent as one request."""

from collections.abc import Callable, Coroutine
from typing import Any, Self

from paxoskv.client import answers, direct_writes
from paxoskv.client.arguments import (
    OMITTED,
    Data,
    Omitted,
    Seconds,
    Value,
    bytes_of,
    expiry_of,
    lifetime_ms_of,
    seconds_of,
    value_condition,
    value_of,
    version_of,
)
from paxoskv.client.fence import Fence, Holder, KeysHolder, fence_of_lease, fence_of_lock
from paxoskv.client.results import ActionResult
from paxoskv.client.store import Owner
from paxoskv.client.transactions.execution import check_counts, execute
from paxoskv.core.errors import BadRequest, PaxosKVError
from paxoskv.core.operations import APPEND, CAS, DELETE, EXISTS, EXPIRE, GET, INCR, NEVER, OK, PUT, SWAP
from paxoskv.core.transaction import CHECK, Action


class Actions:
    """The part of a builder that both clients share. `Atomic` describes how it is used."""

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
        value: Value | Omitted | None = OMITTED,
        exists: bool | None = None,
    ) -> Self:
        """Require a key to be in a given state. Give exactly one of `version`, `value` and `exists`.

        Args:
            key: The key to check.
            version: The version that the key must have. 0 means that it must be absent.
            value: The value that the key must have. `None` means that it must be absent.
            exists: Whether the key must exist or be absent.
        """
        if (version is not None) + (value is not OMITTED) + (exists is not None) != 1:
            raise BadRequest("a check takes exactly one of version, value and exists")
        condition: bytes | int | None
        if value is not OMITTED:
            condition = value_condition(value)
        elif exists is None:
            condition = version_of(version, "version")
        elif type(exists) is bool:
            condition = EXISTS if exists else 0
        else:
            raise BadRequest(f"exists is True or False, not {exists!r}")
        return self._add(Action(CHECK, bytes_of(key, "key"), None, condition))

    def check_lock(self, lock: Holder) -> Self:
        """Require that the current acquisition of a lock lasts until the commit.

        The cluster checks this, so a holder that was paused cannot overwrite its successor's work. Renewals do not make
        the check fail. Acquiring the lock again after losing or releasing it does not satisfy the check.

        Args:
            lock: A `Lock`, `Semaphore` or `Election` of the same client. Its key counts as one of the transaction's.

        Raises:
            LockNotHeld: The lock is not held now. If it is lost later, `commit()` raises this.
        """
        return self._add_fence(fence_of_lock(lock))

    def check_lease(self, lease: KeysHolder, key: Data) -> Self:
        """Require that a lease holds one of its keys, without a gap, from now until the commit.

        Args:
            lease: A `Lease` of the same client.
            key: A key that was put through that lease.

        Raises:
            LockNotHeld: The lease does not hold the key now. If the key is lost later, `commit()` raises this.
        """
        return self._add_fence(fence_of_lease(lease, key))

    def get(self, key: Data) -> Self:
        """Read a key. See `Client.get`. The action's result is the value, or `None` if the key is absent."""
        return self._add(Action(GET, bytes_of(key, "key")))

    def put(
        self,
        key: Data,
        value: Value,
        *,
        ttl: Seconds | None = None,
        keep_ttl: bool = False,
        if_version: int | None = None,
    ) -> Self:
        """Set a key's value. See `Client.put`."""
        data, condition = value_of(value), version_of(if_version)
        return self._add(Action(PUT, bytes_of(key, "key"), data, condition, *expiry_of(ttl, keep_ttl)))

    def delete(self, key: Data, *, if_version: int | None = None) -> Self:
        """Delete a key. See `Client.delete`. The action's result is whether the key existed."""
        return self._add(Action(DELETE, bytes_of(key, "key"), None, version_of(if_version)))

    def expire(self, key: Data, ttl: Seconds, *, if_version: int | None = None) -> Self:
        """Set a key's TTL. See `Client.expire`. The action's result is whether the key exists."""
        return self._add(Action(EXPIRE, bytes_of(key, "key"), None, version_of(if_version), None, lifetime_ms_of(ttl)))

    def persist(self, key: Data, *, if_version: int | None = None) -> Self:
        """Remove a key's TTL. See `Client.persist`. The action's result is whether the key exists."""
        return self._add(Action(EXPIRE, bytes_of(key, "key"), None, version_of(if_version), NEVER))

    def cas(
        self, key: Data, expected: Value | None, value: Value, *, ttl: Seconds | None = None, keep_ttl: bool = False
    ) -> Self:
        """Set a key's value, and fail the transaction unless it was `expected`. See `Client.cas`."""
        condition = None if expected is None else value_of(expected, "value to compare with")
        data = value_of(value)
        return self._add(Action(CAS, bytes_of(key, "key"), data, condition, *expiry_of(ttl, keep_ttl)))

    def incr(self, key: Data, by: int = 1, *, ttl: Seconds | None = None) -> Self:
        """Add to a counter. See `Client.incr`. The action's result is the new number."""
        return self._add(Action(INCR, bytes_of(key, "key"), by, None, None, lifetime_ms_of(ttl)))

    def append(self, key: Data, suffix: Data) -> Self:
        """Add bytes to the end of a value. See `Client.append`. The action's result is the new length."""
        return self._add(Action(APPEND, bytes_of(key, "key"), bytes_of(suffix, "suffix")))

    def swap(self, key: Data, value: Value, *, ttl: Seconds | None = None, keep_ttl: bool = False) -> Self:
        """Set a key's value. See `Client.swap`. The action's result is the previous value, or `None`."""
        return self._add(Action(SWAP, bytes_of(key, "key"), value_of(value), None, *expiry_of(ttl, keep_ttl)))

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

    async def _commit(self, client: Owner, timeout: Seconds | None) -> list[ActionResult]:
        seconds = client._timeout if timeout is None else seconds_of(timeout)
        self._check_uncommitted()
        direct_writes.check(client, self._actions)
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
    """A transaction under construction, from `Client.atomic()`.

    Every method but `commit()` adds one action and returns the builder, so calls can be chained. Checks see the state
    before the transaction. Every other action sees the effects of those before it.

    Adding an action sends nothing. It raises `BadRequest` for an invalid argument or if the transaction may already
    have been committed, and `OutOfLimits` beyond 1,000 keys or 10,000 actions. A condition that does not hold is
    reported by `commit()`.
    """

    def __init__(self, client: Owner) -> None:
        super().__init__()
        self._client = client

    async def commit(self, *, timeout: Seconds | None = None) -> list[ActionResult]:
        """Apply all actions or none. Without actions, nothing is sent.

        After a definite error, the builder may be committed again. After success, an unknown outcome or a cancellation,
        any further use of it raises `BadRequest`.

        Args:
            timeout: Seconds allowed, or `None` for the client's default.

        Returns:
            An `ActionResult` for each action, including checks, in the order in which they were added.

        Raises:
            ConditionFailed: An action failed, so nothing changed. The error describes the first such action, and is a
                subclass such as `NotAnInteger` where the single operation would raise one.
            LockNotHeld: A lock or lease that the transaction checks was lost or released. Nothing changed.
            BadRequest: The builder was already used, a lock or lease belongs to another client, or the request or its
                answer is too large.
            ValueUnavailable: The transaction took effect, but it was resent and its results were too large to be kept.
        """
        return await self._commit(self._client, timeout)


Commit = Callable[[Owner], Coroutine[Any, Any, list[ActionResult]]]


class BlockingAtomic(Actions):
    """A transaction under construction, from `BlockingClient.atomic()`. See `Atomic`."""

    def __init__(self, run: Callable[[Commit], list[ActionResult]]) -> None:
        super().__init__()
        self._run = run

    def commit(self, *, timeout: Seconds | None = None) -> list[ActionResult]:
        """See `Atomic.commit`."""
        return self._run(lambda client: self._commit(client, timeout))
