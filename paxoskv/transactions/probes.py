"""Asks the node that blocks a key whether it is still making progress (X15), and answers such questions.

A wrong guess aborts an attempt or costs a place in a queue, so it never affects safety. To keep wrong guesses from
starving a transaction, each of its attempts is given twice as much time as the one before.
"""

from collections.abc import Callable
from typing import Final

from paxoskv.transactions.notes import Notes
from paxoskv.transactions.scheduler import Routine, Scheduler, Task

PLACE: Final = 0
"""In place of a lock's name: the node's place in the queue."""
UNNAMED: Final = -1
"""In place of a lock's name: an Acquire that has no result yet."""

_REPLY_S_MIN: Final = 0.015
_REPLY_S_MAX: Final = 2.0
_ROUND_TRIPS: Final = 4
# A task that has waited this long for one result is not making progress.
_STALL_S_MIN: Final = 0.1
_DOUBLINGS_MAX: Final = 5
# How long an unanswered probe counts against a peer.
_SILENCE_S: Final = 0.5
_FRESH_S: Final = 0.25
# Keeps a message far below the size of a frame.
_NOTES_BYTES_MAX: Final = 256 * 1024
_ITEM_BYTES: Final = 16


class _Question:
    """A question in flight. Tasks that ask the same one share it."""

    __slots__ = ("reply", "tasks")

    def __init__(self) -> None:
        self.reply: bool | None = None
        self.tasks: list[Task] = []


class _Peer:
    """What this node knows about a peer's replies."""

    __slots__ = ("asked_at", "measured_at", "round_trip_s", "silent_since")

    def __init__(self) -> None:
        self.round_trip_s = 0.0
        self.measured_at = float("-inf")
        self.asked_at = float("-inf")
        self.silent_since: float | None = None
        """When the oldest unanswered probe was sent."""

    def estimate_s(self, now: float, latency_s: float) -> float:
        """Return the round-trip time. Without probes it fades, or each pause would lengthen the wait for the next.

        It stops at the engine's latency, which shows that the peers are distant, whichever of them pauses.
        """
        idle_s = max(now - self.measured_at, _FRESH_S)
        return max(self.round_trip_s * _FRESH_S / idle_s, min(self.round_trip_s, latency_s))


class LockProbes:
    """One node's probes, and its record of what it is working on."""

    def __init__(self, node: int, scheduler: Scheduler, on_turn: Callable[[bytes], None]) -> None:
        """`on_turn` is called with each key for which this node has become first in the queue."""
        self.outbox: list[tuple[int, Notes]] = []
        self.work: dict[tuple[bytes, int], Task] = {}
        """The task that is responsible for each of this node's locks and places, by key and name."""
        self._node = node
        self._scheduler = scheduler
        self._on_turn = on_turn
        self._asked: dict[tuple[int, bytes, int], _Question] = {}
        self._peers: dict[int, _Peer] = {}
        self._open: dict[int, tuple[Notes, int]] = {}
        """The message that is being filled for each peer, and its size."""

    def is_progressing(self, key: bytes, name: int) -> bool:
        """Whether this node is at work on a lock or a place."""
        task = self.work.get((key, name))
        if task is None and name != PLACE:
            task = self.work.get((key, UNNAMED))
        if task is None:
            return False
        stall_s = max(_STALL_S_MIN, _ROUND_TRIPS * self._scheduler.latency_s) * _factor(task.attempt)
        return self._scheduler.now < task.stalled_since + stall_s

    def ask(
        self, node: int, key: bytes, name: int, attempt: int, stop: Callable[[], bool], deadline: float
    ) -> Routine[bool]:
        """Return whether a node confirms its progress in time. The wait also ends at `deadline`, or if `stop` holds."""
        if node == self._node:
            return self.is_progressing(key, name)
        scheduler, peer = self._scheduler, self._peers.setdefault(node, _Peer())
        now = scheduler.now
        if peer.silent_since is None or now > peer.asked_at + _SILENCE_S:
            peer.silent_since = now
        peer.asked_at = now
        probe = self._asked.get((node, key, name))
        if probe is None:
            probe = self._asked[node, key, name] = _Question()
            self._notes_for(node, key).probes.append((key, name))
        probe.tasks.append(scheduler.current)
        # A failed node may block many keys, and is waited for only once.
        since = now if attempt else peer.silent_since
        round_trip_s = peer.estimate_s(now, scheduler.latency_s)
        reply_s = min(max(_REPLY_S_MIN, _ROUND_TRIPS * round_trip_s) * _factor(attempt), _REPLY_S_MAX)
        yield from scheduler.wait(lambda: probe.reply is not None or stop(), min(since + reply_s, deadline))
        if self._asked.get((node, key, name)) is probe:
            probe.tasks.remove(scheduler.current)
            if not probe.tasks:
                del self._asked[node, key, name]
        return bool(probe.reply)

    def announce_turn(self, node: int, key: bytes) -> None:
        """Tell a node, unless it is 0, that it is first in the queue of an unlocked key."""
        if node == self._node:
            self._on_turn(key)
        elif node:
            self._notes_for(node, key).turns.append(key)

    def receive(self, node: int, notes: Notes) -> None:
        """Handle a peer's message."""
        for key in notes.turns:
            self._on_turn(key)
        for key, name in notes.probes:
            reply = self._notes_for(node, key)
            reply.echo = notes.sent_at
            reply.replies.append((key, name, self.is_progressing(key, name)))
        if notes.replies and node in self._peers:
            self._record_round_trip(self._peers[node], notes.echo)
        for key, name, is_progressing in notes.replies:
            if (probe := self._asked.pop((node, key, name), None)) is not None:
                probe.reply = is_progressing
                for task in probe.tasks:
                    self._scheduler.wake(task)

    def _record_round_trip(self, peer: _Peer, sent_at: float) -> None:
        """Update the estimate. The replies that one pause has delayed count once, and at most double it."""
        now = self._scheduler.now
        peer.silent_since = None
        if peer.measured_at <= sent_at <= now:
            known_s = peer.estimate_s(sent_at, self._scheduler.latency_s)
            sample_s = min(now - sent_at, 2 * max(known_s, _REPLY_S_MIN / _ROUND_TRIPS))
            peer.round_trip_s = max(sample_s, known_s + (sample_s - known_s) / 4)
            peer.measured_at = now

    def _notes_for(self, node: int, key: bytes) -> Notes:
        """Return the message that has room for an item about this key."""
        notes, size = self._open.get(node, (None, 0))
        if notes is None or size > _NOTES_BYTES_MAX:
            notes, size = Notes(self._scheduler.now), 0
            self.outbox.append((node, notes))
        self._open[node] = notes, size + len(key) + _ITEM_BYTES
        return notes

    def take_notes(self) -> list[tuple[int, Notes]]:
        """Return the messages to send, with their recipients."""
        outbox, self.outbox, self._open = self.outbox, [], {}
        return outbox


def _factor(attempt: int) -> int:
    return 1 << min(attempt, _DOUBLINGS_MAX)
