"""The trace event writer shared by the server and the simulator."""

import json
import re
from collections.abc import Callable, Sequence
from typing import Any, Final

VERSION: Final = 1
BEGINNING: Final = re.compile(rb'\{"t":[-+.e0-9]+,"e":"')
"""Matches the start of every line that `Events` writes."""

Fields = dict[str, Any]


class Events:
    """Passes each event to `write` as one JSON line without a newline. `now` supplies timestamps in seconds."""

    def __init__(self, write: Callable[[str], object], now: Callable[[], float]) -> None:
        self._write = write
        self._now = now
        self._states: dict[tuple[int, str | None], Fields] = {}

    def event(self, name: str, **fields: Any) -> None:
        """Write an event with the given name and fields."""
        self._write(json.dumps({"t": round(self._now(), 9), "e": name, **fields}, separators=(",", ":")))

    def forget(self) -> None:
        """Clear the cache of recorded states, so that each is written again even if unchanged."""
        self._states.clear()

    @property
    def remembered(self) -> int:
        """Number of states cached for change detection."""
        return len(self._states)

    # Nodes.

    def started(self, node: int, incarnation: int) -> None:
        """Record that a node started."""
        self.event("start", node=node, incarnation=incarnation)

    def crashed(self, node: int) -> None:
        """Record that a node crashed."""
        self.event("crash", node=node)
        for known in [known for known in self._states if known[0] == node]:
            del self._states[known]

    def journaled(self, node: int, sequence: int, size: int) -> None:
        """Record that a journal row was submitted to the disk."""
        self.event("journal", node=node, sequence=sequence, bytes=size)

    def committed(self, node: int, sequence: int) -> None:
        """Record that all rows up to `sequence` are durable."""
        self.event("commit", node=node, sequence=sequence)

    def state(self, node: int, key: str | None, state: Fields) -> None:
        """Record a key's state, or the node-wide state if `key` is None, unless it is unchanged."""
        if state and self._states.get((node, key)) != state:
            self._states[node, key] = state
            self.event("state", node=node, **({} if key is None else {"key": key}), **state)

    # Frames.

    def frame(self, frame: int | str, source: int, target: int, size: int, messages: Sequence[Fields]) -> None:
        """Record a sent frame."""
        self.event("send", frame=frame, source=source, target=target, bytes=size, messages=messages)

    def received(self, frame: int | str, source: int, target: int) -> None:
        """Record a received frame."""
        self.event("receive", frame=frame, source=source, target=target)

    def dropped(self, frame: int | str, source: int, target: int, reason: str) -> None:
        """Record a dropped frame. `reason` is cut, lost, down or stale."""
        self.event("drop", frame=frame, source=source, target=target, reason=reason)

    # Failures.

    def failed(self, kind: str, message: str, calls: Sequence[int] = ()) -> None:
        """Record a violation as the final event. `calls` are the call numbers of the counterexample."""
        self.event("failure", kind=kind, message=message, **({"calls": list(calls)} if calls else {}))
