"""Checkpoints: save the key filter, write dirty records to storage in slices, then truncate the journal.

One damaged record in the live journal costs a node its whole directory, because nothing says which votes it held. A
small store would live in its journal for good, so checkpoints also follow the clock and end a clean stop (J1).
"""

import asyncio
from collections.abc import Callable, Sequence
from typing import Any, Final

from paxoskv.core.engine import Persistence
from paxoskv.core.limits import Capacity
from paxoskv.server.clients.stall import WriteStall
from paxoskv.server.context import NodeContext
from paxoskv.server.key_filter import KeyLister, save_filter
from paxoskv.storage.contract import Storage

_DEFAULTS: Final = Capacity()
# How soon a start notices that its checkpoint is waiting for disk space.
_FULL_CHECK_S: Final = 0.05
# How soon a stop notices that its checkpoint has ended.
_STOP_CHECK_S: Final = 0.002
INTERVAL_S: Final = 60.0
"""The time between a node's turns to take a checkpoint."""
REST_S: Final = INTERVAL_S / 2
"""A node skips a turn this soon after its start or another checkpoint, so that a busy node does no extra work."""


def time_until_turn(node: int, members: Sequence[int], cluster_time_s: float) -> float:
    """Return the seconds until a node's next turn. The members' turns are evenly spaced over the interval."""
    offset_s = INTERVAL_S * sum([member < node for member in members]) / max(len(members), 1)
    return (offset_s - cluster_time_s) % INTERVAL_S


def slice_limits(
    journal_bytes: int, target_bytes: int, is_urgent: bool, capacity: Capacity = _DEFAULTS
) -> tuple[int, int]:
    """Return the maximum number of records and bytes in the next slice.

    A journal at twice its target size, or an engine short of memory (`is_urgent`), means that checkpoints are falling
    behind. Bounding memory and recovery time then matters more than commit latency.
    """
    is_behind = is_urgent or journal_bytes > 2 * target_bytes
    return capacity.large_checkpoint_slice if is_behind else capacity.checkpoint_slice


class Checkpointer:
    """Runs one checkpoint at a time in the background."""

    def __init__(
        self, context: NodeContext, storage: Storage, engine: Persistence[Any], wake: Callable[[], None]
    ) -> None:
        self.running = False
        """Stays set if a checkpoint is cancelled. Its slice is then neither dirty nor saved, so no trim may follow."""
        self.task: asyncio.Task[None] | None = None
        """The latest checkpoint."""
        self.stall = WriteStall(context.options.capacity)
        """Holds back client writes while checkpoints are behind."""
        self.key_lister = KeyLister(context, storage, engine, self.checkpoint_now)
        self._context = context
        self._storage = storage
        self._engine = engine
        self._wake = wake
        self._committed = 0
        self._began_at = context.now()
        self._is_starting = False
        """Whether the start is waiting for the checkpoint. The driver must not run yet, and no commit competes."""
        self._waiting: list[asyncio.Event] = []
        """Callers of `checkpoint_now` whose checkpoint has not begun."""

    def record_commit(self, sequence: int) -> None:
        """Note that the journal is durable up to `sequence`."""
        self._committed = sequence
        if not self._context.stopped:
            self.start_if_needed()

    async def checkpoint_now(self) -> None:
        """Wait for a checkpoint that begins after this call."""
        done = asyncio.Event()
        self._waiting.append(done)
        self.start_if_needed()
        await done.wait()

    async def keep_journal_short(self) -> None:
        """Take a checkpoint at each turn at which the journal has live records (J1). Runs until cancelled."""
        context = self._context
        while True:
            await asyncio.sleep(REST_S)
            await asyncio.sleep(time_until_turn(context.id, context.cluster_map.ids, context.wall_ms() / 1000))
            if self._storage.journal_bytes and not self.running and context.now() >= self._began_at + REST_S:
                self._start()

    async def empty_journal(self, appended: int, timeout_s: float) -> None:
        """Take the checkpoints of a node that has stopped (J1). What they do not cover in time is replayed later.

        `appended` is the sequence number of the last row, which may be committed only during the first checkpoint.
        """
        context, storage = self._context, self._storage
        assert context.stopped
        deadline, has_tried = context.now() + timeout_s, False
        while (storage.journal_bytes or self._committed < appended) and context.now() < deadline:
            if storage.disk_full or (has_tried and not self.running and not self._engine.may_trim):
                return
            if storage.journal_bytes and not self.running:
                has_tried = True
                self._start()
            await asyncio.sleep(_STOP_CHECK_S)

    async def remove_old_journal(self) -> None:
        """Take a checkpoint between the replay and the driver's start. Raises StorageError.

        Every replay of an earlier release's journal can lose a vote (see `storage.journal.origin`), so no new vote
        should depend on one. A node must serve reads on a full disk, though, so there the checkpoint ends later.
        """
        context = self._context
        context.log.info("removing the old journal", reason="an earlier release has written it")
        self.running = self._is_starting = True
        # Not `spawn`: until recovery has ended, nothing would end the node on an error, or cancel the task.
        task = self.task = context.loop.create_task(self._checkpoint())
        try:
            while not task.done() and not self._storage.disk_full:
                await asyncio.wait([task], timeout=_FULL_CHECK_S)
        except asyncio.CancelledError:
            task.cancel()
            raise
        self._is_starting = False
        if task.done():
            task.result()
        else:
            context.adopt(task)
        if self._storage.has_old_journal:
            reason = "its entries do not fit into memory yet" if task.done() else "the disk is full"
            context.log.warning("old journal kept", reason=reason, effect="a later checkpoint removes it")

    def start_if_needed(self) -> None:
        """Start a checkpoint if the journal is too long, the engine needs memory or a caller is waiting."""
        if not self.running and (
            self._storage.journal_bytes > self._context.options.journal_bytes
            or self._engine.wants_checkpoint
            or self._waiting
        ):
            self._start()

    def _start(self) -> None:
        self.running = True
        self.task = self._context.spawn(self._checkpoint())

    def _next_slice_limits(self) -> tuple[int, int]:
        options = self._context.options
        if self._is_starting or self._context.stopped:
            # Many records shorten the wait. Many bytes would only need a larger WAL, for which there may be no space.
            return options.capacity.large_checkpoint_slice[0], options.capacity.checkpoint_slice[1]
        return slice_limits(
            self._storage.journal_bytes, options.journal_bytes, self._engine.wants_checkpoint, options.capacity
        )

    async def _checkpoint(self) -> None:
        context, storage, engine = self._context, self._storage, self._engine
        started = self._began_at = context.now()
        waiting, self._waiting = self._waiting, []
        boundary = storage.boundary()
        count = engine.begin_checkpoint(self._committed)
        if not (self._is_starting or context.stopped):
            self.key_lister.start_if_needed()
        for _ in iter(engine.order_checkpoint, False):
            await asyncio.sleep(0)
        await save_filter(context, storage, engine)
        while records := engine.checkpoint_slice(*self._next_slice_limits()):
            self.stall.saving(len(records), context.now())
            await storage.write_records(records)
            engine.flushed([key for key, _ in records])
            if not self._is_starting:
                self._wake()  # The engine evicts clean records at the end of an iteration.
        if engine.may_trim:
            await storage.trim(boundary)
        self.running = False
        context.log.debug("checkpoint", records=count, seconds=context.now() - started)
        for done in waiting:
            done.set()
        if engine.is_under_memory_pressure or self._waiting:
            # There may be no commit to trigger the next checkpoint.
            self.start_if_needed()
