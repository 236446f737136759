"""The stored cluster membership and the rules for changing it (protocol.md section 7).

A fully replicated cluster starts with its members defined by cluster.toml. A change is then a new file with a higher
epoch. A node never returns to a lower epoch, so once the new configuration has a quorum, the old one has none.

A node that has *pinned* its first cluster map no longer takes members from the file; they change only by moves. No map
is proposed until a majority has pinned, and a new file needs a majority that has not, so at most one of them happens.
"""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, replace
from typing import Any


@dataclass(frozen=True, slots=True)
class Identity:
    """The node that a data directory belongs to. A directory with another identity is refused."""

    cluster: str
    node: int
    mode: str
    nodes: tuple[int, ...]
    """All nodes of the cluster, ascending."""
    epoch: int = 1
    """The epoch in cluster.toml. `nodes` may change only with a higher one."""


def named(nodes: Iterable[int]) -> str:
    """Format node ids for error messages and stored metadata."""
    return ", ".join(map(str, nodes))


def _ids(text: str) -> tuple[int, ...]:
    return tuple([int(part) for part in text.split(", ")]) if text else ()


@dataclass(frozen=True, slots=True)
class Membership:
    """The membership as stored by one node."""

    epoch: int
    nodes: tuple[int, ...]
    voters: tuple[int, ...]
    """The peers that are known to vote."""
    founding: bool
    """Whether this is the cluster's initial configuration. Provisional while `joining`."""
    joining: bool
    """Whether the node has yet to vote: it is waiting for a new cluster to form, or copying data."""
    first_map: bytes = b""
    """The encoded map that the engine starts from, once pinned. `nodes` then stays the member list of map epoch 0."""
    disk: str = ""
    """The name under which `serve --join` registered this data directory, before it had a storage UUID."""

    @property
    def pinned(self) -> bool:
        """Whether the members are defined by the cluster map instead of cluster.toml."""
        return bool(self.first_map)

    @classmethod
    def of_new_disk(cls, identity: Identity) -> "Membership":
        """Return the state of an empty data directory, whose peers will tell whether the cluster is new."""
        return cls(identity.epoch, identity.nodes, (), founding=True, joining=True)

    @classmethod
    def from_metadata(cls, metadata: Mapping[str, Any]) -> "Membership":
        """Parse stored metadata. Raises ValueError."""
        return cls(
            metadata["epoch"],
            _ids(metadata["nodes"]),
            _ids(metadata["voters"]),
            bool(metadata["founding"]),
            bool(metadata["joining"]),
            bytes.fromhex(metadata.get("first_map", "")),
            metadata.get("disk", ""),
        )

    def to_metadata(self) -> dict[str, int | str]:
        """Return the metadata to store."""
        return {
            "epoch": self.epoch,
            "nodes": named(self.nodes),
            "voters": named(self.voters),
            "founding": int(self.founding),
            "joining": int(self.joining),
            **({"first_map": self.first_map.hex(), "disk": self.disk} if self.pinned else {}),
        }

    def check_change(self, identity: Identity) -> tuple[str, str] | None:
        """Return the reason and remedy if changing to this configuration is unsafe, else None."""
        if identity.epoch < self.epoch:
            return (
                f"was used with epoch {self.epoch}, and its cluster.toml has epoch {identity.epoch}, which is older",
                "Give it the newest cluster.toml.",
            )
        # A node that has never voted has no promises to keep.
        if identity.nodes == self.nodes or self.joining or self.pinned:
            return None
        has = f"belongs to a cluster of the nodes {named(self.nodes)}, and its cluster.toml has {named(identity.nodes)}"
        if identity.epoch == self.epoch:
            return (
                f"{has}, both with epoch {self.epoch}",
                "If a node was replaced or added, increment epoch in that file and give it to all nodes "
                "(docs/guides/replace-a-node.md); else give this one the nodes that it had.",
            )
        new = set(identity.nodes) - set(self.nodes)
        if new and min(new) < max(self.nodes):
            return (
                f"{has}, and node {min(new)} may have been there before",
                f"Give the new node an id above all others, such as {max(identity.nodes) + 1}, and an empty directory.",
            )
        if len(identity.nodes) < len(self.nodes):
            return (
                f"{has}, which are fewer",
                "Restore the previous cluster.toml, then use `paxoskv member remove`.",
            )
        stay = {identity.node, *self.voters}.intersection(identity.nodes)
        if len(stay) <= len(identity.nodes) // 2:
            return (
                f"{has}, of which no majority is known to vote (only {named(sorted(stay))})",
                "Wait until `paxoskv status` shows no joining node, then change fewer nodes at once. If this node "
                "missed earlier changes, start it once with each missed cluster.toml, in epoch order.",
            )
        return None

    def moved(self, identity: Identity) -> "Membership":
        """Return the membership after a permitted change of configuration."""
        if self.pinned:
            return replace(self, epoch=identity.epoch)
        return replace(
            self,
            epoch=identity.epoch,
            nodes=identity.nodes,
            voters=tuple([node for node in self.voters if node in identity.nodes]),
            founding=self.founding and (self.joining or identity.nodes == self.nodes),
        )

    def joined(self, founding: bool) -> "Membership":
        """Return the membership after this node has become a voter."""
        return replace(self, founding=founding, joining=False)

    def pin(self, first_map: bytes) -> "Membership":
        """Return the membership with its first map fixed for good."""
        return self if self.pinned else replace(self, first_map=first_map)

    def admitted(self, first_map: bytes, founders: tuple[int, ...], disk: str = "") -> "Membership":
        """Return the membership of a voter that takes its first map from a running cluster."""
        return self if self.pinned else Membership(self.epoch, founders, self.voters, False, False, first_map, disk)

    def with_voter(self, voter: int) -> "Membership":
        """Return the membership with one more known voter."""
        return replace(self, voters=tuple(sorted({*self.voters, voter})))
