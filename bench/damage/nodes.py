"""Node processes with shortened pauses, which are restarted as the systemd unit restarts them.

They are forked from a process that has already imported the server, which saves most of the cost of a start.
"""

import asyncio
import contextlib
import gc
import importlib
import multiprocessing
import os
import signal
import sys
from collections.abc import Sequence
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any, Final

from paxoskv import cli
from paxoskv.server.config import ClusterConfig
from paxoskv.server.lifecycle.run import EXIT_LOST_VOTES

SHORTENED: Final[dict[str, Any]] = {
    "server.scrubber:INTERVAL_S": 1.0,
    "server.scrubber:PAUSE_S": 0.02,
    "server.checkpointer:INTERVAL_S": 0.6,
    "server.checkpointer:REST_S": 0.3,
    "server.lifecycle.run:REVIEW_S_MIN": 1.0,
    "storage.rereading:PAUSES_S": (0.01, 0.02),
    "storage.database.write_queue:CHECKPOINT_FRAMES": 50,
    "storage.journal.journal:EXTENT_BYTES": 1280 << 10,
    "storage.journal.journal:EXTENTS": 3,
    "storage.sqlite:WAL_EXTENT_BYTES": 512 << 10,
}
"""The constants that each node replaces before it starts."""
_RESTART_S: Final = 0.1
_POLL_S: Final = 0.002

_FORKS: Final = multiprocessing.get_context("forkserver")
_PRELOADED: Final = ("cli.cluster.serve", "server.lifecycle.process", "server.auth.tls")
_FORKS.set_forkserver_preload(
    ["bench.damage.trial", "uvloop", "encodings.idna", *[f"paxoskv.{name}" for name in _PRELOADED]]
)


def _serve(arguments: list[str], log_path: Path, stdin: Connection) -> None:
    gc.freeze()  # A collection would copy every inherited page.
    os.setsid()  # Ctrl-C is for the supervisor.
    os.dup2(stdin.fileno(), 0)
    with log_path.open("ab") as log:
        os.dup2(log.fileno(), 1)
        os.dup2(log.fileno(), 2)
    for name, value in SHORTENED.items():
        module_name, constant = name.split(":")
        module = importlib.import_module(f"paxoskv.{module_name}")
        assert hasattr(module, constant), f"{name} no longer exists"
        setattr(module, constant, value)
    for name in [name for name in os.environ if name.startswith("PAXOSKV_") and name != "PAXOSKV_IO_URING"]:
        del os.environ[name]
    os.environ["PAXOSKV_FOUND_AT_ONCE"] = "1"
    with open(0, closefd=False) as sys.stdin:  # multiprocessing has replaced it with the null device.
        cli.main(arguments, prog_name="paxoskv")


class Node:
    """One entry of cluster.toml, whatever id its directory has by now."""

    def __init__(self, config: ClusterConfig, number: int, options: Sequence[str]) -> None:
        self.number = number
        self.directory = config.node(number).data
        self.log_path = config.path.with_name(f"node-{number}.log")
        self.is_refused = False
        """Whether the node has exited with the code after which no supervisor restarts it."""
        self.failures = 0
        """How often it has exited without being asked to."""
        self._arguments = ["serve", "--config", str(config.path), "--node", str(number), "--stop-with-stdin", *options]
        self._supervising: asyncio.Task[None] | None = None
        self._is_wanted = False

    def start(self) -> None:
        """Run the node until `stop`, unless it needs a person."""
        if not self.is_refused:
            self._is_wanted = True
            self._fork()
            self._supervising = asyncio.create_task(self._supervise())

    def _fork(self) -> None:
        # The pipe ends the node if this process is killed.
        stdin, self._lifeline = _FORKS.Pipe(duplex=False)
        with stdin:
            self._process = _FORKS.Process(target=_serve, args=(self._arguments, self.log_path, stdin))
            self._process.start()

    async def _supervise(self) -> None:
        while True:
            code = await self._wait_for_exit()
            self._lifeline.close()
            self.is_refused = code == EXIT_LOST_VOTES
            self.failures += self._is_wanted or code > 0
            if self._is_wanted and not self.is_refused:
                await asyncio.sleep(_RESTART_S)
            if not self._is_wanted or self.is_refused:
                return
            self._fork()

    async def _wait_for_exit(self) -> int:
        loop, exited = asyncio.get_running_loop(), asyncio.Event()
        loop.add_reader(self._process.sentinel, exited.set)
        await exited.wait()
        loop.remove_reader(self._process.sentinel)
        self._process.join()
        return self._process.exitcode

    def send(self, number: signal.Signals) -> None:
        """Send a signal, if the node is running."""
        if self._supervising is not None and not self._lifeline.closed:
            with contextlib.suppress(ProcessLookupError):
                os.kill(self._process.pid, number)

    async def stop(self, number: signal.Signals) -> None:
        """End the node with a signal, and wait for its exit."""
        self._is_wanted = False
        self.send(number)
        if self._supervising is not None:
            await asyncio.shield(self._supervising)

    async def freeze(self) -> None:
        """Stop every thread of the node, so that its files hold still until SIGCONT."""
        self.send(signal.SIGSTOP)
        while not _is_frozen(self._process.pid):  # noqa: ASYNC110
            await asyncio.sleep(_POLL_S)


def _is_frozen(pid: int) -> bool:
    return all([_read_state(thread) in "TZX" for thread in Path(f"/proc/{pid}/task").iterdir()])


def _read_state(thread: Path) -> str:
    try:
        return (thread / "stat").read_text().rpartition(")")[2].split()[0]
    except FileNotFoundError, ProcessLookupError:
        return "X"
