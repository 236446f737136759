"""Why a history does not fit a model: the longest valid order, and the operations that cannot follow it."""

from collections.abc import Hashable
from dataclasses import dataclass, replace
from typing import Any, Final

from paxoskv.check.model.model import Model, ModelOperation, model_errors
from paxoskv.check.model.notation import Notation, printing_in
from paxoskv.check.sentences import name, printable, when

STEPS_MAX: Final = 1000
"""How many steps at the end of the order are described."""
_STEPS_PRINTED: Final = 5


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
    def describe(cls, model: Model[Any], operation: ModelOperation, time_unit: str, state: str | None = None) -> "Step":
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

    def __str__(self) -> str:
        return (
            f"{self.call} by client {name(self.operation.client)} ({', '.join(filter(None, (self.lines, self.time)))})"
        )

    def to_json(self) -> dict[str, Any]:
        """The step as JSON data. Arguments and results can be any object, so they appear only in the description."""
        fields = ("number", "client", "kind", "start", "finish", "outcome")
        data = {field: getattr(self.operation, field) for field in fields} | {"description": self.call}
        if self.operation.lines:
            data["lines"] = list(self.operation.lines)
        return data if self.state is None else data | {"state": self.state}


@dataclass(frozen=True, slots=True)
class Counterexample:
    """Why operations do not fit a `Model`: the longest valid order, and the operations that cannot follow it.

    The order has as many answered operations as possible. The bug may be in a blocked operation or in an earlier step.

    Each entry of `steps` and `blocked` has the attributes `operation` (the `ModelOperation`), `call` (the model's
    description of it) and `state` (the description of the state after it, or None if it is blocked).

    Attributes:
        order: The numbers of all operations in the order.
        steps: The last 1,000 operations of the order, described.
        state: The model's description of the state at the end of the order.
        blocked: The answered operations that could come next in real time, by finish time. The model rejects each.
    """

    order: tuple[int, ...]
    steps: tuple[Step, ...]
    state: str
    blocked: tuple[Step, ...]

    def lines(self) -> list[str]:
        """Summarize the counterexample for a terminal.

        Returns:
            Lines without line breaks, which show the last five steps and the first five blocked operations.
        """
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
            A dictionary with the keys `order`, `steps`, `state` and `blocked`.
        """
        return {
            "order": list(self.order),
            "steps": [step.to_json() for step in self.steps],
            "state": self.state,
            "blocked": [step.to_json() for step in self.blocked],
        }
