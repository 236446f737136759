"""Makes a backup hold each transaction wholly or not at all (docs/internals/transactions.md, "Backups").

Members report the keys of each Commit that they send, and the backup reads those keys again. Its reads wait for
undecided locks, so a read that begins after a Commit was sent shows that transaction if it ever commits. The backup
ends when a round of reports names no key that was read since the previous round: those transactions, and all later
ones, were sent after the last read of each of their keys.
"""

import asyncio
import math
from collections.abc import Callable
from typing import Final

from paxoskv.backup.changes import Changes
from paxoskv.backup.pages import read_decided_keys
from paxoskv.backup.reports import Reports, ReportsIncomplete, may_have_transactions, run_all
from paxoskv.backup.retrying import TRANSIENT
from paxoskv.client.client import Client
from paxoskv.transactions.reports import DELAY_S_MAX, UNDELAYED_S_MIN
from paxoskv.wire import backup as wire

_POLL_S: Final = 0.5
# A round makes progress if it halves the fewest stale keys so far. These limits count from the last one that did.
_UNDELAYED_ROUNDS: Final = 3
_STALLED_S_MAX: Final = 10.0
_KEYS_PER_CALL_FIRST: Final = 16


class CatchUp:
    """Call `begin` before the scan, `poll` during it, `finish` after it, and `close` in any case."""

    def __init__(
        self, kv: Client, changes: Changes, report: Callable[[str], None], on_doubt: Callable[[str], None]
    ) -> None:
        """`on_doubt` is called with `doubt` as soon as that is set."""
        self.doubt = ""
        """Why the backup may hold part of a transaction."""
        self._problem = ""
        """Why the reports have been given up. That does not matter if the cluster has no transactions."""
        self._kv = kv
        self._changes = changes
        self._report = report
        self._on_doubt = on_doubt
        self._reports = Reports(kv, changes.mark_stale)
        self._now = asyncio.get_running_loop().time
        self._polled_at = self._now()
        self._keys_per_call = _KEYS_PER_CALL_FIRST

    @property
    def is_tracking(self) -> bool:
        """Whether every Commit since `begin` is being reported, as far as is known."""
        return not self._problem

    @property
    def highest_version(self) -> int:
        """A bound on the versions of the reported writes, including deletions."""
        return self._reports.highest_version

    async def begin(self) -> None:
        """Start the reports."""
        try:
            await self._reports.open()
        except ReportsIncomplete as error:
            await self._give_up(error)

    async def poll(self) -> None:
        """Empty the reports now and then, because a member drops one that grows too large."""
        try:
            if self.is_tracking:
                await self._take_if_due()
        except ReportsIncomplete as error:
            await self._give_up(error)

    async def finish(self) -> None:
        """Read the reported keys until the file has only whole transactions, or set `doubt`."""
        try:
            if self.is_tracking:
                await self._converge()
        except ReportsIncomplete as error:
            self._problem = str(error)
        await self._judge()  # Transactions may have turned on during the scan.

    async def close(self) -> None:
        """End the reports."""
        await self._reports.close()

    async def _give_up(self, error: ReportsIncomplete) -> None:
        self._problem = str(error)
        await self.close()
        await self._judge()

    async def _judge(self) -> None:
        if self._problem and not self.doubt and await may_have_transactions(self._kv):
            self.doubt = self._problem
            self._on_doubt(self.doubt)

    async def _converge(self) -> None:
        fewest, stalled_rounds, progress_at, next_delay_at = math.inf, 0, self._now(), -math.inf
        await self._take()
        while stale := self._changes.stale_count:
            if 2 * stale <= fewest:
                fewest, stalled_rounds, progress_at = stale, 0, math.inf
            elif self._now() > progress_at + _STALLED_S_MAX:
                raise ReportsIncomplete("transactions changed keys faster than they could be read again")
            else:
                stalled_rounds += 1
            read = await self._read_stale()
            progress_at = min(progress_at, self._now())
            # Members ignore a request that comes too early. Their delays must coincide, so none is sent.
            delays = stalled_rounds >= _UNDELAYED_ROUNDS and self._now() > next_delay_at
            await self._take(delays)
            if read is not None and not self._changes.is_any_stale(read):
                return
            if delays:
                next_delay_at = self._now() + DELAY_S_MAX + UNDELAYED_S_MIN

    async def _take(self, delays: bool = False) -> None:
        await self._reports.take(delays)
        self._polled_at = self._now()

    async def _take_if_due(self) -> None:
        if self._now() > self._polled_at + _POLL_S:
            await self._take()

    async def _read_stale(self) -> list[bytes] | None:
        """Make one pass over the stale keys. Return them if they were few enough to be read with no report between."""
        members, last, count = self._reports.members, b"", self._changes.stale_count
        left = count  # Keys that are reported meanwhile must not prolong the pass for ever.
        while keys := self._changes.take_stale(last, min(left, self._keys_per_call * len(members))):
            self._report(f"reading {left:,} keys that transactions have changed")
            await run_all([self._read(node, keys[index :: len(members)]) for index, node in enumerate(members)])
            if len(keys) == count:
                return keys
            await self._take_if_due()
            last, left = keys[-1], left - len(keys)
        return None

    async def _read(self, node: int, keys: list[bytes]) -> None:
        while keys:
            asked = keys[: self._keys_per_call]
            try:
                found = await read_decided_keys(self._kv, node, asked)
            except TRANSIENT as error:
                raise ReportsIncomplete(f"node {node} could not read the keys that transactions had changed") from error
            self._changes.store(found)
            keys = keys[len(found) :]
            # The node has read all the values, even those that did not fit into its reply.
            is_cut = len(found) < len(asked)
            self._keys_per_call = len(found) if is_cut else min(self._keys_per_call + len(found), wire.READ_KEYS_MAX)
