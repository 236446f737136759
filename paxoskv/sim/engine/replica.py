"""Connects one engine and its `IterationRunner` to simulated time, disk and network."""

import math
import random
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final

import msgpack

from paxoskv.core import features, transaction
from paxoskv.core.cluster.map import ClusterMap
from paxoskv.core.cluster.reconfiguration import ClusterEngine
from paxoskv.core.engine import Effects
from paxoskv.core.interests import Interest
from paxoskv.core.operations import TRANSACTION, Operation
from paxoskv.core.results import Result
from paxoskv.core.scan import ScanOperation
from paxoskv.paxos.engine import PaxosEngine
from paxoskv.paxos.messages import Shortened, TakeOver
from paxoskv.sim.engine.call import is_same_stream
from paxoskv.sim.engine.configuration import Configuration
from paxoskv.sim.engine.disk import Disk
from paxoskv.sim.engine.mode import VALUE_BYTES_MAX, Mode
from paxoskv.sim.engine.network import Network, open_frame
from paxoskv.sim.engine.timeline import Timeline
from paxoskv.sim.engine.trace import Trace
from paxoskv.transactions import program
from paxoskv.transactions.iteration import IterationRunner
from paxoskv.transactions.layer import TransactionLayer
from paxoskv.transactions.notes import Notes
from paxoskv.wire import framing, peer

CLUSTER: Final = "universe"
_FRAME_BYTES_MAX: Final = 4 << 20
_SLICE_RECORDS: Final = 4
_LOAD_RECORDS: Final = 2
_LOADS_MAX: Final = 10_000
# A status is too costly for every iteration. Without any check, a cluster that drops messages runs to its time bounds.
_CONFLICT_CHECK_STEPS: Final = 1000
# Share of the incarnations that have no CPU time to spare for background scans.
_GROUPING_SHARE: Final = 0.9
_SPENT_BUDGET_SHARE: Final = 0.2

# Arbitrary wall-clock origin, large enough to keep every expiry time positive.
_EPOCH_MS: Final = 1_700_000_000_000
_WALL_SKEW_S_MAX: Final = 0.05


class Replica:
    """One simulated node: a disk that survives crashes and an engine that does not."""

    def __init__(
        self,
        number: int,
        configuration: Configuration,
        mode: Mode,
        timeline: Timeline,
        network: Network,
        rng: random.Random,
        trace: Trace | None,
    ) -> None:
        self.number = number
        self.disk = Disk(
            timeline,
            rng,
            configuration.commit_s_min,
            configuration.commit_s_max,
            random.Random(f"{configuration.seed} slow disk {number}"),
            random.Random(f"{configuration.seed} key filter {number}"),
            configuration.slow_s_max,
        )
        self.engine: ClusterEngine[Any] | None = None
        self.on_hints: Callable[[Sequence[Interest]], None] = lambda hints: None
        self.on_map: Callable[[ClusterMap], None] = lambda installed: None
        self.peers: dict[int, Replica] = {}
        self.crashes = 0
        self._coverage = Counter(
            dict.fromkeys(("crashes", "stale_frames", "checkpoints", "torn_rows", "failed_commits"), 0)
        )
        self.die_after: int | None = None
        """If set, crash after this many effects of the next engine iteration that writes to the journal."""
        self.group_crashes = configuration.group_crashes
        self.on_answer: Callable[[Any, Result], None] = lambda reply, result: None
        """Called with an operation's `reply` token and its result."""
        self.on_crash: Callable[[Replica], None] = lambda replica: None
        self.on_elected: Callable[[], None] = lambda: None
        """Called when this node becomes the leader."""
        self.on_take_over: Callable[[int, list[int]], None] | None = None
        """Called with this node and the recipients, just before it sends a take-over."""
        self.on_row: Callable[[Replica, Sequence[object]], None] = lambda replica, journal: None
        """Called just before a journal row goes to the disk."""
        self._configuration = configuration
        self._mode = mode
        self._leads = mode.leads
        # Cached because every engine iteration uses them.
        self._watch = mode.watch
        self._encode, self._decode = mode.codec.encode, mode.codec.decode
        self._turn_s = configuration.turn_s
        self._timeline = timeline
        self._network = network
        self._rng = rng
        self._budget_rng = random.Random(f"{configuration.seed} scan budget {number}")
        self._layer_rng = configuration.new_rng(f"transaction layer {number}")
        self._capacity = configuration.capacity
        self._trace = trace
        self._conflict_check_at = _CONFLICT_CHECK_STEPS
        self._down = 0
        self._paused = 0
        self._rate = 1.0 + rng.uniform(-1, 1) * configuration.drift
        self._offset = rng.uniform(0, 1000)
        self._wall_s = random.Random(f"{configuration.seed} wall {number}").uniform(-_WALL_SKEW_S_MAX, _WALL_SKEW_S_MAX)
        """Wall-clock skew in seconds."""
        self._clear()
        self.disk.on_committed = self._on_committed
        self.disk.on_failed = self._on_commit_failed

    def _clear(self) -> None:
        """Reset all volatile state."""
        self.transactions = TransactionLayer(
            self.number, self._layer_rng, self._capacity, VALUE_BYTES_MAX, self._schedule, is_same_stream
        )
        # Nodes learn of a feature at different times, so some may not form groups yet.
        if self._configuration.new_rng(f"groups of {self.number} {self.crashes}").random() < _GROUPING_SHARE:
            self.transactions.use_features(features.ALL)
        self._runner = IterationRunner(
            self.transactions,
            now=self.clock,
            wall_ms=self.wall_ms,
            wake=self._schedule,
            preload=self._preload,
            send_notes=self._send_notes,
            on_queued=self._on_queued,
        )
        self._incarnations: dict[int, int] = {}
        self._unmet: set[int] = set()
        """The peers whose link has been stalled ever since this incarnation started."""
        self._scheduled = False
        self._timer_at = float("inf")
        self._checkpointing = False
        self._leading = False
        self._generation = self.crashes

    def marks(self) -> Counter[str]:
        """Return the node's and its engine's coverage counters, summed over all incarnations."""
        marks = self._coverage.copy()
        if self.engine is not None:
            status = self.engine.status()
            marks.update({name: count for name, count in status["engine"].items() if type(count) is int})
            marks.update({name: status[name] for name in ("evictions", "loads")})
        if self._configuration.transactions:
            marks.update({f"layer {name}": count for name, count in self.transactions.counters.items()})
        return marks

    @property
    def up(self) -> bool:
        """Whether the node's process is running, even if paused."""
        return self.engine is not None

    def clock(self) -> float:
        """Return the node's monotonic time, which drifts and may jump forward."""
        return self._offset + self._timeline.now * self._rate

    def wall_ms(self) -> int:
        """Return the node's wall-clock time, which may also jump backward."""
        return _EPOCH_MS + int((self._timeline.now * self._rate + self._wall_s) * 1000)

    def jump_wall(self, seconds: float) -> None:
        """Step the wall clock forward or backward."""
        self._wall_s += seconds

    def jump(self, seconds: float) -> None:
        """Step the monotonic clock forward."""
        self._offset += seconds
        self._set_timer()

    def set_membership(self, first_map: ClusterMap, members: Mapping[int, Replica]) -> None:
        """Set the configuration that the node starts with, and the nodes it can reach. The node must be down."""
        assert self.engine is None
        self.cluster_map = self._first_map = first_map
        self.peers = {number: other for number, other in members.items() if other is not self}

    def propose_map(self, successor: ClusterMap) -> None:
        """Ask the engine to get a map chosen."""
        if self.engine is not None:
            self.engine.propose_map(successor, self.clock())
            self._schedule()

    def durable_map_epoch(self) -> int:
        """Return the epoch of the map on the node's disk, or -1 if the node is down."""
        return -1 if self.engine is None else self.engine.move_progress().durable_epoch

    # Process lifecycle.

    def start(self) -> None:
        """Start the node and recover from its disk, unless a fault keeps it down."""
        if self._down or self.engine is not None:
            return
        disk = self.disk
        disk.incarnation += 1
        engine = self._mode.build(
            self.number,
            disk,
            self._first_map,
            random.Random(self._rng.getrandbits(64)),
            self._configuration,
        )
        if (saved := disk.read_key_filter()) is not None:
            self._coverage["key_filters_restored"] += 1
            engine.key_filter.restore(saved)
            if (update := engine.key_filter.take_update()) is not None:
                disk.key_filter.write(update.parts, update.replaces)
                disk.key_filter.seal_for(disk.incarnation)
        if self._budget_rng.random() < _SPENT_BUDGET_SHARE:
            engine.scan_budget.charge(cpu_s=1.0, elapsed_s=1.0)
        rows = [msgpack.unpackb(row, use_list=False) for row in disk.replay()]
        self._coverage["torn_rows"] = disk.torn
        for row in [(), *rows]:
            journal = [self._decode(encoded) for encoded in row]
            for _ in range(_LOADS_MAX):
                missing = engine.recover(journal)
                if not missing:
                    break
                # Storage may return any subset of the keys. Recovery must make progress in whatever order they arrive.
                part = sorted(missing)[:_LOAD_RECORDS]
                engine.loaded({key: disk.records.get(key) for key in part}, self.clock())
            else:
                raise AssertionError("recovery keeps requesting the same records")
        if engine.key_filter.wants_list:
            disk.list_keys(engine.key_filter.listed)
        self._clear()
        self.engine = engine
        self._watch.started(self.number, engine)
        if self._trace is not None:
            self._trace.started(self.number, disk.incarnation)
        self._unmet = {number for number, other in self.peers.items() if not self._hears(other)}
        for other in self.peers.values():
            self.connected(other)
            other.connected(self)
        self._schedule()

    def crash(self) -> None:
        """Kill the node's process immediately."""
        if self.engine is None:
            return
        self._coverage = self.marks()
        self._coverage["crashes"] += 1
        if self._coverage.pop("layer finishing_groups", 0):
            self._coverage["crash splits a group"] += 1
        self.engine = None
        self.die_after = None
        self.crashes += 1
        self._clear()
        self._watch.committed(self.number, self.disk.crash())
        if self._trace is not None:
            self._trace.crashed(self.number)
        self.on_crash(self)
        for other in self.peers.values():
            other.disconnected(self)

    def keep_down(self) -> None:
        """Crash and stay down until a matching `let_up`. Calls nest."""
        self._down += 1
        self.crash()

    def let_up(self) -> None:
        """Undo one `keep_down`, and start if nothing else keeps it down."""
        self._down -= 1
        self.start()

    def pause(self) -> None:
        """Suspend the engine and queue its inputs until a matching `resume`. Calls nest."""
        self._paused += 1

    def resume(self) -> None:
        """Undo one `pause`."""
        self._paused -= 1
        if not self._paused and self.engine is not None:
            self._schedule()

    def _on_commit_failed(self) -> None:
        # Fail-stop: after a failed commit, a later success from the same disk cannot be trusted.
        self._coverage["failed_commits"] += 1
        self.keep_down()
        self._timeline.after(self._rng.uniform(0.001, 0.05), self.let_up)

    # Peers.

    def connected(self, other: Replica) -> None:
        """Report a connection to the peer's current incarnation."""
        if self.engine is not None and other.engine is not None and self._hears(other):
            if self._configuration.moves and other.number not in self.cluster_map.ids:
                self.engine.offer_map(other.cluster_map, self.clock())  # As the handshake does.
            self._record_incarnation(other.number, other.disk.incarnation)
            self.engine.peer_up(other.number, other.disk.incarnation, self.clock())
            self._schedule()

    def disconnected(self, other: Replica) -> None:
        """Report that the connection to a peer is lost."""
        if self.engine is not None and other.number in self.peers and self._hears(other):
            self.engine.peer_lost(other.number, self.clock())
            self._schedule()

    def _hears(self, other: Replica) -> bool:
        """Whether a handshake or a reset of the connection can arrive from the peer."""
        return not self._network.link(other.number, self.number).stalls

    def _record_incarnation(self, sender: int, incarnation: int) -> None:
        """Record a peer's incarnation and discard queued messages from its previous one."""
        if self._incarnations.get(sender) != incarnation:
            self._incarnations[sender] = incarnation
            self._unmet.discard(sender)
            self._runner.discard_messages(sender)
            assert self.engine is not None
            self.engine.peer_up(sender, incarnation, self.clock())

    def deliver(self, source: int, frame: bytes) -> bool:
        """Queue a peer's frame. Returns False if the node is down or the frame has the wrong incarnation."""
        if self.engine is None:
            return False
        body = open_frame(frame)
        if isinstance(body, Notes):
            # Notes name no incarnation, so they may reach a later one.
            self.transactions.receive(source, body)
            self._schedule()
            return True
        header, encoded = body.header, body.messages
        assert header.sender == source
        if header.recipient_incarnation != self.disk.incarnation or (
            self._incarnations.get(source, 0) > header.incarnation
        ):
            self._coverage["stale_frames"] += 1
            return False
        self._record_incarnation(source, header.incarnation)
        decode = self._decode
        self._runner.messages.append((source, [decode(message) for message in encoded]))
        self._schedule()
        return True

    def receive_partial_frame(self, source: int) -> None:
        """Record that part of a peer's frame has arrived."""
        if self.engine is not None and not self._paused and source in self._incarnations:
            self._coverage["parts_of_frames"] += 1
            self.engine.record_peer_activity(source, self.clock())
            self._schedule()

    # Engine iterations.

    def submit(self, operation: Operation) -> bool:
        """Queue a client's operation, scan or transaction. Returns False if the node is down."""
        if self.engine is None:
            return False
        if isinstance(operation, ScanOperation):
            self._runner.scans.append(operation)
        elif operation.kind == TRANSACTION:
            assert isinstance(operation.argument, bytes)
            request = transaction.decode_request(operation.argument)
            self.transactions.begin(program.build(operation, request, self.wall_ms(), VALUE_BYTES_MAX))
        else:
            self._runner.submit((operation,))
        self._schedule()
        return True

    def _on_queued(self, operations: Sequence[Operation]) -> None:
        if self._mode.specification is not None:
            for operation in operations:
                self._mode.specification.submitted(self.number, operation)

    def follow(self, interest: Interest, is_watched: bool) -> None:
        """Start or stop hints for a watched key or prefix."""
        assert self.engine is not None
        self.engine.follow(interest, is_watched, self.clock())
        self._schedule()

    def command(self, name: str, argument: Any) -> None:
        """Pass an admin command to the engine, which may reject it."""
        if self.engine is not None:
            self.engine.command(name, argument, self.clock())
            self._schedule()

    def rewrite_rows(self, keys: Sequence[bytes]) -> None:
        """Report damaged rows, as a scrub does."""
        if isinstance(self.engine, PaxosEngine):
            self.engine.rewrite_rows(keys, self.clock())
            self._schedule()

    def blank_keys(self) -> list[bytes]:
        """Return the keys that are blank on the node's disk or in its memory."""
        in_memory = self.engine.blank_keys() if isinstance(self.engine, PaxosEngine) else []
        return sorted({*self.disk.blank_keys(), *in_memory})

    def _on_committed(self, sequence: int) -> None:
        self._runner.committed = sequence
        self._watch.committed(self.number, sequence)
        if self._trace is not None:
            self._trace.committed(self.number, sequence)
        self._schedule()
        if self.disk.journal_bytes > self._configuration.journal_bytes:
            self.checkpoint()

    def _schedule(self) -> None:
        if self._scheduled or self._paused:
            return
        self._scheduled = True
        turn_s = self._turn_s
        self._timeline.after(turn_s * self._rng.random() if turn_s else 0.0, self._run_iteration, self._generation)

    def _run_iteration(self, generation: int) -> None:
        if generation != self._generation or self.engine is None:
            return
        self._scheduled = False
        if self._paused:
            return
        engine = self.engine
        effects = self._runner.feed(engine)
        for number in self._unmet:
            effects.sends.pop(number, None)  # There is no connection to send them on.
        self._watch.check_iteration(self.number, engine, effects)
        if self._timeline.steps > self._conflict_check_at and not self._configuration.damage:
            self._conflict_check_at = self._timeline.steps + _CONFLICT_CHECK_STEPS
            assert not self.marks()["conflicting_messages"], f"a message conflicts with the state of node {self.number}"
        if self._configuration.moves and engine.cluster_map is not self.cluster_map:
            self.cluster_map = engine.cluster_map
            if self.cluster_map.epoch:
                self.on_map(self.cluster_map)
        if self._leads is not None and self._leading != self._leads(engine):
            self._leading = not self._leading
            if self._leading:
                self.on_elected()
        if self.transactions.counters["finishing_groups"] and self._rng.random() < self.group_crashes:
            self.die_after = self._rng.randrange(100)
        if self.on_take_over is not None:
            recipients = [node for node, sent in effects.sends.items() if any(map(_is_take_over, sent))]
            if recipients:
                self.on_take_over(self.number, recipients)
        if self.die_after is not None and effects.journal:
            self._crash_during_effects(effects)
        else:
            self._execute_effects(effects)

    def _preload(self, keys: list[bytes], now: float) -> None:
        assert self.engine is not None
        records = self.disk.load_now(keys)
        self._coverage["preloads"] += len(records)
        self.engine.loaded(records, now)

    def _send_notes(self, target: int, notes: Notes) -> None:
        if target in self.peers:
            self._network.send(self.number, target, framing.pack(notes))

    def _execute_effects(self, effects: Effects[Any]) -> None:
        for target, messages in effects.sends.items():
            self._send(target, messages)
        if effects.journal:
            self._append(effects)
        for operation, result in self._runner.take_answers(effects):
            self.on_answer(operation.reply, result)
        assert self.engine is not None
        if effects.hints:
            self.on_hints(effects.hints)
        if effects.loads:
            self.disk.load(effects.loads, self._loaded)
        for scan in effects.scans:
            self.disk.scan(scan, self._scanned)
        if self._trace is not None:
            self._trace.changed(self.number, self.engine)
        self._set_timer()
        if self.engine.wants_checkpoint:
            self.checkpoint()

    def _crash_during_effects(self, effects: Effects[Any]) -> None:
        """Execute a random subset of the effects, then crash."""
        answers = self._runner.take_answers(effects)
        steps: list[Callable[[], object]] = [
            *[
                lambda target=target, messages=messages: self._send(target, messages)
                for target, messages in effects.sends.items()
            ],
            lambda: self._append(effects),
            *[lambda reply=o.reply, result=r: self.on_answer(reply, result) for o, r in answers],
        ]
        # Any order is possible, because a real node sends and journals concurrently.
        self._rng.shuffle(steps)
        assert self.die_after is not None
        for step in steps[: self.die_after % (len(steps) + 1)]:
            step()
        self.keep_down()
        self._timeline.after(self._rng.choice((0.0005, 0.005, 0.05)), self.let_up)

    def _send(self, target: int, messages: list[Any]) -> None:
        header = peer.Header(CLUSTER, 1, self.number, self.disk.incarnation, self._incarnations.get(target, 0))
        encode = self._encode
        for frame in peer.pack_frames(header, [encode(message) for message in messages], _FRAME_BYTES_MAX):
            self._network.send(self.number, target, frame)

    def _append(self, effects: Effects[Any]) -> None:
        self._watch.journaled(self.number, effects.sequence, effects.journal)
        encode = self._encode
        row = framing.encode([encode(message) for message in effects.journal])
        if self._trace is not None:
            self._trace.journaled(self.number, effects.sequence, len(row))
        self.on_row(self, effects.journal)
        self.disk.append(effects.sequence, row)

    def _loaded(self, records: Any) -> None:
        assert self.engine is not None
        self.engine.loaded(records, self.clock())
        for key, record in records.items():
            saved = self.disk.records.get(key)
            if saved is not None and saved != record:
                # The read is stale: the record was rewritten while the read was in flight.
                self._coverage["old_answers"] += 1
                assert not self._mode.is_older(self.engine, key, saved), f"a stale storage read rolled back {key!r}"
        self._schedule()

    def _scanned(self, number: int, records: Any, last: bytes | None) -> None:
        assert self.engine is not None
        self.engine.scanned(number, records, last, self.clock())
        self._schedule()

    def _set_timer(self) -> None:
        if self.engine is None:
            return
        deadline = self._runner.deadline(self.engine)
        if deadline is None:
            return
        now = self._timeline.now
        due = max((deadline - self._offset) / self._rate, now)
        if due == now:
            # Rounding can make the timer due while the node's clock is still before the deadline. The engine would then
            # set the same timer forever without time advancing.
            while self._offset + due * self._rate < deadline:
                due += math.ulp(2 * deadline)
        if due < self._timer_at:
            self._timer_at = due
            self._timeline.after(due - now, self._on_timer, self._generation, due)

    def _on_timer(self, generation: int, due: float) -> None:
        if generation != self._generation:
            return
        if self._timer_at == due:
            self._timer_at = float("inf")
        self._runner.is_tick_due = True
        self._schedule()

    # Checkpoints.

    def checkpoint(self) -> None:
        """Begin a checkpoint, unless one is running."""
        if self._checkpointing or self.engine is None:
            return
        self._checkpointing = True
        boundary = self.disk.boundary()
        key_filter = self.engine.key_filter
        is_listing = key_filter.wants_list
        self.engine.begin_checkpoint(self._runner.committed)
        if key_filter.wants_list and not is_listing:
            self._coverage["key_lists_renewed"] += 1
            self.disk.list_keys(key_filter.listed)
        while self.engine.order_checkpoint():
            pass

        def saved(has_succeeded: bool) -> None:
            if not has_succeeded:
                key_filter.update_failed()
            self._flush_slice(boundary)

        if (update := key_filter.take_update()) is None:
            self._flush_slice(boundary)
        else:
            self.disk.save_key_filter(update, saved)

    def _flush_slice(self, boundary: int) -> None:
        engine = self.engine
        assert engine is not None
        records = engine.checkpoint_slice(_SLICE_RECORDS)

        def flushed() -> None:
            lacking = [key for key, record in records if key and record and engine.key_filter.lacks(key)]
            assert not lacking, f"the filter lacks the stored key {lacking[0]!r}"
            engine.flushed([key for key, _ in records])
            self._schedule()
            self._flush_slice(boundary)

        def trimmed() -> None:
            self._checkpointing = False
            self._coverage["checkpoints"] += 1

        if records:
            self.disk.write_records(records, flushed)
        elif engine.may_trim:
            self.disk.trim(boundary, trimmed)
        else:
            self._checkpointing = False
            self._coverage["checkpoints_that_keep_the_journal"] += 1


def _is_take_over(message: object) -> bool:
    return type(message.request if type(message) is Shortened else message) is TakeOver
