"""One key of a lease, and the task that makes all its writes, one at a time.

Values are stored as given, and another writer may store the same bytes. So the lease knows its value only by version:

(E1) Every write is conditional. Only the application's `put` may name a version that the lease did not write itself.
(E2) A version is the lease's own only if the reply to its write said so. After an unknown outcome, a new version with
     the same bytes could be anyone's. The lease leaves it to expire, and gives up if someone renews it.
(E3) A key that is absent before it could have expired was deleted on purpose, and is not written again.
(E4) A key counts as held for 90% of the TTL from the moment that its last successful write was sent.

A caller only queues a request and waits for it. If its cancellation or timeout interrupted a write, the lease would not
learn the new version, and would lose the key (E2). A put whose caller has left starts no further write.

`KeyPhase` says what the task does when no request is queued, and `TRANSITIONS` lists the changes between phases. A
request is served first in any phase. The fields mean:

phase            _value   _version                         _expiring                   at `_due_at`, the task
IDLE             unused   0, or a version left to delete   0, or one left to expire    has ended
RENEWING         to keep  the lease's last write           0                           extends the TTL
REWRITING        to keep  0                                0                           puts the value if absent
AWAITING_EXPIRY  to keep  0                                the version left to expire  reads the key

`Standing` is the application's side. It changes when a call starts or returns, and the phase when a reply arrives, so
the two can differ: the key of a cancelled first put is RENEWING and UNWANTED until its delete has run.

Invariants:

- Only the task and its done callback change the phase, and a key has one task at a time. So the phase cannot change
  while a call to the cluster is in flight. In a forked child the task does not run.
- Only a put leaves IDLE, so a key that another writer has taken is never written again by itself.
- `_valid_until` is in the future only in RENEWING, or until a delete has ended. RENEWING alone does not prove that
  the key is held: in an outage, the phase stays and the time runs out (E4).
- Only the losses of a KEPT key are reported.
"""

import asyncio
import copy
import math
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from enum import Enum, auto
from typing import Final, Literal

from paxoskv.client.cluster_time import estimate_time_ms, read_time_ms
from paxoskv.client.leases.loss import Cause, LeaseLoss
from paxoskv.client.leases.store import LeaseStore
from paxoskv.client.nodes.routing import CLOSED
from paxoskv.client.stalls import RenewalTimers
from paxoskv.client.store import is_transient
from paxoskv.core.errors import ClientClosed, ConditionFailed, OutcomeUnknown, PaxosKVError, Unavailable
from paxoskv.wire.net.machine import current_machine

# Fractions of the TTL. The part that the lease does not use allows for clock differences between nodes.
_RENEW_AFTER: Final = 1 / 3
_USABLE: Final = 0.9
_RETRY_S: Final = 0.05
_DOUBTS_MAX: Final = 8


class KeyPhase(Enum):
    """What the lease does to keep a key in the store."""

    IDLE = auto()
    """Nothing. There is no value to keep."""
    RENEWING = auto()
    """The key has the lease's version, as far as the lease knows."""
    REWRITING = auto()
    """The key has expired, and is to be written again unless another writer comes first."""
    AWAITING_EXPIRY = auto()
    """The key has a version that may be the lease's or another writer's, so it must not be touched (E2)."""


TRANSITIONS: Final = {
    (KeyPhase.IDLE, KeyPhase.RENEWING),  # A put has succeeded.
    (KeyPhase.RENEWING, KeyPhase.REWRITING),  # The key is absent, and may have expired (E3).
    (KeyPhase.RENEWING, KeyPhase.AWAITING_EXPIRY),  # These two: an unknown version has the bytes of a write in doubt.
    (KeyPhase.REWRITING, KeyPhase.AWAITING_EXPIRY),
    (KeyPhase.AWAITING_EXPIRY, KeyPhase.REWRITING),  # That version has gone.
    (KeyPhase.REWRITING, KeyPhase.RENEWING),  # The rewrite or a put has succeeded.
    (KeyPhase.AWAITING_EXPIRY, KeyPhase.RENEWING),  # A put has succeeded.
    (KeyPhase.RENEWING, KeyPhase.IDLE),  # These three: a delete, another writer's change, or the task's cancellation.
    (KeyPhase.REWRITING, KeyPhase.IDLE),
    (KeyPhase.AWAITING_EXPIRY, KeyPhase.IDLE),
}
"""Any phase may also follow itself."""


class Standing(Enum):
    """Whether the application counts on a key."""

    UNWANTED = auto()
    """No `put` has returned, or a delete was requested since."""
    KEPT = auto()
    """A `put` has returned. The lease keeps the key, or tries to get it back."""
    GIVEN_UP = auto()
    """The key was KEPT until a final loss. `Lease.lost` shows that loss until the next put or delete."""


@dataclass(slots=True, eq=False)
class KeyRequest:
    """The application's put, or with the value None its delete, while it waits for the key's task.

    Once it has an outcome or is cancelled, no further attempt is started.
    """

    value: bytes | None
    deadline: float
    outcome: asyncio.Future[int | PaxosKVError]
    """A put's version, 1 or 0 for whether a delete found the lease's value, or the error."""
    version: int | None = None
    """The version that a put is to replace, once a read or a conflict has shown it."""
    error: PaxosKVError | None = None
    """The first unknown outcome, or else the latest failure."""
    in_flight: Literal["read", "write"] | None = None
    """The call to the cluster that the task is making for this request. A delete counts as a write."""
    needs_new_task: bool = False
    """Set for a delete that follows the task's cancellation, as when an application cancels all tasks to exit."""

    def record_failure(self, error: PaxosKVError) -> None:
        """Keep the error, unless an earlier attempt may have taken effect."""
        if self.error is None or self.error.definite:
            self.error = error

    def explain_failure(self) -> PaxosKVError:
        """Return the error for a request that ends now."""
        if self.in_flight == "write" and (self.error is None or self.error.definite):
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
        if self.in_flight != "read":
            self.fail()


class LeaseKey:
    """Calls `on_loss` for each loss, and `on_idle` when its task ends."""

    def __init__(
        self, store: LeaseStore, key: bytes, on_loss: Callable[[LeaseLoss], None], on_idle: Callable[[LeaseKey], None]
    ) -> None:
        self.key = key
        self.phase = KeyPhase.IDLE
        self._standing = Standing.UNWANTED
        self.task: asyncio.Task[None] | None = None
        self._store = store
        self._on_loss = on_loss
        self._on_idle = on_idle
        self._machine = current_machine()
        self._requests: deque[KeyRequest] = deque()
        self._wakeup: asyncio.Future[None] | None = None
        self._putters = 0
        """The callers that are inside `put`."""
        self._value = b""
        self._version = 0
        """The version of the lease's last write (E2), or 0 once the key is known to have another."""
        self._first_version = 0
        """The version that began the present run of the lease's own writes, each conditional on the one before."""
        self._doubts: deque[tuple[bytes, int]] = deque(maxlen=_DOUBTS_MAX)
        """The value and the condition of each write that may have taken effect unnoticed, or still may."""
        self._expiring = 0
        """A version that a write in `_doubts` may have created, and that is being left to expire."""
        self._due_at = 0.0
        self._valid_until = 0.0
        self._valid_until_ms = 0.0
        """The same moment in cluster time."""
        self._lapse: asyncio.TimerHandle | None = None
        self._timers = RenewalTimers()
        self._error: PaxosKVError | None = None
        """The latest failure since the last successful write."""
        self._loss: LeaseLoss | None = None
        """A loss that the next successful write ends."""
        self._final_loss: LeaseLoss | None = None
        """Why the key was GIVEN_UP. It lasts until a `put` has returned."""

    # State. Any thread may read it.

    @property
    def is_wanted(self) -> bool:
        """Whether the application has put the key and not deleted it."""
        return self._standing is not Standing.UNWANTED

    @property
    def is_kept(self) -> bool:
        """Whether the lease renews the key for the application, or tries to get it back."""
        return self._standing is Standing.KEPT

    @property
    def is_unused(self) -> bool:
        """Whether there is nothing to do or to report."""
        return self.task is None and not self.is_wanted and not self._putters

    @property
    def loss(self) -> LeaseLoss | None:
        """Why the key is not held. This reads the clock, so it is right at once after a long pause (E4)."""
        if (loss := self._final_loss) is not None:
            return loss
        if self._store.background.is_closing:
            return LeaseLoss(self.key, "refused", ClientClosed(CLOSED))
        loss = self._loss
        return loss if loss is not None or self._is_valid() else self._explain_lapse()

    def _is_valid(self) -> bool:
        return self._machine.monotonic() < self._valid_until

    def _explain_lapse(self) -> LeaseLoss:
        error = self._error
        if error is not None and not is_transient(error):
            return LeaseLoss(self.key, "refused", error)
        if note := self._timers.note:
            error = copy.copy(error or Unavailable("no renewal was confirmed"))
            error.args = (f"{error}{note}",)
        return LeaseLoss(self.key, "outage", error)

    # Requests.

    async def put(self, value: bytes, timeout: float) -> int:
        """See `Lease.put`."""
        request = self._enqueue(value, timeout)
        timer = None if timeout == math.inf else asyncio.get_running_loop().call_later(timeout, request.time_out)
        self._putters += 1
        try:
            # Await the future itself, without a shield. Cancelling the caller then cancels it at once. If that waited
            # for this coroutine's next step, the task could start a write for a put that is already cancelled.
            if isinstance(outcome := await request.outcome, PaxosKVError):
                raise outcome
            if self.phase is not KeyPhase.IDLE and not self._is_removing():
                self._standing, self._final_loss = Standing.KEPT, None
            return outcome
        finally:
            self._putters -= 1
            if timer is not None:
                timer.cancel()
            if not self._putters and self._standing is not Standing.KEPT:
                # A write in flight may still succeed. The lease would then renew a key that no caller knows of.
                self._enqueue_delete()

    def remove(self) -> asyncio.Future[int | PaxosKVError]:
        """Stop renewing the key and delete it, after the puts that are already queued."""
        self._standing = Standing.UNWANTED
        return self._enqueue_delete()

    def refuse_puts(self, error: PaxosKVError) -> None:
        """Fail the puts that are not in flight, and allow the one in flight no further attempt."""
        for request in self._requests:
            if request.value is not None:
                request.deadline = 0.0
                request.record_failure(error)
                if request.in_flight != "write":
                    request.fail()

    def on_client_closing(self) -> None:
        """Stop at once, unless the key is to be deleted."""
        if self.task is not None and not self._is_removing():
            self.task.cancel()

    def _is_removing(self) -> bool:
        return any([request.value is None and not request.outcome.done() for request in self._requests])

    def _enqueue_delete(self) -> asyncio.Future[int | PaxosKVError]:
        if self._requests and (last := self._requests[-1]).value is None and not last.outcome.done():
            return last.outcome
        return self._enqueue(None, self._store.ttl).outcome  # After that long, the key has expired.

    def _enqueue(self, value: bytes | None, timeout: float) -> KeyRequest:
        request = KeyRequest(value, self._machine.monotonic() + timeout, asyncio.get_running_loop().create_future())
        if self.task is None and self._store.background.is_closing:
            request.finish(ClientClosed(CLOSED))
            return request
        self._requests.append(request)
        request.outcome.add_done_callback(lambda _: self._requests.remove(request))
        if self.task is None:
            self._start()
        elif value is None and self.task.cancelling():
            request.needs_new_task = True
        self._wake()
        return request

    def _next_request(self) -> KeyRequest | None:
        return next((request for request in self._requests if not request.outcome.done()), None)

    # The task.

    def _enter(self, phase: KeyPhase) -> None:
        assert phase is self.phase or (self.phase, phase) in TRANSITIONS, (self.phase, phase)
        self.phase = phase

    def _start(self) -> None:
        self.task = asyncio.create_task(self._run())
        self.task.add_done_callback(self._on_task_done)

    def _on_task_done(self, task: asyncio.Task[None]) -> None:
        self.task = None
        if task.cancelled() or task.exception() is not None:
            is_closing = self._store.background.is_closing
            for request in self._requests:
                if request.needs_new_task and not is_closing:
                    request.needs_new_task = False
                else:
                    request.record_failure(ClientClosed(CLOSED if is_closing else "the lease's task was cancelled"))
                    self._fail(request)
            if self.phase is not KeyPhase.IDLE and not is_closing:
                self._stop_renewing("stopped")
        if self._next_request():  # Deletes, or requests that came after the task's last step.
            self._start()
        else:
            self._cancel_lapse()
            self._on_idle(self)
        if not task.cancelled():
            task.result()  # A defect goes to the loop's exception handler.

    async def _run(self) -> None:
        backoff_s = _RETRY_S
        while self._next_request() or (self.phase is not KeyPhase.IDLE and not self._store.background.is_closing):
            if not self._next_request() and (delay_s := self._due_at - self._machine.monotonic()) > 0:
                await self._sleep(delay_s)
                continue
            try:
                await self._step()
            except PaxosKVError as error:
                self._error = error.with_traceback(None)
                if self._loss is not None:
                    self._report(self._explain_lapse())
                await self._sleep(backoff_s * self._machine.rng.uniform(0.5, 1.0))
                backoff_s = min(2 * backoff_s, _RENEW_AFTER * self._store.ttl, 1.0 if is_transient(error) else 5.0)
            else:
                backoff_s = _RETRY_S

    async def _step(self) -> None:
        async with self._store.window(self.key):
            if request := self._next_request():
                await self._serve(request)
            elif self.phase is KeyPhase.AWAITING_EXPIRY:
                await self._await_expiry()
            elif self.phase is not KeyPhase.IDLE:
                await self._renew()

    async def _sleep(self, seconds: float) -> None:
        """Sleep until a request arrives, or for this long."""
        loop = asyncio.get_running_loop()
        self._wakeup = loop.create_future()
        timer = loop.call_later(seconds, self._wake)
        self._timers.expect(self._machine.monotonic() + seconds)
        try:
            await self._wakeup
        finally:
            timer.cancel()
            self._timers.expect(math.inf if self._lapse is None else self._valid_until)

    def _wake(self) -> None:
        if self._wakeup is not None and not self._wakeup.done():
            self._wakeup.set_result(None)

    # Serving the application.

    async def _serve(self, request: KeyRequest) -> None:
        """Make one attempt. Raises PaxosKVError if there is to be another after a pause."""
        timeout = min(request.deadline - self._machine.monotonic(), self._store.call_s)
        try:
            if request.value is None:
                await self._delete(request, timeout)
            elif timeout <= 0:
                request.fail()
            else:
                await self._put(request, request.value, timeout)
        except PaxosKVError as error:
            request.in_flight = None
            request.record_failure(error)
            if is_transient(error) and self._machine.monotonic() < request.deadline and not request.outcome.done():
                raise
            self._fail(request)

    def _fail(self, request: KeyRequest) -> None:
        if request.value is None and not request.outcome.done():
            self._store.may_have_strays = True
            self._forget(None)
        request.fail()

    async def _put(self, request: KeyRequest, value: bytes, timeout: float) -> None:
        if request.version is None and not self._version:
            # Read the version instead of guessing that the key is absent. In an outage the read fails, and the put with
            # it, definitely. A write would have an unknown outcome, and could create the key at any later time.
            request.in_flight = "read"
            _, request.version = await self._store.client.get(self.key, timeout=timeout)
            request.in_flight = None
            if request.outcome.done() or self._machine.monotonic() >= request.deadline:
                return
        condition = self._version if request.version is None else request.version
        request.in_flight = "write"
        try:
            request.finish(await self._write(value, condition, is_renewal=False))
        except ConditionFailed as conflict:
            request.in_flight, request.version = None, conflict.version
            # The key is not at the lease's version. If the put is withdrawn now, only a renewal would report that loss,
            # so make one due.
            self._due_at = 0.0

    async def _delete(self, request: KeyRequest, timeout: float) -> None:
        self._enter(KeyPhase.IDLE)
        is_deleted, is_in_doubt = False, bool(self._doubts or self._expiring)
        if self._version:
            if timeout <= 0:
                raise request.explain_failure()
            request.in_flight = "write"
            try:
                await self._store.client.delete(self.key, if_version=self._version, timeout=timeout)
                is_deleted, is_in_doubt = True, False
            except ConditionFailed as conflict:
                is_deleted = conflict.value is None and request.error is not None and not request.error.definite
                is_in_doubt = any([value == conflict.value for value, _ in self._doubts])
        self._forget(None)
        if is_in_doubt:
            self._store.may_have_strays = True
            request.finish(OutcomeUnknown("an earlier write has an unknown outcome; if it took effect, it will expire"))
        else:
            request.finish(int(is_deleted))

    # Keeping the key.

    async def _write(self, value: bytes, condition: int, is_renewal: bool) -> int:
        """Write the key if it has the version `condition` (E1). A renewal does not send the value."""
        store, sent_at, sent_at_ms = self._store, self._machine.monotonic(), estimate_time_ms(self._store.client)
        timeout = store.renewal_s if self._is_valid() else store.call_s
        try:
            if is_renewal:
                version = await store.client.expire(self.key, store.ttl, if_version=condition, timeout=timeout)
            else:
                version = await store.client.put(self.key, value, ttl=store.ttl, if_version=condition, timeout=timeout)
        except (PaxosKVError, asyncio.CancelledError) as error:
            if not (isinstance(error, PaxosKVError) and error.definite):
                self._record_doubt(value, condition)
            raise
        if self._lapse is not None and not self._is_valid():
            self._on_lapse()  # After a pause, the reply can come before the timer, which would then miss the gap.
        if self._doubts:
            # Versions never repeat, so a write that names an older one can no longer succeed. One that names 0 can.
            self._doubts = deque([doubt for doubt in self._doubts if not doubt[1]], maxlen=_DOUBTS_MAX)
        for request in self._requests:
            if request.value is None:  # A delete has waited for this write, which has given the key a new TTL.
                request.deadline = self._machine.monotonic() + store.ttl
        if not condition or condition != self._version:
            self._first_version = version
        self._enter(KeyPhase.RENEWING)
        self._value, self._version, self._expiring = value, version, 0
        self._due_at, self._valid_until = sent_at + _RENEW_AFTER * store.ttl, sent_at + _USABLE * store.ttl
        # Without a connection before the call there was no estimate, so work it out from the present one.
        sent_at_ms = sent_at_ms or estimate_time_ms(store.client) - 1000 * (self._machine.monotonic() - sent_at)
        self._valid_until_ms = sent_at_ms + 1000 * _USABLE * store.ttl
        self._cancel_lapse()
        if self._is_valid() or self._loss is None:
            self._loss = self._error = None
            left_s = self._valid_until - self._machine.monotonic()
            if left_s > 0:
                self._timers.record_success()
            self._timers.expect(self._valid_until)
            self._lapse = asyncio.get_running_loop().call_later(max(left_s, 0.0), self._on_lapse)
        return version

    def _record_doubt(self, value: bytes, condition: int) -> None:
        # Each entry excuses one unknown version, so a spare one could hide another writer. Of the writes that name one
        # version, at most one takes effect, and they share an entry. Writes to an absent key can all take effect.
        if not (condition and (value, condition) in self._doubts):
            self._doubts.append((value, condition))
        if not condition or condition != self._version:
            self._store.may_have_strays = True  # Deleting the lease's own version does not rule this write out.

    async def _renew(self) -> None:
        """Extend the key's TTL, or write the key again if it has expired."""
        try:
            await self._write(self._value, self._version, is_renewal=self.phase is KeyPhase.RENEWING)
        except ConditionFailed as conflict:
            if conflict.value is not None:
                self._on_other_version(conflict.value, conflict.version)
            elif await self._was_deleted():
                self._forget("deleted")
            else:
                self._enter(KeyPhase.REWRITING)
                self._version = 0
                self._on_lapse()

    async def _was_deleted(self) -> bool:
        """Whether the key, which is absent, cannot have expired yet (E3).

        This machine's clock is not enough: it stops while the machine is suspended, and the cluster time can jump.
        """
        store = self._store
        return self._is_valid() and await read_time_ms(store.client, self.key, store.call_s) < self._valid_until_ms

    def _on_other_version(self, value: bytes, version: int) -> None:
        """Handle a version that no reply has reported. Each write in doubt can account for one such version (E2)."""
        for doubt in self._doubts:
            if doubt[0] == value:
                self._doubts.remove(doubt)
                self._enter(KeyPhase.AWAITING_EXPIRY)
                self._version, self._expiring = 0, version
                self._on_lapse()
                return
        self._forget("overwritten")

    async def _await_expiry(self) -> None:
        """Look at the version that is left to expire, and schedule the next look for when it expires."""
        store = self._store
        value, version = await store.client.get(self.key, timeout=store.call_s)
        if value is None:
            self._enter(KeyPhase.REWRITING)
            self._expiring = 0
        elif version != self._expiring:
            self._on_other_version(value, version)
        elif (left_s := await store.client.ttl(self.key, timeout=store.call_s)) == math.inf:
            self._forget("overwritten")
        elif left_s is not None:
            self._due_at = self._machine.monotonic() + min(max(left_s, _RETRY_S), _RENEW_AFTER * store.ttl)

    # Losses.

    def _forget(self, cause: Cause | None) -> None:
        """Stop keeping the key, because of another writer or a delete."""
        self._version = 0
        if cause is not None:
            self._doubts.clear()
            self._expiring = 0
        self._stop_renewing(cause)

    def _stop_renewing(self, cause: Cause | None) -> None:
        self._enter(KeyPhase.IDLE)
        self._value, self._valid_until, self._loss = b"", 0.0, None
        self._cancel_lapse()
        if cause is not None and self._standing is Standing.KEPT:
            self._standing, self._final_loss = Standing.GIVEN_UP, LeaseLoss(self.key, cause)
            self._on_loss(self._final_loss)

    def _on_lapse(self) -> None:
        self._valid_until = 0.0
        self._cancel_lapse()
        self._report(self._explain_lapse())

    def _cancel_lapse(self) -> None:
        self._timers.expect()
        if self._lapse is not None:
            self._lapse.cancel()
            self._lapse = None

    def _report(self, loss: LeaseLoss) -> None:
        earlier, self._loss = self._loss, loss
        if self._standing is Standing.KEPT and (earlier is None or earlier.cause != loss.cause):
            self._on_loss(loss)


class LeaseTenure:
    """Lasts while the lease keeps a key without a gap. Only the version can prove that (E2)."""

    def __init__(self, kept: LeaseKey) -> None:
        self.key = kept.key
        self._kept = kept
        self._first_version = kept._first_version

    def condition(self) -> int | None:
        """Return the key's version, or None if the key has been lost, even if it was written again."""
        kept = self._kept
        has_lasted = kept.is_wanted and kept.loss is None and kept._first_version == self._first_version
        return kept._version if has_lasted and kept._version else None

    def may_have_written(self, value: bytes | None) -> bool:
        """Whether the lease renews this value, or is writing it."""
        kept = self._kept
        is_renewed = kept.phase is not KeyPhase.IDLE and value == kept._value
        return is_renewed or (value is not None and value in [request.value for request in kept._requests])
