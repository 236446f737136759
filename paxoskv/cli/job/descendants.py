"""Finds and signals the descendants of a command. The keeper imports this, so it uses only the standard library.

On Linux the caller is a child subreaper. Orphans then become its children, so no descendant can leave its tree, and
none is left once it has no children. Elsewhere it knows the command's process group, and what `ps` links to it.
"""

import contextlib
import ctypes
import os
import signal
import subprocess
import sys
import time
from typing import Final, NamedTuple

GIVE_UP_S: Final = 5.0
"""How long to wait after SIGKILL. A process survives it if it belongs to another user, or is stuck in the kernel."""
POLL_S: Final = 0.01

_IS_LINUX: Final = sys.platform == "linux"
_PR_SET_CHILD_SUBREAPER: Final = 36


def set_subreaper(is_on: bool) -> bool:
    """Start or stop adopting orphaned descendants. Return whether the system supports it."""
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
    except OSError, IndexError:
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


def _is_daemon(process: Process) -> bool:
    try:
        return os.getsid(process.pid) != os.getsid(0)
    except OSError:
        return False


class Descendants:
    """The descendants of this process, all of whose children must belong to the command."""

    def __init__(self, is_subreaper: bool, group: int = 0) -> None:
        self.helpers: set[int] = set()
        """The pids of unreaped children that are not part of the command."""
        self.spares_daemons = False
        """Whether to leave out the processes in other sessions."""
        self._is_subreaper = is_subreaper
        self._group = group
        """The command's process group, or 0 once it has been empty, after which its id may be reused."""
        self._known: set[tuple[int, int]] = set()
        self._terminated: set[tuple[int, int]] = set()
        self._has_children = True

    def find(self) -> list[Process]:
        """List them, parents first. This misses those that are forked meanwhile."""
        try:
            table = _list_proc() if _IS_LINUX else _list_ps()
        except OSError, ValueError:
            return []
        own_pid = os.getpid()
        found: list[Process] = []
        children: dict[int, list[Process]] = {}
        for each in table:
            # Without a subreaper, orphans are only recognized by their group or from an earlier listing.
            is_recognized = 0 < self._group == each.group or (each.pid, each.start) in self._known
            if each.parent == own_pid or (is_recognized and not self._is_subreaper):
                found += [] if each.pid in self.helpers else [each]
            else:
                children.setdefault(each.parent, []).append(each)
        for parent in found:
            # A child that is older than its parent had another parent with the same pid.
            found.extend(child for child in children.pop(parent.pid, ()) if child.start >= parent.start)
        self._known = {(each.pid, each.start) for each in found}
        return [each for each in found if not (self.spares_daemons and _is_daemon(each))]

    def reap(self) -> dict[int, int]:
        """Collect the children that have exited, and return their statuses by pid."""
        statuses = {}
        try:
            while (child := os.waitpid(-1, os.WNOHANG))[0]:
                statuses[child[0]] = os.waitstatus_to_exitcode(child[1])
        except ChildProcessError:
            self._has_children = False
        self.helpers -= statuses.keys()
        self.signal_group(0)
        return statuses

    def are_gone(self) -> bool:
        """Whether none was left at the last `reap`."""
        if self._is_subreaper and not self._has_children:
            return True
        if self._has_children and not self.spares_daemons:
            return False
        return not (self._group or self.find())

    def is_group_gone(self) -> bool:
        """Whether the command's process group was empty at the last `reap`."""
        return not self._group

    def signal_group(self, number: int) -> None:
        """Signal those in the command's process group."""
        try:
            if self._group:
                os.killpg(self._group, number)
        except OSError:
            self._group = 0

    def interrupt_group(self, number: int) -> None:
        """Signal the command's process group, and wake those that are suspended so that they can handle it."""
        if not self._is_subreaper:
            self.find()  # Before the signal makes orphans of the others.
        self.signal_group(number)
        self.signal_group(signal.SIGCONT)

    def terminate_others(self) -> None:
        """Send SIGTERM to those outside the command's process group, and wake them.

        A process that has had it is spared, and so are its children, since another would cut its clean-up short.
        """
        spared: set[int] = set()
        others = []
        for process in self.find():
            if (process.pid, process.start) in self._terminated or process.parent in spared:
                spared.add(process.pid)
            elif process.group != self._group:
                others.append(process)
        self._terminated.update([(process.pid, process.start) for process in others])
        for number in (signal.SIGTERM, signal.SIGCONT):
            for process in others:
                _send(process, number)

    def kill(self) -> None:
        """Send SIGKILL to all. Repeat this until they are gone, since they may be forking."""
        found = self.find()
        self.signal_group(signal.SIGKILL)
        for process in found:
            # A signal to a group also reaches a child that is being forked. A session that a descendant has created
            # holds only descendants, and an unreaped child keeps its group's id from being reused.
            with contextlib.suppress(OSError):
                if process.parent == os.getpid() and _is_daemon(process):
                    os.killpg(os.getpgid(process.pid), signal.SIGKILL)
            _send(process, signal.SIGKILL)

    def kill_and_wait(self) -> list[int]:
        """Kill them all, and return the pids of those that survive."""
        deadline = time.monotonic() + GIVE_UP_S
        while not self.are_gone():
            if time.monotonic() > deadline:
                return [process.pid for process in self.find()]
            self.kill()
            time.sleep(POLL_S)
            self.reap()
        return []
