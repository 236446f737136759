"""Commits scripts and transactions: read the key, evaluate, and write on condition that the version is unchanged.

A job takes effect at its write, or at its read if nothing is written. It is evaluated again only after a failed
condition, which proves that the write was not applied, so it takes effect at most once.

Jobs of one node never conflict with each other: those on one key queue up and commit in batches. Between nodes, the
loser of a conflict has the advantage in the next round. It skips the read, because the failed write returns the current
state, and it halves its batch to finish sooner. A node that keeps winning sees no conflict, so it pauses regularly.
Plain writes never lose a conflict, so after repeated conflicts a batch reserves its key.
"""

import asyncio
import contextlib
from collections import deque
from typing import Any, Final, Protocol, cast

from paxoskv.core import errors
from paxoskv.core.operations import CAS, CONDITION_FAILED, DELETE, ERROR_STATUS_MIN, GET, OK, PUT, Operation
from paxoskv.core.results import Result
from paxoskv.server.auth.session import Session as Access
from paxoskv.server.redis.atomic.messages import KeyState, Program, Refusal, Request, Response
from paxoskv.server.redis.atomic.process import WorkerFailed
from paxoskv.server.redis.host import TIME_POLL_S, Host

DEFERRED: Final = Result(CONDITION_FAILED, None, 0)
"""The result of a job that would delete its key and may not yet. Compared by identity."""
_BATCH_MAX: Final = 64
_BATCH_BYTES: Final = 1024 * 1024
_QUEUED_BYTES_MAX: Final = 256 * 1024 * 1024
_GRACE_S: Final = 1.0
"""Extra time for an attempt that starts just before a deadline."""
_YIELD_INTERVAL_S: Final = 0.25
"""After using a key continuously for this long, a node pauses for about two attempts of another node."""
_YIELD_S_MAX: Final = 0.1
_CONFLICTS_BEFORE_RESERVING: Final = 2
_TIMED_OUT: Final = Result(errors.Overloaded.status, b"the key or the script worker is busy; nothing was changed", 0)
_FULL: Final = Result(errors.Overloaded.status, b"too many scripts and transactions are waiting", 0)
_STOPPING: Final = Result(errors.ShuttingDown.status, b"the node is stopping; use another one", 0)


class Job(Operation):
    """A program, which a pipeline orders like a conditional write. Its result's value is the encoded reply."""

    __slots__ = ("access", "program", "size", "submitted_at")

    def __init__(self, key: bytes, program: Program, size: int, access: Access) -> None:
        super().__init__(CAS, key, condition=b"")
        self.access = access
        self.program = program
        self.size = size
        """Approximate bytes of the program."""
        self.submitted_at = 0.0

    def rights(self) -> tuple[bool, bool]:
        """Return whether the client may read and write the key now."""
        return self.access.may_read(self.key), self.access.may_write(self.key)


class Worker(Protocol):
    """Evaluates programs. A node uses a `WorkerProcess`."""

    def evaluate(self, request: Request) -> "asyncio.Future[Response]":
        """Queue a request. The future may fail with WorkerFailed, and may be cancelled."""

    async def close(self) -> None:
        """Stop evaluating."""


class Executor:
    """Runs the jobs of one node."""

    def __init__(self, worker: Worker) -> None:
        self._worker = worker
        self._queues: dict[bytes, deque[Job]] = {}
        self._queued_bytes = 0
        self._tasks: dict[asyncio.Task[None], None] = {}

    def submit(self, host: Host, job: Job) -> None:
        """Queue a job. Its result is delivered as for `Host.submit`."""
        job.submitted_at = job.submitted_at or host.now()
        self._queued_bytes += job.size
        if self._queued_bytes > _QUEUED_BYTES_MAX:
            asyncio.get_running_loop().call_soon(self._finish, host, job, _FULL)
        elif job.key in self._queues:
            self._queues[job.key].append(job)
        else:
            self._queues[job.key] = deque([job])
            task = asyncio.create_task(self._drain(host, job.key))
            self._tasks[task] = None
            task.add_done_callback(self._tasks.pop)

    async def close(self) -> None:
        """Abandon the queued jobs and stop the worker process."""
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)
        await self._worker.close()

    def _finish(self, host: Host, job: Job, result: Result) -> None:
        if result is not DEFERRED:
            name = "transaction" if job.program.is_transaction else "script"
            host.count_request(name, result.status, host.now() - job.submitted_at)
        self._queued_bytes -= job.size
        connection, waiter = cast("tuple[Any, object]", job.reply)
        job.reply = None
        if connection.completed(waiter, result):
            asyncio.get_running_loop().call_soon(connection.flush)

    async def _drain(self, host: Host, key: bytes) -> None:
        queue = self._queues[key]
        busy_since = host.now()
        try:
            while queue:
                started_at = host.now()
                batch = _Batch(host, self._worker, _next_batch(queue))
                results = await batch.commit()
                for result in results:
                    self._finish(host, queue.popleft(), result)
                pause_s = batch.yield_s
                if key and started_at - busy_since > _YIELD_INTERVAL_S:
                    pause_s = 2 * (host.now() - started_at)
                if pause_s:
                    await asyncio.sleep(min(pause_s, _YIELD_S_MAX))
                    busy_since = host.now()
        finally:
            del self._queues[key]


def _next_batch(queue: deque[Job]) -> list[Job]:
    """Return the oldest jobs with equal rights: the dispatcher checks a batch against its first job's session."""
    rights = queue[0].rights()
    jobs: list[Job] = []
    size = 0
    for job in queue:
        if job.rights() != rights:
            break
        job.program.may_write = rights[1]
        jobs.append(job)
        size += job.size
        if len(jobs) == _BATCH_MAX or size > _BATCH_BYTES:
            break
    return jobs


def _result_of(reply: bytes | Refusal | None) -> Result:
    if isinstance(reply, Refusal):
        return Result(reply.status, f"{reply.reason}; nothing was changed".encode(), 0)
    return DEFERRED if reply is None else Result(OK, reply, 0)


class _Batch:
    """Jobs on one key. None may join after the read has started, or it could miss a write that preceded it."""

    def __init__(self, host: Host, worker: Worker, jobs: list[Job]) -> None:
        self.yield_s = 0.0
        """How long to leave the key to other nodes afterwards."""
        self._host = host
        self._worker = worker
        self._jobs = jobs
        self._key = jobs[0].key
        self._deadline = jobs[0].deadline

    async def commit(self) -> list[Result]:
        """Return the results of the first jobs, at least one. The others have had no effect."""
        host = self._host
        if host.now() >= self._deadline:
            return [_TIMED_OUT]
        current = Result(OK, None, 0)
        if self._key:
            current = await self._execute(Operation(GET, self._key), self._deadline)
        if current.status >= ERROR_STATUS_MIN:
            return [current] * len(self._jobs)
        with contextlib.ExitStack() as reservation:
            return await self._commit_from(current, reservation)

    async def _commit_from(self, current: Result, reservation: contextlib.ExitStack) -> list[Result]:
        host, conflicts = self._host, 0
        while (started_at := host.now()) < self._deadline:
            try:
                response = await self._evaluate(current)
            except TimeoutError:
                break
            except WorkerFailed as error:
                if len(self._jobs) == 1:
                    return [_result_of(error.refusal)]
                del self._jobs[1:]  # Any of them may be the cause.
                continue
            results = [_result_of(reply) for reply in response.replies]
            if response.written is None:
                return results
            current = await self._execute(self._write(response.written, current), self._deadline + _GRACE_S)
            if current.status != CONDITION_FAILED:
                return results if current.status < ERROR_STATUS_MIN else [current] * len(results)
            del self._jobs[(len(results) + 1) // 2 :]
            self.yield_s = host.now() - started_at
            conflicts += 1
            if conflicts == _CONFLICTS_BEFORE_RESERVING:
                reservation.enter_context(host.reserve(self._key))
        return [_TIMED_OUT]

    async def _evaluate(self, current: Result) -> Response:
        host, value = self._host, current.value
        assert not isinstance(value, int)
        state = KeyState(None, 0, 0) if value is None else KeyState(value, current.expires_at, current.version)
        while host.awaits_time() and host.now() < self._deadline:  # noqa: ASYNC110
            await asyncio.sleep(TIME_POLL_S)
        programs, knows_time = [job.program for job in self._jobs], host.knows_time()
        request = Request(self._key, state, programs, host.wall_ms(), host.value_bytes_max, knows_time)
        return await asyncio.wait_for(self._worker.evaluate(request), self._deadline + _GRACE_S / 2 - host.now())

    def _write(self, state: KeyState, read: Result) -> Operation:
        if state.value is None:
            return Operation(DELETE, self._key, condition=read.version)
        return Operation(PUT, self._key, state.value, read.version, expiry=state.expires_at)

    async def _execute(self, operation: Operation, deadline: float) -> Result:
        if self._host.stopping:
            return _STOPPING
        operation.deadline = deadline
        result: asyncio.Future[Result] = asyncio.get_running_loop().create_future()
        operation.reply = (self, result)
        self._host.submit_now([operation], self._jobs[0].access, is_counted=False)
        return await result

    def completed(self, future: "asyncio.Future[Result]", result: Result) -> bool:
        """Receive a result from the host. Nothing needs flushing."""
        if not future.done():
            future.set_result(result)
        return False
