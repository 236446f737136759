"""What the nodes have reported about the members' client addresses.

A report of a later map epoch replaces all earlier ones. Within an epoch, nodes hear of a new address at different times
and their reports have no order, so each node's latest one counts. An outdated address then costs only failed connection
attempts, and never displaces a current one.
"""

import contextlib
from dataclasses import dataclass

from paxoskv.client.endpoints import parse_endpoints
from paxoskv.core.address import Address
from paxoskv.core.cluster.map import ClusterMap
from paxoskv.core.errors import BadRequest
from paxoskv.wire.client import NodeHello, address_digest


@dataclass(frozen=True, slots=True)
class _Report:
    digest: int
    addresses: dict[int, list[Address]]


class AddressBook:
    """The latest report of each node, for the newest known epoch."""

    def __init__(self) -> None:
        self._epoch = -1
        self._reports: dict[int, _Report] = {}
        """Replaced rather than changed, so a shallow copy of the book is independent."""

    def has_news(self, hello: NodeHello) -> bool:
        """Whether the map of the node that sent this is worth fetching."""
        return hello.map_epoch >= self._epoch and self._find(hello) is None

    def record_map(self, hello: NodeHello, cluster_map: ClusterMap) -> None:
        """Take a node's map as its report, unless it is of an earlier epoch."""
        if cluster_map.epoch > self._epoch:
            self._epoch, self._reports = cluster_map.epoch, {}
        if cluster_map.epoch == self._epoch:
            addresses = {}
            for member in cluster_map.members:
                with contextlib.suppress(BadRequest):
                    addresses[member.id] = parse_endpoints(member.client)
            digest = address_digest(cluster_map.members) if hello.address_digest else 0
            self._reports = {**self._reports, hello.node: _Report(digest, addresses)}

    def record_hello(self, hello: NodeHello) -> list[Address] | None:
        """If a known report fits this handshake, take it as the node's, and return the node's own addresses in it."""
        if (report := self._find(hello)) is None:
            return None
        self._reports = {**self._reports, hello.node: report}
        return report.addresses.get(hello.node, [])

    def addresses_of(self, node: int) -> set[Address]:
        """Return every address at which a member may be."""
        return {address for report in self._reports.values() for address in report.addresses.get(node, ())}

    def _find(self, hello: NodeHello) -> _Report | None:
        if hello.map_epoch != self._epoch:
            return None
        return next((report for report in self._reports.values() if report.digest == hello.address_digest), None)
