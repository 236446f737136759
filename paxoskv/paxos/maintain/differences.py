"""Finds the replicas that hold different registers under one version, which only damage can cause (A3).

Two replicas that disagree cannot tell which of them is wrong. A replica is *outvoted* only if a majority of all the
key's replicas has the same version with one other checksum (I3). Without such a majority, every holder of the version
is a suspect. This module only keeps the findings; `server.monitoring.damage` reports them and acts on them.
"""

from typing import Final, NamedTuple

from paxoskv.core.cluster.quorum import is_quorum
from paxoskv.paxos.context import Context
from paxoskv.paxos.maintain.walk import Comparison
from paxoskv.paxos.messages import ChecksumPage

# Bounds the memory and the log. One key is enough to name a node.
_KEYS_MAX: Final = 64


class Difference(NamedTuple):
    """The replicas that may have the wrong register of one key."""

    suspects: tuple[int, ...]
    is_outvoted: bool


class Differences:
    """The keys whose replicas differed when they were last compared."""

    def __init__(self, context: Context) -> None:
        self._context = context
        self.by_key: dict[bytes, Difference] = {}

    def map_changed(self) -> None:
        """Forget the differences that involve a node which is no longer a replica."""
        for key, difference in list(self.by_key.items()):
            if not {self._context.node, *difference.suspects} <= set(self._context.placement.replicas(key).nodes):
                del self.by_key[key]

    def compare(self, comparison: Comparison) -> None:
        """Replace the findings in the range of these pages, where all their suspects have sent one.

        An outvoted node stays named while it is a replica: a later write may have spread its value, not corrected it.
        """
        replicas, end = self._context.placement.replicas, comparison.end
        pages = {node: page for node, page in comparison.pages.items() if isinstance(page, ChecksumPage)}
        for key, earlier in list(self.by_key.items()):
            is_compared = comparison.request.start <= key and (end is None or key < end)
            if is_compared and not earlier.is_outvoted and set(earlier.suspects) <= set(pages):
                del self.by_key[key]
        if all([page == pages[self._context.node] for page in pages.values()]):
            return
        holders: dict[tuple[bytes, int], dict[int, list[int]]] = {}  # By key and version, and then by checksum.
        for node, page in pages.items():
            for key, version, checksum in zip(page.keys, page.versions, page.checksums, strict=True):
                if version and (end is None or key < end):
                    holders.setdefault((key, version), {}).setdefault(checksum, []).append(node)
        for (key, _), sides in holders.items():
            if len(sides) > 1 and self._context.is_local(key):
                minorities = [nodes for nodes in sides.values() if not is_quorum(replicas(key), nodes)]
                suspects = tuple(sorted([node for nodes in minorities for node in nodes]))
                found = Difference(suspects, is_outvoted=len(minorities) < len(sides))
                has_room = len(self.by_key) < _KEYS_MAX or found not in self.by_key.values()
                if has_room and (found.is_outvoted or key not in self.by_key):
                    self.by_key[key] = found
