"""Structured logging: one line per event, with time, level and name=value pairs.

2026-11-24T10:00:00.123Z info node=2 event="peer connected" peer=3 incarnation=1

A separate thread writes the lines, so an unread pipe or a hung disk cannot block the node. When its queue is full,
lines are counted and dropped. Under systemd each line also gets its level as a syslog priority.
"""

import contextlib
import json
import os
import queue
import sys
import threading
import time
import traceback
from abc import ABC, abstractmethod
from typing import Any, Final

from paxoskv.runtime import journald

# Longer values are truncated.
_CHARACTERS_MAX = 1000
_LINES_MAX: Final = 1000
LEVELS: Final = ("debug", "info", "warning", "error")


class Log(ABC):
    """The events of one node."""

    def debug(self, event: str, **fields: Any) -> None:
        self._log("debug", event, fields)

    def info(self, event: str, **fields: Any) -> None:
        self._log("info", event, fields)

    def warning(self, event: str, **fields: Any) -> None:
        self._log("warning", event, fields)

    def error(self, event: str, **fields: Any) -> None:
        self._log("error", event, fields)

    @abstractmethod
    def traceback(self, error: BaseException | None) -> None:
        """Log an exception's traceback."""

    @abstractmethod
    def flush(self, timeout_s: float = 1.0) -> bool:
        """Wait until all lines are written. Return False on timeout."""

    @abstractmethod
    def _log(self, level: str, event: str, fields: dict[str, Any]) -> None: ...


class NodeLog(Log):
    """The log of one node, on standard error. A gateway has the word "gateway" in place of a node id."""

    def __init__(self, node: int | str, level: str) -> None:
        self._node = node
        self._levels = LEVELS[LEVELS.index(level) :]
        self._descriptor = sys.stderr.fileno()
        self._is_journal = journald.is_journal(sys.stderr)
        self._lines: queue.Queue[str] = queue.Queue(_LINES_MAX)
        # One counter for the callers and one for the writer thread, so that no lock is needed.
        self._lost = 0
        self._lost_reported = 0
        threading.Thread(target=self._write, name=f"paxoskv log {node}", daemon=True).start()

    def traceback(self, error: BaseException | None) -> None:
        if error is not None:
            self._put(self._with_priority("error", "".join(traceback.format_exception(error)).rstrip()))

    def flush(self, timeout_s: float = 1.0) -> bool:
        lines = self._lines
        with lines.all_tasks_done:
            return lines.all_tasks_done.wait_for(lambda: not lines.unfinished_tasks, timeout_s)

    def _log(self, level: str, event: str, fields: dict[str, Any]) -> None:
        if level in self._levels:
            self._put(self._line(level, event, fields))

    def _put(self, line: str) -> None:
        try:
            self._lines.put_nowait(line)
        except queue.Full:
            self._lost += 1

    def _line(self, level: str, event: str, fields: dict[str, Any]) -> str:
        seconds, milliseconds = divmod(time.time_ns() // 1_000_000, 1000)
        moment = time.strftime("%Y-%m-%dT%H:%M:%S", time.gmtime(seconds))
        pairs = format_fields({"node": self._node, "event": event, **fields})
        return self._with_priority(level, f"{moment}.{milliseconds:03d}Z {level} {pairs}")

    def _with_priority(self, level: str, text: str) -> str:
        return journald.with_priority(level, text) if self._is_journal else text

    # The writer thread.

    def _write(self) -> None:
        while True:
            line = self._lines.get()
            # There is nowhere to report a failure to log.
            with contextlib.suppress(OSError):
                self._write_line(line)
                lost = self._lost - self._lost_reported
                if lost:
                    self._lost_reported += lost
                    self._write_line(self._line("warning", "log lines dropped", {"lines_lost": lost}))
            self._lines.task_done()

    def _write_line(self, line: str) -> None:
        # Bypass sys.stderr, whose lock a blocked write would hold.
        rest = f"{line}\n".encode()
        while rest:
            rest = rest[os.write(self._descriptor, rest) :]


def format_fields(fields: dict[str, Any]) -> str:
    """Return the name=value pairs of one line."""
    return " ".join([f"{name}={_value(value)}" for name, value in fields.items()])


def _value(value: Any) -> str:
    text = f"{value:.3f}" if isinstance(value, float) else str(value)
    if len(text) > _CHARACTERS_MAX:
        text = text[:_CHARACTERS_MAX] + "..."
    # JSON quoting keeps every event on its one line, whatever a peer or a client sent.
    return text if text and all(c.isalnum() or c in "-_.:/[]@+" for c in text) else json.dumps(text)
