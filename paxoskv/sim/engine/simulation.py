"""One simulation run: connects a cluster to its clients and fault injector, and runs the two phases.

In the safety phase, clients issue operations while faults are injected, and their history must be linearizable. In the
liveness phase, all faults are healed. Every call must then complete, every key must be readable and writable through
every node, the replicas must converge, and the engines must go idle.
"""

import traceback
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final, NamedTuple

from paxoskv.core.cluster.map import ClusterMap
from paxoskv.core.rare_branches import branch_counts
from paxoskv.core.results import Result
from paxoskv.sim.engine.blanks import Blanks
from paxoskv.sim.engine.call import RecordedCall
from paxoskv.sim.engine.carrier import CallCarrier
from paxoskv.sim.engine.checkpoint_races import CheckpointRaces
from paxoskv.sim.engine.clients import Clients
from paxoskv.sim.engine.damage import Damage
from paxoskv.sim.engine.injector import Injector
from paxoskv.sim.engine.liveness import Liveness, LivenessError
from paxoskv.sim.engine.members import Members
from paxoskv.sim.engine.modes import mode_of
from paxoskv.sim.engine.moves import Moves
from paxoskv.sim.engine.network import Network
from paxoskv.sim.engine.parameters import Configuration
from paxoskv.sim.engine.replica import Replica
from paxoskv.sim.engine.replication import ReplicationCheck
from paxoskv.sim.engine.timeline import Timeline
from paxoskv.sim.engine.trace import Trace
from paxoskv.sim.engine.transaction_workload import TransactionWorkload
from paxoskv.sim.engine.watchers import start_watchers
from paxoskv.sim.workload import Workload

_LEADER_S_MAX: Final = 30.0


class Failure(NamedTuple):
    """A violated property.

    `kind` is assertion, exception, illegal (not linearizable), liveness, refinement or undecided (a history with
    transactions was too hard for the checker).
    """

    kind: str
    message: str


@dataclass(frozen=True, slots=True)
class Outcome:
    """The result of a simulation run, including its history."""

    configuration: Configuration
    failure: Failure | None
    calls: list[RecordedCall]
    outcomes: Counter[str]
    seconds: float
    """Elapsed virtual time."""
    steps: int
    frames: int
    crashes: int
    marks: Counter[str]
    """Coverage counters."""


class Simulation:
    """A simulated cluster with one configuration. Call `run` only once."""

    def __init__(self, configuration: Configuration, trace: Trace | None = None) -> None:
        self.configuration = configuration
        self.timeline = timeline = Timeline()
        self._trace = trace
        self._mode = mode = mode_of(configuration.mode)
        if trace is not None:
            trace.begin(timeline, configuration, mode)
        self._network = Network(timeline, configuration.new_rng("network"), configuration.wire, self._deliver, trace)
        self._network.on_part = self._deliver_part
        self._races = CheckpointRaces(timeline, configuration)
        self._members = members = Members(configuration, self._build)
        workload = Workload(
            configuration.workload,
            configuration.keys,
            configuration.reads,
            configuration.hot,
            configuration.new_rng("workload"),
        )
        self._moves = Moves(timeline, members, configuration)
        self._injector = Injector(timeline, members, configuration, mode, self._network, self._moves, trace)
        self._damage = Damage(members, configuration, mode)
        self._blanks = Blanks(timeline, members, configuration)
        self._moves.admit_map = self._blanks.admit_map
        self._carrier = carrier = CallCarrier(timeline, members, configuration, trace)
        transactions = TransactionWorkload(configuration, workload)
        self._clients = Clients(timeline, members, configuration, carrier, workload, transactions, self._on_operation)
        self._watchers = start_watchers(
            timeline, members, configuration, workload.keys, mode.leads is not None, carrier.record_event
        )
        self._liveness = Liveness(timeline, members, configuration, mode, carrier, workload)
        self._replication = ReplicationCheck(timeline, members, configuration, mode, workload.keys)

    def run(self) -> Outcome:
        """Run both phases. The caller checks the returned history for linearizability."""
        failure = None
        counts_before = self._branch_counts()
        try:
            self._run_workload()
            self._replication.finish()
            self._injector.heal()
            self._races.is_enabled = self._blanks.is_enabled = False
            if not self.configuration.may_diverge:
                self._liveness.check(self._moves, self._watchers, self._blanks)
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
        marks = self._coverage(counts_before)
        # It is no coverage counter, since it should stay at zero. Dropped messages may also explain a lack of progress.
        conflicts = marks.pop("conflicting_messages", 0)
        is_damaged = any(replica.disk.damaged for replica in self._members.everybody.values())
        if conflicts and not is_damaged and (failure is None or failure.kind == "liveness"):
            failure = Failure("assertion", "a message conflicts with its receiver's state, although no disk is damaged")
        specification = self._mode.specification
        if failure is None and specification is not None and specification.violation:
            failure = Failure("refinement", specification.violation)
        return Outcome(
            self.configuration,
            failure,
            self._carrier.calls,
            Counter(call.outcome for call in self._carrier.calls),
            self.timeline.now,
            self.timeline.steps,
            self._network.frames,
            sum(replica.crashes for replica in self._members.everybody.values()),
            marks,
        )

    def _branch_counts(self) -> dict[str, int]:
        counts = branch_counts(self.configuration.mode)
        return counts | branch_counts("transactions") if self.configuration.transactions else counts

    def _coverage(self, counts_before: dict[str, int]) -> Counter[str]:
        """Return all coverage counters, including those that are zero. `counts_before` is from before this run."""
        marks = self._injector.marks()
        marks.update({"frames lost": self._network.lost, "frames doubled": self._network.duplicated})
        marks.update({name: count - counts_before[name] for name, count in self._branch_counts().items()})
        marks.update(self._moves.marks)
        marks.update(self._damage.marks)
        marks.update(self._blanks.marks)
        marks.update(self._races.marks)
        marks.update(self._carrier.retries.marks)
        if self._mode.specification is not None:
            marks.update({f"reference: {name}": count for name, count in self._mode.specification.counts.items()})
        for replica in self._members.everybody.values():
            marks.update(replica.marks())
        return marks

    def _run_workload(self) -> None:
        members, mode = self._members, self._mode
        for replica in members.present.values():
            replica.start()
        is_led = mode.leads is None or self.timeline.run(_LEADER_S_MAX, lambda: members.leader(mode) is not None)
        # Commits that stall for longer than the election timeout are a fault, which ends with the others.
        if not is_led and not self.configuration.commit_stall_s:
            raise LivenessError("no leader was elected in a fault-free cluster")
        self._replication.start(self._network)
        self._clients.start()
        bound = self.configuration.operations * (self.configuration.timeout_s_max + 1.0)
        if not self.timeline.run(self.timeline.now + bound, self._clients.have_finished):
            raise LivenessError(f"{self._carrier.pending_count} calls neither completed nor timed out in {bound:.0f} s")

    def _on_operation(self, number: int, origin: int) -> None:
        self._injector.on_operation(number, origin)
        self._damage.on_operation()
        self._blanks.on_operation()

    def _build(self, number: int) -> Replica:
        replica = Replica(
            number,
            self.configuration,
            self._mode,
            self.timeline,
            self._network,
            self.configuration.new_rng(f"node {number}"),
            self._trace,
        )
        stalls = self.configuration.new_rng(f"stalls {number}")
        replica.disk.commit_stalls = (stalls.choice((0.0, 0.05, 0.3, 1.0, 1.0)), self.configuration.commit_stall_s)
        replica.disk.trim_stalls = (stalls.choice((0.1, 1.0)), self.configuration.trim_stall_s)
        replica.on_answer = self._answered
        replica.on_crash = self._crashed
        replica.on_elected = self._elected
        replica.on_map = self._installed
        replica.on_row = self._races.on_row
        return replica

    # The nodes are built before the components that handle their events.

    def _answered(self, reply: RecordedCall | Callable[[Result], None], result: Result) -> None:
        self._carrier.node_answered(reply, result)

    def _crashed(self, replica: Replica) -> None:
        self._carrier.node_crashed(replica.number)
        self._blanks.on_crash(replica)

    def _elected(self) -> None:
        self._injector.on_election()

    def _installed(self, cluster_map: ClusterMap) -> None:
        self._moves.observe(cluster_map)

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


def _location(frame: traceback.FrameSummary) -> str:
    return f"{frame.name}, {frame.filename.split('/')[-1]}:{frame.lineno}"
