"""The steps of a compare-and-swap loop. The caller runs the application's function, on the application's thread.

Backing off is not fair: among many callers of one key, some would lose every race until their timeout. So a call that
has lost several reads under a hold (X17), as `transact` does. Nodes grant holds in order of arrival. The write is
conditional either way, so a hold that lapses costs only another conflict.
"""

import asyncio
import contextlib
from typing import Final

from paxoskv.client import direct_writes
from paxoskv.client.arguments import Data, Seconds, Value, as_seconds, bytes_of, expiry_of, value_of
from paxoskv.client.results import Entry
from paxoskv.client.store import Owner
from paxoskv.client.transactions.execution import Hold, begin_hold, execute, release_hold
from paxoskv.core import features
from paxoskv.core.errors import ConditionFailed, Contended, PaxosKVError
from paxoskv.core.operations import DELETE, PUT
from paxoskv.core.transaction import HOLD_MS_MIN, Action
from paxoskv.wire.net.machine import current_machine

_BACKOFF_S_MIN: Final = 0.002
_BACKOFF_S_MAX: Final = 0.2
# A hold costs a replicated write and delays other writers, so light contention is left to the backoff.
_CONFLICTS_BEFORE_HOLD: Final = 3
# A node's failure can cost one hold. A call that loses more is too slow for them, as on a busy event loop.
_LOST_HOLDS_MAX: Final = 2


class Update:
    """One call of `Client.update`."""

    def __init__(self, store: Owner, key: Data, ttl: Seconds | None, timeout: float) -> None:
        self._store = store
        self._key = bytes_of(key, "key")
        self._ttl = None if ttl is None else as_seconds(ttl)
        self._timeout = timeout
        self._machine = current_machine()
        self._deadline = self._machine.monotonic() + timeout
        self._backoff_s = _BACKOFF_S_MIN
        self._version = 0
        self._read_at = 0.0
        self._conflicts = 0
        self._lost_holds = 0
        self._wants_hold = False
        self._hold: Hold | None = None
        """The hold of the last read, until a node has answered the write that takes it over."""

    async def read(self) -> bytes | None:
        """Return the current value."""
        value, self._version = await self._read_entry()
        self._read_at = self._machine.monotonic()
        return value

    async def _read_entry(self) -> Entry:
        store, key = self._store, self._key
        if self._wants_hold and store._router.has_feature(features.TRANSACTIONS):
            # The call can do without a hold. If the cluster is at fault, the get will say so.
            with contextlib.suppress(PaxosKVError):
                self._hold, entries = await begin_hold(store, [key], [key], (), self._timeout, False, HOLD_MS_MIN)
                return entries[key]
        return await store.get(key, timeout=self._timeout)

    async def write(self, value: Value | None) -> Entry | None:
        """Replace the value last read. After a conflict, back off and return None, or raise if time is up."""
        run_s = self._machine.monotonic() - self._read_at
        data = None if value is None else value_of(value)
        # Each write gets the whole timeout. A shorter one would turn contention into an unknown outcome.
        try:
            return Entry(data, await (self._write_plain(data) if self._hold is None else self._write_held(data)))
        except ConditionFailed as conflict:
            self._lost_holds += self._hold is not None
            self._hold = None
            if self._machine.monotonic() >= self._deadline:
                reason = f"other writers kept changing the key for {self._timeout:g} s; the update was not applied"
                raise Contended(reason, conflict.value, conflict.version) from None
        self._conflicts += 1
        self._wants_hold = self._conflicts >= _CONFLICTS_BEFORE_HOLD and self._can_use_hold(run_s)
        await asyncio.sleep(self._machine.rng.uniform(0, self._backoff_s))
        self._backoff_s = min(2 * self._backoff_s, _BACKOFF_S_MAX)
        return None

    def _can_use_hold(self, run_s: float) -> bool:
        """Whether the write is likely to reach the node before a hold lapses, even if the function takes twice as long.

        A hold that lapses has kept all other writers waiting for nothing, and its write then queues behind their holds.
        """
        links = self._store._router.links
        round_trip_s = min([link.connection.probes.round_trip_s for link in links if link.connection], default=0.0)
        return self._lost_holds < _LOST_HOLDS_MAX and round_trip_s + 2 * run_s <= HOLD_MS_MIN / 1000

    async def _write_plain(self, data: bytes | None) -> int:
        if data is None:
            await self._store.delete(self._key, if_version=self._version, timeout=self._timeout)
            return 0
        return await self._store.put(
            self._key, data, ttl=self._ttl, keep_ttl=self._ttl is None, if_version=self._version, timeout=self._timeout
        )

    async def _write_held(self, data: bytes | None) -> int:
        """Send the same write as a transaction, since only that can take over a hold."""
        if data is None:
            action = Action(DELETE, self._key, None, self._version)
        else:
            action = Action(PUT, self._key, data, self._version, *expiry_of(self._ttl, self._ttl is None))
        direct_writes.check(self._store, [action])
        [result] = await execute(self._store, [action], {}, self._timeout, hold=self._hold)
        self._hold = None
        return result.version

    def end(self) -> None:
        """Release any hold after an exception, so that other callers need not wait for it. This does not suspend."""
        hold, self._hold = self._hold, None
        if hold is not None:
            release_hold(hold)
