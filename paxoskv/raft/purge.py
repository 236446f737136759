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

A node remembers the tombstones that it makes, as far as it has room. All others, those from before its start or from a
snapshot, are found by going through storage in the order of the keys, a page at a time. What is found is loaded like
any other record, because a page may be older than what has left memory since it was read.
"""

from collections import OrderedDict
from collections.abc import Callable, Collection, Iterable, Mapping
from typing import Final

from paxoskv.core.scan import LocalPages
from paxoskv.raft.context import Context
from paxoskv.raft.entry import POSITION_BITS
from paxoskv.raft.machine import StateMachine
from paxoskv.raft.messages import Checkpointed
from paxoskv.raft.records import tombstone_version
from paxoskv.records.timer_wheel import ENTRY_BYTES

# Until a checkpoint has removed them from storage, purged keys take memory.
_PURGED_MAX: Final = 32_768
# After a page with so many tombstones the next one is asked for at once; otherwise ticks set the pace.
_BUSY_KEYS: Final = 32
# Of those that are remembered so many go with a tick, and two more for each that was made since the last: so writers
# cannot outrun them.
_WAVE: Final = 1024
_WAVE_MAX: Final = 16_384


class Purge:
    """One node's. Bounded: a wave or a page at a time, and where memory is short few between two checkpoints."""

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
        self._told = 0
        """The base that the others were last told."""
        self._floor = 0
        """Tombstones up to there may go (T1)."""
        self._remembered: OrderedDict[bytes, int] = OrderedDict()
        """Keys, the oldest first, each with the index of its tombstone or a later one. Not an `TimerWheel`, which would
        keep a slot for every index while a node is down, be it for one key."""
        self._bytes_left = context.capacity.timer_wheel_bytes
        self._made = 0
        """Tombstones since the last wave."""
        self._missed_at = 0
        """For those from after that index there was room."""
        self._passed = 0
        """The floor when the last pass through storage began."""
        self._start: bytes | None = None
        """The key that this pass goes on from, None between two passes."""
        self._paging = False
        """Storage was asked for a page."""
        self._loading: set[bytes] = set()
        """Tombstones whose records are not in memory yet."""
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

    def remember(self, keys: list[bytes]) -> None:
        """What was just applied has left tombstones of these keys."""
        remembered, index = self._remembered, self._machine.absent_at
        self._made += len(keys)
        for key in keys:
            if remembered.pop(key, None) is None:
                if self._bytes_left <= 0:
                    self._missed_at = index
                    continue
                self._bytes_left -= ENTRY_BYTES + len(key)
            remembered[key] = index

    def checkpoint_begins(self) -> None:
        """It removes what was purged by now."""
        self._purged = 0
        self.wants_checkpoint = False

    def tick(self, term: int) -> None:
        """Tell the others, if it is time, and go on."""
        context = self._context
        is_time = self._told_at + context.timing.purge_s <= context.now
        if is_time or self._told < self.base:
            self._told = self.base
            for peer in context.peers:
                if peer in context.up:
                    self.tell(peer, term)
        if is_time:
            self._told_at = context.now
            # Where little is written, no other reason for a checkpoint may come for days.
            if self._purged or self._machine.absent_at > self.base:
                self.wants_checkpoint = True
        self._floor = min([self.base, *self._bases.values()])
        if self._start is None and min(self._floor, max(self._missed_at, self._machine.rebased_at)) > self._passed:
            self._passed = self._floor
            self._start = b""
        if not self._loading:
            self._go_on()
            self._wave()

    @property
    def _has_room(self) -> bool:
        return self._purged < _PURGED_MAX or self._records.bytes <= self._records.cache_bytes

    def _wave(self) -> None:
        """Purge the oldest of those that are remembered."""
        most = min((_WAVE if self._has_room else 0) + 2 * self._made, _WAVE_MAX)
        self._made = 0
        keys: list[bytes] = []
        for key, index in self._remembered.items():
            if index > self._floor or len(keys) == most:
                break
            keys.append(key)
        for key in keys:
            del self._remembered[key]
            self._bytes_left += ENTRY_BYTES + len(key)
        self._load_and_purge(keys)

    def _go_on(self) -> None:
        """With the pass through storage."""
        if self._start is not None and not self._paging and not self._loading and self._has_room:
            self._paging = True
            self._pages.saved(self._start, self._take)

    def _take(self, keys: list[bytes], blobs: Mapping[bytes, bytes], following: bytes | None) -> None:
        self._paging = False
        self._start = following
        found = [key for key in keys if self._is_old(tombstone_version(blobs[key]))]
        self._found = len(found)
        self._load_and_purge(found)

    def _load_and_purge(self, keys: list[bytes]) -> None:
        missing = self._records.missing(keys)
        self._loading.update(missing)
        self._load(missing)
        self._purge(keys)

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
                records.mark_dirty(record)
                self._purged += 1
                self.counters["forgotten_tombstones"] += 1
        if self._purged >= _PURGED_MAX:
            self.wants_checkpoint = True
        if self._found >= _BUSY_KEYS:
            self._go_on()

    def _is_old(self, version: int) -> bool:
        """Whether a tombstone of that version may go (T1); 0 is none."""
        return 0 < version >> POSITION_BITS <= self._floor
