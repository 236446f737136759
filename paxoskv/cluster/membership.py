"""What a disk knows of its cluster's nodes, and how they may change; protocol.md section 7.

A change is a new cluster.toml of a higher epoch. Each disk keeps the highest epoch that it was used with, and its node
never goes back to a lower one: so no quorum of the former nodes is left once there is one of the present ones.
"""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, replace
from typing import Any


@dataclass(frozen=True, slots=True)
class Identity:
    """Whose disk this is. A file with another identity is refused."""

    cluster: str
    node: int
    mode: str
    nodes: tuple[int, ...]
    """All nodes of the cluster, ascending."""
    epoch: int = 1
    """Of cluster.toml. `nodes` change with a higher one only, and how they may says `membership`."""


def named(nodes: Iterable[int]) -> str:
    """Ids for a sentence, and for a row of `meta`."""
    return ", ".join(map(str, nodes))


def _ids(text: str) -> tuple[int, ...]:
    return tuple([int(part) for part in text.split(", ")]) if text else ()


@dataclass(frozen=True, slots=True)
class Membership:
    """The nodes of a cluster, as one disk knows them."""

    epoch: int
    nodes: tuple[int, ...]
    voters: tuple[int, ...]
    """Those that are known to vote, without this one."""
    founding: bool
    """They are the ones that the cluster began with; or, as long as the disk is `joining`, may be."""
    joining: bool
    """The disk has never voted: it waits for its cluster to begin, or has to copy what the others have."""

    @classmethod
    def of_new_disk(cls, identity: Identity) -> "Membership":
        """Whether the cluster is as new, the others will say."""
        return cls(identity.epoch, identity.nodes, (), founding=True, joining=True)

    @classmethod
    def from_facts(cls, facts: Mapping[str, Any]) -> "Membership":
        """The inverse of `facts`. Raises ValueError."""
        return cls(
            facts["epoch"],
            _ids(facts["nodes"]),
            _ids(facts["voters"]),
            bool(facts["founding"]),
            bool(facts["joining"]),
        )

    def facts(self) -> dict[str, int | str]:
        """As rows of `meta`."""
        return {
            "epoch": self.epoch,
            "nodes": named(self.nodes),
            "voters": named(self.voters),
            "founding": int(self.founding),
            "joining": int(self.joining),
        }

    def objection(self, identity: Identity) -> tuple[str, str] | None:
        """Why the disk cannot be used with that epoch and those nodes, and the way out; None if it can."""
        if identity.epoch < self.epoch:
            return (
                f"was used with epoch {self.epoch}, and its cluster.toml has epoch {identity.epoch}, which is older",
                "Give it the newest cluster.toml.",
            )
        # A disk that has never voted has nothing to lose: it will copy from whoever belongs to the cluster then.
        if identity.nodes == self.nodes or self.joining:
            return None
        has = f"belongs to a cluster of the nodes {named(self.nodes)}, and its cluster.toml has {named(identity.nodes)}"
        if identity.epoch == self.epoch:
            return (
                f"{has}, both with epoch {self.epoch}",
                "If a node was replaced or added, count epoch up in that file and give it to all nodes "
                "(docs/operating.md); else give this one the nodes that it had.",
            )
        new = set(identity.nodes) - set(self.nodes)
        if new and min(new) < max(self.nodes):
            return (
                f"{has}, and node {min(new)} may have been there before",
                f"Give the node that comes an id above all others, say {max(identity.nodes) + 1}, and an empty folder.",
            )
        if len(identity.nodes) < len(self.nodes):
            return (
                f"{has}, which are fewer",
                "Nodes can be replaced and added, not removed: put a new one in the place of each that is gone.",
            )
        stay = {identity.node, *self.voters}.intersection(identity.nodes)
        if len(stay) <= len(identity.nodes) // 2:
            return (
                f"{has}, of which no majority is known to vote (only {named(sorted(stay))})",
                "Change fewer nodes at a time, and only when `paxoskv status` says joining of none. If this node "
                "slept through earlier changes, start it once with each file in between.",
            )
        return None

    def moved(self, identity: Identity) -> "Membership":
        """After a start with that epoch and those nodes, to which there is no objection."""
        return replace(
            self,
            epoch=identity.epoch,
            nodes=identity.nodes,
            voters=tuple([node for node in self.voters if node in identity.nodes]),
            founding=self.founding and (self.joining or identity.nodes == self.nodes),
        )

    def joined(self, founding: bool) -> "Membership":
        """The disk votes from now on. `founding`: so does the whole cluster."""
        return replace(self, founding=founding, joining=False)

    def heard_of(self, voter: int) -> "Membership":
        """That node votes."""
        return replace(self, voters=tuple(sorted({*self.voters, voter})))
