"""Correctness checks that need constant memory, so that the client's own memory can be judged too."""

import contextlib
from collections.abc import Iterator
from dataclasses import dataclass

import paxoskv


class Violation(Exception):
    """The cluster broke a guarantee."""


class Lagging(Violation):
    """A watch or an expiry is behind, which is a violation only if it lasts."""


@dataclass(slots=True)
class Increments:
    """Bounds a counter by the increments that were acknowledged and those that may have happened."""

    key: str
    acknowledged: int = 0
    possible: int = 0

    @contextlib.contextmanager
    def attempt(self) -> Iterator[None]:
        """Count the increment that the block makes."""
        self.possible += 1
        try:
            yield
        except paxoskv.PaxosKVError as error:
            self.possible -= error.definite
            raise
        self.acknowledged += 1

    async def check(self, kv: paxoskv.Client) -> None:
        """Read the counter. Raises Violation if an increment was lost or applied twice."""
        least = self.acknowledged
        value = int((await kv.get(self.key)).value or 0)
        if not least <= value <= self.possible:
            raise Violation(f"{self.key} is {value}, but must be from {least} to {self.possible}")


class Holders:
    """Checks the acquisitions of one lock or semaphore."""

    def __init__(self) -> None:
        self._latest: dict[int, paxoskv.Lock] = {}

    def record(self, lock: paxoskv.Lock) -> None:
        """Raise Violation if the slot's previous holder still has it, or had a token that is not lower."""
        if not lock.held:
            return  # It was lost before its task ran, so a successor may have been recorded already.
        previous, self._latest[lock.slot] = self._latest.get(lock.slot), lock
        if previous is not None and previous.held:
            raise Violation(f"{lock.name!r} has two holders, with tokens {previous.token} and {lock.token}")
        if previous is not None and previous.token >= lock.token:
            raise Violation(f"{lock.name!r} gave token {lock.token} after {previous.token}")


class Mirror:
    """A copy of a prefix, kept by one watch that lasts for the whole run."""

    def __init__(self, prefix: str) -> None:
        self.prefix = prefix
        self.versions: dict[bytes, int] = {}

    async def follow(self, kv: paxoskv.Client) -> None:
        """Apply events until cancelled. Raises Violation if a key goes back to an older version."""
        async with kv.watch(prefix=self.prefix) as watch:
            async for event in watch:
                if event.value is None:
                    self.versions.pop(event.key, None)
                elif event.version < self.versions.get(event.key, 0):
                    raise Violation(f"the watch of {self.prefix} went back to an older version of {event.key!r}")
                else:
                    self.versions[event.key] = event.version

    async def check(self, kv: paxoskv.Client) -> None:
        """Raise Lagging if the copy differs from a scan."""
        stored = {found.key: found.version async for found in kv.scan(self.prefix)}
        if differing := {key for key, _ in stored.items() ^ self.versions.items()}:
            raise Lagging(f"the watch of {self.prefix} is wrong about {len(differing)} keys: {min(differing)!r}")

    async def check_empty(self, kv: paxoskv.Client) -> None:
        """Raise Lagging if keys remain. The watch is asked first, because reading an expired key deletes it."""
        if self.versions:
            raise Lagging(f"{len(self.versions)} keys under {self.prefix} remain: {min(self.versions)!r}")
        await self.check(kv)
