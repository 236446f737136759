"""Checks a node's entry in cluster.toml before the node creates a database, which binds the directory to its id."""

import asyncio
import contextlib
import os
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

from paxoskv.core.errors import ConfigurationError, StorageError
from paxoskv.runtime.listening import listen
from paxoskv.server import config
from paxoskv.server.config import ClusterConfig, NodeConfig
from paxoskv.server.lifecycle import file_entry, node_files, protection
from paxoskv.server.lifecycle.data_directory import DataDirectory
from paxoskv.server.lifecycle.node_files import SavedSettings
from paxoskv.server.lifecycle.startup import Startup
from paxoskv.storage.directory import datafile
from paxoskv.storage.errors import Unusable, refusal
from paxoskv.wire.security.tls import CA_FILE


async def adopt_openness(startup: Startup, ask_if_open: protection.AskIfOpen) -> Startup:
    """Let a new node of cluster.toml be open to the network if its cluster already is. Raises PaxosKVError."""
    if startup.file is None or startup.entry is None or startup.waives_protection:
        return startup
    if startup.directory.has(node_files.SETTINGS) or startup.must_join():
        return startup
    own = config.override(startup.entry, startup.overrides)
    if not protection.find_exposed(own, startup.listen_api):
        return startup
    ca = own.tls_dir / CA_FILE if own.tls_dir else None
    return replace(startup, is_cluster_open=await ask_if_open(startup.join_endpoints, startup.file.cluster, ca))


async def check_first_start(startup: Startup) -> None:
    """Do nothing unless the node is about to create a database. Raises ConfigurationError and StorageError."""
    if startup.file is None or startup.directory.has(datafile.FILE) or startup.must_join():
        return
    try:
        cluster, settings = startup.resolve()
    except Unusable:
        return  # The node has lost its database. `run` reports that, or lets the node rejoin.
    own = cluster.node(settings.node)
    _check_for_old_data(startup.file, own, may_rejoin=startup.may_give_up_id)
    try:
        # A machine cannot listen on the addresses of another's entry.
        for port, address in (("client", own.listen_client), ("peer", own.listen_peer)):
            (await listen(address, asyncio.Protocol, port)).close()
    except ConfigurationError as error:
        if not startup.host or file_entry.has_name(startup.file.node(own.id), startup.host):
            raise
        raise ConfigurationError(
            f"{error}. The number in {startup.host!r} selected node {own.id}, counting the entries from 0; if this "
            "machine is another node, give its id with --node (PAXOSKV_NODE)"
        ) from None


def _check_for_old_data(file: ClusterConfig, own: NodeConfig, may_rejoin: bool) -> None:
    """Refuse to start empty while the host has a member's data under another path.

    Peers refuse one node that returns empty. If every node does so, they found a new cluster, which is healthy and has
    no keys. Two changes lead there: a new file with another number of nodes per host, and a new volume.
    """
    ports, state_directory = _ports_on_host(file, own.id), os.environ.get("STATE_DIRECTORY")  # systemd sets it.
    for path, saved, previous in _members_in(_usual_directories(file, own, state_directory)):
        port = previous.node(saved.node).client.port
        # A member that joined without the file does not know its host's other nodes.
        if port not in ports or (may_rejoin and saved.has_joined):
            continue
        is_edit = file.epoch > 1
        is_own = port == file.node(own.id).client.port and not (is_edit and own.id > saved.node)
        if ports != _ports_on_host(previous, saved.node) and (is_own or not is_edit):
            remedy = (
                f"{file.path} has another number of nodes per host, and does not continue that cluster. Change the "
                "previous file with `paxoskv config set-nodes-per-host` "
                "(docs/guides/hosts.md in the paxoskv source)."
            )
        elif is_own and state_directory and not may_rejoin:
            remedy = (
                'Give the node that directory, or move it; see "Use another volume" '
                "(docs/guides/deploy.md in the paxoskv source)."
            )
        else:
            continue
        raise refusal(
            own.data,
            f"has no data, but {path} holds node {saved.node} of the cluster {previous.cluster!r}",
            f"{remedy} To start without that data, rename {path}.",
        )


def _ports_on_host(file: ClusterConfig, node: int) -> list[int]:
    """Return the client ports of a node's host."""
    return sorted([each.client.port for each in file.nodes.values() if each.peer.host == file.node(node).peer.host])


def _usual_directories(file: ClusterConfig, own: NodeConfig, state_directory: str | None) -> Iterator[Path]:
    """Yield the paths that the file, `paxoskv config create` and the units use. A renamed directory is none of them."""
    for parent in (own.data.parent, Path(state_directory or own.data.parent)):
        yield from [parent / str(name) for name in ("", "data", *_ports_on_host(file, own.id))]
    with contextlib.suppress(ConfigurationError):
        yield file.node(own.id).data


def _members_in(paths: Iterator[Path]) -> Iterator[tuple[Path, SavedSettings, ClusterConfig]]:
    """Yield each readable directory of a member, with its settings and the file with which it last ran."""
    for path in paths:
        directory = DataDirectory(path)
        with contextlib.suppress(StorageError, ConfigurationError):
            saved = directory.read(node_files.SETTINGS, SavedSettings)
            if saved is not None and not saved.is_removed and directory.has(datafile.FILE):
                yield path, saved, saved.parse_copy()
