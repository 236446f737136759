"""The order of an iteration, which the server and the engine simulator share.

A driver queues input as it arrives. For each iteration it then:

1. Calls `feed`, which runs new transactions, gives the engine all queued input, and returns the engine's effects.
2. Sends the effects' messages and appends their journal row.
3. Calls `take_answers`, which passes the engine's answers through the transaction layer, and delivers the result.
4. Performs the other effects, and sets a timer for `deadline`. When the timer fires, it sets `is_tick_due`.
"""

from collections.abc import Callable, Sequence
from math import inf
from typing import Any, Protocol

from paxoskv.core.cluster.reconfiguration import ClusterEngine
from paxoskv.core.engine import Effects, Engine
from paxoskv.core.operations import Operation
from paxoskv.core.scan import ScanOperation
from paxoskv.transactions.layer import Answers, TransactionLayer
from paxoskv.transactions.notes import Notes


class Stall(Protocol):
    """Holds back writes while a checkpoint frees memory."""

    waiting: list[Operation]

    def admit(self, operations: list[Operation], is_under_memory_pressure: bool, now: float) -> list[Operation]:
        """Take new operations, and return the new and waiting ones that may go to the engine now."""

    def deadline(self) -> float:
        """Return when the stall ends at the latest."""


class IterationRunner:
    """Queues one incarnation's input, and passes it to the transaction layer and the engine in a fixed order."""

    def __init__(
        self,
        layer: TransactionLayer,
        *,
        now: Callable[[], float],
        wall_ms: Callable[[], int],
        wake: Callable[[], None],
        preload: Callable[[list[bytes], float], None],
        send_notes: Callable[[int, Notes], None],
        stall: Stall | None = None,
        on_queued: Callable[[Sequence[Operation]], None] | None = None,
    ) -> None:
        """The driver supplies the clocks and the I/O.

        `wake` schedules another iteration. `preload` may give the engine the records of these keys before it returns.
        `on_queued` observes the operations that are queued for the engine, including those of the layer.
        """
        self.operations: list[Operation] = []
        self.scans: list[ScanOperation] = []
        self.messages: list[tuple[int, list[Any]]] = []
        """The sender and the messages of each peer frame."""
        self.committed = 0
        """The highest durable journal sequence number."""
        self.is_tick_due = False
        self.batches = 0
        self.batched_operations = 0
        self._layer = layer
        self._now = now
        self._wall_ms = wall_ms
        self._wake = wake
        self._preload = preload
        self._send_notes = send_notes
        self._stall = stall
        self._on_queued = on_queued
        self._committed_reported = 0
        self._early_answers: Answers | None = None
        """What the layer answered in this iteration before the engine ran."""

    def submit(self, operations: Sequence[Operation]) -> None:
        """Queue clients' operations. The layer keeps the writes that must wait for a transaction."""
        if self._layer.is_active:
            operations = self._layer.admit(operations)
        self.operations += operations
        if self._on_queued is not None:
            self._on_queued(operations)

    def discard_messages(self, sender: int) -> None:
        """Drop the queued messages of a peer that has restarted."""
        self.messages = [received for received in self.messages if received[0] != sender]

    def feed(
        self,
        engine: ClusterEngine[Any],
        backlog_bytes: int = 0,
        is_checkpointing: bool = False,
        is_draining: bool = False,
    ) -> Effects[Any]:
        """Give the engine all queued input, and return its effects.

        `backlog_bytes` is the size of the replies that clients have not read. Writes can stall only during a
        checkpoint, and not while the node is draining.
        """
        # New transactions start first, so that their operations join this iteration.
        if self._layer.is_active and self._layer.has_work:
            self._layer.use_map(engine.cluster_map)
            self._early_answers = self._run_transactions([], ())
        now = self._now()
        engine.wall(self._wall_ms())
        if backlog_bytes:
            engine.set_output_backlog(backlog_bytes)
        if self.committed > self._committed_reported:
            self._committed_reported = self.committed
            engine.committed(self.committed, now)
        if (self.messages or self.operations) and (keys := engine.keys_to_load(self.messages, self.operations)):
            self._preload(keys, now)
        if self.messages:
            received, self.messages = self.messages, []
            for sender, messages in received:
                engine.receive(sender, messages, now)
        stall = self._stall
        if self.operations or (stall is not None and stall.waiting):
            operations, self.operations = self.operations, []
            must_stall = is_checkpointing and engine.is_under_memory_pressure
            if stall is not None and (must_stall or stall.waiting):
                operations = stall.admit(operations, must_stall and not is_draining, now)
            if operations:
                self.batches += 1
                self.batched_operations += len(operations)
                engine.submit(operations, now)
        if self.scans:
            scans, self.scans = self.scans, []
            for scan in scans:
                engine.scan(scan, now)
        if self.is_tick_due:
            self.is_tick_due = False
            engine.tick(now)
        return engine.take_effects()

    def take_answers(self, effects: Effects[Any]) -> Answers:
        """Return the iteration's answers for clients. Call it once after each `feed`."""
        answers = effects.answers
        if effects.guarded or self._layer.is_active or (answers and not self._layer.is_bypassed(answers)):
            answers = self._run_transactions(answers, effects.guarded)
            if self.operations:
                self._wake()
        if self._early_answers:
            answers = self._early_answers + answers
            self._early_answers = None
        return answers

    def _run_transactions(self, answers: Answers, guarded: Sequence[bytes]) -> Answers:
        """Pass the engine's answers through the transaction layer, and return those for clients."""
        output = self._layer.take_output(self._now(), self._wall_ms(), answers, guarded)
        self.operations += output.operations
        if self._on_queued is not None:
            self._on_queued(output.operations)
        for target, notes in output.notes:
            self._send_notes(target, notes)
        return output.answers

    def deadline(self, engine: Engine[Any]) -> float | None:
        """Return when the next tick is due, or None if the engine, the stall and the layer are all idle."""
        deadline = engine.deadline()
        stall = self._stall
        if stall is not None and stall.waiting and (deadline is None or stall.deadline() < deadline):
            deadline = stall.deadline()
        if self._layer.is_active and (due := self._layer.deadline()) < (inf if deadline is None else deadline):
            deadline = due
        return deadline
