"""A SQLite connection that runs on its own thread, through aiosqlite."""

import itertools
import sqlite3
import threading
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, Final

import aiosqlite

from paxoskv.storage import schema

_ROWS_AT_ONCE: Final = 64
_STATEMENTS: Final = 16


class Gate:
    """Fault injection: while the gate is shut, new disk operations hang."""

    def __init__(self) -> None:
        self.is_shut = False
        self._opened = threading.Event()
        self._opened.set()
        self._held: list[Callable[[], None]] = []

    def set_shut(self, shut: bool) -> None:
        """Shut the gate, or open it and release all waiting operations."""
        self.is_shut = shut
        if shut:
            self._opened.clear()
        else:
            self._opened.set()
            held, self._held = self._held, []
            for begin in held:
                begin()

    def wait(self) -> None:
        """Block the calling worker thread until the gate is open."""
        self._opened.wait()

    def when_open(self, begin: Callable[[], None]) -> None:
        """Call `begin` as soon as the gate is open."""
        if self.is_shut:
            self._held.append(begin)
        else:
            begin()


class Connection:
    """A connection in autocommit mode. Statements run in the order of submission."""

    def __init__(self, path: Path, timeout_s: float, gate: Gate, statements: int = _STATEMENTS) -> None:
        """`timeout_s` is SQLite's busy timeout. `statements` is the size of the prepared statement cache, where each
        entry keeps its last parameters in memory."""
        # With mode=rw, a missing file is an error and is not recreated.
        self._uri = f"{schema.uri(path)}?mode=rw"
        self._timeout_s = timeout_s
        self._statements = statements
        self._gate = gate
        self._call_numbers = itertools.count()
        self._calls: dict[int, Callable[[], None]] = {}
        self._call_errors: dict[int, Exception] = {}
        self._async = aiosqlite.Connection(self._connect, _ROWS_AT_ONCE)
        # Python joins non-daemon threads at exit, so a hung disk would keep the process alive. aiosqlite has no public
        # way to set this, which is why its version is capped.
        self._async._thread.daemon = True

    def _connect(self) -> sqlite3.Connection:
        self.raw = sqlite3.connect(
            self._uri,
            uri=True,
            isolation_level=None,
            timeout=self._timeout_s,
            cached_statements=self._statements,
            # The event loop reads `total_changes` and `in_transaction` between statements.
            check_same_thread=False,
        )
        return self.raw

    async def open(self) -> None:
        """Connect. Raises sqlite3.Error."""
        await self._async
        await self._async.create_function("paxoskv_gate", 0, self._gate.wait)
        await self._async.create_function("paxoskv_call", 1, self._run_call)

    async def run(self, sql: str, parameters: Sequence[Any] = ()) -> list[Any]:
        """Execute a statement and return all its rows. Raises sqlite3.Error."""
        if self._gate.is_shut:
            await self._async.execute_fetchall("SELECT paxoskv_gate()")
        try:
            return await self._async.execute_fetchall(sql, parameters)  # type: ignore[return-value]
        except sqlite3.Error as error:
            # The traceback forms a reference cycle that holds the parameters. Retries on a full disk would accumulate
            # them until the next garbage collection.
            raise error.with_traceback(None) from None

    async def call(self, function: Callable[[], None]) -> None:
        """Run a blocking function on the connection's thread, and raise what it raises.

        Unlike an executor's threads, this one already exists and cannot keep the process alive if the disk hangs.
        """
        number = next(self._call_numbers)
        self._calls[number] = function
        try:
            await self.run("SELECT paxoskv_call(?)", (number,))
        finally:
            del self._calls[number]
        if number in self._call_errors:
            raise self._call_errors.pop(number)

    def _run_call(self, number: int) -> None:
        try:
            self._calls[number]()
        except Exception as error:
            # SQLite would replace it with a generic error.
            self._call_errors[number] = error.with_traceback(None)

    async def close(self) -> None:
        """Close the connection and stop its thread."""
        # aiosqlite's close() waits for the thread even when it is cancelled.
        stopped = self._async.stop()
        if stopped is not None:
            await stopped
