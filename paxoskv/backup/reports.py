"""Collects every member's report of the keys that its transactions have written (X18)."""

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Iterable, Sequence
from functools import partial
from typing import Final

from paxoskv.backup.retrying import TRANSIENT, with_retries
from paxoskv.backup.transfers import transfer
from paxoskv.client.client import Client
from paxoskv.client.requests.rpc import call
from paxoskv.core.cluster.map import ClusterMap
from paxoskv.core.errors import PaxosKVError
from paxoskv.wire import backup as wire

# A backup goes on without a member that is down, so it does not wait long to find that out.
_CONTACT_S_MAX: Final = 3.0
_CLOSE_S_MAX: Final = 0.5
# Members keep their links to a removed node for four seconds after it has stopped.
_SETTLE_PAUSES_S: Final = (0.1, 0.4, 1.0, 1.5, 2.0)
_PARTS_MAX: Final = 128
_MAP_CHANGED: Final = "the cluster map changed"


class ReportsIncomplete(Exception):
    """A transaction may commit without being reported. The message says why."""


class Reports:
    """One backup's reports. `open` and `take` raise ReportsIncomplete, and `close` must follow in any case."""

    def __init__(self, kv: Client, on_keys: Callable[[list[bytes]], None]) -> None:
        self.members: tuple[int, ...] = ()
        self.highest_version = 0
        """Covers all reported writes, including deletions."""
        self._kv = kv
        self._on_keys = on_keys
        self._opened: dict[int, wire.OpenedReport] = {}
        self._parts: dict[int, int] = {}

    async def open(self) -> None:
        """Start a report on every member. A change of members that is just ending is waited for."""
        for pause_s in _SETTLE_PAUSES_S:
            if not await self._try_open():
                return
            await self.close()
            await asyncio.sleep(pause_s)
        if problem := await self._try_open():
            raise ReportsIncomplete(problem)

    async def _try_open(self) -> str:
        """Open the reports. Return why nodes other than `members` may commit, or nothing."""

        async def open_report(node: int) -> None:
            opening = call(self._kv, wire.OPEN_REPORT, None, wire.OpenedReport, node=node, timeout=_CONTACT_S_MAX)
            self._opened[node], self._parts[node] = await _from_member(node, opening), 0

        current = await _read_map(self._kv)
        self.members = current.ids
        await run_all(map(open_report, self.members))
        views = [opened.peers for opened in self._opened.values()]
        if any((view.epoch, view.members) != (current.epoch, current.ids) for view in views):
            return _MAP_CHANGED
        removed = [node for view in views for node in view.removed]
        return f"the removed node {min(removed)} was still running" if removed else ""

    async def take(self, delays: bool = False) -> None:
        """Pass on the keys that each member has recorded since the last call. With `delays`, transactions pause."""
        await run_all([self._take_from(node, delays) for node in self.members])

    async def _take_from(self, node: int, delays: bool) -> None:
        opened = self._opened[node]
        for _ in range(_PARTS_MAX):
            self._parts[node] += 1
            request = wire.TakeReport(opened.report, self._parts[node], delays)
            taking = transfer(self._kv, partial(self._take_part, node, request), self._kv._timeout)
            part = (await _from_member(node, taking)).part
            if part is None:
                raise ReportsIncomplete(f"node {node} restarted or dropped its list of recent transactions")
            if part.peers != opened.peers:
                is_same_map = part.peers.epoch == opened.peers.epoch
                raise ReportsIncomplete("a removed node came back" if is_same_map else _MAP_CHANGED)
            self.highest_version = max(self.highest_version, part.highest_version)
            self._on_keys(part.keys)
            if not part.has_more:
                return
        raise ReportsIncomplete(f"node {node} ran transactions faster than it could report them")

    async def _take_part(self, node: int, request: wire.TakeReport, timeout_s: float) -> wire.Taken:
        return await call(self._kv, wire.TAKE_REPORT, request, wire.Taken, node=node, timeout=timeout_s)

    async def close(self) -> None:
        """Free the members' memory. Those that miss this drop the report later."""

        async def close_report(node: int, report: int) -> None:
            with contextlib.suppress(PaxosKVError):
                await call(self._kv, wire.CLOSE_REPORT, report, type(None), node=node, timeout=_CLOSE_S_MAX)

        opened, self._opened = self._opened, {}
        await run_all([close_report(node, each.report) for node, each in opened.items()])


async def may_have_transactions(kv: Client) -> bool:
    """Return False only if no member can have enabled transactions so far. A feature is never disabled again."""

    async def ask(node: int) -> bool:
        try:
            return await call(kv, wire.HAS_TRANSACTIONS, None, bool, node=node, timeout=_CONTACT_S_MAX)
        except TRANSIENT:
            return True  # A silent member may be the first to have enabled the feature.

    tasks = [asyncio.create_task(ask(node)) for node in (await _read_map(kv)).ids]
    try:
        for task in asyncio.as_completed(tasks):
            if await task:
                return True
    finally:
        await _cancel(tasks)
    return False


async def run_all(steps: Iterable[Awaitable[None]]) -> None:
    """Run steps concurrently. The first error cancels the others."""
    tasks = [asyncio.ensure_future(step) for step in steps]
    try:
        await asyncio.gather(*tasks)
    finally:
        await _cancel(tasks)


async def _cancel[T](tasks: Sequence[asyncio.Future[T]]) -> None:
    for task in tasks:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)


async def _read_map(kv: Client) -> ClusterMap:
    return ClusterMap.decode(await with_retries(partial(call, kv, "map", None, bytes)))


async def _from_member[T](node: int, calling: Awaitable[T]) -> T:
    try:
        return await calling
    except TRANSIENT as error:
        raise ReportsIncomplete(f"node {node} did not answer") from error
