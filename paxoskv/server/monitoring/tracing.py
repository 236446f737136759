"""`serve --trace`: records a live engine's inputs and effects (docs/reference/trace-format.md).

The recorder wraps the engine and the driver, so an untraced node pays nothing. Frames have no ids on the wire; both
ends identify a frame by its checksum.
"""

import errno
import json
import os
import time
import zlib
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final, TextIO, cast

from paxoskv.core.cluster.reconfiguration import ClusterEngine
from paxoskv.core.engine import Effects
from paxoskv.core.errors import ConfigurationError
from paxoskv.core.operations import Operation
from paxoskv.core.results import Result
from paxoskv.core.scan import ScanOperation
from paxoskv.core.text import text
from paxoskv.paxos import describe as paxos
from paxoskv.paxos.engine import PaxosEngine
from paxoskv.raft import describe as raft
from paxoskv.raft.engine import RaftEngine
from paxoskv.runtime.logs import Log
from paxoskv.server.config import ClusterConfig, Options
from paxoskv.server.context import NodeContext
from paxoskv.server.driver import Driver, Output
from paxoskv.server.monitoring.traced_calls import TracedCalls, is_internal
from paxoskv.server.node import Node
from paxoskv.storage.contract import Storage
from paxoskv.storage.directory.datafile import FILE_MODE
from paxoskv.transactions.transaction import Transaction
from paxoskv.wire import peer
from paxoskv.wire.security.passwords import redact_hashes
from paxoskv.wire.trace.events import BEGINNING, VERSION, Events

_CACHED_STATES_MAX: Final = 100_000
_BEGINNING_BYTES: Final = 64
_BOOT_ID: Final = Path("/proc/sys/kernel/random/boot_id")


@dataclass(frozen=True, slots=True)
class _Describer:
    """Functions that describe one engine's messages and state."""

    message: Callable[[Any], list[dict[str, Any]]]
    keys: Callable[[Any], Iterable[bytes]]
    state: Callable[[Any, bytes], dict[str, Any]]
    node: Callable[[Any], dict[str, Any]]
    entries: Callable[[Any], Iterable[tuple[int, Iterable[bytes]]]]
    """The index and keys of each journaled log entry. The keys change only when the entry is applied."""


_DESCRIBERS: Final[dict[type, _Describer]] = {
    PaxosEngine: _Describer(paxos.message, paxos.keys, paxos.held, lambda engine: {}, lambda message: ()),
    RaftEngine: _Describer(raft.message, raft.keys, raft.record, raft.node, raft.entries),
}


def _check_is_trace(path: Path) -> None:
    """Raise OSError if the file exists and is not a trace."""
    if path.is_file() and path.stat().st_size:
        with path.open("rb") as file:
            if not BEGINNING.match(file.read(_BEGINNING_BYTES)):
                raise OSError(errno.EEXIST, "the file exists and is not a trace", str(path))


class TraceFile:
    """A size-limited trace file. At half the limit it is rotated to FILE.1."""

    def __init__(self, path: Path, bytes_max: int, on_rotate: Callable[[], object]) -> None:
        """`on_rotate` is called after each rotation. Raises OSError, also if the file is not a trace."""
        self.path = path
        _check_is_trace(path)
        self._rotate_bytes = max(1, bytes_max // 2)
        self._on_rotate = on_rotate
        self._truncate_partial_line()
        self._file = self._open()
        self._size = path.stat().st_size

    def _open(self) -> TextIO:
        self.path.touch(FILE_MODE)  # A trace has keys and values, like a data directory.
        return self.path.open("a", encoding="utf-8")

    def _truncate_partial_line(self) -> None:
        """Remove a partial last line, which a killed process may have left."""
        if not self.path.exists():
            return
        with self.path.open("r+b") as file:
            size = file.seek(0, os.SEEK_END)
            block = 4096
            while size:
                start = max(0, size - block)
                file.seek(start)
                end = file.read(size - start).rfind(b"\n")
                if end >= 0 or start == 0:
                    file.truncate(start + end + 1)
                    return
                size = start

    def write(self, line: str) -> None:
        """Append a line and a newline."""
        self._file.write(line)
        self._file.write("\n")
        self._size += len(line) + 1

    def end_iteration(self) -> None:
        """Flush, so that the lines survive a SIGKILL, and rotate if needed."""
        self._file.flush()
        if self._size > self._rotate_bytes:
            self._file.close()
            self.path.replace(self.path.with_name(self.path.name + ".1"))
            self._file = self._open()
            self._size = 0
            self._on_rotate()

    def close(self) -> None:
        """Close the file."""
        self._file.close()


class TraceRecorder:
    """Writes one node's trace. An I/O error stops the trace but not the node."""

    def __init__(self, path: Path, bytes_max: int, log: Log, begin: Mapping[str, Any]) -> None:
        """`begin` holds the node's fields for the header event. Raises OSError."""
        if path.is_dir():
            path = path / f"node-{begin['node']}.jsonl"
        self.moment = time.monotonic()
        """The timestamp shared by all events of the current iteration."""
        self.events = Events(self._write, lambda: self.moment)
        self._log = log
        self._begin = begin
        self._node: int = begin["node"]
        self.calls = TracedCalls(self.events, self._node)
        self._has_failed = False
        self._file = TraceFile(path, bytes_max, self._write_header)
        self._write_header()
        self.events.started(self._node, begin["incarnation"])
        self.end_iteration()

    def _write_header(self) -> None:
        self.events.forget()
        self.events.event(
            "begin",
            version=VERSION,
            source="live",
            machine=_machine_id(),
            offset=round(time.time() - time.monotonic(), 6),
            **self._begin,
        )

    def _write(self, line: str) -> None:
        if not self._has_failed:
            self._attempt(lambda: self._file.write(redact_hashes(line)))

    def tick(self) -> None:
        """Update the timestamp."""
        self.moment = time.monotonic()

    def end_iteration(self) -> None:
        """Flush the trace."""
        if not self._has_failed:
            self._attempt(self._file.end_iteration)

    def close(self) -> None:
        """Record the shutdown and close the trace."""
        self.tick()
        self.events.event("stop", node=self._node)
        self.end_iteration()
        self._attempt(self._file.close)

    def _attempt(self, action: Callable[[], object]) -> None:
        try:
            action()
        except OSError as error:
            self._has_failed = True
            self._log.error("the trace ends", path=self._file.path, reason=error.strerror or str(error))


class TracedNode(Node):
    """A node whose driver and engine report to a recorder."""

    def __init__(
        self,
        config: ClusterConfig,
        number: int,
        options: Options,
        storage: Storage,
        engine: ClusterEngine[Any],
        codec: peer.Codec[Any],
        log: Log,
    ) -> None:
        """Raises ConfigurationError."""
        assert options.trace is not None
        begin = {
            "mode": config.mode,
            "cluster": config.cluster,
            "nodes": sorted({number, *engine.cluster_map.ids}),
            "node": number,
            "incarnation": storage.incarnation,
        }
        try:
            self.recorder = TraceRecorder(options.trace, options.trace_bytes, log, begin)
        except OSError as error:
            reason = error.strerror or error
            raise ConfigurationError(f"the trace {options.trace} cannot be written: {reason}") from None
        super().__init__(config, number, options, storage, engine, codec, log)
        self.driver.engine = cast(ClusterEngine[Any], _TracedEngine(engine, self, self.recorder))

    def _create_driver(self, engine: ClusterEngine[Any]) -> Driver:
        return _TracedDriver(self.context, self._storage, engine, self, self.recorder)

    def finish_iteration(self, answers: list[tuple[Operation, Result]]) -> None:
        if answers:
            for operation, result in answers:
                self.recorder.calls.record_return(operation, result)
            self.recorder.end_iteration()
        super().finish_iteration(answers)

    async def stop(self, checkpoint_s: float = 0.0) -> None:
        await super().stop(checkpoint_s)
        self.recorder.close()

    def inject_fault(self, name: Any, argument: Any) -> str:
        refused = super().inject_fault(name, argument)
        if not refused:
            self.recorder.tick()
            kind = "heal" if argument is False else "fault"
            self.recorder.events.event(kind, kind=str(name), node=self.context.id, peer=None)
            if name == "clock-jump":
                self.recorder.events.event("heal", kind=str(name), node=self.context.id, peer=None)
            self.recorder.end_iteration()
        return refused


class _TracedDriver(Driver):
    """Records clients' calls before the transaction layer sees them."""

    def __init__(
        self,
        context: NodeContext,
        storage: Storage,
        engine: ClusterEngine[Any],
        output: Output,
        recorder: TraceRecorder,
    ) -> None:
        super().__init__(context, storage, engine, output)
        self._recorder = recorder

    def submit(self, operations: Sequence[Operation]) -> None:
        self._recorder.tick()
        for operation in operations:
            self._recorder.calls.record_call(operation)
        super().submit(operations)

    def begin(self, transaction: Transaction) -> None:
        self._recorder.tick()
        self._recorder.calls.record_transaction(transaction)
        super().begin(transaction)

    def scan(self, operation: ScanOperation) -> None:
        self._recorder.tick()
        self._recorder.calls.record_call(operation)
        super().scan(operation)


class _TracedEngine:
    """An engine proxy that records inputs and effects. Other attributes are delegated."""

    def __init__(self, engine: ClusterEngine[Any], node: Node, recorder: TraceRecorder) -> None:
        self._engine = engine
        self._codec = node.context.codec
        self._peers = node.peers
        self._recorder = recorder
        self._events = recorder.events
        self._node = node.context.id
        self._describer = _DESCRIBERS[type(engine)]
        self._touched: dict[bytes, None] = {}
        self._unapplied: dict[int, Iterable[bytes]] = {}
        """The keys of entries that are in the log and not applied, by index."""
        self._broken: set[int] = set()
        self._sent: list[tuple[str, int, int]] = []
        """The last iteration's frames: id, target, and the link's drop count before sending."""

    def __getattr__(self, name: str) -> Any:
        return getattr(self._engine, name)

    # Inputs.

    def wall(self, milliseconds: int) -> None:
        """Start an iteration."""
        self._record_drops()
        self._recorder.tick()
        self._engine.wall(milliseconds)

    def submit(self, operations: Sequence[Operation], now: float) -> None:
        """Record the operations of the transaction layer."""
        for operation in operations:
            self._touched[operation.key] = None
            if is_internal(operation):
                self._recorder.calls.record_call(operation)
        self._engine.submit(operations, now)

    def receive(self, sender: int, messages: Sequence[Any], now: float) -> None:
        """Record a received frame."""
        self._events.received(self._frame_id(messages), sender, self._node)
        self._touch(messages)
        self._engine.receive(sender, messages, now)

    def committed(self, sequence: int, now: float) -> None:
        """Record a journal commit."""
        self._events.committed(self._node, sequence)
        self._engine.committed(sequence, now)

    def peer_up(self, number: int, incarnation: int, now: float) -> None:
        """Record that a link has recovered."""
        self._recorder.tick()
        if number in self._broken:
            self._broken.discard(number)
            self._events.event("heal", kind="link", node=self._node, peer=number)
        self._engine.peer_up(number, incarnation, now)

    def peer_lost(self, number: int, now: float) -> None:
        """Record that a link has failed."""
        self._recorder.tick()
        if number not in self._broken:
            self._broken.add(number)
            self._events.event("fault", kind="link", node=self._node, peer=number)
        self._engine.peer_lost(number, now)

    # Effects.

    def take_effects(self) -> Effects[Any]:
        """End the iteration and record its effects."""
        effects = self._engine.take_effects()
        events = self._events
        encode = self._codec.encode
        # Describe a broadcast only once.
        frames: dict[tuple[int, ...], tuple[str, int, list[dict[str, Any]]]] = {}
        for target, messages in effects.sends.items():
            identity = tuple(map(id, messages))
            frame = frames.get(identity)
            if frame is None:
                size = sum(len(encode(message)) for message in messages)
                described = [one for message in messages for one in self._describer.message(message)]
                frame = frames[identity] = (self._frame_id(messages), size, described)
                self._touch(messages)
            name, size, described = frame
            link = self._peers.links.get(target)
            self._sent.append((name, target, link.dropped_frames if link else 0))
            events.frame(name, self._node, target, size, described)
        if effects.journal:
            size = sum(len(encode(message)) for message in effects.journal)
            events.journaled(self._node, effects.sequence, size)
            self._touch(effects.journal)
            for message in effects.journal:
                self._unapplied.update(self._describer.entries(message))
        node = self._describer.node(self._engine)
        events.state(self._node, None, node)
        for index in [index for index in self._unapplied if index <= node["applied"]]:
            self._touched.update(dict.fromkeys(self._unapplied.pop(index)))
        for key in self._touched:
            events.state(self._node, text(key), self._describer.state(self._engine, key))
        self._touched.clear()
        for operation, result in effects.answers:
            if not isinstance(operation, ScanOperation):
                self._touched[operation.key] = None
            if is_internal(operation):
                self._recorder.calls.record_return(operation, result)
        if events.remembered > _CACHED_STATES_MAX:
            events.forget()
        self._recorder.end_iteration()
        return effects

    def _record_drops(self) -> None:
        sent, self._sent = self._sent, []
        for name, target, dropped in sent:
            link = self._peers.links.get(target)
            if link is None or link.dropped_frames > dropped:
                self._events.dropped(name, self._node, target, "lost" if link and link.up else "down")

    def _frame_id(self, messages: Sequence[Any]) -> str:
        checksum = 0
        for message in messages:
            checksum = zlib.crc32(self._codec.encode(message), checksum)
        return f"{checksum:08x}"

    def _touch(self, messages: Sequence[Any]) -> None:
        for key in _all_keys(self._describer, messages):
            self._touched[key] = None


def _all_keys(describer: _Describer, messages: Sequence[Any]) -> Iterator[bytes]:
    for message in messages:
        yield from describer.keys(message)


def _machine_id() -> str:
    """Return an id shared by all processes that have the same monotonic clock."""
    try:
        return _BOOT_ID.read_text(encoding="ascii").strip()
    except OSError:
        return json.dumps(list(os.uname()))
