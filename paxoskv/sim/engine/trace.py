"""Records a simulation run as a JSON Lines trace (docs/reference/trace-format.md)."""

from collections.abc import Callable
from typing import Any

from paxoskv.core.engine import Engine
from paxoskv.core.operations import KIND_NAMES, TRANSACTION
from paxoskv.core.text import shown, text
from paxoskv.sim.engine.call import OK, RecordedCall
from paxoskv.sim.engine.faults import Fault
from paxoskv.sim.engine.mode import Mode
from paxoskv.sim.engine.network import open_frame
from paxoskv.sim.engine.parameters import Configuration
from paxoskv.sim.engine.timeline import Timeline
from paxoskv.sim.engine.transaction_calls import describe_answer, describe_request
from paxoskv.sim.workload import key_names
from paxoskv.transactions.notes import Notes
from paxoskv.wire.trace.events import VERSION, Events


class Trace(Events):
    """Writes events through `write`, one line at a time."""

    def __init__(self, write: Callable[[str], object]) -> None:
        super().__init__(write, lambda: self._timeline.now)

    def follow(self, timeline: Timeline, configuration: Configuration, mode: Mode) -> None:
        """Attach the trace to a run's clock, keys and engine adapter."""
        self._timeline = timeline
        self._mode = mode
        self._keys = key_names(configuration.keys)
        self._calls: dict[int, int] = {}

    def begin(
        self, timeline: Timeline, configuration: Configuration, mode: Mode, title: str = "", explanation: str = ""
    ) -> None:
        """Attach the trace to a run and write its `begin` event."""
        self.follow(timeline, configuration, mode)
        self.event(
            "begin",
            version=VERSION,
            source="simulation",
            mode=configuration.mode,
            seed=configuration.seed,
            nodes=list(range(1, configuration.nodes + 1)),
            **({"title": title, "text": explanation} if title else {}),
        )

    def changed(self, node: int, engine: Engine[Any]) -> None:
        """Record the node and key state that changed in an engine iteration."""
        self.state(node, None, self._mode.describe_node(engine))
        for key in self._keys:
            self.state(node, text(key), self._mode.describe_state(engine, key))

    def sent(self, identifier: int, source: int, target: int, frame: bytes) -> None:
        """Record a sent frame with its decoded messages."""
        body = open_frame(frame)
        if isinstance(body, Notes):
            messages = _describe_notes(body)
        else:
            messages = [
                said for message in body.messages for said in self._mode.describe(self._mode.codec.decode(message))
            ]
        self.frame(identifier, source, target, len(frame), messages)

    # Clients and faults.

    def called(self, call: RecordedCall) -> None:
        """Record a client request."""
        self._calls[id(call)] = number = len(self._calls) + 1
        kind, key, argument, condition = call.request
        if kind == TRANSACTION:
            argument = describe_request(call.request).encode()
        self.event(
            "call",
            call=number,
            client=call.process,
            node=call.node,
            kind=KIND_NAMES[kind] if call.page is None else "scan",
            key=shown(key),
            argument=shown(argument if call.page is None else call.page.end),
            condition=shown(condition),
        )

    def completed(self, call: RecordedCall) -> None:
        """Record the outcome of a client request."""
        value = shown(call.value)
        if call.page is not None:
            value = text(b" ".join([item.key for item in call.page.items]))
        elif call.request[0] == TRANSACTION and call.outcome == OK:
            value = describe_answer(call)
        self.event(
            "return",
            call=self._calls[id(call)],
            outcome=call.outcome,
            status=call.status,
            value=value,
            version=call.version,
        )

    def fault(self, fault: Fault, begins: bool) -> None:
        """Record the start or end of a fault."""
        self.event("fault" if begins else "heal", kind=fault.kind, node=fault.node, peer=fault.peer)


def _describe_notes(notes: Notes) -> list[dict[str, Any]]:
    messages: list[dict[str, Any]] = [{"kind": "Probe", "key": text(key)} for key, _ in notes.probes]
    messages += [{"kind": "ProbeReply", "key": text(key), "progressing": yes} for key, _, yes in notes.replies]
    return messages + [{"kind": "Turn", "key": text(key)} for key in notes.turns]
