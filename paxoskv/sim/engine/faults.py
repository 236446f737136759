"""The faults that the simulator can inject."""

from dataclasses import dataclass
from typing import Final

CRASH: Final = "crash"
CRASH_IN_TURN: Final = "crash-in-turn"
PAUSE: Final = "pause"
PARTITION: Final = "partition"
CUT_ONE_WAY: Final = "cut-one-way"
FLAP: Final = "flap"
SLOW_LINK: Final = "slow-link"
LOSSY_LINK: Final = "lossy-link"
STALLED_LINK: Final = "stalled-link"
"""Both directions hold their frames back, and neither end learns meanwhile that the other has crashed or restarted."""
DISK_STALL: Final = "disk-stall"
DISK_FULL: Final = "disk-full"
DISK_FAILURE: Final = "disk-failure"
CLOCK_JUMP: Final = "clock-jump"
TRANSFER: Final = "transfer"
MOVE: Final = "move"
"""The node is asked to begin or abort an online change of members or replication factor."""

LEADER: Final = 0
"""Special value of `Fault.node`: the current leader when the fault is injected."""
ORIGIN: Final = -1
"""Special value of `Fault.node`, for a fault without a peer: the node that receives the fault's operation."""
AT_ELECTION: Final = -1
"""Special value of `Fault.operation`: the next election. Each election triggers one such fault, in order."""


@dataclass(frozen=True, slots=True)
class Fault:
    """A fault injected `delay_s` after operation number `operation` is issued, and healed `lasts_s` later.

    `peer` is the other end of a faulty link. `amount`, from 0 to 1, is a parameter whose meaning depends on `kind`.
    `node` may be LEADER or ORIGIN, and `operation` may be AT_ELECTION.
    """

    kind: str
    operation: int
    delay_s: float
    lasts_s: float
    node: int
    peer: int
    amount: float
    awaits_take_over: bool = False
    """The delay begins when some node next sends a take-over, and a fault without a delay precedes its frames. `node`
    and `peer` then name roles: 1 is the sender, the recipients follow, and then the other nodes."""
