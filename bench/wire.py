"""Cost of encoding and decoding frames, compared with bare msgpack on the same bytes.

The difference is the cost of framing, validation and message objects. Sockets and reassembly of partial frames are not
measured.
"""

import functools
import statistics
from collections.abc import Callable, Iterator
from typing import Any, Final, NamedTuple

import msgpack

from bench import measuring
from bench.measuring import BATCHES, Figures
from paxoskv.core import operations
from paxoskv.paxos import ballot, register
from paxoskv.paxos.messages import (
    Accepted,
    ForwardedOperation,
    ForwardItem,
    Forwards,
    Message,
    Proposals,
    Reads,
    Versions,
)
from paxoskv.wire import client, framing, paxos, peer

VALUE_BYTES: Final = (64, 1024, 16_384)
ROUNDS: Final = 7
SECONDS: Final = 0.004
# Nodes and clients split anything longer.
FRAME_VALUES_BYTES_MAX: Final = 512 << 10
FRAME_BYTES_MAX: Final = 3 << 20
TIMEOUT_MS: Final = 5000

HEADER: Final = peer.Header("bench", 1, 1, 1, 1)
BALLOT: Final = ballot.make_ballot(3, 1)
VERSION: Final = BALLOT << ballot.STEP_BITS | 7


class Step(NamedTuple):
    """One direction of the codec, and its bare msgpack equivalent."""

    name: str
    ours: Callable[[], object]
    bare: Callable[[], object]


def key(number: int) -> bytes:
    return b"key%08d" % number


def body_of(frame: bytes) -> bytes:
    """Extract a frame's body, as a connection does."""
    [body] = framing.FrameBuffer(FRAME_BYTES_MAX).feed(frame)
    return body


def parse_requests(frame: bytes) -> list[client.Request]:
    """Decode like `server.clients.port`."""
    return client.parse_requests(body_of(frame))


def parse_answers(frame: bytes) -> list[client.Answer]:
    """Decode like `client.nodes.connection`."""
    return client.parse_answers(body_of(frame))


def pack_peer_frame(message: Message) -> bytes:
    """Encode like `server.peers.peers`, ignoring any cached encoding."""
    if type(message) is Proposals:
        message.encoded = b""
    [frame] = peer.pack_frames(HEADER, [paxos.CODEC.encode(message)], FRAME_BYTES_MAX)
    return frame


def parse_peer_frame(frame: bytes) -> list[Message]:
    """Decode like `server.peers.peers`."""
    return [paxos.CODEC.decode(message) for message in peer.parse_frame(body_of(frame)).messages]


def codec_steps(
    name: str, message: Any, pack: Callable[[Any], bytes], parse: Callable[[bytes], object], inner: bytes = b""
) -> Iterator[Step]:
    """Yield the encoding and decoding steps of a frame. `inner` is the encoded message, if the frame wraps one."""
    frame = pack(message)
    plain = inner or frame[framing.LENGTH_BYTES :]
    unpack = functools.partial(msgpack.unpackb, plain, use_list=False)
    yield Step(f"pack {name}", functools.partial(pack, message), functools.partial(msgpack.packb, unpack()))
    yield Step(f"parse {name}", functools.partial(parse, frame), unpack)


def client_frames(batch: int, value: bytes) -> Iterator[Step]:
    size = f"{len(value)} bytes"
    puts = [client.Request(i, operations.PUT, key(i), value, None, TIMEOUT_MS) for i in range(batch)]
    yield from codec_steps(f"puts, {size}", puts, client.pack_requests, parse_requests)
    got = [client.Answer(i, operations.OK, value, VERSION) for i in range(batch)]
    yield from codec_steps(f"answers to gets, {size}", got, client.pack_answers, parse_answers)


def peer_frame(name: str, message: Message) -> Iterator[Step]:
    return codec_steps(name, message, pack_peer_frame, parse_peer_frame, paxos.CODEC.encode(message))


def peer_frames(batch: int, value: bytes) -> Iterator[Step]:
    size = f"{len(value)} bytes"
    tail = register.Register()
    tail.value = value
    tail.modified = VERSION
    tail.lineage = {1: (VERSION, VERSION)}
    keys = tuple(key(number) for number in range(batch))
    accepts = Proposals(1, (), (), (), keys, (VERSION,) * batch, (register.encode(tail),) * batch)
    yield from peer_frame(f"Proposals, {size}", accepts)
    relayed = (ForwardedOperation(VERSION, BALLOT, operations.PUT, value, None),)
    yield from peer_frame(f"Forwards, {size}", Forwards(tuple(ForwardItem(1, key, BALLOT, relayed) for key in keys)))


def frames_without_values(batch: int) -> Iterator[Step]:
    done = [client.Answer(i, operations.OK, None, VERSION) for i in range(batch)]
    yield from codec_steps("answers to puts", done, client.pack_answers, parse_answers)
    yield from peer_frame("Accepted", Accepted(1, ()))
    yield from peer_frame("Reads", Reads(1, tuple(key(number) for number in range(batch))))
    yield from peer_frame("Versions", Versions(1, (VERSION,) * batch, 0))


def measure(step: Step, batch: int, quick: bool) -> dict[str, float]:
    """Measure both in interleaved runs."""
    seconds, rounds = (0.0, 1) if quick else (SECONDS, ROUNDS)
    actions = {"ours": step.ours, "bare": step.bare}
    calls = {name: 8 if quick else measuring.calls_for(action, seconds) for name, action in actions.items()}
    samples = measuring.interleave(
        {name: functools.partial(measuring.cpu_us, action, calls[name]) for name, action in actions.items()}, rounds
    )
    return {
        "us": statistics.median(samples["ours"]) / batch,
        "msgpack_us": statistics.median(samples["bare"]) / batch,
        "times_msgpack": measuring.median_ratio(samples["ours"], samples["bare"]),
    }


def run(quick: bool) -> Figures:
    """Measure each kind of frame at each batch size."""
    figures: Figures = {}
    for batch in BATCHES:
        steps = list(frames_without_values(batch))
        for size in VALUE_BYTES:
            if batch * size <= FRAME_VALUES_BYTES_MAX:
                steps += [*client_frames(batch, bytes(size)), *peer_frames(batch, bytes(size))]
        for step in steps:
            figures.setdefault(step.name, {})[str(batch)] = measure(step, batch, quick)
    return figures


def show(figures: Figures) -> None:
    """Print the tables."""
    measuring.show(figures, "Wire: CPU us per operation, by operations per frame", "us", 2)
    measuring.show(figures, "As a multiple of bare msgpack", "times_msgpack")


main = measuring.command(__doc__, run, show)

if __name__ == "__main__":
    main()
