"""Ends an unfinished restore, and waits until none of its blocks is being written."""

import asyncio
import contextlib
from collections.abc import Callable
from typing import Final

from paxoskv.client.client import Client
from paxoskv.client.requests.rpc import call
from paxoskv.core.cluster.map import ClusterMap
from paxoskv.wire import backup as wire

_REPORT_S: Final = 1.0


async def abandon_restore(kv: Client, report: Callable[[str], None]) -> wire.RestoreProgress:
    """Return the record of the last restore, which is `abandoned` unless there was none or it had finished."""
    members = ClusterMap.decode(await call(kv, "map", None, bytes)).ids
    last = await call(kv, wire.ABANDON_RESTORE, None, wire.RestoreProgress, is_write=True)
    if last.abandoned:
        # A node that cannot confirm stops writing by itself within this time.
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(wire.STEP_S_MAX):
                await _drain_nodes(kv, members, report)
    return last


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
