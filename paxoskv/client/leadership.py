"""Having another node lead, in Raft mode."""

import asyncio
import contextlib
import time
from collections.abc import Sequence
from typing import Any, Final

from paxoskv.client.connection import Connection
from paxoskv.client.routing import Router
from paxoskv.core.errors import BadRequest, NotReached, Unavailable

_POLL_S: Final = 0.05
# A node that hangs is not waited for longer than this: the others know who leads.
_STATUS_S_MAX: Final = 1.0
# A leader gives a handover up after its election time-out; it is asked again then.
_AGAIN_S: Final = 1.0


_NOBODY: Final = "no node said that it leads"


async def transfer_to(target: int, endpoints: str, timeout: float) -> int:
    """Ask whoever leads until node `target` does; the term in which it does. Only in Raft mode.

    Raises Unavailable when it does not in time, in seconds, and BadRequest where it never will.
    """
    router = Router(endpoints)
    router.start()
    end = time.monotonic() + timeout
    asked_at = float("-inf")
    why = _NOBODY
    silence = ""
    try:
        while (left := end - time.monotonic()) > 0:
            nodes = await router.status(min(left, _STATUS_S_MAX))
            router.check_open()
            leader = _leader(nodes)
            if any([node["up"] for node in nodes]):
                silence = ""
            elif not silence and (left > _STATUS_S_MAX or why == _NOBODY):
                # Of a later one, which had less time, the reason would be that.
                silence = "no node answers: " + "; ".join([node["error"] for node in nodes])
            if leader is None and (elsewhere := _led_from_elsewhere(nodes)):
                raise BadRequest(f"node {elsewhere} leads, and is none of the endpoints; give its address, too")
            if leader is not None and leader["node"] == target:
                return int(leader["raft"]["term"])
            if leader is not None and str(target) not in leader["peers"]:
                others = ", ".join(leader["peers"])
                rest = f"the others are {others}" if others else "and there is no other"
                raise BadRequest(f"there is no node {target}; node {leader['node']} leads, {rest}")
            if leader is not None and asked_at + _AGAIN_S <= time.monotonic():
                asked_at = time.monotonic()
                why = f"node {leader['node']} leads and was asked to hand over; node {target} may be too far behind"
                try:
                    await _request_transfer(router.links[nodes.index(leader)].connection, target, left)
                except BadRequest as error:
                    # Another may lead by now. Whoever it is says the same of what cannot be.
                    why = str(error)
            await asyncio.sleep(_POLL_S)
    finally:
        await router.close()
    raise Unavailable(f"node {target} does not lead after {timeout:g} s: {silence or why}")


def _leader(nodes: Sequence[dict[str, Any]]) -> dict[str, Any] | None:
    """Whoever leads in the latest term, None if nobody does."""
    leading = []
    for node in nodes:
        if node["up"]:
            if "raft" not in node:
                raise BadRequest(f"{node['address']} runs in {node['mode']} mode, in which nobody leads")
            if node["raft"]["role"] == "leader":
                leading.append(node)
    return max(leading, key=lambda node: node["raft"]["term"], default=None)


def _led_from_elsewhere(nodes: Sequence[dict[str, Any]]) -> int:
    """The node that all of these take for the leader, if it is none of them; else 0."""
    if not all([node["up"] for node in nodes]):
        return 0  # It may be the one that is silent.
    [leader, *others] = {node["raft"]["leader"] for node in nodes}
    return 0 if others or leader in [node["node"] for node in nodes] else int(leader or 0)


async def _request_transfer(connection: Connection | None, target: int, seconds: float) -> None:
    """Raises BadRequest if the leader refuses. A lost connection is ignored, because another node will take over."""
    if connection is not None and connection.verified:
        with contextlib.suppress(TimeoutError, NotReached):
            async with asyncio.timeout(seconds):
                await connection.command("raft-transfer", target)
