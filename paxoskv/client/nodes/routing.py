"""The client's links to the nodes, and the choice of node for each request.

Any node can coordinate any request. The router tries the user's choice (`prefer`) first, and slow and silent nodes last
(see `policy`). In between, the order depends on the cluster's routing setting:

| Request | `preferred` | `spread` |
| --- | --- | --- |
| Write | The Raft leader, then the replicas from the preferred node on | The Raft leader, then from the key's home on |
| Read | As a write, but past nodes with BATCH_CALLS in flight. If all have, by home | From the key's home on |
| Scan, named call, lock queue, further copy of a read | From the key's home on | The same |

All clients use the same order for writes, so a key keeps its owner, also while its first node is down.
"""

import asyncio
import collections
import contextlib
import math
import os
from collections.abc import Callable, Container, Iterable
from typing import Any, Final

from paxoskv.client.deadlines import Deadlines
from paxoskv.client.nodes.connection import BATCH_CALLS, Connection
from paxoskv.client.nodes.credentials import Credentials
from paxoskv.client.nodes.endpoints import parse_endpoints
from paxoskv.client.nodes.identity import ClusterPin, explain_unverified
from paxoskv.client.nodes.key_window import FENCED_MAX, TRANSACTIONS_MAX, KeyWindow
from paxoskv.client.nodes.link import Hooks, Link
from paxoskv.client.nodes.topology import Route, Topology
from paxoskv.client.policy import READ, WRITE, Health, Hedging, State
from paxoskv.client.stalls import stall_note
from paxoskv.core.address import Address
from paxoskv.core.cluster.quorum import ReplicaSet, majority
from paxoskv.core.errors import AuthenticationFailed, BadRequest, ClientClosed, NotReached, PaxosKVError, Unavailable
from paxoskv.core.retry import SEED_BITS, WriteIds
from paxoskv.wire.net.machine import current_machine

CLOSED: Final = "the client is closed; create a new one with connect()"

# Once one node has connected, the others get twice as long as it took, within these bounds.
_GRACE_S_MIN: Final = 0.01
_GRACE_S_MAX: Final = 0.1
# How long connecting waits for the node that `prefer` names.
_CHOSEN_S: Final = 0.25
_SUMMARIES: Final = {
    "login": "no node accepted the login",
    "tls": "no TLS connection could be established",
    "refused": "no node accepted the connection",
}

_Waiters = dict[asyncio.Future[None], None]
"""Waiting calls in order of arrival. Unlike with an event, removing one takes constant time."""


class Router:
    """Owns one link per node. It holds no reference to the client, so an abandoned client can be collected."""

    def __init__(
        self,
        endpoints: str | Iterable[str],
        prefer: str | int | None = None,
        discover: bool = False,
        credentials: Credentials | None = None,
        retry_writes: bool = False,
    ) -> None:
        self.write_ids: WriteIds | None = None
        """Set by `start`, if writes are retried."""
        self.key_window = KeyWindow() if retry_writes else None
        self.transaction_window = KeyWindow(TRANSACTIONS_MAX) if retry_writes else None
        self.fence_window = KeyWindow(FENCED_MAX)
        self.held_at: dict[bytes, float] = {}
        """When some recent transactions' keys last needed a hold."""
        self.hedging = Hedging()
        self.timers = [Deadlines() for _ in self.hedging.delays_s]
        """One `Deadlines` for each request class, since only similar timeouts can share a timer."""
        self.process = 0
        """The id of the process that has called `start`."""
        self.closed = False
        self.has_sent = False
        """Whether any request was sent, which commits the client to the pinned cluster."""
        self.on_reroute: Callable[[], object] = lambda: None
        """Called when the map, the leader or the connected nodes may have changed, or a silent node has answered."""
        self._changed = asyncio.Event()
        """Set after each handshake and on close."""
        self._waiting: _Waiters = {}
        self._backing_off: _Waiters = {}
        hooks = Hooks(
            self._on_handshake, self._on_heard, self._on_route, self._on_refused, self._is_connected, retry_writes
        )
        pin = self._pin = ClusterPin()
        group: list[Health] = []
        login = credentials or Credentials.resolve()

        def start_link(address: Address) -> Link:
            link = Link(address, hooks, group, pin, login, is_discovered=True)
            link.start()
            return link

        given = [Link(address, hooks, group, pin, login) for address in parse_endpoints(endpoints)]
        self._topology = Topology(given, start_link if discover else None, self._reroute)
        self.links = self._topology.links
        """The endpoints, then the discovered nodes. The topology changes this list in place."""
        self._chosen = self._chosen_endpoint = _find_chosen(self.links, prefer)
        """The endpoint that `prefer` names. `_chosen` follows its node to a new address."""
        self._leader: Link | None = None
        self._leader_first: list[Link] = []
        """The order of readers in Raft mode, where it replaces `Route.readers`."""
        self._conflict = ""
        """Set permanently if the endpoints turn out to span clusters before the first request."""
        self._has_inherited = False

    def inherit(self, parent: Router) -> None:
        """In a forked child, before `start`: copy the parent's discovered addresses, if the parent depends on them.

        The endpoints may all be out of date by now. The addresses are valid only for the parent's cluster.
        """
        links = list(parent.links)
        has_learned = parent._has_inherited or any(link.is_discovered and link.was_verified for link in links)
        if has_learned and not all(link.usable for link in links):
            self._has_inherited = True
            self._pin.inherit(parent._pin)
            self._topology.inherit(parent._topology)

    def start(self) -> None:
        """Start connecting to every node. From now on the router belongs to this process."""
        self.process = os.getpid()
        if self.key_window is not None:
            self.write_ids = self._new_write_ids()
        if not self.closed:
            for link in self.links:
                link.start()
            self._topology.update()

    def _new_write_ids(self) -> WriteIds:
        """Return a source of operation ids for one thread, which draws from the running loop's machine."""
        machine = current_machine()
        seed = machine.rng.getrandbits(SEED_BITS)
        return WriteIds(seed, machine.byte_source(seed))

    async def wait_connected(self, timeout: float) -> None:
        """Wait for the first connection, then briefly for the others. Raises NotReached."""
        loop = asyncio.get_running_loop()
        began = loop.time()
        try:
            async with asyncio.timeout(timeout):
                while not self.closed and not any(
                    link.connection or link.mismatch or link.login_error for link in self.links
                ):
                    await self._wait_for_change()
        except TimeoutError:
            raise self.unreachable(timeout, due_at=began + timeout) from None
        if self._chosen is not None and not self._chosen.usable:
            await self._chosen.first_attempt(min(_CHOSEN_S, timeout))
        # The grace period lets keys start at their usual coordinators, and exposes mixed clusters before any write.
        grace = min(max(_GRACE_S_MIN, 2 * (loop.time() - began)), _GRACE_S_MAX, timeout)
        if self._topology.fetch is not None:
            await asyncio.wait([self._topology.fetch], timeout=grace)
        await asyncio.gather(*[link.first_attempt(grace) for link in self.links])
        self.check_open()
        self._check_login()

    async def wait_settled(self, timeout: float) -> None:
        """Wait until routing is stable, as a benchmark needs. Raises NotReached if no endpoint is usable then.

        Unlike `wait_connected`, this waits for the first attempt on every link, and not for a second one. The cluster
        id and the map each get up to `timeout` seconds more.
        """
        await asyncio.gather(*[link.first_attempt(None) for link in self.links])
        deadline = asyncio.get_running_loop().time() + timeout
        while any(map(_awaits_cluster_id, self.links)) and await self._wait_for_handshake(deadline):
            pass
        self.check_open()
        self._check_login()
        if not any(link.usable for link in self.links):
            raise NotReached("; ".join(map(_explain, self.links)))
        if self._topology.fetch is not None:
            await asyncio.wait([self._topology.fetch], timeout=timeout)

    def stop(self) -> None:
        """Start closing every link, and wake all waiting calls."""
        self.closed = True
        self._wake_calls()
        if self._topology.fetch is not None:
            self._topology.fetch.cancel()
        for link in self.links:
            link.stop()

    async def close(self) -> None:
        """Close every link. Cancelling this leaves nothing running."""
        self.stop()
        for link in self.links:
            await link.stopped()

    def check_open(self) -> None:
        """Raise if no request may be sent any more."""
        if self.closed:
            raise ClientClosed(CLOSED)
        if self._conflict:
            raise BadRequest(self._conflict)

    def _check_login(self) -> None:
        """Raise AuthenticationFailed if some node has refused the login and none has accepted it."""
        refusals = [link.login_error for link in self.links if link.login_error]
        if refusals and not self._is_connected():
            raise AuthenticationFailed(refusals[0])

    def link_to(self, node: int) -> Link | None:
        """Return the link that last reached the node with this id."""
        return self._topology.by_node.get(node)

    async def status(self, timeout: float) -> list[dict[str, Any]]:
        """Return each node's status, in endpoint order. A node that has moved keeps its place."""
        if self.closed:
            raise ClientClosed(CLOSED)
        links = map(self._topology.follow, self._topology.endpoints)
        statuses = await asyncio.gather(*[link.status(timeout) for link in links])
        self._check_login()
        return statuses

    @property
    def is_sharded(self) -> bool:
        """Whether keys are known to have different replicas."""
        return self._topology.is_sharded

    def replicas(self, key: bytes) -> ReplicaSet | None:
        """See `Topology.replicas`."""
        return self._topology.replicas(key)

    def has_spare_replica(self, key: bytes) -> bool:
        """Whether the key's replicas could lose another node. A node that was never reached counts as up."""
        if (replicas := self.replicas(key)) is None:
            return True
        up = [node for node in replicas.nodes if (link := self.link_to(node)) is None or link.usable]
        return len(up) > majority(replicas.nodes)

    def has_feature(self, feature: str) -> bool:
        """See `Topology.has_feature`."""
        return self._topology.has_feature(feature)

    def pick_ready(self, key: bytes, is_read: bool, is_batched: bool = True) -> Link | None:
        """Return the best link for a new request if it can take one right now."""
        if self.closed or self._conflict:
            return None
        link = (self.pick_sound(key, is_read) if is_batched else None) or self.pick(key, (), is_read)
        return link if link is not None and link.is_ready else None

    def pick_sound(self, key: bytes, is_read: bool) -> Link | None:
        """Return the best link for a new request, unless a slow node has to be considered. Any thread may call this."""
        link = self._chosen or (None if is_read else self._leader)
        if link is None:
            route = self._topology.route(key)
            if is_read and route.readers and (reader := self.pick_reader(route)) is not None:
                return reader
            order = route.from_home(key) if is_read or not route.preferred else route.preferred
        else:
            order = [link]
        for each in order:
            connection = each.connection
            if connection is not None and connection.verified and not (connection.is_silent or connection.leaving):
                return None if each.health.is_slow(is_read) else each
        return None

    def shared_calls_max(self, link: Link, key: bytes, is_read: bool) -> int:
        """Return up to how many calls in flight every other key would get `link` too, which was picked for `key`.

        It is 0 if the choice depends on the key, or if a slow node must be considered for each call.
        """
        if link is not self.pick_sound(key, is_read):
            return 0
        if link is self._chosen_for(is_read):
            return link.calls_max
        if self.is_sharded or not (route := self.route(key)).preferred:
            return 0
        if is_read:
            return BATCH_CALLS if link is self.pick_reader(route) else 0
        return link.calls_max

    def pick_for_transaction(self, key: bytes, now: float) -> Link | None:
        """Return the best link for a new transaction that takes locks, if it can take one right now."""
        route = self.route(key)
        first = self._chosen_for(False) or (route.preferred or route.from_home(key))[0]
        if first.usable and first.health.keeps_transactions(first.connection, now) and first.is_ready:
            return first
        return self.pick_ready(key, False)

    def route(self, key: bytes) -> Route:
        """See `Topology.route`. The result is valid until the next `on_reroute`."""
        return self._topology.route(key)

    def pick_reader(self, route: Route) -> Link | None:
        """Return the link whose batch a read should join, or None if the read should go by its key's hash."""
        for link in self._leader_first or route.readers:
            connection = link.connection
            if connection is not None and len(connection.in_flight) < BATCH_CALLS and link.usable:
                # Reads go by hash while the node is slow, so that it gets its trial calls.
                return None if link.health.is_slow(True) else link
        return None

    def pick(self, key: bytes, avoid: Container[Link], is_read: bool) -> Link | None:
        """Return the best verified link outside `avoid`, if there is one."""
        chosen = self._chosen_for(is_read)
        if chosen is not None and chosen not in avoid and self._is_due(chosen, chosen.state(is_read), is_read):
            return chosen
        route = self._topology.route(key)
        order = route.from_home(key) if is_read or not route.preferred else route.preferred
        return self.first_available(order, avoid, is_read)

    def first_available(self, links: Iterable[Link], avoid: Container[Link], is_read: bool) -> Link | None:
        """Return the first link outside `avoid` that is in the best state, unless that is DOWN."""
        best, best_state = None, State.DOWN
        for link in links:
            if link in avoid:
                continue
            if self._is_due(link, state := link.state(is_read), is_read):
                return link
            if state < best_state:
                best, best_state = link, state
        return best

    def _is_due(self, link: Link, state: State, is_read: bool) -> bool:
        """Whether a node gets the calls that it is first in line for."""
        if state is not State.SLOW:
            return state is State.UP
        assert link.connection is not None
        return link.health.take_trial(link.connection, is_read, self.hedging.delays_s[READ if is_read else WRITE] / 2)

    def _chosen_for(self, is_read: bool) -> Link | None:
        return self._chosen or (None if is_read else self._leader)

    def record_latency(
        self,
        link: Link,
        request_class: int,
        seconds: float,
        now: float,
        replies: int = 1,
        get_unread_s: Callable[[], float] = lambda: 0.0,
    ) -> None:
        """Add a small request's latency, which stands for this many replies, to the estimates that are due.

        `get_unread_s` asks the socket that has delivered the reply (see `NodeStream.unread_s`).
        """
        if not self.hedging.record_sample(link, self.links, request_class, seconds, now, replies):
            return
        is_read = request_class == READ
        is_chosen = link is self._chosen_for(is_read)
        unread_s = get_unread_s() if link.health.may_be_slow(is_read, seconds) else 0.0
        if self._topology.is_preferring and not is_chosen:
            link.health.record_turn(is_read, seconds, now, self.links, unread_s)
        elif link.health.samples[is_read]:
            link.health.record_latency(is_read, seconds, is_chosen, unread_s)

    def pick_replica(self, key: bytes, avoid: Container[Link]) -> Link | None:
        """Return the first usable link outside `avoid`, from the key's home on. Lock queues are kept in that order."""
        return next((link for link in self.route(key).from_home(key) if link.usable and link not in avoid), None)

    def has_transferred_since(self, time: float) -> bool:
        """Whether any connection has carried part of a long frame since then, which may delay all others."""
        return any([link.connection is not None and link.connection.transferred_at > time for link in self.links])

    def slow_write_s(self) -> float:
        """Return the time after which a write is overdue. Handshakes give an estimate before the first write."""
        # A handshake has up to four round trips. Any further time, such as a pause of this process, is not distance.
        bounds_s = [4 * link.connection.probes.round_trip_s for link in self.links if link.connection is not None]
        handshake_s = min([link.handshake_s for link in self.links] + bounds_s)
        return max(self.hedging.delays_s[WRITE], handshake_s if handshake_s < math.inf else 0.0)

    def check_reachable(self) -> None:
        """Raise if waiting for a connection is pointless: the cluster was rebuilt, or refuses the login."""
        self._check_login()
        # After a disaster, some endpoint is usually dead, or has vanished without closing its connection. A minority
        # of foreign nodes proves nothing, since they may have been given the addresses of nodes that are down.
        endpoints = self._topology.endpoints
        foreign = [link.mismatch for link in endpoints if link.mismatch]
        if len(foreign) >= majority(endpoints) and all(link.is_gone for link in self.links):
            raise BadRequest(foreign[0])

    async def _wait_for_handshake(self, deadline: float) -> bool:
        """Wait for any node's next handshake. Returns False at the deadline, which is in loop time."""
        self.check_reachable()
        try:
            async with asyncio.timeout_at(deadline):
                await self._wait_for_change()
        except TimeoutError:
            return False
        return True

    async def wait_for_node(self, seconds: float) -> None:
        """Wait up to `seconds` for a node to connect or to end its silence. Calls resume in order of arrival."""
        await _wait(self._waiting, seconds)

    async def back_off(self, seconds: float) -> None:
        """Sleep up to `seconds`, with jitter. Only a new connection ends that early."""
        await _wait(self._backing_off, current_machine().rng.uniform(0.5, 1.0) * seconds)

    def _wake_calls(self) -> None:
        self._changed.set()
        for future in (*self._waiting, *self._backing_off):
            _resolve(future)

    def _is_connected(self) -> bool:
        return any(link.connection for link in self.links)

    def unreachable(self, timeout: float, due_at: float | None = None) -> PaxosKVError:
        """Build the error for a call that found no node to send to. `due_at` is its deadline, in the loop's time."""
        reasons = "; ".join(map(_explain, self.links))
        if due_at is not None:
            reasons += stall_note(asyncio.get_running_loop().time() - due_at)
        if self._is_connected():
            return Unavailable(f"no node was ready within {timeout:g} s: {reasons}")
        causes = {link.cause for link in self.links}
        summary = next((text for cause, text in _SUMMARIES.items() if cause in causes), "no node could be reached")
        if any(link.mismatch for link in self.links):
            summary = "the cluster may have been rebuilt: only nodes of another cluster answered"
        return NotReached(f"{summary} within {timeout:g} s: {reasons}")

    async def _wait_for_change(self) -> None:
        self._changed.clear()
        await self._changed.wait()

    def _on_handshake(self, link: Link, connection: Connection) -> None:
        self._changed.set()
        if connection.verified and not self.closed:
            self._on_route()
            self._wake_calls()
        elif link.mismatch:
            # A race between handshakes must not decide which cluster gets the data. Later, a foreign node is only
            # skipped: it may have been given the address of a node that is down.
            if not (link.was_verified or link.is_discovered or self.has_sent):
                self._conflict = link.mismatch
            self._on_refused()

    def _on_heard(self) -> None:
        self.on_reroute()
        for future in self._waiting:
            _resolve(future)

    def _on_refused(self) -> None:
        """Let waiting calls check whether any node is left to wait for."""
        self._changed.set()
        for future in self._waiting:
            _resolve(future)

    def _on_route(self) -> None:
        if not self.closed:
            self._topology.update()
        self._reroute()

    def _reroute(self) -> None:
        if self._chosen_endpoint is not None:
            self._chosen = self._topology.follow(self._chosen_endpoint)
        self.on_reroute()
        former, self._leader = self._leader, self._find_leader()
        leader = [self._leader] if self._leader is not None and self._topology.is_preferring else []
        self._leader_first = leader and list(dict.fromkeys(leader + self.route(b"").readers))
        if former is not None and former is not self._leader:
            former.wake_all()  # Writes queued for the former leader are routed again.

    def _find_leader(self) -> Link | None:
        """Return the connected link to the node that most nodes name as leader, if any."""
        named = [link.connection.leader_hint for link in self.links if link.connection is not None]
        for leader, _ in collections.Counter(filter(None, named)).most_common(1):
            link = self.link_to(leader)
            return link if link is not None and link.connection is not None else None
        return None


async def _wait(waiters: _Waiters, seconds: float) -> None:
    loop = asyncio.get_running_loop()
    future: asyncio.Future[None] = loop.create_future()
    waiters[future] = None
    timer = loop.call_later(seconds, _resolve, future)
    try:
        await future
    finally:
        timer.cancel()
        del waiters[future]


def _resolve(future: asyncio.Future[None]) -> None:
    if not future.done():
        future.set_result(None)


def _awaits_cluster_id(link: Link) -> bool:
    connection = link.connection
    return connection is not None and connection.hello is not None and connection.hello.cluster_id == ""


def _explain(link: Link) -> str:
    if link.connection is not None and not link.connection.verified:
        return explain_unverified(link.connection)
    return link.reason or f"{link.address}: no answer"


def _find_chosen(links: list[Link], prefer: str | int | None) -> Link | None:
    if prefer is None:
        return None
    if not isinstance(prefer, str):
        if type(prefer) is not int:
            raise BadRequest(f"prefer is {prefer!r}; it must be one of the endpoints or its index")
        if not 0 <= prefer < len(links):
            raise BadRequest(f"prefer is {prefer}; there are {len(links)} endpoints, counted from 0")
        return links[prefer]
    with contextlib.suppress(BadRequest):
        wanted = parse_endpoints(prefer)
        for link in links:
            if wanted == [(link.host, link.port)]:
                return link
    known = ", ".join(link.address for link in links)
    raise BadRequest(f"prefer is {prefer!r}, which is not among the endpoints; those are {known}")
