"""The parameters of a verification."""

from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from paxoskv.tools.verify import nemesis
from paxoskv.tools.verify.fault_commands import FaultCommand


@dataclass(slots=True)
class Plan:
    """The parameters of a verification run."""

    out: Path
    nodes: int = 3
    mode: str = "paxos"
    duration_s: float = 30.0
    clients: int = 24
    keys: int = 8
    workload: str = "mixed"
    faults: Sequence[str] = nemesis.FAULTS
    seed: int = 1
    endpoints: Sequence[str] = ()
    """Addresses of an external cluster. If empty, a local cluster is started."""
    base_port: int | None = None
    trace: bool = False
    """Whether the nodes write traces, to be merged into one."""
    replicas: int | None = None
    locks: bool = True
    """Whether further clients compete for a lock and a semaphore."""
    transactions: bool = False
    """Whether the clients run the list-append and bank workloads in place of `workload`."""
    prefix: bytes = b""
    """The prefix of all keys. In an external cluster it is unique to the run, and its keys are deleted afterwards."""
    rate: float = 0.0
    """The most calls that all clients together begin per second, or 0 for no limit."""
    fault_commands: Sequence[FaultCommand] = ()
    fault_duration_s: float = 5.0
    """How long each of `fault_commands` lasts, and the pause after it."""
    fault_timeout_s: float = 60.0
