"""A pytest plugin that forks the nodes of a `LocalCluster` from a process that has already imported the server.

This saves most of a node's start-up time. A forked node is an ordinary child of the test process, but it shares its
hash seed with the others, and skips the interpreter's start. A node therefore starts as it does for users if:

- its test has the marker `real_start`, as tests of start-up and signals do, or pytest runs with `--real-start`;
- the test has changed something that a process inherits, such as the environment or a resource limit; or
- the system is not Linux.
"""

import contextlib
import ctypes
import gc
import importlib
import json
import os
import resource
import runpy
import socket
import subprocess
import sys
import threading

_PRELOADED = ("cli.cluster.serve", "server.lifecycle.process", "server.auth.tls")
_PRELOADED += ("server.monitoring.http", "server.clients.http_api")
_SERVE = [sys.executable, "-m", "paxoskv", "serve"]
_LIMITS = [getattr(resource, name) for name in dir(resource) if name.startswith("RLIMIT_")]
_PR_SET_CHILD_SUBREAPER = 36
_REQUEST_BYTES_MAX = 1 << 16


def _inherited_state(environment):
    """Return what a new child would inherit. A forked node has the fork server's state instead."""
    with open("/proc/thread-self/status") as status:
        masks = [line for line in status if line.startswith(("Umask", "Uid", "SigBlk", "SigIgn", "Cpus_allowed"))]
    return {**environment, "PYTEST_CURRENT_TEST": ""}, masks, [*map(resource.getrlimit, _LIMITS)]


@contextlib.contextmanager
def _adopting_orphans():
    """Become the parent of orphaned descendants. This is temporary, because nothing would reap those of other tests."""
    prctl = ctypes.CDLL(None).prctl
    assert prctl(_PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0) == 0
    try:
        yield
    finally:
        prctl(_PR_SET_CHILD_SUBREAPER, 0, 0, 0, 0)


class ForkServer:
    """The test process's end. The server starts with the first node, and exits when its channel closes."""

    def __init__(self):
        self.is_enabled = False
        self._state = self._process = self._channel = None
        self._lock = threading.Lock()
        self._owner = os.getpid()

    def pytest_collection_finish(self):
        self._state = _inherited_state(os.environ)

    def pytest_runtest_protocol(self, item):
        self.is_enabled = not item.get_closest_marker("real_start")

    def pytest_unconfigure(self):
        if self._process is not None:
            self._channel.close()
            self._process.wait()

    def can_fork(self, command, environment):
        is_node = isinstance(command, list) and [each for each in command if each != "-P"][:4] == _SERVE
        is_usable = self.is_enabled and os.getpid() == self._owner
        return is_usable and is_node and _inherited_state(environment or {}) == self._state

    def fork(self, command, streams):
        """Start a node with these standard streams, and return its pid."""
        request = {"arguments": command[command.index("paxoskv") + 1 :], "cwd": os.getcwd()}
        with self._lock:
            if self._process is None:
                self._start()
            with _adopting_orphans():
                socket.send_fds(self._channel, [json.dumps(request, default=str).encode()], streams)
                reply = self._channel.recv(32)
        assert reply, "the fork server has exited; run pytest with --real-start to see why a node cannot start"
        return int(reply)

    def _start(self):
        self._channel, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
        root = os.path.dirname(importlib.import_module("paxoskv").__path__[0])
        with theirs:
            self._process = subprocess.Popen(
                [sys.executable, "-P", __file__, root, str(theirs.fileno())],
                pass_fds=[theirs.fileno()],
                stdin=subprocess.DEVNULL,
                stdout=subprocess.DEVNULL,
                env=self._state[0],
                start_new_session=True,
            )
        self._channel.recv(32)


def pytest_addoption(parser):
    parser.addoption("--real-start", action="store_true", help="Start every node in a new interpreter.")


def pytest_configure(config):
    config.addinivalue_line("markers", "real_start: tests start-up or signals, so its nodes are not forked")
    if sys.platform != "linux" or config.getoption("real_start"):
        return
    server = ForkServer()
    config.pluginmanager.register(server)

    execute = subprocess.Popen._execute_child

    def fork_or_execute(process, command, executable, preexec, close, passed, cwd, environment, *rest):
        stdin, _, _, stdout, _, stderr = pipes = rest[3:9]
        streams, has_own_session = (stdin, stdout, stderr), rest[-2]
        is_plain = has_own_session is True and not (executable or preexec or passed or cwd or -1 in streams)
        if is_plain and server.can_fork(command, environment):
            sys.audit("subprocess.Popen", executable, command, cwd, environment)
            process.pid, process._child_created = server.fork(command, streams), True
            process._close_pipe_fds(*pipes)
        else:
            execute(process, command, executable, preexec, close, passed, cwd, environment, *rest)

    subprocess.Popen._execute_child = fork_or_execute


def _serve(channel):
    """Fork a process for each request. Returns the request and its streams in that process, and exits in this one."""
    channel.send(b"ready")
    while True:
        request, streams, _, _ = socket.recv_fds(channel, _REQUEST_BYTES_MAX, 3)
        if not request:
            os._exit(0)
        reading, writing = os.pipe()
        if not (middle := os.fork()):
            if os.fork():
                os._exit(0)  # The test process adopts the orphan, so that `Popen` can wait for it.
            os.setsid()
            os.write(writing, b"%d" % os.getpid())
            os.close(reading)
            os.close(writing)
            return json.loads(request), streams
        for descriptor in (writing, *streams):
            os.close(descriptor)
        os.waitpid(middle, 0)
        with open(reading, "rb") as pid:
            channel.send(pid.read())


def _main(root, descriptor):
    sys.path.insert(0, root)
    for name in _PRELOADED:
        importlib.import_module(f"paxoskv.{name}")
    gc.freeze()
    with socket.socket(fileno=int(descriptor)) as channel:
        request, streams = _serve(channel)
    for number, stream in enumerate(streams):
        os.dup2(stream, number)
        os.close(stream)
    os.chdir(request["cwd"])
    sys.argv[1:] = request["arguments"]
    runpy.run_module("paxoskv", run_name="__main__", alter_sys=True)


if __name__ == "__main__":
    _main(*sys.argv[1:])
