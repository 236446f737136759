"""A client call, as it appears in the history and the trace of a simulation run."""

from dataclasses import dataclass
from typing import Final

from paxoskv.core.operations import Argument, Operation
from paxoskv.core.scan import ScanOperation
from paxoskv.sim.workload import Request

OK: Final = "ok"
FAILED: Final = "failed"
UNKNOWN: Final = "unknown"


@dataclass(slots=True, eq=False)
class RecordedCall:
    """One client request and its outcome. A transaction's argument and value are encoded as in `core.transaction`."""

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
    expires_at: int = 0
    lifetime_ms: int | None = None
    """Time to live of a put, measured by the coordinator's clock. None means no expiry."""
    page: ScanOperation | None = None
    """A scan's range and results. Its `request` is recorded as a get of the start key."""
    is_retryable: bool = False
    """Whether the write has an operation id. `node` then receives only its first copy."""
    pipeline: int = 0
    """Writes with the same number, unless it is 0, go to one key through one connection and must keep their order."""
    incarnation: int = 0
    """The incarnation of the node that received it. A restart ends a pipeline's connection."""


def is_same_stream(earlier: Operation, later: Operation) -> bool:
    """Whether two writes belong to one pipeline."""
    first, second = earlier.reply, later.reply
    return (
        isinstance(first, RecordedCall) and isinstance(second, RecordedCall) and 0 != first.pipeline == second.pipeline
    )
