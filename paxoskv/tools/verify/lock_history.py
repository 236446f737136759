"""The history of a run's lock and semaphore, as Jepsen entries in JSON, and its check with the semaphore model."""

import json
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from paxoskv import check
from paxoskv.check.formats import read_for_model
from paxoskv.check.models import Semaphore

LOCKS_NAME: Final = "locks.jsonl"
LOCKS_REPORT_NAME: Final = "locks.html"
LIMITS: Final = {"lock": 1, "semaphore": 2}
"""The objects that the clients compete for, and how many holders each admits."""
COUNTS: Final = ("acquired", "lost", "timed_out", "cancelled", "failed", "during_faults")
"""`lost` and `during_faults` are among the `acquired`."""


class LockHistory:
    """Collects acquires and releases. Times are those of the run's key-value history."""

    def __init__(self) -> None:
        self.counts = {kind: dict.fromkeys(COUNTS, 0) for kind in LIMITS}
        self.skipped = ""
        """Why the cluster's locks could not be tested, if so."""
        self.unserved: list[str] = []
        """The errors of acquires that did not succeed after the load had ended."""
        self._entries: list[dict[str, Any]] = []

    def add_failure(self, kind: str, client: str, start: float, finish: float, reason: str) -> None:
        """Record an acquire that did not succeed. `reason` is one of `COUNTS`."""
        self.counts[kind][reason] += 1
        self._add(kind, client, "acquire", start, "invoke", LIMITS[kind])
        self._add(kind, client, "acquire", finish, "fail", reason)

    def add_hold(
        self,
        kind: str,
        client: str,
        grant: tuple[int, int],
        asked_at: float,
        acquired_at: float,
        held_at: float,
        ended_at: float,
        is_lost: bool,
    ) -> None:
        """Record an acquire that returned a slot and a token, and its end. The holder last saw `held` at `held_at`."""
        counts = self.counts[kind]
        counts["acquired"] += 1
        counts["lost"] += is_lost
        self._add(kind, client, "acquire", asked_at, "invoke", LIMITS[kind])
        self._add(kind, client, "acquire", acquired_at, "ok", grant)
        # A Jepsen process has one call at a time, and a lock may be lost before its acquire returns.
        releaser = client if held_at >= acquired_at else f"{client}-expiry"
        self._add(kind, releaser, "release", held_at, "invoke", grant)
        self._add(kind, releaser, "release", ended_at, "ok", grant)

    def _add(self, kind: str, client: str, function: str, time: float, type_: str, value: object) -> None:
        nanoseconds = round(time * 1e9)
        self._entries.append(
            {"process": client, "type": type_, "f": function, "key": kind, "value": value, "time": nanoseconds}
        )

    def write(self, out: Path) -> None:
        """Write the entries, if there are any, atomically: a truncated history may lack a release."""
        if self._entries:
            unfinished = out / f"{LOCKS_NAME}.part"
            with unfinished.open("w", encoding="utf-8") as file:
                file.writelines(json.dumps(each) + "\n" for each in sorted(self._entries, key=lambda e: e["time"]))
            unfinished.replace(out / LOCKS_NAME)


@dataclass(slots=True)
class LockReport:
    """The verdict on the lock and the semaphore."""

    history: LockHistory
    out: Path
    keys: list[check.KeyVerdict]

    @property
    def violations(self) -> list[check.KeyVerdict]:
        """The objects that had too many holders, or a token that did not rise."""
        return [key for key in self.keys if key.verdict is check.Verdict.ILLEGAL]

    @property
    def doubts(self) -> list[str]:
        """The reasons why a history without violations is not a pass."""
        doubts = [key.sentence for key in self.keys if key.verdict is check.Verdict.UNKNOWN]
        for kind, counts in self.history.counts.items():
            if counts["acquired"] <= LIMITS[kind]:
                doubts.append(f"The {kind} was acquired too rarely to test its limit.")
        doubts += [f"After the load had ended: {error}" for error in dict.fromkeys(self.history.unserved)]
        return doubts

    @property
    def verdict(self) -> check.Verdict:
        """Illegal with a violation, and otherwise unknown with a doubt."""
        if self.violations:
            return check.Verdict.ILLEGAL
        return check.Verdict.UNKNOWN if self.doubts else check.Verdict.OK

    def to_json(self) -> dict[str, Any]:
        """The `locks` object of summary.json."""
        return {
            "verdict": self.verdict.value,
            **{kind: {"limit": LIMITS[kind], **counts} for kind, counts in self.history.counts.items()},
            "violations": [f"{key.key.decode()}: {key.sentence}" for key in self.violations],
            "doubts": self.doubts,
            "history": str(self.out / LOCKS_NAME) if self.keys else None,
            "report": str(self.out / LOCKS_REPORT_NAME) if self.keys else None,
        }


def judge_locks(history: LockHistory, out: Path, faults: Sequence[check.Fault], source: str) -> LockReport:
    """Check the file that `history` wrote, as `paxoskv check` would, and write a report beside it."""
    if not any(any(counts.values()) for counts in history.counts.values()):
        return LockReport(history, out, [])
    with (out / LOCKS_NAME).open("rb") as file:
        operations = read_for_model(file, Semaphore())
    operations.faults = list(faults)
    result = check.check(operations)
    check.write_html(out / LOCKS_REPORT_NAME, operations, result, source=source)
    return LockReport(history, out, result.keys)
