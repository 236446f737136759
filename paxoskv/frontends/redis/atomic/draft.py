"""Evaluates programs in order on a copy of their keys.

This module evaluates the programs of plain commands, which are one operation each, so the host needs no worker for a
batch of those. `worker` extends it to scripts and transactions.
"""

from collections.abc import Callable
from typing import Final

from paxoskv.core.guard_operations import Write
from paxoskv.core.operations import EXPIRY_MAX, Operation, TimedOperation, evaluate, expiring_operation
from paxoskv.core.results import Result
from paxoskv.frontends.redis import replies
from paxoskv.frontends.redis.atomic.limits import write_bytes
from paxoskv.frontends.redis.atomic.messages import (
    Answer,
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


class Changes:
    """The keys that one program has written so far."""

    def __init__(self) -> None:
        self.states: dict[bytes, KeyCopy] = {}
        self.size = 0

    def copy(self) -> "Changes":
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

    def respond(self, must_stop: Callable[[], bool] = bool) -> Response:
        """Evaluate the programs in order, each on the state that the previous one left. Evaluate at least one."""
        finished: list[Reply] = []
        size = 0
        for program in self.request.programs:
            must_wait = program.follows is not None and finished[program.follows] is None
            reply = None if must_wait else self.run(program)
            finished.append(reply)
            content = reply.value if isinstance(reply, Answer) else reply
            size += len(content) if isinstance(content, bytes) else 0
            if must_stop() or size > _BATCH_REPLY_BYTES:
                break
        writes = {key: Write(each.value, each.expires_at) for key, each in self.states.items() if each.version is None}
        lifetimes_ms = {
            key: each.expires_at - self.request.now_ms
            for key, each in writes.items()
            if each.expires_at in self._relative_expiries
        }
        return Response(finished, writes, lifetimes_ms, self.unsupported)

    def run(self, program: Program) -> Reply:
        """Apply a program and return its reply, or None if it must wait before it deletes a key."""
        for key, version in program.watched.items():
            if self.states[key].version != version:
                return replies.null_array(program.protocol)
        self.changes = Changes()
        step = program.plain_step
        reply = self.run_steps(program) if step is None else self._run_plain(program.keys[0], step)
        if isinstance(reply, Refusal):
            return reply
        changed = self.changes.states
        if not program.may_delete:
            for key, state in changed.items():
                if state.value is None and self.states[key].value is not None:
                    return None
        self.states.update(changed)
        return reply

    def run_steps(self, program: Program) -> bytes | Refusal:
        """Run the steps of a script or transaction, and return its encoded reply."""
        raise NotImplementedError("only the worker runs scripts and transactions")

    def _run_plain(self, key: bytes, step: PlainStep) -> Answer:
        expiry = step.expiry
        if expiry is not None and step.lifetime_ms is not None:
            # The TTL begins now. While the time is unknown, `now_ms` is only a lower bound.
            expiry = max(expiry, min(self.request.now_ms + step.lifetime_ms, EXPIRY_MAX))
        result = self.apply(expiring_operation(step.kind, key, step.argument, step.condition, expiry, step.lifetime_ms))
        return Answer(result.status, result.value, result.version, result.expires_at)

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
