"""A watch's reads of single keys. They do not wait for a shard that has failed one, until it answers a probe."""

import asyncio
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from typing import Final, cast

from paxoskv.client import bulk
from paxoskv.client.store import Owner, is_transient
from paxoskv.core.errors import PaxosKVError
from paxoskv.core.operations import GET
from paxoskv.core.scan import Item
from paxoskv.wire.net.machine import current_machine

_TIMEOUT_S: Final = 1.0
# The timeout of a probe, and the most to which a slow shard raises that of its reads.
_TIMEOUT_S_MAX: Final = 8.0
_PROBE_S: Final = 0.5

_Shard = tuple[int, ...]
"""The ids of a key's replicas."""
_Results = list[Item | PaxosKVError]
UnsentReads = dict[tuple[bytes, ...], asyncio.Future[_Results]]
"""A client's reads that are about to begin, by their keys."""


@dataclass(eq=False)
class Rereads:
    """Knows which shards have failed a read, and how long each one takes."""

    _owner: Owner
    _unsent: UnsentReads
    _timeouts: dict[_Shard, float] = field(default_factory=dict)
    _failed: dict[_Shard, tuple[PaxosKVError, asyncio.Task[None]]] = field(default_factory=dict)
    """The error and the probing task of each shard that has failed a read."""

    @property
    def error(self) -> PaxosKVError | None:
        """Why some shard is not being read."""
        return next((error for error, _ in self._failed.values()), None)

    def readable(self, keys: Iterable[bytes]) -> Iterator[bytes]:
        """Iterate over the keys whose shards have not failed."""
        return (key for key in keys if not self._failed or self._shard_of(key) not in self._failed)

    async def read(self, keys: list[bytes]) -> list[Item]:
        """Return the state of the keys that can be read. Raises only errors that end the watch."""
        keys, items = list(self.readable(keys)), []
        for key, result in zip(keys, await self._read_together(tuple(keys)), strict=True):
            if isinstance(result, Item):
                items.append(result)
            elif not is_transient(result):
                raise result
            elif (shard := self._shard_of(key)) not in self._failed:
                self._failed[shard] = result, self._owner._background.start(self._probe(shard, key))
        return items

    async def _read_together(self, keys: tuple[bytes, ...]) -> _Results:
        """Watches that share their polls lack the same keys at the same moment, so the first reads for all (W14)."""
        if (future := self._unsent.get(keys)) is not None:
            await asyncio.wait([future])
            return await self._read_together(keys) if future.cancelled() else future.result()
        future = self._unsent[keys] = asyncio.get_running_loop().create_future()
        try:
            try:
                await asyncio.sleep(0)
            finally:
                del self._unsent[keys]  # A watch that comes later may already know a newer state.
            future.set_result(await bulk.run_each(iter(keys), self._get))
            return future.result()
        finally:
            future.cancel()

    def close(self) -> None:
        """End the probes."""
        for _, task in self._failed.values():
            task.cancel()

    def _shard_of(self, key: bytes) -> _Shard:
        replicas = self._owner._router.replicas(key)
        return () if replicas is None else replicas.nodes

    async def _get(self, key: bytes, timeout: float | None = None) -> Item:
        machine, shard = current_machine(), self._shard_of(key)
        sent_at = machine.monotonic()
        request = GET, key, None, None, None, None
        answer = await self._owner._call(request, timeout or self._timeouts.get(shard, _TIMEOUT_S))
        needed_s = max(3 * (machine.monotonic() - sent_at), 0.9 * self._timeouts.get(shard, 0.0))
        self._timeouts[shard] = min(max(_TIMEOUT_S, needed_s), _TIMEOUT_S_MAX)
        return Item(key, cast(bytes | None, answer[1]), answer[2], answer[3] if len(answer) == 5 else 0)

    async def _probe(self, shard: _Shard, key: bytes) -> None:
        """Read a key until its shard answers.

        The value is dropped. This read runs beside those of the watch's task, so it could reorder the key's events.
        """
        while True:
            try:
                await self._get(key, _TIMEOUT_S_MAX)
                # That read may have waited for the end of an outage. Only the next shows how slow the shard is.
                self._timeouts.pop(shard, None)
                await self._get(key, _TIMEOUT_S_MAX)
                break
            except PaxosKVError as error:
                if not is_transient(error):
                    break  # The next read raises it.
            await asyncio.sleep(_PROBE_S)
        del self._failed[shard]
