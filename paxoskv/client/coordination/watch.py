"""A watch as a sequence of long polls. After any failure it starts again on another node."""

from collections.abc import AsyncGenerator
from typing import Final

from paxoskv.client.coordination.store import Event, is_transient
from paxoskv.client.link import Link
from paxoskv.client.routing import Router
from paxoskv.core.errors import PaxosKVError
from paxoskv.core.watch.view import WATCH_CALL, Batch, Poll, View
from paxoskv.wire.net.machine import current_machine

_BACKOFF_S: Final = 0.5


async def watch_events(router: Router, key: bytes, is_prefix: bool) -> AsyncGenerator[Event, None]:
    """Yield the current state and then its changes, waiting through outages."""
    view = View(key, is_prefix)
    tried: set[Link] = set()
    while True:
        router.check_open()
        # Routed like a write: a Raft follower may learn of a commit only with the next heartbeat.
        link = router.pick(key, tried, False)
        if link is None or not link.usable:
            router.check_reachable()
            tried.clear()
            await router.back_off(_BACKOFF_S)
            continue
        if key or not is_prefix:
            link.check(key, None, None)
        router.has_sent = True
        # A new id, because the reply to the last poll may have been lost.
        poll = Poll(current_machine().rng.randbytes(16), key, is_prefix)
        try:
            while True:
                batch = await link.call(WATCH_CALL, poll, Batch, fails_over=True)
                tried.clear()
                for item in view.apply(batch):
                    yield Event(item.key, item.value, item.version)
        except PaxosKVError as error:
            if not is_transient(error):
                raise
            tried.add(link)
