"""Ends an unfinished restore, and waits until none of its blocks is being written."""

import asyncio
import contextlib
from collections.abc import Callable
from typing import Final

from paxoskv.client.client import Client
from paxoskv.client.nodes.connection import CallsUnsupported
from paxoskv.client.requests.rpc import call
from paxoskv.core.cluster.map import ClusterMap
from paxoskv.core.errors import BadRequest, NotReached, PaxosKVError
from paxoskv.wire import backup as wire

_REPORT_S: Final = 1.0


async def abandon_restore(kv: Client, report: Callable[[str], None]) -> wire.RestoreProgress:
    """Return the record of the last restore, which is `abandoned` unless there was none or it had finished."""
    try:
        members = ClusterMap.decode(await call(kv, "map", None, bytes)).ids
    except CallsUnsupported:
        raise BadRequest("the cluster runs release 2b23b98, which has no restores") from None
    last = await _end_restore(kv, members)
    if last.abandoned:
        # A node that cannot confirm stops writing by itself within this time.
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(wire.STEP_S_MAX):
                await _drain_nodes(kv, members, report)
    return last


async def _end_restore(kv: Client, members: tuple[int, ...]) -> wire.RestoreProgress:
    """Ask any node and, if its release lacks the call, each member in turn."""
    for node in (None, *members):
        try:
            return await call(kv, wire.ABANDON_RESTORE, None, wire.RestoreProgress, node=node, is_write=True)
        except PaxosKVError as error:
            if type(error) is not BadRequest and not (node and isinstance(error, NotReached)):
                raise
    raise BadRequest("no reachable node runs a release that can abandon a restore; upgrade one, or finish the restore")


async def _drain_nodes(kv: Client, members: tuple[int, ...], report: Callable[[str], None]) -> None:
    """Return once every member has confirmed."""
    waiting = list(members)
    while True:
        calls = [call(kv, wire.DRAIN_RESTORE, None, type(None), node=node, timeout=_REPORT_S) for node in waiting]
        replies = await asyncio.gather(*calls, return_exceptions=True)
        waiting = [node for node, reply in zip(waiting, replies, strict=True) if reply is not None]
        if not waiting:
            return
        report(f"waiting up to {wire.STEP_S_MAX:g} s for writes in flight on node {waiting[0]}")
        await asyncio.sleep(_REPORT_S)
