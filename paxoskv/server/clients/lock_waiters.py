"""Serves the lock queue call: passes each waiter's requests to the node that keeps its queue (docs/internals/locks.md).

That *queue node* is the first responsive replica of the lock's key, starting from its home under either routing
setting. Clients use the same order, so a request needs a second hop only if the client cannot reach the queue node.
"""

import asyncio
import contextlib
import math
from collections.abc import Callable
from typing import Final

from msgspec.structs import replace

from paxoskv.core import errors
from paxoskv.core.cluster.placement import Placement, home_index
from paxoskv.frontends.access import Session
from paxoskv.server.clients.calls import Access, CallTable
from paxoskv.server.clients.lock_queues import LockQueues, StandbyQueues
from paxoskv.server.context import NodeContext
from paxoskv.server.peers.peers import Peers
from paxoskv.wire import framing
from paxoskv.wire.lock_queue import POLL_S, QUEUE_CALL, RELAY_S, Ask, Place

_TICK_S: Final = 0.1
# A silent queue node is passed over until it answers, or the failure detector has had time to notice.
_PASSED_OVER_S: Final = 3.0
# How long after an unanswered relay a waiter may still have a place that it no longer asks for.
_UNSETTLED_S: Final = _PASSED_OVER_S + POLL_S


class LockWaiters:
    """Connects the clients' calls and the peers' messages to the queues."""

    def __init__(self, context: NodeContext, peers: Peers, calls: CallTable) -> None:
        self._context = context
        self._peers = peers
        self._queues = LockQueues(self._send)
        self._standbys = StandbyQueues(self._send)
        self._placement = Placement(context.cluster_map)
        self._listeners: dict[tuple[bytes, int], Callable[[Place], None]] = {}
        """The requests in progress, by waiter and serial."""
        self._asked_at: dict[int, float] = {}
        """When each peer was first asked after its last message."""
        self._unsettled_until = -math.inf
        """Until then, a waiter of this node may be in the queues of several replicas."""
        self._is_ticking = False
        peers.queue_listener = self._receive
        calls.register(QUEUE_CALL, Ask, self._ask, Access.USER)

    @property
    def count(self) -> int:
        """The number of waiters in the queues that this node keeps."""
        return len(self._queues)

    async def _ask(self, caller: Session, ask: Ask) -> Place:
        self._check(caller, ask)
        if ask.leaves:
            self._leave(ask)
            return Place(ask.waiter, ask.serial, ask.ticket, is_first=False)
        while (place := await self._poll(self._node_for(ask), ask)) is None:
            pass
        if ask.is_standby and place.is_first:
            return replace(place, departed=self._standbys.departed.get(ask.name, ()))
        return place

    def _leave(self, ask: Ask) -> None:
        nodes = {self._node_for(ask)}
        if ask.is_standby:
            self._standbys.record_departure(ask.name, ask.waiter)
        elif self._context.now() < self._unsettled_until:
            # On a lossy link, an unanswered request can still arrive seconds later. Unless the departure follows it,
            # it blocks the head of that queue until it expires.
            nodes.update(self._placement.replicas(ask.name).new)
        for node in sorted(nodes):
            self._send(node, ask)

    def _node_for(self, ask: Ask) -> int:
        return self._context.id if ask.is_standby else self._queue_node_of(ask.name)

    def _check(self, caller: Session, ask: Ask) -> None:
        if len(ask.name) > (limit := self._context.config.limits.key_bytes_max):
            raise errors.BadRequest(f"a lock's name has at most {limit} bytes")
        if not (caller.may_read(ask.name) and caller.may_write(ask.name)):
            raise errors.PermissionDenied("a lock needs the read and write rights for its key")
        if (ask.waiter, ask.serial) in self._listeners:
            raise errors.BadRequest("this request is already in progress")

    async def _poll(self, node: int, ask: Ask) -> Place | None:
        """Return the waiter's place, or None if the queue node does not answer."""
        latest: Place | None = None
        news: asyncio.Future[None] = self._context.loop.create_future()

        def on_place(place: Place) -> None:
            nonlocal latest
            latest = place
            if (place.is_first != ask.is_first or place.is_roll_call or not ask.waits) and not news.done():
                news.set_result(None)

        self._listeners[ask.waiter, ask.serial] = on_place
        if (now := self._context.now()) > self._asked_at.get(node, -math.inf) + _PASSED_OVER_S:
            self._asked_at[node] = now
        try:
            self._send(node, ask)
            if latest is None:
                await asyncio.wait([news], timeout=1.1 * RELAY_S)  # Timers can fire a little early.
            if latest is not None and not news.done():
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(POLL_S - RELAY_S):
                        await news
        except asyncio.CancelledError:
            self._send(node, replace(ask, leaves=True))  # The client has given up, or its connection has ended.
            raise
        finally:
            del self._listeners[ask.waiter, ask.serial]
        if latest is None:
            self._unsettled_until = self._context.now() + _UNSETTLED_S
        return latest

    def _queue_node_of(self, name: bytes) -> int:
        context = self._context
        if self._placement.map is not context.cluster_map:
            self._placement = Placement(context.cluster_map)
        replicas = self._placement.replicas(name).new
        home = home_index(name, len(replicas))
        for node in replicas[home:] + replicas[:home]:
            if node == context.id or self._is_responsive(node):
                return node
        return context.id

    def _is_responsive(self, node: int) -> bool:
        link = self._peers.links.get(node)
        is_passed_over = RELAY_S <= self._context.now() - self._asked_at.get(node, -math.inf) <= _PASSED_OVER_S
        return link is not None and link.up and not is_passed_over

    def _send(self, node: int, message: Ask | Place) -> None:
        if node == self._context.id:
            self._receive(node, message)
        elif (link := self._peers.links.get(node)) is not None:
            link.send_if_writable(framing.pack(message))

    def _receive(self, node: int, message: Ask | Place) -> None:
        context = self._context
        self._asked_at.pop(node, None)
        if isinstance(message, Place):
            if (listener := self._listeners.get((message.waiter, message.serial))) is not None:
                listener(message)
        elif not context.stopped:
            queues = self._standbys if message.is_standby else self._queues
            queues.on_ask(node, message, context.now(), context.wall_ms())
            if queues and not self._is_ticking:
                self._is_ticking = True
                context.spawn(self._tick())

    async def _tick(self) -> None:
        while self._queues or self._standbys:
            await asyncio.sleep(_TICK_S)
            self._queues.tick(self._context.now())
            self._standbys.tick(self._context.now())
        self._is_ticking = False
