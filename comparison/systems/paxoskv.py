"""Variants of paxoskv's two modes."""

import subprocess
import sys
from collections.abc import Sequence
from typing import Any, Final

from comparison.install import REPOSITORY
from paxoskv.tools.compare.load import Load
from paxoskv.tools.compare.modes import Leaderless, Mode, Raft, Spread
from paxoskv.tools.compare.processes import Missing, output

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
        command = super().load_command(load, numbers)
        return [*command, "--route", "any"] if load.driver in ("generator", "client") else command


class _Compiled(Mode):
    """The mypyc build."""

    # -P selects the installed build over the sources in the working directory.
    program = (str(REPOSITORY / ".venv-compiled" / "bin" / "python"), "-P", "-m", "paxoskv")
    build = "compiled"
    scenarios = frozenset()  # The build takes several minutes.
    quick = False

    def install(self) -> dict[str, str]:
        print("updating the compiled build ...", file=sys.stderr)
        done = subprocess.run(
            ["make", "--no-print-directory", "compiled", f"PYTHON={sys.executable}"],
            cwd=REPOSITORY,
            capture_output=True,
            text=True,
            check=False,
        )
        if done.returncode:
            raise Missing(f"the compiled build could not be made: {(done.stdout + done.stderr).strip()[-300:]}")
        if output([self.program[0], "-P", "-c", _PRINT_BUILD]).strip() != self.build:
            raise Missing(f"{self.program[0]} imports the interpreted sources; unset PYTHONPATH")
        return super().install()


class CompiledLeaderless(_Compiled, Leaderless):
    name = "leaderless-compiled"
    title = "Paxos mode, compiled"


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
