"""Messages between a node and its worker process: MessagePack, preceded by its length."""

from typing import Final

import msgspec
from msgspec import Struct

from paxoskv.core.guard_operations import Write
from paxoskv.core.results import Result

HEADER_BYTES: Final = 4
CPU_S_MAX: Final = 1.0
"""The kernel kills the worker when one request has used this much CPU time."""
NO_VERSION: Final = -1
"""A watched version that no key has, so that EXEC fails."""
_ENCODER: Final = msgspec.msgpack.Encoder()


class Script(Struct, frozen=True):
    """One call of a Lua script."""

    source: bytes
    keys: list[bytes]
    arguments: list[bytes]
    read_only: bool = False
    compile_only: bool = False


ProgramStep = Script | list[bytes] | bytes
"""A script, a command, or a reply that is already known."""


class PlainStep(Struct, frozen=True):
    """An operation of a plain command in a batch. See `Operation` and `TimedOperation` for the fields."""

    kind: int
    key: bytes
    argument: bytes | int | None
    condition: bytes | int | None
    expiry: int | None
    lifetime_ms: int | None


class Program(Struct):
    """The steps of one EVAL, EXEC or other atomic command, or else the operations of a plain command."""

    steps: list[ProgramStep]
    protocol: int
    keys: list[bytes]
    """The distinct keys that it watches or may use."""
    is_transaction: bool = False
    watched: dict[bytes, int] = msgspec.field(default_factory=dict)
    """The version that each watched key must have. That of an absent key is 0."""
    unwritable: set[bytes] = msgspec.field(default_factory=set)
    """The keys for which the client lacks the write right."""
    plain_steps: list[PlainStep] | None = None
    """Takes the place of `steps`."""


class KeyCopy(Struct, frozen=True):
    """The worker's copy of a key."""

    value: bytes | None
    """Empty if the key exists and no program needs its value."""
    expires_at: int
    version: int | None
    """None after a write, whose version is not known until it commits."""


class Request(Struct, frozen=True):
    """Programs to evaluate in order, and the state of all their keys."""

    states: dict[bytes, KeyCopy]
    programs: list[Program]
    now_ms: int
    """The time at which TTLs start."""
    value_bytes_max: int
    knows_time: bool = True
    expiry_ms: int = 0
    """The time by which keys expire."""


class Refusal(Struct, frozen=True):
    """A program that was stopped without effect."""

    status: int
    reason: str


Reply = bytes | list[Result] | Refusal
"""A job's encoded reply, or the results of plain steps, whose versions only say whether the key exists."""


class Response(Struct, frozen=True):
    """The outcome of the first programs of a request, at least one."""

    replies: list[Reply]
    writes: dict[bytes, Write]
    lifetimes_ms: dict[bytes, int] = msgspec.field(default_factory=dict)
    """For each written key whose expiry is a TTL from `Request.now_ms`, that TTL. See `TimedOperation`."""
    unsupported: list[str] = msgspec.field(default_factory=list)
    """The unknown commands that scripts have called, for the log."""


def frame(message: Request | Response) -> bytearray:
    """Encode a message with its length."""
    data = bytearray(HEADER_BYTES)
    _ENCODER.encode_into(message, data, HEADER_BYTES)
    data[:HEADER_BYTES] = (len(data) - HEADER_BYTES).to_bytes(HEADER_BYTES, "big")
    return data
