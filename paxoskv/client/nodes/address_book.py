"""What the nodes have reported about the members' client addresses.

A *report* holds the addresses from the cluster map of one node, and belongs to one handshake of that node. A report of
a later map epoch replaces all earlier ones. Within an epoch, a node's report of its own address overrides earlier
reports. Other nodes hear of a new address at different times, so their later reports only add addresses, and count only
while their connections last.
"""

import contextlib
from dataclasses import dataclass

from paxoskv.client.nodes.endpoints import parse_endpoints
from paxoskv.core.address import Address
from paxoskv.core.cluster.map import ClusterMap
from paxoskv.core.errors import BadRequest
from paxoskv.wire.client import NodeHello, address_digest


@dataclass(frozen=True, slots=True)
class _Report:
    digest: int
    addresses: dict[int, list[Address]]


class AddressBook:
    """The reports of the newest known epoch. Fields are replaced, never changed, so a shallow copy is independent."""

    def __init__(self) -> None:
        self._epoch = -1
        self._reports: dict[NodeHello, _Report] = {}
        """The reports of the handshakes in `_current`, and each node's latest report. The oldest comes first."""
        self._current: frozenset[NodeHello] = frozenset()
        """The open connections' handshakes that have a report. If there are none, the previous set stays, so that an
        outage does not make the client forget addresses."""

    def has_news(self, hello: NodeHello) -> bool:
        """Whether the sender of `hello` has a map that is worth fetching: one that is neither outdated nor known."""
        return hello.map_epoch >= self._epoch and self._find(hello) is None

    def record_map(self, hello: NodeHello, cluster_map: ClusterMap) -> None:
        """Store a node's map as the report for its handshake, unless the map is of an earlier epoch."""
        if cluster_map.epoch > self._epoch:
            self._epoch, self._reports = cluster_map.epoch, {}
        if cluster_map.epoch == self._epoch:
            addresses = {}
            for member in cluster_map.members:
                with contextlib.suppress(BadRequest):
                    addresses[member.id] = parse_endpoints(member.client)
            digest = address_digest(cluster_map.members) if hello.address_digest else 0
            self._reports = {**self._reports, hello: _Report(digest, addresses)}
            self._current |= {hello}

    def record_hellos(self, hellos: list[NodeHello]) -> None:
        """Record the handshakes of all open connections, and drop the reports that no longer count.

        A new handshake shares a known report with the same epoch and address digest, which saves fetching a map.
        """
        found = {hello: report for hello in hellos if (report := self._find(hello)) is not None}
        self._current = frozenset(found) or self._current
        reports = self._reports | found
        latest = {hello.node: hello for hello in reports}
        self._reports = {
            hello: report for hello, report in reports.items() if hello in self._current or hello is latest[hello.node]
        }

    def advertised_by(self, hello: NodeHello) -> set[Address] | None:
        """Return the addresses that the sender of `hello` reports for itself, or None if its report is unknown."""
        report = self._find(hello)
        return None if report is None else set(report.addresses.get(hello.node, ()))

    def addresses_of(self, node: int) -> set[Address]:
        """Return every address at which a member may be."""
        addresses: set[Address] = set()
        for hello, report in self._reports.items():
            if hello.node == node:
                addresses = set(report.addresses.get(node, ()))
            elif hello in self._current:
                addresses.update(report.addresses.get(node, ()))
        return addresses

    def _find(self, hello: NodeHello) -> _Report | None:
        if hello.map_epoch != self._epoch:
            return None
        fitting = (report for report in self._reports.values() if report.digest == hello.address_digest)
        return self._reports.get(hello) or next(fitting, None)
