"""Runs one call for each of many keys, a bounded number at a time."""

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping
from typing import TYPE_CHECKING, Any, Final, TypeVar

from paxoskv.client.arguments import Data, bytes_of
from paxoskv.core.errors import BadRequest, ConditionFailed, OutcomeUnknown, PaxosKVError, Unavailable
from paxoskv.core.operations import CONDITION_MAX

if TYPE_CHECKING:
    from paxoskv.client.client import Client

ItemT = TypeVar("ItemT")
ResultT = TypeVar("ResultT")

CALLS_MAX: Final = 256

Pairs = Mapping[Any, Data] | Iterable[tuple[Data, Data]]


def keys_of(keys: Iterable[Data]) -> Iterator[Data]:
    """Iterate over keys. A single key is refused, since it would be iterated character by character."""
    if isinstance(keys, str | bytes | bytearray | memoryview):
        raise BadRequest("give an iterable of keys, such as a list, not a single key")
    return iter(keys)


def pairs_of(items: Pairs) -> Iterator[tuple[Data, Data]]:
    """Iterate over a mapping's items, or over pairs."""
    return iter(items.items() if isinstance(items, Mapping) else items)


async def run_each(items: Iterator[ItemT], run: Callable[[ItemT], Awaitable[ResultT]]) -> list[ResultT | PaxosKVError]:
    """Return each item's result or error, in order. Items are consumed only as calls finish."""
    results: list[Any] = []

    async def work() -> None:
        for item in items:
            index = len(results)
            results.append(None)
            if index + 1 < CALLS_MAX:
                workers.create_task(work())
            try:
                results[index] = await run(item)
            except PaxosKVError as error:
                results[index] = error.with_traceback(None)

    try:
        async with asyncio.TaskGroup() as workers:
            workers.create_task(work())
    except ExceptionGroup as group:
        raise group.exceptions[0] from None  # The caller's iterator has failed.
    return results


class PartlyDeleted(OutcomeUnknown):
    """A prefix was deleted in part. `deleted` counts the keys that are known to be deleted."""

    def __init__(self, message: str, deleted: int = 0) -> None:
        super().__init__(message)
        self.deleted = deleted


class PrefixDeletion:
    """Deletes the keys of a scan as they arrive, so it holds one page and `CALLS_MAX` calls at a time."""

    def __init__(self, prefix: Data, all_keys: bool, timeout: float | None) -> None:
        self.deleted = 0
        """The keys deleted so far."""
        self.is_stopping = False
        """Set it to make `run` return once the deletes in flight have ended."""
        self._prefix = bytes_of(prefix, "prefix")
        self._timeout = timeout
        self._in_doubt = 0
        """The deletes that are in flight, were cancelled, or have an unknown outcome."""
        self._error: PaxosKVError | None = None
        """The first unknown outcome, or else the first failure."""
        if type(all_keys) is not bool:
            raise BadRequest(f"all_keys is True or False, not {all_keys!r}")
        if not self._prefix and not all_keys:
            raise BadRequest("an empty prefix would delete every key; pass all_keys=True if you mean that")

    async def run(self, kv: "Client") -> int:
        """See `Client.delete_prefix`."""
        await self._check_rights(kv)
        window = asyncio.Semaphore(CALLS_MAX)
        scan = kv.scan(self._prefix, keys_only=True, timeout=self._timeout)
        async with asyncio.TaskGroup() as calls, contextlib.aclosing(scan):
            try:
                async for found in scan:
                    await window.acquire()
                    if self.is_stopping:
                        break
                    calls.create_task(self._delete(kv, found.key, window))
            except PaxosKVError as error:
                self._fail(error)
        if self._error is None:
            return self.deleted
        if self._error.definite and not self.deleted:
            raise self._error
        message = (
            f"stopped after deleting {self.describe_count()} of the keys; repeat it to delete the rest: {self._error}"
        )
        raise PartlyDeleted(message, self.deleted) from self._error

    def describe_count(self) -> str:
        """Return the number of deleted keys, as a lower bound if some delete has an unknown outcome."""
        return f"{'at least ' if self._in_doubt else ''}{self.deleted:,}"

    async def _check_rights(self, kv: "Client") -> None:
        """Require both rights for the whole prefix, since a scan silently skips the keys that the user may not read.

        Rights are granted by prefix, so a delete of the shortest such key tests them. No key has the version it names.
        """
        try:
            await kv.delete(self._prefix or b"\0", if_version=CONDITION_MAX, timeout=self._timeout)
        except ConditionFailed:
            pass
        except OutcomeUnknown as error:
            raise Unavailable("no key was deleted, because the cluster did not answer in time") from error

    async def _delete(self, kv: "Client", key: bytes, window: asyncio.Semaphore) -> None:
        self._in_doubt += 1
        try:
            if await kv.delete(key, timeout=self._timeout):
                self.deleted += 1
            self._in_doubt -= 1
        except PaxosKVError as error:
            self._in_doubt -= error.definite
            self._fail(error)
        finally:
            window.release()

    def _fail(self, error: PaxosKVError) -> None:
        self.is_stopping = True
        if self._error is None or (self._error.definite and not error.definite):
            self._error = error
