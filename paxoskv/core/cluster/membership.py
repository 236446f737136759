"""A node's stored membership (protocol.md section 7).

cluster.toml gives a new data directory its node list: the members at map epoch 0. From the node's first vote on, the
file never changes that list. Members change only by moves, and an edited file merely asks for one.

Release 0.1.0 took a new list from the file, unless the directory had *pinned* its first cluster map. Its directories
may therefore hold different lists, so every voter pins, and makes its peers pin, before the first move.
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
    """The nodes in cluster.toml, ascending."""
    file_epoch: int = 1
    """The value of `epoch` in cluster.toml."""


def named(nodes: Iterable[int]) -> str:
    """Format node ids for error messages and stored metadata."""
    return ", ".join(map(str, nodes))


def _ids(text: str) -> tuple[int, ...]:
    return tuple([int(part) for part in text.split(", ")]) if text else ()


@dataclass(frozen=True, slots=True)
class Membership:
    """The membership as stored by one node."""

    file_epoch: int
    """The file epoch of this node's newest cluster.toml that has taken effect."""
    nodes: tuple[int, ...]
    """The members at map epoch 0. Peers must have the same list."""
    voters: tuple[int, ...]
    """The peers that are known to vote."""
    founding: bool
    """Whether this is the cluster's initial configuration. Provisional while `joining`."""
    joining: bool
    """Whether the node has yet to vote: it waits for a new cluster to form or for its admission, or is copying data."""
    first_map: bytes = b""
    """The encoded map that the engine starts from, once pinned."""
    disk: str = ""
    """The name under which `serve --join` registered this data directory, before it had a storage UUID."""
    joins_by_copy: bool = False
    """An earlier release has created the directory, so it may end `joining` by copying its peers' data (N3 to N5)."""

    @property
    def pinned(self) -> bool:
        """Whether the first map is stored."""
        return bool(self.first_map)

    @property
    def is_applicant(self) -> bool:
        """Whether an edit has added the node, and it has neither voted nor been accepted by a voter (N10)."""
        return self.joining and not self.voters and self.file_epoch > 1

    @classmethod
    def of_new_disk(cls, identity: Identity) -> Membership:
        """Return the state of an empty data directory, whose peers will tell whether the cluster is new."""
        return cls(identity.file_epoch, identity.nodes, (), founding=True, joining=True)

    @classmethod
    def from_metadata(cls, metadata: Mapping[str, Any]) -> Membership:
        """Parse stored metadata. Raises ValueError."""
        return cls(
            metadata["epoch"],
            _ids(metadata["nodes"]),
            _ids(metadata["voters"]),
            bool(metadata["founding"]),
            bool(metadata["joining"]),
            bytes.fromhex(metadata.get("first_map", "")),
            metadata.get("disk", ""),
            bool(metadata.get("joins_by_copy", 1)),
        )

    def to_metadata(self) -> dict[str, int | str]:
        """Return the metadata to store."""
        return {
            "epoch": self.file_epoch,
            "nodes": named(self.nodes),
            "voters": named(self.voters),
            "founding": int(self.founding),
            "joining": int(self.joining),
            "joins_by_copy": int(self.joins_by_copy),
            **({"first_map": self.first_map.hex(), "disk": self.disk} if self.pinned else {}),
        }

    def check_change(self, identity: Identity) -> tuple[str, str] | None:
        """Return the reason and remedy if the node must not start with this cluster.toml, else None."""
        if identity.file_epoch < self.file_epoch:
            return (
                f"was used with epoch {self.file_epoch}, and its cluster.toml has epoch {identity.file_epoch}, "
                "which is older",
                "Give it the newest cluster.toml.",
            )
        return None

    def with_file(self, identity: Identity) -> Membership:
        """Return the membership at startup. Only a node that has met no voter takes its list from the file (N1)."""
        if self.joining and not self.voters:
            return replace(self, file_epoch=identity.file_epoch, nodes=identity.nodes)
        return self

    def with_file_epoch(self, file_epoch: int) -> Membership:
        """Return the membership after the cluster has applied a cluster.toml with this file epoch."""
        return replace(self, file_epoch=max(self.file_epoch, file_epoch))

    def relisted(self, nodes: tuple[int, ...], first_map: bytes, source: int) -> Membership:
        """Return the membership with the node list of the voter `source` (N6, N7)."""
        voters = tuple(sorted({source, *self.voters}))
        return replace(self, nodes=nodes, voters=voters, founding=False, first_map=b"" if self.joining else first_map)

    def joined(self, founding: bool) -> Membership:
        """Return the membership after this node has become a voter."""
        return replace(self, founding=founding, joining=False)

    def pin(self, first_map: bytes) -> Membership:
        """Return the membership with its first map stored."""
        return self if self.pinned else replace(self, first_map=first_map)

    def admitted(self, first_map: bytes, founders: tuple[int, ...], disk: str = "") -> Membership:
        """Return the membership of a voter that takes its first map from a running cluster."""
        if self.pinned:
            return self
        return Membership(self.file_epoch, founders, self.voters, False, False, first_map, disk)

    def with_voter(self, voter: int) -> Membership:
        """Return the membership with one more known voter."""
        return replace(self, voters=tuple(sorted({*self.voters, voter})))
