"""Tells the operator what a Paxos node repairs by itself, because a disk that has damaged one page will damage more.

The vitals hold only counts, since anyone may read them. Keys go to the log, and to admins who ask.
"""

import asyncio
import itertools
from collections.abc import Collection, Sequence
from typing import Final, cast

from paxoskv.core.errors import StorageError
from paxoskv.frontends.access import Session
from paxoskv.paxos.engine import PaxosEngine
from paxoskv.server.clients.calls import Access, CallTable
from paxoskv.server.context import NodeContext
from paxoskv.server.driver import Driver
from paxoskv.server.lifecycle.data_directory import DataDirectory
from paxoskv.server.monitoring.findings import BLANK_S_MAX, KINDS
from paxoskv.storage.contract import Storage
from paxoskv.storage.directory import rebuilds
from paxoskv.storage.errors import describe_key
from paxoskv.wire.vitals import BLANK_KEYS

NAMED_KEYS_MAX: Final = 10
# Names in the storage metadata.
_ROWS: Final = "damaged_rows"
_TIME: Final = "damaged_row_at"
_CAUGHT_UP_CHECK_S: Final = 1.0


class RepairWatch:
    """Logs and counts one node's damaged rows, their repair, and the blanks that last."""

    def __init__(self, context: NodeContext, storage: Storage, driver: Driver) -> None:
        self._context = context
        self._storage = storage
        self._repair = cast(PaxosEngine, driver.engine).blank_repair
        self._is_saving = False
        self._rows = self._logged_rows = 0
        """The damaged rows since the start, and how many of them have been logged as repaired."""
        self._blanks = self._logged_blanks = 0
        """The same for the blanks that have been replaced."""
        self._waiting_since: dict[bytes, float] = {}
        """For each blank: when it was first seen, or when another was last repaired."""
        self._lasting: list[bytes] = []
        vitals, stored = context.vitals, storage.metadata
        vitals.damaged_rows, vitals.rebuilds = int(stored.get(_ROWS, 0)), int(stored.get(rebuilds.COUNT, 0))
        vitals.damaged_at = max([int(stored[name]) for name in (_TIME, rebuilds.TIME) if name in stored], default=None)
        driver.on_damaged_rows = self._record_damage

    def register(self, calls: CallTable) -> None:
        """Add the call to the table. It needs no quorum, because a node that is down may be why a blank lasts."""
        calls.register(BLANK_KEYS, type(None), self._name_lasting, Access.RECOVERY)

    async def _name_lasting(self, caller: Session, request: None) -> list[bytes]:
        return self._lasting[:NAMED_KEYS_MAX]

    def _record_damage(self, keys: Sequence[bytes]) -> None:
        context = self._context
        effect = "the node writes them again, from memory or once an intact majority is up; check the disk"
        context.log.warning("damaged rows", count=len(keys), keys=_name(keys), path=context.data_path, effect=effect)
        self._rows += len(keys)
        context.vitals.damaged_rows += len(keys)
        context.vitals.damaged_at = context.machine.wall_ms() // 1000
        if not self._is_saving:
            self._is_saving = True
            context.spawn(self._save())

    async def _save(self) -> None:
        vitals = self._context.vitals
        while self._storage.metadata.get(_ROWS) != (count := str(vitals.damaged_rows)):
            await self._storage.save_metadata({_ROWS: count, _TIME: f"{vitals.damaged_at:.0f}"})
        self._is_saving = False

    def check(self) -> None:
        """Update the vitals ahead of a heartbeat."""
        repaired = self._repair.repaired
        self._follow_blanks(has_progress=repaired > self._blanks)
        self._blanks = repaired
        rows, blanks = self._rows - self._logged_rows, repaired - self._logged_blanks
        if (rows or blanks) and not self._repair.is_unfinished:
            self._logged_rows, self._logged_blanks = self._rows, repaired
            self._context.log.info("rows repaired", count=max(rows, blanks), from_replicas=blanks)

    def _follow_blanks(self, has_progress: bool) -> None:
        """While repairs succeed, a blank may only be waiting for its turn."""
        context, now = self._context, self._context.now()
        earlier, known = {} if has_progress else self._waiting_since, set(self._lasting)
        self._waiting_since = {key: earlier.get(key, now) for key in self._repair.blank_keys()}
        self._lasting = [
            key for key, since in self._waiting_since.items() if key in known or now - since >= BLANK_S_MAX
        ]
        context.vitals.lasting_blanks = len(self._lasting)
        if new := [key for key in self._lasting if key not in known]:
            context.log.error("keys stay blank", count=len(new), keys=_name(new), remedy=KINDS["keys-blank"].remedy)


async def delete_replaced_databases(context: NodeContext, driver: Driver, directory: DataDirectory) -> None:
    """Delete what rebuilds have kept for a salvage, once the node has read all rows and has repaired every blank.

    If the node has rejoined since, it must also have copied all its keys.
    """
    engine = cast(PaxosEngine, driver.engine)
    while engine.is_lagging or engine.cluster_map.move or engine.maps.lacks_keys:  # noqa: ASYNC110 (no event exists)
        await asyncio.sleep(_CAUGHT_UP_CHECK_S)
    try:
        await asyncio.to_thread(directory.delete_replaced_databases)
    except StorageError as error:
        context.log.warning("replaced database kept", error=str(error), effect="the next start tries to delete it")


def _name(keys: Collection[bytes]) -> str:
    names = ", ".join(map(describe_key, itertools.islice(keys, NAMED_KEYS_MAX)))
    return names + (" and others" if len(keys) > NAMED_KEYS_MAX else "")
