"""The shards that a feed's reads leave out, and the probes that find out when they answer again (W6)."""

from collections.abc import Callable
from math import inf
from typing import Final

from paxoskv.core.operations import OK
from paxoskv.core.results import Result
from paxoskv.core.scan import ALL_SLOTS, ScanOperation, after, prefix_end
from paxoskv.core.slots import hash_tag, is_in_slots, key_slot
from paxoskv.core.watch.host import Host

READ_TIMEOUT_S: Final = 2.0
PROBE_S: Final = 1.0
# The timeout of a probe, and the most to which a slow shard raises that of a feed's reads.
_READ_TIMEOUT_S_MAX: Final = 8.0


class Shards:
    """Probes run beside the feed's reads, and produce no events."""

    def __init__(self, host: Host, prefix: bytes) -> None:
        self.unread = 0
        """The slots that reads leave out."""
        self.timeout_s = READ_TIMEOUT_S
        self._host = host
        self._prefix = prefix
        self._stuck: list[bytes] = []
        """The keys whose failed reads have added to `unread`."""
        self._probe_at = inf
        self._is_probing = False

    def new_page(self, start: bytes) -> ScanOperation:
        """Return the read of a page, which does not wait for the unread slots."""
        page = ScanOperation(start, prefix_end(self._prefix), deadline=self._host.now() + self.timeout_s)
        page.skips_unreachable = True
        page.unread = self.unread
        if hash_tag(self._prefix) != self._prefix:
            page.unread |= ALL_SLOTS ^ (1 << key_slot(self._prefix))  # Do not wait for the other shards.
        return page

    def record_page(self, page: ScanOperation, unread_before: int) -> int:
        """Leave out the slots that this page has newly left out. Returns all that it lacks."""
        unread = self._as_a_whole(page.unread)
        if added := unread & ~unread_before & ~self.unread:
            self.unread |= added
            self._stuck += page.stuck
            # The square keeps a shard that answers probes but not scans from taking up most of the feed's time.
            self._probe_at = self._host.now() + PROBE_S * (self.timeout_s / READ_TIMEOUT_S) ** 2
        return unread

    def record_scan(self, slowest_page_s: float) -> None:
        """Lower the timeout to what a whole scan has needed."""
        self.timeout_s = max(READ_TIMEOUT_S, min(self.timeout_s, 4 * slowest_page_s))

    def probe_if_due(self, on_recovered: Callable[[], None]) -> None:
        """Scan one key at a time, with the longest timeout. Even an empty page needs a quorum of every shard."""
        began_at = self._host.now()
        if self._is_probing or began_at < self._probe_at:
            return
        deadline = began_at + _READ_TIMEOUT_S_MAX
        probes = [ScanOperation(key, after(key), deadline=deadline) for key in self._stuck or [self._prefix]]
        results: list[Result] = []
        probed = self.unread

        def on_result(result: Result) -> None:
            results.append(result)
            if len(results) < len(probes):
                return
            self._is_probing, self._probe_at = False, self._host.now() + PROBE_S
            recovered = probed if all(each.status == OK for each in results) else 0
            for probe in probes:
                recovered &= ~probe.unread
            if recovered := self._as_a_whole(recovered):
                self._include(recovered, self._host.now() - began_at)
                on_recovered()

        self._is_probing = True
        for each in probes:
            each.skips_unreachable = True
            self._host.read(each, on_result)

    def _include(self, recovered: int, probe_s: float) -> None:
        # The shard may only have been too slow. Doubling alone may never suffice, because each quick scan without the
        # shard lowers the timeout again.
        self.timeout_s = min(max(2 * self.timeout_s, 4 * probe_s), _READ_TIMEOUT_S_MAX)
        self.unread &= ~recovered
        self._stuck = [key for key in self._stuck if is_in_slots(key, self.unread)]

    def _as_a_whole(self, slots: int) -> int:
        """All keys of a prefix with a hash tag are in one slot, which therefore stands for all slots."""
        if hash_tag(self._prefix) == self._prefix:
            return slots
        return ALL_SLOTS if is_in_slots(self._prefix, slots) else 0
