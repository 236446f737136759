"""The reasons for which a node stops by itself. `run` acts on them once the node no longer sends or votes."""

from dataclasses import dataclass
from typing import Final

from paxoskv.core.cluster.map import ClusterMap
from paxoskv.wire.peer import PeerHello

EXIT_WITHDRAWN: Final = 75
"""Tells `paxoskv host` that the data directory has never voted, and will never be needed."""


@dataclass(frozen=True, slots=True)
class Removed:
    """The cluster has removed the node and no longer needs it."""


@dataclass(frozen=True, slots=True)
class Superseded:
    """The node has never voted, and its id belongs to a lost data directory. It must join under a new id."""


@dataclass(frozen=True, slots=True)
class Admitted:
    """A move adds this node, which an edited cluster.toml lists. It must restart with the map of that move."""

    first_map: ClusterMap
    source: PeerHello


@dataclass(frozen=True, slots=True)
class Relisted:
    """The node must restart with a peer's node list and this map of epoch 0 (`node_lists`)."""

    first_map: ClusterMap
    source: int


@dataclass(frozen=True, slots=True)
class Edited:
    """The node waits for its admission, and must restart with a later cluster.toml (`file_choice`)."""


@dataclass(frozen=True, slots=True)
class Withdrawn:
    """The node waits for its admission, but a later cluster.toml has no place for it (`file_choice`)."""

    reason: str


Exit = Removed | Superseded | Admitted | Relisted | Edited | Withdrawn
