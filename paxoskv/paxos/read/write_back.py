"""Sends existing Accepts to individual replicas, for read repair and hinted handoff.

This is the write-back in the reference's `Proposer.read`, batched by replica. The Accepts duplicate what the version's
owner sent, so they need no new ballot and preempt no proposer.
"""

from collections.abc import Callable
from typing import Protocol

from paxoskv.paxos.component import Component
from paxoskv.paxos.context import Context
from paxoskv.paxos.failure_detector import FailureDetector
from paxoskv.paxos.messages import Accepted, Proposals, Refusal

_FORGET_S = 2.0
# A larger batch is resent only once a probe has overtaken it. On a thin link, copies would queue faster than they pass.
_LARGE_BYTES = 4096


class Waiter(Protocol):
    """Receives the outcome of a write-back."""

    def on_accepted(self, node: int, key: bytes) -> None: ...
    def on_refused(self, node: int, refusal: Refusal) -> None: ...


class _Queue:
    __slots__ = ("bytes", "keys", "registers", "versions", "waiters")

    def __init__(self) -> None:
        self.keys: list[bytes] = []
        self.versions: list[int] = []
        self.registers: list[bytes] = []
        self.waiters: list[Waiter] = []
        self.bytes = 0


class WriteBack(Component):
    """Batches write-backs by replica and routes the replies."""

    def __init__(self, context: Context, detector: FailureDetector, vote: Callable[[Proposals], None]) -> None:
        self._context = context
        self._detector = detector
        self._vote = vote
        self.queues: dict[int, _Queue] = {}
        self._sent: dict[int, tuple[int, float, list[tuple[bytes, Waiter]], bool]] = {}
        """By number: the replica, the time, the waiters, and whether the batch is large."""
        self._last_sent: dict[int, int] = {}
        """The number of the newest batch, by replica."""

    def accept(self, node: int, key: bytes, version: int, register: bytes, waiter: Waiter) -> None:
        """Queue one Accept."""
        queue = self.queues.get(node)
        if queue is not None and queue.bytes > self._context.capacity.batch_bytes:
            self._send(node, self.queues.pop(node))
            queue = None
        if queue is None:
            queue = self.queues[node] = _Queue()
        queue.keys.append(key)
        queue.versions.append(version)
        queue.registers.append(register)
        queue.waiters.append(waiter)
        queue.bytes += len(key) + len(register) + 24

    def flush(self) -> None:
        """Send all queued Accepts, including any that a local vote adds."""
        while self.queues:
            queues = self.queues
            self.queues = {}
            for node, queue in queues.items():
                self._send(node, queue)

    def _send(self, node: int, queue: _Queue) -> None:
        number = self._last_sent[node] = self._context.next_batch()
        message = Proposals(number, (), (), (), tuple(queue.keys), tuple(queue.versions), tuple(queue.registers))
        message.epoch = self._context.epoch
        self._sent[number] = (
            node,
            self._context.now,
            list(zip(queue.keys, queue.waiters, strict=True)),
            queue.bytes > _LARGE_BYTES,
        )
        if node == self._context.node:
            self._vote(message)
        else:
            self._context.send(node, message)

    def on_accepted(self, sender: int, message: Accepted) -> None:
        """Notify the waiters of an acknowledged batch."""
        sent = self._sent.get(message.number)
        if sent is None or sent[0] != sender:
            return
        del self._sent[message.number]
        refused = {refusal.key: refusal for refusal in message.exceptions}
        for key, waiter in sent[2]:
            if key in refused:
                self._context.note_refusal(refused[key])
                waiter.on_refused(sender, refused[key])
            else:
                waiter.on_accepted(sender, key)

    def is_in_transit(self, node: int, has_alternative: bool = False) -> bool:
        """Whether the latest batch to `node`, or its reply, may be delayed by a large frame.

        A caller that can turn to another replica waits only while the frame is known to move: `node` may be paused.
        """
        sent = self._sent.get(self._last_sent.get(node, 0))
        return sent is not None and self._detector.is_in_transit(node, sent[1], sent[3] and not has_alternative)

    def map_changed(self) -> None:
        """Forget all write-backs, sent or not."""
        self.queues, self._sent = {}, {}

    def peer_lost(self, peer: int) -> None:
        """Forget batches sent to the peer. Waiters have their own timeouts."""
        self._sent = {number: sent for number, sent in self._sent.items() if sent[0] != peer}

    def tick(self) -> None:
        """Forget batches that have timed out."""
        if not self._sent:
            return
        oldest = self._context.now - self._context.timeout(_FORGET_S)
        for number, (node, sent_at, _, is_large) in list(self._sent.items()):
            if sent_at > oldest:
                break
            if not self._detector.is_in_transit(node, sent_at, is_large):
                del self._sent[number]

    @property
    def waiting(self) -> bool:
        """Whether any batch is in flight."""
        return bool(self._sent)
