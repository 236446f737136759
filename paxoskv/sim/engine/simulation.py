"""One simulation run: a cluster, its clients, fault injection and liveness checks.

In the safety phase, clients issue operations while faults are injected, and their history must be linearizable. In the
liveness phase, all faults are healed. Every call must then complete, every key must be readable and writable through
every node, the replicas must converge, and the engines must go idle.
"""

import random
import traceback
import zlib
from collections import Counter, deque
from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import partial
from typing import Final, NamedTuple

from paxoskv.core import errors, operations
from paxoskv.core.cluster.map import ClusterMap
from paxoskv.core.operations import Argument, Operation
from paxoskv.core.probes import probe_counts
from paxoskv.core.results import Result
from paxoskv.core.scan import Item, ScanOperation, after
from paxoskv.core.slots import key_slot
from paxoskv.sim.engine import configuration as configurations
from paxoskv.sim.engine.configuration import Configuration, Fault
from paxoskv.sim.engine.members import Members
from paxoskv.sim.engine.mode import State
from paxoskv.sim.engine.modes import mode_of
from paxoskv.sim.engine.moves import Moves
from paxoskv.sim.engine.network import Network
from paxoskv.sim.engine.replica import Replica
from paxoskv.sim.engine.retries import RetryableCall, RetryingClients
from paxoskv.sim.engine.timeline import Timeline
from paxoskv.sim.engine.trace import Trace
from paxoskv.sim.engine.watchers import Watcher, WatchHost
from paxoskv.sim.workload import Request, Workload

OK: Final = "ok"
FAILED: Final = "failed"
UNKNOWN: Final = "unknown"

_CLIENT_DELAY_S: Final = 0.0001
_LIFETIMES_MS: Final = (0, 1, 3, 10, 50, 1000)
# How long a client waits beyond the timeout that it sent to the node.
_CLIENT_GRACE_S: Final = 0.1
# Liveness bounds after all faults are healed, in virtual seconds.
_PROBE_S_MAX: Final = 5.0
_CATCHING_UP_S_MAX: Final = 100.0
_PROBE_PAUSE_S: Final = 0.5
_REPAIR_S_MAX: Final = 120.0
_ANTI_ENTROPY_S: Final = 1300.0  # Extra time for two periodic anti-entropy passes at a sweep_pace of 1.
_IDLE_S_MAX: Final = 60.0
_LATE_S_MAX: Final = 1.0
_LEADER_S_MAX: Final = 30.0


@dataclass(slots=True, eq=False)
class Call:
    """One client request and its outcome."""

    process: int
    """Process id in the history. A client takes a new one after an unknown outcome."""
    node: int
    request: Request
    start: float
    finish: float | None = None
    """Completion time, or None while the outcome is unknown."""
    outcome: str = UNKNOWN
    status: int = -1
    value: Argument = None
    version: int = 0
    lifetime_ms: int | None = None
    """Time to live of a put, measured by the coordinator's clock. None means no expiry."""
    page: ScanOperation | None = None
    """A scan's range and results. Its `request` is recorded as a get of the start key."""
    is_retryable: bool = False
    """Whether the write has an operation id. `node` then receives only its first copy."""


class Failure(NamedTuple):
    """A violated property. `kind` is assertion, exception, illegal (not linearizable) or liveness."""

    kind: str
    message: str


@dataclass(frozen=True, slots=True)
class Outcome:
    """The result of a simulation run, including its history."""

    configuration: Configuration
    failure: Failure | None
    calls: list[Call]
    outcomes: Counter[str]
    seconds: float
    """Elapsed virtual time."""
    steps: int
    frames: int
    crashes: int
    marks: Counter[str]
    """Coverage counters."""


@dataclass(slots=True, eq=False)
class _Injection:
    """The state of an injected fault."""

    fault: Fault
    peers: list[Replica]
    """The node's peers at the time of injection."""
    over: bool = False
    cut: bool = False
    """Whether a flapping link is currently cut."""


class LivenessError(Exception):
    """A liveness bound was exceeded."""


class Simulation:
    """A simulated cluster with one configuration. Call `run` only once."""

    def __init__(self, configuration: Configuration, trace: Trace | None = None) -> None:
        self.configuration = configuration
        self.timeline = Timeline()
        self.calls: list[Call] = []
        self._trace = trace
        self._mode = mode_of(configuration.mode)
        if trace is not None:
            trace.begin(self.timeline, configuration, self._mode)
        self._network = Network(self.timeline, self._rng("network"), configuration.wire, self._deliver, trace)
        self._network.on_part = self._deliver_part
        self._members = Members(configuration, self._build)
        self._moves = Moves(self.timeline, self._members, configuration)
        self._retries = RetryingClients(self.timeline, self._members, configuration)
        self._replicas = self._members.present
        self._workload = Workload(
            configuration.workload,
            configuration.keys,
            configuration.reads,
            configuration.hot,
            self._rng("workload"),
        )
        self._lifetimes = self._rng("lifetimes")
        self._ends = self._rng("scan ends")
        self._faults: dict[int, list[Fault]] = {}
        self._at_elections = deque(f for f in configuration.faults if f.operation == configurations.AT_ELECTION)
        for fault in configuration.faults:
            self._faults.setdefault(fault.operation, []).append(fault)
        self._injections: list[_Injection] = []
        self._healing = False
        self._issued = 0
        self._processes = configuration.clients + configuration.scanners
        self._waiting: dict[int, Call] = {}
        """The pending call of each process."""
        self.finished = 0
        """Number of clients that have finished."""
        self._clients: list[_Client] = [_Client(self, number) for number in range(configuration.clients)]
        self._clients += [_Scanner(self, configuration.clients + number) for number in range(configuration.scanners)]
        self._watch_hosts: dict[int, WatchHost] = {}
        self._watchers = [self._build_watcher(number) for number in range(configuration.watchers)]

    def _build(self, number: int) -> Replica:
        replica = Replica(
            number,
            self.configuration,
            self._mode,
            self.timeline,
            self._network,
            self._rng(f"node {number}"),
            self._trace,
        )
        stalls = self._rng(f"stalls {number}")
        replica.disk.commit_stalls = (stalls.choice((0.0, 0.05, 0.3, 1.0, 1.0)), self.configuration.commit_stall_s)
        replica.disk.trim_stalls = (stalls.choice((0.1, 1.0)), self.configuration.trim_stall_s)
        replica.on_answer = self._answered
        replica.on_crash = self._crashed
        replica.on_elected = self._elected
        replica.on_map = self._installed
        return replica

    def _installed(self, cluster_map: ClusterMap) -> None:
        self._moves.observe(cluster_map)

    def _rng(self, part: str) -> random.Random:
        return random.Random(f"{self.configuration.seed} {part}")

    def run(self) -> Outcome:
        """Run both phases. The caller checks the returned history for linearizability."""
        failure = None
        probed = probe_counts(self.configuration.mode)
        try:
            self._run_workload()
            self._heal()
            if self.configuration.moves:
                self._wait_for_moves()
            self._wait_for_watchers()
            if self.configuration.sweeps:
                self._wait_for_repair()
            self._probe()
            self._wait_until_idle()
        # Each handler uses a different variable because mypyc allows only one type per variable.
        except LivenessError as timeout:
            failure = Failure("liveness", str(timeout))
        except AssertionError as violation:
            frame = traceback.extract_tb(violation.__traceback__)[-1]
            failure = Failure("assertion", f"{violation or frame.line} ({_location(frame)})")
        except Exception as error:
            # Engines must not raise: a real node would crash, possibly again after every restart.
            frame = traceback.extract_tb(error.__traceback__)[-1]
            failure = Failure("exception", f"{type(error).__name__}: {error} ({_location(frame)})")
        return Outcome(
            self.configuration,
            failure,
            self.calls,
            Counter(call.outcome for call in self.calls),
            self.timeline.now,
            self.timeline.steps,
            self._network.frames,
            sum(replica.crashes for replica in self._members.everybody.values()),
            self._coverage(probed),
        )

    def _coverage(self, probed: dict[str, int]) -> Counter[str]:
        """Return all coverage counters, including those that are zero. `probed` has the counts before this run."""
        kinds = configurations.fault_kinds(self.configuration.mode)
        marks: Counter[str] = Counter({f"fault {kind}": 0 for kind in kinds})
        marks.update(f"fault {injection.fault.kind}" for injection in self._injections)
        marks.update({"frames lost": self._network.lost, "frames doubled": self._network.duplicated})
        marks.update({name: count - probed[name] for name, count in probe_counts(self.configuration.mode).items()})
        marks.update(self._moves.marks)
        marks.update(self._retries.marks)
        for replica in self._members.everybody.values():
            marks.update(replica.marks())
        return marks

    # Safety phase.

    def _run_workload(self) -> None:
        for replica in self._replicas.values():
            replica.start()
        if self._mode.leads is not None and not self.timeline.run(_LEADER_S_MAX, lambda: self._leader() is not None):
            raise LivenessError("no leader was elected in a fault-free cluster")
        for client in self._clients:
            client.begin()
        bound = self.configuration.operations * (self.configuration.timeout_s_max + 1.0)
        clients = len(self._clients)
        if not self.timeline.run(self.timeline.now + bound, lambda: self.finished == clients):
            raise LivenessError(f"{len(self._waiting)} calls neither completed nor timed out in {bound:.0f} s")

    def take_request(self) -> Request | None:
        """Return the workload's next request, or None once all operations have been issued."""
        return self._workload.draw() if self.claim_operation() else None

    def claim_operation(self) -> bool:
        """Claim the next operation number and schedule its faults. Returns False if none is left."""
        if self._issued >= self.configuration.operations:
            return False
        for fault in self._faults.get(self._issued, ()):
            self.timeline.after(fault.delay_s, self._inject, fault)
        self._issued += 1
        return True

    def choose(self, client: "_Client") -> int:
        """Choose the node for a client's next operation."""
        stays = client.node and client.rng.random() < self.configuration.sticky
        if stays and client.node in self._replicas and self._replicas[client.node].up:
            return client.node
        up = [number for number, replica in self._replicas.items() if replica.up]
        return client.rng.choice(up or list(self._replicas))

    def issue(self, process: int, node: int, request: Request, timeout_s: float) -> Call:
        """Send a request to a node and record the call."""
        call = Call(process, node, request, self.timeline.now)
        if request[0] == operations.PUT and self._lifetimes.random() < self.configuration.expiring:
            call.lifetime_ms = self._lifetimes.choice(_LIFETIMES_MS)
        call.is_retryable = not self._healing and self._retries.selects(request)
        return self._send(call, Operation(*request, reply=call), timeout_s)

    def scan(self, process: int, node: int, start: bytes, keys_only: bool, limit: int | None, timeout_s: float) -> Call:
        """Request the scan page that begins at `start`."""
        call = Call(process, node, (operations.GET, start, None, None), self.timeline.now)
        call.page = ScanOperation(start, self._draw_end(start), keys_only, reply=call, limit=limit)
        return self._send(call, call.page, timeout_s)

    def _draw_end(self, start: bytes) -> bytes | None:
        """Return no end key, or one at or just after a key of the workload."""
        if self._healing or self._ends.random() >= self.configuration.scan_ends:
            return None
        ends = [end for key in self._workload.keys for end in (key, after(key)) if end > start]
        return self._ends.choice(ends) if ends else None

    def _send(self, call: Call, operation: Operation, timeout_s: float) -> Call:
        process, node = call.process, call.node
        self.calls.append(call)
        self._waiting[process] = call
        if self._trace is not None:
            self._trace.called(call)

        def arrive() -> None:
            replica = self._members.everybody[node]
            operation.deadline = replica.clock() + timeout_s
            if call.lifetime_ms is not None:
                operation.expiry = replica.wall_ms() + call.lifetime_ms
            if not replica.submit(operation):
                self._complete(call, FAILED)

        if call.is_retryable:
            finish = partial(self._record_result, call)
            self._retries.issue(RetryableCall(call.request, call.lifetime_ms, call.start + timeout_s, finish), node)
        else:
            self.timeline.after(_CLIENT_DELAY_S, arrive)
        self.timeline.after(timeout_s + _CLIENT_GRACE_S, lambda: self._complete(call, UNKNOWN))
        return call

    def _answered(self, reply: Call | Callable[[Result], None], result: Result) -> None:
        if isinstance(reply, Call):
            self.timeline.after(_CLIENT_DELAY_S, self._record_result, reply, result)
        else:
            reply(result)

    def _record_result(self, call: Call, result: Result) -> None:
        if self._waiting.get(call.process) is not call:
            return
        if result.status < operations.ERROR_STATUS_MIN:
            call.status, call.value, call.version = result.status, result.value, result.version
            if call.page is None:
                self._workload.saw(call.request[1], *_seen(call))
            self._complete(call, OK)
        elif errors.BY_STATUS[result.status].definite:
            self._complete(call, FAILED)
        else:
            self._complete(call, UNKNOWN)

    def _crashed(self, replica: Replica) -> None:
        self._retries.node_crashed(replica.number)
        # The client cannot tell whether its request or the response was lost.
        for call in list(self._waiting.values()):
            if call.node == replica.number and not call.is_retryable:
                self.timeline.after(_CLIENT_DELAY_S, self._complete, call, UNKNOWN)

    def _complete(self, call: Call, outcome: str) -> None:
        if self._waiting.get(call.process) is not call:
            return
        del self._waiting[call.process]
        call.outcome = outcome
        if outcome != UNKNOWN:
            call.finish = self.timeline.now
        if self._trace is not None:
            self._trace.completed(call)
        client = self._clients[call.process % len(self._clients)]
        client.completed(outcome)

    def new_process(self, client: int) -> int:
        """Allocate a new process id for a client whose last call has an unknown outcome."""
        self._processes += len(self._clients)
        return self._processes + client

    def _deliver(self, identifier: int, source: int, target: int, frame: bytes) -> None:
        taken = self._members.everybody[target].deliver(source, frame)
        if self._trace is not None:
            if taken:
                self._trace.received(identifier, source, target)
            else:
                self._trace.dropped(
                    identifier, source, target, "stale" if self._members.everybody[target].up else "down"
                )

    def _deliver_part(self, source: int, target: int) -> None:
        self._members.everybody[target].receive_partial_frame(source)

    # Watchers.

    def _build_watcher(self, number: int) -> Watcher:
        rng = self._rng(f"watcher {number}")
        interest = rng.choice(((b"", True), (rng.choice(self._workload.keys), False)))
        return Watcher(interest, self.timeline, rng, self._watch_host, self._record_event)

    def _watch_host(self, rng: random.Random) -> WatchHost | None:
        replica = rng.choice(list(self._replicas.values()))
        if not replica.up:
            return None
        host = self._watch_hosts.get(replica.number)
        if host is None or not host.is_alive:
            host = self._watch_hosts[replica.number] = WatchHost(replica, self._mode.leads is not None)
        return host

    def _record_event(self, node: int, event: Item, start: float) -> None:
        request: Request = (operations.GET, event.key, None, None)
        call = Call(self.new_process(0), node, request, start, self.timeline.now, OK, operations.OK)
        call.value, call.version = event.value, event.version
        self.calls.append(call)
        if self._trace is not None:
            self._trace.called(call)
            self._trace.completed(call)

    def _wait_for_watchers(self) -> None:
        """Require every watcher to reach each key's final state, without any further write."""
        until = self.timeline.now + _CATCHING_UP_S_MAX
        for key in self._workload.keys:
            watchers = [watcher for watcher in self._watchers if watcher.covers(key)]
            while watchers:
                call = self._wait(self._ask(min(self._replicas), (operations.GET, key, None, None)))
                seen = {watcher.view.versions.get(key, 0) for watcher in watchers}
                if call.outcome == OK and seen == {call.version}:
                    break
                if self.timeline.now >= until:
                    raise LivenessError(f"watchers of {key!r} stay at versions {sorted(seen)}, not {call.version}")
                self.timeline.run(self.timeline.now + _PROBE_PAUSE_S)
        for watcher in self._watchers:
            watcher.stop()

    # Faults.

    def _leader(self) -> Replica | None:
        """Return a node that considers itself the leader, if any."""
        leads = self._mode.leads
        if leads is not None:
            for replica in self._replicas.values():
                if replica.engine is not None and leads(replica.engine):
                    return replica
        return None

    def _elected(self) -> None:
        if self._issued and self._at_elections:
            fault = self._at_elections.popleft()
            if fault.kind == configurations.CRASH_IN_TURN and not fault.delay_s:
                self._inject(fault)
                return
            self.timeline.after(fault.delay_s, lambda: self._inject(fault))

    def _inject(self, fault: Fault) -> None:
        if self._healing:
            return
        node, peer = self._members.now(fault.node), self._members.now(fault.peer)
        if fault.node == configurations.LEADER:
            leader = self._leader()
            node = peer if leader is None else leader.number
            if peer == node:
                # A link needs two distinct ends, so use the next node as the peer.
                numbers = sorted(self._replicas)
                peer = numbers[(numbers.index(node) + 1) % len(numbers)]
        fault = replace(fault, node=node, peer=peer)
        injection = _Injection(fault, list(self._members.everybody[node].peers.values()))
        self._injections.append(injection)
        if self._trace is not None:
            self._trace.fault(fault, begins=True)
        self._toggle(injection, True)
        self.timeline.after(fault.lasts_s, lambda: self._end(injection))

    def _end(self, injection: _Injection) -> None:
        if not injection.over:
            injection.over = True
            if self._trace is not None:
                self._trace.fault(injection.fault, begins=False)
            self._toggle(injection, False)

    def _toggle(self, injection: _Injection, begins: bool) -> None:
        fault = injection.fault
        replica = self._members.everybody[fault.node]
        link = self._network.link(fault.node, fault.peer)
        sign = 1 if begins else -1
        kind = fault.kind
        if kind == configurations.CRASH:
            replica.keep_down() if begins else replica.let_up()
        elif kind == configurations.CRASH_IN_TURN:
            replica.die_after = int(fault.amount * 1000) if begins else None
        elif kind == configurations.PAUSE:
            replica.pause() if begins else replica.resume()
        elif kind == configurations.PARTITION:
            for other in injection.peers:
                self._cut(replica, other, begins, both=True)
        elif kind == configurations.CUT_ONE_WAY:
            self._cut(replica, self._members.everybody[fault.peer], begins, both=False)
        elif kind == configurations.FLAP:
            self._flap(injection)
        elif kind == configurations.SLOW_LINK:
            link.slow_s += sign * fault.amount * (0.02 + self.configuration.election_s)
        elif kind == configurations.LOSSY_LINK:
            link.loss += sign * fault.amount
        elif kind == configurations.DISK_STALL:
            replica.disk.stall() if begins else replica.disk.resume()
        elif kind == configurations.DISK_FULL:
            replica.disk.fill() if begins else replica.disk.make_room()
        elif kind == configurations.DISK_FAILURE:
            replica.disk.fail_next = begins
        elif kind == configurations.MOVE:
            if begins:
                self._moves.request(fault.node)
        elif kind == configurations.TRANSFER:
            leader = self._leader()
            if begins and leader is not None:
                leader.command("raft-transfer", fault.peer)
        elif begins:
            assert kind == configurations.CLOCK_JUMP
            replica.jump(fault.amount * 10)
            replica.jump_wall(fault.amount - 0.5)

    def _flap(self, injection: _Injection) -> None:
        """Toggle a link about twenty times and leave it connected."""
        if injection.over and not injection.cut:
            return
        injection.cut = not injection.cut
        fault = injection.fault
        everybody = self._members.everybody
        self._cut(everybody[fault.node], everybody[fault.peer], injection.cut, both=True)
        if not injection.over:
            self.timeline.after(fault.lasts_s / 20, lambda: None if injection.over else self._flap(injection))

    def _cut(self, replica: Replica, other: Replica, begins: bool, both: bool) -> None:
        """Cut or restore a link in one or both directions, and notify the sender."""
        for source, target in ((replica, other), (other, replica))[: 2 if both else 1]:
            if source is target:
                continue
            self._network.link(source.number, target.number).cuts += 1 if begins else -1
            if begins:
                source.disconnected(target)
            elif not self._network.link(source.number, target.number).cuts:
                source.connected(target)

    def _heal(self) -> None:
        """End every fault and wait for all nodes to restart."""
        self._healing = True
        self._moves.enabled = False
        for injection in self._injections:
            self._end(injection)
        self._network.heal()
        for replica in self._replicas.values():
            replica.die_after = None
            replica.disk.fail_next = False
            replica.disk.stop_slow_requests()
            for other in replica.peers.values():
                replica.connected(other)

        def all_nodes_up() -> bool:
            return all([replica.up for replica in self._replicas.values()])

        # `Timeline.run` tests its condition only after an action, so test it again in case none was due.
        if not self.timeline.run(self.timeline.now + 1.0, all_nodes_up) and not all_nodes_up():
            raise LivenessError("a node did not restart")
        # Let delayed frames that are still in flight arrive.
        self.timeline.run(self.timeline.now + _LATE_S_MAX)

    # Liveness phase.

    def _wait_for_moves(self) -> None:
        """Wait until the last move has ended and its map has been stable for a while."""
        until = self.timeline.now + _CATCHING_UP_S_MAX
        while True:
            before = self._members.cluster_map
            self.timeline.run(self.timeline.now + _LATE_S_MAX)
            for replica in self._replicas.values():
                replica.disk.stop_slow_requests()
            if before is self._members.cluster_map and self._moves.is_settled():
                return
            if self.timeline.now >= until:
                epochs = {number: replica.durable_map_epoch() for number, replica in self._replicas.items()}
                raise LivenessError(f"the change to epoch {before.epoch} did not complete: {before.move}, {epochs}")

    def _wait_for_repair(self) -> None:
        """Wait for background repair to make the replicas converge. Client traffic would mask a missed repair."""
        until = self.timeline.now + _REPAIR_S_MAX + _ANTI_ENTROPY_S * self.configuration.sweep_pace
        while differs := self._difference(self._mode.content):
            if self.timeline.now >= until:
                raise LivenessError(f"without client traffic, {differs}")
            self.timeline.run(self.timeline.now + 0.25)

    def _probe(self) -> None:
        """Read every key through every node, then write it through every node."""
        for key in self._workload.keys:
            for number in self._probed_nodes(key):
                self._probe_with(number, (operations.GET, key, None, None))
        for key in self._workload.keys:
            for number in self._probed_nodes(key):
                self._probe_with(number, self._workload.write(key))
        if self.configuration.scanners:
            for number in self._replicas:
                self._probe_scan(number)
        # Hints may be dropped. Without anti-entropy, a replica is then sure to be repaired only by its own reads.
        for key in self._workload.keys:
            replicas = self._members.cluster_map.range_of(key_slot(key)).nodes
            for number in sorted(replicas) if self.configuration.moves else self._probed_nodes(key):
                self._probe_with(number, (operations.GET, key, None, None))

    def _probed_nodes(self, key: bytes) -> list[int]:
        """Return all nodes or, since clusters with moves are large, two for each key."""
        nodes = list(self._replicas)
        return self._rng(f"probe {key!r}").choices(nodes, k=2) if self.configuration.moves else nodes

    def _probe_with(self, number: int, request: Request) -> None:
        call = self._retry(partial(self._ask, number, request))
        if call.outcome != OK or (call.status != operations.OK and request[0] == operations.GET):
            name = operations.KIND_NAMES[request[0]]
            raise LivenessError(
                f"after the faults a {name} of {request[1]!r} through node {number} ended as {call.outcome}"
            )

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

    def _ask(self, number: int, request: Request) -> Call:
        return self.issue(self.new_process(0), number, request, _PROBE_S_MAX)

    def _ask_scan(self, number: int, start: bytes) -> Call:
        return self.scan(self.new_process(0), number, start, False, None, _PROBE_S_MAX)

    def _retry(self, ask: Callable[[], Call]) -> Call:
        # Raft probes are retried: installing a snapshot can lose an operation's result, and a lagging node rejects
        # clients.
        call = self._wait(ask())
        # Bound the time rather than the attempts, because immediate rejections would use up attempts too quickly.
        until = self.timeline.now + _CATCHING_UP_S_MAX
        while call.outcome != OK and self._mode.leads is not None and self.timeline.now < until:
            self.timeline.run(self.timeline.now + _PROBE_PAUSE_S)
            call = self._wait(ask())
        return call

    def _wait(self, call: Call) -> Call:
        self.timeline.run(self.timeline.now + _PROBE_S_MAX + 1, lambda: self._waiting.get(call.process) is not call)
        return call

    def _wait_until_idle(self) -> None:
        """Wait until all engines are idle and the replicas have converged."""
        engines = [replica.engine for replica in self._replicas.values() if replica.engine is not None]
        assert len(engines) == len(self._replicas)
        quiet = self._mode.quiet and not self.configuration.sweeps

        def is_idle() -> bool:
            return (
                all(
                    engine.health().operations_in_flight == 0 and (not quiet or engine.deadline() is None)
                    for engine in engines
                )
                and self._difference(self._mode.state) is None
            )

        until = self.timeline.now + _IDLE_S_MAX
        while not is_idle():
            if self.timeline.now >= until:
                waits = [engine.deadline() is not None for engine in engines]
                raise LivenessError(
                    self._difference(self._mode.state)
                    or f"{_IDLE_S_MAX:.0f} s after the last call, nodes are not idle: {waits}"
                )
            self.timeline.run(min(until, self.timeline.now + 0.25))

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
            if len(set(states.values())) > 1:
                found = {number: zlib.crc32(repr(state).encode()) for number, state in states.items()}
                return f"the replicas of {key!r} did not converge: {found}"
        return None


class _Client:
    """A closed-loop client with a random think time between requests."""

    def __init__(self, simulation: Simulation, number: int) -> None:
        self.node = 0
        self.finished = False
        self.rng = random.Random(f"{simulation.configuration.seed} client {number}")
        self._simulation = simulation
        self._number = number
        self._process = number

    def begin(self) -> None:
        """Schedule the first request after a short random delay."""
        self._simulation.timeline.after(self.rng.uniform(0, 0.001), self._ask)

    def _ask(self) -> None:
        simulation = self._simulation
        request = simulation.take_request()
        if request is None:
            self._finish()
            return
        configuration = simulation.configuration
        self.node = simulation.choose(self)
        timeout_s = self.rng.uniform(configuration.timeout_s_min, configuration.timeout_s_max)
        simulation.issue(self._process, self.node, request, timeout_s)

    def _finish(self) -> None:
        self.finished = True
        self._simulation.finished += 1

    def completed(self, outcome: str) -> None:
        """Handle a call's outcome and schedule the next request."""
        if outcome == UNKNOWN:
            self._process = self._simulation.new_process(self._number)
        if not self.finished:
            pause = self.rng.uniform(0, 2 * self._simulation.configuration.think_s)
            self._simulation.timeline.after(pause if outcome == OK else pause + 0.002, self._ask)


class _Scanner(_Client):
    """A client that repeatedly scans all keys, choosing a node for each page."""

    def __init__(self, simulation: Simulation, number: int) -> None:
        super().__init__(simulation, number)
        self._call: Call | None = None
        self._start = b""

    def _ask(self) -> None:
        simulation = self._simulation
        if not simulation.claim_operation():
            self._finish()
            return
        configuration = simulation.configuration
        self.node = simulation.choose(self)
        timeout_s = self.rng.uniform(configuration.timeout_s_min, configuration.timeout_s_max)
        keys_only = self.rng.random() < 0.2
        limit = self.rng.choice((None, None, 1, 3))
        self._call = simulation.scan(self._process, self.node, self._start, keys_only, limit, timeout_s)

    def completed(self, outcome: str) -> None:
        assert self._call is not None
        page = self._call.page
        if outcome == OK and page is not None:
            assert page.following is None or page.following > self._start, "a scan must make progress"
            self._start = page.following or page.end or b""
        super().completed(outcome)


def _seen(call: Call) -> tuple[bytes | None, int]:
    """Return the key's value and version, as far as the call's result reveals them."""
    kind, _, argument, _ = call.request
    if call.status == operations.OK and kind in (operations.PUT, operations.CAS, operations.SWAP):
        assert isinstance(argument, bytes)
        return argument, call.version
    if call.status == operations.OK and kind == operations.INCR:
        return b"%d" % int(call.value or 0), call.version
    if kind == operations.APPEND or not (call.value is None or isinstance(call.value, bytes)):
        return None, call.version
    return call.value, call.version


def _location(frame: traceback.FrameSummary) -> str:
    return f"{frame.name}, {frame.filename.split('/')[-1]}:{frame.lineno}"
