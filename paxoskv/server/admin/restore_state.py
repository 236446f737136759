"""Reads and writes RESTORE_KEY, and keeps this node's knowledge of it current for health reports."""

import asyncio
import contextlib
from typing import Final

import msgspec

from paxoskv.core import errors, operations
from paxoskv.core.cluster.quorum import is_majority
from paxoskv.core.operations import Operation
from paxoskv.core.slots import key_slot
from paxoskv.core.system_keys import RESTORE_KEY
from paxoskv.server.context import NodeContext
from paxoskv.server.dispatcher import Dispatcher
from paxoskv.wire import backup as wire

POLL_S: Final = 2.0
_QUORUM_CHECK_S: Final = 0.5
_UNFINISHED_POLL_S: Final = 0.25


class RestoreState:
    """The cluster's last restore, as far as this node knows."""

    def __init__(self, context: NodeContext, dispatcher: Dispatcher) -> None:
        self._context = context
        self._dispatcher = dispatcher
        self._record: wire.RestoreProgress | None = None
        self._version = 0
        self._is_watching = False

    @property
    def unfinished(self) -> wire.RestoreProgress | None:
        """The last known state of a restore that is neither finished nor abandoned. It outlasts a loss of quorum."""
        return None if self._record is None or self._record.finished else self._record

    async def run(self) -> None:
        """Poll the record."""
        while True:
            await asyncio.sleep(_QUORUM_CHECK_S)
            # Without a quorum the read would only time out, and delay a shutdown meanwhile.
            if self._reaches_quorum():
                await self._poll()
                await asyncio.sleep(POLL_S - _QUORUM_CHECK_S)

    async def _watch(self) -> None:
        """Poll more often until the restore ends, because this node is unready meanwhile."""
        while self.unfinished:
            await asyncio.sleep(_UNFINISHED_POLL_S)
            if self._reaches_quorum():
                await self._poll()
        self._is_watching = False

    async def wait_for_peers(self) -> None:
        """Give the other nodes time to learn that the restore has ended."""
        # A poll that is under way may still miss the end. This node's own read approximates the time of theirs.
        await asyncio.sleep(2 * _UNFINISHED_POLL_S)
        await self._poll()

    async def _poll(self) -> None:
        with contextlib.suppress(errors.PaxosKVError):
            await self.read(POLL_S)

    def _reaches_quorum(self) -> bool:
        slots = self._context.cluster_map.in_force().range_of(key_slot(RESTORE_KEY))
        reachable = self._dispatcher.reachable_nodes()
        return is_majority(slots.old, reachable) and is_majority(slots.new, reachable)

    async def read(self, timeout_s: float = wire.STEP_S_MAX) -> tuple[wire.RestoreProgress | None, int]:
        """Read from a quorum, and return the newest known record, if any, and its version. Raises PaxosKVError."""
        get = Operation(operations.GET, RESTORE_KEY, deadline=self._context.now() + timeout_s)
        result = await self._dispatcher.execute(get)
        if isinstance(result.value, bytes):
            self._learn(msgspec.msgpack.decode(result.value, type=wire.RestoreProgress), result.version)
        return self._record, self._version

    async def replace(self, record: wire.RestoreProgress, if_version: int) -> bool:
        """Compare and set the record, and return whether the version matched. Raises PaxosKVError."""
        deadline = self._context.now() + wire.STEP_S_MAX
        put = Operation(operations.PUT, RESTORE_KEY, msgspec.msgpack.encode(record), if_version, deadline)
        result = await self._dispatcher.execute(put)
        if result.status == operations.OK:
            self._learn(record, result.version)
        return result.status == operations.OK

    def _learn(self, record: wire.RestoreProgress, version: int) -> None:
        if version <= self._version:
            return  # A read that began before a change can finish after this node has learned of it.
        previous, self._record, self._version = self.unfinished, record, version
        if not record.finished and not self._is_watching and not self._context.stopped:
            self._is_watching = True
            self._context.spawn(self._watch())
        if previous is None and not record.finished:
            self._context.log.warning("restore unfinished", keys=record.keys)
        elif previous is not None and record.finished:
            self._context.log.info("restore abandoned" if record.abandoned else "restore finished", keys=record.keys)
