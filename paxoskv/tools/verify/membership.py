"""The membership fault: removes, replaces and adds nodes, and changes the replication factor.

A new node takes the addresses of the one that left, so its links pass through the same proxies. Other faults therefore
name a node by its position, which is the id of the first node at those addresses.
"""

import asyncio
import random
from collections.abc import Awaitable, Callable
from typing import Final

import paxoskv
from paxoskv.client.admin import members
from paxoskv.core.errors import ConfigurationError, PaxosKVError
from paxoskv.runtime.child import describe_exit
from paxoskv.tools.local.launcher import LocalCluster
from paxoskv.wire.members import Abort, Change, MemberList, Remove, SetReplicas

_CHANGE_S_MAX: Final = 180.0
_POLL_S: Final = 0.1
_ABORT_PROBABILITY: Final = 0.5
_ID_MAX: Final = 255


class MembershipChanges:
    """Makes one change at a time. Other faults control the processes in `down` and the disks in `stalled`."""

    def __init__(self, cluster: LocalCluster, seed: int, down: set[int], stalled: list[int]) -> None:
        self._cluster = cluster
        self._rng = random.Random(f"{seed} membership")
        self._down = down
        self._stalled = stalled
        self._ids = {position: position for position in cluster.config.nodes}
        self._replicas = cluster.config.replicas
        self._epoch = 0

    async def change(self, announce: Callable[[str, int], None]) -> None:
        """Make one change, if any is possible now, and wait for its end. Raises ConfigurationError if it hangs."""
        size = len(self._ids)
        position = self._rng.choice(list(self._ids))
        node = self._ids[position]
        choices: dict[str, Callable[[paxoskv.Client, int], Awaitable[None]]] = {}
        if position not in (*self._down, *self._stalled) and max(self._ids.values()) < _ID_MAX:
            choices[f"remove node {node}, then add a node at position {position}"] = self._remove_and_add
            if min(self._replicas or size, size) >= 3:
                choices[f"node {node} loses its disk and is replaced at position {position}"] = self._replace
        if self._cluster.config.mode == "paxos":
            choices["change the replication factor"] = self._change_replicas
        if not choices:
            return
        text = self._rng.choice(list(choices))
        announce(text, position)
        kv = paxoskv.connect(self._cluster.endpoints)
        try:
            async with asyncio.timeout(_CHANGE_S_MAX):
                await choices[text](kv, position)
        except TimeoutError:
            raise ConfigurationError(f"the change did not finish in {_CHANGE_S_MAX:.0f} s") from None
        finally:
            await kv.close()

    async def _remove_and_add(self, kv: paxoskv.Client, position: int) -> None:
        self._down.add(position)
        await self._begin(kv, Remove((self._ids[position],)))
        process = self._cluster.nodes[position].process
        while (code := process.poll()) is None:  # noqa: ASYNC110
            await asyncio.sleep(_POLL_S)
        if code:
            raise ConfigurationError(f"the removed node {describe_exit(code)}")
        await self._add(kv, position)

    async def _replace(self, kv: paxoskv.Client, position: int) -> None:
        self._down.add(position)
        # A cluster that is still forming needs every founder. The dry run succeeds once it can do without this one.
        await self._begin(kv, Remove((self._ids[position],)), dry_run=True)
        await self._add(kv, position, "--replace", str(self._ids[position]))

    async def _add(self, kv: paxoskv.Client, position: int, *options: str) -> None:
        cluster = self._cluster
        await asyncio.to_thread(cluster.kill, position)
        node = self._ids[position] = max(self._ids.values()) + 1
        cluster.join(position, *options, directory=f"node-{node}")
        await asyncio.to_thread(cluster.wait_ready, position)
        self._down.discard(position)
        while node not in [member.id for member in (await self._settle(kv)).members]:  # noqa: ASYNC110
            await asyncio.sleep(_POLL_S)

    async def _change_replicas(self, kv: paxoskv.Client, position: int) -> None:
        size, original = len(self._ids), self._cluster.config.replicas
        other = original + 1 if 0 < original < size else size - 1
        await self._begin(kv, SetReplicas(other if self._replicas == original else original))
        if self._rng.random() < _ABORT_PROBABILITY:
            await self._begin(kv, Abort(self._epoch))
        self._replicas = (await self._settle(kv)).replicas

    async def _begin(self, kv: paxoskv.Client, change: Change, dry_run: bool = False) -> None:
        """Begin a change, repeating it while other faults deny it a quorum or the node asked has an old map."""
        while True:
            try:
                epoch = (await members.begin_change(kv, change, dry_run)).epoch
                if epoch > self._epoch:
                    self._epoch = epoch
                    return
            except PaxosKVError as error:
                if error.definite and not error.retryable:
                    raise
            await asyncio.sleep(_POLL_S)

    async def _settle(self, kv: paxoskv.Client) -> MemberList:
        while True:
            found = await members.wait_for_move(kv, self._epoch)
            self._epoch = found.epoch
            if not found.moving:
                return found
