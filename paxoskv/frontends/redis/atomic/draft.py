"""Evaluates programs in order on a copy of their keys.

This module evaluates the programs of plain commands, which are lists of operations, so the host needs no worker for a
batch of those. `worker` extends it to scripts and transactions.
"""

from collections.abc import Callable, Collection
from typing import Final

from paxoskv.core import errors
from paxoskv.core.guard_operations import Write
from paxoskv.core.operations import EXPIRY_MAX, Operation, TimedOperation, evaluate, expiring_operation
from paxoskv.core.results import Result
from paxoskv.frontends.redis import replies
from paxoskv.frontends.redis.atomic.job import Command, Job
from paxoskv.frontends.redis.atomic.limits import write_bytes
from paxoskv.frontends.redis.atomic.messages import (
    KeyCopy,
    PlainStep,
    Program,
    Refusal,
    Reply,
    Request,
    Response,
)

_BATCH_REPLY_BYTES: Final = 1024 * 1024
"""After this many bytes of replies, a request's remaining programs are left for the next request."""


def program_of(command: Command, keys: Collection[bytes]) -> Program:
    """Return a job's program, or one for those operations of a plain command that have one of these keys."""
    if isinstance(job := command[0], Job):
        return job.program
    steps = []
    for each in command:
        if each.key in keys:
            lifetime_ms = each.lifetime_ms if isinstance(each, TimedOperation) else None
            steps.append(PlainStep(each.kind, each.key, each.argument, each.condition, each.expiry, lifetime_ms))
    return Program([], 2, [], plain_steps=steps)


class Changes:
    """The keys that one program has written so far."""

    def __init__(self) -> None:
        self.states: dict[bytes, KeyCopy] = {}
        self.size = 0

    def copy(self) -> Changes:
        other = Changes()
        other.states, other.size = dict(self.states), self.size
        return other

    def put(self, key: bytes, state: KeyCopy) -> None:
        if key in self.states:
            self.size -= write_bytes(key, self.states[key].value)
        self.states[key] = state
        self.size += write_bytes(key, state.value)


class Draft:
    """The keys of one request, with uncommitted changes. Time stands still during a request."""

    def __init__(self, request: Request) -> None:
        self.request = request
        self.states = dict(request.states)
        """The keys as the finished programs have left them."""
        self.changes = Changes()
        """The writes of the running program."""
        # No key had expired when it was read.
        expiries = [state.expires_at - 1 for state in request.states.values() if state.expires_at]
        self.expiry_ms = min([request.expiry_ms, *expiries])
        """The time by which a new expiry has passed."""
        self.unsupported: list[str] = []
        """The unknown commands that scripts have called."""
        self._relative_expiries: set[int] = set()
        """The expiry times that commands have computed from a TTL. RENAME and COPY can take them to other keys."""

    def respond(self, must_stop: Callable[[], bool] = bool, extra_bytes: int = 0) -> Response:
        """Evaluate the programs in order, each on the state that the previous one left. Evaluate at least one."""
        finished: list[Reply] = []
        size = 0
        for program in self.request.programs:
            reply = self.run(program)
            finished.append(reply)
            if isinstance(reply, list):
                size += sum([len(result.value) for result in reply if type(result.value) is bytes])
            elif isinstance(reply, bytes):
                size += len(reply)
            elif errors.BY_STATUS[reply.status].retryable:
                break  # The connection refuses the writes behind such a failure.
            if must_stop() or size > _BATCH_REPLY_BYTES + extra_bytes:
                break
        writes = {key: Write(each.value, each.expires_at) for key, each in self.states.items() if each.version is None}
        lifetimes_ms = {
            key: each.expires_at - self.request.now_ms
            for key, each in writes.items()
            if each.expires_at in self._relative_expiries
        }
        return Response(finished, writes, lifetimes_ms, self.unsupported)

    def run(self, program: Program) -> Reply:
        """Apply a program and return its reply."""
        for key, version in program.watched.items():
            if self.states[key].version != version:
                return replies.null_array(program.protocol)
        self.changes = Changes()
        steps = program.plain_steps
        reply = self.run_steps(program) if steps is None else [self._run_plain(step) for step in steps]
        if not isinstance(reply, Refusal):
            self.states.update(self.changes.states)
        return reply

    def run_steps(self, program: Program) -> bytes | Refusal:
        """Run the steps of a script or transaction, and return its encoded reply."""
        raise NotImplementedError("only the worker runs scripts and transactions")

    def _run_plain(self, step: PlainStep) -> Result:
        expiry = step.expiry
        if expiry is not None and step.lifetime_ms is not None:
            # The TTL begins now. While the time is unknown, `now_ms` is only a lower bound.
            expiry = max(expiry, min(self.request.now_ms + step.lifetime_ms, EXPIRY_MAX))
        return self.apply(
            expiring_operation(step.kind, step.key, step.argument, step.condition, expiry, step.lifetime_ms)
        )

    def apply(self, operation: Operation) -> Result:
        """Evaluate an operation for the running program. An uncommitted value has no version, so 1 stands for any."""
        key, changes = operation.key, self.changes
        state = changes.states[key] if key in changes.states else self.states[key]
        version = int(state.value is not None)
        done = evaluate(operation, state.value, version, state.expires_at, self.request.value_bytes_max)
        if done.effect:
            if isinstance(operation, TimedOperation):
                self._relative_expiries.add(done.expires_at)
            has_expired = 0 < done.expires_at <= self.expiry_ms
            state = KeyCopy(None, 0, None) if has_expired else KeyCopy(done.value, done.expires_at, None)
            changes.put(key, state)
        return Result(done.status, done.result, int(state.value is not None), state.expires_at)
