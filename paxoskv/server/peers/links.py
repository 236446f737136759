"""Opens and closes a node's outgoing links as members come, move and go."""

import asyncio
from typing import Final

from paxoskv.core.address import Address
from paxoskv.server.context import NodeContext
from paxoskv.server.peers.link import PeerLink, PeerTarget
from paxoskv.server.peers.node_interface import PeerHost

# How long the link to a removed node may be down before it is closed.
_DEPARTED_S: Final = 3.0


class PeerLinks:
    """Has a link to each member, and to each removed node that is still settling its clients' requests."""

    def __init__(self, context: NodeContext, host: PeerHost) -> None:
        self.by_node: dict[int, PeerLink] = {}
        """Replaced rather than changed, so that a task may iterate over it."""
        self._context = context
        self._host = host
        self._is_started = False
        self._tasks: dict[int, asyncio.Task[None]] = {}
        self._recorded: dict[int, str] = {}
        """Each member's address in the last map."""
        self._needed_at: dict[int, float] = {}
        self._overridden: set[int] = set()
        """The members whose entries in cluster.toml are not used."""

    def start(self) -> None:
        """Start connecting."""
        self._is_started = True
        self._tasks = {node: self._context.spawn(link.run()) for node, link in self.by_node.items()}

    def follow_map(self) -> None:
        """Open links to new members and to new addresses. Before the start, also drop those to former members."""
        context = self._context
        recorded = {member.id: member.peer for member in context.cluster_map.members if member.id != context.id}
        own = str(context.config.node(context.id).peer)
        for node, address in recorded.items():
            is_predecessor = address == own and node not in context.config.nodes
            if address != self._recorded.get(node) and not is_predecessor:
                self.open(node, address)
        self._recorded = recorded
        if not self._is_started:
            self.by_node = {node: link for node, link in self.by_node.items() if node in recorded}
        sharing = {node for each in context.cluster_map.ranges if context.id in each.nodes for node in each.nodes}
        for node, link in self.by_node.items():
            link.path.shares_keys = node in sharing

    def open(self, node: int, advertised: str, overrides_file: bool = False) -> None:
        """Open or redirect the link to a node, if it has a valid address.

        One in cluster.toml takes precedence, unless a handshake has shown that the file may mean another node.
        """
        context, config = self._context, self._context.config
        if overrides_file:
            self._overridden.add(node)
        is_listed = node in config.nodes and not (config.is_copy or node in self._overridden)
        text = str(config.nodes[node].peer) if is_listed else advertised
        try:
            address = Address.parse(context.options.peer_routes.get(text, text))
        except ValueError:
            return
        self._needed_at[node] = context.now()
        if node in self.by_node:
            self.by_node[node].set_address(address)
            return
        link = PeerLink(context, self._host, PeerTarget(node, address))
        self.by_node = {**self.by_node, node: link}
        if self._is_started and not context.stopped:
            self._tasks[node] = context.spawn(link.run())

    def close_departed(self) -> list[int]:
        """Close the links to removed nodes that have gone, and return their ids."""
        now, members = self._context.now(), self._context.cluster_map.ids
        self._needed_at.update({node: now for node, link in self.by_node.items() if link.up or node in members})
        departed = [node for node in self._tasks if self._needed_at[node] + _DEPARTED_S < now]
        for node in departed:
            self._tasks.pop(node).cancel()
            self.by_node[node].close()
        self.by_node = {node: link for node, link in self.by_node.items() if node not in departed}
        return departed
