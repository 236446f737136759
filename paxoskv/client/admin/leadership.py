"""Raft leadership transfer."""

import asyncio
import contextlib
import time
from collections.abc import Sequence
from typing import Any, Final

from paxoskv.client.nodes.connection import Connection
from paxoskv.client.nodes.routing import Router
from paxoskv.core.errors import BadRequest, NotReached, Unavailable

_POLL_S: Final = 0.05
# Maximum wait for one node's status. The other nodes also know the leader.
_STATUS_S_MAX: Final = 1.0
# Interval between requests. A leader abandons a transfer after its election timeout.
_REPEAT_S: Final = 1.0


_NO_LEADER: Final = "no node reports being the leader"


async def transfer_to(target: int, endpoints: str, timeout: float) -> int:
    """Make node `target` the leader and return its term.

    Raises Unavailable after `timeout` seconds, and BadRequest if the transfer is impossible.
    """
    router = Router(endpoints)
    router.start()
    end = time.monotonic() + timeout
    asked_at = float("-inf")
    why = _NO_LEADER
    silence = ""
    try:
        while (left := end - time.monotonic()) > 0:
            nodes = await router.status(min(left, _STATUS_S_MAX))
            router.check_open()
            leader = _leader(nodes)
            if any([node["up"] for node in nodes]):
                silence = ""
            elif not silence and (left > _STATUS_S_MAX or why == _NO_LEADER):
                # Keep the first error: later polls may fail only because they have less time.
                silence = "no node answers: " + "; ".join([node["error"] for node in nodes])
            if leader is None and (elsewhere := _unlisted_leader(nodes)):
                raise BadRequest(f"node {elsewhere} leads, and is not among the endpoints; give its address, too")
            if leader is not None and leader["node"] == target:
                return int(leader["raft"]["term"])
            if leader is not None and str(target) not in leader["peers"]:
                others = ", ".join(leader["peers"])
                rest = f"the others are {others}" if others else "and there is no other"
                raise BadRequest(f"there is no node {target}; node {leader['node']} leads, {rest}")
            if leader is not None and asked_at + _REPEAT_S <= time.monotonic():
                asked_at = time.monotonic()
                why = f"node {leader['node']} leads and was asked to hand over; node {target} may be too far behind"
                try:
                    await _request_transfer(router.links[nodes.index(leader)].connection, target, left)
                except BadRequest as error:
                    # Leadership may have changed, so keep trying.
                    why = str(error)
            await asyncio.sleep(_POLL_S)
    finally:
        await router.close()
    raise Unavailable(f"node {target} does not lead after {timeout:g} s: {silence or why}")


def _leader(nodes: Sequence[dict[str, Any]]) -> dict[str, Any] | None:
    """Return the status of the leader with the highest term, if any."""
    leading = []
    for node in nodes:
        if node["up"]:
            if "raft" not in node:
                raise BadRequest(f"{node['address']} runs in {node['mode']} mode, which has no leader")
            if node["raft"]["role"] == "leader":
                leading.append(node)
    return max(leading, key=lambda node: node["raft"]["term"], default=None)


def _unlisted_leader(nodes: Sequence[dict[str, Any]]) -> int:
    """Return the leader's id if all nodes agree on one outside the endpoints, otherwise 0."""
    if not all([node["up"] for node in nodes]):
        return 0  # The unreachable node may be the leader.
    [leader, *others] = {node["raft"]["leader"] for node in nodes}
    return 0 if others or leader in [node["node"] for node in nodes] else int(leader or 0)


async def _request_transfer(connection: Connection | None, target: int, seconds: float) -> None:
    """Raises BadRequest if the leader refuses. A lost connection is ignored, because another node will take over."""
    if connection is not None and connection.verified:
        with contextlib.suppress(TimeoutError, NotReached):
            async with asyncio.timeout(seconds):
                await connection.command("raft-transfer", target)
