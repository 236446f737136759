"""The reasons for which a node stops by itself. `run` acts on them once the node no longer sends or votes."""

from dataclasses import dataclass

from paxoskv.cluster.map import ClusterMap
from paxoskv.wire.peer import PeerHello


@dataclass(frozen=True, slots=True)
class Removed:
    """The cluster has removed the node and no longer needs it."""


@dataclass(frozen=True, slots=True)
class Superseded:
    """The node has never voted, and its id belongs to a lost data directory. It must join under a new id."""


@dataclass(frozen=True, slots=True)
class Adopted:
    """The node took its members from cluster.toml, but its cluster uses maps. It must restart with this first map."""

    first_map: ClusterMap
    source: PeerHello


Exit = Removed | Superseded | Adopted
