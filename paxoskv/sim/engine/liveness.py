"""The liveness checks that follow once all faults are healed."""

import zlib
from collections.abc import Callable
from functools import partial
from typing import Final

from paxoskv.core import guard, operations
from paxoskv.core.scan import ScanOperation
from paxoskv.core.slots import key_slot
from paxoskv.sim.engine.blanks import Blanks
from paxoskv.sim.engine.call import OK, RecordedCall
from paxoskv.sim.engine.carrier import CallCarrier
from paxoskv.sim.engine.contention import Contention
from paxoskv.sim.engine.members import Members
from paxoskv.sim.engine.mode import Mode, State
from paxoskv.sim.engine.moves import Moves
from paxoskv.sim.engine.parameters import Configuration
from paxoskv.sim.engine.timeline import Timeline
from paxoskv.sim.engine.watchers import Watcher
from paxoskv.sim.workload import Request, Workload

# Liveness bounds after all faults are healed, in virtual seconds.
_PROBE_S_MAX: Final = 5.0
_CATCHING_UP_S_MAX: Final = 100.0
_PROBE_PAUSE_S: Final = 0.5
_REPAIR_S_MAX: Final = 120.0
_ANTI_ENTROPY_S: Final = 1300.0  # Extra time for two periodic anti-entropy passes at a sweep_pace of 1.
_IDLE_S_MAX: Final = 60.0
_LATE_S_MAX: Final = 1.0


class LivenessError(Exception):
    """A liveness bound was exceeded."""


class Liveness:
    """Requires a healed cluster to finish its moves, serve every key through every node, converge and go idle."""

    def __init__(
        self,
        timeline: Timeline,
        members: Members,
        configuration: Configuration,
        mode: Mode,
        carrier: CallCarrier,
        workload: Workload,
    ) -> None:
        self._timeline = timeline
        self._members = members
        self._replicas = members.present
        self._configuration = configuration
        self._mode = mode
        self._carrier = carrier
        self._workload = workload

    def check(self, moves: Moves, watchers: list[Watcher], blanks: Blanks) -> None:
        """Run the cluster until it is idle. Raises LivenessError if a step exceeds its bound."""
        self._wait_for_restarts()
        if not (lost := blanks.lost_keys(self._members.cluster_map)):
            try:
                self._check_all_keys(moves, watchers)
                return
            except LivenessError:
                # A move that was requested before the last rows were damaged may have begun only now.
                if not (lost := blanks.lost_keys(self._members.cluster_map)):
                    raise
        assert self._configuration.excess_blanks, f"the keys {lost} have more blanks than this run allows"
        blanks.marks["keys lost to blanks"] += len(lost)
        self._probe_others(lost, moves, watchers)

    def _probe_others(self, lost: list[bytes], moves: Moves, watchers: list[Watcher]) -> None:
        """Require the keys that are not `lost` to be available.

        Nothing is required while a move waits for a lost key, or if a transaction's outcome may be stored in one.
        """
        for watcher in watchers:
            watcher.stop()
        if self._configuration.transactions or (self._configuration.moves and not moves.is_settled()):
            return
        for key in [key for key in self._workload.keys if key not in lost]:
            for number in self._probed_nodes(key):
                self._probe_with(number, key, writes=False)
                self._probe_with(number, key, writes=True)

    def _check_all_keys(self, moves: Moves, watchers: list[Watcher]) -> None:
        if self._configuration.moves:
            self._wait_for_moves(moves)
        if self._configuration.blanks:
            self._wait_for_blanks()
        self._wait_for_watchers(watchers)
        if self._configuration.sweeps:
            self._wait_for_repair()
        members = set(self._members.cluster_map.ids)
        try:
            self._probe_all()
        except LivenessError:
            current = self._members.cluster_map
            if members <= set(current.ids).difference(current.move.leaving if current.move else ()):
                raise
            # A change that was requested during the faults has begun only now, and may have removed a probed node.
            self._wait_for_moves(moves)
            self._probe_all()
        self._wait_until_idle()

    def _probe_all(self) -> None:
        if self._configuration.transactions:
            self._probe_contention()
        if not self._configuration.distant_s:  # A healthy run has no faults to recover from.
            self._probe()

    def _wait_for_restarts(self) -> None:
        def all_nodes_up() -> bool:
            return all([replica.up for replica in self._replicas.values()])

        # `Timeline.run` tests its condition only after an action, so test it again in case none was due.
        if not self._timeline.run(self._timeline.now + 1.0, all_nodes_up) and not all_nodes_up():
            raise LivenessError("a node did not restart")
        # Let delayed frames that are still in flight arrive.
        self._timeline.run(self._timeline.now + _LATE_S_MAX)

    def _wait_for_moves(self, moves: Moves) -> None:
        """Wait until the last move has ended and its map has been stable for a while."""
        until = self._timeline.now + _CATCHING_UP_S_MAX
        while True:
            before = self._members.cluster_map
            self._timeline.run(self._timeline.now + _LATE_S_MAX)
            for replica in self._replicas.values():
                replica.disk.stop_slow_requests()
            if before is self._members.cluster_map and moves.is_settled():
                return
            if self._timeline.now >= until:
                epochs = {number: replica.durable_map_epoch() for number, replica in self._replicas.items()}
                raise LivenessError(f"the change to epoch {before.epoch} did not complete: {before.move}, {epochs}")

    def _wait_for_blanks(self) -> None:
        """Scrub every disk once, and wait until no node has a blank, without client traffic (H9)."""
        for replica in self._replicas.values():
            # With sweeps, the engine itself must find the blanks that an earlier incarnation has stored.
            disk = replica.disk
            replica.rewrite_rows(list(disk.unreadable) if self._configuration.sweeps else disk.blank_keys())
        until = self._timeline.now + _REPAIR_S_MAX
        while left := {number: keys for number, each in self._replicas.items() if (keys := each.blank_keys())}:
            if self._timeline.now >= until:
                raise LivenessError(f"(H9) these nodes keep blanks: {left}")
            for number in left:
                self._replicas[number].checkpoint()  # A dropped or purged record's row waits for a periodic one (J1).
            self._timeline.run(self._timeline.now + 0.25)

    def _wait_for_watchers(self, watchers: list[Watcher]) -> None:
        """Require every watcher to reach each key's final state, without any further write."""
        until = self._timeline.now + _CATCHING_UP_S_MAX
        for key in self._workload.keys:
            covering = [watcher for watcher in watchers if watcher.covers(key)]
            while covering:
                call = self._wait(self._ask(min(self._replicas), (operations.GET, key, None, None)))
                seen = {watcher.view.versions.get(key, 0) for watcher in covering}
                if call.outcome == OK and seen == {call.version}:
                    break
                if self._timeline.now >= until:
                    raise LivenessError(f"watchers of {key!r} stay at versions {sorted(seen)}, not {call.version}")
                self._timeline.run(self._timeline.now + _PROBE_PAUSE_S)
        for watcher in watchers:
            watcher.stop()

    def _wait_for_repair(self) -> None:
        """Wait for background repair to make the replicas converge, and for sweeps to remove all guards (X16).

        Client traffic would mask a missed repair.
        """
        until = self._timeline.now + _REPAIR_S_MAX + _ANTI_ENTROPY_S * self._configuration.sweep_pace
        while differs := self._leftover_guard() or self._difference(self._mode.content):
            if self._timeline.now >= until:
                raise LivenessError(f"without client traffic, {differs}")
            self._timeline.run(self._timeline.now + 0.25)

    def _probe_contention(self) -> None:
        """Require transactions and plain writes to succeed while others keep their keys busy (X13 to X15)."""
        replicas = self._members.cluster_map.replicas
        contention = Contention(self._timeline, self._configuration, self._carrier, self._workload, replicas)
        if starved := contention.run(list(self._replicas), _CATCHING_UP_S_MAX):
            raise LivenessError(f"after the faults {starved}")

    def _probe(self) -> None:
        """Read every key through every node, then write it through every node."""
        for key in self._workload.keys:
            for number in self._probed_nodes(key):
                self._probe_with(number, key, writes=False)
        for key in self._workload.keys:
            for number in self._probed_nodes(key):
                self._probe_with(number, key, writes=True)
        if self._configuration.scanners:
            for number in list(self._replicas):
                self._probe_scan(number)
        # Handoff entries may be dropped. Without anti-entropy, only its own reads are then sure to repair a replica.
        for key in self._workload.keys:
            replicas = self._members.cluster_map.range_of(key_slot(key)).nodes
            for number in sorted(replicas) if self._configuration.moves else list(self._replicas):
                self._probe_with(number, key, writes=False)

    def _probed_nodes(self, key: bytes) -> list[int]:
        """Return all nodes. To save time, return two in the large clusters of moves, and one with transactions."""
        nodes, configuration = list(self._replicas), self._configuration
        count = 1 if configuration.transactions else 2 if configuration.moves else 0
        return configuration.new_rng(f"probe {key!r}").choices(nodes, k=count) if count else nodes

    def _probe_with(self, number: int, key: bytes, writes: bool) -> None:
        get: Request = (operations.GET, key, None, None)
        # Written values must be unique, so each try draws its own write.
        call = self._retry(lambda: self._ask(number, self._workload.write(key) if writes else get))
        if call.outcome != OK or (call.status != operations.OK and not writes):
            name = operations.KIND_NAMES[call.request[0]]
            raise LivenessError(f"after the faults a {name} of {key!r} through node {number} ended as {call.outcome}")

    def _probe_scan(self, number: int) -> None:
        """Scan all keys through one node and check that every page makes progress."""
        start: bytes | None = b""
        while start is not None:
            call = self._retry(partial(self._ask_scan, number, start))
            if call.outcome != OK or call.page is None:
                raise LivenessError(
                    f"after the faults a scan from {start!r} through node {number} ended as {call.outcome}"
                )
            following = call.page.following
            assert following is None or following > start, f"a page that begins at {start!r} continues at {following!r}"
            start = following

    def _ask(self, number: int, request: Request) -> RecordedCall:
        return self._carrier.issue(self._carrier.new_process(0), number, request, _PROBE_S_MAX, may_resend=False)

    def _ask_scan(self, number: int, start: bytes) -> RecordedCall:
        return self._carrier.scan(self._carrier.new_process(0), number, ScanOperation(start, None, False), _PROBE_S_MAX)

    def _retry(self, ask: Callable[[], RecordedCall]) -> RecordedCall:
        call = self._wait(ask())
        # Bound the time rather than the attempts, because immediate rejections would use up attempts too quickly.
        until = self._timeline.now + _CATCHING_UP_S_MAX
        while call.outcome != OK and self._is_excused(call) and self._timeline.now < until:
            self._timeline.run(self._timeline.now + _PROBE_PAUSE_S)
            call = self._wait(ask())
        return call

    def _is_excused(self, call: RecordedCall) -> bool:
        """Whether a healthy cluster may fail this call."""
        if self._mode.leads is not None:
            return True  # Installing a snapshot can lose an operation's result, and a lagging node rejects clients.
        # The layer's own reads can use up a tiny limit, and the node then rejects a call without delay.
        is_rejected = call.finish is not None and call.finish < call.start + _PROBE_S_MAX / 2
        return is_rejected and self._configuration.transactions > 0

    def _wait(self, call: RecordedCall) -> RecordedCall:
        self._timeline.run(self._timeline.now + _PROBE_S_MAX + 1, lambda: not self._carrier.is_pending(call))
        return call

    def _wait_until_idle(self) -> None:
        """Wait until all engines and transaction layers are idle, and the replicas have converged without a guard."""
        engines = [replica.engine for replica in self._replicas.values() if replica.engine is not None]
        assert len(engines) == len(self._replicas)
        quiet = self._mode.quiet and not self._configuration.sweeps

        def is_idle() -> bool:
            return (
                all(
                    engine.health().operations_in_flight == 0 and (not quiet or engine.deadline() is None)
                    for engine in engines
                )
                and self._unsettled() is None
            )

        until = self._timeline.now + _IDLE_S_MAX
        while not is_idle():
            if self._timeline.now >= until:
                waits = [engine.deadline() is not None for engine in engines]
                raise LivenessError(
                    self._unsettled() or f"{_IDLE_S_MAX:.0f} s after the last call, nodes are not idle: {waits}"
                )
            self._timeline.run(min(until, self._timeline.now + 0.25))

    def _unsettled(self) -> str | None:
        """Describe a difference between replicas or a remnant of a transaction, or return None."""
        for number, replica in self._replicas.items():
            if replica.transactions.in_flight or replica.transactions.is_active:
                return f"the transaction layer of node {number} still has work: {replica.transactions.status()}"
        return self._difference(self._mode.state) or self._leftover_guard()

    def _leftover_guard(self) -> str | None:
        """Describe the first guard on any node, or return None."""
        for key in self._workload.keys if self._configuration.transactions else []:
            for number, replica in self._replicas.items():
                engine = replica.engine
                if engine is not None and (found := self._mode.guard(engine, replica.disk.records.get(key), key)):
                    return f"node {number} keeps a guard on {key!r}: {guard.decode(found)}"
        return None

    def _difference(self, state_of: State) -> str | None:
        """Describe the first key on which the replicas differ, or return None."""
        for key in self._workload.keys:
            states = {
                number: state_of(replica.engine, replica.disk.records.get(key), key)
                for number, replica in self._replicas.items()
                if replica.engine is not None
            }
            replicas = self._members.cluster_map.range_of(key_slot(key)).nodes
            for number in [number for number in states if number not in replicas]:
                del states[number]
                other = self._replicas[number]
                if other.engine is not None and self._mode.content(other.engine, other.disk.records.get(key), key):
                    return f"node {number} keeps {key!r}, which it does not replicate"
            if not self._configuration.sweeps:
                # Only anti-entropy proposes a value again for a replica that holds a higher, abandoned promise.
                everyone = list(states.values())
                states = {number: each for number, each in states.items() if not self._refuses(number, key, everyone)}
            if len(set(states.values())) > 1:
                found = {number: zlib.crc32(repr(state).encode()) for number, state in states.items()}
                return f"the replicas of {key!r} did not converge: {found}"
        return None

    def _refuses(self, number: int, key: bytes, states: list[object]) -> bool:
        replica = self._replicas[number]
        assert replica.engine is not None
        return self._mode.refuses(replica.engine, replica.disk.records.get(key), key, states)
