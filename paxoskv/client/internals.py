"""What `paxoskv gateway` needs from a client beyond its public API. Applications must not use this module."""

import asyncio
from typing import NamedTuple

from paxoskv.client.client import Client
from paxoskv.client.locks.lock import Lock
from paxoskv.client.nodes.routing import Router
from paxoskv.client.requests.first_attempt import FirstAttempts


class Internals(NamedTuple):
    """The parts of a client with which requests are sent directly, and their replies taken undecoded."""

    loop: asyncio.AbstractEventLoop
    router: Router
    first_attempts: FirstAttempts


def start(client: Client) -> Internals:
    """Have a client connect on the running event loop, unless it has already, and return its parts."""
    return Internals(client._start(), client._router, client._first_attempts)


async def acquire_for_caller(lock: Lock) -> tuple[int, bytes, float]:
    """Wait for a lock, and leave it to another program. Returns what `Acquisition.hand_over` does."""
    return (await lock._take_key(hands_over=True)).hand_over()
