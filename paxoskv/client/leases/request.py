"""A call of the application on one key of a lease, while it waits for that key's task."""

import asyncio
from dataclasses import dataclass

from paxoskv.core.errors import OutcomeUnknown, PaxosKVError, Unavailable


@dataclass(slots=True, eq=False)
class Request:
    """A put, or with the value None a delete. Once it has an outcome or is cancelled, no attempt is started."""

    value: bytes | None
    deadline: float
    outcome: "asyncio.Future[int | PaxosKVError]"
    """A put's version, 1 or 0 for whether a delete found the lease's value, or the error."""
    version: int | None = None
    """The version that a put is to replace, once a read or a conflict has shown it."""
    error: PaxosKVError | None = None
    """The first unknown outcome, or else the latest failure."""
    is_reading: bool = False
    is_sending: bool = False
    needs_new_task: bool = False
    """Set for a delete that follows the task's cancellation, as when an application cancels all tasks to exit."""

    def record_failure(self, error: PaxosKVError) -> None:
        """Keep the error, unless an earlier attempt may have taken effect."""
        if self.error is None or self.error.definite:
            self.error = error

    def explain_failure(self) -> PaxosKVError:
        """Return the error for a request that ends now."""
        if self.is_sending and (self.error is None or self.error.definite):
            return OutcomeUnknown("the lease's write has not been answered; it may still take effect")
        return self.error or Unavailable("not written in time: the lease's earlier calls on the key took too long")

    def finish(self, outcome: int | PaxosKVError) -> None:
        """Set the outcome, unless the request has ended."""
        if not self.outcome.done():
            self.outcome.set_result(outcome)

    def fail(self) -> None:
        """End the request with what is known so far."""
        self.finish(self.explain_failure())

    def time_out(self) -> None:
        """Fail, unless a read is in flight. That ends at the same deadline, and knows the cause."""
        if not self.is_reading:
            self.fail()
