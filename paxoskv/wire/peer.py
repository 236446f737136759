"""The peer protocol, common to both engines.

A connection carries messages in one direction. The dialing node sends ``[PEER_HELLO, newest_version, oldest_version,
*PeerHello]``, and the other replies in kind or with ``[GOODBYE, reason]``, which `pack_goodbye` may extend. Every later
frame is a `Frame`, a `Heartbeat`, `Padding`, `Notes`, or a message of `lock_queue` or `scan_cursor`. Only a `Receipt`
or GOODBYE travels the other way. Versions before 10 had no negotiation and are refused.

`checksums` describes how these frames are protected against damage in transit.
"""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Annotated, Any, Final

import msgspec
from msgspec import Meta

from paxoskv.core import features
from paxoskv.core.errors import ProtocolError
from paxoskv.core.message import Fields, Number
from paxoskv.transactions.notes import Notes
from paxoskv.wire import checksums, framing
from paxoskv.wire.clock import ClockReport
from paxoskv.wire.handshake import Capabilities, Extensible, Token, Version, VersionRange, validate
from paxoskv.wire.lock_queue import Ask, Place
from paxoskv.wire.peer_refusal import OLD_RELEASE, REFUSAL_KINDS, RUNS_OLD_RELEASE, Incompatible, Refusal
from paxoskv.wire.scan_cursor import CursorPosition, CursorQuery
from paxoskv.wire.vitals import Vitals

VERSIONS: Final = VersionRange(10, 10)
CAPABILITIES: tuple[str, ...] = features.ALL
"""The optional cluster features that this release supports; see `server.membership.cluster_state`."""

PEER_HELLO: Final = 16
FRAME: Final = 17
HEARTBEAT: Final = 18
PROBE: Final = 19
# 20 and 21 are in `lock_queue`, 22 and 23 in `scan_cursor`, and 24 in `transactions.notes`.
RECEIPT: Final = 25
PADDING: Final = 26
GOODBYE: Final = 5

STARTS_MAX: Final = 32
"""How many of its latest starts a disk remembers."""

_HEADER_BYTES: Final = 128
_REASON_CHARACTERS_MAX: Final = 500
_NOT_A_PEER: Final = "expected a peer's HELLO"

_Name = Annotated[str, Meta(max_length=64)]
_NodeId = Annotated[int, Meta(gt=0, lt=256)]
# The recipient must be able to encode a higher one.
_Ballot = Annotated[int, Meta(ge=0, lt=2**62)]


class Refused(Incompatible):
    """The peer closed the connection with GOODBYE. The message is the peer's reason."""

    witness: PeerHello | None = None
    """The peer's handshake, if it has refused this node's disk."""


class WrongDisk(Refused):
    """A node's data directory is not the one that its peer knows, or not its latest state."""


class IdTaken(WrongDisk):
    """A node's id belongs to another data directory."""


class TooOld(Incompatible):
    """A node's release is older than `features.OLDEST_PEER_RELEASE`."""


class PredecessorRuns(ProtocolError):
    """The peer's last accepted process still seems to run, so the new one may be a copy."""


@dataclass(frozen=True, slots=True)
class Codec[MessageT]:
    """One engine's messages as bytes, for the wire and for the journal."""

    encode: Callable[[MessageT], bytes]
    decode: Callable[[bytes], MessageT]
    """Accepts untrusted input, and raises only ProtocolError."""
    shared: type
    """The kind of message that goes to all peers, and to the journal."""


class Header(Fields):
    """The sender and recipient of a frame."""

    cluster: str
    epoch: int
    sender: int
    incarnation: int
    recipient_incarnation: int
    """Any other incarnation of the recipient drops the frame (protocol.md, B9)."""


class _VersionOffer(Extensible, frozen=True):
    """The start of a handshake, which has the same layout in every version."""

    newest: Version
    oldest: Version | str = ""
    """Versions without negotiation have the mode in this position."""


class Start(Extensible, frozen=True):
    """One process that has run on a disk."""

    incarnation: Number
    nonce: int
    commits: int
    """The number of commits on the disk at startup."""


class Predecessor(Extensible, frozen=True):
    """An earlier process of a peer, with these fields of its last `Sighting`."""

    nonce: int
    commits: int
    incarnation: Number = 0


class Sighting(Extensible, frozen=True):
    """The last process of a peer that a node has accepted. See `server.peers.evidence`."""

    disk: _Name
    incarnation: Number
    """0 if an earlier release stored the sighting."""
    nonce: int
    start_commits: int
    commits: int
    """The most commits that the process has reported."""
    is_doubled: bool = False
    """A process on another copy of the disk has run at the same time."""
    has_displaced: bool = False
    """The previously accepted process was still running after this one had taken its place."""
    copy_incarnation: Number = 0
    """The first incarnation of an outdated copy that was refused since, or 0. Only releases up to 0.5.0 set it."""
    is_running: bool = False
    """The process is still connected. This and the next three fields are not stored."""
    voter: Number = 0
    """The peer's id if it is known to vote, or 0. The recipient may be another node that has taken over its address."""
    term: Number = 0
    match: Number = 0
    """If the sender is the Raft leader of `term`: the last index that the peer has acknowledged to it."""
    predecessors: Annotated[tuple[Predecessor, ...], Meta(max_length=STARTS_MAX)] = ()
    """The processes that were accepted before, oldest first."""


class PeerHello(Extensible, frozen=True):
    """A node's identity and configuration."""

    mode: _Name
    cluster: str
    epoch: int
    """The file epoch of the node's cluster.toml."""
    node: _NodeId
    incarnation: Annotated[int, Meta(gt=0, lt=2**24)]
    process_nonce: int
    """Random for each process, because a copy of a data directory can have the same incarnation."""
    storage_uuid: _Name
    commits: int
    """The number of commits on the disk at startup."""
    founding: bool
    """The node knows of no membership change and, if it votes, had met every founder's disk before its first vote."""
    nodes: tuple[_NodeId, ...]
    """The members at map epoch 0, in ascending order."""
    key_bytes_max: int
    value_bytes_max: int
    cluster_id: Token = ""
    capabilities: Capabilities = ()
    """The features that the node supports."""
    features: Capabilities = ()
    """The features that it has enabled."""
    joining: bool = False
    pinned: bool = False
    """As in `core.cluster.membership.Membership`."""
    address: Annotated[str, Meta(max_length=300)] = ""
    """The node's peer address, which may be newer than the one in the map."""
    layout: Token = ""
    """A hash of the placement. It is compared at map epoch 0, which each founder computes for itself."""
    map_epoch: Number = 0
    cluster_map: bytes = b""
    """The node's current map, from epoch 1 on."""
    ticket: _Name = ""
    """The disk name under which `serve --join` admitted the node. The next move replaces it with the storage UUID."""
    client_address: Annotated[str, Meta(max_length=300)] = ""
    """The node's client address, which may be newer than the one in the map."""
    earlier_starts: Annotated[tuple[Start, ...], Meta(max_length=STARTS_MAX)] = ()
    """The previous processes on the node's disk, oldest first."""
    sighting: Sighting | None = None
    """What the node knows of the recipient's disk."""
    quarantined: bool = False
    """The node has just started, and other peers may yet refuse it (`server.peers.quarantine`)."""
    is_protected: bool = False
    """The node refuses to be open to the network. A node that it admits adopts this."""

    @property
    def starts(self) -> tuple[Start, ...]:
        """The latest processes on the node's disk, ending with the sender."""
        return (*self.earlier_starts, Start(self.incarnation, self.process_nonce, self.commits))

    def header_for(self, recipient_incarnation: int) -> Header:
        """Return the header of this node's frames."""
        return Header(self.cluster, self.epoch, self.node, self.incarnation, recipient_incarnation)


class Frame(Fields, tag=FRAME):
    """The encoded engine messages of one iteration."""

    header: Header
    messages: list[bytes]


class Heartbeat(Extensible, frozen=True, tag=HEARTBEAT):
    """The sender's state. It is sent twice a second and after every change."""

    commits: int
    votes: bool
    founder: bool
    """The sender had contacted all members before it first voted."""
    wall_ms: int
    hears_recipient: bool
    cluster_id: Token
    id_vote: tuple[_Ballot, _Ballot, Token]
    """A `core.cluster.id_agreement.Vote`."""
    features: Capabilities
    pinned: bool
    progress: tuple[Number, bool, Number, Annotated[float, Meta(ge=0, le=1)], bool]
    """A `core.cluster.reconfiguration.MoveProgress`."""
    cluster_map: bytes
    """The sender's map, if the recipient is no longer in it."""
    vitals: Vitals
    unused: tuple[bytes, ...]
    """Always empty. It keeps the next field at the position where released nodes expect it."""
    clock: ClockReport
    founder_disks: Annotated[tuple[_Name, ...], Meta(max_length=255)] = ()
    """The disks of the node list, in its order, once the sender has stored them all. Empty between two voters."""


class Receipt(Extensible, frozen=True):
    """The progress of a connection, sent back on it as ``[RECEIPT, *Receipt]``, where nothing is queued before it."""

    received_bytes: Number
    """All bytes that the process has read from the connection, including the handshake and any incomplete frame."""


class Padding(Fields, tag=PADDING):
    """Fills a packet, to test that the path carries large ones. The recipient ignores it."""

    filler: bytes


Body = Frame | Heartbeat | Padding | Ask | Place | CursorQuery | CursorPosition | Notes
_DECODER: Final[msgspec.msgpack.Decoder[Body]] = msgspec.msgpack.Decoder(Body)


def pack_hello(hello: PeerHello) -> bytes:
    """Encode the first frame of either side."""
    return checksums.pack_sealed((PEER_HELLO, VERSIONS.newest, VERSIONS.oldest, *msgspec.structs.astuple(hello)))


def pack_goodbye(error: ProtocolError, witness: PeerHello | None = None, with_kind: bool = False) -> bytes:
    """Encode ``[GOODBYE, reason]``, or for the refusal of a disk ``[GOODBYE, reason, is_id_taken, PeerHello]``.

    `with_kind` appends the error's `Refusal`, after a PeerHello that may be nil. A node that is too old could not
    read that, and so would not learn why it is refused.
    """
    if str(error) == _NOT_A_PEER:  # Probably a client with the wrong port, which accepts no third field.
        return framing.pack((GOODBYE, _NOT_A_PEER))
    fields = (GOODBYE, str(error), isinstance(error, IdTaken), witness)
    if with_kind and isinstance(error, Incompatible):
        return checksums.pack_sealed((*fields, error.refusal))
    return checksums.pack_sealed(fields[:2] if witness is None else fields)


def _parse_goodbye(body: tuple[Any, ...]) -> ProtocolError:
    reason = body[1][:_REASON_CHARACTERS_MAX]
    if reason == checksums.MISMATCH:
        return ProtocolError(reason)  # The peer has nothing against this node.
    if reason.startswith("the peer speaks version"):
        return TooOld(f"the peer {RUNS_OLD_RELEASE}", OLD_RELEASE)  # The refusal of a node without negotiation.
    refused = IdTaken(reason) if body[2:3] == (True,) else Refused(reason)
    if len(body) > 3 and body[3] is not None:
        refused.witness = validate(body[3], PeerHello, "peer GOODBYE")
    if len(body) > 4:
        refused.refusal = validate(body[4], Refusal, "peer GOODBYE")
    return refused


def parse_hello(body: tuple[Any, ...]) -> tuple[int, PeerHello]:
    """Return the negotiated version and the peer's handshake. Raises ProtocolError, or Refused for a GOODBYE."""
    if body[0] == GOODBYE and len(body) >= 2 and type(body[1]) is str:
        raise _parse_goodbye(body)
    if body[0] != PEER_HELLO:
        raise ProtocolError(_NOT_A_PEER)
    offer = validate(body[1:3], _VersionOffer, "peer HELLO")
    offered = VersionRange(offer.oldest if isinstance(offer.oldest, int) else offer.newest, offer.newest)
    version = VERSIONS.highest_common(offered)
    if offered.newest < VERSIONS.oldest:
        raise TooOld(f"a peer {RUNS_OLD_RELEASE}", OLD_RELEASE)
    if version is None:
        raise ProtocolError(f"no common version of the peer protocol ({offered} and {VERSIONS}); upgrade this node")
    return version, validate(body[3:], PeerHello, "peer HELLO")


def check_release(hello: PeerHello) -> None:
    """Raise TooOld unless the sender's release can be a peer."""
    if REFUSAL_KINDS not in hello.capabilities:
        raise TooOld(f"node {hello.node} {RUNS_OLD_RELEASE}", OLD_RELEASE, hello.node)


def pack_receipt(received_bytes: int) -> bytes:
    """Encode a `Receipt`."""
    return framing.pack((RECEIPT, received_bytes))


def parse_receipt(body: tuple[Any, ...]) -> int:
    """Return the byte count of a frame that begins with RECEIPT. Raises ProtocolError."""
    return validate(body[1:], Receipt, "receipt").received_bytes


def pack_frames(header: Header, encoded: list[bytes], frame_bytes_max: int) -> list[bytes]:
    """Pack the messages, in order, into as few frames as the size limit allows."""
    if len(encoded) == 1:
        return [framing.pack(Frame(header, encoded))]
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


def parse_frame(body: bytes) -> Body:
    """Decode a frame that follows the handshake. Raises ProtocolError."""
    try:
        return _DECODER.decode(body)
    except framing.MALFORMED as error:
        raise ProtocolError(f"malformed frame from a peer: {error}") from error


def open_frame(frame: bytes) -> tuple[Header, list[bytes]]:
    """Return the header and messages of one frame from `pack_frames`."""
    parsed = parse_frame(frame[framing.LENGTH_BYTES :])
    assert isinstance(parsed, Frame)
    return parsed.header, parsed.messages
