"""The readiness probes. Each returns the reason for failing, or None.

`check_node` is for load balancers. It passes while the node can serve any key, because a fault that all nodes share,
such as one lost shard, would otherwise take all of them out of rotation. `check_cluster` passes only if the node can
serve every slot. Neither fails for blank keys.
"""

import asyncio
import contextlib
import itertools
from typing import Final

from paxoskv.core.errors import PaxosKVError
from paxoskv.core.operations import GET, Operation
from paxoskv.core.slots import key_slot
from paxoskv.core.system_keys import SYSTEM_PREFIX
from paxoskv.server.dispatcher import Dispatcher
from paxoskv.server.monitoring.health import Health

_PROBE_KEY: Final = SYSTEM_PREFIX + b"ready"
_READ_S_MAX: Final = 2.0


async def check_cluster(dispatcher: Dispatcher, health: Health) -> str | None:
    """Check that the node works, that every slot has a quorum and that no keys are missing."""
    if problem := _find_own_problem(dispatcher, health):
        return problem
    if not health.slot_quorum:
        return health.summary
    for each in health.findings:
        if each.kind == "restore-unfinished":
            return each.message
    return await _read(dispatcher, _PROBE_KEY)


async def check_node(dispatcher: Dispatcher, health: Health) -> str | None:
    """Check that the node works, and that it can read some slot. A restore must be able to reach the node."""
    problem = _find_own_problem(dispatcher, health)
    # Replicas tend to fill their disks together. They still serve reads, and no other node would do better.
    if problem and (health.slot_quorum or problem != "disk full"):
        return problem
    current = dispatcher.cluster_map.in_force()
    served = {each.start for each in current.ranges if health.serves(each)}
    if not served:
        return await _read(dispatcher, _PROBE_KEY) and health.summary
    # All system keys share one slot. If that is lost, read an ordinary key, and discard any value.
    keys = itertools.chain([_PROBE_KEY], (b"\xff\xffready/%d" % number for number in itertools.count()))
    return await _read(dispatcher, next(key for key in keys if current.range_of(key_slot(key)).start in served))


def _find_own_problem(dispatcher: Dispatcher, health: Health) -> str | None:
    if dispatcher.stopping:
        return "stopping"
    if problem := {each.node: each.problem for each in health.members}.get(dispatcher.id, "removed"):
        return problem
    for each in health.findings:
        if each.kind == "certificate-expired" and each.node == dispatcher.id:
            return each.message
    return None


async def _read(dispatcher: Dispatcher, key: bytes) -> str | None:
    """Heartbeats reveal a paused peer only after seconds, and do not prove that a Raft leader can commit."""
    with contextlib.suppress(PaxosKVError, TimeoutError):
        async with asyncio.timeout(_READ_S_MAX):
            await dispatcher.execute(Operation(GET, key, deadline=dispatcher.now() + _READ_S_MAX))
            return "the users cannot be read from a quorum" if dispatcher.policy.has_stale_users else None
    return "a quorum read failed"
