"""Runs a job once per period (docs/internals/locks.md).

A lock keeps runs from overlapping, but forgets them. So the key `NAME#last` records the latest run. A caller:

1. Rounds its own clock down to the start of a period. Cron fires by the same clock, so hosts whose clocks differ name
   the same period.
2. Takes the lock, and reads the record. If that *covers* the caller's period, the job does not run.
3. Otherwise *claims* a period: it writes the record, conditional on the lock and on the version that it has read.
4. Runs the job, and adds the result to the record unless another run has replaced that.

(Z1) A record covers its own period and all earlier ones. For a caller that retries failures, only a success does.
(Z2) The claim and the start of the job both need the lock, which a holder that was paused may have lost.
(Z3) Every write names the version that it replaces, and the recorded period never decreases. So without retries, no
     period is claimed twice, whatever the clocks do.
(Z4) A caller that has waited into a later period claims that one. So the waiters that an outage or a long run has held
     up lead to one run, not to one each.
(Z5) A caller whose clock is more than a period ahead of the cluster's claims nothing.
"""

import asyncio
import contextlib
import dataclasses
import inspect
from collections.abc import Awaitable, Callable, Coroutine, Iterator
from datetime import UTC, datetime, timedelta
from typing import Any, Final, Literal

import msgspec

from paxoskv.client.arguments import Data, Seconds, as_seconds, bytes_of, key_text
from paxoskv.client.cluster_time import estimate_time_ms, read_time_ms
from paxoskv.client.fence import Holder
from paxoskv.client.locks.acquisition import LockStore
from paxoskv.client.locks.lock import Lock
from paxoskv.client.mistakes import log_mistake
from paxoskv.client.store import is_transient
from paxoskv.client.transactions.atomic import Atomic
from paxoskv.core.errors import BadRequest, ConditionFailed, ConfigurationError, LockLost, OutcomeUnknown, PaxosKVError
from paxoskv.core.units import TTL_S_MAX
from paxoskv.wire.net.machine import current_machine

_GENERATOR: Final = "a job cannot be a generator, because calling that runs nothing"
_EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)
# A client knows the nodes' time only to within a round trip, so a shorter period could refuse a correct clock.
PERIOD_S_MIN: Final = 1
# How long a cancelled job waits for its result to be written. The write goes on afterwards.
_CLEANUP_S: Final = 0.1
# The read before the lock only saves time, so in an outage it must not add much to the caller's timeout.
_FIRST_READ_S: Final = 1.0


@dataclasses.dataclass(frozen=True)
class JobRun:
    """The latest run of a job of `Client.once_per()`. The key `NAME#last` has these fields as JSON.

    Attributes:
        period: The start of the run's period. All times are in UTC, by the clock of the process that ran the job.
        holder: The host name and process id, such as `"web-1 pid 4711"`.
        started_at: When the run began.
        result: `"succeeded"` or `"failed"`. It stays `"started"` while the job runs, and for good if its process dies
            or cannot reach the cluster afterwards.
        ended_at: When the run ended, or `None` if that is not known.
        failure: The name of the exception, or a command's exit code, if the run has failed.
    """

    period: datetime
    holder: str
    started_at: datetime
    result: Literal["started", "succeeded", "failed"]
    ended_at: datetime | None = None
    failure: str | None = None


def record_key(name: Data) -> bytes:
    """Return the key of a job's record."""
    return bytes_of(name, "key") + b"#last"


def decode_run(key: bytes, value: bytes | None) -> JobRun | None:
    """Decode the value of a record's key. Raises BadRequest for one that is not a record."""
    try:
        run = None if value is None else msgspec.json.decode(value, type=JobRun)
    except ValueError as error:
        reason = str(error)
    else:
        if run is None or run.period.tzinfo is not None:
            return run
        reason = "its period has no time zone"
    raise BadRequest(f"key {key_text(key)} is not the record of a job ({reason}); delete it, or rename the job")


def check_job(job: Callable[[Any], object]) -> None:
    """Refuse a job that cannot be called with a lock, before that uses up a period."""
    if inspect.isgeneratorfunction(job) or inspect.isasyncgenfunction(job):
        raise BadRequest(_GENERATOR)
    try:
        inspect.signature(job, follow_wrapped=False).bind(None)
    except TypeError as error:
        raise BadRequest(f"a job is a function that takes the lock as its only argument: {error}") from None
    except ValueError:
        pass  # Some built-in functions have no signature.


def check_outcome(outcome: object) -> object:
    """Return what a job has returned, unless that shows that its work has not begun."""
    if inspect.isgenerator(outcome) or inspect.isasyncgen(outcome):
        raise BadRequest(_GENERATOR)
    return outcome


class PeriodicJob:
    """One caller's attempt to run a job in the current period."""

    def __init__(
        self, store: LockStore, name: Data, period: Seconds, retry_failed: bool, called_at_ms: int | None = None
    ) -> None:
        """`called_at_ms` is for a caller that has spent time on connecting."""
        period = as_seconds(period)
        if type(period) is bool or not isinstance(period, int | float) or not PERIOD_S_MIN <= period <= TTL_S_MAX:
            raise BadRequest(f"a period is a number of seconds from {PERIOD_S_MIN} to {TTL_S_MAX:,}, not {period!r}")
        self.last: JobRun | None = None
        """The record as last read or claimed."""
        self.failure: str | None = None
        """A job may set this, to fail without an exception."""
        self._has_ended_holding = False
        self._error: BaseException | None = None
        """What the job has raised."""
        self._store = store
        self._key = record_key(name)
        self._period_ms = round(1000 * period)
        self._retries_failed = retry_failed
        self._machine = current_machine()
        self._period = self._period_at(called_at_ms or self._machine.wall_ms())
        self._version = 0
        """The version of `last`."""

    async def run(self, lock: Lock, job: Callable[[Lock], object]) -> bool:
        """See `Client.once_per`."""
        if await self.has_run():
            return False
        with self.keeping_outcome():
            async with lock:
                if not await self.claim(lock):
                    return False
                try:
                    if not lock.held:
                        raise lock.lost_error()  # This process was paused after its claim.
                    if isinstance(outcome := check_outcome(job(lock)), Awaitable):
                        await outcome
                except GeneratorExit:
                    raise
                except BaseException as error:
                    await self.record_result(lock.held, error)
                    raise
                await self.record_result(lock.held)
        return True

    @contextlib.contextmanager
    def keeping_outcome(self) -> Iterator[None]:
        """Enclose the lock's block. A loss after the job's end, while its result is written, is not the job's."""
        try:
            yield
        except LockLost:
            if not self._has_ended_holding:
                raise
            if self._error is not None:
                raise self._error from None

    async def has_run(self) -> bool:
        """Whether the period is known to be covered. This spares a late caller the wait for a job that still runs."""
        try:
            return await self._read_is_covered(min(_FIRST_READ_S, self._store._timeout))
        except PaxosKVError as error:
            if not is_transient(error):
                raise
        return False  # The lock waits out the outage.

    async def claim(self, lock: Holder) -> bool:
        """Record that the holder of `lock` starts the job, or return False if the period is covered."""
        while not await self._read_is_covered():
            now_ms = self._machine.wall_ms()
            periods = [self._period, self._period_at(now_ms), *([self.last.period] if self.last else [])]
            await self._check_clock(max(now_ms, (self._period - _EPOCH) // timedelta(milliseconds=1)))
            run = JobRun(max(periods), self._machine.process_name(), _time_of(now_ms), "started")
            claim = Atomic(self._store).check_lock(lock)
            try:
                results = await claim.put(self._key, msgspec.json.encode(run), if_version=self._version).commit()
            except ConditionFailed:
                continue  # A holder that has lost the lock has added its result meanwhile.
            except OutcomeUnknown as error:
                raise OutcomeUnknown(f"the job did not start, but its period may be used up: {error}") from error
            self.last, self._version = run, results[-1].version
            return True
        return False

    def record_result(self, is_held: bool, error: BaseException | None = None) -> Coroutine[Any, Any, None]:
        """Add the job's outcome to the claim. If that fails, only log it: the caller must get the job's outcome."""
        assert self.last is not None
        is_interrupted = error is not None and not isinstance(error, Exception)
        self._has_ended_holding, self._error = is_held and not is_interrupted, error
        if error is not None:  # Even an exit with code 0 may come from a signal handler, in the middle of the job.
            is_lost = not is_held and isinstance(error, asyncio.CancelledError)
            self.failure = (LockLost if is_lost else type(error)).__name__  # The message may have secrets.
        result: Literal["succeeded", "failed"] = "succeeded" if self.failure is None else "failed"
        ended_at = _time_of(self._machine.wall_ms())
        run = dataclasses.replace(self.last, result=result, ended_at=ended_at, failure=self.failure)
        return self._wait_for_write(run, _CLEANUP_S if is_interrupted else None)

    async def _wait_for_write(self, run: JobRun, timeout: float | None) -> None:
        await asyncio.wait([self._store._background.finish(self._write_result(run))], timeout=timeout)

    async def _write_result(self, run: JobRun) -> None:
        warning = f"the job has {run.result}, but that may be missing from key {key_text(self._key)}"
        try:
            await self._store.put(self._key, msgspec.json.encode(run), if_version=self._version)
        except PaxosKVError as error:
            log_mistake(f"{warning}: {error}")
        except asyncio.CancelledError:
            log_mistake(f"{warning}: the client was closed before the cluster answered")
            raise

    async def _read_is_covered(self, timeout: float | None = None) -> bool:
        value, self._version = await self._store.get(self._key, timeout=timeout)
        last = self.last = decode_run(self._key, value)
        if last is None or last.period < self._period:
            return False
        is_covered = last.result == "succeeded" or not self._retries_failed
        if is_covered and last.period > _time_of(self._machine.wall_ms() + self._period_ms):
            log_mistake(
                f"the job is skipped, because key {key_text(self._key)} records a run for {last.period:%Y-%m-%d %H:%M} "
                "UTC, which is in the future. If this machine's clock is right, delete that key"
            )
        return is_covered

    async def _check_clock(self, own_ms: int) -> None:
        """Refuse a clock that is far ahead, because its claim would suppress the job until that time (Z5)."""
        if own_ms - estimate_time_ms(self._store) <= self._period_ms:
            return
        # The estimate is behind after this machine has been suspended, so ask again.
        if (ahead_ms := own_ms - await read_time_ms(self._store, self._key)) > self._period_ms:
            raise ConfigurationError(
                f"the job did not start: this machine's clock is {ahead_ms / 1000:,.0f} s ahead of the cluster's, "
                "which is more than the period"
            )

    def _period_at(self, time_ms: int) -> datetime:
        return _time_of(time_ms - time_ms % self._period_ms)


def _time_of(time_ms: int) -> datetime:
    return _EPOCH + timedelta(milliseconds=time_ms)
