"""Keeps a running node's node.json up to date."""

import asyncio
from typing import Final

from msgspec.structs import replace

from paxoskv.core.errors import StorageError
from paxoskv.runtime.logs import Log
from paxoskv.server.context import NodeContext
from paxoskv.server.lifecycle import node_files
from paxoskv.server.lifecycle.data_directory import DataDirectory
from paxoskv.server.membership.cluster_state import stored_cluster_id
from paxoskv.storage.contract import Storage
from paxoskv.storage.database import summary
from paxoskv.wire.security.protection import REQUIRED, UNSTATED

_INTERVAL_S: Final = 1.0


class SettingsFile:
    """Writes node.json. A failed write is only logged, so that a node with a full disk still serves."""

    def __init__(
        self, directory: DataDirectory, settings: node_files.SavedSettings, storage: Storage, log: Log
    ) -> None:
        self._directory = directory
        self._storage = storage
        self._settings = replace(
            settings,
            file_epoch=storage.membership.file_epoch,
            cluster_id=stored_cluster_id(storage),
        )
        self._log = log
        self._writing = asyncio.Lock()

    async def save(self) -> None:
        """Write the settings. A write that has begun finishes even if the caller is cancelled."""
        await asyncio.shield(self._write())

    async def _write(self) -> None:
        try:
            async with self._writing:
                await asyncio.to_thread(self._directory.write, node_files.SETTINGS, self._settings)
        except StorageError as error:
            self._log.warning("settings not saved", error=str(error), effect="the next start needs the same options")

    async def adopt_openness(self) -> None:
        """Stop requiring protection, because the cluster that has admitted this node is open."""
        if self._settings.protection == REQUIRED:
            self._settings = replace(self._settings, protection=UNSTATED)
            await self.save()

    async def follow(self, context: NodeContext) -> None:
        """Record departures, and changes of the number of replicas, until cancelled."""
        seen = None
        while True:
            await asyncio.sleep(_INTERVAL_S)
            await self.record_departures(context, is_removed=False)
            if context.config.mode == "paxos" and context.cluster_map is not seen:
                seen = context.cluster_map
                # Storage decides about blanks before the engine has replayed its map.
                replicas = summary.fewest_replicas(seen)
                if replicas != summary.count_replicas(self._storage.membership, self._storage.metadata):
                    await self._storage.save_metadata({summary.REPLICAS: str(replicas)})

    async def record_departures(self, context: NodeContext, is_removed: bool) -> None:
        """Record which nodes of cluster.toml have left, so that they are not started again, and who has joined."""
        current = context.cluster_map
        gone = [node for node in context.config.nodes if node <= current.last_id and node not in current.ids]
        departed = tuple([node for node in gone if is_removed or node != context.id])
        listed = {str(node.client) for node in context.config.nodes.values()}
        others = [member.client for member in current.members if member.id != context.id]
        contacts = tuple([address for address in others if address and address not in listed])
        file_epoch = self._storage.membership.file_epoch
        settings = replace(self._settings, departed=departed, contacts=contacts, file_epoch=file_epoch)
        settings = replace(settings, cluster_id=stored_cluster_id(self._storage))
        if settings != self._settings:
            self._settings = settings
            await self.save()
