"""A waiter's place in the queue of a lock (docs/internals/locks.md).

The queue decides only which waiter tries to write the lock's key next; the key provides exclusion. A waiter that has no
queue, for example because the queue is full, therefore counts as first and competes for the key.

A waiter keeps its place by repeating an `Ask` request, and the queue drops a waiter that stops asking. While a waiter
has nothing to do, its requests are long polls: the node holds each for up to `POLL_S`, or until the place changes.
While the lock may be free, the first waiter asks every `FIRST_ASKS_S`, so that the queue soon notices if it dies.

A long poll does not show that the queue's node has failed, or that a message to or from it was lost. A waiter that is
not first at once therefore also joins a *standby queue* on the next replica, and every waiter tells that queue when it
leaves. The standby queue lacks some waiters, so it cannot decide the order. Its first waiter only *challenges* the real
queue: it passes on who has left, and counts as first if no answer comes in time.
"""

import asyncio
import contextlib
from collections.abc import Container

from msgspec.structs import replace

from paxoskv.client.background import Background
from paxoskv.client.nodes.link import Link
from paxoskv.client.nodes.routing import Router
from paxoskv.client.policy import HEAD_START_S, queue_patience_s
from paxoskv.client.requests.failover import Failover
from paxoskv.client.store import is_transient
from paxoskv.client.watches.standby import takes_standby
from paxoskv.core.errors import NotReached, Overloaded, PaxosKVError
from paxoskv.wire.lock_queue import FIRST_ASKS_S, POLL_S, QUEUE_CALL, RELAY_S, Ask, Place
from paxoskv.wire.net.machine import current_machine


class Turn:
    """One waiter's place in a lock's queue. Creating the object joins the queue, and `leave` gives up the place."""

    def __init__(self, router: Router, background: Background, name: bytes) -> None:
        self.was_behind = False
        """Whether another waiter has ever been ahead of this one in the queue."""
        self.is_blocked = False
        """Set by `Acquisition` while the lock is known to be taken. The first waiter then uses long polls, because its
        death would delay nobody before the lock is released."""
        self.steps_aside = False
        """Set by `Acquisition` while its writes to the key fail. The first waiter then stops asking, so that the queue
        drops it and lets the next waiter try, perhaps through a healthier node."""
        self._router = router
        self._name = name
        self._id = current_machine().rng.randbytes(16)
        self._serial = self._ticket = 0
        self._silence_s = queue_patience_s(router.slow_write_s())
        """The time that a silent node gets. It can be short, because every node relays to the same queue, so a needless
        failover does not cost the waiter its place."""
        self._has_place = asyncio.Event()
        self._is_first = asyncio.Event()
        self._is_told_first = False
        """What the queue has last said. `_is_first` is also set after a challenge that it did not answer."""
        self._links: dict[Link, None] = {}
        """The links that have carried an `Ask`. Each may still deliver it, so `leave` uses all."""
        self._standby_place: Place | None = None
        self._has_news = asyncio.Event()
        """Set when either queue has answered."""
        self._background = background
        loop = asyncio.get_running_loop()
        self._arrived_at = loop.time()
        self._tasks: list[asyncio.Task[None] | asyncio.TimerHandle] = [
            background.start(self._keep_place()),
            loop.call_later(HEAD_START_S, self._start_standby),
        ]

    async def wait(self) -> None:
        """Wait until this waiter is first in the queue, or has found that there is no queue."""
        await self._is_first.wait()

    async def give_head_start(self) -> None:
        """Wait until this waiter is first, or until the first waiter has had the time to take a free lock.

        An acquisition with a timeout of 0 calls this in place of `wait`. Without the delay, a loop of such acquisitions
        would starve the waiters in the queue.
        """
        await self._has_place.wait()
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(2 * self._router.slow_write_s()):
                await self.wait()

    def leave(self) -> None:
        """Tell the queue that this waiter is leaving, without waiting for a reply.

        A lost message is harmless, because the queue drops a waiter that stops asking. A holder that has already left
        calls this again when it releases the lock, which makes the queue check that its first waiter is alive.
        """
        while self._tasks:
            self._tasks.pop().cancel()
        if not (links := list(self._links)):
            return
        if not any([link.usable for link in links]) and (other := self._pick(links)) is not None:
            links.append(other)
        for link in links:
            link.notify(QUEUE_CALL, self._request(leaves=True))
        if (standby := self._pick_standby()) is not None:
            standby.notify(QUEUE_CALL, replace(self._request(leaves=True), is_standby=True))

    async def _keep_place(self) -> None:
        """Repeat the `Ask` request until `leave`, and keep `_is_first` in step with the replies."""
        while True:
            place = await self._ask_any()
            self._ticket = self._ticket if place is None else place.ticket
            self._has_place.set()
            self._has_news.set()
            self._is_told_first = place is None or place.is_first
            if not self._is_told_first:
                self.was_behind = True
                self._is_first.clear()
                continue
            self._is_first.set()
            await asyncio.sleep(FIRST_ASKS_S)
            while self.steps_aside:  # noqa: ASYNC110 (polls only as often as it would otherwise send an Ask)
                await asyncio.sleep(FIRST_ASKS_S)

    async def _ask_any(self) -> Place | None:
        """Return this waiter's place, or None if there is no queue to wait in. Waits through outages."""
        failover = Failover(self._router, FIRST_ASKS_S)
        while True:
            try:
                link = await failover.next_link(self._pick)
                assert link is not None
                failover.tried.add(link)
                return await self._ask(link)
            except PaxosKVError as error:
                # Compete without a queue. A lasting error will also fail the write to the key, and is raised there.
                if isinstance(error, Overloaded) or not is_transient(error):
                    return None

    def _pick(self, tried: Container[Link]) -> Link | None:
        return self._router.pick_replica(self._name, tried)

    async def _ask(self, link: Link) -> Place:
        """Ask one node for this waiter's place. Raises NotReached if the node does not answer in time."""
        link.check(self._name, None, None)
        self._links[link], self._router.has_sent = None, True
        connection, loop = link.connection, asyncio.get_running_loop()
        assert connection is not None
        sent_at, request = loop.time(), self._request(leaves=False)
        limit = asyncio.timeout(2 * POLL_S)

        def check_silence() -> None:
            if connection.heard_at < sent_at and self._pick([link]) is not None and not limit.expired():
                # Allow the next node more time, or a slow network would make the waiter change nodes for ever. The next
                # node may also spend `RELAY_S` on relaying the request to the silent node.
                self._silence_s = 2 * self._silence_s + RELAY_S
                link.health.mark_silent(connection)
                limit.reschedule(0)

        # A node holds a long poll on purpose, so its silence is suspicious only after other requests.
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
        is_first = self._is_told_first
        waits = self.is_blocked if is_first else self.was_behind
        return Ask(self._name, self._id, self._serial, self._ticket, is_first, waits, leaves)

    # The standby queue.

    def _start_standby(self) -> None:
        if len(self._router.links) > 1:
            self._tasks += map(self._background.start, [self._keep_standby_place(), self._keep_challenging()])

    def _pick_standby(self) -> Link | None:
        """Pass over the key's home even while it is down, so that clients agree although they judge it differently."""
        link = self._pick(self._router.route(self._name).from_home(self._name)[:1])
        return link if link is not None and takes_standby(link) else None

    async def _keep_standby_place(self) -> None:
        while not self._router.closed:
            last, link = self._standby_place, self._pick_standby()
            if link is None or link.connection is None:
                await self._router.wait_for_node(POLL_S)
                continue
            self._serial += 1
            ticket = self._ticket or 1000 * link.connection.time_ms(self._arrived_at)
            is_first = last is not None and last.is_first
            ask = Ask(self._name, self._id, self._serial, ticket, is_first, waits=True, is_standby=True)
            try:
                link.check(self._name, None, None)
                self._standby_place = await link.stand_by(QUEUE_CALL, ask, Place)
                self._has_news.set()
            except PaxosKVError:
                self._standby_place = None
                await asyncio.sleep(FIRST_ASKS_S)

    async def _keep_challenging(self) -> None:
        while True:
            await self._has_news.wait()
            await asyncio.sleep(HEAD_START_S)
            self._has_news.clear()
            place = self._standby_place
            if place is not None and place.is_first and not self._is_first.is_set() and await self._challenge(place):
                self._has_place.set()
                self._is_first.set()

    async def _challenge(self, place: Place) -> bool:
        """Tell the queue who has left. Returns whether this waiter should go ahead without waiting for its poll."""
        if (link := self._pick(())) is None:
            return False
        self._links[link] = None
        # With the serial 0, the request counts as a late one, and leaves the waiter's poll as it is.
        ask = Ask(self._name, self._id, 0, self._ticket, departed=place.departed)
        try:
            async with asyncio.timeout(queue_patience_s(self._router.slow_write_s())):
                return (await link.call(QUEUE_CALL, ask, Place, fails_over=True)).is_first
        except TimeoutError, PaxosKVError:
            return True
