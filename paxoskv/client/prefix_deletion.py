"""Deletes the keys with a prefix, one by one."""

import contextlib
from collections.abc import AsyncGenerator, Callable
from functools import partial
from typing import Any, Protocol

from paxoskv.client.arguments import Data, Seconds, bytes_of
from paxoskv.client.results import Found
from paxoskv.client.window import CALLS_MAX, Job, Window, until_admitted
from paxoskv.core.errors import BadRequest, ConditionFailed, OutcomeUnknown, PartlyDeleted, PaxosKVError, Unavailable
from paxoskv.core.operations import CONDITION_MAX


class Store(Protocol):
    """Implemented by `paxoskv.Client`."""

    def scan(self, prefix: bytes, *, keys_only: bool, timeout: Seconds | None) -> AsyncGenerator[Found[Any]]: ...

    async def delete(self, key: bytes, *, if_version: int | None = None, timeout: Seconds | None = None) -> bool: ...

    def _seconds_of(self, timeout: Seconds | None) -> float: ...

    def _open_window(
        self, timeout: Seconds | None, *, is_stopping: Callable[[], bool]
    ) -> contextlib.AbstractAsyncContextManager[Window]: ...


class PrefixDeletion:
    """Deletes the keys of a scan as they arrive, so it holds one page and one window of calls at a time."""

    def __init__(self, prefix: Data, all_keys: bool, timeout: Seconds | None) -> None:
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

    async def run(self, kv: Store) -> int:
        """See `Client.delete_prefix`."""
        await self._check_rights(kv)
        scan = kv.scan(self._prefix, keys_only=True, timeout=self._timeout)
        opening = kv._open_window(self._timeout, is_stopping=lambda: self.is_stopping)
        async with opening as window, contextlib.aclosing(scan):
            jobs: list[Job] = []
            try:
                async for found in scan:
                    jobs.append((partial(self._delete, kv, found.key), len(found.key), self._record))
                    if len(jobs) == CALLS_MAX:
                        await window.feed(iter(jobs))
                        jobs = []
                    if self.is_stopping:
                        break
                await window.feed(iter(jobs))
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

    async def _check_rights(self, kv: Store) -> None:
        """Require both rights for the whole prefix, since a scan silently skips the keys that the user may not read.

        Rights are granted by prefix, so a delete of the shortest such key tests them. No key has the version it names.
        """
        delete = partial(kv.delete, self._prefix or b"\0", if_version=CONDITION_MAX, timeout=self._timeout)
        try:
            await until_admitted(delete, kv._seconds_of(self._timeout))
        except ConditionFailed:
            pass
        except OutcomeUnknown as error:
            raise Unavailable("no key was deleted, because the cluster did not answer in time") from error

    async def _delete(self, kv: Store, key: bytes) -> bool:
        self._in_doubt += 1
        try:
            existed = await kv.delete(key, timeout=self._timeout)
        except PaxosKVError as error:
            self._in_doubt -= error.definite
            raise
        self._in_doubt -= 1
        return existed

    def _record(self, result: bool | PaxosKVError) -> None:
        if isinstance(result, PaxosKVError):
            self._fail(result)
        else:
            self.deleted += result

    def _fail(self, error: PaxosKVError) -> None:
        self.is_stopping = True
        if self._error is None or (self._error.definite and not error.definite):
            self._error = error
