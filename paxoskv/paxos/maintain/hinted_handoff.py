"""Background: replicas that missed a chosen step get it again, within bounds. protocol.md section 9."""

from collections import deque
from collections.abc import Callable, Iterable, Sequence
from itertools import islice
from typing import Any, Final

from paxoskv.paxos.acceptor import Acceptor
from paxoskv.paxos.context import Context
from paxoskv.paxos.messages import Refusal
from paxoskv.paxos.read.write_back import WriteBack

_SLICE_KEYS: Final = 512
_SLICE_BYTES_MAX: Final = 256 * 1024
_REFUSED_S: Final = 10.0


class HintedHandoff:
    """What each peer is known to lack. What no hint tells of any more, `audit` finds, or the next reader."""

    def __init__(
        self,
        context: Context,
        acceptor: Acceptor,
        directed: WriteBack,
        load: Callable[[Sequence[bytes]], None],
        renew: Callable[[bytes, int, int], None],
    ) -> None:
        """`load` asks for records that are not in memory. `renew` has what a key is at a version proposed again,
        above a ballot."""
        self._context = context
        self._acceptor = acceptor
        self._directed = directed
        self._load = load
        self._renew = renew
        self.lost_hints = 0
        """Those for which there was no room, of peers that can be reached."""
        self._behind: dict[int, dict[bytes, None]] = {}
        self._sent: dict[int, dict[bytes, int]] = {}
        """Keys and versions of the slice that is on its way."""
        self._wake: dict[int, float] = {}
        self._refused: dict[tuple[int, bytes], tuple[int, int]] = {}
        """By peer and key: the version that it has refused, and always will, and the ballot that it has named."""
        self._later: deque[tuple[float, int, bytes]] = deque()
        """When to look at those again that it had promised to somebody else."""
        self._awaits_records = False
        self.counters = {"repaired": 0, "repairs_dropped": 0}

    def add(self, peer: int, keys: Iterable[bytes]) -> None:
        """A replica did not acknowledge steps of these keys, all of them chosen or lost since."""
        behind = self._behind.setdefault(peer, {})
        for key in keys:
            if len(behind) >= self._context.capacity.repairs and key not in behind:
                self.counters["repairs_dropped"] += 1
                self.lost_hints += peer in self._context.up
                self._refused.pop((peer, key), None)
            else:
                behind[key] = None

    def behind(self, peer: int) -> int:
        """How many keys it is known to lack."""
        return len(self._behind.get(peer, ()))

    def on_accepted(self, node: int, key: bytes) -> None:
        """It has it now."""
        self.counters["repaired"] += 1
        self._answered(node, key)
        self._refused.pop((node, key), None)

    def on_refused(self, node: int, refusal: Refusal) -> None:
        """Its floor has risen meanwhile; or it has promised the key to a higher ballot. The owner of that will see to
        it, unless it is gone: then the key is here as it was a while later."""
        key = refusal.key
        version = self._answered(node, key)
        if not version:
            return  # Too late: it is sent again anyway.
        if len(self._refused) >= self._context.capacity.repairs:
            self.counters["repairs_dropped"] += 1
            self.lost_hints += 1
            return
        self._refused[node, key] = version, refusal.promised
        if refusal.by_floor:
            self.add(node, (key,))
        else:
            self._later.append((self._context.now + _REFUSED_S, node, key))

    def _answered(self, peer: int, key: bytes) -> int:
        """Which version was sent, 0 if none is waited for."""
        return self._sent.get(peer, {}).pop(key, 0)

    def peer_lost(self, peer: int) -> None:
        """Nothing comes back from there any more."""
        self.add(peer, self._sent.pop(peer, ()))

    def loaded(self) -> None:
        """Storage has brought records. By the next tick they may have left memory again."""
        if self._awaits_records:
            self.tick()

    def tick(self) -> None:
        """Send each peer that is up its next slice, when the last one is done."""
        context = self._context
        self._awaits_records = False
        later = self._later
        while later and later[0][0] <= context.now:
            _, peer, key = later.popleft()
            self.add(peer, (key,))
        if later:
            context.wake_by(later[0][0])
        for peer, behind in self._behind.items():
            if peer not in context.up:
                continue
            sent = self._sent.setdefault(peer, {})
            if sent:
                if self._wake.get(peer, 0.0) > context.now:
                    continue
                if self._directed.is_under_way(peer):
                    self._wake[peer] = context.now + context.timing.repair_delay_s
                    continue
                self.add(peer, sent)  # Lost, on a link that lags.
                sent.clear()
            if not behind:
                behind.clear()  # Or each tick would step over the places of all that it once had.
            keys = list(islice(behind, _SLICE_KEYS))
            self._wake[peer] = context.now + context.patience(context.timing.repair_delay_s)
            size = 0
            missing = []
            for key in keys:
                if size > _SLICE_BYTES_MAX:
                    break
                if not self._acceptor.records.has((key,)):
                    # More than is sent next would only drive others out of memory.
                    missing.append(key)
                    size += self._acceptor.records.stored_bytes_of(key)
                    continue
                del behind[key]
                # Only what is on the own disk, so that nothing is revealed which a crash here could undo (D1).
                [version], [register] = self._acceptor.read([key])
                size += len(register)
                refused = self._refused.pop((peer, key), None)
                if refused is not None and refused[0] == version:
                    self._renew(key, *refused)
                elif version:
                    sent[key] = version
                    self._directed.accept(peer, key, version, register, self)
            if missing:
                self._awaits_records = True
                self._load(missing)

    @property
    def waiting(self) -> bool:
        """A peer that can be reached lacks something."""
        return any(
            [peer in self._context.up and bool(keys or self._sent.get(peer)) for peer, keys in self._behind.items()]
        )

    def status(self) -> dict[str, Any]:
        """Counters and gauges."""
        return {**self.counters, "behind": {str(peer): len(keys) for peer, keys in self._behind.items()}}
