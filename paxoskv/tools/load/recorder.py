"""Records the calls of one process that go through a client library, and leaves out those of the warm-up."""

import time
from typing import Final

from paxoskv.core.errors import PaxosKVError
from paxoskv.tools.load.plan import Outcome, Plan
from paxoskv.tools.load.timeline import Timeline

# Prevents a busy loop when calls fail at once.
PAUSE_AFTER_ERROR_S: Final = 0.005


class Recorder:
    """Fills an `Outcome`. Callers are numbered from 0, and times are those of `time.perf_counter`."""

    def __init__(self, plan: Plan) -> None:
        self.outcome = Outcome()
        self.start = self.end = 0.0
        """The measurement window."""
        self._plan = plan
        callers = 1 if plan.rate else plan.clients
        self._succeeded_at = [0.0] * callers
        self._gaps_s = [0.0] * callers

    def schedule_window(self, load_began: float) -> None:
        """Place the measurement window after the warm-up."""
        plan, outcome = self._plan, self.outcome
        self.start = load_began + plan.warmup_s
        self.end = self.start + plan.duration_s
        outcome.began_unix = time.time() + self.start - time.perf_counter()
        outcome.timeline = Timeline() if plan.timeline else None
        self._succeeded_at = [self.start] * len(self._gaps_s)

    def close_window(self) -> None:
        """End the measurement now, unless it is over. Calls in flight still contribute latency and errors."""
        self.end = min(self.end, time.perf_counter())

    def finish(self) -> Outcome:
        """Complete the outcome once no call is in flight."""
        outcome = self.outcome
        outcome.seconds = max(self.end - self.start, 0.0)
        gaps_s = [max(gap, self.end - last) for gap, last in zip(self._gaps_s, self._succeeded_at, strict=True)]
        outcome.longest_gap_s = max(gaps_s)
        if self._plan.timeline and not self._plan.rate:
            outcome.gaps_s = gaps_s
        return outcome

    def record_success(self, caller: int, began: float, ended: float) -> None:
        """Record a call that has succeeded."""
        outcome = self.outcome
        if ended < self.start:
            return
        outcome.histogram.record(ended - began)
        if self._plan.rate:
            self._note_by_start(began, ended, True)
        if ended > self.end:
            outcome.late += 1
            return
        if (gap := ended - self._succeeded_at[caller]) > self._gaps_s[caller]:
            self._gaps_s[caller] = gap
        self._succeeded_at[caller] = ended
        if outcome.timeline is not None:
            outcome.timeline.note(ended - self.start, True)

    def _note_by_start(self, began: float, ended: float, succeeded: bool) -> None:
        if self.outcome.timeline is not None and began >= self.start:
            self.outcome.timeline.note_by_start(began - self.start, ended - began, succeeded)

    def record_error(self, error: PaxosKVError, began: float, ended: float) -> None:
        """Record a call that has failed."""
        outcome = self.outcome
        if ended >= self.start:
            outcome.errors[error.code] += 1
            outcome.slowest_failure_s = max(outcome.slowest_failure_s, ended - began)
            outcome.unknown += not error.definite
            if self._plan.rate:
                self._note_by_start(began, ended, False)
            if outcome.timeline is not None and ended <= self.end:
                outcome.timeline.note(ended - self.start, False)
