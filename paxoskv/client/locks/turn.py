"""A waiter's place in the queue of a lock (docs/internals/locks.md).

The queue decides only who tries next. Where there is none, the waiter counts as first and competes with the rest.
"""

import asyncio
import contextlib
from collections.abc import Container
from typing import Final

from paxoskv.client.background import Background
from paxoskv.client.nodes.link import Link
from paxoskv.client.nodes.routing import Router
from paxoskv.client.requests.failover import Failover
from paxoskv.client.store import is_transient
from paxoskv.core.errors import NotReached, Overloaded, PaxosKVError
from paxoskv.wire.lock_queue import FIRST_ASKS_S, LOCK_QUEUES, POLL_S, QUEUE_CALL, RELAY_S, Ask, Place
from paxoskv.wire.net.machine import current_machine

# The least time for which a node may be silent before a waiter asks the next one. It can be short, because a needless
# change costs no place: every node relays to the same queue.
_SILENCE_S: Final = 0.05


class Turn:
    """Joins the queue at once, and stays in it until `leave`."""

    def __init__(self, router: Router, background: Background, name: bytes) -> None:
        self.was_behind = False
        """Whether other waiters have been ahead."""
        self.is_blocked = False
        """Set while the lock is known to be taken. A dead first waiter then delays nobody, so it asks less often."""
        self.steps_aside = False
        """Set while the waiter's writes fail. If first, it stops asking, so the queue drops it and the next may try."""
        self._router = router
        self._name = name
        self._id = current_machine().rng.randbytes(16)
        self._serial = self._ticket = 0
        self._silence_s = max(_SILENCE_S, router.slow_write_s())
        self._has_place = asyncio.Event()
        self._is_first = asyncio.Event()
        self._link: Link | None = None
        """The node that was asked last."""
        self._task = background.start(self._keep_place())

    async def wait(self) -> None:
        """Wait until this waiter is first."""
        await self._is_first.wait()

    async def give_head_start(self) -> None:
        """Wait until this waiter is first, or until the first has had the time to take a free lock.

        A single attempt does not wait for its turn. Without this delay, a loop of them would starve the queue.
        """
        await self._has_place.wait()
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(2 * self._router.slow_write_s()):
                await self.wait()

    def leave(self) -> None:
        """Give up the place. If the message is lost, the waiter is dropped a little later.

        A holder that has left calls this again when it releases, which makes the queue check on its first waiter.
        """
        self._task.cancel()
        link = self._link
        if link is not None and not link.usable:
            link = self._pick([link]) or link
        if link is not None and _has_queues(link):
            link.notify(QUEUE_CALL, self._request(leaves=True))

    async def _keep_place(self) -> None:
        while True:
            place = await self._ask_any()
            self._ticket = self._ticket if place is None else place.ticket
            self._has_place.set()
            if place is not None and not place.is_first:
                self.was_behind = True
                self._is_first.clear()
                continue
            self._is_first.set()
            await asyncio.sleep(FIRST_ASKS_S)
            while self.steps_aside:  # noqa: ASYNC110 (the interval is that of the requests)
                await asyncio.sleep(FIRST_ASKS_S)

    async def _ask_any(self) -> Place | None:
        """Return this waiter's place, or None if there is no queue to wait in. Waits through outages."""
        failover = Failover(self._router, FIRST_ASKS_S)
        while True:
            try:
                link = await failover.next_link(self._pick)
                assert link is not None
                failover.tried.add(link)
                return await self._ask(link) if _has_queues(link) else None
            except PaxosKVError as error:
                # Go on without a queue. A lasting error will also fail the write to the key, which reports it.
                if isinstance(error, Overloaded) or not is_transient(error):
                    return None

    def _pick(self, tried: Container[Link]) -> Link | None:
        return self._router.pick_replica(self._name, tried)

    async def _ask(self, link: Link) -> Place:
        link.check(self._name, None, None)
        self._link, self._router.has_sent = link, True
        connection, loop = link.connection, asyncio.get_running_loop()
        assert connection is not None
        sent_at, request = loop.time(), self._request(leaves=False)
        limit = asyncio.timeout(2 * POLL_S)

        def check_silence() -> None:
            if connection.heard_at < sent_at and self._pick([link]) is not None and not limit.expired():
                # Allow the next node more time, or a slow network would make the waiter change nodes for ever. That
                # node may also spend `RELAY_S` on relaying to this one.
                self._silence_s = 2 * self._silence_s + RELAY_S
                link.health.mark_silent(connection)
                limit.reschedule(0)

        timer = None if request.waits else loop.call_later(self._silence_s, check_silence)
        try:
            async with limit:
                return await link.call(QUEUE_CALL, request, Place, fails_over=True)
        except TimeoutError:
            raise NotReached(f"{link.address}: no answer from the lock's queue") from None
        finally:
            if timer is not None:
                timer.cancel()

    def _request(self, leaves: bool) -> Ask:
        self._serial += 1
        is_first = self._is_first.is_set()
        waits = self.is_blocked if is_first else self.was_behind
        return Ask(self._name, self._id, self._serial, self._ticket, is_first, waits, leaves)


def _has_queues(link: Link) -> bool:
    hello = None if link.connection is None else link.connection.hello
    return hello is not None and LOCK_QUEUES in hello.capabilities
