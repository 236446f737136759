"""Runs a command under a keeper process, which stops the command's descendants. See `keeper.py`."""

import asyncio
import contextlib
import errno
import json
import os
import signal
import socket
import subprocess
import sys
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import IO, Final

from paxoskv.cli.job import descendants, keeper
from paxoskv.cli.streams import say, warn

# Empty packages stand in for the real ones, which are slow to import. The path may lead into a zip file.
_KEEPER_SCRIPT: Final = (
    "import sys; job = type(sys)('job'); "
    "sys.modules.update(dict.fromkeys(('paxoskv', 'paxoskv.cli', 'paxoskv.cli.job'), job)); "
    f"job.__path__ = [{os.path.dirname(__file__)!a}]; from paxoskv.cli.job.keeper import main; main()"
)
# Without the site packages, and without the current directory in the module path.
_KEEPER: Final = (sys.executable, "-S", "-P", "-c", _KEEPER_SCRIPT)
# Exit codes as in a shell.
_NOT_EXECUTABLE: Final = 126
_NOT_FOUND: Final = 127
_SIGNALLED: Final = 128


class CannotRun(Exception):
    """The command could not be started."""

    def __init__(self, program: str, number: int | None) -> None:
        super().__init__(f"cannot run {program!r}: {os.strerror(number or errno.EINVAL)}")
        self.exit_code = _NOT_FOUND if number == errno.ENOENT else _NOT_EXECUTABLE

    def report(self) -> int:
        """Print the error, and return its exit code."""
        say(str(self), err=True)
        return self.exit_code


class Job:
    """One run of a command. ``async with`` starts the keeper, and at its end kills a command that still runs."""

    def __init__(self, command: Sequence[str], stdin: IO[bytes] | None = None, *, shares_ctrl_c: bool = False) -> None:
        """With `shares_ctrl_c`, this process gets the terminal's signals even while the command has the terminal."""
        self.has_started = False
        self.has_expired = False
        """Whether the time given to `expire_at` passed before the command ended."""
        self._command = command
        self._stdin = stdin
        self._shares_ctrl_c = shares_ctrl_c
        self._is_running = False
        self._is_subreaper = False

    async def __aenter__(self) -> Job:
        self._socket, theirs = socket.socketpair()
        with theirs:
            self._reader, self._writer = await asyncio.open_unix_connection(sock=self._socket)
            # If the keeper dies, this process inherits its descendants. It could not tell them from other children's.
            self._is_subreaper = sys.platform == "linux" and not _has_children() and descendants.set_subreaper(True)
            try:
                # Not through asyncio, whose thread would compete with `Descendants.reap`.
                self._keeper = subprocess.Popen(  # noqa: ASYNC220
                    [*_KEEPER, str(theirs.fileno())], stdin=self._stdin, pass_fds=[theirs.fileno()], process_group=0
                )
            except OSError as error:
                self._disconnect()
                raise CannotRun(sys.executable, error.errno) from error
        asyncio.get_running_loop().add_signal_handler(signal.SIGCHLD, self._wake_keeper)
        signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGCHLD])
        self._wake_keeper()
        return self

    async def __aexit__(self, *details: object) -> None:
        self._close()

    def _wake_keeper(self) -> None:
        """Resume the keeper if it is suspended, since it could then neither stop the command nor report its end."""
        if self._keeper.returncode is None:
            with contextlib.suppress(ProcessLookupError):
                os.kill(self._keeper.pid, signal.SIGCONT)

    def _disconnect(self) -> None:
        if self._is_subreaper:
            descendants.set_subreaper(False)
        with contextlib.suppress(OSError):
            self._socket.shutdown(socket.SHUT_RDWR)  # The transport closes it only in the loop's next turn.
        self._writer.transport.abort()

    def _close(self) -> None:
        """End the keeper, which first kills a command that still runs. This blocks, so it cannot be cancelled."""
        if self._keeper.returncode is None:
            self._disconnect()
            with contextlib.suppress(ChildProcessError):
                while os.WIFSTOPPED(os.waitpid(self._keeper.pid, os.WUNTRACED)[1]):
                    self._wake_keeper()
            self._keeper.returncode = 0

    def expire_at(self, monotonic_time: float) -> None:
        """Have the command stopped at this time, even if this process is suspended. Replaces the previous time."""
        self._send("expire", monotonic_time)

    def forward(self, number: int) -> None:
        """Pass a signal on. It is dropped while the command is not running."""
        if self._is_running:
            self._send("signal", number)

    async def run(self, variables: Mapping[str, str], grace_s: float) -> int | None:
        """Return the command's status, which is negative for a signal, or None if it expired before its start.

        If cancelled, send SIGTERM to all its processes, and SIGKILL after `grace_s`. Raises CannotRun.
        """
        environment = [(_as_text(name), _as_text(value)) for name, value in (os.environ | dict(variables)).items()]
        self._send("start", [_as_text(argument) for argument in self._command], environment, grace_s)
        self._is_running = True
        try:
            return await self._wait()
        except asyncio.CancelledError:
            self._send("stop")
            with contextlib.suppress(CannotRun):
                await self._wait()
            raise
        finally:
            self._is_running = False
            self._close()

    async def _wait(self) -> int | None:
        with contextlib.suppress(ConnectionError):
            while line := await self._reader.readline():
                match json.loads(line):
                    case ["started"]:
                        self.has_started = True
                    case ["interrupted", number] if self._shares_ctrl_c:
                        signal.raise_signal(number)
                        await asyncio.sleep(0)  # The handler may have cancelled this task.
                    case ["suspended"]:
                        warn(f"{self._command[0]!r} needs the terminal, and waits until paxoskv is in the foreground")
                    case ["failed", number]:
                        self.has_started = False
                        raise CannotRun(self._command[0], number)
                    case ["ended", int() | None as status, has_expired, survivors]:
                        self.has_expired = has_expired
                        _warn_of_survivors(survivors)
                        return status
        self._keeper.wait()
        if self._is_subreaper:
            _warn_of_survivors(descendants.Descendants(is_subreaper=True).kill_and_wait())
        self._disconnect()
        warn(f"the keeper process of {self._command[0]!r} has died")
        if not self.has_started:
            raise CannotRun(self._command[0], errno.ESRCH)
        return -signal.SIGKILL

    def _send(self, *message: object) -> None:
        if not self._writer.is_closing():
            self._writer.write(keeper.encode(*message))


def handle_signals(numbers: Iterable[int], handler: Callable[[int], None]) -> None:
    """Call the handler for these signals while the event loop runs. Ignored ones stay so, as `nohup` expects."""
    for number in numbers:
        if signal.getsignal(number) is not signal.SIG_IGN:
            asyncio.get_running_loop().add_signal_handler(number, handler, number)


def exit_code_of(status: int) -> int:
    """Return the code that a shell gives for a command's status."""
    return status if status >= 0 else _SIGNALLED - status


def _as_text(argument: str) -> str:
    """Represent the argument's bytes in a way that does not depend on the keeper's locale."""
    return os.fsencode(argument).decode("latin-1")


def _has_children() -> bool:
    try:
        os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOHANG | os.WNOWAIT)
    except ChildProcessError:
        return False
    return True


def _warn_of_survivors(pids: list[int]) -> None:
    if pids:
        warn(f"these processes of the command could not be killed, and may still run: {', '.join(map(str, pids))}")
