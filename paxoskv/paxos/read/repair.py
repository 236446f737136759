"""Read repair: makes the highest version that a quorum read has found chosen, so that the read may return it.

The register is fetched from a replica that has it, unless it is local. It is then written back until a quorum holds it.
"""

from collections.abc import Callable

from paxoskv.paxos import ballot as ballots
from paxoskv.paxos.context import Context
from paxoskv.paxos.failure_detector import FailureDetector
from paxoskv.paxos.forward.outbox import split_by_size
from paxoskv.paxos.messages import Fetch, Fetches, Refusal, Registers
from paxoskv.paxos.read.batch import KEY_BYTES, KeyRead, ReadBatch
from paxoskv.paxos.read.write_back import WriteBack


def _fetch_size(item: Fetch) -> int:
    return KEY_BYTES + len(item.key)


class ReadRepair:
    """Runs the read repairs of one `Reader`."""

    def __init__(
        self,
        context: Context,
        detector: FailureDetector,
        write_back: WriteBack,
        counters: dict[str, int],
        on_repaired: Callable[[KeyRead, bytes], None],
        on_failed: Callable[[KeyRead, bool], None],
    ) -> None:
        """`on_repaired` gets the chosen register. `on_failed` is told whether only the proposer can finish the read."""
        self.counters = counters
        self.fetches: dict[int, KeyRead] = {}
        """The repairs that wait for a register, by the number of their fetch."""
        self.fetch_items: dict[int, list[Fetch]] = {}
        """Fetches to send at the end of this iteration, by replica."""
        self._context = context
        self._detector = detector
        self._write_back = write_back
        self._on_repaired = on_repaired
        self._on_failed = on_failed

    def begin(self, batch: ReadBatch, index: int, own: tuple[int, ...] | None) -> None:
        """Start to repair a key that some replica has. `own` is the local acceptor's answer, if it has given one."""
        column = [answer[index] for answer in batch.answers.values()]
        key_read = KeyRead(batch, index)
        key_read.version = highest = max(column)
        for node, answer in batch.answers.items():
            if answer[index] == highest:
                key_read.holders.add(node)
        if own is not None and own[index] == highest:
            key_read.register = batch.own[index]
        assert batch.partial is not None
        batch.partial[index] = key_read
        if highest <= batch.floor and 0 in column:
            # A replica without a record may have collected a tombstone newer than `highest` that was chosen before
            # this read began. No later reply could rule that out.
            self.give_up(key_read, take=True)
        elif any(map(ballots.is_bound, column)):
            # (H5) The blank may hide the latest write. Phase 1 finds that without it, and phase 2 replaces it.
            self.give_up(key_read, take=True)
        else:
            self.proceed(key_read)

    def on_version(self, key_read: KeyRead, sender: int, version: int) -> None:
        """Handle a version that a replica reports after the repair has begun."""
        if version < key_read.version:
            self.proceed(key_read)  # Write back to the sender.
        elif ballots.ballot_of(version) == ballots.ballot_of(key_read.version):
            # The version itself, or a later step of its ballot, which descends from it.
            key_read.holders.add(sender)
            self.proceed(key_read)
        else:
            self.give_up(key_read)

    def proceed(self, key_read: KeyRead, everybody: bool = False) -> None:
        """Advance a read repair: fetch the register, write it back, or answer."""
        context = self._context
        batch = key_read.batch
        group = batch.group
        if key_read.register is None:
            if not key_read.fetch:
                self._fetch(key_read)
            return
        if key_read.holders.has_quorum():
            self._finish(key_read)
            self._on_repaired(key_read, key_read.register)
            return
        if not key_read.asked:
            self.counters["finished_writes"] += 1
        key_read.wake = context.now + context.timeout(context.timing.resend_s)
        for node in group.nodes:
            bit = 1 << node
            # Write back to replicas known to be behind first, and to silent ones only if that is not enough.
            if not (key_read.holders.voters | key_read.asked) & bit and (node in batch.answers or everybody):
                key_read.asked |= bit
                self._write_back.accept(
                    node, key_read.key, key_read.version, key_read.register, _Waiter(self, key_read)
                )

    def _fetch(self, key_read: KeyRead) -> None:
        context = self._context
        holders = [node for node in key_read.holders.nodes() if node != context.node]
        if not holders:
            # Only the local acceptor reported this version, so there is no peer to fetch from.
            self.give_up(key_read)
            return
        key_read.fetch = context.next_batch()
        # Only writes update the round-trip estimate, and this node may only be reading.
        expected_s = min(3 * (context.now - key_read.batch.sent_at), context.timing.timeout_s_max)
        key_read.sources = 0
        key_read.source_due = context.now + expected_s
        key_read.wake = context.now + max(expected_s, context.timeout(context.timing.resend_s))
        self.fetches[key_read.fetch] = key_read
        self.counters["fetches"] += 1
        self._fetch_from(context.rng.choice(holders), key_read)

    def _fetch_from(self, node: int, key_read: KeyRead) -> None:
        key_read.sources |= 1 << node
        key_read.fetched_at = self._context.now
        self.fetch_items.setdefault(node, []).append(Fetch(key_read.fetch, key_read.key))

    def flush(self) -> None:
        """Send the queued fetches."""
        for node, items in self.fetch_items.items():
            for part in split_by_size(items, _fetch_size, self._context.capacity.message_bytes):
                self._context.send(node, Fetches(part, self._context.epoch))
        self.fetch_items = {}

    def on_registers(self, sender: int, message: Registers) -> None:
        """Handle a replica's reply to `Fetches`."""
        for fetched in message.items:
            key_read = self.fetches.pop(fetched.number, None)
            if key_read is None or key_read.done:
                continue
            key_read.fetch = 0
            if fetched.version < key_read.version:
                self.give_up(key_read)
                continue
            if fetched.version > key_read.version:
                # The sender has a newer version by now. Repair that one, counting from scratch.
                key_read.version = fetched.version
                key_read.holders.clear()
                key_read.holders.add(sender)
            key_read.register = fetched.register
            self.proceed(key_read)

    def give_up(self, key_read: KeyRead, take: bool = False) -> None:
        """End a repair without a result. `take` means that another quorum read could not help."""
        self._finish(key_read)
        self._on_failed(key_read, take)

    def _finish(self, key_read: KeyRead) -> None:
        key_read.done = True
        self.fetches.pop(key_read.fetch, None)
        assert key_read.batch.partial is not None
        key_read.batch.partial.pop(key_read.index, None)

    def cancel(self, batch: ReadBatch) -> None:
        """Stop the repairs of a batch for which no get waits any longer."""
        for key_read in (batch.partial or {}).values():
            if key_read is not None:
                key_read.done = True
                self.fetches.pop(key_read.fetch, None)

    def clear(self) -> None:
        """Forget all fetches."""
        self.fetches, self.fetch_items = {}, {}

    def check_sources(self) -> None:
        """Give up the repairs whose fetches went only to replicas that are down or unresponsive."""
        context = self._context
        for key_read in list(self.fetches.values()):
            sources = [node for node in key_read.nodes(key_read.sources) if node in context.up]
            is_due = key_read.source_due <= context.now
            if all([is_due and self._detector.is_unresponsive(node, True) for node in sources]):
                self.give_up(key_read)

    def handle_timeouts(self, batch: ReadBatch) -> bool:
        """Advance a batch's overdue repairs. Returns whether any has asked every replica, which must now be polled."""
        context = self._context
        assert batch.partial is not None
        late = []
        for key_read in list(batch.partial.values()):
            if key_read is None or key_read.wake > context.now:
                continue
            reached = key_read.holders.voters | key_read.asked
            has_alternative = any(not reached >> node & 1 for node in batch.group.nodes)
            if self._is_in_transit(key_read, has_alternative):
                key_read.wake = context.now + context.timeout(context.timing.resend_s)
                self._fetch_elsewhere_too(key_read)
            elif not key_read.asked:
                self.give_up(key_read)
            elif has_alternative:
                self.proceed(key_read, everybody=True)
            else:
                late.append(key_read)
        if late:
            batch.attempt += 1
        for key_read in late:
            key_read.asked = 1  # Bit 0 is no node: the repair has started, but any replica may be asked again.
            key_read.wake = context.now + context.timeout(context.timing.resend_s, batch.attempt)
        return bool(late)

    def _is_in_transit(self, key_read: KeyRead, has_alternative: bool) -> bool:
        """Whether the fetch, or every outstanding write-back, may still be in transit."""
        if key_read.register is None:
            return any(
                [self._detector.is_in_transit(node, key_read.fetched_at) for node in key_read.nodes(key_read.sources)]
            )
        nodes = key_read.nodes(key_read.asked & ~key_read.holders.voters)
        return bool(nodes) and all([self._write_back.is_in_transit(node, has_alternative) for node in nodes])

    def _fetch_elsewhere_too(self, key_read: KeyRead) -> None:
        """Hedge a slow fetch with another replica, since it may be stuck behind unrelated data."""
        context = self._context
        if key_read.register is None and context.now - key_read.fetched_at > context.timeout(context.timing.owner_s):
            others = [
                node for node in key_read.nodes(key_read.holders.voters & ~key_read.sources) if node in context.up
            ]
            if others:
                self._fetch_from(min(others, key=self._detector.is_busy), key_read)


class _Waiter:
    """Receives the outcome of one write-back."""

    __slots__ = ("key_read", "repair")

    def __init__(self, repair: ReadRepair, key_read: KeyRead) -> None:
        self.repair = repair
        self.key_read = key_read

    def on_accepted(self, node: int, key: bytes) -> None:
        """Count a successful write-back."""
        if not self.key_read.done:
            self.key_read.holders.add(node)
            self.repair.proceed(self.key_read)

    def on_refused(self, node: int, refusal: Refusal) -> None:
        """Give up after a refused write-back. A floor refuses permanently, so that case needs the proposer."""
        if not self.key_read.done:
            self.repair.give_up(self.key_read, take=refusal.by_floor)
