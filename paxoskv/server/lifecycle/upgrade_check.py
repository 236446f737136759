"""Refuses to upgrade a node while its peers run a release that is too old (docs/guides/upgrade.md).

The handshake refuses such peers in any case, but only after the node has opened, and perhaps migrated, its database.
Before its first start on the directory of an earlier release, a node therefore listens for its peers' `handshakes`,
which show their releases. If nobody dials, the node assumes that all nodes were stopped for the upgrade, which works
from any release.
"""

import asyncio
from typing import Any, Final

from paxoskv.core import features
from paxoskv.core.errors import ConfigurationError, StorageError
from paxoskv.runtime.logs import Log
from paxoskv.server.config import ClusterConfig
from paxoskv.server.lifecycle import node_files
from paxoskv.server.lifecycle.handshakes import collect_handshakes
from paxoskv.server.lifecycle.startup import Startup
from paxoskv.storage.directory import datafile
from paxoskv.wire import peer

# Every release dials at least every 2 s, as long as its connections are refused and not ignored.
_LISTEN_S: Final = 2.2


async def check_upgrade(startup: Startup, log: Log, stop_wanted: asyncio.Event) -> None:
    """Do nothing unless an earlier release has run last on the directory.

    Raises StorageError, or ConfigurationError if it cannot listen. It changes none of the node's data.
    """
    try:
        saved = startup.directory.read(node_files.SETTINGS, node_files.SavedSettings)
        is_upgraded = saved is not None and saved.oldest_peer_release == features.OLDEST_PEER_RELEASE
        if is_upgraded or not startup.directory.has(datafile.FILE) or startup.must_join():
            return
        config, settings = startup.resolve()
    except ConfigurationError, StorageError:
        return  # The start meets the same problem before it opens the database, and reports or repairs it.
    own, handshakes = config.node(settings.node), _Handshakes(config)
    ends = (handshakes.are_recent, stop_wanted)
    await collect_handshakes(
        config, own.id, startup.directory, log, record=handshakes.record, seconds=_LISTEN_S, ends=ends
    )
    if handshakes.refusal and not handshakes.are_recent.is_set() and not stop_wanted.is_set():
        raise StorageError(f"{handshakes.refusal}. {own.data} is unchanged, so the old release can still run on it")


class _Handshakes:
    """What the handshakes so far say about the members' releases."""

    def __init__(self, config: ClusterConfig) -> None:
        self.config = config
        self.refusal = ""
        """Names a peer that is too old. It may be a removed node, so this counts only without `are_recent`."""
        self.are_recent = asyncio.Event()
        """Set once a peer reports a feature that turns on only if no member is too old."""

    def record(self, fields: tuple[Any, ...]) -> None:
        """Take the first frame of a connection. Raises ProtocolError if it is not a peer's."""
        try:
            _, hello = peer.parse_hello(fields)
            if hello.cluster == self.config.cluster:
                peer.check_release(hello)
                if features.OLDEST_PEER_FEATURE in hello.features:
                    self.are_recent.set()
        except peer.TooOld as error:
            self.refusal = str(error)
