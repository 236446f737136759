"""No flipped bit in a frame between nodes goes unnoticed."""

import contextlib

import pytest
from harness.rules import Rules
from msgspec.structs import astuple

from paxoskv.core.errors import ProtocolError
from paxoskv.sim.system.network import flip_bit
from paxoskv.wire import framing, peer
from paxoskv.wire.checksums import CheckedFrameBuffer, CorruptFrame, FirstFrame, add_checksum

LIMIT = 1 << 20
SEEN = peer.Sighting("other disk", 2, 9, 5, 69)
HELLO = peer.PeerHello("paxos", "c", 1, 2, 1, 7, "disk", 5, True, (1, 2, 3), 9, 9, "ab", ("watch",), sighting=SEEN)
FIRST_FRAMES = {
    "handshake": peer.pack_hello(HELLO),
    "refusal": peer.pack_goodbye(ProtocolError("wrong cluster")),
    "evidence": peer.pack_goodbye(peer.WrongDisk("lost votes"), HELLO),
}
FRAMES = [
    *peer.pack_frames(HELLO.header_for(1), [b"amount=100"], LIMIT),
    framing.pack(peer.Padding(b"filler")),
    peer.pack_receipt(300),
]
STREAM = b"".join(map(add_checksum, FRAMES))
FEED = "wire.checksums:CheckedFrameBuffer.feed"
rules = Rules()


def is_corrupt(reader, *pieces):
    try:
        for piece in pieces:
            reader.feed(piece)
    except ProtocolError as error:
        return isinstance(error, CorruptFrame)
    return False


@rules.catches("checksums", "no seal", "wire.checksums:unpack_sealed", "has_mark != has_checksum", "False", "handshake")
@pytest.mark.parametrize("name", FIRST_FRAMES)
def test_every_flipped_bit_in_a_handshake_or_refusal_is_detected(name):
    frame = FIRST_FRAMES[name]
    for bit in range(8 * framing.LENGTH_BYTES):
        with contextlib.suppress(ProtocolError):
            assert FirstFrame(LIMIT).feed(flip_bit(frame, bit) + STREAM) == ((), b"")
    for bit in range(8 * framing.LENGTH_BYTES, 8 * len(frame)):
        assert is_corrupt(FirstFrame(LIMIT), flip_bit(frame, bit)), bit


@rules.catches("checksums", "length unchecked", FEED, "outer_length != length + _EXTRA_BYTES", "False")
@rules.catches("checksums", "body unchecked", FEED, "crc32(body) != checksum", "False")
def test_every_flipped_bit_in_later_frames_is_detected_without_waiting_for_more_bytes():
    for bit in range(8 * len(STREAM)):
        damaged, cut = flip_bit(STREAM, bit), bit % len(STREAM)
        assert is_corrupt(CheckedFrameBuffer(LIMIT), damaged[:cut], damaged[cut:]), bit


@pytest.mark.parametrize("size", [1, 3, 12, 13, 50, 1000])
def test_a_stream_may_arrive_in_pieces_of_any_size(size):
    stream, first, later = FIRST_FRAMES["handshake"] + STREAM, FirstFrame(LIMIT), CheckedFrameBuffer(LIMIT)
    fields, bodies = (), []
    for start in range(0, len(stream), size):
        data = stream[start : start + size]
        if not fields:
            fields, data = first.feed(data)
        bodies += later.feed(data)
    assert peer.parse_hello(fields)[1] == HELLO
    assert bodies == [frame[framing.LENGTH_BYTES :] for frame in FRAMES]


def test_a_checked_frame_is_refused_by_its_header_if_it_is_too_long():
    with pytest.raises(ProtocolError, match="limit"):
        CheckedFrameBuffer(10).feed(STREAM[:12])


def test_earlier_releases_send_no_seal_and_ignore_one():
    fields, _ = FirstFrame(LIMIT).feed(framing.pack((peer.PEER_HELLO, 10, 10, *astuple(HELLO))))
    sealed = framing.unpack(FIRST_FRAMES["handshake"][framing.LENGTH_BYTES :])
    assert peer.parse_hello(fields) == peer.parse_hello(sealed) == (10, HELLO)


test_each_mutant_is_caught = rules.mutant_test()
