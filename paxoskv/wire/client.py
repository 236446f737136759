"""The native client protocol. Every frame is an array that starts with its type.

    Client sends                    Node replies
    [HELLO, *ClientHello]           [HELLO, version, *NodeHello], and again when the id, features or map change
    [REQUESTS, [Request, ...]]      [ANSWERS, [Answer, ...]], in any order and grouping
    [SETTLED, *Settled]             nothing
    [SCAN, *ScanRequest]            [PAGE, *Page]
    [CALL, *CallRequest]            [REPLY, *CallReply]
    [CANCEL, call id]               nothing
    [PING, id]                      [PING, id, wall-clock milliseconds]
    [PING, id, keys]                [PING, *Pong]
    [STATUS, id]                    [STATUS, id, JSON]
    [FAULT, id, name, argument]     [FAULT, id, error or ""]
    [COMMAND, *Command]             [COMMAND, id, error or ""]

    Node sends unprompted           Meaning
    [WRITES_TO, node]               The best node for writes, or 0 for any.
    [RECEIPT]                       More of an incomplete frame has arrived.
    [LEAVING]                       The node is stopping. Send nothing more, and close after the last reply.
    [GOODBYE, reason]               The node closes the connection.

Trailing fields that have a default may be omitted. A node reports an empty cluster id until it has one. A client may
repeat HELLO to pin an id on an open connection. A node sends RECEIPT only to a client that offers PROGRESS.
A node at its connection limit still admits a client that offers STATUS_ONLY, briefly and only to read the status.
"""

import hashlib
import zlib
from collections.abc import Sequence
from typing import Annotated, Any, Final

from msgspec import Meta
from msgspec.msgpack import Decoder
from msgspec.structs import astuple

from paxoskv.core import features, operations
from paxoskv.core.cluster.map import Member
from paxoskv.core.errors import ProtocolError
from paxoskv.core.message import Fields, Number
from paxoskv.core.operations import Argument, Condition, Expiry
from paxoskv.core.retry import ACKNOWLEDGEMENTS_MAX, ID_BYTES
from paxoskv.wire import framing
from paxoskv.wire.handshake import Capabilities, Extensible, Token, Version, VersionRange, validate
from paxoskv.wire.lock_queue import LOCK_QUEUES

WIRE_VERSION: Final = 4
VERSIONS: Final = VersionRange(WIRE_VERSION, WIRE_VERSION)
NODE_TOO_OLD: Final = (
    f"the node runs a release before {features.OLDEST_PEER_RELEASE}, which this one does not support; upgrade the "
    "cluster with the commands of its own release (docs/guides/upgrade.md in the paxoskv source)"
)

CLUSTER_ID: Final = "cluster-id"
PROGRESS: Final = "progress"
SETTLED_IDS: Final = "settled-ids"
STANDBYS: Final = "standbys"
"""The capability of a node that serves the standbys of watches and of lock waiters."""
STATUS_ONLY: Final = "status-only"
WATCH_FEEDS: Final = "watch-feeds"
"""The capability of a node that can leave renewals and values out of a watch's batches."""
NODE_CAPABILITIES: Final = (CLUSTER_ID, LOCK_QUEUES, PROGRESS, SETTLED_IDS, STANDBYS)
"""What every supported node has, whichever features its cluster has enabled. The client refuses any other node."""
CAPABILITIES: Final = (*NODE_CAPABILITIES, WATCH_FEEDS, *features.ALL)
"""The features that this release's client can use."""

HELLO: Final = 0
REQUESTS: Final = 1
ANSWERS: Final = 2
STATUS: Final = 3
FAULT: Final = 4
GOODBYE: Final = 5
SCAN: Final = 6
PAGE: Final = 7
COMMAND: Final = 8
WRITES_TO: Final = 9
LEAVING: Final = 10
CALL: Final = 11
REPLY: Final = 12
CANCEL: Final = 13
PING: Final = 14
RECEIPT: Final = 15
SETTLED: Final = 16

REDIS_FIRST_BYTES: Final = frozenset(b"\t\r\n\v\f" + bytes(range(0x20, 0x7F)))
"""A Redis command starts with printable ASCII or whitespace. The length prefix of a native frame never does."""

ID_MAX: Final = 2**32 - 1
TIMEOUT_MS_MAX: Final = 3_600_000
LIFETIME_MS_MAX: Final = 2**62
"""Small enough that adding any wall-clock time gives a valid expiry."""

STAMPED_GET: Final = 1
PINNED_GET: Final = 2
"""The conditions that make a get a `StampedGet`, without and with `pins`. They need `features.CHECKED_READS`. If the
key is absent, the answer has the version 0 as always, and the encoded stamp as its value."""

REQUESTS_MAX: Final = 8192
"""Maximum number of requests per frame."""
PING_KEYS_MAX: Final = 64
REQUESTS_BEGIN: Final = framing.encode((REQUESTS, None))[:-1]
ANSWERS_BEGIN: Final = framing.encode((ANSWERS, None))[:-1]
"""Prefixes that identify the common frames without decoding. Longer msgpack encodings are valid too."""


class Request(Fields):
    """One operation. `id` is the client's, and unique while it is in flight."""

    id: Annotated[int, Meta(ge=0, le=ID_MAX)]
    kind: Annotated[int, Meta(ge=0, lt=len(operations.KINDS))]
    key: bytes
    argument: Argument
    condition: Condition
    timeout_ms: Annotated[int, Meta(ge=1, le=TIMEOUT_MS_MAX)]
    expiry: Expiry = None
    lifetime_ms: Annotated[int, Meta(ge=0, le=LIFETIME_MS_MAX)] | None = None
    """An alternative to `expiry`, relative to when the node receives the request."""
    retry: bytes = b""
    """The encoded operation id of a retryable write. Send it only if the node's HELLO lists that feature."""


class Answer(Fields):
    """The `Result` of the request with that `id`."""

    id: int
    status: Number
    """Negative statuses are reserved for errors that arise in the client."""
    value: Argument
    version: int
    expires_at: int = 0
    left_ms: int = 0
    """Remaining time to live, by the node's clock."""


class Settled(Fields):
    """Writes that were sent once and have been answered, so that their stored results may be discarded."""

    keys: Annotated[list[bytes], Meta(max_length=ACKNOWLEDGEMENTS_MAX)]
    ids: list[bytes]
    """For each key, its concatenated operation ids."""


class ScanRequest(Fields):
    """A request for one page. The node checks the bounds of the values and reports errors in the page."""

    id: int
    start: bytes
    end: bytes | None
    cursor: bytes | None
    keys_only: bool
    timeout_ms: int
    limit: int | None


class Page(Fields):
    """One page of a scan. Deleted and hidden keys count towards the limit, so even an empty page can have a cursor."""

    id: int
    status: Number
    reason: bytes
    """The error message or, on success, `ScanOperation.version_bound`, big-endian."""
    items: tuple[tuple[bytes, bytes | None, int, int], ...]
    """Key, value, version and expiry."""
    cursor: bytes | None


class CallRequest(Fields):
    """A named call; see `server.clients.calls`. The payload is its request as msgpack."""

    id: int
    name: Annotated[str, Meta(max_length=64)]
    payload: bytes


class CallReply(Fields):
    """With status 0 the payload is the result as msgpack. Otherwise it is an error message in UTF-8."""

    id: int
    status: Number
    payload: bytes


class Ping(Fields):
    """A probe, which may ask whether requests on these keys are waiting behind transactions."""

    id: int
    keys: Annotated[list[bytes], Meta(max_length=PING_KEYS_MAX)] | None = None


class Pong(Fields):
    """The answer to a `Ping`."""

    id: int
    wall_ms: int
    idle_ms: tuple[Number | None, ...] = ()
    """For each key: the time since its queue last moved, or None if it has no queue."""
    is_transferring: bool = False
    """Whether the node is making progress with large messages to or from its peers."""


class Command(Fields):
    """An administrative command for the engine."""

    id: int
    name: Annotated[str, Meta(max_length=64)]
    argument: int | bool | None


FULL: Final = "close some, or use another node"
"""Suffix of the GOODBYE that reports the connection limit."""
TOO_MANY: Final = b"-ERR max number of clients reached\r\n"
"""Sent at the connection limit when the client's protocol is not known yet."""

_REQUESTS: Final = Decoder(tuple[int, Annotated[list[Request], Meta(max_length=REQUESTS_MAX)]])
_SETTLED_SIZES: Final = frozenset([count * ID_BYTES for count in range(1, ACKNOWLEDGEMENTS_MAX + 1)])
_ANSWERS: Final = Decoder(tuple[int, list[Answer]])


class ClientHello(Extensible, frozen=True):
    """A client's handshake."""

    newest_version: Version
    oldest_version: Version | None = None
    capabilities: Capabilities = ()
    cluster_id: Token = ""
    """If set, the node executes requests from this connection only while it has the same cluster id."""

    def check_version(self) -> None:
        """Raise ProtocolError unless the client speaks this node's version of the protocol."""
        offered = VersionRange(self.oldest_version or self.newest_version, self.newest_version)
        if VERSIONS.highest_common(offered) is None:
            older = "client" if offered.newest < VERSIONS.oldest else "node"
            raise ProtocolError(
                f"this node speaks {VERSIONS} of the client protocol, not {offered}; upgrade the {older}"
            )


class NodeHello(Extensible, frozen=True):
    """A node's reply to a client's handshake."""

    cluster: str
    node: int
    key_bytes_max: int
    value_bytes_max: int
    cluster_id: Token
    """Empty until the node learns the id."""
    capabilities: Capabilities = ()
    """The features that the client offered and the cluster has enabled."""
    map_epoch: int = 0
    """The epoch of the cluster map that the call "map" returns."""
    wall_ms: int = 0
    """The node's wall clock when it sent this message."""
    address_digest: int = 0
    """Identifies the client addresses in that map, which can change within an epoch."""
    is_protected: bool = False
    """Whether the node refuses to be open to the network. A new node of its cluster adopts this."""


def address_digest(members: Sequence[Member]) -> int:
    """Return a checksum of the members' client addresses. It is never 0."""
    return 1 + zlib.crc32(framing.encode([(member.id, member.client) for member in members]))


def make_cursor(cluster: str, mode: str, start: bytes, end: bytes | None, following: bytes) -> bytes:
    """Encode a cursor that resumes this scan at `following`, on any node of the cluster."""
    return _checksum(cluster, mode, start, end, following) + following


def parse_cursor(cluster: str, mode: str, start: bytes, end: bytes | None, cursor: bytes) -> bytes:
    """Return the key at which the scan resumes. Raise ValueError if the cursor belongs to another scan or cluster."""
    checksum, following = cursor[:_CHECKSUM_BYTES], cursor[_CHECKSUM_BYTES:]
    if checksum != _checksum(cluster, mode, start, end, following):
        raise ValueError("the cursor belongs to another range, cluster or mode; begin the scan again")
    return following


def cursor_key(cursor: bytes) -> bytes:
    """Return the key at which a node's cursor resumes its scan."""
    return cursor[_CHECKSUM_BYTES:]


def _checksum(cluster: str, mode: str, start: bytes, end: bytes | None, following: bytes) -> bytes:
    """Compute a cursor's checksum. It detects mistakes and is not authentication."""
    return hashlib.blake2s(framing.pack((cluster, mode, start, end, following)), digest_size=_CHECKSUM_BYTES).digest()


_CHECKSUM_BYTES: Final = 8
# Argument types of the common requests, which need no further checks without a condition or expiry.
_PLAIN_ARGUMENTS: Final = {
    kind: row.argument
    for kind, row in operations.KINDS.items()
    if row.places & operations.FROM_CLIENT and row.accepts is None and not row.needs_expiry
}
"""The kinds for which, without a condition and an expiry, the argument's type is all that needs a check."""


def parse_requests(body: bytes) -> list[Request]:
    """Decode a REQUESTS frame. Raises ProtocolError. The node checks size limits per request."""
    try:
        requests = _REQUESTS.decode(body)[1]
    except framing.MALFORMED as error:
        raise ProtocolError(f"malformed REQUESTS, expected a list of {_shape(Request)}: {error}") from error
    for request in requests:
        expiry = request.expiry
        if request.lifetime_ms is not None:
            if expiry is not None:
                raise ProtocolError("a request has a lifetime or an expiry, not both")
            expiry = operations.EXPIRY_MAX
        if (
            expiry is None
            and request.condition is None
            and type(request.argument) is _PLAIN_ARGUMENTS.get(request.kind)
        ):
            continue
        condition = request.condition
        if request.kind == operations.GET and condition in (STAMPED_GET, PINNED_GET):
            condition = None
        if not operations.is_well_formed(request.kind, request.argument, condition, expiry, operations.FROM_CLIENT):
            raise ProtocolError(f"wrong argument, condition or expiry for {operations.KIND_NAMES[request.kind]}")
    return requests


def parse_settled(body: tuple[Any, ...]) -> Settled:
    """Decode a SETTLED frame. Raises ProtocolError."""
    settled = validate(body[1:], Settled, "SETTLED")
    if len(settled.keys) != len(settled.ids) or not _SETTLED_SIZES.issuperset(map(len, settled.ids)):
        raise ProtocolError(f"malformed SETTLED, expected 1 to {ACKNOWLEDGEMENTS_MAX} ids of {ID_BYTES} bytes per key")
    return settled


def _shape(kind: type[Fields]) -> str:
    return f"[{', '.join(kind.__struct_fields__)}]"


def pack_hello(cluster_id: str = "", is_status_only: bool = False) -> bytes:
    """Encode a client's handshake, with the cluster id that it has pinned, if any."""
    offered = (*CAPABILITIES, STATUS_ONLY) if is_status_only else CAPABILITIES
    return framing.pack((HELLO, *astuple(ClientHello(VERSIONS.newest, VERSIONS.oldest, offered, cluster_id))))


def parse_hello(body: tuple[Any, ...]) -> ClientHello:
    """Decode a client's handshake. Raises ProtocolError."""
    return validate(body[1:], ClientHello, "HELLO")


def pack_node_hello(hello: NodeHello) -> bytes:
    """Encode a node's handshake."""
    return framing.pack((HELLO, WIRE_VERSION, *astuple(hello)))


def pack_requests(requests: Sequence[Request]) -> bytes:
    """Encode a REQUESTS frame. The caller keeps it within the frame limit."""
    return framing.pack((REQUESTS, requests))


def pack_answers(answers: Sequence[Answer]) -> bytes:
    """Encode an ANSWERS frame. The caller keeps it within the frame limit."""
    return framing.pack((ANSWERS, answers))


def parse_node_hello(body: tuple[Any, ...]) -> NodeHello:
    """Decode a node's handshake. Raises ProtocolError."""
    if len(body) < 2 or body[1] not in range(VERSIONS.oldest, VERSIONS.newest + 1):
        raise ProtocolError(f"the node speaks another version of the client protocol: {framing.shown(body[1:2])}")
    return validate(body[2:], NodeHello, "HELLO")


def parse_answers(body: bytes) -> list[Answer]:
    """Decode an ANSWERS frame. Raises ProtocolError."""
    try:
        return _ANSWERS.decode(body)[1]
    except framing.MALFORMED as error:
        raise ProtocolError(f"malformed ANSWERS, expected a list of {_shape(Answer)}: {error}") from error


def parse_page(body: tuple[Any, ...]) -> tuple[int, int, bytes, tuple[Any, ...], bytes | None]:
    """Return the id, status, reason, items and cursor of a PAGE frame. Raises ProtocolError."""
    return astuple(validate(body[1:], Page, "PAGE"))


def parse_reply(body: tuple[Any, ...]) -> CallReply:
    """Decode a REPLY frame. Raises ProtocolError."""
    return validate(body[1:], CallReply, "REPLY")


def expiry_fields(expiry: int | None, lifetime_ms: int | None) -> tuple[int | None, int | None]:
    """Return a request's expiry and lifetime. A TTL is sent as a lifetime, so that a node's clock starts it."""
    if lifetime_ms is None or lifetime_ms > LIFETIME_MS_MAX:
        return expiry, None
    return None, lifetime_ms
