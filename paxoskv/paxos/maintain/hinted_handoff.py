"""Hinted handoff: resends writes to replicas that missed them (protocol.md section 9)."""

from collections import deque
from collections.abc import Callable, Iterable
from itertools import islice
from typing import Any, Final

from paxoskv.core.rare_branches import RareBranch
from paxoskv.paxos.acceptor import Acceptor
from paxoskv.paxos.ballot import ballot_of
from paxoskv.paxos.component import Component
from paxoskv.paxos.context import Context
from paxoskv.paxos.messages import Refusal
from paxoskv.paxos.propose.key_state import PendingAccept
from paxoskv.paxos.read.write_back import WriteBack
from paxoskv.paxos.storage_reads import StorageReads

_SLICE_KEYS: Final = 512
_SLICE_BYTES_MAX: Final = 256 * 1024

_RESENDS_STEP: Final = RareBranch("non-replica resends a missed write", "paxos")


class HintedHandoff(Component):
    """A bounded set of keys that each peer lacks. Anti-entropy and read repair cover dropped entries."""

    def __init__(
        self,
        context: Context,
        acceptor: Acceptor,
        write_back: WriteBack,
        storage: StorageReads,
        renew: Callable[[bytes, int, int], None],
    ) -> None:
        """`renew(key, version, ballot)` proposes a version again above that ballot."""
        self._context = context
        self._acceptor = acceptor
        self._write_back = write_back
        self._storage = storage
        self._renew = renew
        self.lost_entries = 0
        """Number of entries for reachable peers that were dropped for lack of room."""
        self.dropped: dict[int, int] = {}
        """By peer: the number of entries that were given up, so that only a comparison can find their keys."""
        self.answered: dict[int, int] = {}
        """By peer: the number of repairs that it has accepted or refused."""
        self._behind: dict[int, dict[bytes, None]] = {}
        self._sent: dict[int, dict[bytes, int]] = {}
        """Keys and versions in flight, by peer."""
        self._steps: dict[tuple[int, bytes], tuple[int, bytes]] = {}
        """By (peer, key): the version and register to resend, for keys that this node does not replicate."""
        self._steps_bytes = 0
        self._wake: dict[int, float] = {}
        self._refused: dict[tuple[int, bytes], tuple[int, int, float]] = {}
        """By (peer, key): the refused ballot, the ballot in the refusal, and when to propose the key above that."""
        self._later: deque[tuple[float, int, bytes]] = deque()
        """When to recheck keys that a peer refused because of a higher promise."""
        self._awaits_records = False
        self.counters = {"repaired": 0, "repairs_dropped": 0}

    def add(self, peer: int, keys: Iterable[bytes], accepts: Iterable[PendingAccept] = ()) -> None:
        """Record that the peer has missed writes to these keys.

        A key that this node does not replicate needs its Accept, since there is no record to send.
        """
        context = self._context
        for accept in accepts:
            self._keep_step(peer, accept)
        behind = self._behind.setdefault(peer, {})
        for key in keys:
            if context.is_partial and not context.is_local(key) and (peer, key) not in self._steps:
                self._count_dropped(peer)
                continue
            if len(behind) >= context.capacity.repairs and key not in behind:
                self.counters["repairs_dropped"] += 1
                self.lost_entries += peer in context.up
                self._count_dropped(peer)
                self._refused.pop((peer, key), None)
                self._forget_step(peer, key)
            else:
                behind[key] = None

    def _count_dropped(self, peer: int) -> None:
        self.dropped[peer] = self.dropped.get(peer, 0) + 1

    def _keep_step(self, peer: int, accept: PendingAccept) -> None:
        kept = self._steps.get((peer, accept.key))
        if kept is not None and kept[0] >= accept.version:
            return
        if self._steps_bytes > self._context.capacity.window_bytes:
            self.counters["repairs_dropped"] += 1
            self._count_dropped(peer)
            return
        self._forget_step(peer, accept.key)
        self._steps[peer, accept.key] = accept.version, accept.register
        self._steps_bytes += len(accept.register)

    def _forget_step(self, peer: int, key: bytes) -> None:
        kept = self._steps.pop((peer, key), None)
        if kept is not None:
            self._steps_bytes -= len(kept[1])

    def behind(self, peer: int) -> int:
        """Return the number of entries for the peer."""
        return len(self._behind.get(peer, ()))

    def owed(self, peer: int) -> int:
        """Return the number of repairs for the peer that are queued or in flight."""
        return self.behind(peer) + len(self._sent.get(peer, ()))

    def on_accepted(self, node: int, key: bytes) -> None:
        """Complete one repair."""
        self.counters["repaired"] += 1
        self._answered(node, key)
        self._refused.pop((node, key), None)

    def on_refused(self, node: int, refusal: Refusal) -> None:
        """Schedule a new proposal. After a higher promise, first give that ballot's owner time to write the key."""
        context, key = self._context, refusal.key
        version = self._answered(node, key)
        if not version:
            return  # The repair has timed out and is already queued again.
        if not context.is_local(key):
            # Without a record, this node cannot tell whether the owner of a higher promise has written the key.
            if refusal.by_floor:
                self._renew(key, version, refusal.promised)
            return
        if len(self._refused) >= context.capacity.repairs:
            self.counters["repairs_dropped"] += 1
            self.lost_entries += 1
            self._count_dropped(node)
            return
        due = context.now if refusal.by_floor else context.now + context.timeout(context.timing.repair_delay_s)
        self._refused[node, key] = ballot_of(version), refusal.promised, due
        if refusal.by_floor:
            self.add(node, (key,))
        else:
            self._later.append((due, node, key))
            context.wake_by(self._later[0][0])

    def _answered(self, peer: int, key: bytes) -> int:
        """Remove an in-flight repair and return its version, or 0 if there is none."""
        version = self._sent.get(peer, {}).pop(key, 0)
        self.answered[peer] = self.answered.get(peer, 0) + 1
        if self._steps and key not in self._behind.get(peer, ()):
            self._forget_step(peer, key)
        return version

    def peer_lost(self, peer: int) -> None:
        """Queue the peer's in-flight repairs again."""
        self.add(peer, self._sent.pop(peer, ()))

    def map_changed(self) -> None:
        """Drop all entries after a change of map. The anti-entropy pass that follows replaces them."""
        for peer in self._behind:
            if self.owed(peer):
                self._count_dropped(peer)
        self._behind, self._sent, self._refused, self._later = {}, {}, {}, deque()
        self._steps, self._steps_bytes = {}, 0

    def loaded(self) -> None:
        """Use newly loaded records before they can be evicted."""
        if self._awaits_records:
            self.tick()

    def tick(self) -> None:
        """Send each reachable peer its next batch, once the previous one is done."""
        context = self._context
        self._awaits_records = False
        later = self._later
        while later and later[0][0] <= context.now:
            _, peer, key = later.popleft()
            self.add(peer, (key,))
        if later:
            context.wake_by(later[0][0])
        for peer, behind in self._behind.items():
            if peer not in context.up or not context.serving:
                continue
            sent = self._sent.setdefault(peer, {})
            if sent:
                if self._wake.get(peer, 0.0) > context.now:
                    continue
                if self._write_back.is_in_transit(peer):
                    self._wake[peer] = context.now + context.timing.repair_delay_s
                    continue
                self.add(peer, sent)  # Presumed lost.
                sent.clear()
            if not behind:
                behind.clear()  # Iterating over an emptied dict still visits its deleted slots.
                continue
            keys = list(islice(behind, _SLICE_KEYS))
            self._wake[peer] = context.now + context.timeout(context.timing.repair_delay_s)
            size = 0
            missing = []
            for key in keys:
                if size > _SLICE_BYTES_MAX:
                    break
                if not context.is_local(key):
                    del behind[key]
                    if (step := self._steps.get((peer, key))) is not None:
                        _RESENDS_STEP.hit()
                        size += len(step[1])
                        sent[key] = step[0]
                        self._write_back.accept(peer, key, step[0], step[1], self)
                    continue
                if not self._acceptor.records.has((key,)):
                    # Load no more than one batch, to limit evictions.
                    missing.append(key)
                    size += self._acceptor.records.stored_bytes_of(key)
                    continue
                del behind[key]
                # Send only durable state (D1).
                [version], [register] = self._acceptor.store.read([key])
                size += len(register)
                if not self._renews(peer, key, version) and register:  # (H5) A blank has none.
                    sent[key] = version
                    self._write_back.accept(peer, key, version, register, self)
            if missing:
                self._awaits_records = True
                self._storage.load(missing)

    def _renews(self, peer: int, key: bytes, version: int) -> bool:
        """If the peer has refused this version's ballot, propose the key above it when that is due, and return True.

        The ballot counts, not the version: a busy key has new steps all the time, and the peer would refuse each.
        """
        refused = self._refused.pop((peer, key), None)
        if refused is None or refused[0] != ballot_of(version):
            return False
        _, promised, due = refused
        if due <= self._context.now:
            self._renew(key, version, promised)
        else:
            self._refused[peer, key] = refused  # `_later` queues the key again.
        return True

    @property
    def waiting(self) -> bool:
        """Whether a reachable peer needs repair."""
        return any(
            [peer in self._context.up and bool(keys or self._sent.get(peer)) for peer, keys in self._behind.items()]
        )

    def status(self) -> dict[str, Any]:
        """Counters and gauges."""
        return {**self.counters, "behind": {str(peer): len(keys) for peer, keys in self._behind.items()}}
