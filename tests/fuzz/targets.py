"""Each target takes arbitrary bytes and raises if a parser crashes or disagrees with itself."""

import contextlib
import hashlib
import io
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import NamedTuple

import msgspec

from paxoskv.backup import file as backup
from paxoskv.check import Unreadable, check, read, write
from paxoskv.check.formats import edn
from paxoskv.check.formats.jepsen.entries import FIELDS
from paxoskv.core import describe, guard, guard_operations, operations
from paxoskv.core.errors import ProtocolError, StorageError
from paxoskv.core.guard_operations import Acquire, Change, Commit, Evict, Receipt, Release, Reserve, Retry, Write
from paxoskv.frontends.redis.parser import Parser, RespError
from paxoskv.transactions.notes import Notes
from paxoskv.wire import client, framing, paxos, peer, raft

CHECK_TESTS = Path(__file__).parents[1] / "check"


def fuzz_history(data: bytes) -> None:
    """A history is either refused in printable text, or can be checked and survives conversion to JSON Lines."""
    try:
        history = read(io.BytesIO(data))
    except Unreadable as error:
        refusal = str(error)
    else:
        converted = io.StringIO()
        write(history, converted)
        again = read(io.BytesIO(converted.getvalue().encode()))
        assert len(again) == len(history)
        assert {check(each, budget=200).verdict.value for each in (history, again)} != {"ok", "illegal"}
        return
    assert refusal.isprintable()


def fuzz_edn(data: bytes) -> None:
    """The streaming reader, with its compiled layouts, agrees with the general parser wherever blocks end."""
    text = data.decode(errors="surrogateescape") + "\n"
    whole = _read_maps([text])
    assert _read_maps(io.StringIO(text, newline="\n")) == whole
    try:
        values = list(edn.parse(text))
    except Unreadable as error:
        too_deep = "nesting" in error.message  # Only `parse` counts the enclosing vector as a level.
        assert whole is None or too_deep
        return
    if whole is not None:
        maps = [each for value in values for each in (value if isinstance(value, tuple) else [value])]
        assert [shown for _, shown in whole] == [edn.show(tuple(map(each.get, FIELDS))) for each in maps]


def _read_maps(blocks: Iterable[str]) -> list[tuple[int, str]] | None:
    try:
        return [(entry[0], edn.show(entry[1:])) for entry in edn.read_maps(blocks, FIELDS)]
    except Unreadable:
        return None


def fuzz_resp(data: bytes) -> None:
    """Commands and errors do not depend on how the stream is split, or on the parser's fast path."""
    whole = _parse_resp(1024, [data])
    assert all(whole[0]), "an empty command"
    assert _parse_resp(1024, _split(data)) == whole
    # A limit below 1024 turns the fast path off.
    if b"$1024" not in data:
        assert _parse_resp(1023, [data]) == whole


def _parse_resp(argument_bytes_max: int, pieces: list[bytes]) -> tuple[list[list[bytes]], str]:
    parser = Parser(argument_bytes_max, 100_000)
    commands: list[list[bytes]] = []
    try:
        for piece in pieces:
            commands += parser.feed(piece)
            while parser.has_more:
                commands += parser.feed(b"")
    except RespError as error:
        return commands + error.commands, str(error)
    return commands, ""


def fuzz_frames(data: bytes) -> None:
    """Framing does not depend on how the stream is split, and decoders raise only ProtocolError."""
    bodies = _parse_frames([data])
    assert _parse_frames(_split(data)) == bodies
    decoders = (client.parse_requests, client.parse_answers, peer.parse_frame, paxos.CODEC.decode, raft.CODEC.decode)
    for body in bodies or [data]:
        for decode in decoders:
            with contextlib.suppress(ProtocolError):
                decode(body)
        for parse in (client.parse_node_hello, client.parse_page, peer.parse_hello):
            with contextlib.suppress(ProtocolError):
                parse(framing.unpack(body))


def _parse_frames(pieces: list[bytes]) -> list[bytes] | None:
    buffer = framing.FrameBuffer(4096)
    try:
        return [body for piece in pieces for body in buffer.feed(piece)]
    except ProtocolError:
        return None


def fuzz_guard(data: bytes) -> None:
    """Each line is a guard operation. Those that a codec accepts apply to a key and leave a guard that it accepts."""
    cell = guard.Cell(b"1", 1, 0, b"")
    for version, argument in enumerate(data.split(b"\n"), 2):
        if operations.is_well_formed(operations.GUARD, argument, None):
            result = guard.apply(cell, operations.Operation(operations.GUARD, b"k", argument), 1, version, 64)
            assert operations.is_answer(operations.GUARD, result)
            assert 0 <= result.version < 2**63
            describe.operation(operations.GUARD, argument)
            if cell.guard:
                guard.check(cell.guard)


def fuzz_backup(data: bytes) -> None:
    """A backup is either refused or survives a rewrite. Each line is also tried as a frame with a valid checksum."""
    sealed = checked = backup.MAGIC + bytes([backup.FORMAT])
    for line in data.split(b"\n"):
        frame = line[:1] + len(line[1:]).to_bytes(4, "big") + line[1:]
        checked += frame
        sealed += frame + hashlib.sha256(checked).digest()
    for candidate in (data, sealed):
        try:
            contents = _read_backup(candidate)
        except StorageError:
            continue
        assert _read_backup(_write_backup(*contents)) == contents


def _read_backup(data):
    reader = backup.Reader(io.BytesIO(data), "backup")
    return reader.header, [entry for block in reader.blocks() for entry in block], reader.trailer


def _write_backup(header, entries, trailer):
    stream = io.BytesIO()
    writer = backup.Writer(stream, header)
    writer.add(entries)
    writer.finish(trailer.highest_version, trailer.users)
    return stream.getvalue()


def _split(data: bytes) -> list[bytes]:
    size = 1 + sum(data) % 23
    return [data[start : start + size] for start in range(0, len(data), size)]


def _file_heads(pattern: str) -> list[bytes]:
    paths = [path for folder in ("histories", "reader_cases") for path in sorted((CHECK_TESTS / folder).glob(pattern))]
    return [b"".join(path.read_bytes().splitlines(keepends=True)[:8]) for path in paths]


class Target(NamedTuple):
    run: Callable[[bytes], None]
    seeds: list[bytes]


_CLOJURE_FORMS = (
    rb'[#a.Op{:value [1/2 1.5e3 2N ##Inf \a "\u00e9\n" #"x" #{1} #:a{:b (1)} #_ 2 ^:m x #<A b>]} ; c' + b"\n]"
)
_FRAMES = [
    client.pack_hello(),
    client.pack_requests([client.Request(1, 1, b"key", b"value", None, 1000)]),
    framing.encode(Notes(1.0, [(b"k", 7)], [(b"k", 7, True)], 0.5, [b"k"])),
    *[framing.encode((tag, *[field] * count)) for tag in range(32) for field in (1, []) for count in range(1, 6)],
]
_ACQUIRE = Acquire(b"", 0, 0, True, True)
_GUARD_STEPS = [
    [
        _ACQUIRE,
        Commit(2, Write(b"2"), guard.encode_decision({b"l": Change(3, Write(None))}), b""),
        Release(2, None, True),
    ],
    [_ACQUIRE, _ACQUIRE, Release(2, Write(b"2", 5)), Retry(3, False, operations.INCR, 1), Evict(3)],
    [_ACQUIRE, Reserve(), Release(2, Write(b"2", 0, 3), False, (Receipt(bytes(17), True, b""),))],
]
_BACKUP = (
    backup.Header("c", "raft", 1, True, ((0, 5),)),
    [(b"a", b"", 1, 0), (b"b", b"v", 2, 3)],
    backup.Trailer(2, 7),
)
_BACKUP_LINES = b"H%b\nB%b\nT%b" % tuple(map(msgspec.msgpack.encode, _BACKUP))
TARGETS = {
    "backup": Target(fuzz_backup, [_write_backup(*_BACKUP), _BACKUP_LINES]),
    "guard": Target(fuzz_guard, [b"\n".join(map(guard_operations.encode, steps)) for steps in _GUARD_STEPS]),
    "histories": Target(fuzz_history, _file_heads("*")),
    "edn": Target(fuzz_edn, [_CLOJURE_FORMS, *_file_heads("*.edn")]),
    "resp": Target(fuzz_resp, [b"*2\r\n$3\r\nGET\r\n$1\r\nk\r\n" * 2, b"SET k \"a\\x41\" 'b'\r\nPING\n"]),
    "frames": Target(fuzz_frames, _FRAMES),
}
