"""The proposer's state machine for one key. Only these transitions change the phase:

transition            from                to
start_prepare         any but FORWARDING  PREPARING
become_owner          PREPARING           OWNING
become_initial_owner  IDLE                OWNING
resume_ownership      IDLE                OWNING
lose_ballot           PREPARING, OWNING   IDLE
start_forwarding      IDLE                FORWARDING
stop_forwarding       FORWARDING          IDLE
start_locating        IDLE                LOCATING
stop_locating         LOCATING            IDLE
start_backoff         any but FORWARDING  BACKING_OFF
cancel                any                 IDLE
"""

from enum import Enum
from typing import Final

from paxoskv.core import errors
from paxoskv.core.cluster.quorum import ReplicaSet, Tally
from paxoskv.core.operations import Operation
from paxoskv.core.results import Result
from paxoskv.paxos import ballot as ballots
from paxoskv.paxos import register as registers
from paxoskv.paxos.records import Record
from paxoskv.paxos.register import Register

UNKNOWN: Final = errors.OutcomeUnknown.status


class Phase(Enum):
    """What the proposer is doing about a key."""

    IDLE = 0
    PREPARING = 1
    OWNING = 2
    FORWARDING = 3
    BACKING_OFF = 4
    LOCATING = 5


class ForwardedRequest:
    """Operations that node `origin` has forwarded to this node as the key's owner."""

    __slots__ = ("number", "operations", "origin", "results")

    def __init__(self, origin: int, number: int, operations: list[Operation]) -> None:
        self.origin = origin
        self.number = number
        self.operations = operations
        self.results: list[Result] = []


class PendingAccept:
    """An Accept in flight, and the results to return once it is chosen."""

    __slots__ = ("answers", "jobs", "key", "register", "state", "version")

    def __init__(
        self,
        state: "KeyState",
        version: int,
        register: bytes,
        answers: list[tuple[Operation, Result]],
        jobs: list[ForwardedRequest],
    ) -> None:
        self.state: KeyState | None = state
        """None once the Accept is chosen or its ballot is lost."""
        self.key = state.key
        self.version = version
        self.register = register
        self.answers = answers
        self.jobs = jobs


class KeyState:
    """Proposer state that exists while a key has operations in progress.

    Each local operation is in one of three lists:

        waiting   never sent
        accepts   part of an Accept that is not chosen yet; empty unless OWNING
        in_doubt  sent, outcome unknown; ordered by number and retried before anything new
    """

    __slots__ = (
        "accepts",
        "attempt",
        "ballot",
        "base_register",
        "base_version",
        "deadline",
        "floor",
        "forward_ballot",
        "forward_number",
        "forward_resend_at",
        "forward_sent_at",
        "forwarded",
        "forwarded_at",
        "group",
        "identity_wanted",
        "in_doubt",
        "key",
        "known_register",
        "local_first",
        "phase",
        "promises",
        "record",
        "round_seen",
        "scheduled",
        "step",
        "tail",
        "time_floor",
        "waiting",
        "wake",
    )

    def __init__(self, key: bytes, group: ReplicaSet, record: Record | None) -> None:
        self.key = key
        self.group = group
        self.record = record
        """The local record; None if this node is not a replica or could not load it in time."""
        self.phase = Phase.IDLE
        self.ballot = 0
        self.step = 0
        self.tail: Register | None = None
        """The latest proposed register. None while OWNING means that `base_register` is not decoded yet."""
        self.local_first = False
        """The key is owned at its initial ballot and the local vote is not durable yet."""
        self.accepts: list[PendingAccept] = []
        self.in_doubt: list[Operation] = []
        self.waiting: list[Operation] = []
        self.forwarded: list[ForwardedRequest] = []
        self.scheduled = False
        self.attempt = 0
        self.round_seen = 0
        self.wake = 0.0
        self.deadline = float("inf")
        self.identity_wanted = False
        """A read needs an Accept even if nothing changes the register."""
        self.forward_ballot = 0
        self.forward_number = 0
        self.forwarded_at = 0.0
        self.forward_sent_at = 0.0
        """When the forwarded request was last transmitted."""
        self.forward_resend_at = 0.0
        """When to retransmit it."""
        self.promises = Tally(group)
        self.base_version = 0
        self.base_register = b""
        self.known_register = b""
        self.floor = 0
        self.time_floor = 0

    def start_prepare(self, ballot: int, known_register: bytes) -> None:
        """Start phase 1. Promises omit their register if it is the one that the Prepare names as known."""
        assert self.phase is not Phase.FORWARDING
        assert not self.accepts
        assert ballot > self.ballot
        self.phase = Phase.PREPARING
        self.ballot = ballot
        self.local_first = False
        self.promises.clear()
        self.base_version = self.floor = self.time_floor = 0
        self.base_register = registers.EMPTY
        self.known_register = known_register

    def add_promise(self, node: int, accepted: int, register: bytes | None, floor: int, time_floor: int = 0) -> bool:
        """Count a promise and keep the highest accepted value. Returns whether it completes the quorum."""
        assert self.phase is Phase.PREPARING
        if floor > self.floor:
            self.floor = floor
        self.time_floor = max(self.time_floor, time_floor)
        if accepted > self.base_version:
            self.base_version = accepted
            self.base_register = self.known_register if register is None else register
        return self.promises.add(node)

    def become_owner(self) -> None:
        """Finish phase 1. Later writes skip Prepare until the ballot is preempted."""
        assert self.phase is Phase.PREPARING
        assert self.promises.has_quorum()
        self.phase = Phase.OWNING
        self.step = 0
        if self.base_version == 0:
            self.base_register = registers.beginning(self.floor, self.time_floor)
        self.tail = registers.decode(self.base_register)
        self.base_register = self.known_register = registers.EMPTY

    def become_initial_owner(self, node: int) -> None:
        """Own a never-written key at `node`'s initial ballot, without phase 1."""
        assert self.phase is Phase.IDLE
        assert not self.ballot
        self.phase = Phase.OWNING
        self.ballot = ballots.initial_ballot(node)
        self.tail = registers.decode(registers.EMPTY)
        self.local_first = True

    def resume_ownership(self, ballot: int, step: int, register: bytes) -> None:
        """Continue from the last step proposed at a ballot that this node already owns."""
        assert self.phase is Phase.IDLE
        assert not self.ballot
        self.phase = Phase.OWNING
        self.ballot = ballot
        self.step = step
        self.base_register = register

    def lose_ballot(self) -> list[PendingAccept]:
        """Give up the ballot. Returns the Accepts whose outcome is now in doubt."""
        assert self.phase in (Phase.PREPARING, Phase.OWNING)
        self.phase = Phase.IDLE
        self.tail = None
        return self._detach_accepts()

    def start_forwarding(self, ballot: int, number: int, now: float) -> None:
        """Wait for the owner of `ballot` to answer request `number`, which carries all of `in_doubt`."""
        assert self.phase is Phase.IDLE
        assert self.in_doubt
        self.phase = Phase.FORWARDING
        self.forward_ballot = ballot
        self.forward_number = number
        self.forwarded_at = self.forward_sent_at = now

    def stop_forwarding(self) -> None:
        """Stop waiting for the owner. Unanswered operations stay in doubt."""
        assert self.phase is Phase.FORWARDING
        self.phase = Phase.IDLE

    def start_locating(self, until: float) -> None:
        """Wait for a replica to name the key's owner. Phase 1 starts at `until` if none does."""
        assert self.phase is Phase.IDLE
        assert not self.in_doubt
        self.phase = Phase.LOCATING
        self.wake = until

    def stop_locating(self) -> None:
        """Stop waiting for the owner's ballot."""
        assert self.phase is Phase.LOCATING
        self.phase = Phase.IDLE

    def change_replicas(self, group: ReplicaSet, node: int) -> None:
        """Use the replicas of a new map, and let go of the local record if `node` is not among them."""
        assert self.phase not in (Phase.PREPARING, Phase.OWNING)
        self.group = group
        self.promises = Tally(group)
        if self.record is not None and node not in group.nodes:
            self.record.busy = False
            self.record = None

    def start_backoff(self, until: float) -> None:
        """Delay phase 1 until the given time."""
        assert self.phase is not Phase.FORWARDING
        assert not self.accepts
        self.phase = Phase.BACKING_OFF
        self.wake = until

    def cancel(self) -> None:
        """Drop all work in progress, once no client waits for it."""
        assert not self.waiting
        assert not self.forwarded
        self.phase = Phase.IDLE
        self.in_doubt = []
        self._detach_accepts()

    def is_preparing(self, ballot: int) -> bool:
        """Whether promises for `ballot` are still wanted."""
        return self.phase is Phase.PREPARING and self.ballot == ballot

    def is_drained(self) -> bool:
        """Whether no operation is queued or in flight."""
        return not (self.waiting or self.accepts or self.in_doubt or self.forwarded)

    def own_operations(self) -> list[Operation]:
        """Return the local operations from all three lists."""
        found = [operation for accept in self.accepts for operation, _ in accept.answers]
        return found + self.in_doubt + self.waiting

    def has_request(self, origin: int, number: int) -> bool:
        """Whether this forwarded request is already queued or in flight."""
        jobs = [job for accept in self.accepts for job in accept.jobs] + self.forwarded
        return any([job.origin == origin and job.number == number for job in jobs])

    def _detach_accepts(self) -> list[PendingAccept]:
        """Remove and return the pending Accepts, so that later votes for them are ignored."""
        accepts = self.accepts
        self.accepts = []
        for accept in accepts:
            accept.state = None
        return accepts
