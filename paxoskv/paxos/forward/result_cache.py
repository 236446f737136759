"""Keeps the results of forwarded operations available if their owner fails (protocol.md section 5).

The deduplication table shows that an operation was evaluated, but not its result. So the owner sends tentative results
to all replicas ahead of its Accept. The coordinator remembers its own. The others cache theirs and pass them on when
the key is next prepared, in case the coordinator missed them. A lost entry costs only an OutcomeUnknown.
"""

from collections import OrderedDict
from collections.abc import Iterable, Mapping, Sequence
from typing import Final, NamedTuple

from paxoskv.core import operations
from paxoskv.core.cluster.quorum import ReplicaSet
from paxoskv.core.results import Result
from paxoskv.paxos.context import Context
from paxoskv.paxos.forward.outbox import split_by_size
from paxoskv.paxos.messages import Evaluated, Evaluations
from paxoskv.paxos.propose.evaluate import ForwardedRequest, is_plain_put
from paxoskv.paxos.propose.evaluations import remember
from paxoskv.paxos.propose.key_state import KeyState

VALUE_BYTES_MAX: Final = 64 * 1024
"""Limit on the result values that are broadcast for one request."""
KEPT_BYTES_MAX: Final = 2 * 1024 * 1024
KEPT_S: Final = 60.0
"""How long results are kept at least, if there is room. A coordinator preempts a silent owner far sooner."""
# Memory overhead per item and per result.
_ITEM_BYTES: Final = 512
_RESULT_BYTES: Final = 160


def evaluated(state: KeyState, jobs: Iterable[ForwardedRequest]) -> list[Evaluated]:
    """Return the results to broadcast for requests that were just applied."""
    items = []
    had_guard = state.draft is not None and state.draft.register.had_guard
    for job in jobs:
        if len(job.operations) == 1 and is_plain_put(job.operations[0]) and not had_guard:
            continue
        numbers: list[int] = []
        results: list[Result] = []
        room = VALUE_BYTES_MAX
        for operation, result in zip(job.operations, job.results, strict=True):
            if type(result.value) is bytes:
                if len(result.value) > room:
                    continue
                room -= len(result.value)
            numbers.append(operation.number)
            results.append(result)
        items.append(Evaluated(state.key, state.ballot, job.origin, tuple(numbers), tuple(results)))
    return items


class _Kept(NamedTuple):
    """The latest results for one key."""

    received_at: float
    by_origin: dict[int, Evaluated]


class ResultCache:
    """Broadcasts, caches and delivers tentative results."""

    def __init__(self, context: Context, states: Mapping[bytes, KeyState]) -> None:
        self._context = context
        self._states = states
        self.kept: OrderedDict[bytes, _Kept] = OrderedDict()
        """By key, oldest first."""
        self.bytes = 0

    def broadcast(self, group: ReplicaSet, items: Sequence[Evaluated]) -> None:
        """Send results to the other replicas. Call this before sending the Accepts."""
        for part in split_by_size(items, _size, self._context.capacity.message_bytes):
            message = Evaluations(part)
            for node in group.nodes:
                if node != self._context.node:
                    self._context.send(node, message)

    def on_evaluations(self, sender: int, message: Evaluations) -> None:
        """Attach results to local operations, and cache those of other coordinators."""
        for item in message.items:
            if item.origin != self._context.node:
                self._keep(item)
            elif (state := self._states.get(item.key)) is not None:
                results = dict(zip(item.numbers, item.results, strict=True))
                for operation in state.own_operations():
                    result = results.get(operation.number)
                    if result is not None and operations.is_answer(operation.kind, result):
                        remember(operation, item.ballot, result)

    def _keep(self, item: Evaluated) -> None:
        now, earlier = self._context.now, self.kept.pop(item.key, None)
        by_origin = {} if earlier is None else earlier.by_origin
        self.kept[item.key] = _Kept(now, by_origin)
        if (before := by_origin.get(item.origin)) is not None:
            if before.ballot > item.ballot:
                return
            self.bytes -= _size(before)
        by_origin[item.origin] = item
        self.bytes += _size(item)
        while self.kept:
            key, oldest = next(iter(self.kept.items()))
            if self.bytes <= KEPT_BYTES_MAX and now - oldest.received_at <= KEPT_S:
                break
            self._take(key)

    def _take(self, key: bytes) -> list[Evaluated]:
        items = list(self.kept.pop(key).by_origin.values())
        self.bytes -= sum(map(_size, items))
        return items

    def prepared(self, keys: Iterable[bytes]) -> None:
        """Send cached results for keys being prepared to their coordinators, ahead of the promises."""
        for key in filter(self.kept.__contains__, keys):
            for item in self._take(key):
                if item.origin in self._context.up:
                    self._context.send(item.origin, Evaluations((item,)))


def _size(item: Evaluated) -> int:
    values = sum([len(result.value) for result in item.results if type(result.value) is bytes])
    return _ITEM_BYTES + len(item.key) + _RESULT_BYTES * len(item.results) + values
