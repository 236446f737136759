"""Injects the scheduled faults of a simulation run, and heals them."""

from collections import Counter, deque
from dataclasses import dataclass, replace

from paxoskv.sim.engine import faults
from paxoskv.sim.engine.fault_schedule import fault_kinds
from paxoskv.sim.engine.faults import Fault
from paxoskv.sim.engine.members import Members
from paxoskv.sim.engine.mode import Mode
from paxoskv.sim.engine.moves import Moves
from paxoskv.sim.engine.network import Network
from paxoskv.sim.engine.parameters import Configuration
from paxoskv.sim.engine.replica import Replica
from paxoskv.sim.engine.timeline import Timeline
from paxoskv.sim.engine.trace import Trace


@dataclass(slots=True, eq=False)
class _Injection:
    """The state of an injected fault."""

    fault: Fault
    peers: list[Replica]
    """The node's peers at the time of injection."""
    over: bool = False
    cut: bool = False
    """Whether a flapping link is currently cut."""


class Injector:
    """Starts each fault at its operation, election or take-over, and ends it after its duration."""

    def __init__(
        self,
        timeline: Timeline,
        members: Members,
        configuration: Configuration,
        mode: Mode,
        network: Network,
        moves: Moves,
        trace: Trace | None,
    ) -> None:
        self._timeline = timeline
        self._members = members
        self._replicas = members.present
        self._configuration = configuration
        self._mode = mode
        self._network = network
        self._moves = moves
        self._trace = trace
        self._by_operation: dict[int, list[Fault]] = {}
        for fault in configuration.faults:
            self._by_operation.setdefault(fault.operation, []).append(fault)
        self._at_elections = deque(self._by_operation.pop(faults.AT_ELECTION, []))
        self._at_take_over: list[Fault] = []
        self._injections: list[_Injection] = []
        self._has_workload_begun = False
        self._is_healed = False

    def marks(self) -> Counter[str]:
        """Return the number of injected faults of each kind, including those that are zero."""
        marks: Counter[str] = Counter({f"fault {kind}": 0 for kind in fault_kinds(self._configuration.mode)})
        marks.update(f"fault {injection.fault.kind}" for injection in self._injections)
        return marks

    def on_operation(self, number: int, origin: int) -> None:
        """Schedule the faults of the operation that is about to be sent to node `origin`."""
        self._has_workload_begun = True
        for fault in self._by_operation.get(number, ()):
            if fault.awaits_take_over:
                self._at_take_over.append(fault)
                for replica in self._replicas.values():
                    replica.on_take_over = self._on_take_over
            elif fault.node == faults.ORIGIN:
                self._timeline.after(fault.delay_s, self._begin, replace(fault, node=origin, peer=origin))
            else:
                self._timeline.after(fault.delay_s, self._inject, fault)

    def _on_take_over(self, sender: int, recipients: list[int]) -> None:
        """Schedule the faults that wait for a take-over, at the nodes that have their roles in this one."""
        waiting, self._at_take_over = self._at_take_over, []
        for replica in self._members.everybody.values():
            replica.on_take_over = None
        roles = [node for node in dict.fromkeys((sender, *recipients, *self._replicas)) if node in self._replicas]
        for fault in waiting:
            aimed = replace(fault, node=roles[(fault.node - 1) % len(roles)], peer=roles[(fault.peer - 1) % len(roles)])
            if fault.delay_s:
                self._timeline.after(fault.delay_s, self._begin, aimed)
            else:
                assert fault.kind != faults.CRASH, "a node cannot crash inside its own iteration"
                self._begin(aimed)

    def on_election(self) -> None:
        """Schedule the next fault that waits for an election."""
        if self._has_workload_begun and self._at_elections:
            fault = self._at_elections.popleft()
            if fault.kind == faults.CRASH_IN_TURN and not fault.delay_s:
                self._inject(fault)
                return
            self._timeline.after(fault.delay_s, lambda: self._inject(fault))

    def heal(self) -> None:
        """End every fault, and inject no more."""
        self._is_healed = True
        self._moves.enabled = False
        for injection in self._injections:
            self._end(injection)
        self._network.heal()
        for replica in self._replicas.values():
            replica.die_after, replica.group_crashes = None, 0.0
            replica.disk.fail_next = False
            replica.disk.stop_slow_requests()
            for other in replica.peers.values():
                replica.connected(other)

    def _inject(self, fault: Fault) -> None:
        node, peer = self._members.now(fault.node), self._members.now(fault.peer)
        if fault.node == faults.LEADER:
            leader = self._members.leader(self._mode)
            node = peer if leader is None else leader.number
            if peer == node:
                # A link needs two distinct ends, so use the next node as the peer.
                numbers = sorted(self._replicas)
                peer = numbers[(numbers.index(node) + 1) % len(numbers)]
        self._begin(replace(fault, node=node, peer=peer))

    def _begin(self, fault: Fault) -> None:
        if self._is_healed:
            return
        injection = _Injection(fault, list(self._members.everybody[fault.node].peers.values()))
        self._injections.append(injection)
        if self._trace is not None:
            self._trace.fault(fault, begins=True)
        self._toggle(injection, True)
        self._timeline.after(fault.lasts_s, lambda: self._end(injection))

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
        if kind == faults.CRASH:
            replica.keep_down() if begins else replica.let_up()
        elif kind == faults.CRASH_IN_TURN:
            replica.die_after = int(fault.amount * 1000) if begins else None
        elif kind == faults.PAUSE:
            replica.pause() if begins else replica.resume()
        elif kind == faults.PARTITION:
            for other in injection.peers:
                self._cut(replica, other, begins, both=True)
        elif kind == faults.CUT_ONE_WAY:
            self._cut(replica, self._members.everybody[fault.peer], begins, both=False)
        elif kind == faults.FLAP:
            self._flap(injection)
        elif kind == faults.SLOW_LINK:
            link.slow_s += sign * fault.amount * (0.02 + self._configuration.election_s)
        elif kind == faults.LOSSY_LINK:
            link.loss += sign * fault.amount
        elif kind == faults.STALLED_LINK:
            self._stall(replica, self._members.everybody[fault.peer], begins)
        elif kind == faults.DISK_STALL:
            replica.disk.stall() if begins else replica.disk.resume()
        elif kind == faults.DISK_FULL:
            replica.disk.fill() if begins else replica.disk.make_room()
        elif kind == faults.DISK_FAILURE:
            replica.disk.fail_next = begins
        elif kind == faults.MOVE:
            if begins:
                self._moves.request(fault.node)
        elif kind == faults.TRANSFER:
            leader = self._members.leader(self._mode)
            if begins and leader is not None:
                leader.command("raft-transfer", fault.peer)
        elif begins:
            assert kind == faults.CLOCK_JUMP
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
            self._timeline.after(fault.lasts_s / 20, lambda: None if injection.over else self._flap(injection))

    def _stall(self, replica: Replica, other: Replica, begins: bool) -> None:
        """Stall or release a link in both directions. The held frames arrive before any news of a restart."""
        if replica is other:
            return
        for source, target in ((replica, other), (other, replica)):
            if begins:
                self._network.stall(source.number, target.number)
            else:
                self._network.release(source.number, target.number)
                self._timeline.after(self._configuration.round_s, self._report_connection, source, target)

    def _report_connection(self, source: Replica, target: Replica) -> None:
        source.connected(target)
        if not target.up or self._network.link(source.number, target.number).cuts:
            source.disconnected(target)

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
