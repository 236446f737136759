"""Timeouts for calls that move much data. Their clock stops while data is being transferred.

The time that a block or a page needs depends on the link, and on the other transfers that share it. A fixed timeout
would send it again while it is still arriving, and a generous one would wait as long for a dead node.
"""

import asyncio
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Final

from paxoskv.backup.retrying import with_retries
from paxoskv.client.client import Client
from paxoskv.core.errors import Unavailable

_CHECK_S_MAX: Final = 0.5
# Nodes keep an abandoned scan until its deadline, so even a transfer has one.
_TRANSFER_S_MAX: Final = 600.0


async def transfer[T](kv: Client, step: Callable[[float], Awaitable[T]], timeout_s: float) -> T:
    """Run `step(deadline in seconds)`. Raises Unavailable after `timeout_s` in which no data was being transferred."""
    try:
        async with asyncio.timeout(None) as limit:
            watching = asyncio.create_task(_expire_when_idle(kv, limit, timeout_s))
            try:
                return await step(max(timeout_s, _TRANSFER_S_MAX))
            finally:
                watching.cancel()
    except TimeoutError:
        raise Unavailable(f"no answer within {timeout_s:g} s") from None


async def transfer_with_retries[T](kv: Client, step: Callable[[float], Awaitable[T]], timeout_s: float) -> T:
    """Repeat a `transfer` after transient errors.

    The last attempt runs into its own deadline, because only then does the client say which node failed and why.
    """
    return await with_retries(partial(transfer, kv, step, timeout_s), last=partial(step, timeout_s))


async def _expire_when_idle(kv: Client, limit: asyncio.Timeout, timeout_s: float) -> None:
    now, check_s, idle_s = asyncio.get_running_loop().time, min(_CHECK_S_MAX, timeout_s / 4), 0.0
    while idle_s < timeout_s:
        began = now()
        await asyncio.sleep(check_s)
        if not _is_transferring(kv, began):
            idle_s += check_s
    limit.reschedule(now())


def _is_transferring(kv: Client, since: float) -> bool:
    """Whether bytes have arrived on a connection whose probe waits behind other data. Probes for the next check."""
    is_transferring = False
    for link in kv._router.links:
        connection = link.connection
        if connection is None or not connection.has_pending:
            continue
        probes = connection.probes
        if not probes.unanswered:
            connection.probe()
        elif connection.heard_at > since and probes.held_s(probes.unanswered[0], connection.heard_at):
            is_transferring = True
    return is_transferring
