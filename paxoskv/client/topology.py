"""The client's view of the cluster: which links it has, and their order of preference for each key."""

import asyncio
import contextlib
from collections.abc import Callable
from typing import Final

from paxoskv.client.endpoints import parse_endpoints
from paxoskv.client.link import Link
from paxoskv.core import features
from paxoskv.core.address import Address
from paxoskv.core.cluster.map import ClusterMap
from paxoskv.core.cluster.placement import Placement, home_index
from paxoskv.core.cluster.quorum import ReplicaSet
from paxoskv.core.errors import BadRequest, PaxosKVError

Orders = list[list[Link]]
"""An order of preference for each home."""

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
        self._discover = discover
        self._on_map = on_map
        self._placement: Placement | None = None
        # Without a map, address order is the best guess at node order.
        self._orders: Orders | tuple[Placement, dict[ReplicaSet, Orders]] = _rotations(
            sorted(endpoints, key=lambda link: (link.host, link.port))
        )
        """With several replica sets, each has its own. It is replaced as a whole, so any thread may read it."""

    @property
    def is_sharded(self) -> bool:
        """Whether the map has several replica sets."""
        return isinstance(self._orders, tuple)

    def replicas(self, key: bytes) -> ReplicaSet | None:
        """Return the key's replica set, or None without a map."""
        return None if self._placement is None else self._placement.replicas(key)

    def order(self, key: bytes) -> list[Link]:
        """Return the key's home, then its other replicas, then all other nodes."""
        orders = self._orders
        if isinstance(orders, tuple):
            orders = orders[1][orders[0].replicas(key)]
        return orders[home_index(key, len(orders))]

    def update(self) -> None:
        """Update the topology after a handshake."""
        self._arrange()
        if (self.fetch is None or self.fetch.done()) and self._informed_links():
            self.fetch = asyncio.get_running_loop().create_task(self._fetch_map(), name="paxoskv map")

    def _informed_links(self) -> list[Link]:
        """Return the links whose node has a newer map."""
        known = -1 if self._placement is None else self._placement.map.epoch
        return [
            link
            for link in self.links
            if link.connection is not None
            and link.connection.verified
            and (hello := link.connection.hello) is not None
            and features.CLUSTER_MAP in hello.capabilities
            and hello.map_epoch > known
        ]

    async def _fetch_map(self) -> None:
        while links := self._informed_links():
            link = max(links, key=lambda link: link.usable)
            try:
                fetched = ClusterMap.decode(await link.call("map", None, bytes, fails_over=True))
            except (PaxosKVError, ValueError):
                await asyncio.sleep(_RETRY_S)
            else:
                self._placement = Placement(fetched)
                self._arrange()
                self._on_map()

    def _arrange(self) -> None:
        if self._placement is not None and self._discover is not None:
            self._follow_members(self._placement.map, self._discover)
        # Later entries win: a connected link over a broken one, and an endpoint over a discovered address.
        ranked = sorted(self.links, key=lambda link: (link.connection is not None, not link.is_discovered))
        self.by_node = {link.node: link for link in ranked if link.node}
        if self._placement is not None:
            orders = {group: self._orders_of(group) for group in self._placement.groups}
            self._orders = (self._placement, orders) if len(orders) > 1 else orders[self._placement.groups[0]]

    def _orders_of(self, group: ReplicaSet) -> Orders:
        orders = []
        for home in range(len(group.new)):
            nodes = group.new[home:] + group.new[:home] + group.old
            replicas = [self.by_node[node] for node in nodes if node in self.by_node]
            orders.append(list(dict.fromkeys(replicas + self.links)))
        return orders

    def _follow_members(self, cluster_map: ClusterMap, discover: Callable[[Address], Link]) -> None:
        """Link to members that no endpoint leads to, and drop other discovered links once they are idle."""
        reached = {link.node for link in self.endpoints}
        wanted: set[Address] = set()
        for member in cluster_map.members:
            if member.id not in reached:
                with contextlib.suppress(BadRequest):
                    wanted.update(parse_endpoints(member.client))
        for link in self.links[len(self.endpoints) :]:
            link.is_retired = (link.host, link.port) not in wanted
            if link.is_retired and (link.connection is None or not link.connection.has_pending):
                self.links.remove(link)
                link.stop()
        known = {(link.host, link.port) for link in self.links}
        self.links += [discover(address) for address in sorted(wanted) if address not in known]


def _rotations(links: list[Link]) -> Orders:
    return [links[first:] + links[:first] for first in range(len(links))]
