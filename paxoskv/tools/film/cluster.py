"""Runs a scripted scenario on the production engines in virtual time.

A scenario is a function that schedules client requests and faults, by time or on trace events. Runs are deterministic.
"""

import random
from collections.abc import Callable
from dataclasses import replace
from itertools import count
from typing import Any, Final

from paxoskv.core import errors, operations
from paxoskv.core.cluster.map import ClusterMap
from paxoskv.core.operations import Operation
from paxoskv.core.results import Result
from paxoskv.sim.engine.call import FAILED, OK, UNKNOWN, RecordedCall
from paxoskv.sim.engine.configuration import draw
from paxoskv.sim.engine.faults import PARTITION, Fault
from paxoskv.sim.engine.modes import mode_of
from paxoskv.sim.engine.network import Network
from paxoskv.sim.engine.parameters import Configuration, Wire
from paxoskv.sim.engine.replica import Replica
from paxoskv.sim.engine.timeline import Timeline
from paxoskv.sim.engine.trace import Trace
from paxoskv.sim.workload import Request

MS: Final = 0.001
"""One millisecond, in seconds."""

_NODES: Final = 3
_CLIENT_DELAY_S: Final = 0.1 * MS
_CLIENT_GRACE_S: Final = 1 * MS
_ELECTION_S_MAX: Final = 5.0
_SEEDS_MAX: Final = 200
_QUIET_S: Final = 0.02
# Maximum duration of a scenario.
_END_S: Final = 10.0

Fields = dict[str, Any]


class ScriptedCluster:
    """A simulated three-node cluster with scripted clients and faults.

    The trace starts once the cluster is ready, which in Raft mode means that node `leader` has been elected.
    """

    def __init__(
        self, mode: str, title: str, text: str, write: Callable[[str], object], leader: int, seed: int
    ) -> None:
        """Build the cluster with the first seed, counting from `seed`, that elects `leader`."""
        for number in count(seed):
            assert number < seed + _SEEDS_MAX, f"no seed makes node {leader} the leader"
            self._build(_configuration(number, mode), write)
            if self._warm_up(leader):
                break
        self._trace.start_recording(title, text, {number: each.engine for number, each in self._replicas.items()})

    def _build(self, configuration: Configuration, write: Callable[[str], object]) -> None:
        self._timeline = Timeline()
        self._mode = mode_of(configuration.mode)
        self._trace = _DeferredTrace(write, self._on_event)
        self._trace.prepare(self._timeline, configuration, self._mode)
        self._network = Network(
            self._timeline,
            random.Random(f"{configuration.seed} network"),
            configuration.wire,
            self._deliver,
            self._trace,
        )
        self._replicas = {
            number: Replica(
                number,
                configuration,
                self._mode,
                self._timeline,
                self._network,
                random.Random(f"{configuration.seed} node {number}"),
                self._trace,
            )
            for number in range(1, _NODES + 1)
        }
        for replica in self._replicas.values():
            replica.set_membership(ClusterMap.of(self._replicas), self._replicas)
            replica.on_answer = self._answered
            replica.on_crash = self._crashed
        self._triggers: list[_Trigger] = []
        self._waiting: list[RecordedCall] = []
        self._planned = 0
        self._then: dict[int, Callable[[], object]] = {}

    def _warm_up(self, leader: int) -> bool:
        for replica in self._replicas.values():
            replica.start()
        self._timeline.run(self._timeline.now + _QUIET_S)
        leads = self._mode.leads
        if leads is None:
            return True
        engines = {number: replica.engine for number, replica in self._replicas.items()}
        if not self._timeline.run(_ELECTION_S_MAX, lambda: any(leads(each) for each in engines.values() if each)):
            return False
        self._timeline.run(self._timeline.now + _QUIET_S)
        engine = engines[leader]
        return engine is not None and leads(engine)

    # Scripting interface.

    @property
    def has_leader(self) -> bool:
        """Whether this mode has a leader."""
        return self._mode.leads is not None

    def at(self, milliseconds: float, action: Callable[[], object]) -> None:
        """Schedule `action` to run after a delay."""
        self._planned += 1

        def act() -> None:
            self._planned -= 1
            action()

        self._timeline.after(milliseconds * MS, act)

    def ask(
        self,
        client: int,
        node: int,
        kind: int,
        key: bytes,
        argument: bytes | int | None = None,
        timeout_ms: float = 3000,
        then: Callable[[], object] = lambda: None,
    ) -> None:
        """Send a client request to a node and call `then` when it completes."""
        request: Request = (kind, key, argument, None)
        call = RecordedCall(client, node, request, self._timeline.now)
        self._waiting.append(call)
        self._then[id(call)] = then
        self._trace.called(call)

        def arrive() -> None:
            replica = self._replicas[node]
            deadline = replica.clock() + timeout_ms * MS
            if not replica.submit(Operation(kind, key, argument, None, deadline, reply=call)):
                self._complete(call, FAILED)

        self._timeline.after(_CLIENT_DELAY_S, arrive)
        self._timeline.after(timeout_ms * MS + _CLIENT_GRACE_S, lambda: self._complete(call, UNKNOWN))

    def when(self, event: str, action: Callable[[], object], times: int = 1, **fields: Any) -> None:
        """Run `action` on each of the next `times` matching trace events.

        `fields` must equal the event's fields, except `message_kind`, which matches any message in the frame.
        """
        self._triggers.append(_Trigger(event, fields, action, times))

    def lose(self, source: int, target: int, message_kind: str, times: int = 1) -> None:
        """Drop the next `times` frames from `source` to `target` that contain a message of kind `message_kind`."""
        link = self._network.link(source, target)

        def strike() -> None:
            link.loss += 1.0
            self._timeline.after(0.0, heal)

        def heal() -> None:
            link.loss -= 1.0

        self.when("send", strike, times, source=source, target=target, message_kind=message_kind)

    def crash(self, node: int) -> None:
        """Crash a node."""
        self._timeline.after(0.0, self._replicas[node].keep_down)

    def restart(self, node: int) -> None:
        """Restart a crashed node from its disk."""
        self._replicas[node].let_up()

    def isolate(self, node: int) -> None:
        """Partition a node from all its peers."""
        self._trace.fault(_partition(node), begins=True)
        for source, target in self._links_of(node):
            self._network.link(source.number, target.number).cuts += 1
            source.disconnected(target)

    def reconnect(self, node: int) -> None:
        """Undo `isolate`."""
        self._trace.fault(_partition(node), begins=False)
        for source, target in self._links_of(node):
            self._network.link(source.number, target.number).cuts -= 1
            source.connected(target)

    def _links_of(self, node: int) -> list[tuple[Replica, Replica]]:
        replica = self._replicas[node]
        return [pair for other in replica.peers.values() for pair in ((replica, other), (other, replica))]

    def play(self, quiet_ms: float = 3.0) -> None:
        """Run until all calls and scheduled actions have completed, then for another `quiet_ms`."""
        until = self._timeline.now + _END_S
        self._timeline.run(until, lambda: not self._waiting and not self._planned)
        assert not self._waiting, "every call must complete"
        self._timeline.run(self._timeline.now + quiet_ms * MS)

    # Event handlers.

    def _on_event(self, event: str, fields: Fields) -> None:
        for trigger in [trigger for trigger in self._triggers if trigger.matches(event, fields)]:
            trigger.times -= 1
            if not trigger.times:
                self._triggers.remove(trigger)
            trigger.action()

    def _deliver(self, identifier: int, source: int, target: int, frame: bytes) -> None:
        if self._replicas[target].deliver(source, frame):
            self._trace.received(identifier, source, target)
        else:
            self._trace.dropped(identifier, source, target, "stale" if self._replicas[target].up else "down")

    def _answered(self, call: RecordedCall, result: Result) -> None:
        self._timeline.after(_CLIENT_DELAY_S, lambda: self._take(call, result))

    def _take(self, call: RecordedCall, result: Result) -> None:
        if result.status < operations.ERROR_STATUS_MIN:
            call.status, call.value, call.version = result.status, result.value, result.version
            self._complete(call, OK)
        else:
            self._complete(call, FAILED if errors.BY_STATUS[result.status].definite else UNKNOWN)

    def _crashed(self, replica: Replica) -> None:
        for call in [call for call in self._waiting if call.node == replica.number]:
            self._timeline.after(_CLIENT_DELAY_S, self._complete, call, UNKNOWN)

    def _complete(self, call: RecordedCall, outcome: str) -> None:
        if call not in self._waiting:
            return
        self._waiting.remove(call)
        call.outcome = outcome
        self._trace.completed(call)
        self._then.pop(id(call))()


class _Trigger:
    """An action triggered by a trace event."""

    def __init__(self, event: str, fields: Fields, action: Callable[[], object], times: int) -> None:
        self.times = times
        self.action = action
        self._event = event
        self._message_kind = fields.pop("message_kind", None)
        self._fields = fields

    def matches(self, event: str, fields: Fields) -> bool:
        """Whether the event matches this trigger."""
        return (
            event == self._event
            and all(fields.get(name) == value for name, value in self._fields.items())
            and (
                self._message_kind is None
                or any(message["kind"] == self._message_kind for message in fields.get("messages", ()))
            )
        )


class _DeferredTrace(Trace):
    """A trace that omits the cluster's warm-up and reports each event to a callback."""

    def __init__(self, write: Callable[[str], object], on_event: Callable[[str, Fields], None]) -> None:
        super().__init__(write)
        self._recording = False
        self._began = 0.0
        self._on_event = on_event
        self._now = lambda: self._timeline.now - self._began
        self._messages: dict[int | str, list[Fields]] = {}
        self._before: set[int | str] = set()
        """Frames sent before recording started."""

    def prepare(self, timeline: Timeline, configuration: Configuration, mode: Any) -> None:
        """Attach to a run without starting to record."""
        self._configuration = configuration
        self.follow(timeline, configuration, mode)

    def start_recording(self, title: str, text: str, engines: dict[int, Any]) -> None:
        """Start the trace with the current state of each node."""
        self._began = self._timeline.now
        self._recording = True
        self.forget()
        self.begin(self._timeline, self._configuration, self._mode, title, text)
        for number, engine in engines.items():
            self.started(number, 1)
            self.changed(number, engine)

    def event(self, name: str, **fields: Any) -> None:
        frame = fields.get("frame")
        if not self._recording:
            if name == "send":
                self._before.add(fields["frame"])
            return
        if frame in self._before:
            return
        super().event(name, **fields)
        if name == "send":
            self._messages[fields["frame"]] = fields["messages"]
        self._on_event(name, {**fields, "messages": self._messages.get(fields.get("frame", -1), [])})


def _partition(node: int) -> Fault:
    return Fault(PARTITION, 0, 0.0, 0.0, node, node, 0.0)


def _configuration(seed: int, mode: str) -> Configuration:
    """Return a configuration with a fast network and no random faults."""
    return replace(
        draw(seed, mode, nodes=_NODES, operations=1, faults=False),
        keys=2,
        wire=Wire(0.42 * MS, 0.52 * MS, straggle=0.0, straggle_times=1.0, loss=0.0, duplicate=0.0, in_order=True),
        commit_s_min=0.24 * MS,
        commit_s_max=0.32 * MS,
        turn_s=0.0,
        cache_bytes=1 << 28,
        journal_bytes=1 << 25,
        drift=0.0,
        election_s=0.4,
        log_bytes=1 << 25,
        append_bytes=1 << 19,
        window_messages=128,
        lease_reads=False,
    )
