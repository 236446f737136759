"""Matches `--node` with an entry of the shared cluster.toml, and with the node in a data directory.

The cluster chooses the id of a node that joins, so the file does not list it. A service still passes that file and
the machine's name, which then selects the entry of the node's predecessor, or no entry.
"""

import re
from collections.abc import Mapping
from typing import Any

from paxoskv.core.address import Address
from paxoskv.core.cluster.membership import named
from paxoskv.server.config import ClusterConfig, NodeConfig
from paxoskv.server.lifecycle.node_files import SavedSettings


def find_node(file: ClusterConfig, name: str, addresses: Mapping[str, Address] | None = None) -> int:
    """Return the node that a host name stands for, or 0. A name may end in a client port, to tell a host's nodes apart.

    A name that no address has is matched without its domain, and then by a StatefulSet ordinal. These are guesses, so
    they select no entry that differs from the machine's "client" or "peer" in `addresses`.
    """
    matches = [node.id for node in file.nodes.values() if is_named(node, name)]
    if len(matches) == 1:
        return matches[0]
    shorter = [] if matches else [node for node in file.nodes.values() if _is_qualified_name(node, name)]
    guess = shorter[0] if len(shorter) == 1 else _at_ordinal(file, name)
    if guess is None:
        return 0
    listed = {"client": (guess.client, guess.listen_client), "peer": (guess.peer, guess.listen_peer)}
    return guess.id if all(address in listed[port] for port, address in (addresses or {}).items()) else 0


def find_hosts(file: ClusterConfig, name: str) -> set[str]:
    """Return the hosts in the file's peer addresses that a host name matches, or the host of the node with this id."""
    if name.isdecimal():
        matches = [node for node in file.nodes.values() if node.id == int(name)]
    else:
        matches = [node for node in file.nodes.values() if is_named(node, name)]
        matches = matches or [node for node in file.nodes.values() if has_name(node, name)]
    return {node.peer.host.lower() for node in matches}


def _at_ordinal(file: ClusterConfig, name: str) -> NodeConfig | None:
    pod = ":" not in name and re.fullmatch(r"(.+-)([0-9]{1,3})", name.lower().partition(".")[0])
    hosts = [node.peer.host.lower() for node in file.nodes.values()]
    # If the file has host names with the same prefix, it lacks this host, and the ordinal would select another node.
    if not pod or int(pod[2]) >= len(hosts) or any(host.startswith(pod[1]) for host in hosts):
        return None
    return list(file.nodes.values())[int(pod[2])]


def explain_unlisted(file: ClusterConfig, node: int | str) -> str:
    """Say that an id or a host name selects no entry."""
    if isinstance(node, int):
        return f"{file.path} has no node {node}; it has {named(file.nodes)}"
    if ":" in node:
        clients = ", ".join([str(each.client) for each in file.nodes.values()])
        return f"{node!r} is not the host name and client port of one node of {file.path}, which has {clients}"
    if len(ids := [each.id for each in file.nodes.values() if has_name(each, node)]) > 1:
        example = f"{node}:{file.nodes[ids[0]].client.port}"
        return f"{node!r} has the nodes {named(ids)} in {file.path}; give an id, or add a client port, as in {example}"
    return (
        f"{node!r} does not identify one node of {file.path}; give its id, the host name in its peer address, or a "
        f"name that ends in its position, from -0 to -{len(file.nodes) - 1}"
    )


def has_name(node: NodeConfig, name: str) -> bool:
    """Whether the name is that of the node's host, with or without a domain."""
    return is_named(node, name) or _is_qualified_name(node, name)


def has_longer_name(node: NodeConfig, name: str) -> bool:
    """Whether the name is that of the node's host only without its domain."""
    return _is_qualified_name(node, name) and not is_named(node, name)


def is_named(node: NodeConfig, name: str) -> bool:
    """Whether the name is that of the node's host, or its first labels."""
    return any([host.startswith(given) for host, given in _names_to_compare(node, name)])


def _is_qualified_name(node: NodeConfig, name: str) -> bool:
    return any([given.startswith(host) and ":" not in given for host, given in _names_to_compare(node, name)])


def _names_to_compare(node: NodeConfig, name: str) -> list[tuple[str, str]]:
    """Pair the node's hosts with the name, less the node's port. A final dot makes a prefix end with a whole label."""
    hosts = [node.peer.host]
    if name.endswith(port := f":{node.client.port}"):
        name, hosts = name.removesuffix(port).strip("[]"), [node.peer.host, node.client.host]
    return [(f"{host.lower()}.", f"{name.lower()}.") for host in hosts]


def selects_joined_node(selected: NodeConfig | int | str, saved: SavedSettings, own: NodeConfig) -> bool:
    """Whether `--node` means the joined node `own`. `selected` is an entry, or an id or host name that has none."""
    if isinstance(selected, int):
        return selected in (own.id, saved.replaced or own.id) or str(selected) == saved.name
    if isinstance(selected, str):
        return selected.lower() == saved.name or has_name(own, selected)
    if selected.id in (own.id, saved.file_id or saved.replaced):
        return True
    # An entry with this address and a higher id is the node's successor, which needs an empty directory.
    return not saved.file_id and selected.id < own.id and selected.peer == own.peer


def table_of(document: dict[str, Any], node: int) -> dict[str, Any]:
    """Return a node's table from a valid cluster.toml."""
    return dict(next(table for table in document["nodes"] if table["id"] == node))


def with_table(file: ClusterConfig, table: dict[str, Any], without: set[int]) -> dict[str, Any]:
    """Return the file's contents with this node table in place of those with its id or one in `without`."""
    tables = {each["id"]: each for each in file.document["nodes"] if each["id"] not in without} | {table["id"]: table}
    # The saved settings record `insecure` by themselves, and release 0.6.0 would refuse a copy that has it.
    document = {name: value for name, value in file.document.items() if name != "insecure"}
    return document | {"nodes": [tables[node] for node in sorted(tables)]}
