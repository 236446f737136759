"""The native client's workload: `atomic`, `snapshot`, `transact`, and plain calls on the same keys."""

import asyncio
import contextlib
import random
from collections.abc import Awaitable, Iterator, Sequence
from typing import Final

from paxoskv.client.client import Client
from paxoskv.client.transactions.atomic import Atomic
from paxoskv.client.transactions.workspace import Transaction
from paxoskv.core.errors import ConditionFailed, PaxosKVError
from paxoskv.sim.history.transaction import EXISTS, Action, RecordedTransaction, Reply
from paxoskv.sim.system.clients import RecordedClient, run_in_bursts
from paxoskv.sim.system.history import TRANSACTION_PREFIX
from paxoskv.sim.system.transactions.workload import TransactionWorkload
from paxoskv.sim.system.world import World

_TIMEOUTS_S: Final = (0.02, 0.3, 0.3, 1.0, 1.0)
_BURSTS: Final = (1, 1, 2, 3, 5)
# The longest outlasts a hold.
_THINKING_S: Final = (0.0, 0.003, 0.02, 0.08)


class _Declined(Exception):
    """Raised by the function of `transact`."""


class TransactionClient:
    """Makes calls through a client and records them in the history."""

    def __init__(self, world: World, name: str, kv: Client, workload: TransactionWorkload) -> None:
        self._world = world
        self._history = world.history
        self._name = name
        self._kv = kv
        self._workload = workload
        self._rng = world.new_rng(f"{name} calls")
        self._writes_mostly = self._rng.random() < 0.4
        """Its bursts then form groups."""
        self._plain = RecordedClient(world, name, kv, workload.saw)

    async def run(self, count: int) -> None:
        """Make about `count` calls during the fault phase."""
        try:
            await run_in_bursts(self._world, self._rng, count, self._call, _BURSTS)
        finally:
            await self._kv.close()

    async def _call(self) -> None:
        try:
            await self._draw_call(self._rng.choice(_TIMEOUTS_S))
        except PaxosKVError as error:
            if error.definite and not error.retryable:
                raise
            self._world.marks[f"transaction error {error.code}"] += 1
            self._world.log(self._name, f"a transaction raises {error!r}")

    def _draw_call(self, timeout: float) -> Awaitable[object]:
        rng, workload, share = self._rng, self._workload, self._rng.random()
        if share < 0.35 or (self._writes_mostly and rng.random() < 0.7):
            return self.atomic(workload.draw_actions(rng, True), timeout)
        if share < 0.5:
            return self.snapshot(workload.draw_keys(rng), timeout)
        if share < 0.68:
            return _Transact(self._world, self._name, workload, rng).run(self._kv, timeout)
        if share < 0.95:
            return self._plain.execute(workload.draw_plain(rng), timeout)
        return self._plain.scan(TRANSACTION_PREFIX, TRANSACTION_PREFIX + b"~", rng.choice((None, None, 2)), timeout)

    async def atomic(self, actions: Sequence[Action], timeout: float) -> None:
        """Commit a transaction. Raises PaxosKVError, except for a failed condition."""
        builder = self._kv.atomic()
        for action in actions:
            _add(builder, action)
        with self._recorded("atomic", actions) as call:
            try:
                results = await builder.commit(timeout=timeout)
            except ConditionFailed as error:
                self._history.complete_transaction(call, "ok", [Reply(error.value, error.version)], error.action)
                self._workload.saw(error.key or b"", error.value, error.version)
                self._world.marks["atomic refused"] += 1
            else:
                self._history.complete_transaction(call, "ok", [Reply(*result) for result in results])
                self._world.marks["atomic committed"] += 1

    async def snapshot(self, keys: Sequence[bytes], timeout: float) -> None:
        """Read several keys. Raises PaxosKVError."""
        with self._recorded("snapshot", [Action("get", key) for key in keys]) as call:
            entries = await self._kv.snapshot(keys, timeout=timeout)
            self._history.complete_transaction(call, "ok", [Reply(*entry) for entry in entries])
        self._world.marks["snapshot read"] += 1
        for key, entry in zip(keys, entries, strict=True):
            self._workload.saw(key, *entry)

    @contextlib.contextmanager
    def _recorded(self, kind: str, actions: Sequence[Action]) -> Iterator[RecordedTransaction]:
        call = self._history.begin_transaction(self._name, kind, actions)
        try:
            yield call
        except PaxosKVError as error:
            self._history.complete_transaction(call, "failed" if error.definite else "unknown")
            raise


def _add(builder: Atomic, action: Action) -> None:
    kind, key, token, condition, ttl = action
    version = condition if isinstance(condition, int) else None
    if kind == "check" and condition == EXISTS:
        builder.check(key, exists=True)
    elif kind == "check" and isinstance(condition, bytes):
        builder.check(key, value=condition)
    elif kind == "check":
        builder.check(key, version=version)
    elif kind == "get":
        builder.get(key)
    elif token is None:
        builder.delete(key, if_version=version)
    elif kind == "put":
        builder.put(key, token, ttl=ttl, if_version=version)
    elif kind == "swap":
        builder.swap(key, token, ttl=ttl)
    else:
        builder.append(key, token)


class _Transact:
    """One call of `transact`. Each run of its function counts as a transaction that is conditional on its reads."""

    def __init__(self, world: World, name: str, workload: TransactionWorkload, rng: random.Random) -> None:
        self._world = world
        self._history = world.history
        self._name = name
        self._workload = workload
        self._rng = rng
        self._keys = workload.draw_keys(rng)
        self._declared = self._keys[: rng.choice((0, 1, len(self._keys), len(self._keys)))]
        self._thinking_s = rng.choice(_THINKING_S)
        self._read_since = world.scheduler.now
        self._last: RecordedTransaction | None = None

    async def run(self, kv: Client, timeout: float) -> None:
        """Raises PaxosKVError, except if conflicts use up the timeout."""
        try:
            with contextlib.suppress(_Declined):
                await kv.transact(self._function, keys=self._declared, timeout=timeout)
        except PaxosKVError as error:
            self._complete("failed" if error.definite else "unknown")
            if not isinstance(error, ConditionFailed):
                raise
        else:
            self._complete("ok")
            self._world.marks["transact committed"] += 1

    def _complete(self, outcome: str) -> None:
        if self._last is not None:
            self._history.complete_transaction(self._last, outcome)
        self._last = None

    async def _function(self, tx: Transaction) -> None:
        rng, history = self._rng, self._history
        self._world.marks["transact repeated"] += self._last is not None
        self._complete("failed")
        reads = {key: await tx.get(key) for key in self._declared}
        if reads:
            gets = [Action("get", key) for key in reads]
            snapshot = history.begin_transaction(self._name, "declared keys", gets, self._read_since)
            history.complete_transaction(snapshot, "ok", [Reply(value) for value in reads.values()])
        writes = [] if rng.random() < 0.15 else [self._workload.draw_write(rng, key) for key in self._keys]
        writes = writes[rng.choice((0, 0, 1)) :]
        blind = [action.key for action in writes if action.kind != "append"]
        reads |= {key: await tx.get(key) for key in self._keys if key not in reads and key not in blind}
        await asyncio.sleep(self._thinking_s * rng.random())
        for kind, key, token, _, ttl in writes:
            if token is None:
                tx.delete(key)
            elif kind == "append":
                tx.put(key, (reads[key] or b"") + token, keep_ttl=True)
            else:
                tx.put(key, token, ttl=ttl)
        checks = [Action("check", key, None, value or 0) for key, value in reads.items()]
        # An exception drops the writes, but is delivered only if the reads were consistent.
        is_declined = rng.random() < 0.1
        actions = checks if is_declined else checks + writes
        self._last = history.begin_transaction(self._name, "transact", actions, self._read_since)
        self._read_since = self._world.scheduler.now
        if is_declined:
            raise _Declined
