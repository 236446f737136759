"""Reports the faults of a disk that no request would show: it has died while idle, differs, or has cost a rejoin."""

import asyncio
import contextlib
import itertools
from typing import Final

from paxoskv.core.errors import StorageError
from paxoskv.core.lost_votes import Damaged
from paxoskv.paxos.maintain.anti_entropy import AntiEntropy
from paxoskv.paxos.maintain.differences import Difference
from paxoskv.server.context import NodeContext
from paxoskv.server.driver import Driver
from paxoskv.server.lifecycle.data_directory import DataDirectory
from paxoskv.server.monitoring.view import name_nodes
from paxoskv.server.peers.peers import Peers
from paxoskv.storage.contract import Storage
from paxoskv.storage.errors import describe_key

PROBE_S: Final = 5.0
"""How often an idle node writes one page. It bounds the time for which `health` can count on a dead disk."""
_PROBE_NAME: Final = "disk_probe"


async def probe_disk(storage: Storage) -> None:
    """Write to a disk that has had no commit for a while, until cancelled.

    The write needs no verdict of its own. Like any other, it ends the node if it fails, and shows a hung disk.
    """
    for count in itertools.count():
        commits = storage.boundary()
        await asyncio.sleep(PROBE_S)
        if storage.boundary() == commits and not storage.disk_full:
            # SQLite may skip a write that changes nothing.
            await storage.save_metadata({_PROBE_NAME: f"{storage.incarnation}.{count}"})


async def report_rejoins(context: NodeContext, directory: DataDirectory) -> None:
    """Count the directory's rejoins after damage in the vitals, until the operator has deleted their subdirectories."""
    while True:
        with contextlib.suppress(StorageError):
            context.vitals.damage_rejoins = len(await asyncio.to_thread(directory.list_damaged))
            if not context.vitals.damage_rejoins:
                return
        await asyncio.sleep(PROBE_S)


class DifferenceWatch:
    """Reports the Paxos replicas whose checksums differ, and ends this node if it is outvoted (I3).

    A node draws that conclusion only from its own comparison. A peer's report merely makes it compare sooner.
    """

    def __init__(self, context: NodeContext, driver: Driver, peers: Peers, anti_entropy: AntiEntropy) -> None:
        self._context = context
        self._driver = driver
        self._peers = peers
        self._anti_entropy = anti_entropy
        self._logged: dict[bytes, Difference] = {}
        self._accusers: set[int] = set()
        """The peers that named this node at the last check."""
        self._evidence = ""
        """Why this node is damaged. It ends one check later, so that a heartbeat tells its peers first."""

    def check(self) -> None:
        """Update the vitals ahead of a heartbeat. Raises Damaged."""
        if self._evidence:
            raise Damaged(self._evidence)
        context, found = self._context, self._anti_entropy.differences.by_key
        for key, difference in found.items():
            if self._logged.get(key) != difference:
                context.log.error("replicas differ", record=describe_key(key), suspects=name_nodes(difference.suspects))
            if difference.is_outvoted and context.id in difference.suspects:
                self._evidence = f"a majority of the replicas has other contents for its version of {describe_key(key)}"
        self._logged = dict(found)

        reports = {node: each.vitals.differing for node, each in self._peers.heartbeats.items()}
        suspects = {node for each in found.values() for node in each.suspects}
        # A peer names itself alone only if it is outvoted. It then exits, so this node repeats its last report.
        suspects |= {node for node, named in reports.items() if named == (node,)}
        members = suspects.intersection(context.cluster_map.ids)
        context.vitals.differing = (context.id,) if self._evidence else tuple(sorted(members))

        accusers = {node for node, named in reports.items() if context.id in named}
        if accusers - self._accusers:
            self._anti_entropy.compare_checksums_now()
            self._driver.wake()
        self._accusers = accusers
