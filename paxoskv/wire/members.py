"""The requests and replies of the membership calls. All are idempotent, so callers repeat them after a failure."""

import re
from typing import Annotated, Final, Literal

from msgspec import Meta, Struct

from paxoskv.core import features
from paxoskv.core.cluster.map import NODE_ID_MAX, Member
from paxoskv.wire.handshake import Capabilities

LIST: Final = "member.list"
CHANGE: Final = "member.change"
JOIN: Final = "member.join"
RESUME_JOIN: Final = "member.resume-join"
REJOIN: Final = "member.rejoin"

ROUTING_IS_OFF: Final = (
    f"the routing cannot be set until the feature {features.TAKE_OVER} is on; upgrade all nodes, and start them all"
)
APPLY_IS_OFF: Final = (
    f"a file cannot be applied until the feature {features.TAKE_OVER} is on; upgrade all nodes and start them all. "
    "If a node is lost, start its successor with `paxoskv serve --join ADDRESS --replace ID` instead "
    "(docs/reference/replacement.md in the paxoskv source)"
)

_ZONE: Final = r"\A[\w.:/-]{0,64}\Z"
Zone = Annotated[str, Meta(pattern=_ZONE)]
MemberState = Literal["active", "joining", "leaving", "syncing", "purging"]
_Number = Annotated[int, Meta(ge=0, le=NODE_ID_MAX)]
_Address = Annotated[str, Meta(max_length=300)]


def is_zone(text: str) -> bool:
    """Whether the text is a valid name for a zone."""
    return re.match(_ZONE, text) is not None


class MemberInfo(Struct, frozen=True):
    """One member, as the answering node sees it."""

    id: int
    client: str
    peer: str
    zone: str
    share: float
    """The fraction of all slots that it stores, or will store after the current move."""
    up: bool
    state: MemberState
    progress: float
    copied_keys: int


class MemberList(Struct, frozen=True):
    """The reply to LIST."""

    epoch: int
    replicas: int
    """0 if every node stores every key."""
    moving: bool
    tolerated_failures: int
    shared_zones: list[str]
    members: list[MemberInfo]
    routing: str | None = None
    """The routing setting."""
    waiting_for: tuple[int, ...] = ()
    """The nodes that hold up the move because they are unreachable or stuck."""
    waiting_reason: str = ""
    """What is wrong with them, and what the operator can do."""
    margin_reason: str = ""
    """What lowers `tolerated_failures` without showing in the members' states."""


class Remove(Struct, frozen=True, tag="remove"):
    """Move these members' slots to the others."""

    nodes: Annotated[tuple[_Number, ...], Meta(min_length=1, max_length=NODE_ID_MAX)]


class Replace(Struct, frozen=True, tag="replace"):
    """Give a member's slots to a node that is waiting to join."""

    node: _Number
    standby: _Address = ""
    """The waiting node's peer address. The default is the member's own."""


class SetReplicas(Struct, frozen=True, tag="set-replicas"):
    """Change the replication factor. 0 stores every key on every node."""

    replicas: _Number


class SetRouting(Struct, frozen=True, tag="set-routing"):
    """Change where clients send a key's calls. No data moves."""

    routing: Literal["preferred", "spread"]


class ApplyFile(Struct, frozen=True, tag="apply-file"):
    """Make the move that an edited cluster.toml asks for, as a member that restarts with that file would."""

    cluster: str
    epoch: int
    """The file epoch."""
    replicas: _Number
    """0 keeps the present number."""
    nodes: Annotated[tuple[Member, ...], Meta(min_length=1, max_length=NODE_ID_MAX)]


class Abort(Struct, frozen=True, tag="abort"):
    """Cancel the move of this map epoch."""

    epoch: int


MapChange = Remove | Replace | SetReplicas | SetRouting | ApplyFile
"""The changes that begin a move."""
Change = MapChange | Abort


class ChangeRequest(Struct, frozen=True):
    """The request of CHANGE."""

    change: Change
    dry_run: bool = False


class Transfer(Struct, frozen=True):
    """How many slots one node has before a move, and how many it gains and loses."""

    node: int
    before: int
    gains: int
    loses: int


class ChangeReply(Struct, frozen=True):
    """The reply to CHANGE. A busy cluster may take the same request later."""

    outcome: Literal["accepted", "busy", "undecided", "refused"]
    reason: str = ""
    epoch: int = 0
    """The map epoch by which the change had begun."""
    transfers: tuple[Transfer, ...] = ()
    warnings: tuple[str, ...] = ()


class Candidate(Struct, frozen=True):
    """A node that is waiting to join."""

    client: _Address
    peer: _Address
    zone: Zone
    disk: Annotated[str, Meta(pattern=r"\A[0-9a-f-]{36}\Z")]
    id: _Number = 0
    """The id that it asks for, or 0 for the next free one."""
    capabilities: Capabilities = features.BASELINE
    """The features that it supports. The default lets a node that sends none learn that it is too old."""


class JoinRequest(Struct, frozen=True):
    """The request of JOIN and REJOIN."""

    candidate: Candidate
    replaces: _Number = 0
    standby: bool = False
    """Only ask whether a `Replace` has admitted the candidate."""
    rejoin: bool = False
    """Replace the member that has the candidate's peer address, if there is one."""
    cluster: str = ""
    """The name in the candidate's cluster.toml, if it has one."""
    is_exposed: bool = False
    """The candidate would listen beyond loopback without TLS or `--insecure`, which only an open cluster allows."""
    cluster_id: str = ""
    """In a rejoin after damage: the id of the cluster to which the directory belongs, if it is known."""
    former_ids: tuple[_Number, ...] = ()
    """In a rejoin that no operator has asked for: the only members that it may replace. Release 0.6.0 ignores this."""


class Admission(Struct, frozen=True):
    """Everything that a new member needs in order to start."""

    node: int
    cluster: str
    cluster_id: str
    mode: str
    key_bytes_max: int
    value_bytes_max: int
    features: tuple[str, ...]
    founders: tuple[int, ...]
    cluster_map: bytes
    is_protected: bool = False
    """Whether the admitting node refuses to be open to the network. The new member adopts this."""


class JoinReply(Struct, frozen=True):
    """The reply to JOIN, REJOIN and RESUME_JOIN: an admission, or the reason to ask again later."""

    admission: Admission | None = None
    reason: str = ""
