"""A SQLite connection that runs on its own thread, through aiosqlite."""

import sqlite3
import threading
from collections.abc import Callable, Sequence
from concurrent.futures import Future
from functools import partial
from pathlib import Path
from typing import Any, Final

import aiosqlite

from paxoskv.storage.database import schema

_ROWS_AT_ONCE: Final = 64
_STATEMENTS: Final = 24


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
        self.is_late = False
        """Whether a query of `call_within` has not ended yet."""
        # With mode=rw, a missing file is an error and is not recreated.
        self._uri = f"{schema.uri(path)}?mode=rw"
        self._timeout_s = timeout_s
        self._statements = statements
        self._gate = gate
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

    async def run(self, sql: str, parameters: Sequence[Any] = ()) -> list[Any]:
        """Execute a statement and return all its rows. Raises sqlite3.Error."""
        return await self.call(lambda: self.raw.execute(sql, parameters).fetchall())

    async def empty_cache(self) -> None:
        """Make the next statement read its pages from the files."""
        await self.run("PRAGMA shrink_memory")

    async def call[T](self, function: Callable[[], T]) -> T:
        """Run a blocking function on the connection's thread, and raise what it raises.

        Unlike an executor's threads, this one already exists and cannot keep the process alive if the disk hangs.
        """
        try:
            result: T = await self._async._execute(self._behind_gate, function)  # type: ignore[no-untyped-call]
        except sqlite3.Error as error:
            # The traceback forms a reference cycle that holds the parameters. Retries on a full disk would accumulate
            # them until the next garbage collection.
            raise error.with_traceback(None) from None
        return result

    def _behind_gate[T](self, function: Callable[[], T]) -> T:
        if self._gate.is_shut:
            self._gate.wait()
        return function()

    def start[T](self, function: Callable[[], T]) -> Future[T]:
        """Like `call`, for a caller on another connection's thread."""
        future: Future[T] = Future()

        def run() -> None:
            try:
                future.set_result(function())
            except Exception as error:
                future.set_exception(error)

        self._async._tx.put_nowait((None, run))
        return future

    def call_within(self, function: Callable[[], None], seconds: float) -> bool:
        """Run a query's function and block until it ends, but at most for `seconds`. Returns whether it has ended.

        The query runs on the connection's thread, because a read from a hung disk cannot be interrupted.
        """
        finished = threading.Lock()
        finished.acquire()

        def query() -> None:
            try:
                function()
            finally:
                self.is_late = False
                finished.release()

        self.is_late = True
        self._async._tx.put_nowait((None, partial(self._behind_gate, query)))
        return finished.acquire(timeout=seconds)

    async def close(self) -> None:
        """Close the connection and stop its thread."""
        # aiosqlite's close() waits for the thread even when it is cancelled.
        stopped = self._async.stop()
        if stopped is not None:
            await stopped
