"""The part of `bench.multi_key` that pauses or kills a coordinator while it holds locks."""

import asyncio
import random
import signal
import time
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Final

import paxoskv
from paxoskv.client.client import Client
from paxoskv.client.transactions.execution import Hold, begin_hold, release_hold
from paxoskv.core.errors import PaxosKVError
from paxoskv.core.transaction import HOLD_MS_MIN
from paxoskv.tools.compare.modes import Mode

FAULTS: Final = {"no fault": None, "paused": signal.SIGSTOP, "killed": signal.SIGKILL}
KINDS: Final = ("get", "put", "snapshot", "transaction")
CONTROL: Final = "put, other key"
_GROUPS: Final = 3
_THINK_S: Final = 0.005
_WARMUP_S: Final = 0.5
_AFTER_S: Final = 0.5
_HOLD_TRIES: Final = 200
_HOLD_S: Final = HOLD_MS_MIN / 1000

Call = Callable[[], Awaitable[object]]


class _Calls:
    """The slowest call and the errors of each kind, among those that end after `start`."""

    def __init__(self) -> None:
        self.cells = {kind: {"ms": 0.0, "errors": 0.0} for kind in (*KINDS, CONTROL)}
        self._end: float | None = None

    def start(self) -> None:
        """Begin to record. Loops start no call later than _AFTER_S from now."""
        self._end = time.perf_counter() + _AFTER_S

    async def make(self, kind: str, call: Call) -> None:
        """Make one call."""
        began, has_failed = time.perf_counter(), False
        try:
            await call()
        except PaxosKVError:
            has_failed = True
        if self._end is not None:
            cell = self.cells[kind]
            cell["ms"] = max(cell["ms"], 1000 * (time.perf_counter() - began))
            cell["errors"] += has_failed

    async def repeat(self, kind: str, call: Call) -> None:
        """Make one call after another."""
        while self._end is None or time.perf_counter() < self._end:
            await self.make(kind, call)
            await asyncio.sleep(_THINK_S)


def _transfer(kv: Client, source: bytes, target: bytes, note: bytes) -> Awaitable[object]:
    return kv.atomic().incr(source, -1).incr(target).put(note, "paid").commit()


async def _hold(pinned: Client, address: str, keys: list[bytes]) -> tuple[Hold, float]:
    """Have the node lock the keys. Also returns a time before which the hold does not lapse."""
    for _ in range(_HOLD_TRIES):
        began = time.perf_counter()
        hold, _entries = await begin_hold(pinned, keys, (), (), 5.0, False, HOLD_MS_MIN)
        assert hold is not None
        if hold.link.address == address and time.perf_counter() < began + 0.8 * _HOLD_S:
            return hold, began + _HOLD_S
        release_hold(hold)
    raise RuntimeError(f"the machine is too busy: no locks were granted within {_HOLD_S:g} s")


async def _disturb(cluster: Mode, victim: int, fault: signal.Signals | None) -> dict[str, dict[str, float]] | None:
    """Return the cells of one trial, or None if the fault may have come too late to hit the held locks."""
    endpoints, address = cluster.endpoints(cluster.numbers()), cluster.endpoints([victim])
    prefix, calls = b"faults/%x/" % random.getrandbits(32), _Calls()
    groups = [[prefix + b"%d/%d" % (group, number) for number in range(3)] for group in range(_GROUPS)]
    held = [prefix + b"held/%d" % number for number in range(7)]
    async with paxoskv.connect(endpoints) as kv, paxoskv.connect(endpoints, prefer=address) as pinned:
        await kv.put_many([(key, "0") for keys in (held, *groups) for key in keys])
        async with asyncio.TaskGroup() as tasks:
            # The fault finds these transactions in any phase, including between the commit and the last release.
            for source, target, note in groups:
                tasks.create_task(calls.repeat("transaction", partial(_transfer, pinned, source, target, note)))
                tasks.create_task(calls.repeat("get", partial(kv.get, target)))
                tasks.create_task(calls.repeat("put", partial(kv.put, note, "seen")))
            tasks.create_task(calls.repeat(CONTROL, lambda: kv.put(prefix + b"other/%d" % random.randrange(30), "v")))
            await asyncio.sleep(_WARMUP_S)
            hold, held_until = await _hold(pinned, address, held)
            if fault is None:
                release_hold(hold)
            else:
                cluster.nodes[victim].process.send_signal(fault)
            has_hit = time.perf_counter() < held_until
            calls.start()
            tasks.create_task(calls.make("get", partial(kv.get, held[1])))
            tasks.create_task(calls.make("put", partial(kv.put, held[2], "0")))
            tasks.create_task(calls.make("snapshot", partial(kv.snapshot, held[3:5])))
            tasks.create_task(calls.make("transaction", kv.atomic().incr(held[5], -1).incr(held[6]).commit))
        for pair in (held[5:], *[group[:2] for group in groups]):
            if total := sum(int(entry.value or 0) for entry in await kv.snapshot(pair, timeout=30)):
                raise RuntimeError(f"the balances of {pair} add up to {total}, not to 0")
    return calls.cells if has_hit else None


def measure_fault(cluster: Mode, spares_leader: bool, fault: signal.Signals | None) -> dict[str, dict[str, float]]:
    """Inject the fault into the coordinator, and return each kind's slowest call and errors. The node then recovers."""
    while True:
        leader = cluster.require_leader()
        victim = leader if leader and not spares_leader else random.choice([*{*cluster.numbers()} - {leader}])
        cells = asyncio.run(_disturb(cluster, victim, fault))
        if fault is signal.SIGKILL:
            cluster.kill(victim)
            cluster.start_node(victim)
        else:
            cluster.resume(victim)
        cluster.wait_ready(victim)
        if cells is not None:
            return cells
