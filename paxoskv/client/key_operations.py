"""The operations on one key: how their arguments become a request, and a reply becomes their result."""

import math
from abc import ABC, abstractmethod

from paxoskv.client import answers
from paxoskv.client.answers import Answered
from paxoskv.client.arguments import Data, bytes_of, expiry_of, lifetime_ms_of, version_of
from paxoskv.client.first_attempt import Operands
from paxoskv.client.results import Appended, Counter, Entry, Swapped
from paxoskv.core import operations
from paxoskv.core.errors import BadRequest
from paxoskv.core.operations import APPEND, CAS, DELETE, EXPIRE, GET, INCR, PUT, SWAP


class KeyOperations(ABC):
    """The part of the API that both clients share. They differ in `_call`."""

    @abstractmethod
    async def _call(self, operands: Operands, timeout: float | None) -> Answered:
        """Run an operation, and return its successful reply or raise its error."""

    async def get(self, key: Data, *, timeout: float | None = None) -> Entry:
        """Return the key's value and version. The read is linearizable."""
        reply = await self._call((GET, bytes_of(key, "key"), None, None, None, None), timeout)
        return tuple.__new__(Entry, reply[1:3])  # A named tuple's own constructor is a Python function.

    async def put(
        self,
        key: Data,
        value: Data,
        *,
        ttl: float | None = None,
        keep_ttl: bool = False,
        if_version: int | None = None,
        timeout: float | None = None,
    ) -> int:
        """Set the value and return the new version.

        The key expires `ttl` seconds after a node receives the request. Without `ttl`, or with infinity, an existing
        TTL is removed unless `keep_ttl` is set. With `if_version`, raises ConditionFailed unless the key has that
        version; 0 means that the key must be absent.
        """
        data, condition = bytes_of(value, "value"), None if if_version is None else version_of(if_version)
        expiry, lifetime_ms = expiry_of(ttl, keep_ttl) if keep_ttl or ttl is not None else (None, None)
        return (await self._call((PUT, bytes_of(key, "key"), data, condition, expiry, lifetime_ms), timeout))[2]

    async def expire(
        self, key: Data, ttl: float, *, if_version: int | None = None, timeout: float | None = None
    ) -> int:
        """Set the key's TTL in seconds. Returns the new version, or 0 if the key is absent.

        `if_version` works as in `put`.
        """
        condition, lifetime_ms = version_of(if_version), lifetime_ms_of(ttl)
        operands = _checked((EXPIRE, bytes_of(key, "key"), None, condition, None, lifetime_ms))
        return (await self._call(operands, timeout))[2]

    async def persist(self, key: Data, *, if_version: int | None = None, timeout: float | None = None) -> int:
        """Remove the key's TTL. The result and `if_version` are as in `expire`."""
        operands = (EXPIRE, bytes_of(key, "key"), None, version_of(if_version), operations.NEVER, None)
        return (await self._call(operands, timeout))[2]

    async def ttl(self, key: Data, *, timeout: float | None = None) -> float | None:
        """Return the seconds left by the coordinator's clock: infinity without a TTL, None if the key is absent."""
        answer = await self._call((GET, bytes_of(key, "key"), None, None, None, None), timeout)
        if len(answer) == 5:
            return answer[4] / 1000
        return None if answer[1] is None else math.inf

    async def delete(self, key: Data, *, if_version: int | None = None, timeout: float | None = None) -> bool:
        """Delete the key and return whether it existed. `if_version` works as in `put`."""
        status, *_ = await self._call((DELETE, bytes_of(key, "key"), None, version_of(if_version), None, None), timeout)
        return status == operations.OK

    async def cas(
        self,
        key: Data,
        expected: Data | None,
        value: Data,
        *,
        ttl: float | None = None,
        keep_ttl: bool = False,
        timeout: float | None = None,
    ) -> int:
        """Set the value if it equals `expected` (None for an absent key), and return the new version.

        Otherwise raises ConditionFailed with the current value and version. `ttl` and `keep_ttl` work as in `put`.
        """
        condition = None if expected is None else bytes_of(expected, "value to compare with")
        data, expiry = bytes_of(value, "value"), expiry_of(ttl, keep_ttl)
        return (await self._call((CAS, bytes_of(key, "key"), data, condition, *expiry), timeout))[2]

    async def incr(self, key: Data, by: int = 1, *, ttl: float | None = None, timeout: float | None = None) -> Counter:
        """Add `by` to the value, a signed 64-bit decimal integer. An absent key counts as 0.

        The key keeps its TTL unless `ttl` is given. Raises NotAnInteger or IntegerOverflow without changing the key.
        """
        operands = _checked((INCR, bytes_of(key, "key"), by, None, None, lifetime_ms_of(ttl)))
        _, value, version, *_ = await self._call(operands, timeout)
        assert type(value) is int
        return Counter(value, version)

    async def append(self, key: Data, suffix: Data, *, timeout: float | None = None) -> Appended:
        """Add bytes at the end of the value (an absent key counts as empty). Raises ValueTooLarge."""
        operands = (APPEND, bytes_of(key, "key"), bytes_of(suffix, "suffix"), None, None, None)
        _, value, version, *_ = await self._call(operands, timeout)
        assert type(value) is int
        return Appended(value, version)

    async def swap(
        self,
        key: Data,
        value: Data,
        *,
        ttl: float | None = None,
        keep_ttl: bool = False,
        timeout: float | None = None,
    ) -> Swapped:
        """Set the value and return the previous one. `ttl` and `keep_ttl` work as in `put`."""
        data, expiry = bytes_of(value, "value"), expiry_of(ttl, keep_ttl)
        _, old, version, *_ = await self._call((SWAP, bytes_of(key, "key"), data, None, *expiry), timeout)
        assert not isinstance(old, int)
        return Swapped(old, version)


def _checked(operands: Operands) -> Operands:
    """Raise BadRequest for a malformed request. The node would close the connection, failing other calls too."""
    kind, _, argument, condition, expiry, lifetime_ms = operands
    if not operations.is_well_formed(
        kind, argument, condition, expiry if lifetime_ms is None else operations.EXPIRY_MAX
    ):
        raise BadRequest(answers.MALFORMED[kind])
    return operands
