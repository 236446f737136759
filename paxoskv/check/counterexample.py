"""Why a history does not fit a model: the longest valid order, and the operations that cannot follow it."""

from dataclasses import dataclass
from typing import Any, Final

from paxoskv.check.model import Model, ModelOperation, model_errors
from paxoskv.check.sentences import name, printable, when

STEPS_MAX: Final = 1000
"""How many steps at the end of the order are described."""
_STEPS_PRINTED: Final = 5


@dataclass(frozen=True, slots=True)
class Step:
    """An operation as its model describes it."""

    operation: ModelOperation
    call: str
    time: str
    state: str | None = None
    """The state after the operation, if it is part of an order."""

    @classmethod
    def describe(cls, model: Model[Any], operation: ModelOperation, time_unit: str, state: str | None = None) -> "Step":
        """Ask the model for its description of `operation`."""
        with model_errors(model, "describe_operation"):
            call = printable(model.describe_operation(operation))
        outcome = {"ok": "", "failed": ", failed", "unknown": ", unanswered"}[operation.outcome]
        return cls(operation, call, when(operation, time_unit) + outcome, state)

    def __str__(self) -> str:
        return f"{self.call} by client {name(self.operation.client)} ({self.time})"

    def to_json(self) -> dict[str, Any]:
        """The step as JSON data. Arguments and results can be any object, so they appear only in the description."""
        fields = ("number", "client", "kind", "start", "finish", "outcome")
        data = {field: getattr(self.operation, field) for field in fields} | {"description": self.call}
        return data if self.state is None else data | {"state": self.state}


@dataclass(frozen=True, slots=True)
class Counterexample:
    """A valid order with as many answered operations as possible, and the point at which it ends."""

    order: tuple[int, ...]
    """The numbers of all operations in the order."""
    steps: tuple[Step, ...]
    """The last `STEPS_MAX` of them, described."""
    state: str
    """The state at the end of the order."""
    blocked: tuple[Step, ...]
    """The answered operations that real time allows next, by finish time. The model rejects each of them."""

    def lines(self) -> list[str]:
        """A short summary for a terminal."""
        shown = self.steps[-_STEPS_PRINTED:]
        omitted = len(self.order) - len(shown)
        lines = [f"longest valid order (last {len(shown)} steps):" if omitted else "longest valid order:"]
        lines += [f"  {at}. {step}; state: {step.state}" for at, step in enumerate(shown, omitted + 1)] or ["  (empty)"]
        lines += ["cannot follow:", *(f"  {step}" for step in self.blocked[:_STEPS_PRINTED])]
        if len(self.blocked) > _STEPS_PRINTED:
            lines.append(f"  and {len(self.blocked) - _STEPS_PRINTED:,} more")
        return lines

    def to_json(self) -> dict[str, Any]:
        """The counterexample as JSON data."""
        return {
            "order": list(self.order),
            "steps": [step.to_json() for step in self.steps],
            "state": self.state,
            "blocked": [step.to_json() for step in self.blocked],
        }
