"""The clients' calls, and an exact oracle for their answers.

A key has one call at a time, so a read must return the latest acknowledged write, with its version. The exception is a
write whose outcome is unknown: it may take effect once, at any later time.
"""

import asyncio
import contextlib
import random
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from typing import Final

import paxoskv

KEYS: Final = [b"key/%03d" % number for number in range(600)]
KEY_PATTERN: Final = rb"key/\d{3}"
_SIZES: Final = {(16, 200): 70, (200, 2000): 25, (4000, 12_000): 5}
"""Ranges of value sizes, with their weights. The largest values need overflow pages."""
_WRITTEN_KEYS: Final = 150
"""The load writes only this many keys. Otherwise it would repair the damage that the nodes are meant to repair."""
_SCANNED_KEYS: Final = 10
_CALLS_PER_TICK: Final = 8
_TICK_S: Final = 0.1
_CALL_S: Final = 2.0
_DEFINITE_ERRORS: Final = (paxoskv.Unavailable, paxoskv.NotReached, paxoskv.Overloaded)


@dataclass(slots=True)
class Expected:
    """The answers that a read of one key may give. None stands for an absent key."""

    value: bytes | None = None
    version: int = 0
    in_doubt: list[bytes | None] = field(default_factory=list)

    def admit(self, value: bytes | None, version: int) -> bool:
        """Return whether a read may give this answer. If so, later reads must agree with it."""
        if (value, version) == (self.value, self.version):
            return True
        if value not in self.in_doubt:
            return False
        self.in_doubt.remove(value)
        self.value, self.version = value, version
        return True


class Load:
    """Calls a cluster, and checks every answer."""

    def __init__(self, kv: paxoskv.Client, rng: random.Random) -> None:
        self.answers = 0
        self.wrong_answers: list[str] = []
        """The reads and scans under load that the oracle has refused."""
        self.lost_writes: list[str] = []
        """The same for `read_back`."""
        self._kv = kv
        self._rng = rng
        self._expected = {key: Expected() for key in KEYS}
        self._written = rng.sample(KEYS, _WRITTEN_KEYS)
        self._busy: set[bytes] = set()

    async def fill(self) -> None:
        """Write every key, in random order."""
        values = {key: self._draw_value() for key in self._rng.sample(KEYS, len(KEYS))}
        for (key, value), version in zip(values.items(), await self._kv.put_many(values, timeout=60), strict=True):
            if isinstance(version, Exception):
                raise version
            self._expected[key] = Expected(value, version)

    async def run(self, stop: asyncio.Event) -> None:
        """Start calls at a fixed rate until `stop` is set, and then wait for them."""
        async with asyncio.TaskGroup() as group:
            while not stop.is_set():
                for _ in range(_CALLS_PER_TICK):
                    group.create_task(self._call_once())
                await asyncio.sleep(_TICK_S)

    async def read_back(self, timeout_s: float) -> int:
        """Read every key, scan them all, and return the number of keys that both have not served."""
        unserved = 0
        for key, entry in zip(KEYS, await self._kv.get_many(KEYS, timeout=timeout_s), strict=True):
            if isinstance(entry, _DEFINITE_ERRORS):
                unserved += 1
            elif isinstance(entry, Exception):
                raise entry
            else:
                self._check(key, entry.value, entry.version, self.lost_writes)
        if not unserved:
            try:
                await self._scan(KEYS, timeout_s, self.lost_writes)
            except _DEFINITE_ERRORS:
                return len(KEYS)
        return unserved

    async def _call_once(self) -> None:
        rng = self._rng
        [call] = rng.choices(("put", "delete", "get", "scan"), (45, 5, 47, 3))
        first = rng.randrange(len(KEYS))
        keys = KEYS[first : first + (_SCANNED_KEYS if call == "scan" else 1)]
        if call in ("put", "delete"):
            keys = [rng.choice(self._written)]
        if not self._busy.isdisjoint(keys):
            return
        with self._holding(keys), contextlib.suppress(*_DEFINITE_ERRORS):
            if call == "get":
                entry = await self._kv.get(keys[0], timeout=_CALL_S)
                self._check(keys[0], entry.value, entry.version, self.wrong_answers)
            elif call == "scan":
                await self._scan(keys, _CALL_S, self.wrong_answers)
            else:
                await self._write(keys[0], self._draw_value() if call == "put" else None)

    @contextlib.contextmanager
    def _holding(self, keys: Sequence[bytes]) -> Iterator[None]:
        self._busy.update(keys)
        try:
            yield
        finally:
            self._busy.difference_update(keys)

    async def _write(self, key: bytes, value: bytes | None) -> None:
        expected = self._expected[key]
        try:
            if value is None:
                await self._kv.delete(key, timeout=_CALL_S)
                expected.version = 0
            else:
                expected.version = await self._kv.put(key, value, timeout=_CALL_S)
            expected.value = value
        except paxoskv.OutcomeUnknown:
            expected.in_doubt.append(value)

    async def _scan(self, keys: Sequence[bytes], timeout_s: float, problems: list[str]) -> None:
        scan = self._kv.scan(start=keys[0], end=keys[-1] + b"\0", timeout=timeout_s)
        found = {each.key: (each.value, each.version) async for each in scan}
        for key in keys:
            self._check(key, *found.pop(key, (None, 0)), problems)
        problems += [f"a scan has the key {key!r}, which was never written" for key in found]

    def _check(self, key: bytes, value: bytes | None, version: int, problems: list[str]) -> None:
        self.answers += 1
        expected = self._expected[key]
        if not expected.admit(value, version):
            problems.append(f"{key.decode()} is {_show(value, version)}, not {_show(expected.value, expected.version)}")

    def _draw_value(self) -> bytes:
        [sizes] = self._rng.choices(list(_SIZES), list(_SIZES.values()))
        return self._rng.randbytes(self._rng.randint(*sizes))


def _show(value: bytes | None, version: int) -> str:
    return "absent" if value is None else f"{value[:4].hex()}... ({len(value)} bytes, version {version})"
