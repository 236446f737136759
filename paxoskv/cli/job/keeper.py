"""The keeper: a process between `paxoskv` and a command, which stops the command's descendants.

    paxoskv -> keeper -> command -> ...

It has its own process group and its own timer, so it still acts when `paxoskv` is killed or suspended.

A signal goes to the command's process group alone, because a member may pass it on to its own children. If the command
then exits, or must be stopped, a countdown begins. The other descendants get SIGTERM once the group is empty, or at
half time, and all get SIGKILL at the end.

It imports only the standard library, `descendants.py` and `terminal.py`, since importing the package would take far
longer than the rest of its start. `job.py` is the other end of its socket, which carries one JSON array per line:

    to the keeper    ["start", arguments, environment, grace_s]
                     ["expire", time]     stop the command at this monotonic time, unless a later one arrives
                     ["signal", number]   forward a signal
                     ["stop"]             send SIGTERM, and SIGKILL after grace_s
                     end of file          send SIGKILL
    from the keeper  ["started"]
                     ["interrupted", number]   the terminal has signalled the command instead of `paxoskv`
                     ["suspended"]             the command needs the terminal, and `paxoskv` is in the background
                     ["failed", errno] or ["ended", status, has_expired, survivors]
"""

import contextlib
import json
import math
import os
import select
import signal
import subprocess
import sys
import time
from typing import Any, Final

from paxoskv.cli.job.descendants import GIVE_UP_S, POLL_S, Descendants, set_subreaper
from paxoskv.cli.job.terminal import Terminal, find_terminal

ENDING_SIGNALS: Final = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGQUIT)
USER_SIGNALS: Final = (signal.SIGUSR1, signal.SIGUSR2)
EXIT_S: Final = 10.0
"""How long descendants may outlive a command that was signalled."""

# `pkill` and service managers signal both `paxoskv` and the keeper. Two copies within this time count as one.
_SAME_SIGNAL_S: Final = 0.5
_FOREGROUND_POLL_S: Final = 0.1
_SLEEP_S_MAX: Final = 3600.0


def encode(*message: object) -> bytes:
    """Return a message as a line."""
    return json.dumps(message).encode() + b"\n"


class _Channel:
    """The keeper's end of the socket."""

    def __init__(self, descriptor: int) -> None:
        self.descriptor = descriptor
        self.is_open = True
        self._partial = b""
        self._wakeup, writable = os.pipe()
        os.set_blocking(writable, False)
        signal.set_wakeup_fd(writable, warn_on_full_buffer=False)

    def send(self, *message: object) -> None:
        with contextlib.suppress(OSError):
            os.write(self.descriptor, encode(*message))

    def receive(self, timeout: float = math.inf, other: int | None = None) -> list[list[Any]]:
        """Wait for the timeout, a signal, or input here or on `other`. Return messages, and signals as "caught"."""
        poll = select.poll()
        for descriptor in (self._wakeup, self.descriptor if self.is_open else None, other):
            if descriptor is not None:
                poll.register(descriptor, select.POLLIN)
        ready = dict(poll.poll(1000 * min(max(timeout, 0), _SLEEP_S_MAX)))
        caught = os.read(self._wakeup, 1 << 16) if self._wakeup in ready else b""
        if self.descriptor in ready:
            try:
                data = os.read(self.descriptor, 1 << 16)
            except ConnectionError:
                data = b""
            self.is_open = bool(data)
            self._partial += data
        *lines, self._partial = self._partial.split(b"\n")
        return [["caught", number] for number in caught if number != signal.SIGCHLD] + list(map(json.loads, lines))


class _Keeper:
    """Runs one command."""

    def __init__(self, channel: _Channel) -> None:
        self._channel = channel
        self._owner_group = os.getpgid(os.getppid())
        self._is_subreaper = set_subreaper(True)
        self._descendants = Descendants(self._is_subreaper)
        self._command: subprocess.Popen[bytes] | None = None
        self._status: int | None = None
        self._grace_s = 0.0
        self._expires_at = math.inf
        self._terminal: Terminal | None = None
        self._terminate_others_at = math.inf
        self._kill_at = math.inf
        self._has_expired = False
        self._is_stopping = False
        self._signals: set[int] = set()
        """The ending signals that the command's group has had."""
        self._copies_due: dict[tuple[str, int], float] = {}
        """Until when a signal by this route is a copy of one that came by the other route."""

    def run(self) -> None:
        """Wait for the command, run it, and report how it ended."""
        try:
            while self._channel.is_open and self._command is None and not self._has_expired:
                self._handle_messages(math.inf)
        except OSError as error:
            self._channel.send("failed", error.errno)
            return
        survivors = []
        if self._command is not None:
            try:
                survivors = self._supervise(self._command.pid)
            except BaseException:
                self._descendants.kill_and_wait()
                raise
            finally:
                if self._terminal:
                    self._terminal.take_back(was_signalled=self._status is None or self._status < 0)
        self._channel.send("ended", self._status, self._has_expired, survivors)

    def _handle_messages(self, timeout: float) -> None:
        reports = None
        if self._terminal and self._terminal.sentinel.is_running:
            reports = self._terminal.sentinel.reports
            timeout = min(timeout, _FOREGROUND_POLL_S) if self._terminal.is_awaited else timeout
        for message in self._channel.receive(timeout, reports):
            match message:
                case ["start", arguments, environment, grace_s]:
                    self._grace_s = grace_s
                    self._start(arguments, environment)
                case ["expire", at]:
                    self._expires_at = at
                case ["signal" | "caught" as route, number]:
                    now = time.monotonic()
                    if now > self._copies_due.pop((route, number), -math.inf):
                        self._copies_due["caught" if route == "signal" else "signal", number] = now + _SAME_SIGNAL_S
                        is_repeated = number in self._signals
                        self._forward(number)
                        if is_repeated and number == signal.SIGTERM:  # A shell may be waiting for one of the others.
                            self._descendants.terminate_others()
                case ["stop"]:
                    self._stop(time.monotonic())

    def _start(self, arguments: list[str], environment: list[tuple[str, str]]) -> None:
        self._has_expired = time.monotonic() >= self._expires_at
        if self._has_expired:
            return
        self._channel.send("started")
        self._command = subprocess.Popen(
            [argument.encode("latin-1") for argument in arguments],
            env={name.encode("latin-1"): value.encode("latin-1") for name, value in environment},
            process_group=0,
        )
        self._descendants = Descendants(self._is_subreaper, self._command.pid)

    def _forward(self, number: int) -> None:
        if self._command is None:
            return
        if number in ENDING_SIGNALS:
            self._signals.add(number)
            self._descendants.interrupt_group(number)
        elif self._status is None:  # The others kill a process that does not expect them, so children do not get them.
            with contextlib.suppress(OSError):
                os.kill(self._command.pid, number)

    def _stop(self, since: float) -> None:
        if not self._is_stopping:
            self._is_stopping = True
            self._forward(signal.SIGTERM)
        self._count_down(since, self._grace_s)

    def _count_down(self, since: float, seconds: float) -> None:
        self._terminate_others_at = min(self._terminate_others_at, since + seconds / 2)
        self._kill_at = min(self._kill_at, since + seconds)

    def _supervise(self, pid: int) -> list[int]:
        """Return once the command has ended, with the pids of the descendants that could not be killed."""
        descendants = self._descendants
        if (descriptor := find_terminal()) is not None:  # First, or the sentinel would hold the watchdog's pipe open.
            self._terminal = Terminal(descriptor, pid, self._owner_group)
            descendants.helpers.add(self._terminal.sentinel.pid)
        watchdog = _start_watchdog(pid, self._channel.descriptor)
        descendants.helpers.add(watchdog.pid)
        signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGCHLD])
        give_up_at = math.inf
        while True:
            statuses = descendants.reap()
            if self._status is None and pid in statuses:
                if self._terminal and not self._signals and statuses[pid] >= 0:
                    # While the sentinel is there, so that no Ctrl-C is missed.
                    self._terminal.take_back(was_signalled=False)
                self._end_helpers(watchdog)
                self._record_exit(statuses[pid])
                continue
            self._poll_terminal()
            now = time.monotonic()
            if self._status is not None:
                if self._kill_at == math.inf or descendants.are_gone():
                    return []
                if now >= give_up_at:
                    return [process.pid for process in descendants.find()]
            if now >= self._expires_at and not self._has_expired:
                self._has_expired = True
                self._stop(self._expires_at)
            if now >= self._kill_at:
                give_up_at = min(give_up_at, now + GIVE_UP_S)
                descendants.kill()
            elif self._terminate_others_at < (math.inf if descendants.is_group_gone() else now):
                self._terminate_others_at = math.inf
                descendants.terminate_others()
            if self._kill_at == math.inf:
                self._handle_messages(self._expires_at - time.monotonic())
            else:
                self._handle_messages(POLL_S if now < give_up_at else GIVE_UP_S)
            if not self._channel.is_open:
                self._kill_at = 0.0

    def _poll_terminal(self) -> None:
        if self._terminal:
            was_awaited = self._terminal.is_awaited
            for number in self._terminal.poll():
                self._signals.add(number)
                self._channel.send("interrupted", number)
            if self._terminal.is_awaited and not was_awaited:
                self._channel.send("suspended")

    def _end_helpers(self, watchdog: subprocess.Popen[bytes]) -> None:
        """End the processes that depend on the command's group, whose id may be reused after the command's exit."""
        helpers = self._descendants.helpers
        if watchdog.pid in helpers:
            watchdog.kill()
            watchdog.communicate()
        if self._terminal and self._terminal.sentinel.pid in helpers:
            self._terminal.sentinel.end()
        helpers.clear()
        self._poll_terminal()

    def _record_exit(self, status: int) -> None:
        self._status = status
        if self._signals or status < 0:
            # Programs handle SIGHUP or Ctrl-C and go on. If they then succeed, their daemons are meant to stay.
            self._descendants.spares_daemons = status == 0 and signal.SIGTERM not in self._signals
            self._count_down(time.monotonic(), EXIT_S)


def _start_watchdog(group: int, channel: int) -> subprocess.Popen[bytes]:
    """Kill the group if the keeper dies, as it does together with `paxoskv` in ``killall -9 python``.

    The watchdog holds the socket open, so `paxoskv` learns of the keeper's death only after the kill.
    """
    command = ["/bin/sh", "-c", f"read line; kill -s KILL -- -{group} 2>/dev/null"]
    return subprocess.Popen(command, stdin=subprocess.PIPE, stdout=channel, start_new_session=True)


def main() -> None:
    """Serve the socket whose descriptor is the first argument."""
    # Unlike an ignored signal, a handled one has its default action again in the command.
    for number in (*ENDING_SIGNALS, *USER_SIGNALS, signal.SIGCHLD):
        if number == signal.SIGCHLD or signal.getsignal(number) is not signal.SIG_IGN:
            signal.signal(number, lambda number, frame: None)
    # The command inherits this. Ctrl-Z would suspend it without returning the terminal to the shell.
    signal.signal(signal.SIGTSTP, signal.SIG_IGN)
    channel = _Channel(int(sys.argv[1]))
    _Keeper(channel).run()
    while channel.is_open:  # Until `paxoskv` has stopped adopting orphans.
        channel.receive()
    os._exit(0)
