"""Lets a batch await the results of its requests to the host."""

import asyncio
from collections.abc import Mapping, Sequence
from typing import Final, NamedTuple

from paxoskv.core import errors, transaction
from paxoskv.core.operations import ERROR_STATUS_MIN, TRANSACTION, Operation
from paxoskv.core.results import Result
from paxoskv.core.stamps import Seen, StampedGet, is_unchanged
from paxoskv.frontends.access import Session as Access
from paxoskv.frontends.backend import Host
from paxoskv.frontends.redis.atomic.messages import KeyCopy

_WINDOW: Final = 256
"""Reads in flight. Each may return the largest value."""
_READ_BYTES_MAX: Final = 64 * 1024 * 1024
_UNCOUNTED_BYTES: Final = 1024 * 1024
"""The values of a larger pass count against the output budget, like the replies that are built from them."""
_TOO_LARGE: Final = Result(
    errors.BadRequest.status, b"the reply exceeds the limit of %d bytes; request fewer keys" % _READ_BYTES_MAX, 0
)


class Failed(Exception):
    """A request has failed. `keys` are those that are known to be affected, if any."""

    def __init__(self, error: Result, keys: Sequence[bytes] = ()) -> None:
        self.error = error
        self.keys = set(keys)


class Found(NamedTuple):
    """A key as a read has found it."""

    state: KeyCopy
    seen: Seen | None


def changed_keys(earlier: Mapping[bytes, Found], later: Mapping[bytes, Found]) -> list[bytes]:
    """Return the keys that may have changed between two passes."""
    return [key for key, each in later.items() if key in earlier and not is_unchanged(earlier[key].seen, each.seen)]


class _Pending:
    """The `ReplyTarget` of some operations, whose `reply` is their position."""

    def __init__(self, operations: Sequence[Operation], deadline: float) -> None:
        self.future: asyncio.Future[list[Result]] = asyncio.get_running_loop().create_future()
        self._results = [_TOO_LARGE] * len(operations)
        self._left = len(operations)
        for position, operation in enumerate(operations):
            operation.target, operation.reply, operation.deadline = self, position, deadline

    def completed(self, position: int, result: Result) -> bool:
        self._results[position] = result
        self._left -= 1
        if not self._left and not self.future.cancelled():
            self.future.set_result(self._results)
        return False

    def flush(self) -> None:
        """Do nothing: results are not buffered."""


class Requests:
    """Sends requests with one client's rights. The host does not count them in its metrics."""

    def __init__(self, host: Host, access: Access) -> None:
        self.presence_keys: set[bytes] = set()
        """A pass keeps an empty value for those of these keys that exist."""
        self._host = host
        self._access = access
        self._reserved_bytes = 0

    def release(self) -> None:
        """Return what the passes have taken from the output budget."""
        self._host.resources.output_budget.used_bytes -= self._reserved_bytes
        self._reserved_bytes = 0

    def _reserve(self, size: int) -> None:
        """Make room for a pass of this size. Raises Failed."""
        if size > _READ_BYTES_MAX:
            raise Failed(_TOO_LARGE)
        if size > max(self._reserved_bytes, _UNCOUNTED_BYTES):
            budget = self._host.resources.output_budget
            if (error := budget.check(size - self._reserved_bytes)) is not None:
                raise Failed(error)
            budget.used_bytes += size - self._reserved_bytes
            self._reserved_bytes = size

    def execute(self, operations: Sequence[Operation], deadline: float) -> asyncio.Future[list[Result]]:
        """Run operations concurrently."""
        pending = _Pending(operations, deadline)
        self._host.submit(operations, self._access, is_counted=False)
        return pending.future

    async def transact(self, request: transaction.Request, deadline: float) -> Result:
        operation = Operation(TRANSACTION, request.keys()[0], transaction.encode_request(request))
        pending = _Pending([operation], deadline)
        self._host.submit_transaction(operation, self._access, is_counted=False)
        return (await pending.future)[0]

    async def read(self, keys: Sequence[bytes], deadline: float) -> dict[bytes, Found]:
        """Make one *pass*: read each key at a moment of its own. Raises Failed."""
        found: dict[bytes, Found] = {}
        size = 0
        for start in range(0, len(keys), _WINDOW):
            gets = [StampedGet(key) for key in keys[start : start + _WINDOW]]
            results = await self.execute(gets, deadline)
            if failed := {
                get.key: each for get, each in zip(gets, results, strict=True) if each.status >= ERROR_STATUS_MIN
            }:
                raise Failed(next(iter(failed.values())), list(failed))
            for get, result in zip(gets, results, strict=True):
                value = b"" if result.value and get.key in self.presence_keys else result.value
                assert not isinstance(value, int)
                found[get.key] = Found(KeyCopy(value, result.expires_at, result.version), get.seen(result))
                size += len(value or b"")
            self._reserve(size)
        return found

    async def confirm(self, first: dict[bytes, Found], deadline: float) -> tuple[dict[bytes, Found], list[bytes]]:
        """Read the keys of a pass again, and return that pass with the keys that keep it from being a snapshot (X9).

        If no key has changed, all had these values between the passes. If one has, all had these values when that one
        was read, provided that a third pass finds the others unchanged. So one busy key needs no lock.
        """
        if len(first) < 2:
            return first, []
        second = await self.read(list(first), deadline)
        changed = changed_keys(first, second)
        if len(changed) != 1:
            return second, changed
        others = changed_keys(second, await self.read([key for key in first if key != changed[0]], deadline))
        return second, changed + others if others else []
