"""The keeper: a process between `paxoskv` and a command, which stops the command's descendants.

    paxoskv -> keeper -> command -> ...

It has its own process group and its own timer, so it still acts when `paxoskv` is killed or suspended. On Linux it is a
child subreaper. Orphans then become its children, so no descendant can leave its tree, and none is left once it has no
children. Elsewhere it knows the command's process group, and the processes that `ps` links to the command.

It runs as a script and imports only the standard library, since importing the package would take far longer than the
rest of its start. `job.py` is the other end of its socket, which carries one JSON array per line:

    to the keeper    ["start", arguments, environment, grace_s]
                     ["expire", time]     stop the command at this monotonic time, unless a later one arrives
                     ["signal", number]   forward a signal
                     ["stop"]             send SIGTERM, and SIGKILL after grace_s
                     end of file          send SIGKILL
    from the keeper  ["started"]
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
from collections.abc import Iterator
from typing import Any, Final, NamedTuple

ENDING_SIGNALS: Final = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGQUIT)
USER_SIGNALS: Final = (signal.SIGUSR1, signal.SIGUSR2)
EXIT_S: Final = 10.0
"""How long descendants may outlive a command that was signalled."""

_IS_LINUX: Final = sys.platform == "linux"
_PR_SET_CHILD_SUBREAPER: Final = 36
# A process survives SIGKILL if it belongs to another user, or is stuck in the kernel.
_GIVE_UP_S: Final = 5.0
_POLL_S: Final = 0.01
_SLEEP_S_MAX: Final = 3600.0
_STDIN: Final = 0


def encode(*message: object) -> bytes:
    """Return a message as a line."""
    return json.dumps(message).encode() + b"\n"


def set_subreaper(is_on: bool) -> bool:
    """Start or stop adopting orphaned descendants. Return whether the system supports it."""
    try:
        import ctypes
    except ImportError:  # Python can be built without it.
        return False
    arguments = map(ctypes.c_ulong, (is_on, 0, 0, 0))
    return _IS_LINUX and ctypes.CDLL(None).prctl(_PR_SET_CHILD_SUBREAPER, *arguments) == 0


class Process(NamedTuple):
    """A row of the process table. `pid` and `start` together identify a process, since pids are reused."""

    pid: int
    parent: int
    group: int
    start: int


def _read_proc(pid: int) -> Process | None:
    try:
        with open(f"/proc/{pid}/stat", "rb", buffering=0) as file:
            fields = file.read().rpartition(b")")[2].split()  # The program's name may contain anything.
        return Process(pid, int(fields[1]), int(fields[2]), int(fields[19]))
    except (OSError, IndexError):
        return None


def _list_proc() -> list[Process]:
    if os.readlink("/proc/self") != str(os.getpid()):
        return []  # This /proc has the pids of another namespace.
    # Zombies are included, because a process whose first thread has exited looks like one.
    return [process for name in os.listdir("/proc") if name.isdigit() and (process := _read_proc(int(name)))]


def _list_ps() -> list[Process]:
    command = ["ps", "-A", "-o", "pid=", "-o", "ppid=", "-o", "pgid=", "-o", "stat=", "-o", "lstart="]
    environment = {"PATH": os.defpath, "LC_ALL": "C", "TZ": "UTC"}
    with subprocess.Popen(command, env=environment, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL) as ps:
        rows = [line.split(None, 4) for line in ps.communicate()[0].decode().splitlines()]
    return [
        Process(int(pid), int(parent), int(group), int(time.mktime(time.strptime(start.strip()))))
        for pid, parent, group, state, start in rows
        if int(pid) != ps.pid and not state.startswith("Z")
    ]


def _send(process: Process, number: int) -> None:
    """Signal a process, unless its pid has passed to another one."""
    with contextlib.suppress(OSError), contextlib.ExitStack() as stack:
        handle = None
        if sys.platform == "linux" and _IS_LINUX:
            with contextlib.suppress(OSError, AttributeError):  # Old kernels and some sandboxes have no pidfds.
                handle = os.pidfd_open(process.pid)
                stack.callback(os.close, handle)
            if (current := _read_proc(process.pid)) is None or current.start != process.start:
                return
            if handle is not None:
                signal.pidfd_send_signal(handle, number)
        if handle is None:
            os.kill(process.pid, number)


class Descendants:
    """The descendants of this process, all of whose children must belong to the command."""

    def __init__(self, is_subreaper: bool, group: int = 0) -> None:
        self.spared = 0
        """The pid of a child that is not part of the command."""
        self._is_subreaper = is_subreaper
        self._group = group
        """The command's process group, or 0 once it has been empty, after which its id may be reused."""
        self._known: set[tuple[int, int]] = set()
        self._has_children = True

    def find(self) -> list[Process]:
        """List them, parents first. This misses those that are forked meanwhile."""
        try:
            table = _list_proc() if _IS_LINUX else _list_ps()
        except (OSError, ValueError):
            return []
        own_pid = os.getpid()
        found: list[Process] = []
        children: dict[int, list[Process]] = {}
        for each in table:
            # Without a subreaper, orphans are only recognized by their group or from an earlier listing.
            is_recognized = 0 < self._group == each.group or (each.pid, each.start) in self._known
            if each.parent == own_pid or (is_recognized and not self._is_subreaper):
                found += [] if each.pid == self.spared else [each]
            else:
                children.setdefault(each.parent, []).append(each)
        for parent in found:
            # A child that is older than its parent had another parent with the same pid.
            found.extend(child for child in children.pop(parent.pid, ()) if child.start >= parent.start)
        self._known = {(each.pid, each.start) for each in found}
        return found

    def reap(self) -> dict[int, int]:
        """Collect the children that have exited, and return their statuses by pid."""
        statuses = {}
        try:
            while (child := os.waitpid(-1, os.WNOHANG))[0]:
                statuses[child[0]] = os.waitstatus_to_exitcode(child[1])
        except ChildProcessError:
            self._has_children = False
        self.signal_group(0)
        return statuses

    def are_gone(self) -> bool:
        """Whether none was left at the last `reap`."""
        return not self._has_children and (self._is_subreaper or not (self.find() or self._group))

    def signal_group(self, number: int) -> None:
        """Signal those in the command's process group."""
        try:
            if self._group:
                os.killpg(self._group, number)
        except OSError:
            self._group = 0

    def signal(self, number: int, *, skip_group: bool = False) -> None:
        """Signal each of them once, and wake those that are suspended so that they can handle it."""
        found = self.find()  # Before the signal makes orphans of them.
        for each_number in (number, signal.SIGCONT):
            if not skip_group:
                self.signal_group(each_number)
            for process in found:
                if process.group != self._group:
                    _send(process, each_number)

    def kill(self) -> None:
        """Send SIGKILL to all. Repeat this until they are gone, since they may be forking."""
        found = self.find()
        self.signal_group(signal.SIGKILL)
        for process in found:
            # A signal to a group also reaches a child that is being forked. A session that a descendant has created
            # holds only descendants, and an unreaped child keeps its group's id from being reused.
            with contextlib.suppress(OSError):
                if process.parent == os.getpid() and os.getsid(process.pid) != os.getsid(0):
                    os.killpg(os.getpgid(process.pid), signal.SIGKILL)
            _send(process, signal.SIGKILL)

    def kill_and_wait(self) -> list[int]:
        """Kill them all, and return the pids of those that survive."""
        deadline = time.monotonic() + _GIVE_UP_S
        while not self.are_gone():
            if time.monotonic() > deadline:
                return [process.pid for process in self.find()]
            self.kill()
            time.sleep(_POLL_S)
            self.reap()
        return []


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

    def receive(self, timeout: float = math.inf) -> list[list[Any]]:
        """Wait for input, a signal or the timeout, and return the messages that have arrived."""
        poll = select.poll()
        for descriptor in (self._wakeup, self.descriptor) if self.is_open else (self._wakeup,):
            poll.register(descriptor, select.POLLIN)
        for descriptor, _ in poll.poll(1000 * min(max(timeout, 0), _SLEEP_S_MAX)):
            try:
                data = os.read(descriptor, 1 << 16)
            except ConnectionError:
                data = b""
            if descriptor == self.descriptor:
                self.is_open = bool(data)
                self._partial += data
        *lines, self._partial = self._partial.split(b"\n")
        return [json.loads(line) for line in lines]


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
        self._kill_at = math.inf
        self._has_expired = False
        self._was_signalled = False
        self._were_all_signalled = False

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
                with _foreground(self._command.pid, self._owner_group):
                    survivors = self._supervise(self._command.pid)
            except BaseException:
                self._descendants.kill_and_wait()
                raise
        self._channel.send("ended", self._status, self._has_expired, survivors)

    def _handle_messages(self, timeout: float) -> None:
        for message in self._channel.receive(timeout):
            match message:
                case ["start", arguments, environment, grace_s]:
                    self._grace_s = grace_s
                    self._start(arguments, environment)
                case ["expire", at]:
                    self._expires_at = at
                case ["signal", number]:
                    self._forward(number)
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
        if number in USER_SIGNALS:
            # These kill a process that does not expect them, so the command's children must not get them.
            if self._command is not None and self._status is None:
                with contextlib.suppress(OSError):
                    os.kill(self._command.pid, number)
            return
        self._was_signalled = True
        if number == signal.SIGHUP:  # It often means "reload", and a process that left the group does not expect it.
            self._descendants.signal_group(number)
        else:
            self._were_all_signalled = True
            self._descendants.signal(number)

    def _stop(self, since: float) -> None:
        if self._kill_at > since + self._grace_s:
            self._kill_at = since + self._grace_s
            self._were_all_signalled = True
            self._descendants.signal(signal.SIGTERM)

    def _supervise(self, pid: int) -> list[int]:
        """Return once the command has ended, with the pids of the descendants that could not be killed."""
        watchdog = _start_watchdog(pid, self._channel.descriptor)
        self._descendants.spared = watchdog.pid
        signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGCHLD])
        give_up_at = math.inf
        while True:
            statuses = self._descendants.reap()
            if self._descendants.spared in statuses:
                self._descendants.spared = 0
            if self._status is None and pid in statuses:
                if self._descendants.spared:  # The group's id may be reused from now on.
                    watchdog.kill()
                    watchdog.communicate()
                    self._descendants.spared = 0
                self._record_exit(statuses[pid])
            now = time.monotonic()
            if self._status is not None:
                if self._kill_at == math.inf or self._descendants.are_gone():
                    return []
                if now >= give_up_at:
                    return [process.pid for process in self._descendants.find()]
            if now >= self._expires_at and not self._has_expired:
                self._has_expired = True
                self._stop(self._expires_at)
            if now >= self._kill_at:
                give_up_at = min(give_up_at, now + _GIVE_UP_S)
                self._descendants.kill()
            if self._kill_at == math.inf:
                self._handle_messages(self._expires_at - time.monotonic())
            else:
                self._handle_messages(_POLL_S if now < give_up_at else _GIVE_UP_S)
            if not self._channel.is_open:
                self._kill_at = 0.0

    def _record_exit(self, status: int) -> None:
        self._status = status
        if self._was_signalled or status < 0:
            self._kill_at = min(self._kill_at, time.monotonic() + EXIT_S)
            if not self._were_all_signalled:  # Ctrl-C on a terminal, for example, reaches only the command's group.
                self._descendants.signal(signal.SIGTERM, skip_group=True)


def _start_watchdog(group: int, channel: int) -> "subprocess.Popen[bytes]":
    """Kill the group if the keeper dies, as it does together with `paxoskv` in ``killall -9 python``.

    The watchdog holds the socket open, so `paxoskv` learns of the keeper's death only after the kill.
    """
    command = ["/bin/sh", "-c", f"read line; kill -s KILL -- -{group} 2>/dev/null"]
    return subprocess.Popen(command, stdin=subprocess.PIPE, stdout=channel, start_new_session=True)


@contextlib.contextmanager
def _foreground(group: int, owner_group: int) -> Iterator[None]:
    """Let the group read the terminal, if `paxoskv` is in its foreground."""
    signal.signal(signal.SIGTTOU, signal.SIG_IGN)
    has_terminal = False
    with contextlib.suppress(OSError):
        if os.tcgetpgrp(_STDIN) == owner_group:
            os.tcsetpgrp(_STDIN, group)
            has_terminal = True
            os.killpg(group, signal.SIGCONT)  # It was stopped if it has already tried to read.
    try:
        yield
    finally:
        with contextlib.suppress(OSError):
            # If `paxoskv` was killed or suspended, its shell has taken the terminal, and must keep it.
            if has_terminal and ((current := os.tcgetpgrp(_STDIN)) == group or not _has_members(current)):
                os.tcsetpgrp(_STDIN, owner_group)


def _has_members(group: int) -> bool:
    try:
        os.killpg(group, 0)
    except OSError as error:
        return not isinstance(error, ProcessLookupError)
    return True


def _main() -> None:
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


if __name__ == "__main__":
    _main()
