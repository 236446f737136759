"""Draws the load generator's operations, sends them through the client library's router, and counts the replies."""

import asyncio
import os
import random
from collections.abc import Callable, Container
from typing import Any, Final

from paxoskv.client.nodes.connection import LOST, UNSENT, Connection
from paxoskv.client.nodes.link import Link
from paxoskv.client.nodes.routing import Router
from paxoskv.core import errors, operations
from paxoskv.core.errors import NotReached, OutOfLimits, PaxosKVError, Unavailable
from paxoskv.core.operations import GET, PUT, Argument
from paxoskv.core.scan import PAGE_KEYS_MAX, next_limit, prefix_end
from paxoskv.tools.load.keys import Keys
from paxoskv.tools.load.plan import Outcome, Plan
from paxoskv.tools.load.values import Values

# Time to avoid a node that has no quorum.
_AVOID_S: Final = 1.0
_CACHED_ROUTES_MAX: Final = 100_000


def error_class(kind: int, status: int) -> type[PaxosKVError]:
    """Return the error class for a failed reply. An unanswered read is a definite failure."""
    if status == UNSENT:
        return NotReached
    found = errors.OutcomeUnknown if status == LOST else errors.BY_STATUS.get(status, errors.OutcomeUnknown)
    return errors.Unavailable if kind == GET and not found.definite else found


class ScanProgress:
    """A scan, from its first page to its last."""

    __slots__ = ("cursor", "found", "length", "limit", "start")

    def __init__(self, start: bytes, length: int) -> None:
        self.start = start
        self.length = length
        """Number of keys to read."""
        self.found = 0
        self.cursor: bytes | None = None
        self.limit = min(length, PAGE_KEYS_MAX)
        """Maximum number of keys in the current page."""


class RequestSlot:
    """Holds at most one operation in flight. `connection` is None while idle."""

    __slots__ = ("connection", "home", "identifier", "kind", "link", "modifies", "scan", "sender", "sent")

    link: Link
    """The link of the latest request."""

    def __init__(self, sender: Sender, home: int | None) -> None:
        self.sender = sender
        self.home = home
        """The index of the endpoint that gets its requests, or None to route them by key."""
        self.connection: Connection | None = None
        self.identifier = 0
        self.kind = GET
        self.modifies: bytes | None = None
        """The key of the current read-modify-write."""
        self.scan: ScanProgress | None = None
        self.sent = 0.0

    def answered(self, status: int, value: Argument, version: int, *expiry: int) -> None:
        """Handle a reply or a local failure."""
        raise NotImplementedError

    def paged(self, status: int, reason: Any, items: tuple[Any, ...], cursor: bytes | None) -> None:
        """Handle a scan page or its failure."""
        step = self.sender.scanned(self, status, len(items), cursor)
        if step is not None:
            self.answered(step, reason, 0)

    def expire(self) -> None:
        """Time the operation out if it is still in flight."""
        connection = self.connection
        if connection is not None:
            connection.forget(self.identifier)
            self.link.health.mark_silent(connection)
            self.scan = None
            self.answered(LOST, b"no answer in time", 0)


class Sender:
    """The state that all calls of one process share. `clock` is monotonic, in seconds."""

    def __init__(self, plan: Plan, router: Router, clock: Callable[[], float]) -> None:
        self.plan = plan
        self.clock = clock
        self.outcome = Outcome()
        self.measuring = False
        self.stopping = False
        self.started_at = 0.0
        """When the measurement, or the warm-up, began; 0 before."""
        self.last_success = 0.0
        self.in_flight = 0
        self.drained = asyncio.Event()
        """Set when the last operation ends while `stopping`."""
        self.nodes = len(router.links)
        self._router = router
        self._routes: tuple[dict[bytes, Link], dict[bytes, Link]] = ({}, {})
        """The router's choices for writes and for reads. Asking it every time would add a sixth to the CPU time."""
        self._without_quorum: set[Link] = set()
        router.on_reroute = self._forget_routes
        self._rng = random.Random(plan.seed)
        self.keys = Keys(plan, self._rng)
        self._timeout_ms = max(1, int(plan.timeout_s * 1000))
        self._prefix_end = prefix_end(os.fsencode(plan.prefix))
        self._values = Values(0, self._rng)

    def create_values(self, connection: Connection) -> None:
        """Generate the values to write. Raises OutOfLimits if they or the keys are too large for the node."""
        hello, value_size, key_size = connection.hello, self.plan.value_size, len(self.keys.names[-1])
        assert hello is not None
        if value_size > hello.value_bytes_max:
            raise OutOfLimits(f"values of {value_size} bytes; this cluster takes {hello.value_bytes_max} at most")
        if not 0 < key_size <= hello.key_bytes_max:
            raise OutOfLimits(f"keys of {key_size} bytes; this cluster takes {hello.key_bytes_max} at most")
        self._values = Values(value_size, self._rng)

    def _forget_routes(self) -> None:
        for routes in self._routes:
            routes.clear()

    def _route(self, home: int | None, key: bytes, avoid: Container[Link], is_read: bool) -> Link | None:
        if home is not None:
            links = self._router.links
            return self._router.first_available(links[home:] + links[:home], avoid, is_read)
        link = self._router.pick(key, avoid, is_read)
        if link is not None and not avoid and len(self._routes[is_read]) < _CACHED_ROUTES_MAX:
            self._routes[is_read][key] = link
        return link

    def preload(self, call: RequestSlot, key: bytes, avoid: Container[Link]) -> bool:
        """Send a key's initial value. Returns False if no node outside `avoid` is connected."""
        is_number = self.plan.op == "incr" or self.plan.transfers
        return self._submit(call, PUT, key, b"0" if is_number else self._values.draw(), None, avoid)

    def send(self, call: RequestSlot) -> bool:
        """Draw an operation and send it. Returns False if no node is connected."""
        plan, keys = self.plan, self.keys
        random_number = self._rng.random()
        argument: Argument = None
        if random_number < plan.read_ratio:
            kind, index = GET, keys.draw()
            if plan.op == "scan":
                call.scan = ScanProgress(keys.names[index], 1 + int(self._rng.random() * plan.scan_length))
        elif plan.distribution == "latest" or plan.op == "scan":
            kind, index, argument = PUT, keys.insert(), self._values.draw()
        elif plan.op == "incr":
            kind, index, argument = operations.INCR, keys.draw(), 1
        elif plan.op == "rmw":
            kind, index = GET, keys.draw()
            call.modifies = keys.names[index]
        else:
            kind, index = PUT, keys.draw()
            argument = self._values.draw()
        if self._submit(call, kind, keys.names[index], argument):
            return True
        call.scan = call.modifies = None
        if self.measuring:
            self.outcome.errors[NotReached.code] += 1
        return False

    def modify(self, call: RequestSlot, status: int, version: int) -> int | None:
        """Advance a read-modify-write loop. Returns its final status, or None if another request was sent."""
        key = call.modifies
        assert key is not None
        submitted: bool | None = None
        if call.kind == GET and status == operations.OK:
            submitted = self._submit(call, PUT, key, self._values.draw(), version)
        elif status == operations.CONDITION_FAILED:
            submitted = self._submit(call, GET, key, None)
        if submitted:
            self.in_flight -= 1  # All steps count as one operation.
            return None
        call.modifies = None
        return status if submitted is None else UNSENT

    def scanned(self, call: RequestSlot, status: int, items: int, cursor: bytes | None) -> int | None:
        """Advance a scan after a page. Returns its final status, or None if another page was requested."""
        scan = call.scan
        assert scan is not None
        if status == operations.OK:
            scan.found += items
            left = scan.length - scan.found
            if cursor is not None and left > 0:
                scan.cursor = cursor
                scan.limit = next_limit(scan.limit, items, left)
                if self._submit(call, GET, scan.start, None):
                    self.in_flight -= 1  # All pages count as one operation.
                    return None
                status = UNSENT
            elif self.measuring:
                self.outcome.scans += 1
                self.outcome.scanned_keys += min(scan.found, scan.length)
        call.scan = None
        return status

    def _submit(
        self,
        call: RequestSlot,
        kind: int,
        key: bytes,
        argument: Argument,
        condition: Argument = None,
        avoid: Container[Link] = (),
    ) -> bool:
        """Send one request: the next page if the call is a scan. Returns False if no node is connected."""
        if call.home is not None:
            link: Link | None = self._router.links[call.home]
        elif kind != GET:
            link = self._routes[False].get(key)
        else:
            link = None if call.scan else self._router.pick_reader(self._router.route(key))
            link = link or self._routes[True].get(key)
        if (
            link is None
            or avoid
            or (connection := link.connection) is None
            or connection.is_silent
            or connection.leaving
            or not connection.verified
            or link in self._without_quorum
        ):
            link = self._route(call.home, key, avoid or self._without_quorum, kind == GET)
            if self._without_quorum and (link is None or not link.usable):
                link = self._route(call.home, key, avoid, kind == GET)
            if link is None or (connection := link.connection) is None:
                return False
        call.kind = kind
        call.link = link
        call.connection = connection
        self.in_flight += 1
        if (scan := call.scan) is None:
            call.identifier = connection.submit(kind, key, argument, condition, self._timeout_ms, call.answered)
        else:
            call.identifier = connection.submit_scan(
                key, self._prefix_end, scan.cursor, False, self._timeout_ms, scan.limit, call.paged
            )
        return True

    def count(self, call: RequestSlot, status: int, began: float, now: float) -> bool:
        """Record a reply and return whether it was a success."""
        connection, call.connection = call.connection, None
        self.in_flight -= 1
        if self.stopping and not self.in_flight:
            self.drained.set()
        outcome = self.outcome
        if status == operations.OK:
            if call.kind == operations.INCR:
                outcome.acknowledged_increments += 1
            if self.measuring:
                outcome.histogram.record(now - began)
                outcome.coordinators[call.link.address] += 1
                if outcome.timeline is not None:
                    outcome.timeline.note(now - self.started_at, True)
            elif self.stopping:
                outcome.histogram.record(now - began)
                outcome.late += 1
            return True
        if status == Unavailable.status and connection is not None and call.link not in self._without_quorum:
            self._without_quorum.add(call.link)
            connection.loop.call_later(_AVOID_S, self._without_quorum.discard, call.link)
        kind = error_class(call.kind, status)
        if not kind.definite and call.kind == operations.INCR:
            outcome.unknown_increments += 1
        if self.measuring or self.stopping:
            outcome.errors[kind.code] += 1
            outcome.slowest_failure_s = max(outcome.slowest_failure_s, now - began)
            if self.measuring and outcome.timeline is not None:
                outcome.timeline.note(now - self.started_at, False)
            if not kind.definite:
                outcome.unknown += 1
        return False

    def note_success(self, now: float) -> None:
        """Record a success in an open loop, which measures gaps per process."""
        if self.measuring:
            self.outcome.longest_gap_s = max(self.outcome.longest_gap_s, now - self.last_success)
        self.last_success = now
