"""Keeps founders that have lost their disks from starting a second cluster (protocol.md section 7).

A founder votes once all nodes of its cluster.toml have accepted it, so any of them that still has its disk stops an
empty one. But a cluster that has grown can lose the disks of all those nodes, most easily if there was only one. Only
the members that were added later then know better, and the file does not list them. They do keep dialing, so a node
listens for them before it creates its database.

If they are down or cut off all that time, the second cluster forms. `peers.second_cluster` reports it once they return.
"""

import asyncio
from dataclasses import replace
from typing import Any, Final

from msgspec import Struct

from paxoskv.runtime.logs import Log
from paxoskv.server.config import ClusterConfig
from paxoskv.server.lifecycle import node_files
from paxoskv.server.lifecycle.data_directory import DataDirectory
from paxoskv.server.lifecycle.handshakes import collect_handshakes
from paxoskv.server.lifecycle.startup import Startup
from paxoskv.server.monitoring.view import name_nodes
from paxoskv.server.peers.second_cluster import has_used_id
from paxoskv.storage.directory import datafile, lost_votes
from paxoskv.storage.errors import refusal
from paxoskv.wire import peer

LISTEN_S: Final = 3.0
"""A member pauses for at most 2 s between attempts, and an attempt from before this start hangs for under 1 s more."""
FILE: Final = "id-taken.json"


class TakenId(Struct, frozen=True):
    """The contents of `FILE`. Without it, a supervisor would restart the node until the members happen to be silent."""

    cluster: str
    node: int
    members: dict[int, str]
    """The client address of each member that has dialed."""


async def check_founding(startup: Startup, log: Log, stop_wanted: asyncio.Event) -> Startup:
    """Do nothing unless the node may be about to found a cluster. Return the arguments with which to go on.

    If the node's id belongs to a running cluster, these make it rejoin there. Without `--rejoin`, this raises
    StorageError. Raises ConfigurationError if it cannot listen.
    """
    if not startup.checks_founding or startup.join or startup.file is None or (entry := startup.entry) is None:
        return startup
    directory = startup.directory
    is_joining = directory.has(node_files.TICKET)
    if not is_joining and not _is_unused(directory):
        if directory.has(FILE):
            directory.delete(FILE)
        return startup
    taken = directory.read(FILE, TakenId)
    if taken is None or (taken.cluster, taken.node) != (startup.file.cluster, entry.id):
        if is_joining or not (members := await _listen(startup, log, stop_wanted)):
            return startup
        taken = TakenId(startup.file.cluster, entry.id, members)
        with directory.locked():
            directory.write(FILE, taken)
    known = f"node {taken.node} already belongs to a cluster {taken.cluster!r} with {name_nodes(taken.members)}"
    endpoints = list(taken.members.values())
    if not startup.rejoin:
        raise refusal(
            startup.data,
            f"has no data, but {known}, so it must not found another",
            "If the wrong volume is mounted, mount the right one. If the data is lost, start the node with --rejoin "
            f"(PAXOSKV_REJOIN=1), or with `--join {','.join(endpoints)} --replace ID` (docs/guides/scale.md in the "
            "paxoskv source). To found a new cluster, stop all nodes of the old one, and empty this directory.",
        )
    effect = f"to found a new cluster instead, stop all nodes of the old one, and empty {startup.data}"
    log.warning("rejoining", reason=known, effect=effect)
    return replace(startup, join=[*endpoints, *startup.join_endpoints])


def _is_unused(directory: DataDirectory) -> bool:
    """Whether the directory has no trace of a node. One that has a database has passed this check before."""
    return not any(map(directory.has, (datafile.FILE, datafile.JOURNAL, node_files.SETTINGS, lost_votes.FILE)))


async def _listen(startup: Startup, log: Log, stop_wanted: asyncio.Event) -> dict[int, str]:
    """Return the members that alone can tell that this node's id is taken, with their client addresses."""
    config, settings = startup.resolve()
    dialers = _Dialers(config, settings.node)
    log.info("looking for an existing cluster", seconds=LISTEN_S)
    ends = (dialers.has_listed_voter, stop_wanted)
    await collect_handshakes(
        config, settings.node, startup.directory, log, record=dialers.record, seconds=LISTEN_S, ends=ends
    )
    return {} if dialers.has_listed_voter.is_set() else dict(sorted(dialers.unlisted.items()))


class _Dialers:
    """The voters that have dialed this node's address."""

    def __init__(self, config: ClusterConfig, node: int) -> None:
        self._config = config
        self._node = node
        self.unlisted: dict[int, str] = {}
        """Those that know this node's id and are not in the file, with their client addresses."""
        self.has_listed_voter = asyncio.Event()
        """Set once one is in the file. No cluster can be founded without it, so the handshake's own rules suffice."""

    def record(self, fields: tuple[Any, ...]) -> None:
        """Take the first frame of a connection. Raises ProtocolError if it is not a peer's."""
        _, hello = peer.parse_hello(fields)
        if hello.cluster != self._config.cluster or hello.joining:
            return
        if hello.node in self._config.nodes:
            self.has_listed_voter.set()
        elif has_used_id(hello, self._node):
            self.unlisted[hello.node] = hello.client_address
