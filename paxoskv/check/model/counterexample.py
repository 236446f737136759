"""Why a history does not fit a model: an order that cannot go on, or what happened to the elements of a collection."""

from collections.abc import Hashable, Iterable
from dataclasses import dataclass, replace
from typing import Any, Final

from paxoskv.check.model.model import Model, ModelOperation, model_errors
from paxoskv.check.model.notation import Notation, printing_in
from paxoskv.check.sentences import name, printable, when

STEPS_MAX: Final = 1000
"""How many steps at the end of the order are described."""
_STEPS_PRINTED: Final = 5
_CALLS_PRINTED: Final = 8


def describe_state(model: Model[Any], state: Hashable, notation: Notation) -> str:
    """Ask the model for its description of `state`."""
    with model_errors(model, "describe_state"), printing_in(notation):
        return printable(model.describe_state(state))


@dataclass(frozen=True, slots=True)
class Step:
    """An operation as its model describes it."""

    operation: ModelOperation
    call: str
    time: str
    """The time interval, unless only lines are known, and the outcome unless it is "ok"."""
    state: str | None = None
    """The state after the operation, if it is part of an order."""

    @classmethod
    def describe(cls, model: Model[Any], operation: ModelOperation, time_unit: str, state: str | None = None) -> Step:
        """Ask the model for its description of `operation`."""
        written = operation.written
        shown = operation if written is None else replace(operation, argument=written[0], result=written[1])
        with model_errors(model, "describe_operation"), printing_in(operation.notation):
            call = printable(model.describe_operation(shown))
        interval = "" if operation.lines and time_unit != "s" else when(operation, time_unit)
        outcome = {"ok": "", "failed": "failed", "unknown": "unanswered"}[operation.outcome]
        return cls(operation, call, ", ".join(filter(None, (interval, outcome))), state)

    @property
    def lines(self) -> str:
        """Where the operation is in its file. Empty if it was not read from one."""
        if not (lines := self.operation.lines):
            return ""
        text = f"line {lines[0]}" if lines[0] == lines[-1] else f"lines {lines[0]} to {lines[-1]}"
        # If entries share lines, an operation's number is the position of its invocation.
        return text if self.operation.number == lines[0] else f"{text}, entry {self.operation.number}"

    @property
    def subject(self) -> str:
        """The operation without its values, as the subject of a sentence."""
        return self._identify(f"the {name(self.operation.kind)}")

    def __str__(self) -> str:
        return self._identify(self.call)

    def _identify(self, call: str) -> str:
        return f"{call} by client {name(self.operation.client)} ({', '.join(filter(None, (self.lines, self.time)))})"

    def to_json(self) -> dict[str, Any]:
        """The step as JSON data. Arguments and results can be any object, so they appear only in the description."""
        fields = ("number", "client", "kind", "start", "finish", "outcome")
        data = {field: getattr(self.operation, field) for field in fields} | {"description": self.call}
        if self.operation.lines:
            data["lines"] = list(self.operation.lines)
        return data if self.state is None else data | {"state": self.state}


@dataclass(frozen=True, slots=True)
class ElementAnomaly:
    """What happened to the elements of a built-in queue or set, and the calls that prove it.

    Attributes:
        kind: "lost", "missed", "repeated", "invented", "overtaken", "resurrected" or "inconsistent".
        elements: The elements concerned, as the history writes them. A long one is abbreviated.
        at_least: To how many of `elements` it certainly happened. If that is not all, the history does not show which.
        calls: Up to 1,000 calls, in the form of `Counterexample.steps`. The others rule out the result of the
            first. If all of several elements are certain, the calls are about the first element.
        omitted_calls: How many calls of the proof are not in `calls`.
    """

    kind: str
    elements: tuple[str, ...]
    at_least: int
    calls: tuple[Step, ...]
    omitted_calls: int

    def to_json(self) -> dict[str, Any]:
        """Convert the anomaly to data that `json.dumps` accepts.

        Returns:
            A dictionary with a key for each attribute.
        """
        return {
            "kind": self.kind,
            "elements": list(self.elements),
            "at_least": self.at_least,
            "calls": [step.to_json() for step in self.calls],
            "omitted_calls": self.omitted_calls,
        }


def by_start(steps: Iterable[Step]) -> list[Step]:
    """The steps in the order in which their operations began."""
    return sorted(steps, key=lambda step: step.operation.start)


@dataclass(frozen=True, slots=True)
class Counterexample:
    """Why operations do not fit a `Model`: the longest valid order, and the operations that cannot follow it.

    The order has as many answered operations as possible. The bug may be in a blocked operation or in an earlier step.

    Each entry of `steps` and `blocked` has the attributes `operation` (the `ModelOperation`), `call` (the model's
    description of it) and `state` (the description of the state after it, or None if it is blocked).

    A built-in queue or set with distinct elements has an `anomaly`, which says more. No order is searched for then:
    `order` and `steps` are empty, `state` is "(not computed)", and `blocked` has the first call of the anomaly.

    Attributes:
        order: The numbers of all operations in the order.
        steps: The last 1,000 operations of the order, described.
        state: The model's description of the state at the end of the order.
        blocked: The answered operations that could come next in real time, by finish time. The model rejects each.
        anomaly: What happened to the elements of a queue or a set, or None.
    """

    order: tuple[int, ...]
    steps: tuple[Step, ...]
    state: str
    blocked: tuple[Step, ...]
    anomaly: ElementAnomaly | None = None

    def lines(self) -> list[str]:
        """Summarize the counterexample for a terminal.

        Returns:
            Lines without line breaks, which show the first eight calls of the anomaly. Without an anomaly, they show
                the last five steps and the first five blocked operations.
        """
        if self.anomaly is not None:
            calls = self.anomaly.calls
            hidden = len(calls) + self.anomaly.omitted_calls - _CALLS_PRINTED
            more = [f"  and {hidden:,} more"] if hidden > 0 else []
            return ["calls that prove it:", *(f"  {step}" for step in by_start(calls[:_CALLS_PRINTED])), *more]
        shown = self.steps[-_STEPS_PRINTED:]
        omitted = len(self.order) - len(shown)
        lines = [f"longest valid order (last {len(shown)} steps):" if omitted else "longest valid order:"]
        lines += [f"  {at}. {step}; state: {step.state}" for at, step in enumerate(shown, omitted + 1)] or ["  (empty)"]
        lines += ["cannot follow:", *(f"  {step}" for step in self.blocked[:_STEPS_PRINTED])]
        if len(self.blocked) > _STEPS_PRINTED:
            lines.append(f"  and {len(self.blocked) - _STEPS_PRINTED:,} more")
        return lines

    def to_json(self) -> dict[str, Any]:
        """Convert the counterexample to data that `json.dumps` accepts.

        Returns:
            A dictionary with the keys `order`, `steps`, `state` and `blocked`, and `anomaly` if there is one.
        """
        anomaly = {} if self.anomaly is None else {"anomaly": self.anomaly.to_json()}
        return {
            "order": list(self.order),
            "steps": [step.to_json() for step in self.steps],
            "state": self.state,
            "blocked": [step.to_json() for step in self.blocked],
            **anomaly,
        }
