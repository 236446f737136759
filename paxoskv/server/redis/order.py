"""Ordering rules for the commands of one connection.

Redis runs commands serially. Here that would cost a quorum round trip each, so they run concurrently under three rules:

- Commands on one key keep their order, so a client reads its own writes. Unconditional writes are still submitted
  together, because the host applies them in submission order. Consecutive blocked reads share one operation.
  Consecutive scripts and transactions share a commit: the first holds the key, and its batch takes the blocked ones
  along. Those that it does not finish stay blocked, so none loses its place or spends its timeout on the wait.
- Commands on different keys with the same hash tag run one after another.
- A deletion waits for all earlier commands except deletions, because it may release a lock that guards them. It stops
  waiting if an unconditional write to its key follows, since locks are not acquired that way. A script or
  transaction that turns out to delete a key is deferred without effect, and runs again as a deletion. If it has
  several keys, it may also write guarded data, so later deletions still wait for it.

Commands on other keys may overtake a blocked single-key command. A multi-key command starts once all its keys are free,
and no later command starts before it. No command waits for a later one.
"""

from collections import deque
from collections.abc import Iterable, Sequence
from functools import partial
from itertools import islice
from typing import Final

from paxoskv.core.operations import EXPIRE, EXPIRY_MAX, GET, RENEW, Operation, TimedOperation
from paxoskv.core.results import Result
from paxoskv.core.slots import hash_tag
from paxoskv.server.redis.atomic.job import Job
from paxoskv.server.redis.commands.table import CommandCall, Plan, SingleCall
from paxoskv.server.redis.host import Host

OPERATION_S_MAX: Final = 3.0
"""Operation timeout. It is below five seconds, after which redis-py resends a command."""
EXCLUSIVE: Final = -1
_SHARED_BYTES: Final = 1024 * 1024
IN_FLIGHT: Final = Operation(GET, b"")
"""Placeholder for a call's operation after it has started."""


def holds_key(call: SingleCall) -> bool:
    """Whether a started call holds its key, and is not a job that shares the commit of the one which does."""
    job = call.operation
    return not isinstance(job, Job) or job.program.follows is None


class Order:
    """Decides when each of `calls` starts. Results are addressed to `connection`."""

    def __init__(self, connection: object, calls: deque[CommandCall], host: Host) -> None:
        self.busy: dict[bytes, int] = {}
        """For each key in use, the number of unconditional writes in flight, or EXCLUSIVE."""
        self.blocked: dict[bytes, deque[SingleCall]] = {}
        """Calls waiting for a busy key, oldest first."""
        self.deletions: dict[bytes, SingleCall] = {}
        """Deletions that have acquired their key and wait for earlier commands."""
        self.deferred: set[Plan] = set()
        """Jobs over several keys that wait for earlier commands before they delete."""
        self.ready: list[Operation] = []
        """Operations to submit to the host."""
        self.ready_jobs: list[Job] = []
        """Scripts and transactions to submit to the executor."""
        self.tagged: dict[bytes, set[bytes]] = {}
        """The busy keys that have a hash tag, by tag."""
        self._connection = connection
        self._calls = calls
        self._host = host
        self._blocked_ttls: set[SingleCall] = set()
        """The blocked calls that set a TTL. It must start when they do."""

    def add(self, call: SingleCall, now: float) -> None:
        """Start the newest call, or block it on its key."""
        self._add_tag(call.key)
        if call.key in self.blocked or not self._try_acquire(call, now):
            self.blocked.setdefault(call.key, deque()).append(call)
            if isinstance(call.operation, TimedOperation):
                self._blocked_ttls.add(call)

    def defer(self, call: SingleCall) -> None:
        """Run a job again when it may delete its key. It keeps the key meanwhile."""
        call.deletes = True
        if self._connection is not None:
            self.deletions[call.key] = call

    def defer_plan(self, plan: Plan) -> None:
        """Run a job over several keys again when it may delete. It keeps the keys meanwhile."""
        if self._connection is not None:
            self.deferred.add(plan)

    def start_job(self, plan: Plan) -> None:
        """Start the job of a plan that has reserved its keys."""
        job = plan.job
        assert job is not None
        job.deadline = self._host.now() + OPERATION_S_MAX
        job.reply = (self._connection, (plan, 0))
        job.program.may_delete = self._may_delete(plan)
        self.ready_jobs.append(job)

    def is_tag_busy(self, keys: Iterable[bytes]) -> bool:
        """Whether one of the keys shares its hash tag with a different key that is in use."""
        for key in keys:
            tag = hash_tag(key)
            sharing = self.tagged.get(tag)
            if (sharing and (len(sharing) > 1 or key not in sharing)) or (tag != key and tag in self.busy):
                return True
        return False

    def _add_tag(self, key: bytes) -> None:
        tag = hash_tag(key)
        if tag != key:
            self.tagged.setdefault(tag, set()).add(key)

    def _remove_tag(self, key: bytes) -> None:
        tag = hash_tag(key)
        if tag != key:
            self.tagged[tag].remove(key)
            if not self.tagged[tag]:
                del self.tagged[tag]

    def is_any_busy(self, keys: Iterable[bytes]) -> bool:
        return not self.busy.keys().isdisjoint(keys)

    def try_reserve(self, plan: Plan, keys: Sequence[bytes]) -> bool:
        """Reserve the keys of a plan. Return False, reserving none, if the plan must wait."""
        if self.busy and (self.is_any_busy(keys) or (plan.deletes and not self._may_delete(plan))):
            return False
        # A repeated key is reserved once. Releasing it twice would drop the next command's reservation.
        reserved = dict.fromkeys(keys, EXCLUSIVE)
        plan.keys = tuple(reserved)
        self.busy.update(reserved)
        for key in reserved:
            self._add_tag(key)
        return True

    def _try_acquire(self, call: SingleCall, now: float) -> bool:
        operation = call.operation
        count = self.busy.get(call.key, 0)
        is_change = operation.condition is None and operation.kind != GET and not call.deletes
        if is_change and count >= 0:
            self.busy[call.key] = count + 1
        elif count:
            sets_anew = is_change and operation.kind not in (EXPIRE, RENEW)
            if sets_anew and (deletion := self.deletions.pop(call.key, None)) is not None:
                self._start(deletion, deletion, now)
            return False
        else:
            self.busy[call.key] = EXCLUSIVE
            if call.deletes:
                self.deletions[call.key] = call
                return True
        self._start(call, call, now)
        return True

    def _start(self, call: SingleCall, waiting: SingleCall | list[SingleCall], now: float) -> None:
        operation = call.operation
        if isinstance(operation, TimedOperation) and call in self._blocked_ttls:
            self._blocked_ttls.remove(call)
            assert operation.expiry is not None
            # The time falls to its lower bound when it becomes unknown.
            operation.expiry = max(operation.expiry, min(self._host.wall_ms() + operation.lifetime_ms, EXPIRY_MAX))
        operation.deadline = now + OPERATION_S_MAX
        operation.reply = (self._connection, waiting)
        if isinstance(operation, Job):
            operation.program.may_delete = call.deletes or self._calls[0] is call
            operation.followers = partial(self._lend_followers, call) if call.key else None
            self.ready_jobs.append(operation)
            return
        # Breaks a reference cycle. Collecting these cycles would take a tenth of the CPU time under load.
        call.operation = IN_FLIGHT
        self.ready.append(operation)

    def _lend_followers(self, first: SingleCall, count_max: int) -> list[Job]:
        """Return the jobs that are blocked directly behind a running one. See `Job.followers`."""
        jobs: list[Job] = []
        if first.key not in self.blocked:
            return jobs
        unfinished = [call for call in self._calls if not call.deletes and call.reply is None and call is not first]
        for call in islice(self.blocked[first.key], count_max):
            job = call.operation
            # A batch marks watched keys only for its first job.
            if not isinstance(job, Job) or job.watched is not None or not job.may_follow:
                break
            # A deletion overtakes nothing if all unfinished calls before it are part of the same commit.
            job.program.may_delete = unfinished[len(jobs)] is call
            job.reply = (self._connection, call)
            jobs.append(job)
        return jobs

    def finish(self, call: SingleCall) -> None:
        """Release a finished call's key. A job that has followed another never held it, and only leaves the line."""
        if holds_key(call):
            self.release(call.key)
        elif self._connection is not None:
            oldest = self.blocked[call.key].popleft()
            assert oldest is call, "followers finish in order"

    def take_blocked(self, key: bytes) -> Iterable[SingleCall]:
        """Remove and return the calls that wait for a key whose holder has its result. None of them has started."""
        blocked = self.blocked.pop(key, ())
        self._blocked_ttls.difference_update(blocked)
        return blocked

    def share(self, reads: list[SingleCall], result: Result) -> list[SingleCall]:
        """Return the reads that get this result. Each reply copies the value, so large values serve fewer reads."""
        value = result.value
        count = max(1, _SHARED_BYTES // len(value)) if type(value) is bytes and value else len(reads)
        if count < len(reads) and self._connection is not None:
            self.blocked.setdefault(reads[0].key, deque()).extendleft(reversed(reads[count:]))
        return reads[:count]

    def release(self, key: bytes) -> None:
        """Release one call's hold on a key, and start the calls that this unblocks."""
        count = self.busy.pop(key)
        if count > 1:
            self.busy[key] = count - 1
        elif key in self.blocked:
            self._start_blocked(key, self.blocked[key], self._host.now())
        if self.tagged and key not in self.busy:
            self._remove_tag(key)

    def _start_blocked(self, key: bytes, waiting: deque[SingleCall], now: float) -> None:
        reads: list[SingleCall] = []
        while waiting and waiting[0].operation.kind == GET:
            reads.append(waiting.popleft())
        if reads:
            self.busy[key] = EXCLUSIVE
            self._start(reads[0], reads, now)
        while waiting and self._try_acquire(waiting[0], now):
            waiting.popleft()
        if not waiting:
            del self.blocked[key]

    def _may_delete(self, plan: Plan) -> bool:
        """Whether every unfinished call before a plan is a deletion."""
        for call in self._calls:
            if not call.deletes and call.reply is None:
                return call is plan
        return True

    def start_deletions(self) -> None:
        """Start the deletions that no longer wait for an earlier command."""
        now = self._host.now()
        for call in self._calls:
            if not call.deletes and call.reply is None:
                if type(call) is Plan and call in self.deferred:
                    self.deferred.remove(call)
                    self.start_job(call)
                return
            if type(call) is SingleCall and self.deletions.get(call.key) is call:
                del self.deletions[call.key]
                self._start(call, call, now)

    def close(self) -> None:
        """Drop the calls that have not started, because the client has disconnected."""
        self.blocked.clear()
        self.deletions.clear()
        self.deferred.clear()
        self._connection = None  # Breaks a reference cycle.
