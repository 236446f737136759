"""Finding what other replicas lack, in the background; protocol.md section 9.

Who coordinated a step remembers which replicas missed it (`repair`), as long as it runs and there is room. What that
misses would stay on a bare majority of disks until somebody reads the key. So after links were down, or hints were
dropped, each node goes through its keys, a page at a time, and asks the others which versions they have. And now and
then without a reason, since a replica can miss a step and nobody notice.
"""

from collections.abc import Callable
from typing import Final

from paxoskv.paxos.context import Context
from paxoskv.paxos.maintain.hinted_handoff import HintedHandoff
from paxoskv.paxos.messages import Page, Pages
from paxoskv.paxos.register import is_tombstone

# After a link has come up, which seldom is the only one.
_CALM_S: Final = 5.0
# Between two passes without a reason: at least so long, and so many times as long as the last one took.
_REST_S: Final = 600.0
_REST_TIMES: Final = 20
# Between two pages; hardly any after one of which somebody lacked so many.
_PAGE_S: Final = 0.05
_BUSY_S: Final = 0.005
_BUSY_KEYS: Final = 32
_PATIENCE_S: Final = 10.0
_KEYS_MAX: Final = 256
# With so much to repair the next page can wait.
_BEHIND_MAX: Final = 4096
_NEVER: Final = float("inf")

Found = Callable[[dict[bytes, int], dict[bytes, bytes], bytes | None], None]
"""Takes versions and registers of a page, and the key to go on from."""


class AntiEntropy:
    """One node's. Bounded: a page at a time."""

    def __init__(
        self,
        context: Context,
        read: Callable[[bytes, bytes | None, int | None, bool, Found], None],
        repair: HintedHandoff,
        pace: float,
    ) -> None:
        """`read` brings a page of the own acceptor, as `Scanner.read` does. All pauses are `pace` times as long."""
        self.counters = {"audited_keys": 0, "audits": 0}
        self._context = context
        self._read = read
        self._repair = repair
        self._pace = pace
        self._start: bytes | None = None
        """Where the next page begins, None between two passes."""
        self._began = 0.0
        self._due_at = _NEVER
        """When the next pass is, 0.0 if there is reason for it."""
        self._number = 0
        """Of the page that is under way."""
        self._own: dict[bytes, int] = {}
        """Its keys with their versions,"""
        self._deleted: set[bytes] = set()
        """and those of them that are tombstones."""
        self._ends: list[bytes] = []
        """Where the pages end that go no further."""
        self._theirs: dict[int, dict[bytes, int] | None] = {}
        """What each of the others has, None until it has answered."""
        self._lost_hints = 0
        self._wake = 0.0

    def peer_up(self) -> None:
        """Somebody may have missed something, and nobody may know."""
        if self._start is None and self._due_at:
            self._wake = self._context.now + _CALM_S * self._pace
        self._due_at = 0.0

    def tick(self) -> None:
        """Take the next page, if it is time."""
        context = self._context
        if self._wake > context.now:
            return
        if self._repair.lost_hints != self._lost_hints:
            self._lost_hints = self._repair.lost_hints
            self._due_at = 0.0
        if not context.up or (self._start is None and self._due_at > context.now):
            return
        if self._start is None:
            self._start, self._began, self._due_at = b"", context.now, _NEVER
        peers = [node for node in context.placement.replicas(b"").nodes if node in context.up]
        if max(map(self._repair.behind, peers)) > _BEHIND_MAX:
            self._wake = context.now + _PAGE_S * self._pace
            return
        self._wake = context.now + context.patience(_PATIENCE_S)
        number = self._number = context.next_batch()
        start = self._start

        def found(versions: dict[bytes, int], registers: dict[bytes, bytes], following: bytes | None) -> None:
            # Only now: what all were sent at the same time, the others have by then, too.
            if self._number == number:
                self._own = versions
                self._deleted = {key for key, register in registers.items() if is_tombstone(register)}
                self._ends = [] if following is None else [following]
                self._theirs = dict.fromkeys(peers)
                for peer in peers:
                    context.send(peer, Pages(number, start, None, _KEYS_MAX, True))

        self._read(start, None, _KEYS_MAX, True, found)

    def on_page(self, sender: int, message: Page) -> bool:
        """What another one has. False if the page is not for the audit."""
        if message.number != self._number:
            return False
        if sender in self._theirs:
            self._theirs[sender] = dict(zip(message.keys, message.versions, strict=True))
            if message.following is not None:
                self._ends.append(message.following)
            if None not in self._theirs.values():
                self._compare()
        return True

    def _compare(self) -> None:
        end = min(self._ends, default=None)
        own = [(key, version) for key, version in self._own.items() if end is None or key < end]
        pause = _PAGE_S
        for peer, theirs in self._theirs.items():
            assert theirs is not None
            lacking = [key for key, version in own if self._lacks(peer, key, version, theirs.get(key))]
            self._repair.add(peer, lacking)
            if len(lacking) >= _BUSY_KEYS:
                pause = _BUSY_S
        self.counters["audited_keys"] += len(own)
        self._number = 0
        self._own, self._deleted, self._theirs = {}, set(), {}
        self._start = end
        now = self._context.now
        self._wake = now + pause * self._pace
        if end is None:
            self.counters["audits"] += 1
            self._due_at = min(self._due_at, now + max(_REST_S * self._pace, _REST_TIMES * (now - self._began)))

    def _lacks(self, peer: int, key: bytes, version: int, theirs: int | None) -> bool:
        if theirs is not None:
            return 0 < theirs < version  # Of what it would have to look up it says 0.
        # Others may have dropped a tombstone already. Its home does so last, and nobody else sees to that.
        return key not in self._deleted or self._context.placement.home(key) == peer

    def deadline(self) -> float:
        """When the next tick is of use."""
        if not self._context.up:
            return _NEVER
        return self._wake if self._start is not None else max(self._wake, self._due_at)
