"""Sends the blocks of a restore, several at a time, and saves its progress.

Blocks complete in any order. The progress counts only those before the oldest incomplete one, so a resumed restore may
repeat blocks but never skips one.

A request fails as a whole if the node refuses one of its keys. A cluster that cannot take a whole block at once would
refuse every repeat too. So after a failure, blocks are sent in smaller *parts*, which grow again as they succeed.
"""

import asyncio
from collections import deque
from collections.abc import Awaitable
from functools import partial
from typing import Final, NamedTuple

from paxoskv.backup.transfers import transfer, transfer_with_retries
from paxoskv.client.client import Client
from paxoskv.client.requests.rpc import call
from paxoskv.core.cluster.map import ClusterMap
from paxoskv.core.cluster.placement import Placement
from paxoskv.core.errors import NotReached, Overloaded
from paxoskv.wire import backup as wire

CALL_TIMEOUT_S: Final = 15.0
# Limits on the blocks in flight. They keep the nodes' iterations short and their memory bounded.
_WINDOW_BLOCKS: Final = 6
_WINDOW_BYTES: Final = 4 << 20
# A full window would only queue on a thin link, and a failure would waste all of it. The window is therefore narrow
# at first, and whenever the latest block was slow or has failed.
_NARROW_WINDOW_BYTES: Final = 1 << 20
_SLOW_BLOCK_S: Final = 2.0
_PROBE_S_MAX: Final = 5.0


class _InFlight(NamedTuple):
    """A block that has been sent. The task returns how many of its entries had expired."""

    task: asyncio.Task[int]
    keys: int
    size: int


class Loader:
    """A sliding window of blocks. `close` abandons whatever is in flight."""

    def __init__(self, kv: Client, digest: bytes, run: bytes, done: int) -> None:
        self.done = done
        """The first `done` entries of the file have been written."""
        self.expired = 0
        self._kv = kv
        self._digest = digest
        self._run = run
        self._window: deque[_InFlight] = deque()
        self._window_bytes = _NARROW_WINDOW_BYTES
        self._part_keys: int = wire.BLOCK_KEYS_MAX
        """The most entries of one block that may be in flight."""
        self._saving: asyncio.Task[int] | None = None
        self._routes: _Routes | None = None
        """Discarded after a failure, so that the members are probed again."""
        self._probing = asyncio.Lock()

    @property
    def is_sending(self) -> bool:
        """Whether any block is in flight."""
        return bool(self._window)

    @property
    def is_full(self) -> bool:
        """Whether the next block must wait."""
        return len(self._window) >= _WINDOW_BLOCKS or sum([each.size for each in self._window]) >= self._window_bytes

    def send(self, block: list[wire.Entry]) -> None:
        """Start writing the file's next block."""
        size = sum([len(key) + len(value) for key, value, _, _ in block])
        self._window.append(_InFlight(asyncio.create_task(self._write_block(block)), len(block), size))

    async def wait_for_oldest(self) -> None:
        """Wait until the oldest block is written, and start saving the progress unless a save is running."""
        self.expired += await self._window[0].task
        self.done += self._window.popleft().keys
        if self._saving is None or self._saving.done():
            await self._wait_for_save()
            self._saving = asyncio.create_task(self._save(finished=False))

    async def finish(self) -> None:
        """Record that the whole file is restored."""
        assert not self._window
        await self._wait_for_save()
        await self._save(finished=True)

    def close(self) -> None:
        """Cancel the calls in flight."""
        for task in filter(None, [self._saving, *[each.task for each in self._window]]):
            # Only the first error is reported, and asyncio would log the others unless they are retrieved.
            if not task.cancel() and not task.cancelled():
                task.exception()

    async def _wait_for_save(self) -> None:
        if self._saving is not None:
            await self._saving

    async def _save(self, finished: bool) -> int:
        progress = wire.RestoreProgress(self._digest, self.done, finished, self._run)
        # The call is small, but it waits behind blocks.
        return await transfer_with_retries(
            self._kv, lambda seconds: call(self._kv, wire.SAVE_PROGRESS, progress, int, timeout=seconds), CALL_TIMEOUT_S
        )

    async def _write_block(self, block: list[wire.Entry]) -> int:
        """Write a block, and return how many of its entries had expired."""
        unwritten, expired = list(block), 0
        while unwritten:
            expired += await transfer_with_retries(self._kv, partial(self._write_part, unwritten), CALL_TIMEOUT_S)
        return expired

    async def _write_part(self, unwritten: list[wire.Entry], timeout_s: float) -> int:
        """Write the first entries, remove them from the list, and return how many of them had expired.

        Each call names its node. Failing over from a node that is merely busy would make two compete for the same keys.
        """
        async with self._probing:
            routes = self._routes = self._routes or await _find_routes(self._kv, timeout_s)
        now = asyncio.get_running_loop().time
        began, part = now(), unwritten[: self._part_keys]
        calls = [
            call(
                self._kv,
                wire.RESTORE_BLOCK,
                wire.RestoreBlock(self._digest, share, self._run),
                int,
                node=node,
                timeout=timeout_s,
                repeats_refused=False,
            )
            for node, share in routes.split(part).items()
        ]
        expired = 0
        try:
            for result in await asyncio.gather(*calls, return_exceptions=True):
                if isinstance(result, BaseException):
                    raise result
                expired += result
        except BaseException as error:  # A transfer that times out is cancelled.
            if self._routes is routes and not isinstance(error, Overloaded):
                self._routes = None
            self._window_bytes = _NARROW_WINDOW_BYTES
            self._part_keys = min(self._part_keys, (len(part) + 1) // 2)
            raise
        del unwritten[: len(part)]
        if len(part) == self._part_keys:  # Parts that were in flight together count once.
            self._part_keys += 1 + len(part) // 8
        self._window_bytes = _NARROW_WINDOW_BYTES if now() - began > _SLOW_BLOCK_S else _WINDOW_BYTES
        return expired


class _Routes(NamedTuple):
    """The cluster's placement, and the members that answer."""

    placement: Placement
    reachable: list[int]

    def split(self, block: list[wire.Entry]) -> dict[int, list[wire.Entry]]:
        """Group entries by their key's home under either routing setting, since a restore can keep all nodes busy."""
        shares: dict[int, list[wire.Entry]] = {}
        for entry in block:
            node = self.placement.home(entry[0])
            if node not in self.reachable:
                replicas = [each for each in self.placement.replicas(entry[0]).nodes if each in self.reachable]
                candidates = replicas or self.reachable
                node = candidates[node % len(candidates)]
            shares.setdefault(node, []).append(entry)
        return shares


async def _find_routes(kv: Client, timeout_s: float) -> _Routes:
    def read_map(node: int | None, seconds: float) -> Awaitable[bytes]:
        return call(kv, "map", None, bytes, node=node, timeout=seconds)

    cluster_map = ClusterMap.decode(await read_map(None, timeout_s))
    members = cluster_map.ids
    probes = [transfer(kv, partial(read_map, node), min(kv._timeout, _PROBE_S_MAX)) for node in members]
    replies = await asyncio.gather(*probes, return_exceptions=True)
    if reachable := [node for node, reply in zip(members, replies, strict=True) if isinstance(reply, bytes)]:
        return _Routes(Placement(cluster_map), reachable)
    raise NotReached("no member answers")
