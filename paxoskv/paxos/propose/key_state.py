"""The proposer's state machine for one key.

It holds the state of the reference's `Proposer`: the round, the promises, and the tail, which is a `Draft` here. It
adds queues of operations, several Accepts in flight, timers, and forwarding to another owner.

Only `KeyState` writes its fields, and only these transitions change the phase:

transition            from                to
start_prepare         any but FORWARDING  PREPARING
become_owner          PREPARING           OWNING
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

from paxoskv.core.cluster.quorum import ReplicaSet, Tally
from paxoskv.core.operations import GET, Operation
from paxoskv.core.results import Result
from paxoskv.paxos import ballot as ballots
from paxoskv.paxos import register as registers
from paxoskv.paxos.propose.evaluate import Draft, ForwardedRequest
from paxoskv.paxos.propose.evaluations import remember
from paxoskv.paxos.records import Record


class Phase(Enum):
    """What the proposer is doing about a key."""

    IDLE = 0
    PREPARING = 1
    OWNING = 2
    FORWARDING = 3
    BACKING_OFF = 4
    LOCATING = 5


class PendingAccept:
    """An Accept in flight, and the results to return once it is chosen."""

    __slots__ = ("answers", "jobs", "key", "register", "state", "version")

    def __init__(
        self,
        state: KeyState,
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
        "draft",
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
        "is_unconfirmed",
        "key",
        "known_register",
        "phase",
        "promises",
        "record",
        "refused_ballot",
        "round_seen",
        "scheduled",
        "taken_over_by",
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
        """The ballot in use, or the last one used."""
        self.refused_ballot = 0
        """Some replica refuses ballots up to this one, so the owner of such a ballot sends no further step of it."""
        self.round_seen = 0
        """The next ballot must have a higher round."""
        self.attempt = 0
        """Prepares, backoffs and failed forwards since the last success. Timeouts grow with it."""
        self.wake = 0.0
        """When the current phase times out. IDLE and OWNING have no timer."""
        self.scheduled = False
        """The key is in the proposer's list for the end of the iteration."""

        # Operations.
        self.waiting: list[Operation] = []
        self.in_doubt: list[Operation] = []
        self.forwarded: list[ForwardedRequest] = []
        """Other nodes' requests that wait for the next Accept."""
        self.deadline = float("inf")
        """No local operation has an earlier deadline."""
        self.identity_wanted = False
        """A read needs an Accept even if nothing changes the register."""

        # While PREPARING.
        self.promises = Tally(group)
        self.base_version = 0
        """The highest vote among the promises. Phase 2 continues from its register, `base_register`."""
        self.base_register = b""
        self.known_register = b""
        self.floor = 0
        self.time_floor = 0

        # While OWNING.
        self.draft: Draft | None = None
        self.accepts: list[PendingAccept] = []
        self.is_unconfirmed = False
        """The only Accept is a take-over that no peer has voted for yet, so phase 1 is not complete (P4)."""

        self.taken_over_by: Operation | None = None
        """A write that was first sent in a take-over, if the local record has been busy with it ever since (P7)."""

        # While FORWARDING.
        self.forward_ballot = 0
        self.forward_number = 0
        self.forwarded_at = 0.0
        self.forward_sent_at = 0.0
        """When the forwarded request was last transmitted."""
        self.forward_resend_at = 0.0
        """When to retransmit it."""

    # Queues and timers.

    def enqueue(self, operation: Operation, needs_accept: bool = False) -> None:
        """Queue a local operation. A get with `needs_accept` is answered only by an Accept that a quorum chooses."""
        self.waiting.append(operation)
        if operation.deadline < self.deadline:
            self.deadline = operation.deadline
        if needs_accept:
            self.identity_wanted = True

    def enqueue_forwarded(self, job: ForwardedRequest) -> None:
        """Queue another node's request for the next Accept."""
        assert self.phase in (Phase.PREPARING, Phase.OWNING)
        self.forwarded.append(job)

    def take_queued(self) -> tuple[list[ForwardedRequest], list[Operation], list[Operation]]:
        """Remove and return what the next Accept will carry: forwarded, in-doubt and new operations."""
        assert self.phase is Phase.OWNING
        queued = self.forwarded, self.in_doubt, self.waiting
        self.forwarded, self.in_doubt, self.waiting = [], [], []
        return queued

    def take_gets(self) -> list[Operation]:
        """Remove and return the queued gets, which cannot be forwarded."""
        gets = [operation for operation in self.waiting if operation.kind == GET and not operation.done]
        self.waiting = [operation for operation in self.waiting if operation.kind != GET]
        return gets

    def take_forwarded(self) -> list[ForwardedRequest]:
        """Remove and return other nodes' requests, whether queued or in flight."""
        jobs, self.forwarded = self.forwarded, []
        for accept in self.accepts:
            jobs += accept.jobs
            accept.jobs = []
        return jobs

    def drop_requests_of(self, origin: int) -> None:
        """Forget the requests of one node, so that it gets no reply to them."""
        self.forwarded = [job for job in self.forwarded if job.origin != origin]
        for accept in self.accepts:
            accept.jobs = [job for job in accept.jobs if job.origin != origin]

    def drop_answered(self) -> None:
        """Forget queued operations that have been answered, such as those that timed out."""
        self.waiting = [operation for operation in self.waiting if not operation.done]
        if self.phase is not Phase.FORWARDING:
            # Forwarded results are matched by position, so the list must not change while forwarding.
            self.in_doubt = [operation for operation in self.in_doubt if not operation.done]

    def update_deadline(self) -> None:
        """Recompute `deadline` from the unanswered operations."""
        self.deadline = min([each.deadline for each in self.own_operations() if not each.done], default=float("inf"))

    def set_scheduled(self, scheduled: bool) -> None:
        """Record that the key has entered or left the proposer's list."""
        self.scheduled = scheduled

    def set_timer(self, moment: float) -> None:
        """Move the timeout of the current phase."""
        self.wake = moment

    def count_attempt(self) -> None:
        """Lengthen the next timeout or backoff."""
        self.attempt += 1

    def exceed(self, ballot: int) -> None:
        """Make the next Accept use a higher ballot than this one, even if the key is owned."""
        self.refused_ballot = max(self.refused_ballot, ballot)
        self.note_ballot(ballot)

    def note_ballot(self, ballot: int) -> None:
        """Make the next Prepare exceed this ballot."""
        self.round_seen = max(self.round_seen, ballots.round_of(ballot))

    def attach_record(self, record: Record) -> None:
        """Use a local record that has been loaded since the key became active."""
        assert self.record is None
        self.record = record
        record.busy = True

    def change_replicas(self, group: ReplicaSet, node: int) -> None:
        """Use the replicas of a new map, and let go of the local record if `node` is not among them."""
        assert self.phase not in (Phase.PREPARING, Phase.OWNING)
        self.group = group
        self.promises = Tally(group)
        self.taken_over_by = None
        if self.record is not None and node not in group.nodes:
            self.record.release(0)
            self.record = None

    # Phase 1.

    def start_prepare(self, ballot: int, known_register: bytes) -> None:
        """Start phase 1. Promises omit their register if it is the one that the Prepare names as known."""
        assert self.phase is not Phase.FORWARDING
        assert not self.accepts
        assert ballot > self.ballot
        self.phase = Phase.PREPARING
        self.ballot = ballot
        self.draft = None
        self.is_unconfirmed = False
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
        base = self.base_register if self.base_version else registers.beginning(self.floor, self.time_floor)
        # (P7) This node confirms no tombstone while its record is busy, so the base's lineage is complete for a write
        # that has kept the record busy since its take-over. That holds only for this node's own evaluation. A forwarded
        # copy can outlive the busy record, so it keeps the ballot at which the write was first sent.
        self.draft = Draft(self.ballot << ballots.STEP_BITS, base, self.taken_over_by)
        self.base_register = self.known_register = registers.EMPTY

    def resume_ownership(self, version: int, register: bytes, is_unconfirmed: bool = False) -> None:
        """Continue from the last step proposed at a ballot that this node already owns."""
        assert self.phase is Phase.IDLE
        assert not self.ballot
        self.phase = Phase.OWNING
        self.ballot = ballots.ballot_of(version)
        self.draft = Draft(version, register)
        self.is_unconfirmed = is_unconfirmed

    # Phase 2.

    def add_accept(
        self, register: bytes, answers: list[tuple[Operation, Result]], jobs: list[ForwardedRequest]
    ) -> PendingAccept:
        """Record an Accept of the draft's current version. `answers` and `jobs` wait until it is chosen."""
        assert self.draft is not None
        accept = PendingAccept(self, self.draft.version, register, answers, jobs)
        self.accepts.append(accept)
        self.identity_wanted = False
        return accept

    def resume_accept(self, register: bytes, operation: Operation, result: Result) -> PendingAccept:
        """Adopt a write whose Accept the fast path has sent, at the version given to `resume_ownership`."""
        self.deadline = operation.deadline
        self.taken_over_by = operation if self.is_unconfirmed else None
        return self.add_accept(register, [(operation, result)], [])

    def join_last_accept(self, answers: list[tuple[Operation, Result]], jobs: list[ForwardedRequest]) -> None:
        """Let results that changed nothing wait for the latest Accept, whose register they depend on."""
        self.accepts[-1].answers.extend(answers)
        self.accepts[-1].jobs.extend(jobs)

    def confirm_take_over(self) -> None:
        """Record that a peer has voted for the take-over."""
        self.is_unconfirmed = False

    def take_chosen(self, chosen: PendingAccept) -> tuple[list[tuple[Operation, Result]], list[ForwardedRequest]]:
        """Remove a chosen Accept and all earlier ones, whose effects its register includes. Returns their results."""
        assert self.phase is Phase.OWNING
        answers: list[tuple[Operation, Result]] = []
        jobs: list[ForwardedRequest] = []
        while chosen.state is not None:
            accept = self.accepts.pop(0)
            answers += accept.answers
            jobs += accept.jobs
            accept.state, accept.answers, accept.jobs = None, [], []
        self.attempt = 0
        return answers, jobs

    def lose_ballot(self) -> list[Operation]:
        """Give up the ballot. Unchosen writes are now in doubt; unchosen gets are returned, to be read again."""
        assert self.phase in (Phase.PREPARING, Phase.OWNING)
        self.phase = Phase.IDLE
        gets: list[Operation] = []
        for accept in self._detach_accepts():
            for operation, result in accept.answers:
                if operation.kind != GET:
                    remember(operation, self.ballot, result)
                    self.in_doubt.append(operation)
                elif not operation.done:
                    gets.append(operation)
        self.in_doubt.sort(key=lambda operation: operation.number)
        return gets

    # Waiting for another node, or for a backoff.

    def start_forwarding(self, ballot: int, number: int, count: int, now: float, resend_at: float) -> None:
        """Wait for the owner of `ballot` to answer request `number`.

        The request carries all of `in_doubt`, to which the first `count` waiting operations now move.
        """
        assert self.phase is Phase.IDLE
        self.in_doubt += self.waiting[:count]
        self.waiting = self.waiting[count:]
        assert self.in_doubt
        self.phase = Phase.FORWARDING
        self.forward_ballot = ballot
        self.forward_number = number
        self.forwarded_at = now
        self.plan_forward_resend(now, resend_at)

    def plan_forward_resend(self, sent_at: float, resend_at: float) -> None:
        """Record when the forwarded request was last transmitted, and when to repeat it."""
        assert self.phase is Phase.FORWARDING
        self.forward_sent_at, self.forward_resend_at = sent_at, resend_at

    def stop_forwarding(self, is_contended: bool) -> None:
        """Stop waiting for the owner. Unanswered operations stay in doubt.

        If `is_contended`, a live rival has the key, so phase 1 must back off first.
        """
        assert self.phase is Phase.FORWARDING
        self.phase = Phase.IDLE
        self.attempt = self.attempt + 1 if is_contended else 0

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

    def start_backoff(self, until: float) -> None:
        """Delay phase 1 until the given time."""
        assert self.phase is not Phase.FORWARDING
        assert not self.accepts
        self.phase = Phase.BACKING_OFF
        self.draft = None
        self.wake = until

    def cancel(self) -> None:
        """Drop all work in progress, once no client waits for it."""
        assert not self.waiting
        assert not self.forwarded
        self.phase = Phase.IDLE
        self.in_doubt = []
        self._detach_accepts()

    # Queries.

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
        """End ownership. Returns the pending Accepts, for which later votes are ignored."""
        accepts, self.accepts, self.draft = self.accepts, [], None
        for accept in accepts:
            accept.state = None
        return accepts
