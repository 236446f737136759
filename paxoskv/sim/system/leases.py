"""The workload of a lease and of a rival who changes its keys, and of `delete_prefix`.

Each key is used once: the holder puts it, and after that the rival may overwrite or delete it. So the right state of a
key follows from what the two have been told, even if other outcomes are unknown.
"""

import asyncio
import contextlib
import random
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Final, cast

from paxoskv.client.client import Client
from paxoskv.client.leases.lease import Lease
from paxoskv.client.results import Entry
from paxoskv.core.errors import PartlyDeleted, PaxosKVError
from paxoskv.sim.system.loop import ProcessLoop
from paxoskv.sim.system.world import World, new_client

Repeat = Callable[[str, Callable[[Client], Awaitable[None]]], Awaitable[None]]
"""Runs a described action with a new client until it succeeds."""

_TTLS_S: Final = (1.5, 3.0)
_KEYS_MAX: Final = 4
# Time for the longest call that a lease makes, and for a key to expire afterwards.
_SETTLE_S: Final = 45


@dataclass(slots=True)
class _Story:
    """What has happened to one key."""

    key: bytes
    lease: Lease
    value: bytes
    is_kept: bool = False
    """Whether the holder's put has returned, and it has not begun to delete the key or to close the lease."""
    losses: int = 0
    attack: str = ""
    """The cause of loss that the rival has tried to bring about."""
    rival_entry: Entry | None = None
    """What the rival's put has stored, if it was acknowledged."""


class Leases:
    """A holder and a rival, each in its own process."""

    def __init__(self, world: World, endpoints: list[str]) -> None:
        self._world = world
        self._endpoints = endpoints
        self._stories: dict[bytes, _Story] = {}
        self._holder: ProcessLoop | None = None
        self._lease: Lease | None = None
        self._may_exit = False
        self._is_clean: bool | None = None
        """What closing the last lease has returned."""

    # The holder.

    async def hold(self) -> None:
        """Use one lease after another. The last stays open until `check` has seen its keys."""
        world, rng = self._world, self._world.new_rng("holder calls")
        self._holder = cast(ProcessLoop, asyncio.get_running_loop())
        # Without resends, unknown outcomes are common.
        kv = new_client(self._endpoints, retry_writes=rng.random() < 0.5)
        while self._is_clean is None:
            lease = self._lease = kv.lease(rng.choice(_TTLS_S))
            listener = asyncio.create_task(self._listen(lease))
            while not world.is_calm and rng.random() < 0.95:
                await self._cancel_some(rng, self._act(lease, rng))
                await world.idle(world.scenario.duration_s / 10 * rng.random())
            while world.is_calm and not await world.wait_until(lambda: self._may_exit, _SETTLE_S):
                pass
            for story in self._kept():
                story.is_kept = False
            if self._may_exit:
                self._is_clean = await lease.close()
            else:
                await self._cancel_some(rng, lease.close())
            await listener
        await asyncio.Event().wait()  # The client stays open, so a key that it still renews is noticed.

    async def _cancel_some(self, rng: random.Random, call: Awaitable[object]) -> None:
        patience_s = 1e-5 * 10_000 ** rng.random() if rng.random() < self._world.scenario.cancel else None
        try:
            async with asyncio.timeout(patience_s):
                await call
        except TimeoutError:
            self._world.marks["lease call cancelled"] += 1
        except PaxosKVError as error:
            if error.definite and not error.retryable:
                raise

    async def _act(self, lease: Lease, rng: random.Random) -> None:
        kept = self._kept()
        unnoticed = [story for story in kept if story.attack and lease.holds(story.key)]
        if kept and rng.random() < self._world.scenario.ambush:
            assert self._holder is not None
            self._holder.pause(2 * lease.ttl * rng.random())
        elif len(kept) >= _KEYS_MAX or (kept and rng.random() < (0.5 if unnoticed else 0.1)):
            story = rng.choice(unnoticed or kept)
            story.is_kept = False
            self._world.log("holder", f"deletes {story.key!r}")
            await lease.delete(story.key, timeout=rng.choice((0.02, 2.0)))
        else:
            key = b"lease/%d" % len(self._stories)
            story = self._stories[key] = _Story(key, lease, b"value of " + key)
            self._world.log("holder", f"puts {key!r}")
            await lease.put(key, story.value, timeout=rng.choice((0.02, 0.5, 2.0)))
            story.is_kept = True

    def _kept(self) -> list[_Story]:
        return [story for story in self._stories.values() if story.is_kept]

    async def _listen(self, lease: Lease) -> None:
        world = self._world
        while loss := await lease.wait_lost():
            story = self._stories[loss.key]
            story.losses += 1
            world.marks[f"lease key {loss.cause}"] += 1
            world.log("holder", str(loss))
            if loss.cause == "outage":
                is_wrong = not (world.scenario.faults or world.scenario.ambush) and story.attack == "deleted"
            else:
                is_wrong = loss.cause != story.attack and (world.trusts_clocks or loss.cause != "deleted")
            if is_wrong:
                world.fail("lease", f"the lease reports that {loss}, but the rival's action was {story.attack or None}")

    # The rival.

    async def compete(self, kv: Client, rng: random.Random) -> None:
        """Read, overwrite and delete the holder's keys, and delete prefixes, during the fault phase."""
        world, number = self._world, 0
        while not world.is_calm:
            untouched, share = [story for story in self._kept() if not story.attack], rng.random()
            lost = [story for story in untouched if not story.lease.holds(story.key)]
            with contextlib.suppress(PaxosKVError):
                if share < 0.1:
                    number += 1
                    await self._purge(kv, b"purge/%d/" % number, rng)
                elif untouched and share < (0.5 if lost else 0.25):
                    await self._attack(kv, rng.choice(lost or untouched), rng)
                elif untouched:
                    await self._audit(kv, rng.choice(untouched))
            await world.idle(world.scenario.duration_s / 15 * rng.random())
        await kv.close()

    async def _attack(self, kv: Client, story: _Story, rng: random.Random) -> None:
        value = rng.choice((None, b"rival", story.value, story.value))
        self._world.log("rival", f"sets {story.key!r} to {value!r}")
        story.attack = "deleted" if value is None else "overwritten"
        if value is None:
            await kv.delete(story.key)
        else:
            story.rival_entry = Entry(value, await kv.put(story.key, value))

    async def _audit(self, kv: Client, story: _Story) -> None:
        """A key that the lease holds throughout a read has the lease's value."""
        was_held, losses = story.lease.holds(story.key), story.losses
        value, _ = await kv.get(story.key)
        is_held = was_held and story.lease.holds(story.key) and story.losses == losses
        if is_held and value != story.value and self._world.trusts_clocks:
            self._world.fail("lease", f"the lease claims to hold {story.key!r}, whose value is {value!r}")

    async def _purge(self, kv: Client, prefix: bytes, rng: random.Random) -> None:
        keys, neighbours = [prefix + b"%d" % index for index in range(5)], [prefix[:-1], prefix[:-1] + b"0"]
        if any([isinstance(each, PaxosKVError) for each in await kv.put_many(dict.fromkeys(keys + neighbours, b"v"))]):
            return
        try:
            least = most = await kv.delete_prefix(prefix, timeout=rng.choice((0.005, 0.02, 2.0)))
            self._world.marks["prefix deleted"] += 1
            if least != len(keys):
                self._world.fail("prefix", f"deleting {prefix!r} has returned {least}, not {len(keys)}")
        except PaxosKVError as error:
            least, most = (error.deleted, len(keys)) if isinstance(error, PartlyDeleted) else (0, 0)
        gone = [key for key in keys + neighbours if (await kv.get(key)).value is None]
        if not least <= len(gone) <= most or not set(gone) <= set(keys):
            self._world.fail("prefix", f"deleting {prefix!r} has reported {least} to {most} keys, and deleted {gone}")

    # The end of the run.

    async def check(self, repeat: Repeat, is_reachable: bool) -> None:
        """Check that the keys return, that they go at the exit, and that the rival's stay. Raises Stalled.

        `is_reachable` says whether one of the holder's endpoints is still a member.
        """
        world = self._world
        is_running = is_reachable and self._holder is not None and self._holder.is_alive
        if is_running and world.trusts_clocks:
            await self._settle(repeat, _SETTLE_S, "with the lease open")
        self._may_exit = True
        if is_running and not await world.wait_until(lambda: self._is_clean is not None, _SETTLE_S):
            world.fail("lease", "closing the lease does not return")
        if self._is_clean:
            own = [story for story in self._stories.values() if story.lease is self._lease and not story.attack]
            await self._settle(repeat, 1, "after a clean exit", own)
        for story in self._kept():
            story.is_kept = False
        taken = [story for story in self._stories.values() if story.rival_entry]
        await self._settle(repeat, _SETTLE_S, "after the exit", None if world.trusts_clocks else taken)

    async def _settle(self, repeat: Repeat, tries: int, when: str, stories: list[_Story] | None = None) -> None:
        """Read each key once a second until it is as it should be."""
        unsettled = {story.key: "" for story in (self._stories.values() if stories is None else stories)}

        async def read(kv: Client) -> None:
            for key in list(unsettled):
                unsettled[key] = self._judge(self._stories[key], await kv.get(key))
                if not unsettled[key]:
                    del unsettled[key]

        for _ in range(tries):
            await repeat("reading the keys of leases", read)
            if not unsettled or not (self._world.trusts_clocks or stories):
                return
            await asyncio.sleep(1)
        self._world.fail("lease", f"{when}: {unsettled}")

    def _judge(self, story: _Story, entry: Entry) -> str:
        is_held = story.lease.holds(story.key) and story.is_kept
        if story.rival_entry is not None:
            if entry != story.rival_entry:
                return f"is {entry}, although the rival has stored {story.rival_entry}"
            return "counts as held, although the rival has it" if is_held else ""
        if story.attack == "overwritten" or (story.attack and story.is_kept):
            return "counts as held, but is absent" if is_held and entry.value is None else ""
        if story.is_kept:
            return "" if is_held and entry.value == story.value else "has not returned"
        return "" if entry.value is None else "is still there"
