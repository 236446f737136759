"""Variants of paxoskv's two modes."""

import subprocess
import sys

from comparison.install import REPOSITORY
from paxoskv.tools.compare.modes import Leaderless, Mode, Raft, Spread
from paxoskv.tools.compare.processes import Missing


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
        return super().install()


class CompiledLeaderless(_Compiled, Leaderless):
    name = "leaderless-compiled"
    title = "Paxos mode, compiled"


class CompiledRaft(_Compiled, Raft):
    name = "raft-compiled"
    title = "Raft mode, compiled"
