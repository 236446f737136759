"""The workload of Redis clients on the keys that transactions use: MULTI, WATCH, MSET and pipelined plain commands."""

import asyncio
from collections.abc import Sequence
from typing import Any

from paxoskv.core import operations
from paxoskv.sim.history.pipelines import Command
from paxoskv.sim.history.transaction import Action, Reply
from paxoskv.sim.system.nodes import Cluster
from paxoskv.sim.system.redis_client import RedisClient
from paxoskv.sim.system.transactions.workload import TransactionWorkload
from paxoskv.sim.workload import Request


class RedisTransactions(RedisClient):
    """One client process."""

    def __init__(self, cluster: Cluster, name: str, workload: TransactionWorkload) -> None:
        super().__init__(cluster, name)
        self._workload = workload

    def _draw(self) -> Request:
        kind, key, argument, _ = self._workload.draw_plain(self._rng)
        return operations.SWAP if kind == operations.CAS else kind, key, argument, None

    async def _call(self) -> None:
        rng, workload, share = self._rng, self._workload, self._rng.random()
        if share < 0.25:
            await self._pipeline()
        elif share < 0.5:
            await self._watch_and_execute(workload.draw_keys(rng), workload.draw_actions(rng, False))
        elif share < 0.7 and not workload.only_appends:
            await self._set_many(workload.draw_keys(rng), rng.random() < 0.3)
        else:
            await self._execute([], workload.draw_actions(rng, False))

    async def _watch_and_execute(self, keys: Sequence[bytes], actions: Sequence[Action]) -> None:
        """If EXEC succeeds, the watched keys still have the values that were read after WATCH."""
        self._send([[b"WATCH", *keys], *[[b"GET", key] for key in keys]])
        replies = [await self._read_reply() for _ in range(1 + len(keys))]
        if any([self._outcome_of_error(reply) for reply in replies]):
            self._send([[b"UNWATCH"]])
            await self._read_reply()
            return
        await asyncio.sleep(0.02 * self._rng.random() ** 2)  # Leave time for a conflict.
        checks = [Action("check", key, None, value or 0) for key, value in zip(keys, replies[1:], strict=True)]
        await self._execute(checks, actions)

    async def _execute(self, checks: Sequence[Action], actions: Sequence[Action]) -> None:
        call = self._history.begin_transaction(self._name, "EXEC", [*checks, *actions])
        self._send([[b"MULTI"], *map(_command_of, actions), [b"EXEC"]])
        reply = [await self._read_reply() for _ in range(len(actions) + 2)][-1]
        if outcome := self._outcome_of_error(reply):
            self._history.complete_transaction(call, outcome)
        elif reply is None:
            assert checks, f"EXEC has reported a conflict without WATCH: {call}"
            self._world.marks["redis exec conflict"] += 1
            self._history.complete_transaction(call, "failed")
        else:
            self._world.marks["redis exec"] += 1
            replies = [_reply_of(action, each) for action, each in zip(actions, reply, strict=True)]
            self._history.complete_transaction(call, "ok", [*[Reply(None)] * len(checks), *replies])

    async def _set_many(self, keys: Sequence[bytes], only_if_absent: bool) -> None:
        name, tokens = "MSETNX" if only_if_absent else "MSET", {key: self._history.new_token() for key in keys}
        actions = [Action("put", key, token, 0 if only_if_absent else None) for key, token in tokens.items()]
        call = self._history.begin_transaction(self._name, name, actions)
        self._send([[name.encode(), *[word for pair in tokens.items() for word in pair]]])
        reply = await self._read_reply()
        self._world.marks["redis mset"] += reply in (b"OK", 1)
        self._history.complete_transaction(call, self._outcome_of_error(reply) or ("ok" if reply else "failed"))


def _command_of(action: Action) -> Command:
    kind, key, token, _, ttl = action
    if token is None:
        return [b"GET" if kind == "get" else b"DEL", key]
    if kind == "append":
        return [b"APPEND", key, token]
    expiry = [] if ttl is None else [b"PX", b"%d" % round(1000 * ttl)]
    return [b"SET", key, token, *expiry, *([b"GET"] if kind == "swap" else [])]


def _reply_of(action: Action, reply: Any) -> Reply:
    assert not isinstance(reply, tuple), f"{action} is valid, but was refused within EXEC: {reply}"
    return Reply(None if action.kind == "put" else reply)
