"""Tombstones, the records of keys that are absent, and when they go.

A tombstone tells the version of what made the key absent, and two may need that: a node that applies the entries after
its stored base again (M1), and a snapshot that brings a follower what has changed since an index.

(T1) A tombstone from entry i goes only when the stored base of every node of the cluster is at i or beyond it. A base
never goes back. So whoever starts again applies only entries after i; whoever needs a snapshot has applied i, and lacks
what came after it; and whoever sends one shows each key as of i or later. None of them has to know any more which
operation made the key absent, and to all that come, a key with a tombstone and one without a record are the same.

So each node purges by itself, whenever it likes: nothing of it is in the log, and it makes no difference who leads.
Nodes tell each other where their stored bases are. One that is down, or that has not been heard of since this process
began, keeps all tombstones that are newer than what is known of it.

They are found by going through storage in the order of the keys, a page at a time, and only if there may be some. What
is found is loaded like any other record, because a page may be older than what has left memory since it was read.
"""

from collections.abc import Callable, Collection, Iterable, Mapping
from typing import Final

from paxoskv.core.scan import LocalPages
from paxoskv.raft.context import Context
from paxoskv.raft.entry import POSITION_BITS
from paxoskv.raft.machine import StateMachine
from paxoskv.raft.messages import Checkpointed
from paxoskv.raft.records import tombstone_version

# Until a checkpoint has removed them from storage, purged keys take memory.
_PURGED_MAX: Final = 32_768
# After a page with so many tombstones the next one is asked for at once; otherwise ticks set the pace.
_BUSY_KEYS: Final = 32


class Purge:
    """One node's. Bounded: a page at a time, and where memory is short so many keys between two checkpoints."""

    def __init__(
        self, context: Context, machine: StateMachine, pages: LocalPages, load: Callable[[Iterable[bytes]], None]
    ) -> None:
        """`load` wants records that are not in memory; `loaded` says that they are."""
        self.base = 0
        """The index of the stored base: what a restart would begin with."""
        self.wants_checkpoint = False
        self.counters = {"forgotten_tombstones": 0}
        self._context = context
        self._machine = machine
        self._records = machine.records
        self._pages = pages
        self._load = load
        self._bases = dict.fromkeys(context.peers, 0)
        """Of the others, as far as they have said."""
        self._told_at = float("-inf")
        self._floor = 0
        """Tombstones up to there go in this pass, or went in the last one."""
        self._start: bytes | None = None
        """The key that this pass goes on from, None between two passes."""
        self._paging = False
        """Storage was asked for a page."""
        self._loading: set[bytes] = set()
        """Of the last page: tombstones whose records are not in memory yet."""
        self._found = 0
        """How many the last page had."""
        self._purged = 0
        """Since the last checkpoint began."""

    def on_checkpointed(self, sender: int, message: Checkpointed) -> None:
        """That is where a peer's stored base is, or was."""
        self._bases[sender] = max(self._bases[sender], message.index)

    def tell(self, peer: int, term: int) -> None:
        """Tell a peer where this node's stored base is."""
        self._context.send(peer, Checkpointed(term, self.base))

    def checkpoint_begins(self) -> None:
        """It removes what was purged by now."""
        self._purged = 0
        self.wants_checkpoint = False

    def tick(self, term: int) -> None:
        """Tell the others, if it is time, and go on."""
        context = self._context
        if self._told_at + context.timing.purge_s <= context.now:
            self._told_at = context.now
            for peer in context.peers:
                if peer in context.up:
                    self.tell(peer, term)
            # Where little is written, no other reason for a checkpoint may come for days.
            if self._purged or self._machine.absent_at > self.base:
                self.wants_checkpoint = True
        if self._start is None:
            floor = min([self.base, *self._bases.values()])
            if min(floor, self._machine.absent_at) > self._floor:
                self._floor = floor
                self._start = b""
        self._go_on()

    def _go_on(self) -> None:
        if self._start is None or self._paging or self._loading:
            return
        if self._purged >= _PURGED_MAX:
            self.wants_checkpoint = True
            if self._records.bytes > self._records.cache_bytes:
                return
        self._paging = True
        self._pages.saved(self._start, self._take)

    def _take(self, keys: list[bytes], blobs: Mapping[bytes, bytes], following: bytes | None) -> None:
        self._paging = False
        self._start = following
        found = [key for key in keys if self._is_old(tombstone_version(blobs[key]))]
        missing = self._records.missing(found)
        self._found = len(found)
        self._loading.update(missing)
        self._load(missing)
        self._purge(found)

    def loaded(self, keys: Collection[bytes]) -> None:
        """These records are in memory, as far as there are any."""
        if self._loading:
            found = self._loading.intersection(keys)
            self._loading -= found
            self._purge(found)

    def _purge(self, keys: Iterable[bytes]) -> None:
        """Make the records of those keys what unknown keys have, as far as they are tombstones still."""
        records = self._records
        for key in keys:
            record = records.resident.get(key)
            if record is not None and record.value is None and self._is_old(record.version):
                record.version = 0
                records.soil(record)
                self._purged += 1
                self.counters["forgotten_tombstones"] += 1
        if self._found >= _BUSY_KEYS:
            self._go_on()

    def _is_old(self, version: int) -> bool:
        """Whether a tombstone of that version may go (T1); 0 is none."""
        return 0 < version >> POSITION_BITS <= self._floor
