"""The client's links to the nodes, and the choice of node for each request.

Any node can coordinate any request. The router tries the user's preferred node, then the Raft leader for writes, then
the key's replicas in an order given by its hash. All clients use the same order, so a key keeps its owner and a write
needs one round trip instead of two. Unresponsive and slow nodes come last.
"""

import asyncio
import collections
import contextlib
import math
from collections.abc import Callable, Container, Iterable
from typing import Any, Final

from paxoskv.client.connection import Connection
from paxoskv.client.credentials import Credentials
from paxoskv.client.deadlines import Deadlines
from paxoskv.client.endpoints import parse_endpoints
from paxoskv.client.health import Health
from paxoskv.client.hedging import WRITE, Hedging
from paxoskv.client.identity import ClusterPin, explain_unverified
from paxoskv.client.key_window import FENCED_MAX, TRANSACTIONS_MAX, KeyWindow
from paxoskv.client.link import Hooks, Link, WaitQueue
from paxoskv.client.topology import Topology
from paxoskv.core.address import Address
from paxoskv.core.cluster.quorum import ReplicaSet
from paxoskv.core.errors import AuthenticationFailed, BadRequest, ClientClosed, NotReached, PaxosKVError, Unavailable
from paxoskv.core.retry import SEED_BITS, WriteIds
from paxoskv.wire.net.machine import current_machine

CLOSED: Final = "the client is closed; create a new one with connect()"

# Once one node has connected, the others get twice as long as it took, within these bounds.
_GRACE_S_MIN: Final = 0.01
_GRACE_S_MAX: Final = 0.1
_PREFERRED_S: Final = 0.25
_SUMMARIES: Final = {
    "login": "no node accepted the login",
    "tls": "no TLS connection could be established",
    "refused": "no node accepted the connection",
}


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
        self.hedging = Hedging()
        self.timers = [Deadlines() for _ in self.hedging.delays_s]
        """By request class, since only similar timeouts can share a timer."""
        self.closed = False
        self.has_sent = False
        """Whether any request was sent, which commits the client to the pinned cluster."""
        self.on_reroute: Callable[[], object] = lambda: None
        """Called when the map, the leader or the connected nodes may have changed, or a suspicion has ended."""
        self._changed = asyncio.Event()
        """Set after each handshake and on close."""
        self._stalled = WaitQueue()
        """Writes waiting for an unresponsive node to respond."""
        self._backing_off = WaitQueue()
        """Calls that every node has refused. Only a new connection ends their wait early."""
        hooks = Hooks(self._on_handshake, self._on_heard, self._on_route, self._changed.set)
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
        self._preferred = self._preferred_endpoint = _find_preferred(self.links, prefer)
        """`_preferred` follows the endpoint's node to a new address."""
        self._leader: Link | None = None
        self._conflict = ""
        """Set permanently if the endpoints turn out to span clusters before the first request."""
        self._has_inherited = False

    def inherit(self, parent: "Router") -> None:
        """In a forked child, before `start`: take over the parent's addresses if it depends on them.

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
        if self.key_window is not None:
            self.write_ids = self._new_write_ids()
        if not self.closed:
            for link in self.links:
                link.start()
            self._topology.update()

    def _new_write_ids(self) -> WriteIds:
        """Draw the first serial in the process that uses it (R1).

        Workers that are forked after the client was created would otherwise issue the same ids, and a node would take
        one worker's write for a copy of another's.
        """
        return WriteIds(current_machine().rng.getrandbits(SEED_BITS))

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
            raise self.unreachable(timeout) from None
        if self._preferred is not None and not self._preferred.usable:
            await self._preferred.first_attempt(min(_PREFERRED_S, timeout))
        # This lets keys start at their usual coordinators, and exposes mixed endpoints before any write.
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
        while any(map(_awaits_cluster_id, self.links)) and await self.wait_for_handshake(deadline):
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
        self._stalled.release()
        self._backing_off.release()
        self._changed.set()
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
        if refusals and not any(link.connection for link in self.links):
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

    def pick_ready(self, key: bytes, is_read: bool) -> Link | None:
        """Return the best link for a new request if it can take one right now."""
        if self.closed or self._conflict:
            return None
        link = self.pick_sound(key, is_read) or self.pick(key, (), is_read)
        return link if link is not None and link.is_ready else None

    def pick_sound(self, key: bytes, is_read: bool) -> Link | None:
        """Return what `pick` would, unless a slow node has to be considered. Any thread may call this."""
        link = self._preferred or (None if is_read else self._leader)
        for each in self._topology.order(key) if link is None else (link,):
            connection = each.connection
            if connection is not None and connection.verified and not connection.suspect:
                return each if each.health.is_sound(is_read) else None
        return None

    def pick(self, key: bytes, avoid: Container[Link], is_read: bool) -> Link | None:
        """Return the best verified link outside `avoid`, if there is one."""
        preferred = self._preferred
        if preferred is None and not is_read:
            preferred = self._leader
        if (
            preferred is not None
            and preferred.usable
            and preferred not in avoid
            and not preferred.health.is_overtaken(is_read)
        ):
            return preferred
        return first_available(self._topology.order(key), avoid, is_read)

    def pick_replica(self, key: bytes, avoid: Container[Link]) -> Link | None:
        """Return the first usable link outside `avoid`, in the order that all clients have for the key."""
        return next((link for link in self._topology.order(key) if link.usable and link not in avoid), None)

    def slow_write_s(self) -> float:
        """Return the time after which a write is overdue. Handshakes tell that before any write has been timed."""
        handshake_s = min([link.handshake_s for link in self.links])
        return max(self.hedging.delays_s[WRITE], handshake_s if handshake_s < math.inf else 0.0)

    def check_reachable(self) -> None:
        """Raise if waiting for a connection is pointless: the cluster was rebuilt, or refuses the login."""
        self._check_login()
        if all(link.mismatch for link in self._topology.endpoints) and not any(link.connection for link in self.links):
            raise BadRequest(self.links[0].mismatch)

    async def wait_for_handshake(self, deadline: float) -> bool:
        """Wait for any node's next handshake. Returns False at the deadline, which is in loop time.

        Raises BadRequest if every endpoint now belongs to another cluster.
        """
        self.check_reachable()
        try:
            async with asyncio.timeout_at(deadline):
                await self._wait_for_change()
        except TimeoutError:
            return False
        return True

    async def wait_for_response(self, seconds: float) -> None:
        """Wait up to `seconds` for an unresponsive or disconnected node to respond."""
        await self._stalled.wait(seconds, self.links)

    async def back_off(self, seconds: float) -> None:
        """Sleep up to `seconds`, with jitter. Ends early if a node reconnects or the client closes."""
        await self._backing_off.wait(current_machine().rng.uniform(0.5, 1.0) * seconds, self.links)

    def unreachable(self, timeout: float) -> PaxosKVError:
        """Build the error for a call that found no node to send to."""
        reasons = "; ".join(map(_explain, self.links))
        if any(link.connection for link in self.links):
            return Unavailable(f"no node was ready within {timeout:g} s: {reasons}")
        causes = {link.cause for link in self.links}
        summary = next((text for cause, text in _SUMMARIES.items() if cause in causes), "no node could be reached")
        return NotReached(f"{summary} within {timeout:g} s: {reasons}")

    async def _wait_for_change(self) -> None:
        self._changed.clear()
        await self._changed.wait()

    def _on_handshake(self, link: Link, connection: Connection) -> None:
        self._changed.set()
        if connection.verified and not self.closed:
            self._on_route()
            self._backing_off.release()
            self._stalled.release()
        elif link.mismatch and not (link.was_verified or link.is_discovered or self.has_sent):
            # A race between handshakes must not decide which cluster gets the data. Later, a foreign node is only
            # skipped: it may have been given the address of a node that is down.
            self._conflict = link.mismatch

    def _on_heard(self) -> None:
        self.on_reroute()
        self._stalled.release()

    def _on_route(self) -> None:
        if not self.closed:
            self._topology.update()
        self._reroute()

    def _reroute(self) -> None:
        if self._preferred_endpoint is not None:
            self._preferred = self._topology.follow(self._preferred_endpoint)
        self.on_reroute()
        former, self._leader = self._leader, self._find_leader()
        if former is not None and former is not self._leader:
            former.wake_all()  # Writes queued for the former leader are routed again.

    def _find_leader(self) -> Link | None:
        """Return the connected link to the node that most nodes name as leader, if any."""
        named = [link.connection.leader_hint for link in self.links if link.connection is not None]
        for leader, _ in collections.Counter(filter(None, named)).most_common(1):
            link = self.link_to(leader)
            return link if link is not None and link.connection is not None else None
        return None


def first_available(links: Iterable[Link], avoid: Container[Link], is_read: bool) -> Link | None:
    """Return the first healthy link outside `avoid`, or else the first slow one, or else the first suspected one."""
    fallback = None
    for link in links:
        connection = link.connection
        if connection is None or not connection.verified or link in avoid:
            continue
        if not connection.suspect and not link.health.should_avoid(is_read):
            return link
        if fallback is None or (link.usable and not fallback.usable):
            fallback = link
    return fallback


def _awaits_cluster_id(link: Link) -> bool:
    connection = link.connection
    return connection is not None and connection.hello is not None and connection.hello.cluster_id == ""


def _explain(link: Link) -> str:
    if link.connection is not None and not link.connection.verified:
        return explain_unverified(link.connection)
    return link.reason or f"{link.address}: no answer"


def _find_preferred(links: list[Link], prefer: str | int | None) -> Link | None:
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
