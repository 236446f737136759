"""Notices a function of `transact` that defeats its own commit by writing through the client instead of `tx`.

Such a *direct write* takes effect at once. If the run also reads the key, its commit conflicts and the function runs
again. One such conflict is harmless: the function may create a missing key, or a test may want a second run. So a
write is refused only if an earlier run has already defeated itself on the same key.

A context variable links a write to the runs that enclose it. Other tasks inherit it, but their writes are never
refused, because the function need not wait for them.
"""

import asyncio
import contextlib
from collections.abc import Iterator, Mapping, Sequence
from contextvars import Context, ContextVar, copy_context
from typing import Any, Final, NamedTuple

from paxoskv.client.arguments import key_text
from paxoskv.client.results import Entry
from paxoskv.core.errors import BadRequest
from paxoskv.core.operations import CAS, DELETE, EXISTS, EXPIRE
from paxoskv.core.transaction import Action


class DirectWrites:
    """The direct writes of all runs of one call of `transact`."""

    def __init__(self, client: object) -> None:
        self.client = client
        self.has_any = False
        """Whether the function, or a task that it started, has sent a write on any key."""
        self.refusal = ""
        """Why a write of the latest run was refused, if one was."""
        self._defeated: set[bytes] = set()
        """The keys that an earlier run has both read and changed directly."""

    @contextlib.contextmanager
    def watching(
        self, snapshot: Mapping[bytes, Entry], reads: Mapping[bytes, Entry], task: asyncio.Task[Any] | None
    ) -> Iterator[None]:
        """Enclose one run, which adds to `reads`. `task` runs the function, or is None in the blocking client."""
        run, self.refusal = _Run(self, snapshot, reads), ""
        token = RUNS.set((*[each for each in RUNS.get() if each.run.is_open], _Scope(run, task)))
        try:
            yield
        finally:
            run.close()
            self._defeated |= run.changed & reads.keys()
            with contextlib.suppress(ValueError):  # The garbage collector closes a coroutine in any context.
                RUNS.reset(token)


class _Run:
    def __init__(self, writes: DirectWrites, snapshot: Mapping[bytes, Entry], reads: Mapping[bytes, Entry]) -> None:
        self.writes = writes
        self.is_open = True
        self.changed: set[bytes] = set()
        self._snapshot, self._reads = snapshot, reads

    def close(self) -> None:
        """End the run. A task that it started may keep this object for long, but must not keep its values."""
        self.is_open, self._snapshot, self._reads = False, {}, {}

    def keys_changed_by(self, actions: Sequence[Action], are_checks_fresh: bool) -> list[bytes]:
        """Return the keys that the run has fetched and the actions change. Empty if a condition may fail."""
        keys = []
        for action in actions:
            entry = self._reads.get(action.key, self._snapshot.get(action.key))
            if not (are_checks_fresh or _is_met(action, entry)):
                return []
            if action.writes and entry is not None and (entry.version or action.kind not in (DELETE, EXPIRE)):
                keys.append(action.key)
        return keys


class _Scope(NamedTuple):
    run: _Run
    task: asyncio.Task[Any] | None
    """The only task whose writes are the function's own. None stands for all code in this context."""

    @property
    def is_own(self) -> bool:
        return self.task is None or self.task is asyncio.current_task()


RUNS: Final[ContextVar[tuple[_Scope, ...]]] = ContextVar("paxoskv transact", default=())
"""The enclosing runs, outermost first. Some may have ended."""


def check(client: object, actions: Sequence[Action], are_checks_fresh: bool = False) -> None:
    """Record a request that is about to be sent, or raise BadRequest if it repeats a write that defeats a run.

    `are_checks_fresh` marks the commit of a nested `transact`, which is repeated until its conditions hold.
    """
    for scope in RUNS.get():
        run, writes = scope.run, scope.run.writes
        if not run.is_open or writes.client is not client:
            continue
        keys = run.keys_changed_by(actions, are_checks_fresh) if scope.is_own else []
        if repeated := writes._defeated.intersection(keys):
            writes.refusal = (
                f"the function of transact reads key {key_text(min(repeated))} and also writes it through the client, "
                "so it conflicts with itself on every run; write through tx instead. This write was not sent and the "
                "transaction was not committed, but the function's earlier writes through the client are not undone"
            )
            raise BadRequest(writes.refusal)
        run.changed.update(keys)
        writes.has_any = writes.has_any or any([action.writes for action in actions])


def helper_context() -> Context:
    """Return the context for tasks that write on behalf of the current one, which waits for them."""
    context = copy_context()
    context.run(RUNS.set, tuple([_Scope(scope.run, None) if scope.is_own else scope for scope in RUNS.get()]))
    return context


def _is_met(action: Action, entry: Entry | None) -> bool:
    """Whether the action's condition is known to hold. `entry` is the key's state, if the run has fetched it."""
    condition = action.condition
    if condition is None and action.kind != CAS:
        return True
    if entry is None:
        return False
    if type(condition) is int:
        return entry.version != 0 if condition == EXISTS else entry.version == condition
    return entry.value == condition
