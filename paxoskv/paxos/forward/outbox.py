"""Outgoing forwarded requests and their replies, split to fit into frames."""

from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import accumulate
from typing import Final

from paxoskv.core.operations import Operation, value_bytes
from paxoskv.core.rare_branches import RareBranch
from paxoskv.core.results import Result
from paxoskv.paxos.context import Context
from paxoskv.paxos.messages import ForwardedOperation, ForwardItem, ForwardReplies, ForwardReply, Forwards

_OPERATIONS_MAX: Final = 1024
_FRAME_SLACK_BYTES: Final = 256 * 1024
"""What the operations of one request may add to two maximum values."""
OPERATION_BYTES: Final = 48
"""Approximate overhead of one forwarded operation."""

_SPLITS_REPLY: Final = RareBranch("forward reply split", "paxos")
_SPLITS_MESSAGE: Final = RareBranch("message split", "paxos")


class ForwardOutbox:
    """Collects this iteration's forwarded requests and replies, by peer."""

    def __init__(self, context: Context) -> None:
        self._context = context
        self.items: dict[int, list[ForwardItem]] = {}
        self.answers: dict[int, list[ForwardReply]] = {}

    def forward(self, peer: int, number: int, key: bytes, ballot: int, operations: Iterable[Operation]) -> None:
        """Queue a request to the node that owns `key` at `ballot`."""
        forwarded = tuple(
            [
                ForwardedOperation(o.number, o.exposed, o.kind, o.argument, o.condition, o.expiry, o.retry)
                for o in operations
            ]
        )
        self.items.setdefault(peer, []).append(ForwardItem(number, key, ballot, forwarded))

    def answer(self, peer: int, number: int, promised: int, results: Sequence[Result]) -> None:
        """Queue the reply to a request, in parts if necessary. A nonzero `promised` means NotHolder."""
        answers = self.answers.setdefault(peer, [])
        start = size = 0
        for index, result in enumerate(results):
            bytes_here = len(result.value) if type(result.value) is bytes else 0
            if index > start and size + bytes_here > self._context.capacity.message_bytes:
                _SPLITS_REPLY.hit()
                answers.append(ForwardReply(number, promised, start, tuple(results[start:index])))
                start, size = index, 0
            size += bytes_here + 16
        answers.append(ForwardReply(number, promised, start, tuple(results[start:])))

    def forget(self, peer: int) -> None:
        """Drop everything queued for the peer's previous incarnation."""
        self.items.pop(peer, None)
        self.answers.pop(peer, None)

    def flush(self) -> None:
        """Send everything queued."""
        if self.items:
            for peer, items in self.items.items():
                for part in split_by_size(items, _item_size, self._context.capacity.message_bytes):
                    self._context.send(peer, Forwards(part))
            self.items = {}
        if self.answers:
            for peer, answers in self.answers.items():
                for parts in split_by_size(answers, _answer_size, self._context.capacity.message_bytes):
                    self._context.send(peer, ForwardReplies(parts))
            self.answers = {}


def split_by_size[ItemT](
    items: Sequence[ItemT], size_of: Callable[[ItemT], int], bytes_max: int
) -> Iterator[tuple[ItemT, ...]]:
    """Split items, in order, into groups that each fit one message."""
    start = size = 0
    for index, item in enumerate(items):
        here = size_of(item)
        if index > start and size + here > bytes_max:
            _SPLITS_MESSAGE.hit()
            yield tuple(items[start:index])
            start, size = index, 0
        size += here
    yield tuple(items[start:])


def _item_size(item: ForwardItem) -> int:
    return len(item.key) + sum([_size(operation) for operation in item.operations])


def _answer_size(answer: ForwardReply) -> int:
    return sum([16 + (len(result.value) if type(result.value) is bytes else 0) for result in answer.results])


def handled_bytes(forwarded: Sequence[Operation], register: bytes) -> int:
    """Estimate the bytes that an owner copies for a request: the operations and the resulting register."""
    size = sum(map(_size, forwarded))
    return size + max(size, len(register))


def exceeds_frame(in_doubt: Sequence[Operation], value_bytes_max: int) -> bool:
    """Whether the operations, which must travel together, are too large for one frame."""
    return sum(map(_size, in_doubt)) > 2 * value_bytes_max + _FRAME_SLACK_BYTES


def count_fitting(in_doubt: Sequence[Operation], new: Sequence[Operation], bytes_max: int) -> int:
    """Return how many `new` operations fit beside those in doubt; at least one if none is in doubt."""
    room = bytes_max - sum(map(_size, in_doubt))
    count = sum(size <= room for size in accumulate(map(_size, new)))
    return min(len(new), max(0 if in_doubt else 1, min(count, _OPERATIONS_MAX - len(in_doubt))))


def _size(operation: Operation | ForwardedOperation) -> int:
    return OPERATION_BYTES + len(operation.retry) + value_bytes(operation.argument, operation.condition)
