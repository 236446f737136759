"""The peer port of a node that is waiting to join, and the probe with which a member checks it.

A new member that the others cannot reach would hold up its move and, where moves are not staged (M16), could stop a
small cluster. The admitting member therefore first connects to the advertised address.
"""

import asyncio
import contextlib
import os
import ssl
from typing import Final, cast

import msgspec

from paxoskv.core.address import Address
from paxoskv.core.errors import BadRequest, ProtocolError, Unavailable
from paxoskv.server.context import NodeContext
from paxoskv.wire import framing, peer
from paxoskv.wire.members import Candidate
from paxoskv.wire.security.tls import explain_failure

_PROBE: Final = framing.pack((peer.PROBE,))
_TLS_RECORD: Final = b"\x16"
_TIMEOUT_S: Final = 3.0
_REPLY_BYTES_MAX: Final = 4096


class StandbyProtocol(asyncio.Protocol):
    """Describes the waiting node to a probe, and closes any other connection."""

    def __init__(self, candidate: Candidate) -> None:
        self._candidate = candidate
        self._received = b""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)
        asyncio.get_running_loop().call_later(_TIMEOUT_S, transport.close)

    def data_received(self, data: bytes) -> None:
        self._received += data
        if self._received == _PROBE:
            self._transport.write(framing.pack(self._candidate))
        elif self._received.startswith(_TLS_RECORD):
            self._transport.write(framing.pack((peer.GOODBYE, "this port does not use TLS")))
        if len(self._received) >= len(_PROBE):
            self._transport.close()


def parse_address(text: str) -> Address:
    """Parse an address from a request. Raises BadRequest."""
    try:
        return Address.parse(text)
    except ValueError as error:
        raise BadRequest(f"{text!r} is not an address; {error}") from None


async def probe(context: NodeContext, address: Address, node: int = 0) -> Candidate | None:
    """Return the node that waits at this address, or None if something else listens.

    Raises Unavailable if nothing does, and BadRequest if its certificate would be refused. `node` is the id that
    a new node has in cluster.toml.
    """
    try:
        async with asyncio.timeout(_TIMEOUT_S):
            reader, writer = await asyncio.open_connection(*address, ssl=context.tls.dial_context)
            with contextlib.closing(writer):
                if node:
                    context.tls.check_peer(writer.transport, context.config.cluster, node, str(address))
                writer.write(_PROBE)
                if candidate := await _read_candidate(reader):
                    context.tls.check_peer(writer.transport, context.config.cluster, candidate.id, candidate.peer)
                return candidate
    except (ssl.SSLError, ProtocolError) as error:
        reason = explain_failure(error) if isinstance(error, OSError) else str(error)
        raise BadRequest(f"the node at {address} cannot be a peer; check its --tls-dir ({reason})") from None
    except OSError as error:
        reason = os.strerror(error.errno) if error.errno and error.errno > 0 else error.strerror or "no answer"
        raise Unavailable(f"the cluster cannot reach {address} ({reason})") from None


async def _read_candidate(reader: asyncio.StreamReader) -> Candidate | None:
    with contextlib.suppress(EOFError, ConnectionError, *framing.MALFORMED):
        length = int.from_bytes(await reader.readexactly(framing.LENGTH_BYTES))
        if length <= _REPLY_BYTES_MAX:
            return msgspec.msgpack.decode(await reader.readexactly(length), type=Candidate)
    return None


async def find(context: NodeContext, address: str) -> Candidate:
    """Return the standby at this peer address. Raises Unavailable and BadRequest."""
    try:
        candidate = await _find_candidate(context, address)
        await check_reachable(context, candidate)
    except Unavailable as error:
        raise Unavailable(
            f"{error}; start the new node with `paxoskv serve --join ... --standby`, and pass its peer address "
            "to --with"
        ) from None
    return candidate


async def _find_candidate(context: NodeContext, address: str) -> Candidate:
    candidate = await probe(context, parse_address(address))
    if candidate is None:
        raise Unavailable(f"no node is waiting to join at {address}")
    return candidate


async def check_reachable(context: NodeContext, candidate: Candidate) -> None:
    """Raise Unavailable unless the candidate answers at the peer address that it advertises."""
    parse_address(candidate.client)
    if await _find_candidate(context, candidate.peer) != candidate:
        raise Unavailable(f"another node answers at {candidate.peer}; check --advertise-peer")
