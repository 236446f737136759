"""Checks the parsed commands of one connection, runs their handlers, and adds the calls to its `pipeline`.

A command's handler (`commands`) does no I/O. It checks the arguments, and returns one of four things:

    bytes        the reply itself, as for PING
    SingleCall   one operation on one key, or one *job*: a script or transaction
    Plan         rounds of concurrent operations, as for MGET or SCAN. Each round's results decide the next round
    AsyncCall    a coroutine, as for AUTH

A command stays in `queued`, and holds up all later ones, while too many calls have no reply, and around a command that
must run alone. A `_try_` method returns False for such a command, and is called again after the next result, so it must
leave no trace.
"""

import asyncio
from collections import deque
from collections.abc import Sequence
from typing import Final, cast

from paxoskv.core import errors
from paxoskv.frontends.backend import TIME_POLL_S
from paxoskv.frontends.redis import replies, rights
from paxoskv.frontends.redis.backlog import NOT_ARRIVED, Arrival
from paxoskv.frontends.redis.commands import find
from paxoskv.frontends.redis.commands.client import NO_DATABASE
from paxoskv.frontends.redis.commands.expiry import TimeUnknown
from paxoskv.frontends.redis.commands.table import (
    AsyncCall,
    Command,
    CommandCall,
    CommandError,
    KeyCall,
    Plan,
    SingleCall,
    UnknownCommand,
    arity_error,
    name_of,
    status_of,
)
from paxoskv.frontends.redis.commands.transactions import NOT_QUEUED, VERSIONED, abort, enqueue
from paxoskv.frontends.redis.order import COMMON_LINE
from paxoskv.frontends.redis.parser import DISCARDED
from paxoskv.frontends.redis.pipeline import CLUSTER_FAILURES, Driver, FailedCall, Pipeline
from paxoskv.frontends.redis.session import OFF, ON, SKIP, SKIP_NEXT, Session
from paxoskv.frontends.redis.validation import Validator
from paxoskv.frontends.redis.watched import observe_call, observe_plan

_RELAYED_BYTES_MAX: Final = 1024 * 1024
"""After this many bytes of commands, a remote host waits for their replies. The network paces a node's input,
but a gateway reads at the speed of loopback, and would start the timeouts of more writes than its link can carry."""
_PLANNED_KEYS_MAX: Final = 16_384
"""Once the unfinished plans of a connection have this many keys, further commands wait."""
_SLICE_ARGUMENTS: Final = 8192
"""A command with more arguments is validated in slices of this size, one per event-loop iteration."""
_ATOMIC_ARGUMENTS_MAX: Final = 65_536
"""Limit for EVAL, queued commands and `_UNSLICED`, which are not validated in slices."""
_UNSLICED: Final = frozenset(("watch", "msetnx"))
_CHANGES_RULES: Final = rights.CHANGES_USER | {"client|order"}
"""These wait for earlier commands, which must run with the rights and in the order that they were sent under."""
_HTTP: Final = frozenset((b"post", b"host:"))


class Intake:
    """The commands of one connection, from parsed arguments to calls."""

    def __init__(self, session: Session, driver: Driver, pipeline: Pipeline) -> None:
        self.queued: deque[list[bytes]] = deque()
        """Commands that have not started. An empty command marks the position of a protocol error."""
        self.arrival: Arrival = NOT_ARRIVED
        """When the queued commands arrived. The connection parses more input only once they have all started."""
        self.last_arrival: Arrival = NOT_ARRIVED
        """The same for the last of them, which may be known to have waited through less of a pause."""
        self.ended = False
        """No more commands start: set by QUIT, a protocol error or `close`."""
        self._session = session
        self._sessions = session.sessions
        self._host = session.host
        self._resources = session.host.resources
        self._is_remote = session.host.is_remote
        self._relayed_bytes = 0
        """With a remote host: the size of the commands that have started since no call was pending."""
        self._driver: Driver | None = driver
        self._pipeline = pipeline
        self._calls = pipeline.calls
        self._order = pipeline.order
        self._stalls = pipeline.stalls
        self._validator = Validator(session.host)
        self._task: asyncio.Task[bytes] | None = None
        """Runs an `AsyncCall`. No other command starts until it finishes."""
        self._validated_arguments = 0
        """Progress through the first queued command, if it is validated in slices."""
        self._protocol_error = ""
        self._waits_for_time = False
        """Whether a timer will retry the first queued command, which needs the cluster's time."""

    def queue_protocol_error(self, message: str) -> None:
        """Reply with this error after the commands already queued, then end."""
        self.queued.append([])
        self._protocol_error = f"ERR {message}"

    def close(self) -> None:
        """Take no further command."""
        self.ended = True
        if self._task is not None:
            self._task.cancel()
        self._driver = None  # Breaks a reference cycle.

    def start_commands(self, calls_max: int) -> int:
        """Start commands until one must wait or `calls_max` are pending. Return how many started."""
        queued = self.queued
        self._session.last_command_at = self._host.now()
        room = min(self._pipeline.calls_max, calls_max) - len(self._calls)
        started = 0
        self._validator.read_limits()
        if self._stalls.has_records:
            self._stalls.forget((self._calls[0].arrival if self._calls else self.arrival).epoch)
        if not self._calls:
            self._relayed_bytes = 0
        while queued and started < room and not self.ended and self._task is None:
            if self._relayed_bytes >= _RELAYED_BYTES_MAX and self._calls:
                break
            if not self._try_start(queued[0]):
                break
            command = queued.popleft()
            if self._is_remote:
                self._relayed_bytes += _size_of(command)
            started += 1
        self._sessions.commands_processed += started
        return started

    def _try_start(self, command: list[bytes]) -> bool:
        """Start any command. A refused command counts as started, with the error as its reply."""
        if self._order.barrier is not None:
            return False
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
            self._run_handler(command, spec)
            return True
        except CommandError as error:
            if isinstance(error, TimeUnknown) and self._host.clock.awaits_time():
                self._wait_for_time()
                return False
            # A client without a login must not use up the names that the log has room for.
            if isinstance(error, UnknownCommand) and self._session.access.is_authenticated:
                self._resources.log_unsupported("command", name_of(command))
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
            raise CommandError(f"OVERLOADED {self._resources.partial_requests.reason}")
        spec = find(command)
        rights.check_command(self._session, spec)
        if len(command) > _ATOMIC_ARGUMENTS_MAX and (
            self._session.in_transaction or "noscript" in spec.flags or spec.name in _UNSLICED
        ):
            raise CommandError(f"ERR this command is limited to {_ATOMIC_ARGUMENTS_MAX} arguments")
        if self._session.select_failed and spec.accesses_data:
            raise CommandError(NO_DATABASE)
        return spec

    def _enqueue(self, command: list[bytes], spec: Command) -> None:
        keys = spec.keys(command[spec.words :])
        self._validator.check_keys(keys)
        rights.check_writes(self._session, spec, keys)
        self._add_call(CommandCall(enqueue(self._session, spec, command, keys)))

    def _refuse(self, command: list[bytes], reason: str) -> None:
        """Reply with an error. Some commands change the session when they fail, even before their handler runs."""
        status = status_of(reason)
        if status == errors.Unavailable.status and self._host.stopping:  # Both are UNAVAILABLE.
            status = errors.ShuttingDown.status
        if status != errors.BadRequest.status:  # Clients probe for unknown commands as a matter of course.
            self._resources.count_request("command", status)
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
        if status in CLUSTER_FAILURES and self._session.full_order:
            call = FailedCall(replies.error(reason))
            self._add_call(call)
            self._order.add(call)
        else:
            self._add_call(CommandCall(replies.error(reason)))

    def _must_wait(self, spec: Command) -> bool:
        """Whether a command must stay queued, whatever its arguments."""
        if self._pipeline.exclusive is not None or self._pipeline.planned_keys >= _PLANNED_KEYS_MAX:
            return True
        return (spec.covers_all or spec.name in _CHANGES_RULES) and bool(self._order.lines)

    def _run_handler(self, command: list[bytes], spec: Command) -> None:
        """Check a command's keys and values, run its handler, and add the call that it returns."""
        session = self._session
        arguments = command[spec.words :]
        keys: Sequence[bytes] = (command[spec.only_key],) if spec.only_key else spec.keys(arguments)
        self._validator.check_keys(keys)
        if len(keys) > 1:
            rights.check_writes(session, spec, keys)
        if spec.key_step > 1:
            self._validator.check_values(arguments[1::2])
        session.last_command = spec.name
        outcome = spec.handler(session, arguments)
        if isinstance(outcome, SingleCall):
            self._validator.check_operation(outcome.operation)
            outcome.uses_version = spec.name in VERSIONED
            self._line_up(outcome)
        elif isinstance(outcome, bytes):
            self.ended = session.closing
            call = CommandCall()
            call.reply = self._pipeline.admit_reply(call, outcome, spec.name == "exec")
            self._add_call(call)
        elif isinstance(outcome, AsyncCall):
            self._add_call(outcome)
            self._task = asyncio.create_task(outcome.coroutine)
            self._task.add_done_callback(self._finish_async_call)
        else:
            self._add_plan(outcome, spec, keys)

    def _finish_async_call(self, task: asyncio.Task[bytes]) -> None:
        self._task = None
        if self._driver is not None and not task.cancelled():
            self._calls[-1].reply = task.result()
            self._driver.resume_soon()

    def _line_up(self, call: KeyCall) -> None:
        """Give a call its place among the replies, and in its line."""
        session = self._session
        if self._is_remote and session.transaction.program.watched:
            if isinstance(call, Plan):
                observe_plan(call, session.transaction)
            else:
                observe_call(cast("SingleCall", call), session.transaction)
        call.line = call.keys[0] if not session.full_order and len(call.keys) == 1 else COMMON_LINE
        self._add_call(call)
        self._order.add(call)

    def _try_long_command(self, command: list[bytes], spec: Command) -> bool:
        """Validate one slice of a command with very many keys, and start the command after the last slice.

        It runs exclusively, because listing its keys would block the event loop.
        """
        if self._order.lines:
            return False
        if (len(command) - spec.words) % spec.key_step:
            raise CommandError(arity_error(spec.name))
        start, self._validated_arguments = self._validated_arguments or spec.words, 0
        end = start + _SLICE_ARGUMENTS
        keys = command[start : end : spec.key_step]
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
        self._add_plan(plan, spec, ())
        return True

    def _add_plan(self, plan: Plan, spec: Command, keys: Sequence[bytes]) -> None:
        """Add a plan. One without keys is exclusive."""
        for operation in plan.operations:
            self._validator.check_operation(operation)
        plan.keys, plan.writes = tuple(keys), "write" in spec.flags
        self._pipeline.track_plan(plan)
        self._line_up(plan)

    def _next_arrival(self) -> Arrival:
        """Return the arrival of the first queued command."""
        return self.last_arrival if len(self.queued) == 1 else self.arrival

    def _add_call(self, call: CommandCall) -> None:
        """Give a call its place among the replies, and the session's current settings."""
        session = self._session
        call.protocol = session.protocol
        call.arrival = self._next_arrival()
        if session.replies != ON:
            call.silent = session.replies in (OFF, SKIP)
            if session.replies == SKIP:
                session.replies = ON
        self._calls.append(call)


def _size_of(command: list[bytes]) -> int:
    # Adding up a very long command would block the event loop.
    return sum(map(len, command)) if len(command) <= _SLICE_ARGUMENTS else _RELAYED_BYTES_MAX


def _is_long(command: list[bytes], spec: Command) -> bool:
    """Whether the command has so many keys that it is validated in slices."""
    return len(command) > _SLICE_ARGUMENTS and spec.last_key < 0 and spec.name not in _UNSLICED
