"""Tells from the clients' requests which of them may hold a lock or a lease.

Locks, semaphores, leases and elections are all keys with a TTL, and so is a lock that an application builds itself. A
client therefore counts as a holder from its write of such a key until it deletes the key or the TTL ends. That includes
a client whose attempt has failed, which at worst wastes a fault.
"""

from paxoskv.core import operations
from paxoskv.wire import client as wire
from paxoskv.wire import framing


class Holders:
    """The keys with a TTL that each client has written."""

    def __init__(self) -> None:
        self._expiries: dict[str, dict[bytes, float]] = {}
        """By a client's address and then by key, the time at which the TTL ends."""

    def record(self, client: str, data: bytes, now: float) -> bool:
        """Take note of the frames that a client sends. Return whether they have a write or a renewal by a holder."""
        bodies = framing.FrameBuffer(framing.FRAME_BYTES_CEILING - 1).feed(data)
        requests = [
            each for body in bodies if body.startswith(wire.REQUESTS_BEGIN) for each in wire.parse_requests(body)
        ]
        return any([self._record_request(client, request, now) for request in requests])

    def held_until(self, client: str) -> float:
        """The time at which the last TTL of the client's keys ends, or 0 if it has none."""
        return max(self._expiries.get(client, {}).values(), default=0.0)

    def _record_request(self, client: str, request: wire.Request, now: float) -> bool:
        expiries = self._expiries.setdefault(client, {})
        if request.kind == operations.GET:
            return False
        if request.kind in (operations.DELETE, operations.TAKE) and expiries.pop(request.key, None) is not None:
            return False
        is_holder = now < self.held_until(client)
        if not request.lifetime_ms:
            return is_holder
        expiries[request.key] = now + request.lifetime_ms / 1000
        # A write that requires an absent key is another attempt to acquire.
        return is_holder and request.condition != (None if request.kind == operations.CAS else 0)
