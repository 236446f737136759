"""The frames in which replicas send each other messages, whatever the engine.

A connection carries messages in one direction. Its first frame is ``[PEER_HELLO, wire_version, mode, cluster, epoch,
node, incarnation, life, storage_uuid, kept, founding, [node, ...], key_bytes_max, value_bytes_max]`` from who connects,
answered by the same from who accepts, or by ``[GOODBYE, reason]``. After that every frame is a `Frame`, or now and
then a `Kept`.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any, Final, Generic, NamedTuple, TypeVar

import msgspec

from paxoskv.core.errors import ProtocolError
from paxoskv.core.message import Fields
from paxoskv.wire import framing

MessageT = TypeVar("MessageT")

WIRE_VERSION: Final = 9

PEER_HELLO: Final = 16
FRAME: Final = 17
KEPT: Final = 18
GOODBYE: Final = 5

_HEADER_BYTES: Final = 128
_INTEGERS: Final = frozenset((int,))
# Of what a stranger says, so much goes into the log, or onto the disk.
_REASON_CHARACTERS: Final = 500
_NAME_CHARACTERS: Final = 64


@dataclass(frozen=True, slots=True)
class Codec(Generic[MessageT]):
    """One engine's messages as bytes, for the wire and for the journal."""

    encode: Callable[[MessageT], bytes]
    decode: Callable[[bytes], MessageT]
    """Takes bytes from anywhere; raises ProtocolError and nothing else."""
    shared: type
    """The kind of message that goes to all peers, and to the journal."""


class PeerHello(NamedTuple):
    """How a node introduces itself to another."""

    mode: str
    cluster: str
    epoch: int
    node: int
    incarnation: int
    life: int
    """Drawn when the process started: a copy of its disk can have the same incarnation."""
    storage_uuid: str
    kept: int
    """How many commits its disk had when it was started."""
    founding: bool
    """As far as its disk knows, the cluster has the nodes that it began with."""
    nodes: tuple[int, ...]
    """All that it takes for the cluster, ascending."""
    key_bytes_max: int
    value_bytes_max: int


class Header(Fields):
    """What every frame between peers says of itself."""

    cluster: str
    epoch: int
    sender: int
    incarnation: int
    recipient_incarnation: int
    """Which the answers in the frame are for: a receiver of another one drops the frame (protocol.md, B9)."""


class Frame(Fields, tag=FRAME):
    """Messages of one turn, each as the mode's codec has packed it."""

    header: Header
    messages: list[bytes]


class Kept(Fields, tag=KEPT):
    """How many commits the sender's disk has, and whether it votes; `founder`: it had met all others before it did.
    Said twice a second, so that it is also a sign of life."""

    count: int
    votes: bool
    founder: bool
    wall_ms: int
    """What its clock shows."""
    hears: bool
    """Something has come from the recipient of late."""


_DECODER: Final[msgspec.msgpack.Decoder[Frame | Kept]] = msgspec.msgpack.Decoder(Frame | Kept)


def pack_hello(hello: PeerHello) -> bytes:
    """The first frame in either direction."""
    return framing.pack((PEER_HELLO, WIRE_VERSION, *hello))


def parse_hello(body: tuple[Any, ...]) -> PeerHello:
    """A peer's first frame. Raises ProtocolError with the peer's own words when it said GOODBYE."""
    if body[0] == GOODBYE and len(body) == 2 and type(body[1]) is str:
        raise ProtocolError(f"the peer refused: {body[1][:_REASON_CHARACTERS]}")
    if body[0] != PEER_HELLO or len(body) < 2:
        raise ProtocolError("expected a peer's HELLO")
    if body[1] != WIRE_VERSION:
        version = framing.shown(body[1])
        raise ProtocolError(f"the peer speaks version {version} of the peer protocol, this node {WIRE_VERSION}")
    if [type(item) for item in body[2:]] != [str, str, int, int, int, int, str, int, bool, tuple, int, int]:
        raise ProtocolError("malformed peer HELLO")
    hello = PeerHello(*body[2:])
    if not 0 < hello.node < 256 or not 0 < hello.incarnation < 2**24:
        raise ProtocolError("a peer HELLO with an impossible node id or incarnation")
    if max(len(hello.mode), len(hello.storage_uuid)) > _NAME_CHARACTERS:
        raise ProtocolError("a peer HELLO with an impossible mode or storage")
    if not _INTEGERS.issuperset(map(type, hello.nodes)) or not all([0 < node < 256 for node in hello.nodes]):
        raise ProtocolError("a peer HELLO with impossible node ids")
    return hello


def pack_frames(header: Header, encoded: Sequence[bytes], frame_bytes_max: int) -> list[bytes]:
    """Frames of these messages, as few as the limit on their length allows, in order."""
    frames = []
    part: list[bytes] = []
    size = _HEADER_BYTES
    for message in encoded:
        if part and size + len(message) > frame_bytes_max:
            frames.append(framing.pack(Frame(header, part)))
            part, size = [], _HEADER_BYTES
        part.append(message)
        size += len(message) + 5
    frames.append(framing.pack(Frame(header, part)))
    return frames


def parse_frame(body: bytes) -> Frame | Kept:
    """What a peer sends after its HELLO. Raises ProtocolError."""
    try:
        return _DECODER.decode(body)
    except framing.MALFORMED as error:
        raise ProtocolError(f"malformed frame from a peer: {error}") from error


def open_frame(frame: bytes) -> tuple[Header, list[bytes]]:
    """The inverse of `pack_frames`, for one of them."""
    parsed = parse_frame(frame[framing.LENGTH_BYTES :])
    assert isinstance(parsed, Frame)
    return parsed.header, parsed.messages
