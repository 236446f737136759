"""The client's view of the cluster: which links it has, and their order of preference for each key.

An endpoint may be a proxy or a published port, so it need not equal the address that its node advertises. An endpoint
*covers* the address that its node advertised when they were last connected. The client does not dial a covered address,
even while the endpoint is down. Any other address means that the node has moved, and gets a link of its own.
"""

import asyncio
import contextlib
import copy
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final, NamedTuple

from paxoskv.client.nodes.address_book import AddressBook
from paxoskv.client.nodes.link import Link
from paxoskv.core import features
from paxoskv.core.address import Address
from paxoskv.core.cluster.map import ClusterMap
from paxoskv.core.cluster.placement import Placement, home_index
from paxoskv.core.cluster.quorum import ReplicaSet
from paxoskv.core.errors import PaxosKVError
from paxoskv.wire.client import NodeHello

Orders = list[list[Link]]
"""The links in order of preference, for each *home*: the replica that a key's hash selects."""


@dataclass(frozen=True, slots=True)
class Route:
    """The links for the keys of one replica set."""

    by_home: Orders
    preferred: list[Link]
    """The preferred node, then the other replicas, then all other nodes. Empty while keys are spread by hash."""
    readers: list[Link]
    """The links to the replicas that have the data. They are the first entries of `preferred`."""

    def from_home(self, key: bytes) -> list[Link]:
        """Return the key's home, then its other replicas, then all other nodes."""
        return self.by_home[home_index(key, len(self.by_home))]


class _Coverage(NamedTuple):
    """The node behind an endpoint, and the advertised addresses that the client need not dial to reach that node."""

    node: int
    addresses: set[Address]


_RETRY_S: Final = 0.2


class Topology:
    """Follows the cluster map. The user's endpoints are always kept, and preferred to advertised addresses."""

    def __init__(
        self, endpoints: list[Link], discover: Callable[[Address], Link] | None, on_map: Callable[[], object]
    ) -> None:
        """`discover` starts a link to an advertised address. Without it, the map only orders the endpoints."""
        self.endpoints = endpoints
        self.links = list(endpoints)
        self.by_node: dict[int, Link] = {}
        self.fetch: asyncio.Task[None] | None = None
        self.is_preferring = False
        """Whether calls go to the preferred nodes."""
        self._discover = discover
        self._on_map = on_map
        self._placement: Placement | None = None
        self._book = AddressBook()
        self._covered: dict[Link, _Coverage] = {}
        """By endpoint: its node, and the advertised addresses that the endpoint covers."""
        self._successors: dict[Link, Link] = {}
        """By endpoint: the link to its node's new address."""
        # Without a map, address order is the best guess at node order.
        self._routes: Route | tuple[Placement, dict[ReplicaSet, Route]] = Route(
            _rotations(sorted(endpoints, key=lambda link: (link.host, link.port))), [], []
        )
        """The only route, or in a sharded cluster the placement and each replica set's route. The value is replaced as
        a whole, so any thread may read it."""

    @property
    def is_sharded(self) -> bool:
        """Whether the map has several replica sets."""
        return isinstance(self._routes, tuple)

    def replicas(self, key: bytes) -> ReplicaSet | None:
        """Return the key's replica set, or None without a map."""
        return None if self._placement is None else self._placement.replicas(key)

    def route(self, key: bytes) -> Route:
        """Return the links of the key's replica set."""
        routes = self._routes
        if isinstance(routes, Route):
            return routes
        placement, by_replicas = routes
        return by_replicas[placement.replicas(key)]

    def has_feature(self, feature: str) -> bool:
        """Whether any connected node has enabled a feature."""
        return any([feature in hello.capabilities for link in self.links if (hello := _hello_of(link)) is not None])

    def follow(self, endpoint: Link) -> Link:
        """Return the link to the new address of an endpoint's node, or the endpoint if the node has not moved."""
        return self._successors.get(endpoint, endpoint)

    def inherit(self, parent: Topology) -> None:
        """Start from what another client with the same endpoints knows."""
        self._placement, self._book = parent._placement, copy.copy(parent._book)
        for own, other in zip(self.endpoints, parent.endpoints, strict=True):
            own.node, own.was_verified = other.node, True
            if other in parent._covered:
                self._covered[own] = parent._covered[other]

    def update(self) -> None:
        """Update the topology after a handshake or a lost connection."""
        self._arrange()
        if (self.fetch is None or self.fetch.done()) and any(map(self._has_news, self.links)):
            self.fetch = asyncio.get_running_loop().create_task(self._fetch_maps(), name="paxoskv map")

    def _has_news(self, link: Link) -> bool:
        hello = _hello_of(link)
        return hello is not None and features.CLUSTER_MAP in hello.capabilities and self._book.has_news(hello)

    async def _fetch_maps(self) -> None:
        while True:
            for link in sorted(self.links, key=lambda link: not link.usable):
                if self._has_news(link):
                    with contextlib.suppress(PaxosKVError, ValueError):
                        await self._fetch_map(link)
            if not any(map(self._has_news, self.links)):
                return
            await asyncio.sleep(_RETRY_S)

    async def _fetch_map(self, link: Link) -> None:
        hello = _hello_of(link)
        assert hello is not None
        fetched = ClusterMap.decode(await link.call("map", None, bytes, fails_over=True))
        self._book.record_map(hello, fetched)
        if self._placement is None or fetched.epoch > self._placement.map.epoch:
            self._placement = Placement(fetched)
        self._arrange()
        self._on_map()

    def _arrange(self) -> None:
        self._record_handshakes()
        if self._placement is not None and self._discover is not None:
            self._follow_members(self._placement.map, self._discover)
        # Of several links to one node, the last in `ranked` is used: a connected link over a broken one, a new address
        # over an endpoint whose machine may have vanished without closing the connection, and any other endpoint over a
        # discovered address.
        moved = self._successors.values()
        ranked = sorted(
            self.links, key=lambda link: (link.connection is not None, link in moved, not link.is_discovered)
        )
        self.by_node = {link.node: link for link in ranked if link.node}
        if self._placement is not None:
            placement = self._placement
            # Preferring a node needs the TAKE_OVER feature. Without it, only a key's home inserts the key in one round.
            self.is_preferring = bool(placement.preferred) and self.has_feature(features.TAKE_OVER)
            routes = {group: self._route_of(placement, group) for group in placement.groups}
            self._routes = (placement, routes) if len(routes) > 1 else routes[placement.groups[0]]

    def _route_of(self, placement: Placement, group: ReplicaSet) -> Route:
        by_home = [self._order_of(group.new[home:] + group.new[:home] + group.old) for home in range(len(group.new))]
        if not self.is_preferring:
            return Route(by_home, [], [])
        first = group.old.index(placement.preferred[group.old])
        nodes = group.old[first:] + group.old[:first]
        return Route(by_home, self._order_of(nodes + group.new), self._links_to(nodes))

    def _links_to(self, nodes: tuple[int, ...]) -> list[Link]:
        return [self.by_node[node] for node in nodes if node in self.by_node]

    def _order_of(self, nodes: tuple[int, ...]) -> list[Link]:
        return list(dict.fromkeys(self._links_to(nodes) + self.links))

    def _record_handshakes(self) -> None:
        self._book.record_hellos([hello for link in self.links if (hello := _hello_of(link)) is not None])
        if self._placement is None:
            return
        for link in self.endpoints:
            if (hello := _hello_of(link)) is None:
                if link not in self._covered:
                    self._identify(link, self._placement.map)
            elif (advertised := self._book.advertised_by(hello)) is not None:
                self._covered[link] = _Coverage(link.node, advertised)
            elif (self._covered[link].node if link in self._covered else 0) != link.node:
                # The node's own map has not been fetched yet. Until then, use the addresses that other nodes report.
                self._covered[link] = _Coverage(link.node, self._book.addresses_of(link.node))

    def _identify(self, endpoint: Link, cluster_map: ClusterMap) -> None:
        """Assign an endpoint that has not answered to the member that other nodes report at the endpoint's address."""
        address = Address(endpoint.host, endpoint.port)
        for node in cluster_map.ids:
            if address in self._book.addresses_of(node):
                self._covered[endpoint] = _Coverage(node, {address})

    def _follow_members(self, cluster_map: ClusterMap, discover: Callable[[Address], Link]) -> None:
        """Link to the addresses that no endpoint covers, and drop other discovered links once they are idle."""
        uncovered = {node: self._book.addresses_of(node) for node in cluster_map.ids}
        for node, addresses in self._covered.values():
            if node in uncovered:
                uncovered[node] -= addresses
        wanted = {address for addresses in uncovered.values() for address in addresses}
        for link in self.links[len(self.endpoints) :]:
            link.is_retired = (link.host, link.port) not in wanted
            if link.is_retired and (link.connection is None or not link.connection.has_pending):
                self.links.remove(link)
                link.stop()
        known = {(link.host, link.port) for link in self.links}
        self.links += [discover(address) for address in sorted(wanted) if address not in known]
        successors = {
            endpoint: link
            for link in sorted(self.links[len(self.endpoints) :], key=lambda link: link.connection is not None)
            for endpoint, (node, _) in self._covered.items()
            if (link.host, link.port) in uncovered.get(node, ())
            and link.node in (0, node)
            and _supersedes(link, endpoint)
        }
        for endpoint in successors:
            if endpoint not in self._successors and endpoint.connection is not None:
                # The node has moved, so probe its old connection: an idle client would not notice a dead socket.
                endpoint.health.mark_silent(endpoint.connection)
        self._successors = successors


def _supersedes(link: Link, endpoint: Link) -> bool:
    """Whether to use a link to another address of the endpoint's node in place of the endpoint."""
    new, old = _hello_of(link), _hello_of(endpoint)
    # After a change, a node repeats its handshake on every connection. A connection that missed it is probably dead.
    return old is None or (
        new is not None and (new.map_epoch, new.address_digest) != (old.map_epoch, old.address_digest)
    )


def _hello_of(link: Link) -> NodeHello | None:
    """Return the latest handshake of a link that is connected to the pinned cluster."""
    return link.connection.hello if link.connection is not None and link.connection.verified else None


def _rotations(links: list[Link]) -> Orders:
    return [links[first:] + links[:first] for first in range(len(links))]
