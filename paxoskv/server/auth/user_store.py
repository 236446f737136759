"""Stores the user table under USERS_KEY, and keeps this node's copy current.

1. Before the first user is written, every member durably enables LOGIN, and later members inherit it. A node without it
   therefore knows that there are no users, even without a quorum, and never reads the table.
2. A node with it polls the table by quorum reads. It serves data only for VALID_S after a successful read began, which
   bounds how long a partitioned node honours revoked rights.
3. The last table is also kept in the node's metadata, so that users can log in and see the status without a quorum.
4. If the table's replica set has no quorum but another one has, the last table stays valid. Otherwise the loss of one
   replica set would stop all shards.
5. A node installs a table that it has written before it acknowledges the change, and never goes back to an older one.
"""

import asyncio
import contextlib
import math
from collections.abc import Callable
from typing import Final

import msgspec

from paxoskv.core import features, operations
from paxoskv.core.cluster.map import ClusterMap, Range
from paxoskv.core.cluster.quorum import is_majority
from paxoskv.core.errors import BadRequest, PaxosKVError, Unavailable
from paxoskv.core.operations import Operation
from paxoskv.core.slots import key_slot
from paxoskv.core.system_keys import USERS_KEY
from paxoskv.server.context import NodeContext
from paxoskv.server.dispatcher import Dispatcher
from paxoskv.server.membership.cluster_state import ClusterState
from paxoskv.storage.contract import Storage
from paxoskv.wire.security.users import UserTable

POLL_S: Final = 0.25
VALID_S: Final = 10.0
_READ_S_MAX: Final = 4.0  # Two reads can fail before the table expires.
_ENABLE_S_MAX: Final = 3.0
_METADATA_NAME: Final = "users"


def may_serve_unconfirmed(table: UserTable | None, cluster_map: ClusterMap, reachable: set[int]) -> bool:
    """Whether rule 4 applies. It never does to an empty table, which would make every client an admin."""

    def has_quorum(slots: Range) -> bool:
        return is_majority(slots.old, reachable) and is_majority(slots.new, reachable)

    if table is None or not table.users:
        return False
    voting = cluster_map.in_force()
    return not has_quorum(voting.range_of(key_slot(USERS_KEY))) and any(map(has_quorum, voting.ranges))


def has_seen_users(storage: Storage) -> bool:
    """Whether a node has stored a table with users (rule 3), even if it is no replica of USERS_KEY."""
    return bool(storage.metadata.get(_METADATA_NAME))


class UserStore:
    """Reads and changes the table, and feeds `Dispatcher.access`."""

    def __init__(self, context: NodeContext, storage: Storage, cluster: ClusterState, dispatcher: Dispatcher) -> None:
        self._context = context
        self._storage = storage
        self._cluster = cluster
        self._dispatcher = dispatcher
        self._access = dispatcher.access
        self._encoded = storage.metadata.get(_METADATA_NAME)
        self._version = 0
        self._changed = asyncio.Event()
        self._is_unconfirmed = False
        self._access.may_have_users = self._may_have_users
        self._access.is_uninformed = lambda: cluster.awaits(features.LOGIN)
        if self._may_have_users():
            self._access.valid_until = -math.inf
        if features.LOGIN in cluster.features:
            self._install(self._saved_table())

    def _may_have_users(self) -> bool:
        # A node that replaces another through cluster.toml learns the features only together with the cluster id.
        membership = self._storage.membership
        is_uninformed = membership.joining and membership.file_epoch > 1 and not self._cluster.has_stored_id
        return is_uninformed or features.LOGIN in self._cluster.features

    def _saved_table(self) -> UserTable | None:
        try:
            return None if self._encoded is None else UserTable.decode(self._encoded)
        except msgspec.DecodeError:
            return None

    async def run(self) -> None:
        """Poll the table while the cluster may have users."""
        access = self._access
        self._context.spawn(self._save_changes())
        while True:
            access.refresh_wanted.clear()
            refreshed, access.next_refresh = access.next_refresh, asyncio.Event()
            if features.LOGIN in self._cluster.features:
                access.is_confirmed = await self._poll()
            elif not self._may_have_users():
                access.valid_until = math.inf
            refreshed.set()
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(POLL_S):
                    await access.refresh_wanted.wait()

    async def _poll(self) -> bool:
        """Read the table from a quorum, and return whether that succeeded."""
        valid_until = self._context.uptime_s() + VALID_S
        self._access.valid_until = min(self._access.valid_until, valid_until)
        try:
            encoded, version = await self._read()
        except PaxosKVError:
            self._extend_last_table()
            return False
        if self._is_unconfirmed:
            self._is_unconfirmed = False
            self._context.log.info("users confirmed")
        self._learn_table(encoded, version)
        self._access.valid_until = valid_until
        return True

    def _learn_table(self, encoded: str, version: int) -> None:
        if self._is_outdated(version):
            return
        self._version = version
        if encoded != self._encoded:
            self._encoded = encoded
            self._install(UserTable.decode(encoded))
            self._changed.set()

    def _is_outdated(self, version: int) -> bool:
        """A poll that began before this node's own change can finish after it (rule 5)."""
        return version < self._version

    def _extend_last_table(self) -> None:
        context, access = self._context, self._access
        if context.uptime_s() < _READ_S_MAX:
            return  # The links to healthy replicas may not be up yet.
        if may_serve_unconfirmed(access.table, context.cluster_map, self._dispatcher.reachable_nodes()):
            access.valid_until = context.uptime_s() + VALID_S
            if not self._is_unconfirmed:
                self._is_unconfirmed = True
                context.log.warning("serving with the last known users", reason="their shard has no quorum")

    def _install(self, table: UserTable | None) -> None:
        self._access.install(table)
        if table is not None and table.allows_anonymous:
            self._context.log.warning("anonymous clients may use all keys", until="paxoskv user require-login")

    async def _save_changes(self) -> None:
        """Runs apart from polling, which must continue while the disk is full."""
        while await self._changed.wait():
            self._changed.clear()
            await self._storage.save_metadata({_METADATA_NAME: self._encoded or ""})

    async def _read(self) -> tuple[str, int]:
        deadline = self._context.now() + _READ_S_MAX
        result = await self._dispatcher.execute(Operation(operations.GET, USERS_KEY, deadline=deadline))
        return result.value.decode() if isinstance(result.value, bytes) else "", result.version

    async def read(self) -> UserTable:
        """Read the table from a quorum. Raises PaxosKVError."""
        return UserTable.decode((await self._read())[0])

    async def update(self, change: Callable[[UserTable], UserTable]) -> UserTable:
        """Compare and set the table, give the other nodes time to poll it, and return it. Raises PaxosKVError."""
        while True:
            encoded, version = await self._read()
            after = change(UserTable.decode(encoded))
            changed = after.encode()
            if not encoded:
                await self._enable_login()
            result = await self._dispatcher.execute(Operation(operations.PUT, USERS_KEY, changed, version))
            if result.status == operations.OK:
                break
        self._learn_table(changed.decode(), result.version)
        # The other nodes need one poll interval and one read. This node's own read approximates the time of theirs.
        await asyncio.sleep(POLL_S)
        await self._access.refresh()
        return after

    async def _enable_login(self) -> None:
        deadline = self._context.now() + _ENABLE_S_MAX
        while missing := self._cluster.members_without(features.LOGIN):
            down = set(self._context.cluster_map.ids) - self._dispatcher.reachable_nodes()
            if not down and features.USERS in self._cluster.features:
                self._cluster.enable(features.LOGIN)
            if self._context.now() > deadline:
                if features.USERS not in self._cluster.features:
                    raise BadRequest("users cannot be added until all nodes are upgraded and running")
                raise Unavailable(f"adding the first user needs all nodes, but node {min(down or missing)} is down")
            await asyncio.sleep(POLL_S / 10)
