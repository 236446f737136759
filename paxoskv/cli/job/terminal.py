"""Lends the terminal to a command's process group. The keeper imports this, so it uses only the standard library.

A terminal signals whole groups: the one in its foreground on Ctrl-C, and any other one that tries to read it. The
keeper is outside the command's group, so it puts a sentinel there, a process that does nothing but report its signals.
"""

import contextlib
import os
import signal
import termios
from typing import Any, Final

_STDIN: Final = 0
_REQUESTS: Final = (signal.SIGTTIN, signal.SIGTTOU)
_INTERRUPTS: Final = (signal.SIGINT, signal.SIGQUIT, signal.SIGHUP)


def find_terminal() -> int | None:
    """Return a descriptor of the controlling terminal, if there is one."""
    with contextlib.suppress(OSError):
        os.tcgetpgrp(_STDIN)
        return _STDIN
    with contextlib.suppress(OSError):
        return os.open("/dev/tty", os.O_RDONLY | os.O_NONBLOCK)
    return None


class Terminal:
    """The group gets the terminal at once if that is standard input, and otherwise when it first uses it.

    Until then, the terminal stays with the rest of the pipeline that `paxoskv` is part of.
    """

    def __init__(self, descriptor: int, group: int, owner_group: int) -> None:
        self.is_awaited = False
        """Whether the group is suspended until `paxoskv` is in the foreground."""
        self._descriptor = descriptor
        self._group = group
        self._owner_group = owner_group
        self._was_lent = False
        self._settings: list[Any] = []
        signal.signal(signal.SIGTTOU, signal.SIG_IGN)
        self.sentinel = _Sentinel(group)
        if descriptor == _STDIN:
            self._lend()
        self._resume()  # It may have tried to read before the sentinel was there.

    def poll(self) -> list[int]:
        """Lend the terminal if the group needs it, and return the signals, such as Ctrl-C, that it has had since."""
        numbers = self.sentinel.read()
        if self.is_awaited or any(number in _REQUESTS for number in numbers):
            self.is_awaited = not self._lend()
            if not self.is_awaited:
                self._resume()
        return [number for number in numbers if number in _INTERRUPTS and self._was_lent]

    def take_back(self, was_signalled: bool) -> None:
        """Return the terminal to `paxoskv`. As a shell does, undo the settings of a command that a signal has ended."""
        with contextlib.suppress(OSError, termios.error):
            # If `paxoskv` was killed or suspended, its shell has taken the terminal, and must keep it.
            current = os.tcgetpgrp(self._descriptor)
            if self._was_lent and (current == self._group or not _has_members(current)):
                os.tcsetpgrp(self._descriptor, self._owner_group)
                if was_signalled and self._settings:
                    termios.tcsetattr(self._descriptor, termios.TCSANOW, self._settings)

    def _lend(self) -> bool:
        with contextlib.suppress(OSError, termios.error):
            if os.tcgetpgrp(self._descriptor) in (self._owner_group, self._group):
                self._settings = self._settings or termios.tcgetattr(self._descriptor)
                os.tcsetpgrp(self._descriptor, self._group)
                self._was_lent = True
                return True
        return False

    def _resume(self) -> None:
        with contextlib.suppress(OSError):
            os.killpg(self._group, signal.SIGCONT)


class _Sentinel:
    """A fork of the keeper, whose signal handlers it inherits. It writes each signal's number to a pipe."""

    def __init__(self, group: int) -> None:
        self.reports, writable = os.pipe()
        self.is_running = True
        lifeline, self._lifeline = os.pipe()
        for descriptor in (self.reports, writable):
            os.set_blocking(descriptor, False)
        mask = signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
        self.pid = os.fork()
        if not self.pid:
            try:
                os.close(self._lifeline)
                signal.set_wakeup_fd(writable, warn_on_full_buffer=False)
                for number in _REQUESTS:
                    signal.signal(number, lambda number, frame: None)
                signal.pthread_sigmask(signal.SIG_SETMASK, [])
                os.read(lifeline, 1)
            finally:
                os._exit(0)
        signal.pthread_sigmask(signal.SIG_SETMASK, mask)
        os.close(lifeline)
        os.close(writable)
        with contextlib.suppress(OSError):  # The command may have exited.
            os.setpgid(self.pid, group)

    def read(self) -> bytes:
        """Return the numbers of the signals since the last call."""
        try:
            numbers = os.read(self.reports, 1 << 16)
        except BlockingIOError:
            return b""
        self.is_running = bool(numbers)
        return numbers

    def end(self) -> None:
        """Wait for its exit, before which it reports every signal that the group has had. It must be unreaped."""
        os.close(self._lifeline)
        while os.WIFSTOPPED(os.waitpid(self.pid, os.WUNTRACED)[1]):
            os.kill(self.pid, signal.SIGCONT)


def _has_members(group: int) -> bool:
    try:
        os.killpg(group, 0)
    except OSError as error:
        return not isinstance(error, ProcessLookupError)
    return True
