"""Results of relayed operations outlive the holder that computed them; protocol.md section 5, "Witnesses".

A holder that dies between its Accept and its answer leaves a lineage which says that an operation was evaluated, and
not what came of it. So it tells that to all who get the Accept. The origin remembers it; the others pass it on when the
key is prepared, since the holder's last words may have reached them alone. What is lost of this costs an
OutcomeUnknown, no more.
"""

from collections import OrderedDict
from collections.abc import Iterable, Mapping, Sequence
from typing import Final

from paxoskv.cluster.placement import ReplicaSet
from paxoskv.core import operations
from paxoskv.core.results import Result
from paxoskv.paxos.context import Context
from paxoskv.paxos.forward.outbox import cut
from paxoskv.paxos.messages import Evaluated, Evaluations
from paxoskv.paxos.propose.evaluations import remember
from paxoskv.paxos.propose.key_state import KeyState, RelayJob, is_plain_put

VALUE_BYTES_MAX: Final = 64 * 1024
"""Of the values in the results of one relay, so much is told."""
KEPT_BYTES_MAX: Final = 2 * 1024 * 1024
# What an item, and each of its results, takes of memory beside key and values.
_ITEM_BYTES: Final = 512
_RESULT_BYTES: Final = 160


def evaluated(chain: KeyState, jobs: Iterable[RelayJob]) -> list[Evaluated]:
    """What is to be told of relays that have just gone through the chain's tail."""
    items = []
    for job in jobs:
        if len(job.operations) == 1 and is_plain_put(job.operations[0]):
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
        items.append(Evaluated(chain.key, chain.ballot, job.origin, tuple(numbers), tuple(results)))
    return items


class ResultCache:
    """One node's share, as a holder, as an origin of operations in `chains`, and as neither."""

    def __init__(self, context: Context, chains: Mapping[bytes, KeyState]) -> None:
        self._context = context
        self._chains = chains
        self.kept: OrderedDict[bytes, dict[int, Evaluated]] = OrderedDict()
        """The latest by key and origin, which has one relay of a key on its way at a time. Oldest keys first."""
        self.bytes = 0

    def tell(self, group: ReplicaSet, items: Sequence[Evaluated]) -> None:
        """To the other replicas, before they are sent the Accepts."""
        for part in cut(items, _size):
            message = Evaluations(part)
            for node in group.nodes:
                if node != self._context.node:
                    self._context.send(node, message)

    def on_evaluations(self, message: Evaluations) -> None:
        """Remember what is about own operations, and keep the rest."""
        for item in message.items:
            if item.origin != self._context.node:
                self._keep(item)
            elif (chain := self._chains.get(item.key)) is not None:
                results = dict(zip(item.numbers, item.results, strict=True))
                for operation in chain.own_operations():
                    result = results.get(operation.number)
                    if result is not None and operations.is_answer(operation.kind, result):
                        remember(operation, item.ballot, result)

    def _keep(self, item: Evaluated) -> None:
        by_origin = self.kept.setdefault(item.key, {})
        self.kept.move_to_end(item.key)
        if (before := by_origin.get(item.origin)) is not None:
            if before.ballot > item.ballot:
                return
            self.bytes -= _size(before)
        by_origin[item.origin] = item
        self.bytes += _size(item)
        while self.bytes > KEPT_BYTES_MAX:
            self._take(next(iter(self.kept)))

    def _take(self, key: bytes) -> list[Evaluated]:
        items = list(self.kept.pop(key).values())
        self.bytes -= sum(map(_size, items))
        return items

    def prepared(self, keys: Iterable[bytes]) -> None:
        """Somebody takes these keys. What is kept of them goes to the origins, ahead of the promises."""
        for key in filter(self.kept.__contains__, keys):
            for item in self._take(key):
                if item.origin in self._context.up:
                    self._context.send(item.origin, Evaluations((item,)))


def _size(item: Evaluated) -> int:
    values = sum([len(result.value) for result in item.results if type(result.value) is bytes])
    return _ITEM_BYTES + len(item.key) + _RESULT_BYTES * len(item.results) + values
