"""A cluster of engines whose network, disks and clock the test controls.

Messages travel as bytes, so engines share no objects, and only committed rows survive a crash. Nothing happens until
the test delivers, commits or advances time. With `watched`, `harness.watch` checks every iteration.
"""

import random
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field

from harness.watch import Watch
from paxoskv.core import features
from paxoskv.core.cluster.map import ClusterMap
from paxoskv.core.engine import Scan
from paxoskv.core.limits import HEAD_BYTES, Capacity
from paxoskv.core.operations import Operation
from paxoskv.core.results import Result
from paxoskv.core.scan import InternalReply, ScanOperation
from paxoskv.paxos.context import Timing
from paxoskv.paxos.engine import PaxosEngine
from paxoskv.paxos.messages import Message
from paxoskv.wire import paxos, peer

LIMIT = 1024 * 1024


@dataclass
class Disk:
    """Committed rows, uncommitted rows and checkpointed records."""

    rows: list[list[bytes]] = field(default_factory=list)
    queued: list[tuple[int, list[bytes]]] = field(default_factory=list)
    records: dict[bytes, bytes] = field(default_factory=dict)
    incarnation: int = 0
    joining: bool = False
    first_map: ClusterMap | None = None
    trimmed: int = 0
    """Number of rows trimmed from the journal."""
    committed: int = 0
    """The last committed sequence number of this incarnation."""

    def write_records(self, records: Sequence[tuple[bytes, bytes | None]]) -> None:
        for key, record in records:
            if record is None:
                self.records.pop(key, None)
            else:
                self.records[key] = record


@dataclass(eq=False)
class Packet:
    """A frame in flight, with its decoded message."""

    source: int
    target: int
    message: Message
    frame: bytes


class Node:
    """One engine with its disk; `engine` is None while it is down."""

    def __init__(self, number: int) -> None:
        self.number = number
        self.disk = Disk()
        self.engine: PaxosEngine | None = None
        self.seen: dict[int, int] = {}
        self.loads: list[bytes] = []
        self.scans: list[Scan] = []
        self.read: dict[bytes, bytes | None] = {}
        """Loaded records that have not been passed to the engine yet."""
        self.checkpoint: Iterator[None] | None = None


class Cluster:
    """Nodes 1 to n. `trace` is called with a line for everything that happens, if given."""

    def __init__(
        self,
        nodes: int = 3,
        seed: int = 0,
        timing: Timing | None = None,
        trace: Callable[[str], None] | None = None,
        cache_bytes: int = 1 << 28,
        value_bytes_max: int = 1 << 20,
        watched: bool = False,
        sweeps: bool = False,
        capacity: Capacity | None = None,
        take_over: bool = False,
    ) -> None:
        self.take_over = take_over
        self.now = 0.0
        self.rng = random.Random(seed)
        self.timing = timing
        self._trace = trace
        self.cache_bytes = cache_bytes
        self.sweeps = sweeps
        self.capacity = capacity
        self.value_bytes_max = value_bytes_max
        self.scan_records = 3
        """Number of records that one storage scan returns."""
        self.packets: list[Packet] = []
        self.answers: list[tuple[Operation, Result]] = []
        self.hints: dict[int, list] = {}
        self.watch = Watch(nodes) if watched else None
        self.nodes = {number: Node(number) for number in range(1, nodes + 1)}
        for number in self.nodes:
            self.restart(number)

    def trace(self, line: str, *parts: object) -> None:
        """Format the line only if tracing is on, since a part can be megabytes long."""
        if self._trace is not None:
            self._trace(line.format(*parts))

    def engine(self, number: int) -> PaxosEngine:
        engine = self.nodes[number].engine
        assert engine is not None, f"node {number} is down"
        return engine

    @property
    def up(self) -> list[int]:
        return [number for number, node in self.nodes.items() if node.engine is not None]

    # Node lifecycle.

    def restart(self, number: int) -> None:
        node = self.nodes[number]
        assert node.engine is None
        disk = node.disk
        disk.incarnation += 1
        disk.committed = 0
        engine = PaxosEngine(
            number,
            disk.incarnation,
            disk.first_map or ClusterMap.of(self.nodes),
            random.Random(self.rng.getrandbits(64)),
            timing=self.timing,
            cache_bytes=self.cache_bytes,
            value_bytes_max=self.value_bytes_max,
            stored=len(disk.records),
            sweeps=self.sweeps,
            capacity=self.capacity,
            joining=disk.joining,
        )
        if self.take_over:
            engine.use_features(features.ALL)
        for row in [[], *disk.rows]:
            journal = [paxos.CODEC.decode(encoded) for encoded in row]
            while missing := engine.recover(journal):
                engine.loaded({key: disk.records.get(key) for key in missing}, self.now)
        node.engine = engine
        node.seen = {}
        self.trace("restart {}", number)
        for other in self.nodes.values():
            if other.engine is not None and other is not node:
                engine.peer_up(other.number, other.disk.incarnation, self.now)
                node.seen[other.number] = other.disk.incarnation
                other.engine.peer_up(number, disk.incarnation, self.now)
                other.seen[number] = disk.incarnation
                self.end_iteration(other.number)
        self.end_iteration(number)

    def crash(self, number: int, committed: int = 0) -> None:
        """Kill a node. The first `committed` of its queued rows still reach the disk."""
        node = self.nodes[number]
        assert node.engine is not None
        for _ in range(committed):
            self._commit_row(node)
        node.disk.queued.clear()
        node.loads.clear()
        node.scans.clear()
        node.read.clear()
        node.checkpoint = None
        node.engine = None
        self.trace("crash {}", number)
        for other in self.nodes.values():
            if other.engine is not None:
                other.engine.peer_lost(number, self.now)
                self.end_iteration(other.number)

    def replace(self, old: int, new: int) -> None:
        """Restart the cluster with a joining node in place of `old`."""
        for number in self.up:
            self.crash(number)
        self.packets.clear()
        del self.nodes[old]
        self.nodes[new] = Node(new)
        self.nodes[new].disk.joining = True
        for number in self.nodes:
            self.restart(number)

    def cut(self, one: int, other: int) -> None:
        """Break a connection, losing its frames and notifying both nodes."""
        self.packets = [packet for packet in self.packets if {packet.source, packet.target} != {one, other}]
        for here, there in ((one, other), (other, one)):
            engine = self.nodes[here].engine
            if engine is not None:
                engine.peer_lost(there, self.now)
                self.end_iteration(here)

    def connect(self, one: int, other: int) -> None:
        """Reconnect two nodes, if both are up."""
        for here, there in ((one, other), (other, one)):
            engine = self.nodes[here].engine
            if engine is not None and self.nodes[there].engine is not None:
                engine.peer_up(there, self.nodes[there].disk.incarnation, self.now)
                self.end_iteration(here)

    # Iterations.

    def end_iteration(self, number: int) -> None:
        """End a node's iteration: send its messages, queue its row and collect its results."""
        node = self.nodes[number]
        assert node.engine is not None
        effects = node.engine.take_effects()
        if self.watch is not None:
            self.watch.check_iteration(number, effects)
        for target in sorted(effects.sends):
            header = peer.Header("test", 1, number, node.disk.incarnation, node.seen.get(target, 0))
            for message in effects.sends[target]:
                for frame in peer.pack_frames(header, [paxos.CODEC.encode(message)], LIMIT * 4):
                    self.packets.append(Packet(number, target, message, frame))
                    self.trace("{}->{} {}", number, target, message)
        if effects.journal:
            node.disk.queued.append((effects.sequence, [paxos.CODEC.encode(message) for message in effects.journal]))
        for operation, result in effects.answers:
            assert type(operation.reply) is not InternalReply, (
                "results of internal operations must stay inside the engine"
            )
            self.answers.append((operation, result))
            self.trace("{} answers {} {}", number, operation, result)
        assert not node.engine.records.resident.keys() & set(effects.loads), "a resident record must not be loaded"
        if effects.hints:
            self.hints.setdefault(number, []).extend(effects.hints)
        node.loads.extend(effects.loads)
        node.scans.extend(effects.scans)

    def scan(self, number: int, operation: ScanOperation) -> None:
        """Submit a scan."""
        self.trace("submit {} {}", number, operation)
        self.engine(number).scan(operation, self.now)
        self.end_iteration(number)

    def submit(self, number: int, *operations: Operation) -> None:
        for operation in operations:
            self.trace("submit {} {}", number, operation)
        self.engine(number).submit(operations, self.now)
        self.end_iteration(number)

    def deliver(self, packet: Packet, keep: bool = False) -> None:
        """Deliver a packet; `keep` leaves a duplicate in flight."""
        if self.receive(packet, keep):
            self.end_iteration(packet.target)

    def receive(self, packet: Packet, keep: bool = False) -> bool:
        """Deliver a packet without ending the iteration. Returns False if it was dropped."""
        if not keep:
            self.packets.remove(packet)
        node = self.nodes[packet.target]
        if node.engine is None:
            return False
        header, encoded = peer.open_frame(packet.frame)
        if header.recipient_incarnation != node.disk.incarnation:
            return False
        if node.seen.get(header.sender, 0) > header.incarnation:
            return False
        if node.seen.get(header.sender) != header.incarnation:
            node.seen[header.sender] = header.incarnation
            node.engine.peer_up(header.sender, header.incarnation, self.now)
        node.engine.receive(header.sender, [paxos.CODEC.decode(message) for message in encoded], self.now)
        self.trace("{} has {}'s {}", packet.target, packet.source, packet.message)
        return True

    def commit(self, number: int) -> bool:
        """Commit the node's oldest queued group of rows."""
        node = self.nodes[number]
        if node.engine is None or not node.disk.queued:
            return False
        sequence = node.disk.committed = self._commit_row(node)
        self.trace("{} committed {}", number, sequence)
        node.engine.committed(sequence, self.now)
        self.end_iteration(number)
        return True

    def _commit_row(self, node: Node) -> int:
        sequence, row = node.disk.queued.pop(0)
        node.disk.rows.append(row)
        if self.watch is not None:
            self.watch.committed(node.number, [paxos.CODEC.decode(message) for message in row])
        return sequence

    def read(self, number: int) -> bool:
        """Read the requested records from disk, but hold them until `load`."""
        node = self.nodes[number]
        if node.engine is None or not node.loads:
            return False
        node.read.update({key: node.disk.records.get(key) for key in node.loads})
        node.loads = []
        return True

    def load(self, number: int) -> bool:
        """Pass loaded records to the engine, reading them first if necessary."""
        node = self.nodes[number]
        if node.engine is None or not (node.read or self.read(number) or node.scans):
            return False
        found, node.read = node.read, {}
        node.engine.loaded(found, self.now)
        scans, node.scans = node.scans, []
        for scan in scans:
            # Scans exclude the engine's metadata records.
            beyond = sorted(
                key
                for key in node.disk.records
                if max(scan.start, b"\0") <= key and (scan.end is None or key < scan.end)
            )
            scanned = beyond[: min(self.scan_records, scan.limit or self.scan_records)]
            last = scanned[-1] if len(scanned) < len(beyond) else None
            most = HEAD_BYTES if scan.heads else None
            found_in_order = [(key, node.disk.records[key][:most]) for key in scanned]
            node.engine.scanned(scan.number, found_in_order, last, self.now)
        self.end_iteration(number)
        return True

    def step_checkpoint(self, number: int) -> None:
        """Begin a checkpoint, or do one step of the one that has begun: take a slice, or write it."""
        node = self.nodes[number]
        assert node.engine is not None
        if node.checkpoint is None:
            node.checkpoint = self._checkpoint(node, node.engine)
        try:
            next(node.checkpoint)
        except StopIteration:
            node.checkpoint = None

    def _checkpoint(self, node: Node, engine: PaxosEngine) -> Iterator[None]:
        disk = node.disk
        boundary = disk.trimmed + len(disk.rows)
        engine.begin_checkpoint(disk.committed)
        while records := engine.checkpoint_slice(2):
            yield
            disk.write_records(records)
            if self.watch is not None:
                self.watch.flushed(node.number, records)
            engine.flushed([key for key, _ in records])
            self.end_iteration(node.number)
        del disk.rows[: boundary - disk.trimmed]
        disk.trimmed = boundary
        if self.watch is not None:
            rows = [[paxos.CODEC.decode(encoded) for encoded in row] for row in disk.rows]
            self.watch.trimmed(node.number, disk.records, rows)
        self.trace("{} ends a checkpoint", node.number)

    def checkpoint(self, number: int) -> None:
        """Run a full checkpoint and trim the committed rows."""
        node = self.nodes[number]
        self.step_checkpoint(number)
        while node.checkpoint is not None:
            self.step_checkpoint(number)

    def tick(self, seconds: float, *only: int) -> None:
        """Advance time. If `only` is given, just those nodes get a tick."""
        self.now += seconds
        for number, node in self.nodes.items():
            if node.engine is not None and (not only or number in only):
                deadline = node.engine.deadline()
                if deadline is not None and deadline <= self.now:
                    node.engine.tick(self.now)
                    self.end_iteration(number)

    def settle(self, seconds: float = 30.0) -> None:
        """Run without faults until the cluster is idle or the time limit passes."""
        end = self.now + seconds
        while self.now < end:
            busy = False
            while self.packets:
                self.deliver(self.packets[0])
                busy = True
            for number in self.nodes:
                busy = self.commit(number) or self.load(number) or busy
            if busy:
                continue
            deadlines = [
                deadline
                for node in self.nodes.values()
                if node.engine is not None and (deadline := node.engine.deadline()) is not None
            ]
            if not deadlines:
                return
            self.tick(max(min(deadlines) - self.now, 0.0001))

    def result(self, operation: Operation) -> Result | None:
        """Return an operation's result, or None if it is pending."""
        found = [result for answered, result in self.answers if answered is operation]
        assert len(found) <= 1, "an operation is answered once"
        return found[0] if found else None

    def run(self, number: int, operation: Operation) -> Result:
        """Submit an operation and run until it is answered."""
        self.submit(number, operation)
        self.settle()
        result = self.result(operation)
        assert result is not None, f"{operation} was never answered"
        return result

    def of(self, source: int, target: int, kind: type | None = None) -> list[Packet]:
        """Return the packets in flight on one link, oldest first."""
        return [
            packet
            for packet in self.packets
            if (packet.source, packet.target) == (source, target) and kind in (None, type(packet.message))
        ]

    def exchange(self, *numbers: int) -> None:
        """Deliver and commit among these nodes until idle, dropping all other traffic."""
        busy = True
        while busy:
            busy = False
            while self.packets:
                packet = self.packets[0]
                if packet.source in numbers and packet.target in numbers:
                    self.deliver(packet)
                else:
                    self.packets.remove(packet)
                busy = True
            for number in numbers:
                busy = self.commit(number) or self.load(number) or busy
