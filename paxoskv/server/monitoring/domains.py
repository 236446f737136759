"""Failure domains: the hosts and zones whose nodes fail together.

A host is known only by the name or address in its nodes' peer addresses, so two names for one machine count as two
hosts. A cluster that is wholly on one machine is for development, and no layout can protect one that is wholly in one
zone. Neither has domains of that kind.
"""

from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from itertools import accumulate
from typing import Final, NamedTuple

from paxoskv.core.cluster.quorum import spare_votes

HOST: Final = "host"
ZONE: Final = "zone"
_LOCALHOST: Final = ("localhost", "::1")


class Place(NamedTuple):
    """Where a member runs. An empty field is unknown."""

    host: str
    zone: str

    @classmethod
    def of(cls, peer_address: str, zone: str) -> Place:
        """Return the place of the member that has this peer address."""
        host = peer_address.rpartition(":")[0].strip("[]").lower().removesuffix(".")
        return cls("127.0.0.1" if host in _LOCALHOST else host, zone)


class Domains(NamedTuple):
    """The hosts, or the zones, of a cluster."""

    kind: str
    names: Mapping[int, str]
    """By member. One that is not listed fails alone."""

    def spare(self, working: Collection[int], replica_sets: Sequence[Sequence[int]], spare_nodes: int) -> int:
        """Return how many domains may fail, whichever they are, given that `spare_nodes` of `working` may."""
        # Broken links can leave fewer spare nodes than votes, and it is not known which nodes they make useless.
        lost_to_links = min([spare_votes(nodes, working) for nodes in replica_sets]) > spare_nodes
        spare = spare_nodes
        for nodes in replica_sets:
            sizes = Counter([self.names.get(node, node) for node in nodes if node in working]).values()
            votes = spare_nodes if lost_to_links else spare_votes(nodes, working)
            spare = min(spare, len([lost for lost in accumulate(sorted(sizes, reverse=True)) if lost <= votes]))
        return spare

    def find_critical(self, replica_sets: Sequence[Sequence[int]]) -> dict[str, set[int]]:
        """Return the domains whose failure alone would cost a quorum, each with its nodes that share such keys."""
        critical: dict[str, set[int]] = {}
        for nodes in replica_sets:
            for name in sorted({self.names[node] for node in nodes if node in self.names}):
                inside = [node for node in nodes if self.names.get(node) == name]
                if len(inside) > max(spare_votes(nodes, nodes), 1):
                    critical.setdefault(name, set()).update(inside)
        return critical


def list_domains(places: Mapping[int, Place]) -> list[Domains]:
    """Return the hosts and then the zones, except for a kind that has one domain for the whole cluster."""
    hosts = {node: place.host for node, place in places.items()}
    zones = {node: place.zone for node, place in places.items()}
    if len(set(hosts.values())) == 1 and all(hosts.values()):
        return []
    return [
        Domains(kind, {node: name for node, name in names.items() if name})
        for kind, names in ((HOST, hosts), (ZONE, zones))
        if len(set(names.values())) > 1
    ]
