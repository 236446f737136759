"""What a gateway knows of its cluster: the limits, the time, the rights of its login, and whether it can be reached.

The nodes check every request's size and its rights to the keys, and start every TTL. The copies here let the front ends
refuse a command as a whole, and in the same words as a node. Only the gateway can apply a ban on scripts, or keep
FLUSHALL to admins, because the nodes see just their reads and writes.
"""

import asyncio
import math
from collections import deque
from typing import Final

from paxoskv.client import internals
from paxoskv.client.client import Client
from paxoskv.client.nodes.connection import Connection
from paxoskv.client.nodes.link import Link
from paxoskv.client.requests import rpc
from paxoskv.core import errors, features
from paxoskv.core.limits import KEY_BYTES_CEILING, VALUE_BYTES_CEILING
from paxoskv.frontends.access import AccessControl, Session
from paxoskv.runtime.logs import Log
from paxoskv.wire.net.machine import current_machine
from paxoskv.wire.users import OWN_RIGHTS, ListedRights

_REFRESH_S: Final = 1.0
"""How long a change of the login's rights, or a step of the cluster's time, can go unnoticed."""
_RETRY_S: Final = 0.1
_MISSED_PROBES_MAX: Final = 2
"""One silent interval may only be a pause of the gateway itself."""
_CLOCK_SAMPLES: Final = 3
"""A delay can only make a clock reading early, so the latest of this many readings is the best."""
_STEP_MS: Final = 250
"""A reading that is earlier by more than this is taken for a corrected clock, and replaces the others."""
_ROUNDING_MS: Final = 2
"""The node's clock and the event loop's both count whole milliseconds."""
_FOUNDING_S: Final = 3.0
"""For this long after the first connection, a cluster without transactions may only be new."""
_READ_S: Final = 2.0
_PROBE_KEYS: Final = 32
"""The keys from which a health check takes one for each replica set."""


class SharedRights(AccessControl):
    """Gives every session the rights of the gateway's own login."""

    def __init__(self, rights: ListedRights, needs_login: bool) -> None:
        super().__init__()
        self.rights = rights
        self.needs_login = needs_login
        """Whether the gateway has a login, or was refused for lack of one."""

    @property
    def has_users(self) -> bool:
        return self.needs_login

    def open_session(self, address: str) -> Session:
        session = _SharedSession(self, address)
        self._sessions.add(session)
        return session

    def adopt(self, rights: ListedRights) -> None:
        """Apply new rights to all sessions."""
        if rights != self.rights:
            self.rights = rights
            self.install(self.table)


class _SharedSession(Session):
    _access: SharedRights

    def update_rights(self) -> None:
        self.rights = rights = self._access.rights
        self.is_authenticated, self.is_admin, self.may_run_scripts = True, rights.admin, rights.may_run_scripts


class ClusterView:
    """Follows the cluster through the gateway's client, while its two `follow_` methods run.

    It implements `frontends.backend.Clock`. Its error cannot shorten a TTL, because each is sent as a lifetime (G3).
    """

    def __init__(self, client: Client, has_login: bool, log: Log) -> None:
        self.name = ""
        # Before the first handshake, nothing may be refused that some cluster would take.
        self.key_bytes_max = KEY_BYTES_CEILING
        self.value_bytes_max = VALUE_BYTES_CEILING
        self.access = SharedRights(ListedRights(not has_login, (b"",), (b"",)), has_login)
        """Until a node has reported the rights, the nodes alone restrict keys. A login is not assumed to be admin."""
        self.has_answered = asyncio.Event()
        """Set once a node has answered the request for the rights, or refused the login."""
        self._loop, self._router, _ = internals.start(client)
        self._client, self._log = client, log
        self._has_login = has_login
        self._machine = current_machine()
        self._offsets_ms: deque[float] = deque(maxlen=_CLOCK_SAMPLES)
        self._offset_ms = self._machine.wall_ms() - 1000 * self._loop.time()
        """The cluster's time minus the event loop's. Before the first handshake, that of this machine."""
        self._delay_ms = 0.0
        """By how much a reading of the cluster's time may be late."""
        self._connected_at = math.inf
        self._has_transactions = True
        self.has_checks = False
        """Whether the nodes have enabled `features.CHECKED_READS`."""
        self._probed_at = -math.inf
        self._missed_probes: dict[Link, int] = {}
        """For how many intervals in a row nothing has arrived from each node."""
        self._is_healthy = True
        """The outcome of the latest health check."""
        self._problem: str | None = None
        """The error code that was logged last, or an empty string if the cluster was reached."""
        self._router.on_reroute = self._read_handshakes

    @property
    def is_connected(self) -> bool:
        """Whether some node is connected and responsive."""
        return bool(self._connections())

    @property
    def has_transactions(self) -> bool:
        """True unless the nodes have said otherwise, so that no MSET is split only because the cluster is down."""
        return self._has_transactions

    def awaits_transactions(self) -> bool:
        """Whether transactions are disabled, but may be enabled in a moment."""
        return not self._has_transactions and self._loop.time() < self._connected_at + _FOUNDING_S

    def estimate_ms(self) -> int:
        """Estimate the cluster's Unix time in milliseconds, rather too early than too late."""
        return int(1000 * self._loop.time() + self._offset_ms)

    def time_ms(self) -> int:
        """Estimate it rather too late, so that the TTL which a key reports is not more than it was given."""
        return int(1000 * self._loop.time() + self._offset_ms + self._delay_ms)

    def expiry_ms(self) -> int:
        """Return a time that has passed, unless two nodes are wrong. A script deletes a key that expires before it.

        Without enough nodes, that is the earliest time that an expiry can be. It is never after `time_ms`, or a key
        with a new TTL would seem to have expired.
        """
        times = [each.time_ms(self._loop.time()) for each in self._connections()]
        return min(*times, self.estimate_ms()) if len(times) >= min(len(self._router.links), 2) else 1

    def knows_time(self) -> bool:
        return True

    def awaits_time(self) -> bool:
        return False

    def replicas_of(self, key: bytes) -> tuple[int, ...]:
        """Return the nodes that store a key, or none before the first map."""
        replicas = self._router.replicas(key)
        return () if replicas is None else replicas.old

    def reachable_nodes(self) -> set[int]:
        """Return the nodes that respond."""
        return {each.hello.node for each in self._connections() if each.hello is not None}

    def _connections(self) -> list[Connection]:
        return [link.connection for link in self._router.links if self.responds(link) and link.connection is not None]

    def _read_handshakes(self) -> None:
        hellos = [each.hello for each in self._connections() if each.hello is not None]
        if not hellos:
            self._connected_at = math.inf
            return
        self._connected_at = min(self._connected_at, self._loop.time())
        self.name = hellos[0].cluster
        # Nodes differ while the limits are being changed. The client checks them again for the node that it picks.
        self.key_bytes_max = max([hello.key_bytes_max for hello in hellos])
        self.value_bytes_max = max([hello.value_bytes_max for hello in hellos])
        self._has_transactions = self._router.has_feature(features.TRANSACTIONS)
        self.has_checks = self._router.has_feature(features.CHECKED_READS)
        self._read_clocks()

    def _read_clocks(self) -> None:
        """Take the median, because a node that does not know the cluster's time reports its own system clock."""
        if connections := sorted(self._connections(), key=lambda each: each.clock_offset_ms):
            median = connections[len(connections) // 2]
            if median.clock_offset_ms < self._offset_ms - _STEP_MS:
                self._offsets_ms.clear()
            self._offsets_ms.append(median.clock_offset_ms)
            self._offset_ms = max(self._offsets_ms)
            self._delay_ms = 1000 * median.probes.round_trip_s + _ROUNDING_MS

    async def follow_nodes(self) -> None:
        """Keep the time and the state of each node current, until cancelled."""
        while True:
            self._probe_nodes()
            await asyncio.sleep(_REFRESH_S)
            self._read_clocks()

    async def follow_rights(self) -> None:
        """Keep the rights current, and log when the cluster is lost or reached, until cancelled."""
        while True:
            error = await self._read_rights()
            self._report(error)
            is_refused = isinstance(error, errors.AuthenticationFailed)
            if error is None or is_refused:
                self.access.needs_login = self._has_login or is_refused
                self.has_answered.set()
            await asyncio.sleep(_REFRESH_S if self.has_answered.is_set() else _RETRY_S)

    def _probe_nodes(self) -> None:
        """Ask each node for its time, and log those that have stopped answering. Calls may never go to a spare node."""
        missed = {}
        for link in self._router.links:
            connection, before = link.connection, self._missed_probes.get(link, 0)
            if connection is not None and connection.verified and not connection.probes.unanswered:
                connection.probe()
            missed[link] = 0 if connection is not None and connection.heard_at >= self._probed_at else before + 1
            if missed[link] == _MISSED_PROBES_MAX:
                self._log.warning("node does not respond", address=link.address)
            elif before >= _MISSED_PROBES_MAX and not missed[link]:
                self._log.info("node responds again", address=link.address)
        self._missed_probes, self._probed_at = missed, self._loop.time()

    def responds(self, link: Link) -> bool:
        """Whether a node is connected, and has answered the latest calls and probes."""
        if not link.usable or link.connection is None:
            return False
        return link.connection.heard_at >= self._probed_at or self._missed_probes.get(link, 0) < _MISSED_PROBES_MAX

    async def _read_rights(self) -> errors.PaxosKVError | None:
        try:
            self.access.adopt(await rpc.call(self._client, OWN_RIGHTS, None, ListedRights, timeout=_READ_S))
        except errors.PaxosKVError as error:
            return error.with_traceback(None)
        return None

    def _report(self, error: errors.PaxosKVError | None) -> None:
        previous, self._problem = self._problem, "" if error is None else error.code
        if previous == self._problem:
            return
        if error is None:
            self._log.info("cluster reached", cluster=self.name)
        else:
            self._log.warning("cluster not usable", error=error.code, reason=str(error))

    async def check_health(self) -> errors.PaxosKVError | None:
        """Return None once a quorum read has succeeded, or else an error.

        One replica set is enough. A lost shard affects all gateways, and must not take them all out of service.
        """
        prefix = min(self.access.rights.read, default=b"")
        keys = [(prefix + b"\xff\xffready/%d" % number)[: self.key_bytes_max] for number in range(_PROBE_KEYS)]
        reads = [
            asyncio.create_task(self._read(key))
            for key in {self._router.replicas(each): each for each in keys}.values()
        ]
        error = None
        try:
            for read in asyncio.as_completed(reads):
                if (error := await read) is None:
                    break
        finally:
            for task in reads:
                task.cancel()
        if self._is_healthy and error is not None:
            self._log.warning("quorum read failed", error=error.code, reason=str(error))
        elif error is None and not self._is_healthy:
            self._log.info("quorum reads succeed again")
        self._is_healthy = error is None
        return error

    async def _read(self, key: bytes) -> errors.PaxosKVError | None:
        try:
            await self._client.get(key, timeout=_READ_S)
        except errors.PermissionDenied:
            return None  # The login may only write. A node says that only while a quorum confirms its users.
        except errors.PaxosKVError as error:
            return error.with_traceback(None)
        return None
