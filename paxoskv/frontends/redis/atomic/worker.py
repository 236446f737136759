"""The worker process. It evaluates scripts and transactions, and exits when its node does."""

import contextlib
import ctypes
import os
import resource
import signal
import socket
import time
import traceback
from collections.abc import Callable, Iterator
from functools import partial
from typing import BinaryIO, Final, cast

import msgspec

from paxoskv.core.operations import Operation
from paxoskv.core.results import Result
from paxoskv.core.transaction import bytes_max
from paxoskv.frontends.backend import Host
from paxoskv.frontends.redis import replies
from paxoskv.frontends.redis.atomic.draft import Changes, Draft
from paxoskv.frontends.redis.atomic.limits import COVERS_ALL, too_many_bytes
from paxoskv.frontends.redis.atomic.messages import (
    CPU_S_MAX,
    HEADER_BYTES,
    Program,
    ProgramStep,
    Refusal,
    Request,
    Response,
    Script,
    frame,
)
from paxoskv.frontends.redis.commands.expiry import TimeUnknown
from paxoskv.frontends.redis.commands.table import (
    REPLY_BYTES_MAX,
    Command,
    CommandError,
    Plan,
    SingleCall,
    find,
    look_up,
    name_of,
    printable,
    status_of,
)
from paxoskv.frontends.redis.commands.transactions import VERSIONED
from paxoskv.frontends.redis.scripting.resp import ReplyBuffer, ReplyTooLarge
from paxoskv.frontends.redis.scripting.sandbox import Aborted, check_syntax, run_script
from paxoskv.frontends.redis.session import Session, Sessions
from paxoskv.frontends.redis.validation import Validator
from paxoskv.runtime.journald import prefix_standard_streams

_ADDRESS_SPACE_BYTES: Final = 768 * 1024 * 1024
_BATCH_CPU_S: Final = 0.02
"""After this much CPU time, a request's remaining programs are left for the next request."""
_KEYLESS_IN_SCRIPTS: Final = frozenset(("ping", "echo", "time"))
_TRIM_CPU_S_MIN: Final = 0.005
"""Shorter work cannot have allocated enough small blocks to matter."""
_MALLOC_TRIM: Final = getattr(ctypes.CDLL(None), "malloc_trim", None)


class _FrozenHost:
    """The parts of `Host` and of its `Clock` that the handlers of key commands use."""

    def __init__(self, draft: Draft) -> None:
        self.stopping = False
        self.key_bytes_max = max([len(key) for key in draft.states], default=0)
        self.value_bytes_max = draft.request.value_bytes_max
        self._request, self._expiry_ms = draft.request, draft.expiry_ms

    @property
    def clock(self) -> _FrozenHost:
        return self

    def time_ms(self) -> int:
        return self._request.now_ms

    def expiry_ms(self) -> int:
        return self._expiry_ms

    def knows_time(self) -> bool:
        return self._request.knows_time


class CommandDraft(Draft):
    """A draft that also runs scripts and transactions."""

    def __init__(self, request: Request) -> None:
        super().__init__(request)
        host = cast(Host, _FrozenHost(self))
        self._session = Session(host, Sessions(), address="", local_address="", is_isolated=True)
        self._validator = Validator(host)
        self._room = 0
        """How many more bytes of values the current command may return."""

    def run_steps(self, program: Program) -> bytes | Refusal:
        try:
            return self._run_steps(program)
        except Aborted as error:
            return Refusal(status_of(str(error)), str(error).partition(" ")[2])

    def _run_steps(self, program: Program) -> bytes:
        out = ReplyBuffer(REPLY_BYTES_MAX)
        try:
            if program.is_transaction:
                out.write(b"*%d\r\n" % len(program.steps))
            for step in program.steps:
                self._run_step(step, program, out)
        except ReplyTooLarge:
            raise Aborted(f"ERR the reply exceeds the limit of {REPLY_BYTES_MAX} bytes") from None
        return out.data.getvalue()

    def _run_step(self, step: ProgramStep, program: Program, out: ReplyBuffer) -> None:
        if isinstance(step, bytes):
            out.write(step)
        elif isinstance(step, list):
            out.write(self._run_command(find(step), step, program, program.protocol, out.room))
        elif step.compile_only:
            check_syntax(step.source, out)
        else:
            # The value of a job's only key is always there. Otherwise only those of declared keys are.
            declared = frozenset(step.keys if len(program.keys) > 1 else program.keys)
            call = partial(self._call_from_script, step, declared, program)
            trial = partial(self._trial, self.changes.copy())
            with _trimming_heap():
                run_script(step.source, step.keys, step.arguments, call, trial, program.protocol, out)

    @contextlib.contextmanager
    def _trial(self, start: Changes) -> Iterator[None]:
        """Let commands run on an earlier state, and discard their effects."""
        current, self.changes = self.changes, start.copy()
        try:
            yield
        finally:
            self.changes = current

    def _call_from_script(
        self, script: Script, declared: frozenset[bytes], program: Program, command: list[bytes], room: int
    ) -> bytes:
        try:
            spec = look_up(command)
        except CommandError:
            self.unsupported.append(name_of(command))
            # Redis may know the command, so the script's author has not planned for a failure halfway.
            raise Aborted(f"ERR Unknown Redis command called from script: '{printable(command[0], 128)}'") from None
        if not spec.fits(len(command)):
            return replies.error("ERR Wrong number of args calling Redis command from script")
        if spec.covers_all:
            raise Aborted(COVERS_ALL)
        is_supported = spec.name not in VERSIONED if spec.first_key else spec.name in _KEYLESS_IN_SCRIPTS
        if "noscript" in spec.flags or not is_supported:
            return replies.error("ERR This Redis command is not allowed from script")
        if script.read_only and "write" in spec.flags:
            return replies.error("ERR Write commands are not allowed from read-only scripts.")
        if not declared.issuperset(spec.keys(command[spec.words :])):
            raise Aborted("ERR a script must declare its keys: pass them in KEYS")
        return self._run_command(spec, command, program, 2, room)

    def _run_command(self, spec: Command, command: list[bytes], program: Program, protocol: int, room: int) -> bytes:
        self._room = room
        arguments = command[spec.words :]
        if program.unwritable and not program.unwritable.isdisjoint(spec.written(spec.keys(arguments))):
            raise Aborted("NOPERM this user has no write right for the key")
        try:
            outcome = spec.handler(self._session, arguments)
        except CommandError as error:
            if isinstance(error, TimeUnknown):
                # Committing the other commands could leave a key without its TTL.
                raise Aborted(str(error)) from None
            return replies.error(str(error))
        if isinstance(outcome, SingleCall):
            return outcome.finish(self._apply(outcome.operation), protocol)
        while isinstance(outcome, Plan):
            outcome = outcome.finish([self._apply(operation) for operation in outcome.operations], protocol)
        assert isinstance(outcome, bytes)
        return outcome

    def _apply(self, operation: Operation) -> Result:
        try:
            self._validator.check_operation(operation)
        except CommandError as error:
            raise Aborted(str(error)) from None
        result = self.apply(operation)
        if type(result.value) is bytes:
            # MGET can name the key many times, and its reply copies the value for each.
            self._room -= len(result.value)
            if self._room < 0:
                raise ReplyTooLarge
        if len(self.changes.states) > 1 and self.changes.size > (limit := bytes_max(self.request.value_bytes_max)):
            raise Aborted(too_many_bytes(limit))
        return result


def respond(request: Request, cpu_time: Callable[[], float] = time.process_time) -> Response:
    """Evaluate the request's first programs, for a limited CPU time."""
    draft = CommandDraft(request)
    stop_at = cpu_time() + _BATCH_CPU_S
    return draft.respond(lambda: cpu_time() > stop_at)


def main() -> None:
    """Serve requests from the socket that is standard input."""
    prefix_standard_streams()
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
    with contextlib.suppress(ValueError, OSError):  # The limit is already lower, or the platform has none.
        resource.setrlimit(resource.RLIMIT_AS, (_ADDRESS_SPACE_BYTES, _ADDRESS_SPACE_BYTES))
    signal.signal(signal.SIGPROF, signal.SIG_DFL)
    with contextlib.suppress(ConnectionError), socket.socket(fileno=0) as node, node.makefile("rb") as requests:
        while size := int.from_bytes(requests.read(HEADER_BYTES), "big"):
            try:
                with _trimming_heap():
                    _serve(node, requests, size)
            except msgspec.DecodeError:
                break  # The node has exited in the middle of a request.
            except ConnectionError:
                break
            except Exception:
                # The node kills a worker that has closed its socket, which would hide this exit status.
                traceback.print_exc()
                os._exit(1)


def _serve(node: socket.socket, requests: BinaryIO, size: int) -> None:
    with _trimming_heap():
        request = msgspec.msgpack.decode(requests.read(size), type=Request)
    signal.setitimer(signal.ITIMER_PROF, CPU_S_MAX)
    response = respond(request)
    signal.setitimer(signal.ITIMER_PROF, 0)
    del request  # Either message can be 64 MiB.
    node.sendall(frame(response))


@contextlib.contextmanager
def _trimming_heap() -> Iterator[None]:
    """Release the free part of the heap after long work. By itself, glibc keeps small blocks for reuse."""
    started = time.process_time()
    try:
        yield
    finally:
        if _MALLOC_TRIM is not None and time.process_time() - started > _TRIM_CPU_S_MIN:
            _MALLOC_TRIM(ctypes.c_size_t(0))
