"""One connection: commands to the engine, answers back in the order of the commands. `order` says when each begins.

Most clients ask one thing at a time, and mostly a plain GET or SET. Such a solo command has nothing to be ordered with,
so it is no more than its operation. It gets a call as soon as anything else happens on the connection. The same goes
for a pipeline of such commands (`run`).
"""

import asyncio
import select
from collections import deque
from collections.abc import Sequence
from typing import Any, Final, cast

from paxoskv.core.address import Address
from paxoskv.core.operations import ERROR_STATUS_MIN, GET, PUT, SETRANGE, Operation
from paxoskv.core.results import Result
from paxoskv.core.scan import ScanOperation
from paxoskv.net.output_backlog import OutputBacklog
from paxoskv.net.partial_requests import SMALL_BYTES
from paxoskv.redis import replies
from paxoskv.redis.commands import find
from paxoskv.redis.commands.client import NO_DATABASE
from paxoskv.redis.commands.strings import answer_ok, answer_value
from paxoskv.redis.commands.table import Call, Command, One, Plan, Refusal, failure, too_large, wrong_number
from paxoskv.redis.commands.transactions import HEARD, NOT_CARRIED_OUT, abort
from paxoskv.redis.host import Host
from paxoskv.redis.order import EXCLUSIVE, OPERATION_S_MAX, UNDER_WAY, Order
from paxoskv.redis.parser import COMMAND_BYTES_MAX, DISCARDED, Parser, RespError
from paxoskv.redis.run import NOT_YET, Run
from paxoskv.redis.session import OFF, ON, SKIP, SKIP_NEXT, Session, Sessions

UNREAD_S_MAX: Final = 60.0
"""How long a client may read nothing of what it is owed."""
_WRITE_BYTES: Final = 1024 * 1024
_EARLY_BYTES_MAX: Final = 64 * 1024 * 1024
"""Kept of what a client sends ahead. Libraries send all of a pipeline before they read, and again if that takes long.
Of all clients together:"""
_ALL_EARLY_BYTES_MAX: Final = 256 * 1024 * 1024
_PIECE_BYTES: Final = 256 * 1024
_CALLS_MAX: Final = 256
"""Commands of one connection that are not answered, past which no more are begun;"""
_CALLS_LARGE_MAX: Final = 16
"""and while its answers are large."""
_LARGE_BYTES: Final = 1024 * 1024
_PLANS_MAX: Final = 16
"""Those of several keys among them, each of which may have an answer of 64 MiB."""
_IDLE_S: Final = 1.0
"""Who has asked for nothing for so long has nothing on its way, either."""
_LONG: Final = 8192
"""Elements of a command that are looked at without a pause."""

_GET: Final = (b"GET", b"get")
_SET: Final = (b"SET", b"set")
_HTTP: Final = frozenset((b"post", b"host:"))


class RedisConnection(asyncio.Protocol):
    """A client that speaks RESP."""

    def __init__(self, host: Host, sessions: Sessions) -> None:
        self._host = host
        self._sessions = sessions
        self._key_bytes_max = host.key_bytes_max
        self._value_bytes_max = host.value_bytes_max
        self._parser = Parser(COMMAND_BYTES_MAX)
        self._is_counted = False
        """Among those with a large part of a request."""
        self._session: Session | None = None
        self._transport: asyncio.Transport | None = None
        self._calls: deque[Call] = deque()
        self._calls_max = _CALLS_MAX
        self._solo: Operation | None = None
        """Of the solo command, while it waits."""
        self._run: Run | None = None
        self._in_line = b""
        """What may be a run, and waits for its turn. Parsed now, it would have left the processor's caches."""
        self._commands: deque[list[bytes]] = deque()
        self._early = bytearray()
        """What came while commands waited, or the client did not read, and is not parsed yet."""
        self._order = Order(self, self._calls, host)
        self._alone: Call | None = None
        """The command that is about all keys, or very many, while it waits."""
        self._alone_reads_until: float | None = None
        """If it only reads: so long it goes on for a client that has no more to say."""
        self._looked_through = 0
        """How much of the next command, if it is a long one."""
        self._writable = self._reading = True
        self._unread: OutputBacklog | None = None
        self._ended = self._half_closed = False
        self._refusal = ""
        self._flush_due = False
        self._plans = 0
        """Commands of several keys that are under way."""
        self._resuming = False
        """It goes on in the loop's next round."""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)
        self._transport.set_write_buffer_limits(high=_WRITE_BYTES)
        self._unread = OutputBacklog(self._transport, UNREAD_S_MAX, self._transport.abort, self._host.unread)
        peer, own = transport.get_extra_info("peername"), transport.get_extra_info("sockname")
        session = self._session = Session(self._host, self._sessions, _address(peer), _address(own))
        session.pending = self._pending
        self._sessions.add(session)
        self._sessions.connections.add(self)

    def _pending(self) -> int:
        run = self._run
        return len(self._calls) + (self._solo is not None) + (len(run.replies) - run.answered if run else 0)

    def eof_received(self) -> bool:
        """A client that has no more to say still gets its answers."""
        self._make_calls()
        self._half_closed = True
        return bool(self._calls) or self._has_more

    @property
    def _has_more(self) -> bool:
        """Something has come that is not begun."""
        return bool(self._commands or self._early) or self._parser.has_more

    def connection_lost(self, exc: Exception | None) -> None:
        self._transport = None
        self._ended = True
        self._make_calls()
        self._order.close()
        self._sessions.line.backlogged.discard(self)
        self._sessions.early_bytes -= len(self._early)
        self._early.clear()
        self._host.unfinished.holds(self._parser.discard, 0)
        if self._session is not None:
            self._sessions.remove(self._session)
            self._session.pending = int  # It knows this connection, as does the next.
        self._sessions.connections.discard(self)
        if self._unread is not None:
            self._unread.rest()
            self._unread = None  # In a circle they would wait for the garbage collector.

    def pause_writing(self) -> None:
        self._writable = False
        self._throttle()
        assert self._unread is not None
        self._unread.watch()

    def resume_writing(self) -> None:
        self._writable = True
        assert self._unread is not None
        self._unread.rest()
        self._throttle()
        self._proceed()

    def data_received(self, data: bytes) -> None:
        if self._ended:
            return
        if self._solo is not None or self._run is not None or self._in_line:
            self._make_calls()
        waits = self._early or self._commands or not self._writable or self._parser.has_more
        if not waits and not self._calls and (self._take_solo(data) or self._line_up(data)):
            return
        if waits:
            self._early += data
            self._sessions.early_bytes += len(data)
            self._throttle()
        else:
            self._parse(data)
            self._proceed()

    def _take_solo(self, data: bytes) -> bool:
        """Begin the command that has come; False if it is not a plain one, or not all that has come."""
        plain, session = self._parser.plain(data), self._session
        assert session is not None
        if plain is None or not self._takes_plain(session):
            return False
        key, value = plain
        if not 0 < len(key) <= self._key_bytes_max or (value is not None and len(value) > self._value_bytes_max):
            return False
        kind, session.last_command = (GET, "get") if value is None else (PUT, "set")
        now = session.last_command_at = self._host.now()
        operation = self._solo = Operation(kind, key, value, None, now + OPERATION_S_MAX, (self, None))
        self._sessions.commands_processed += 1
        self._host.submit((operation,))
        return True

    def _line_up(self, data: bytes) -> bool:
        """Begin the run that has come, now or at its turn. False if it is none."""
        line = self._sessions.line
        if not self._parser.begins_run(data):
            return False
        if line.admits(self):
            return self._take_run(data)
        self._in_line = data
        line.backlogged.add(self)
        return True

    def _take_run(self, data: bytes) -> bool:
        """Begin the commands of bytes that begin a run; False if they are none after all."""
        session, line = self._session, self._sessions.line
        assert session is not None
        plain = self._parser.run(data) if self._writable and self._takes_plain(session) else None
        if plain is None:
            return False
        keys, values = plain
        if (
            len(keys) > min(self._calls_max, line.share)
            or len(set(keys)) < len(keys)
            or not all(keys)
            or max(map(len, keys)) > self._key_bytes_max
            or (len(data) > self._value_bytes_max and max(map(len, values), default=0) > self._value_bytes_max)
        ):
            return False
        session.last_command = "set" if values else "get"
        now = session.last_command_at = self._host.now()
        self._run = Run(self, keys, values, now + OPERATION_S_MAX, session.protocol)
        self._sessions.commands_processed += len(keys)
        line.backlogged.discard(self)
        line.count(len(keys))
        self._host.submit(self._run.operations)
        return True

    def _make_calls(self) -> None:
        """Give the solo command or the run, if there is one, the calls that they would have had."""
        session, operation, run, data = self._session, self._solo, self._run, self._in_line
        self._solo, self._run, self._in_line = None, None, b""
        if operation is not None:
            assert session is not None
            operation.reply = (self, self._call_plain(session, operation.kind, operation.key))
        elif run is not None:
            assert session is not None
            for operation, reply in list(zip(run.operations, run.replies, strict=True))[run.answered :]:
                if reply == NOT_YET:
                    operation.reply = (self, self._call_plain(session, operation.kind, operation.key))
                else:
                    self._calls.append(Call(reply))
        elif data:
            self._parse(data)

    def _answer_run(self, run: Run) -> None:
        if ready := run.take_replies():
            if run.has_errors:
                self._sessions.error_replies += sum([reply[0] == _ERROR for reply in ready])
            self._write(b"".join(ready))
        if run.answered == len(run.replies):
            self._run = None

    def _answer_solo(self, result: Result) -> None:
        operation, self._solo = self._solo, None
        assert operation is not None
        assert self._session is not None
        if result.status < ERROR_STATUS_MIN:
            self._write(answer_value(result, self._session.protocol) if operation.kind == GET else replies.OK)
        elif error := failure(result):
            self._sessions.error_replies += 1
            self._write(error)

    def _parse(self, data: bytes) -> None:
        try:
            self._commands.extend(self._parser.feed(data))
        except RespError as error:
            self._commands.extend(error.commands)
            self._commands.append([])
            self._refusal = f"ERR {error}"
        kept_bytes = self._parser.kept_bytes()
        if kept_bytes > SMALL_BYTES or self._is_counted:
            self._is_counted = self._host.unfinished.holds(self._parser.discard, kept_bytes)
        if self._parser.has_more:
            self._resume_soon()

    def _resume_soon(self) -> None:
        if not self._resuming:
            self._resuming = True
            asyncio.get_running_loop().call_soon(self._resume)

    def _resume(self) -> None:
        self._resuming = False
        if self._parser.has_more and not self._ended:
            self._parse(b"")
        elif self._takes_early:
            piece = bytes(self._early[:_PIECE_BYTES])
            del self._early[:_PIECE_BYTES]
            self._sessions.early_bytes -= len(piece)
            self._parse(piece)
        self._proceed()

    @property
    def _takes_early(self) -> bool:
        return bool(self._early) and self._writable and not self._commands and not self._ended

    def take_turn(self) -> None:
        """It has waited in line."""
        data, self._in_line = self._in_line, b""
        if data:
            if self._take_run(data):
                return
            self._parse(data)
        self._proceed(has_turn=True)

    def _proceed(self, has_turn: bool = False) -> None:
        """Answer what is done, and take on as many commands as may be in flight, until there is nothing to do, or
        others have their turn."""
        commands, calls, order = self._commands, self._calls, self._order
        line = self._sessions.line
        while True:
            # Mostly there is nothing to answer: a command has just come, or has just gone to the engine.
            if calls[0].reply is not None if calls else self._ended or self._half_closed:
                self._answer()
            begun = 0
            if len(commands) == 1:
                begun = self._take_some()
            elif commands and (has_turn or line.admits(self)):
                begun = self._take_some()
                line.count(begun)
                has_turn = False
            if order.deletions:
                order.begin_deletions()
            if order.begun:
                operations, order.begun = order.begun, []
                self._host.submit(operations)
            if not begun or (not commands and calls[0].reply is None):
                break
        if commands and not self._ended:
            line.backlogged.add(self)
        else:
            line.backlogged.discard(self)
        if self._early or not self._reading:
            self._throttle()

    def _take_some(self) -> int:
        """Begin commands until one has to wait; answers how many."""
        commands, calls, session = self._commands, self._calls, self._session
        assert session is not None
        now = session.last_command_at = self._host.now()
        begun = 0
        takes_plain = self._takes_plain(session)
        calls_max = min(self._calls_max, self._sessions.line.share)
        while commands and len(calls) < calls_max and self._writable and not self._ended:
            command = commands[0]
            if not (takes_plain and self._take_plain(session, command, now)):
                if not self._take(session, command, now):
                    break
                takes_plain = self._takes_plain(session)
            commands.popleft()
            begun += 1
        self._sessions.commands_processed += begun
        return begun

    def _takes_plain(self, session: Session) -> bool:
        """Whether nothing is special about a GET or SET that comes now."""
        return session.replies == ON and not (
            session.in_transaction
            or session.select_failed
            or self._plans
            or self._host.stopping
            or self._sessions.serial
        )

    def _take_plain(self, session: Session, command: list[bytes], now: float) -> bool:
        """Begin `GET key` or `SET key value` as `_take` would, with a third of its work. False if it is another
        command, or anything is special about it."""
        words = len(command)
        if words == 2 and command[0] in _GET:
            kind, value, name = GET, None, "get"
        elif words == 3 and command[0] in _SET and len(command[2]) <= self._value_bytes_max:
            kind, value, name = PUT, command[2], "set"
        else:
            return False
        key = command[1]
        if key in self._order.busy or not 0 < len(key) <= self._key_bytes_max:
            return False
        session.last_command = name
        call = self._call_plain(session, kind, key)
        self._order.begun.append(Operation(kind, key, value, None, now + OPERATION_S_MAX, (self, call)))
        return True

    def _call_plain(self, session: Session, kind: int, key: bytes) -> One:
        call = One(UNDER_WAY, answer_value if kind == GET else answer_ok)
        call.key = key
        call.protocol = session.protocol
        self._calls.append(call)
        self._order.busy[key] = EXCLUSIVE if kind == GET else 1
        return call

    def _take(self, session: Session, command: list[bytes], now: float) -> bool:
        """Begin a command. False if it has to wait for a key, or for all that came before."""
        if session.replies == SKIP_NEXT:
            session.replies = SKIP
        busy = self._order.busy
        keys: Sequence[bytes] = ()
        try:
            if not command:
                self._ended = True
                raise Refusal(self._refusal)
            if command is DISCARDED:
                raise Refusal(f"TRYAGAIN {self._host.unfinished.reason}")
            found = find(command)
            if session.in_transaction and found.name not in HEARD:
                raise Refusal(NOT_CARRIED_OUT)
            if session.select_failed and found.accesses_data:
                raise Refusal(NO_DATABASE)
            if (
                self._alone is not None
                or self._plans >= _PLANS_MAX
                or (busy and (found.covers_all or self._sessions.serial))
            ):
                return False
            if len(command) > _LONG and found.last_key < 0:
                return self._take_long(session, command, found)
            arguments = command[found.words :]
            if found.only_key:
                # Nearly all that comes.
                key = command[found.only_key]
                if not 0 < len(key) <= self._key_bytes_max:
                    raise Refusal(_bad_key(self._key_bytes_max, len(key)))
                keys = (key,)
            elif found.first_key:
                keys = found.keys(arguments)
                if len(keys) > 1 and busy and any(map(busy.__contains__, keys)):
                    # Before its operations are made, which may be many, and again at each attempt.
                    return False
                self._check_keys(keys)
                if found.key_step > 1:
                    self._check_values(arguments[1::2])
            command_before, session.last_command = session.last_command, found.name
            outcome = found.handler(session, arguments)
            if type(outcome) is One:
                self._check(outcome.operation)
                expiry = outcome.operation.expiry
                if expiry is not None and 0 < expiry <= self._host.wall_ms():
                    outcome.deletes = True
                self._append(session, outcome)
                self._order.add(outcome, now)
                return True
            if type(outcome) is Plan:
                for operation in outcome.operations:
                    self._check(operation)
            else:
                assert type(outcome) is bytes
                self._ended = session.closing
                self._append(session, Call(outcome))
                return True
        except Refusal as refused:
            reason = str(refused)
            name = command[0].lower() if command else b""
            if name == b"exec" and len(command) > 1:
                reason = abort(session, reason)
            elif name == b"select" and command[1:] != [b"0"]:
                session.select_failed = True
            elif name in _HTTP:
                # A browser was talked into it: what comes next could be anything.
                self._ended = True
                reason = "ERR this is no web server"
            self._append(session, Call(replies.error(reason)))
            return True
        # Each once: with it goes the mark on the key, and the next one's is not to go along.
        marks = dict.fromkeys(keys, EXCLUSIVE)
        if busy and (any(map(busy.__contains__, marks)) or (outcome.deletes and not self._order.may_delete)):
            session.last_command = command_before
            return False
        outcome.keys = tuple(marks)
        self._append(session, outcome)
        busy.update(marks)
        if found.covers_all:
            self._begin_alone(outcome, found)
        self._plans += 1
        self._carry_out(outcome, outcome)
        return True

    def _take_long(self, session: Session, command: list[bytes], found: Command) -> bool:
        """Begin a command of very many keys, which is alone on its connection: marking each would take too long. False
        if it has to wait, or was looked through only in part."""
        if self._order.busy:
            return False
        if (len(command) - found.words) % found.key_step:
            raise Refusal(wrong_number(found.name))
        at, self._looked_through = self._looked_through or found.words, 0
        end = at + _LONG
        part = command[at:end]
        self._check_keys(part[:: found.key_step])
        if found.key_step > 1:
            self._check_values(part[1::2])
        if end < len(command):
            self._looked_through = end
            self._resume_soon()
            return False
        # A copy would take long. Nothing is refused any more that would need the name.
        del command[: found.words]
        plan = found.handler(session, command)
        assert type(plan) is Plan
        for operation in plan.operations:
            self._check(operation)
        session.last_command = found.name
        self._append(session, plan)
        self._begin_alone(plan, found)
        self._plans += 1
        self._carry_out(plan, plan)
        return True

    def _begin_alone(self, plan: Plan, found: Command) -> None:
        """Nothing else is begun on this connection until it has ended."""
        self._alone = plan
        self._alone_reads_until = self._host.now() + OPERATION_S_MAX if "readonly" in found.flags else None

    def _check_keys(self, keys: Sequence[bytes]) -> None:
        for key in keys:
            if not 0 < len(key) <= self._key_bytes_max:
                raise Refusal(_bad_key(self._key_bytes_max, len(key)))

    def _check_values(self, values: Sequence[bytes]) -> None:
        longest = max(map(len, values), default=0)
        if longest > self._value_bytes_max:
            raise Refusal(too_large(self._value_bytes_max, longest))

    def _append(self, session: Session, call: Call) -> None:
        call.protocol = session.protocol
        if session.replies != ON:
            call.silent = session.replies in (OFF, SKIP)
            if session.replies == SKIP:
                session.replies = ON
        self._calls.append(call)

    def _carry_out(self, call: Plan, step: Plan) -> None:
        """Have the operations of a step done, whose results `call` waits for."""
        call.finish = step.finish
        call.left = len(step.operations)
        call.results = [_NOTHING] * call.left
        deadline = self._host.now() + OPERATION_S_MAX
        for index, operation in enumerate(step.operations):
            operation.deadline = deadline
            operation.reply = (self, (call, index))
            if isinstance(operation, ScanOperation):
                self._host.scan(operation)
            else:
                self._order.begun.append(operation)
        step.operations = []  # As above.

    def _is_given_up(self, call: Plan) -> bool:
        """Whether nobody may be waiting for it any more.

        Who has closed the connection looks at first like somebody who has no more to say. In doubt, what is about all
        keys ends: at once where it changes them, since FLUSHALL deletes what others write meanwhile; else when it has
        had as long as any command.
        """
        transport = self._transport
        if transport is None or transport.is_closing():
            return True
        if self._alone is not call or (
            self._alone_reads_until is not None and self._host.now() < self._alone_reads_until
        ):
            return False
        return self._half_closed or has_hung_up(transport)

    def _check(self, operation: Operation) -> None:
        if self._host.stopping:
            raise Refusal("TRYAGAIN the node is stopping; use another one")
        value_max = self._value_bytes_max
        part = operation.argument
        if type(part) is bytes and len(part) > value_max and operation.kind != SETRANGE:
            raise Refusal(too_large(value_max, len(part)))
        part = operation.condition
        if type(part) is bytes and len(part) > value_max:
            raise Refusal(too_large(value_max, len(part)))

    def completed(self, waiting: Any, result: Result) -> bool:
        """What `waiting`, of the operation's `reply`, was for is done. True when `flush` has to be called in this turn,
        for the first time."""
        if waiting is None:
            self._answer_solo(result)
            return False
        if type(waiting) is int:
            run = self._run
            assert run is not None
            if result.status < ERROR_STATUS_MIN:
                run.replies[waiting] = replies.OK if run.kind == PUT else answer_value(result, run.protocol)
            elif error := failure(result):
                run.replies[waiting], run.has_errors = error, True
        elif type(waiting) is One:
            waiting.reply = (
                waiting.finish(result, waiting.protocol) if result.status < ERROR_STATUS_MIN else failure(result)
            )
            self._order.done(waiting.key)
        elif type(waiting) is list:
            for read in self._order.share(waiting, result):
                read.reply = failure(result) or read.finish(result, read.protocol)
            self._order.done(waiting[0].key)
        else:
            call, index = waiting
            assert type(call) is Plan
            call.results[index] = result
            call.left -= 1
            if not call.left:
                self._step_done(call)
        first, self._flush_due = not self._flush_due, True
        return first

    def _step_done(self, call: Plan) -> None:
        outcome = call.finish(call.results, call.protocol)
        if isinstance(outcome, Plan) and not self._is_given_up(call):
            self._carry_out(call, outcome)
            return
        if isinstance(outcome, Plan):
            outcome = replies.error(f"{'UNKNOWN' if self._alone_reads_until is None else 'ERR'} {_GIVEN_UP}")
        call.reply = outcome
        call.finish = _finished  # The other one may know the operations, which know the call.
        self._plans -= 1
        if self._alone is call:
            self._alone = None
        for key in call.keys:
            self._order.done(key)

    def flush(self) -> None:
        """Write the answers of this turn, and go on with what waited for them."""
        self._flush_due = False
        if self._run is not None:
            self._answer_run(self._run)
        elif self._commands or self._order.begun or self._order.deletions or not self._reading:
            self._proceed()
        else:
            self._answer()

    def _answer(self) -> None:
        """Write the answers that are complete, up to the first that is not."""
        calls = self._calls
        ready: list[bytes] = []
        while calls and (reply := calls[0].reply) is not None:
            if reply and reply[0] == _ERROR:
                self._sessions.error_replies += 1
            if not calls.popleft().silent:
                ready.append(reply)
        if ready:
            self._write(b"".join(ready))
        if not calls and (self._ended or (self._half_closed and not self._has_more)):
            self.close()

    def _write(self, data: bytes) -> None:
        transport = self._transport
        if transport is None or transport.is_closing():
            return
        self._calls_max = _CALLS_MAX if len(data) < _LARGE_BYTES else _CALLS_LARGE_MAX
        assert self._unread is not None
        self._unread.written_bytes += len(data)
        transport.write(data)

    def _throttle(self) -> None:
        transport = self._transport
        if transport is None or transport.is_closing():
            return
        if self._takes_early:
            self._resume_soon()
        # Half is left to those who do not read before all is sent: they would wait for ever.
        all_max = _ALL_EARLY_BYTES_MAX // 2 if self._writable else _ALL_EARLY_BYTES_MAX
        reading = not self._early or (len(self._early) < _EARLY_BYTES_MAX and self._sessions.early_bytes < all_max)
        if reading != self._reading:
            self._reading = reading
            if reading:
                transport.resume_reading()
            else:
                transport.pause_reading()

    def leave(self) -> "asyncio.Future[None]":
        """Take no more commands, and close when the client has its answers; done when that is over."""
        self._make_calls()
        while self._commands and not self._calls and self._writable and not self._ended:
            self.take_turn()  # They are refused, which says more than silence.
        transport, session = self._transport, self._session
        farewell = _Farewell()
        if transport is None or transport.is_closing() or session is None or self._calls:
            farewell.connection_lost(None)
        elif self._host.now() - session.last_command_at > _IDLE_S:
            transport.close()
            farewell.connection_lost(None)
        else:
            transport.set_protocol(farewell)
            self.connection_lost(None)
            try:
                transport.write_eof()
                transport.resume_reading()
            except OSError:  # The client is gone, and nobody has noticed yet.
                transport.abort()
        return farewell.over

    def close(self) -> None:
        """Send what is written, then close."""
        if self._transport is not None:
            self._transport.close()


class _Farewell(asyncio.Protocol):
    """Hears out a client that was told that nothing more is answered.

    A connection that is closed while something of the client's is unread, or on its way, is reset; and who learns of
    that before it has read its last answers may never see them (asyncio's streams do not give them out).
    """

    def __init__(self) -> None:
        self.over: asyncio.Future[None] = asyncio.get_running_loop().create_future()

    def connection_lost(self, exc: Exception | None) -> None:
        if not self.over.done():
            self.over.set_result(None)


_NOTHING: Final = Result(0, None, 0)
_ERROR: Final = ord("-")
# Without it, which only Linux has, one learns of resets alone.
_POLLRDHUP: Final[int] = getattr(select, "POLLRDHUP", 0)
_GIVEN_UP: Final = "given up half-way: the client closed the connection, or its own half of it"


def has_hung_up(transport: asyncio.BaseTransport) -> bool:
    """Whether the other side has closed the connection or its half of it, even while nothing is read from it."""
    poll = select.poll()
    poll.register(transport.get_extra_info("socket").fileno(), _POLLRDHUP)
    return bool(poll.poll(0))


def _bad_key(key_bytes_max: int, size: int) -> str:
    return f"ERR a key has 1 to {key_bytes_max} bytes, this one {size}"


def _finished(_results: list[Result], _protocol: int) -> bytes:
    raise AssertionError("a command is finished twice")


def _address(name: object) -> str:
    return str(Address(name[0], name[1])) if isinstance(name, tuple) else "?"
