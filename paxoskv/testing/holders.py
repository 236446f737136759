"""Tells from the clients' requests which of them may hold a lock or a lease.

Locks, semaphores, leases and elections are all keys with a TTL, and so is a lock that an application builds itself. A
client therefore counts as a holder from its write of such a key until it deletes the key or the TTL ends. That includes
a client whose attempt has failed, which at worst wastes a fault.
"""

from typing import NamedTuple

from paxoskv.core import operations
from paxoskv.wire import client as wire
from paxoskv.wire import framing


class HolderWrite(NamedTuple):
    """A write of `key` by a client whose key `held_key` has not expired."""

    key: bytes
    held_until: float
    held_key: bytes


class Holders:
    """The keys with a TTL that each client has written."""

    def __init__(self) -> None:
        self._expiries: dict[str, dict[bytes, float]] = {}
        """By a client's address and then by key, the time at which the TTL ends."""

    def record(self, client: str, data: bytes, now: float) -> HolderWrite | None:
        """Take note of the frames that a client sends. Return the first write or renewal by a holder among them."""
        bodies = framing.FrameBuffer(framing.FRAME_BYTES_CEILING - 1).feed(data)
        batches = [wire.parse_requests(body) for body in bodies if body.startswith(wire.REQUESTS_BEGIN)]
        writes = [self._record_request(client, request, now) for batch in batches for request in batch]
        return next(filter(None, writes), None)

    def _record_request(self, client: str, request: wire.Request, now: float) -> HolderWrite | None:
        expiries = self._expiries.setdefault(client, {})
        if request.kind == operations.GET:
            return None
        if request.kind in (operations.DELETE, operations.TAKE) and expiries.pop(request.key, None) is not None:
            return None
        # Of several keys, the one that expires first is the likeliest to be a lock and not cached data.
        held = min([(expiry, key) for key, expiry in expiries.items() if now < expiry], default=None)
        if request.lifetime_ms:
            expiries[request.key] = now + request.lifetime_ms / 1000
            if request.condition == (None if request.kind == operations.CAS else 0):
                return None  # A write that requires an absent key is an attempt to acquire.
        return None if held is None else HolderWrite(request.key, *held)
