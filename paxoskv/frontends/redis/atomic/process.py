"""Starts the worker process on demand, sends it requests, and replaces it when it dies."""

import asyncio
import contextlib
import os
import signal
import socket
import subprocess
import sys
from collections import deque
from typing import Final, Protocol

import msgspec

from paxoskv.core.errors import BadRequest, Overloaded
from paxoskv.frontends.redis.atomic.messages import CPU_S_MAX, HEADER_BYTES, Refusal, Request, Response, Script, frame
from paxoskv.frontends.redis.script_cache import digest_of
from paxoskv.frontends.resources import Log

_MAIN: Final = "import sys; sys.path[:] = sys.argv[1:]; from paxoskv.frontends.redis.atomic.worker import main; main()"
_IN_FLIGHT_MAX: Final = 32
_LOGGED_SCRIPTS_MAX: Final = 8
_ALLOCATOR: Final = {"MALLOC_MMAP_THRESHOLD_": str(512 * 1024), "MALLOC_TRIM_THRESHOLD_": str(4 * 1024 * 1024)}
"""Makes glibc return large blocks at once. By default, a large script's memory would add to the next one's."""
_KILLED: Final = (-signal.SIGKILL, -signal.SIGTERM)
"""These come from outside the worker, so the same request may succeed next time."""


class WorkerFailed(Exception):
    """The worker did not finish a request."""

    def __init__(self, refusal: Refusal) -> None:
        super().__init__(refusal.reason)
        self.refusal = refusal


class Worker(Protocol):
    """Evaluates programs. A node uses a `WorkerProcess`."""

    def evaluate(self, request: Request) -> asyncio.Future[Response]:
        """Queue a request. The future may fail with WorkerFailed, and may be cancelled."""

    async def close(self) -> None:
        """Stop evaluating."""


class WorkerProcess:
    """Requests are pipelined and answered in order, so the oldest one is the cause if the worker dies."""

    def __init__(self, log: Log | None = None) -> None:
        self._log = log
        self._unsent: deque[tuple[Request, asyncio.Future[Response]]] = deque()
        self._sent: deque[tuple[Request, asyncio.Future[Response]]] = deque()
        self._writer: asyncio.StreamWriter | None = None
        self._task: asyncio.Task[None] | None = None

    def evaluate(self, request: Request) -> asyncio.Future[Response]:
        """Queue a request. The future may fail with WorkerFailed, and may be cancelled."""
        future: asyncio.Future[Response] = asyncio.get_running_loop().create_future()
        self._unsent.append((request, future))
        if self._task is None or self._task.done():
            self._task = asyncio.create_task(self._supervise())
        self._send()
        return future

    async def close(self) -> None:
        """Kill the worker and wait for its exit."""
        if self._task is not None:
            self._task.cancel()
            await asyncio.wait([self._task])

    def _send(self) -> None:
        writer = self._writer
        while writer is not None and not writer.is_closing() and self._unsent and len(self._sent) < _IN_FLIGHT_MAX:
            request, future = self._unsent.popleft()
            if not future.done():
                self._sent.append((request, future))
                writer.write(frame(request))

    async def _supervise(self) -> None:
        while self._unsent:
            try:
                status = await self._run_worker()
                self._log_exit(status)
                refusal = _explain_exit(status)
            except OSError as error:
                refusal = Refusal(Overloaded.status, f"cannot start the script worker: {error}")
                self._sent, self._unsent = self._sent + self._unsent, deque()
            if self._sent:
                future = self._sent.popleft()[1]
                if not future.done():
                    future.set_exception(WorkerFailed(refusal))
            self._sent, self._unsent = deque(), self._sent + self._unsent

    def _log_exit(self, status: int) -> None:
        if self._log is None or status == -signal.SIGPROF:
            return
        if status in _KILLED:
            self._log.warning("script worker killed", status=status)
        else:
            self._log.error("script worker crashed", status=status, scripts=self._running_scripts())

    def _running_scripts(self) -> str:
        """Return the digests of the oldest request's scripts. Their source may hold secrets."""
        steps = [step for program in self._sent[0][0].programs for step in program.steps] if self._sent else []
        sources = dict.fromkeys([step.source for step in steps if isinstance(step, Script)])
        return ",".join([digest_of(source).decode() for source in list(sources)[:_LOGGED_SCRIPTS_MAX]]) or "none"

    async def _run_worker(self) -> int:
        """Serve requests with one process, and return its exit status."""
        ours, theirs = socket.socketpair()
        with theirs:
            reader, writer = await asyncio.open_connection(sock=ours)
            with contextlib.closing(writer), _spawn(theirs) as process:
                theirs.close()
                self._writer = writer
                try:
                    await self._exchange(reader)
                finally:
                    process.kill()
        return process.wait()

    async def _exchange(self, reader: asyncio.StreamReader) -> None:
        with contextlib.suppress(asyncio.IncompleteReadError, ConnectionError):
            while True:
                self._send()
                header = await reader.readexactly(HEADER_BYTES)
                body = await reader.readexactly(int.from_bytes(header, "big"))
                future = self._sent.popleft()[1]
                if not future.done():
                    future.set_result(msgspec.msgpack.decode(body, type=Response))


def _spawn(channel: socket.socket) -> subprocess.Popen[bytes]:
    # The node's settings may include credentials. In its own session, the worker does not get a terminal's Ctrl-C.
    environment = {name: value for name, value in os.environ.items() if not name.startswith("PAXOSKV_")} | _ALLOCATOR
    command = [sys.executable, "-c", _MAIN, *sys.path]
    return subprocess.Popen(
        command, stdin=channel.fileno(), stdout=subprocess.DEVNULL, env=environment, start_new_session=True
    )


def _explain_exit(status: int) -> Refusal:
    if status == -signal.SIGPROF:
        return Refusal(BadRequest.status, f"the script or transaction exceeded its CPU time limit of {CPU_S_MAX:g} s")
    if status in _KILLED:
        return Refusal(Overloaded.status, f"the script worker exited with status {status}, possibly for lack of memory")
    return Refusal(BadRequest.status, f"the script worker crashed with status {status}")
