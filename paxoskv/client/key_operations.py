"""The operations on one key: how their arguments become a request, and a reply becomes their result."""

import math
from abc import ABC, abstractmethod

from paxoskv.client import answers
from paxoskv.client.answers import Answered
from paxoskv.client.arguments import (
    OMITTED,
    Data,
    Omitted,
    Seconds,
    Value,
    bytes_of,
    expiry_of,
    lifetime_ms_of,
    value_condition,
    value_of,
    version_of,
)
from paxoskv.client.requests.first_attempt import Operands
from paxoskv.client.results import Appended, Counter, Entry, Swapped
from paxoskv.core import operations
from paxoskv.core.errors import BadRequest
from paxoskv.core.operations import APPEND, CAS, DELETE, EXPIRE, GET, INCR, PUT, SWAP


class KeyOperations(ABC):
    """The part of the API that both clients share. They differ in `_call`."""

    @abstractmethod
    async def _call(self, operands: Operands, timeout: Seconds | None) -> Answered:
        """Run an operation, and return its successful reply or raise its error."""

    async def get(self, key: Data, *, timeout: Seconds | None = None) -> Entry:
        """Read a key. The read is linearizable: it sees every write that finished before it began.

        Args:
            key: The key to read.
            timeout: Seconds allowed, or `None` for the client's default.

        Returns:
            The key's `Entry`, which is `Entry(None, 0)` if the key is absent. The value is in `entry.value`.
        """
        reply = await self._call((GET, bytes_of(key, "key"), None, None, None, None), timeout)
        return tuple.__new__(Entry, reply[1:3])  # A named tuple's own constructor is a Python function.

    async def put(
        self,
        key: Data,
        value: Value,
        *,
        ttl: Seconds | None = None,
        keep_ttl: bool = False,
        if_version: int | None = None,
        timeout: Seconds | None = None,
    ) -> int:
        """Set a key's value.

        Args:
            key: The key to set.
            value: The new value. An integer is stored in decimal, as `incr()` stores it.
            ttl: Seconds until the key expires, counted from when a node receives the request. `None` and `math.inf`
                remove any TTL.
            keep_ttl: Keep the key's current TTL. It cannot be combined with `ttl`.
            if_version: Write only if the key has this version. 0 means that the key must be absent.
            timeout: Seconds allowed, or `None` for the client's default.

        Returns:
            The key's new version.

        Raises:
            ConditionFailed: The key's version is not `if_version`.
        """
        data, condition = value_of(value), None if if_version is None else version_of(if_version)
        expiry, lifetime_ms = expiry_of(ttl, keep_ttl) if keep_ttl or ttl is not None else (None, None)
        return (await self._call((PUT, bytes_of(key, "key"), data, condition, expiry, lifetime_ms), timeout))[2]

    async def expire(
        self, key: Data, ttl: Seconds, *, if_version: int | None = None, timeout: Seconds | None = None
    ) -> int:
        """Set a key's TTL without changing its value.

        Args:
            key: The key that is to expire.
            ttl: Seconds until the key expires. It must be finite; `persist()` removes a TTL.
            if_version: Change the TTL only if the key has this version.
            timeout: Seconds allowed, or `None` for the client's default.

        Returns:
            The key's new version, or 0 if the key is absent.

        Raises:
            ConditionFailed: The key's version is not `if_version`.
        """
        condition, lifetime_ms = version_of(if_version), lifetime_ms_of(ttl)
        operands = _checked((EXPIRE, bytes_of(key, "key"), None, condition, None, lifetime_ms))
        return (await self._call(operands, timeout))[2]

    async def persist(self, key: Data, *, if_version: int | None = None, timeout: Seconds | None = None) -> int:
        """Remove a key's TTL, so that it does not expire.

        Args:
            key: The key to keep.
            if_version: Remove the TTL only if the key has this version.
            timeout: Seconds allowed, or `None` for the client's default.

        Returns:
            The key's new version, or 0 if the key is absent.

        Raises:
            ConditionFailed: The key's version is not `if_version`.
        """
        operands = (EXPIRE, bytes_of(key, "key"), None, version_of(if_version), operations.NEVER, None)
        return (await self._call(operands, timeout))[2]

    async def ttl(self, key: Data, *, timeout: Seconds | None = None) -> float | None:
        """Read the time until a key expires, in cluster time.

        Args:
            key: The key to read.
            timeout: Seconds allowed, or `None` for the client's default.

        Returns:
            The seconds left, `math.inf` if the key has no TTL, or `None` if it is absent.
        """
        answer = await self._call((GET, bytes_of(key, "key"), None, None, None, None), timeout)
        if len(answer) == 5:
            return answer[4] / 1000
        return None if answer[1] is None else math.inf

    async def delete(
        self,
        key: Data,
        *,
        if_version: int | None = None,
        if_value: Value | Omitted | None = OMITTED,
        timeout: Seconds | None = None,
    ) -> bool:
        """Delete a key. Deleting an absent key is not an error.

        Args:
            key: The key to delete.
            if_version: Delete only if the key has this version.
            if_value: Delete only if the key has this value. As in `cas()`, `None` stands for an absent key.
            timeout: Seconds allowed, or `None` for the client's default.

        Returns:
            Whether the key existed.

        Raises:
            ConditionFailed: The key's version is not `if_version`, or its value is not `if_value`.
            BadRequest: Both conditions were given.
        """
        if if_value is not OMITTED and if_version is not None:
            raise BadRequest("give if_version or if_value, not both")
        condition = version_of(if_version) if if_value is OMITTED else value_condition(if_value)
        status, *_ = await self._call((DELETE, bytes_of(key, "key"), None, condition, None, None), timeout)
        return status == operations.OK

    async def cas(
        self,
        key: Data,
        expected: Value | None,
        value: Value,
        *,
        ttl: Seconds | None = None,
        keep_ttl: bool = False,
        timeout: Seconds | None = None,
    ) -> int:
        """Compare-and-set: set a key's value if it currently equals `expected`.

        This does not notice a value that was changed and then changed back. `put()` with `if_version` does.

        Args:
            key: The key to set.
            expected: The value that the key must have, or `None` if it must be absent.
            value: The new value.
            ttl: Seconds until the key expires. `None` and `math.inf` remove any TTL.
            keep_ttl: Keep the key's current TTL. It cannot be combined with `ttl`.
            timeout: Seconds allowed, or `None` for the client's default.

        Returns:
            The key's new version.

        Raises:
            ConditionFailed: The key's value is not `expected`.
        """
        condition = None if expected is None else value_of(expected, "value to compare with")
        data, expiry = value_of(value), expiry_of(ttl, keep_ttl)
        return (await self._call((CAS, bytes_of(key, "key"), data, condition, *expiry), timeout))[2]

    async def incr(
        self, key: Data, by: int = 1, *, ttl: Seconds | None = None, timeout: Seconds | None = None
    ) -> Counter:
        """Add to a counter, which is stored as a signed 64-bit integer in decimal, such as `b"-12"`.

        Args:
            key: The counter's key. An absent key counts as 0.
            by: The amount to add, which may be negative.
            ttl: Seconds until the key expires, which must be finite. `None` keeps the current TTL.
            timeout: Seconds allowed, or `None` for the client's default.

        Returns:
            A `Counter` with the new number and version.

        Raises:
            NotAnInteger: The key's value is not such an integer.
            IntegerOverflow: The sum would leave the signed 64-bit range.
        """
        operands = _checked((INCR, bytes_of(key, "key"), by, None, None, lifetime_ms_of(ttl)))
        _, value, version, *_ = await self._call(operands, timeout)
        assert type(value) is int
        return Counter(value, version)

    async def append(self, key: Data, suffix: Data, *, timeout: Seconds | None = None) -> Appended:
        """Add bytes to the end of a value. The key keeps its TTL.

        Args:
            key: The key to extend. An absent key counts as empty.
            suffix: The bytes to add.
            timeout: Seconds allowed, or `None` for the client's default.

        Returns:
            An `Appended` with the new length and version.

        Raises:
            ValueTooLarge: The value would become longer than the cluster allows.
        """
        operands = (APPEND, bytes_of(key, "key"), bytes_of(suffix, "suffix"), None, None, None)
        _, value, version, *_ = await self._call(operands, timeout)
        assert type(value) is int
        return Appended(value, version)

    async def swap(
        self,
        key: Data,
        value: Value,
        *,
        ttl: Seconds | None = None,
        keep_ttl: bool = False,
        timeout: Seconds | None = None,
    ) -> Swapped:
        """Set a key's value and return the previous one, atomically.

        Args:
            key: The key to set.
            value: The new value.
            ttl: Seconds until the key expires. `None` and `math.inf` remove any TTL.
            keep_ttl: Keep the key's current TTL. It cannot be combined with `ttl`.
            timeout: Seconds allowed, or `None` for the client's default.

        Returns:
            A `Swapped` with the previous value and the new version.

        Raises:
            ValueUnavailable: The write took effect, but it was resent and the previous value was too long to be kept.
        """
        data, expiry = value_of(value), expiry_of(ttl, keep_ttl)
        _, old, version, *_ = await self._call((SWAP, bytes_of(key, "key"), data, None, *expiry), timeout)
        assert not isinstance(old, int)
        return Swapped(old, version)


def _checked(operands: Operands) -> Operands:
    """Raise BadRequest for a malformed request. The node would close the connection, failing other calls too."""
    kind, _, argument, condition, expiry, lifetime_ms = operands
    if not operations.is_well_formed(
        kind, argument, condition, expiry if lifetime_ms is None else operations.EXPIRY_MAX
    ):
        raise BadRequest(answers.MALFORMED.get(kind, f"invalid arguments for {operations.KIND_NAMES[kind]}"))
    return operands
