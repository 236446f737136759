"""Why two nodes refuse to work together, in a form that programs can act on.

The node that refuses a handshake is not always the sound one. A node that has returned with an empty disk also refuses
the intact nodes, because their cluster map does not list its disk. A `Refusal` therefore names the node that needs the
repair, whichever side has found the problem. Refusals serve diagnosis only: no rule about votes depends on them.
"""

from typing import Annotated, Final

from msgspec import Meta

from paxoskv.core.errors import ProtocolError
from paxoskv.core.features import OLDEST_PEER_RELEASE
from paxoskv.wire.handshake import Extensible, Token

REFUSAL_KINDS: Final = "refusal-kinds"
"""The capability of a node that understands a `Refusal` in GOODBYE. Release 0.6.0 has introduced it, so a peer without
it is too old."""

# Kinds that name a node.
DIFFERENT_DISK: Final = "different-disk"
LOST_VOTES: Final = "lost-votes"
STARTED_TWICE: Final = "started-twice"
WRONG_CERTIFICATE: Final = "wrong-certificate"
OLD_RELEASE: Final = "old-release"
REMOVED: Final = "removed"
NOT_ADMITTED: Final = "not-admitted"
SECOND_CLUSTER: Final = "second-cluster"
# Kinds that name none, because either side may be the wrong one.
OTHER_CLUSTER: Final = "other-cluster"
OTHER_SETTINGS: Final = "other-settings"
DISAGREEMENTS: Final = (OTHER_CLUSTER, OTHER_SETTINGS)

RUNS_OLD_RELEASE: Final = (
    f"runs a release before {OLDEST_PEER_RELEASE}, which cannot work with this one; upgrade all nodes to "
    f"{OLDEST_PEER_RELEASE} first, or stop all nodes and then upgrade them together "
    "(docs/guides/upgrade.md in the paxoskv source)"
)
"""The reason for refusing a node or a cluster that is too old, without its subject."""


class Refusal(Extensible, frozen=True):
    """The cause of a failed handshake."""

    kind: Token = ""
    """Empty if it is unknown. A later release may send other kinds."""
    node: Annotated[int, Meta(ge=0, lt=256)] = 0
    """The node that needs the repair, or 0 if that is unknown."""


class Incompatible(ProtocolError):
    """Two nodes cannot be peers. The message is for the operator, and `refusal` for programs."""

    def __init__(self, message: str, kind: str = "", node: int = 0) -> None:
        super().__init__(message)
        self.refusal = Refusal(kind, node)
