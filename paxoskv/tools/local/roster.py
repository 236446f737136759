"""The current members of a local cluster. After `paxoskv serve --join`, they differ from those in cluster.toml."""

import dataclasses
from collections.abc import Mapping
from pathlib import Path
from typing import Final

from paxoskv.client.client import connect
from paxoskv.core.address import Address
from paxoskv.core.cluster.quorum import is_majority
from paxoskv.core.errors import AuthenticationFailed, PaxosKVError
from paxoskv.server import config
from paxoskv.server.config import ClusterConfig, NodeConfig
from paxoskv.server.lifecycle import node_files
from paxoskv.tools.local import launcher
from paxoskv.wire.security import tls

_TIMEOUT_S: Final = 2.0


@dataclasses.dataclass(frozen=True, slots=True)
class Roster:
    """The members' client addresses, and the replica sets that each need a majority."""

    addresses: dict[int, Address]
    replica_sets: list[list[int]]

    def running(self, cluster: ClusterConfig) -> set[int]:
        """Return the members that answer, whoever started them."""
        template = next(iter(cluster.nodes.values()))  # Provides the CA.
        nodes = [dataclasses.replace(template, id=number, client=at) for number, at in self.addresses.items()]
        return {node.id for node in nodes if launcher.answers(node, cluster.cluster)}

    def describe_availability(self, running: set[int]) -> str:
        """Say what the cluster can still serve after a node has ended."""
        quorums = [is_majority(nodes, running) for nodes in self.replica_sets]
        if all(quorums):
            return "the other nodes keep running"
        count = f"{len(running)} of {len(self.addresses)} {'answers' if len(running) == 1 else 'answer'}"
        if any(quorums):
            return f"some keys are unavailable until a majority of their replicas runs, and {count}"
        return f"nothing is read or written until a majority runs, and {count}"


def from_config(cluster: ClusterConfig) -> Roster:
    """Return the nodes of cluster.toml as one replica set: the best guess when no node can be asked."""
    return Roster({node.id: node.client for node in cluster.nodes.values()}, [list(cluster.nodes)])


async def fetch(local: launcher.LocalCluster, variables: Mapping[str, str]) -> Roster | None:
    """Return the newest view of any node, or None if none answers. Needs no quorum.

    `variables` may hold a login. Raises PaxosKVError if the cluster needs another.
    """
    tls_dir = next(iter(local.config.nodes.values())).tls_dir
    client = connect(
        local.endpoints,
        timeout=_TIMEOUT_S,
        discover=False,
        tls=tls_dir / tls.CA_FILE if tls_dir else False,
        user=variables.get("PAXOSKV_USER", ""),
        password=variables.get("PAXOSKV_PASSWORD", ""),
    )
    try:
        answers = [status for status in await client.status() if "membership" in status]
    except AuthenticationFailed:
        if not variables:
            raise
        return await fetch(local, {})  # The login may be meant for another cluster.
    finally:
        await client.close()
    if not answers:
        return None
    newest = max(answers, key=lambda status: status["membership"]["epoch"])
    members = newest["membership"]["members"]
    addresses = {each["id"]: Address.parse(each["client"]) for each in members if each["client"]}
    return Roster(addresses, newest["replica_sets"])


def find_joined_node(cluster: ClusterConfig, number: int) -> NodeConfig | None:
    """Return a member's settings if its data is in ``node-N`` beside cluster.toml, where N is its id before any rejoin.

    A directory with any other name may be an old copy, which must never be started.
    """
    return next(filter(None, [_read_joined_node(cluster, number, first) for first in range(number, 0, -1)]), None)


def _read_joined_node(cluster: ClusterConfig, number: int, first: int) -> NodeConfig | None:
    data = config.DataSetting(f"node-{first}", cluster.path.parent, "--data")
    try:
        saved = node_files.read(cluster.path.parent / f"node-{first}" / node_files.SETTINGS, node_files.SavedSettings)
        if saved is None or (saved.node, saved.config.get("cluster")) != (number, cluster.cluster):
            return None
        if first not in (number, saved.first_id):
            return None
        node = config.from_document(saved.config, Path(saved.config_path)).node(number)
        return dataclasses.replace(config.override(node, saved.overrides), data_setting=data)
    except PaxosKVError, ValueError:
        return None
