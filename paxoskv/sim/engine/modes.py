"""Registry of the engines that the simulator can run."""

from collections.abc import Callable, Mapping

from paxoskv.sim.engine import paxos, raft
from paxoskv.sim.engine.mode import Mode

_MODES: Mapping[str, Callable[[], Mode]] = {"paxos": paxos.mode, "raft": raft.mode}


def mode_of(name: str) -> Mode:
    """Return a new engine adapter for one simulation run."""
    return _MODES[name]()
