"""The parameters of a verification."""

from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from paxoskv.tools.verify import nemesis

_FOREIGN_PREFIX: Final = b"paxoskv-verify/"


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

    @property
    def prefix(self) -> bytes:
        """The prefix of all keys. An external cluster gets a separate key range."""
        return _FOREIGN_PREFIX if self.endpoints else b""
