"""What the long-lived client does. The live data is bounded, but most activities use a new name every time."""

import asyncio
import functools
import itertools
import random
from collections.abc import Awaitable, Callable, Iterable
from typing import Final

import paxoskv
from bench.soak.checks import Holders, Increments, Mirror, Violation
from bench.soak.cluster import PREFIX
from bench.soak.pacing import Activity
from paxoskv.core.slots import SLOTS, key_slot
from paxoskv.tools.load.transfers import AMOUNT_MAX, transfer

RECORDS: Final = 6000
"""Each node's share of them exceeds its cache, so that records are evicted and loaded."""
_VALUE_BYTES: Final = 1000
_BANKS: Final = [[f"{PREFIX}accounts/{bank}/{number}".encode() for number in range(4)] for bank in range(6)]
"""Transfers stay within a group of accounts, so each group's total is 0."""
_COUNTERS: Final = 8
_WAIT_S: Final = 30.0

Check = Callable[[], Awaitable[None]]


class Workload:
    """The activities of one client, and the checks of their effects."""

    def __init__(self, kv: paxoskv.Client, rng: random.Random, ttl: float) -> None:
        """`ttl` is the lifetime of expiring keys, locks and leases."""
        self._kv = kv
        self._rng = rng
        self._ttl = ttl
        self._numbers = itertools.count()
        self._counters = [Increments(f"{PREFIX}counters/{number}") for number in range(_COUNTERS)]
        self._guarded = Increments(f"{PREFIX}counters/guarded")
        self._lock_holders, self._semaphore_holders = Holders(), Holders()
        self._lasting = [Mirror(f"{PREFIX}{name}/") for name in ("counters", "accounts")]
        self._temporary = [Mirror(f"{PREFIX}{name}/") for name in ("expiring", "leased")]

    @property
    def mirrors(self) -> list[Mirror]:
        """The long-lived watches, which the caller runs."""
        return self._lasting + self._temporary

    def activities(self, mode: str) -> list[Activity]:
        """Return the activities with their rates per second."""
        return [
            # Raft nodes keep the last 32 MiB of their log in memory, which has to fill during the warm-up.
            Activity("overwrite", 48 if mode == "raft" else 12, self._overwrite),
            Activity("read", 6, self._read),
            Activity("increment", 3, self._increment),
            Activity("expiring key", 10, self._put_expiring),
            Activity("create and delete", 6, self._create_and_delete),
            Activity("key watch", 2, functools.partial(self._watch, is_prefix=False)),
            Activity("prefix watch", 1, functools.partial(self._watch, is_prefix=True)),
            Activity("contended lock", 1, self._increment_under_lock),
            Activity("new lock", 2, self._take_new_lock),
            Activity("semaphore", 1, self._take_semaphore),
            Activity("lease", 1, self._hold_lease),
            Activity("transfer", 2, self._transfer),
            Activity("transaction on new keys", 1, self._commit_new_keys),
            Activity("audit", 0.5, self._audit),
        ]

    def final_checks(self) -> list[Check]:
        """Return checks that must come to hold once the load has stopped."""
        checks = [each.check for each in (*self._counters, self._guarded)]
        checks += [mirror.check for mirror in self._lasting] + [mirror.check_empty for mirror in self._temporary]
        totals: list[Check] = [functools.partial(self._check_total, bank) for bank in _BANKS]
        return totals + [functools.partial(check, self._kv) for check in checks]

    async def fill(self) -> None:
        """Write all the records, so that the live data does not grow afterwards."""
        records = {f"{PREFIX}records/{number}": self._rng.randbytes(_VALUE_BYTES) for number in range(RECORDS)}
        records |= {account.decode(): b"0" for bank in _BANKS for account in bank}
        _raise_errors(await self._kv.put_many(records))

    async def delete_in_every_slot(self) -> None:
        """Fill the replicas' tables of forgotten tombstones, which have an entry for each slot.

        The load alone would take over an hour for that, and meanwhile the tables would look like a leak.
        """
        keys: dict[int, bytes] = {}
        while len(keys) < SLOTS:
            key = self._new_name("deleted").encode()
            keys[key_slot(key)] = key
        _raise_errors(await self._kv.put_many(dict.fromkeys(keys.values(), b"")))
        _raise_errors(await self._kv.delete_many(keys.values()))

    def _new_name(self, folder: str) -> str:
        return f"{PREFIX}{folder}/{next(self._numbers):09}"

    def _any_record(self) -> str:
        return f"{PREFIX}records/{self._rng.randrange(RECORDS)}"

    async def _overwrite(self) -> None:
        await self._kv.put(self._any_record(), self._rng.randbytes(_VALUE_BYTES))

    async def _read(self) -> None:
        if (await self._kv.get(key := self._any_record())).value is None:
            raise Violation(f"{key} is gone")
        if (await self._kv.get(key := self._new_name("absent"))).value is not None:
            raise Violation(f"{key} exists, but was never written")

    async def _increment(self) -> None:
        counter = self._rng.choice(self._counters)
        with counter.attempt():
            await self._kv.incr(counter.key)

    async def _put_expiring(self) -> None:
        await self._kv.put(self._new_name("expiring"), self._rng.randbytes(100), ttl=self._ttl)

    async def _create_and_delete(self) -> None:
        key = self._new_name("deleted")
        await self._kv.put(key, self._rng.randbytes(100))
        if not await self._kv.delete(key):
            raise Violation(f"{key} was written, but the delete did not find it")

    async def _watch(self, is_prefix: bool) -> None:
        key = self._new_name("watched")
        async with self._kv.watch(prefix=key) if is_prefix else self._kv.watch(key) as watch:
            await watch.first_state(_WAIT_S)
            version = await self._kv.put(key, "new")
            event = await watch.next(_WAIT_S)
        await self._kv.delete(key)
        if event is None or event.version != version:
            raise Violation(f"the watch of {key} reported {event}, not version {version}")

    async def _increment_under_lock(self) -> None:
        """Read and then write a counter, which loses increments unless the lock excludes other holders."""
        async with self._kv.lock(f"{PREFIX}lock", ttl=self._ttl, timeout=_WAIT_S) as lock:
            self._lock_holders.record(lock)
            value = int((await self._kv.get(self._guarded.key)).value or 0)
            await asyncio.sleep(self._rng.uniform(0, 0.3))
            with self._guarded.attempt():
                await self._kv.atomic().check_lock(lock).put(self._guarded.key, str(value + 1)).commit()

    async def _take_new_lock(self) -> None:
        name = self._new_name("locks")

        async def take() -> None:
            async with self._kv.lock(name, ttl=self._ttl, timeout=_WAIT_S):
                await asyncio.sleep(0.05)

        # A second contender makes the nodes keep a queue for the name.
        await asyncio.gather(*[take() for _ in range(self._rng.choice((1, 1, 2)))])

    async def _take_semaphore(self) -> None:
        async with self._kv.semaphore(f"{PREFIX}semaphore", 2, ttl=self._ttl, timeout=_WAIT_S) as semaphore:
            self._semaphore_holders.record(semaphore)
            await asyncio.sleep(self._rng.uniform(0, 2))

    async def _hold_lease(self) -> None:
        async with self._kv.lease(ttl=self._ttl) as lease:
            await lease.put(self._new_name("leased"), "alive")
            await asyncio.sleep(self._ttl / 2)  # Long enough for one renewal.

    async def _transfer(self) -> None:
        source, target = self._rng.sample(self._rng.choice(_BANKS), 2)
        await transfer(self._kv, source, target, self._rng.randint(1, AMOUNT_MAX))

    async def _commit_new_keys(self) -> None:
        first, second = self._new_name("expiring"), self._new_name("expiring")
        await self._kv.atomic().put(first, "1", ttl=self._ttl).put(second, "2", ttl=self._ttl).commit()

    async def _audit(self) -> None:
        await self._check_total(self._rng.choice(_BANKS))
        await self._rng.choice([*self._counters, self._guarded]).check(self._kv)

    async def _check_total(self, accounts: list[bytes]) -> None:
        if total := sum(int(entry.value or 0) for entry in await self._kv.snapshot(accounts)):
            raise Violation(f"the balances add up to {total}, not 0")


def _raise_errors(results: Iterable[object]) -> None:
    for result in results:
        if isinstance(result, Exception):
            raise result
