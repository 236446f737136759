"""Executes the commands of one connection and returns their replies in command order. Does no I/O.

The connection appends parsed commands to `queued` and drives four steps:

    start_commands   turns queued commands into calls, each with a reply or with operations to run
    submit           passes the operations that are ready to the host, and scripts and transactions to the executor
    record_result    turns a result into a reply, or into the next step of a multi-key command
    take_replies     removes the finished calls from the front

Calls run concurrently, as far as `order` allows.
"""

import asyncio
from collections import deque
from collections.abc import Sequence
from functools import partial
from typing import Any, Final, Protocol

from paxoskv.core import errors
from paxoskv.core.context import SMALL_REPLY_BYTES
from paxoskv.core.operations import GET, PUT, Operation
from paxoskv.core.results import Result
from paxoskv.core.scan import ScanOperation
from paxoskv.server.redis import replies, rights
from paxoskv.server.redis.atomic.job import DEFERRED, Job
from paxoskv.server.redis.commands import find
from paxoskv.server.redis.commands.client import NO_DATABASE
from paxoskv.server.redis.commands.expiry import TimeUnknown
from paxoskv.server.redis.commands.strings import ok_reply, value_reply
from paxoskv.server.redis.commands.table import (
    AsyncCall,
    Command,
    CommandCall,
    CommandError,
    Plan,
    SingleCall,
    arity_error,
    failure,
    status_of,
)
from paxoskv.server.redis.commands.transactions import NOT_QUEUED, abort, enqueue
from paxoskv.server.redis.cursors import CursorLookup
from paxoskv.server.redis.host import AFTER_DOUBT, AFTER_DOUBT_REASON, TIME_POLL_S
from paxoskv.server.redis.order import EXCLUSIVE, IN_FLIGHT, OPERATION_S_MAX, Order, holds_key
from paxoskv.server.redis.parser import DISCARDED
from paxoskv.server.redis.session import OFF, ON, SKIP, SKIP_NEXT, Session
from paxoskv.server.redis.validation import Validator
from paxoskv.server.redis.watched import observe_call, observe_plan
from paxoskv.wire.net.pauses import ABANDONED, Sender

_CALLS_MAX: Final = 256
"""Maximum number of unanswered calls per connection."""
_CALLS_LARGE_MAX: Final = 16
"""Replaces `_CALLS_MAX` after a batch of replies of `_LARGE_BYTES` or more."""
_LARGE_BYTES: Final = 1024 * 1024
_RELAYED_BYTES_MAX: Final = 1024 * 1024
"""After this many bytes of commands, a gateway's connection waits for their replies. The network paces a node's input,
but a gateway reads at the speed of loopback, and would start the timeouts of more writes than its link can carry."""
_PLANS_MAX: Final = 16
"""Maximum number of multi-key calls in flight. Each may produce a reply of 64 MiB."""
_SLICE_ARGUMENTS: Final = 8192
"""A command with more arguments is validated in slices of this size, one per event-loop iteration."""
_ATOMIC_ARGUMENTS_MAX: Final = 65_536
"""Limit for EVAL, queued commands and `_UNSLICED`, which are not validated in slices."""
_UNSLICED: Final = frozenset(("watch", "msetnx"))

_TAG_START: Final = ord("{")
_GET: Final = (b"GET", b"get")
_SET: Final = (b"SET", b"set")
_HTTP: Final = frozenset((b"post", b"host:"))
_ALL_KEYS: Final = b""
"""Stands for the keys of an exclusive call, which are too many to list. No key that a client names is empty."""
_UNKNOWN: Final = errors.OutcomeUnknown.status
_ERROR: Final = ord("-")
_NO_RESULT: Final = Result(0, None, 0)
_ABANDONED: Final = "stopped before completion: the client closed or half-closed the connection"
_STOPPED_BEFORE: Final = replies.error("TRYAGAIN the node is stopping; use another one")
_STOPPED_MIDWAY: Final = replies.error("UNKNOWN the node stopped during the command")

Waiter = SingleCall | list[SingleCall] | tuple[Plan, int]
"""What waits for a result: one call, reads that share an operation, or a plan and the index of its operation."""


class Driver(Protocol):
    """What a pipeline needs from its connection. The host also delivers results to this object."""

    def is_closed(self) -> bool:
        """Whether replies can no longer be sent."""

    def is_half_closed(self) -> bool:
        """Whether the client has closed its sending side."""

    def unparsed_bytes(self) -> int:
        """Return the size of the input that has been received, but not yet given to the parser."""

    def resume_soon(self) -> None:
        """Call `start_commands` again after other connections have had a chance to run."""


class Pipeline:
    """The commands of one connection, from parsed arguments to encoded replies."""

    def __init__(self, session: Session, driver: Driver, sender: Sender) -> None:
        self.queued: deque[list[bytes]] = deque()
        """Commands that have not started. An empty command marks the position of a protocol error."""
        self.stamp = 0.0
        """The pause clock when the queued commands arrived (`wire.net.pauses`)."""
        self.last_stamp = 0.0
        """The same for the last of them, which may be known to be younger."""
        self.ended = False
        """No more commands start: set by QUIT, a protocol error or `close`."""
        self._session = session
        self._sessions = session.sessions
        self._host = session.host
        self._is_relayed = session.host.role == "gateway"
        self._relayed_bytes = 0
        """In a gateway: the size of the commands that have started since no call was pending."""
        self._keys_in_doubt: set[bytes] = set()
        """In a gateway: keys with a write of unknown outcome. Commands that were received by then are refused (G1)."""
        self._input_in_doubt_bytes = 0
        """How much of the unparsed input was received by then."""
        self._driver: Driver | None = driver
        self._sender = sender
        self._pauses = session.host.pauses
        self._validator = Validator(session.host)
        self._calls: deque[CommandCall] = deque()
        """Started commands whose replies have not been taken, oldest first."""
        self._calls_max = _CALLS_MAX
        self._reserved: dict[CommandCall, int] = {}
        """What large replies count against the output budget while they are built or wait for earlier ones."""
        self._order = Order(driver, self._calls, session.host)
        self._ready_scans: list[ScanOperation] = []
        self._plans_in_flight = 0
        self._exclusive: Plan | None = None
        """A call over all keys, or very many. No other command starts until it finishes."""
        self._exclusive_read_deadline: float | None = None
        """Until when a read-only exclusive call continues on a half-closed connection. None for a write."""
        self._task: asyncio.Task[bytes] | None = None
        """Runs an `AsyncCall`. No other command starts until it finishes."""
        self._validated_arguments = 0
        """Progress through the first queued command, if it is validated in slices."""
        self._protocol_error = ""
        self._waits_for_time = False

    def pending(self) -> int:
        """Return the number of started commands whose replies have not been taken."""
        return len(self._calls)

    def queue_protocol_error(self, message: str) -> None:
        """Reply with this error after the commands already queued, then end."""
        self.queued.append([])
        self._protocol_error = f"ERR {message}"

    def record_input(self, size: int) -> None:
        """Note that all earlier commands have started, and that this many more bytes are about to be parsed."""
        if self._keys_in_doubt:
            if self._input_in_doubt_bytes <= 0:
                self._keys_in_doubt.clear()
            self._input_in_doubt_bytes -= size

    def close(self) -> None:
        """Start nothing more. Operations in flight still complete."""
        self.ended = True
        self._order.close()
        for call in list(self._reserved):
            self._release(call)
        if self._task is not None:
            self._task.cancel()
        self._driver = None  # Breaks a reference cycle.

    def abandon(self) -> None:
        """Give every unfinished call an error reply, and close. The node has stopped, so no more results arrive."""
        for call in self._calls:
            if call.reply is None:
                call.reply = _STOPPED_MIDWAY if _may_have_effect(call) else _STOPPED_BEFORE
        self.close()

    # Starting commands. A `_try_` method returns False if it leaves the command queued.

    def start_commands(self, calls_max: int) -> int:
        """Start commands until one must wait or `calls_max` are pending. Return how many started."""
        queued = self.queued
        now = self._session.last_command_at = self._host.now()
        room = min(self._calls_max, calls_max) - len(self._calls)
        started = 0
        self._validator.read_limits()
        allows_fast_path = self._allows_fast_path()
        if not self._calls:
            self._relayed_bytes = 0
        while queued and started < room and not self.ended and self._task is None:
            if self._relayed_bytes >= _RELAYED_BYTES_MAX and self._calls:
                break
            if not (allows_fast_path and self._try_fast_path(queued[0], now)):
                if not self._try_start(queued[0], now):
                    break
                allows_fast_path = self._allows_fast_path()
            command = queued.popleft()
            if self._is_relayed:
                self._relayed_bytes += _size_of(command)
            started += 1
        self._sessions.commands_processed += started
        return started

    def _allows_fast_path(self) -> bool:
        """False in every state in which `_try_start` might refuse, delay, silence or observe a valid GET or SET."""
        session = self._session
        return session.replies == ON and not (
            session.in_transaction
            or session.transaction.keys
            or session.select_failed
            or not session.access.is_authenticated
            or session.full_order
            or self._order.tagged
            or self._plans_in_flight
            or self._keys_in_doubt
            or self._host.stopping
            or self._sessions.serial
        )

    def _try_fast_path(self, command: list[bytes], now: float) -> bool:
        """Start `GET key` or `SET key value` on an idle key as `_try_start` would, without the command table."""
        words = len(command)
        if words == 2 and command[0] in _GET:
            kind, value, name = GET, None, "get"
        elif words == 3 and command[0] in _SET and len(command[2]) <= self._validator.value_bytes_max:
            kind, value, name = PUT, command[2], "set"
        else:
            return False
        key, order = command[1], self._order
        if key in order.busy or _TAG_START in key or not 0 < len(key) <= self._validator.key_bytes_max:
            return False
        self._session.last_command = name
        call = SingleCall(IN_FLIGHT, value_reply if kind == GET else ok_reply)
        call.key = key
        call.protocol = self._session.protocol
        call.stamp = self._next_stamp()
        self._calls.append(call)
        order.busy[key] = EXCLUSIVE if kind == GET else 1
        order.ready.append(Operation(kind, key, value, None, now + OPERATION_S_MAX, (self._driver, call)))
        return True

    def _try_start(self, command: list[bytes], now: float) -> bool:
        """Start any command. A refused command counts as started, with the error as its reply."""
        if self._session.replies == SKIP_NEXT:
            self._session.replies = SKIP
        try:
            spec = self._admit(command)
            if self._must_wait(spec):
                return False
            if self._session.in_transaction and spec.name not in NOT_QUEUED:
                self._enqueue(command, spec)
                return True
            if _is_long(command, spec):
                return self._try_long_command(command, spec)
            return self._try_handler(command, spec, now)
        except CommandError as error:
            if isinstance(error, TimeUnknown) and self._host.awaits_time():
                self._wait_for_time()
                return False
            self._refuse(command, str(error))
            return True

    def _wait_for_time(self) -> None:
        """Try again shortly. Redis clients would not retry an error."""
        if not self._waits_for_time:
            self._waits_for_time = True
            asyncio.get_running_loop().call_later(TIME_POLL_S, self._end_wait_for_time)

    def _end_wait_for_time(self) -> None:
        self._waits_for_time = False
        if self._driver is not None:
            self._driver.resume_soon()

    def _admit(self, command: list[bytes]) -> Command:
        """Return the command's table entry. Raises CommandError if the session may not run it."""
        if not command:
            self.ended = True
            raise CommandError(self._protocol_error)
        if command is DISCARDED:
            raise CommandError(f"TRYAGAIN {self._host.partial_requests.reason}")
        spec = find(command)
        rights.check_command(self._session, spec)
        if len(command) > _ATOMIC_ARGUMENTS_MAX and (
            self._session.in_transaction or "noscript" in spec.flags or spec.name in _UNSLICED
        ):
            raise CommandError(f"ERR this command is limited to {_ATOMIC_ARGUMENTS_MAX} arguments")
        if self._session.select_failed and spec.accesses_data:
            raise CommandError(NO_DATABASE)
        if self._keys_in_doubt and self._follows_doubt(command, spec):
            raise CommandError(f"CLUSTERDOWN {AFTER_DOUBT_REASON}")
        return spec

    def _follows_doubt(self, command: list[bytes], spec: Command) -> bool:
        """Whether a write of unknown outcome could still take effect on one of this command's keys, and after it."""
        if spec.name == "watch":
            return False  # After a refused WATCH, a pipelined EXEC would run unguarded.
        if (spec.covers_all and "write" in spec.flags) or (_ALL_KEYS in self._keys_in_doubt and spec.accesses_data):
            return True
        if _is_long(command, spec) and not self._session.in_transaction:
            return False  # Its keys are checked slice by slice.
        keys = self._session.transaction.keys if spec.name == "exec" else spec.keys(command[spec.words :])
        return not self._keys_in_doubt.isdisjoint(keys)

    def _enqueue(self, command: list[bytes], spec: Command) -> None:
        keys = spec.keys(command[spec.words :])
        self._validator.check_keys(keys)
        rights.check_writes(self._session, spec, keys)
        self._add_call(CommandCall(enqueue(self._session, spec, command, keys)))

    def _refuse(self, command: list[bytes], reason: str) -> None:
        """Reply with an error. Some commands change the session when they fail, even before their handler runs."""
        status = status_of(reason)
        if status == errors.Overloaded.status and self._host.stopping:  # Both are TRYAGAIN.
            status = errors.ShuttingDown.status
        if status != errors.BadRequest.status:  # Clients probe for unknown commands as a matter of course.
            self._host.count_request("command", status)
        name = command[0].lower() if command else b""
        if self._session.in_transaction:
            self._session.transaction.failed = True
        if name == b"exec" and (len(command) > 1 or self._session.in_transaction):
            reason = abort(self._session, reason)
        elif name == b"select" and command[1:] != [b"0"]:
            # redis-cli and pipelining clients continue after the error, and would reach database 0.
            self._session.select_failed = True
        elif name in _HTTP:
            # Cross-protocol scripting: the body of the HTTP request must not run as commands.
            self.ended = True
            reason = "ERR this port does not serve HTTP"
        self._add_call(CommandCall(replies.error(reason)))

    def _must_wait(self, spec: Command) -> bool:
        if self._exclusive is not None or self._plans_in_flight >= _PLANS_MAX:
            return True
        if spec.name == "exec":  # Its handler ends the transaction, so it cannot be tried again.
            keys = self._session.transaction.keys
            if (len(keys) > 1 and self._order.is_any_busy(keys)) or self._order.is_tag_busy(keys):
                return True
        is_serial = self._sessions.serial or self._session.full_order
        return (is_serial or spec.covers_all or spec.name in rights.CHANGES_USER) and bool(self._order.busy)

    def _try_handler(self, command: list[bytes], spec: Command, now: float) -> bool:
        session = self._session
        arguments = command[spec.words :]
        keys: Sequence[bytes] = (command[spec.only_key],) if spec.only_key else spec.keys(arguments)
        if len(keys) > 1 and self._order.is_any_busy(keys):
            return False  # Checked early, so that the handler does not build many operations on every attempt.
        if self._order.is_tag_busy(keys):
            return False
        self._validator.check_keys(keys)
        if len(keys) > 1:
            rights.check_writes(session, spec, keys)
        if spec.key_step > 1:
            self._validator.check_values(arguments[1::2])
        previous_command, session.last_command = session.last_command, spec.name
        outcome = spec.handler(session, arguments)
        if isinstance(outcome, SingleCall):
            self._start_single(outcome, now)
        elif isinstance(outcome, bytes):
            self.ended = session.closing
            call = CommandCall()
            call.reply = self._admit_reply(call, outcome, spec.name == "exec")
            self._add_call(call)
        elif isinstance(outcome, AsyncCall):
            self._add_call(outcome)
            self._task = asyncio.create_task(outcome.coroutine)
            self._task.add_done_callback(self._finish_async_call)
        elif not self._try_plan(outcome, spec, keys, exclusive=spec.covers_all):
            session.last_command = previous_command
            return False
        return True

    def _finish_async_call(self, task: "asyncio.Task[bytes]") -> None:
        self._task = None
        if self._driver is not None and not task.cancelled():
            self._calls[-1].reply = task.result()
            self._driver.resume_soon()

    def _start_single(self, call: SingleCall, now: float) -> None:
        self._validator.check_operation(call.operation)
        expiry = call.operation.expiry
        if expiry is not None and 0 < expiry <= self._host.wall_ms():
            call.deletes = True
        if watched := self._session.transaction.program.watched:
            observe_call(call, watched)
        self._add_call(call)
        self._order.add(call, now)

    def _try_long_command(self, command: list[bytes], spec: Command) -> bool:
        """Validate one slice of a command with very many keys, and start the command after the last slice.

        It runs exclusively, because reserving each key would block the event loop.
        """
        if self._order.busy:
            return False
        if (len(command) - spec.words) % spec.key_step:
            raise CommandError(arity_error(spec.name))
        start, self._validated_arguments = self._validated_arguments or spec.words, 0
        end = start + _SLICE_ARGUMENTS
        keys = command[start : end : spec.key_step]
        if self._keys_in_doubt and not self._keys_in_doubt.isdisjoint(keys):
            raise CommandError(f"CLUSTERDOWN {AFTER_DOUBT_REASON}")
        self._validator.check_keys(keys)
        rights.check_writes(self._session, spec, keys)
        if spec.key_step > 1:
            self._validator.check_values(command[start + 1 : end : 2])
        if end < len(command):
            self._validated_arguments = end
            assert self._driver is not None
            self._driver.resume_soon()
            return False
        del command[: spec.words]  # In place, because a copy would block the event loop.
        plan = spec.handler(self._session, command)
        assert isinstance(plan, Plan)
        self._session.last_command = spec.name
        started = self._try_plan(plan, spec, (), exclusive=True)
        assert started, "no key is busy"
        return True

    def _try_plan(self, plan: Plan, spec: Command, keys: Sequence[bytes], exclusive: bool) -> bool:
        for operation in plan.operations:
            self._validator.check_operation(operation)
        if not self._order.try_reserve(plan, keys if plan.job is None else plan.job.program.keys):
            return False
        if watched := self._session.transaction.program.watched:
            observe_plan(plan, watched)
        self._add_call(plan)
        if exclusive:
            self._exclusive = plan
            self._exclusive_read_deadline = self._host.now() + OPERATION_S_MAX if "readonly" in spec.flags else None
        self._plans_in_flight += 1
        self._start_step(plan, plan)
        return True

    def _next_stamp(self) -> float:
        """Return the stamp of the first queued command."""
        return self.last_stamp if len(self.queued) == 1 else self.stamp

    def _add_call(self, call: CommandCall) -> None:
        session = self._session
        call.protocol = session.protocol
        call.stamp = self._next_stamp()
        job = call.operation if isinstance(call, SingleCall) else call.job if isinstance(call, Plan) else None
        if isinstance(job, Job):
            job.is_abandoned = partial(self._sender.has_abandoned, call.stamp, OPERATION_S_MAX)
        if session.replies != ON:
            call.silent = session.replies in (OFF, SKIP)
            if session.replies == SKIP:
                session.replies = ON
        self._calls.append(call)

    def _start_step(self, call: Plan, step: Plan) -> None:
        """Make the operations of `step` ready. `call` collects their results."""
        call.finish = step.finish
        call.built_bytes = step.built_bytes or call.built_bytes
        call.left = len(step.operations)
        call.results = [_NO_RESULT] * call.left
        deadline = self._host.now() + OPERATION_S_MAX
        for index, operation in enumerate(step.operations):
            operation.deadline = deadline
            operation.reply = (self._driver, (call, index))
            if operation is step.job:
                self._order.start_job(call)
            elif isinstance(operation, ScanOperation):
                self._ready_scans.append(operation)
            elif isinstance(operation, CursorLookup):
                self._host.cursors.look_up(operation)
            else:
                self._order.ready.append(operation)
        step.operations = []  # Breaks a reference cycle.

    # Operations and their results.

    def submit(self) -> None:
        """Pass all operations that are ready to the host."""
        order = self._order
        if order.deletions or order.deferred:
            order.start_deletions()
        if order.ready:
            operations, order.ready = order.ready, []
            if self._calls and self._calls[0].stamp < self._pauses.check():
                operations = self._refuse_abandoned(operations)
            self._host.submit(operations, self._session.access)
        while order.ready_jobs:
            self._sessions.executor.submit(self._host, order.ready_jobs.pop(0))
        while self._ready_scans:
            self._host.scan(self._ready_scans.pop(0), self._session.access)

    def _refuse_abandoned(self, operations: list[Operation]) -> list[Operation]:
        """Return the operations that may still start after a pause.

        Each passes here, however long it has waited for earlier commands. Jobs wait again, so `JobBatch` checks them.
        """
        others: list[Operation] = []
        for operation in operations:
            reply: Any = operation.reply
            call: Any = reply[1][0] if isinstance(reply[1], tuple) else reply[1]
            if operation.kind != GET and self._sender.has_abandoned(call.stamp, OPERATION_S_MAX):
                self._host.refuse(operation, self._session.access, ABANDONED)
            else:
                others.append(operation)
        return others

    def record_result(self, waiter: Waiter, result: Result) -> None:
        """Record an operation's result. This may complete replies and make other operations ready."""
        if isinstance(waiter, SingleCall):
            if result is DEFERRED:
                self._order.defer(waiter)
                return
            reply = waiter.reply = failure(result) or waiter.finish(result, waiter.protocol)
            if len(reply) > SMALL_REPLY_BYTES:
                waiter.reply = self._admit_reply(waiter, reply, waiter.kind != GET)
            if self._is_relayed and result.status == _UNKNOWN and holds_key(waiter):
                self._refuse_blocked(waiter.key)
            self._order.finish(waiter)
        elif isinstance(waiter, list):
            for read in self._order.share(waiter, result):
                reply = read.reply = failure(result) or read.finish(result, read.protocol)
                if len(reply) > SMALL_REPLY_BYTES:
                    read.reply = self._admit_reply(read, reply, False)
            self._order.release(waiter[0].key)
        else:
            call, index = waiter
            if result is DEFERRED:
                self._order.defer_plan(call)
                return
            call.results[index] = result
            call.left -= 1
            if not call.left:
                self._finish_step(call)

    def _finish_step(self, call: Plan) -> None:
        outcome = call.finish(call.results, call.protocol)
        self._release(call)
        if isinstance(outcome, Plan) and call.built_bytes is not None:
            outcome = self._reserve(call, call.built_bytes(), False) or outcome
        if isinstance(outcome, Plan):
            if not self._is_abandoned(call):
                self._start_step(call, outcome)
                return
            outcome = replies.error(f"{'UNKNOWN' if self._exclusive_read_deadline is None else 'ERR'} {_ABANDONED}")
        call.reply = self._admit_reply(call, outcome, call.job is not None)
        is_in_doubt = self._is_relayed and any([result.status == _UNKNOWN for result in call.results])
        call.results, call.built_bytes = [], None
        call.finish = _already_finished  # Breaks a reference cycle through the callback's operations.
        self._plans_in_flight -= 1
        if self._exclusive is call:
            self._exclusive = None
            if is_in_doubt:
                self._refuse_blocked(_ALL_KEYS)
        for key in call.keys:
            if is_in_doubt:
                self._refuse_blocked(key)
            self._order.release(key)

    def _refuse_blocked(self, key: bytes) -> None:
        """Fail the commands on a key that wait behind a write in doubt, whether or not they have been parsed."""
        self._keys_in_doubt.add(key)
        self._input_in_doubt_bytes = 0 if self._driver is None else self._driver.unparsed_bytes()
        for call in self._order.take_blocked(key):
            call.reply = failure(AFTER_DOUBT)

    def _is_abandoned(self, call: Plan) -> bool:
        """Whether the client may have stopped waiting for the call.

        A close looks like a half-close at first, so an exclusive call stops on either. A write stops immediately,
        because FLUSHALL would keep deleting what other clients write. A read gets the usual operation timeout.
        """
        driver, deadline = self._driver, self._exclusive_read_deadline
        if driver is None or driver.is_closed():
            return True
        if self._exclusive is not call or (deadline is not None and self._host.now() < deadline):
            return False
        return driver.is_half_closed()

    # Replies.

    def _admit_reply(self, call: CommandCall, reply: bytes, may_have_written: bool) -> bytes:
        """Return the reply, or an error if the output budget has no room for it."""
        return self._reserve(call, len(reply), may_have_written) or reply

    def _reserve(self, call: CommandCall, size: int, may_have_written: bool) -> bytes | None:
        """Count a large reply until it is taken, or return the error that replaces it."""
        if size <= SMALL_REPLY_BYTES:
            return None
        if self._driver is None:
            return _STOPPED_MIDWAY  # The connection is closed, so the reply need not be kept.
        budget = self._host.output_budget
        if (error := budget.check(size, may_have_written)) is not None:
            return failure(error)
        budget.used_bytes += size
        self._reserved[call] = size
        return None

    def _release(self, call: CommandCall) -> None:
        self._host.output_budget.used_bytes -= self._reserved.pop(call, 0)

    def has_replies(self) -> bool:
        """Whether the oldest pending call has finished."""
        return bool(self._calls) and self._calls[0].reply is not None

    def take_replies(self) -> bytes:
        """Remove and return the replies up to the first unfinished call."""
        calls = self._calls
        finished: list[bytes] = []
        while calls and (reply := calls[0].reply) is not None:
            if reply and reply[0] == _ERROR:
                self._sessions.error_replies += 1
            if self._reserved:
                self._release(calls[0])
            if not calls.popleft().silent:
                finished.append(reply)
        data = b"".join(finished)
        if data:
            self._calls_max = _CALLS_MAX if len(data) < _LARGE_BYTES else _CALLS_LARGE_MAX
        return data


def _size_of(command: list[bytes]) -> int:
    # Adding up a very long command would block the event loop.
    return sum(map(len, command)) if len(command) <= _SLICE_ARGUMENTS else _RELAYED_BYTES_MAX


def _may_have_effect(call: CommandCall) -> bool:
    """False for a login, and for a call that still waits for an earlier one."""
    if isinstance(call, SingleCall):
        return call.operation is IN_FLIGHT or call.operation.reply is not None
    return isinstance(call, Plan)


def _already_finished(_results: list[Result], _protocol: int) -> bytes:
    raise AssertionError("a command finished twice")


def _is_long(command: list[bytes], spec: Command) -> bool:
    """Whether the command has so many keys that it is validated in slices."""
    return len(command) > _SLICE_ARGUMENTS and spec.last_key < 0 and spec.name not in _UNSLICED
