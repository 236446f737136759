"""Variants of paxoskv's two modes."""

import functools
import subprocess
import sys
from collections.abc import Sequence
from dataclasses import replace
from typing import Any, Final

from comparison.install import REPOSITORY, go_driver, go_load_command
from paxoskv.runtime.child import Child
from paxoskv.tools.compare import processes
from paxoskv.tools.compare.load import Load
from paxoskv.tools.compare.modes import Leaderless, Mode, Raft, Spread
from paxoskv.tools.compare.processes import Missing, output
from paxoskv.tools.compare.system import Layout

_GATEWAY_READY_S_MAX: Final = 60.0
_PRINT_BUILD: Final = "from paxoskv.core.build import BUILD; print(BUILD)"


class ThreadedLeaderless(Leaderless):
    """The journal is written by a thread, as in containers that block io_uring."""

    name = "leaderless-threaded"
    title = "Paxos mode, no io_uring"
    environment = {"PAXOSKV_IO_URING": "0"}
    scenarios = frozenset({"clients"})
    quick = False


class SpreadLeaderless(Spread):
    """The other routing setting, measured only on request."""

    scenarios = frozenset()
    quick = False


class SpreadRaft(Raft):
    """Clients are divided among all nodes with `prefer`. Followers forward writes, and spare the leader the replies."""

    name = "raft-spread"
    title = "Raft mode, all nodes"
    scenarios = frozenset()
    quick = False

    def configuration(self) -> dict[str, Any]:
        return super().configuration() | {"route": "any"}

    def load_command(self, load: Load, numbers: Sequence[int]) -> list[str]:
        return super().load_command(replace(load, through_all_nodes=load.driver in ("generator", "client")), numbers)


@functools.cache
def _update_compiled_build() -> None:
    """Build once for all the variants. Raises Missing."""
    print("updating the compiled build ...", file=sys.stderr)
    command = ["make", "--no-print-directory", "compiled", f"PYTHON={sys.executable}"]
    done = subprocess.run(command, cwd=REPOSITORY, capture_output=True, text=True, check=False)
    if done.returncode:
        raise Missing(f"the compiled build could not be made: {(done.stdout + done.stderr).strip()[-300:]}")


class _Compiled(Mode):
    """The mypyc build."""

    # -P selects the installed build over the sources in the working directory.
    program = (str(REPOSITORY / ".venv-compiled" / "bin" / "python"), "-P", "-m", "paxoskv")
    build = "compiled"
    scenarios = frozenset()  # The build takes several minutes.
    quick = False

    def install(self) -> dict[str, str]:
        _update_compiled_build()
        if output([self.program[0], "-P", "-c", _PRINT_BUILD]).strip() != self.build:
            raise Missing(f"{self.program[0]} imports the interpreted sources; unset PYTHONPATH")
        return super().install()


class CompiledLeaderless(_Compiled, Leaderless):
    name = "leaderless-compiled"
    title = "Paxos mode, compiled"


class CompiledGateway(CompiledLeaderless):
    """A stock Redis client, which never retries, calls a gateway on its own host."""

    name = "leaderless-gateway-compiled"
    title = "Paxos mode, gateway, compiled"
    client = "redigo (Go), through `paxoskv gateway`"
    lacks = frozenset({"scan", "transaction"})
    _gateway: Child | None = None

    def install(self) -> dict[str, str]:
        return super().install() | {"go": go_driver()}

    def start(self, layout: Layout) -> None:
        super().start(layout)
        [self._port] = layout.free_ports(1)
        options = ["--endpoints", self.endpoints(self.numbers()), "--listen-redis", f"127.0.0.1:{self._port}"]
        command = processes.tied_to_parent([*self.program, "gateway", *options])
        self._gateway = Child(command, layout.folders[0].parent / "gateway.log", processes.environment())
        if failure := self._gateway.wait_until(lambda: processes.answers_redis(self._port), _GATEWAY_READY_S_MAX):
            self.stop()
            raise Missing(f"{self.name}: the gateway {failure}")

    def stop(self) -> None:
        if self._gateway is not None:
            self._gateway.kill()
        super().stop()

    def load_command(self, load: Load, numbers: Sequence[int]) -> list[str]:
        return go_load_command("redis", load, [f"127.0.0.1:{self._port}"])


class CompiledRaft(_Compiled, Raft):
    name = "raft-compiled"
    title = "Raft mode, compiled"


class CompiledSpread(_Compiled, Spread):
    name = "leaderless-spread-compiled"
    title = "Paxos mode, spread, compiled"


class CompiledSpreadRaft(_Compiled, SpreadRaft):
    name = "raft-spread-compiled"
    title = "Raft mode, all nodes, compiled"


class CompiledFollowerRaft(_Compiled, SpreadRaft):
    """The leader, which is the busiest node, serves no client."""

    name = "raft-followers-compiled"
    title = "Raft mode, followers, compiled"

    def load_command(self, load: Load, numbers: Sequence[int]) -> list[str]:
        leader = self.require_leader()
        return super().load_command(load, [number for number in numbers if number != leader] or numbers)
