"""What real and simulated clusters have in common."""

import abc
import contextlib
import os
from collections.abc import Iterator
from typing import Any, Final

from paxoskv.client.client import Client, connect
from paxoskv.client.nodes.credentials import CA_VARIABLE, PASSWORD_VARIABLE, USER_VARIABLE
from paxoskv.client.nodes.endpoints import ENDPOINTS_VARIABLE

_NODES_MAX: Final = 9


class Cluster(abc.ABC):
    """A cluster under a test's control. A test that uses only this class runs on real and simulated clusters.

    Nodes are numbered from 1. The methods raise `ValueError` for any other number.

    Attributes:
        endpoints: The client address of each node, in order.
    """

    endpoints: list[str]

    def connect(self, **options: Any) -> Client:
        """Create an asyncio client of this cluster.

        Args:
            **options: The keyword arguments of `paxoskv.connect`.
        """
        return connect(self.endpoints, **options)

    def kill(self, *nodes: int) -> None:
        """Kill nodes, as SIGKILL does. They keep their data.

        Args:
            *nodes: One or more node numbers.
        """
        for each in self._checked(*nodes):
            self._kill(each)

    def restart(self, *nodes: int) -> None:
        """Start nodes again, after killing those that still run. On a real cluster, this blocks until they listen.

        Args:
            *nodes: One or more node numbers.
        """
        self.kill(*nodes)
        self._start(self._checked(*nodes))

    def pause(self, *nodes: int) -> None:
        """Suspend nodes, as SIGSTOP does. Their connections stay open.

        Args:
            *nodes: One or more node numbers.
        """
        for each in self._checked(*nodes):
            self._set_paused(each, True)

    def resume(self, *nodes: int) -> None:
        """Let paused nodes continue.

        Args:
            *nodes: One or more node numbers.
        """
        for each in self._checked(*nodes):
            self._set_paused(each, False)

    def isolate(self, *nodes: int) -> None:
        """Cut each of these nodes off from all other nodes, until `heal()`. Clients still reach them.

        Args:
            *nodes: One or more node numbers.
        """
        for each in self._checked(*nodes):
            self._isolate(each)

    @abc.abstractmethod
    def heal(self) -> None:
        """Reconnect, resume and start all nodes. In the simulator, this also ends the random faults for good."""

    @abc.abstractmethod
    def logs(self) -> str:
        """Return what the nodes have logged during this test."""

    @abc.abstractmethod
    def _kill(self, node: int) -> None: ...

    @abc.abstractmethod
    def _start(self, nodes: list[int]) -> None: ...

    @abc.abstractmethod
    def _set_paused(self, node: int, is_paused: bool) -> None: ...

    @abc.abstractmethod
    def _isolate(self, node: int) -> None: ...

    def _checked(self, *nodes: int) -> list[int]:
        if not nodes:
            raise ValueError("give the number of at least one node")
        for node in nodes:
            if type(node) is not int or not 1 <= node <= len(self.endpoints):
                raise ValueError(f"there is no node {node!r}; the nodes are numbered from 1 to {len(self.endpoints)}")
        return list(dict.fromkeys(nodes))


def check_settings(mode: str, nodes: int) -> None:
    """Raise ValueError unless a test cluster can have these settings."""
    if mode not in ("paxos", "raft"):
        raise ValueError(f'mode is "paxos" or "raft", not {mode!r}')
    if type(nodes) is not int or not 1 <= nodes <= _NODES_MAX:
        raise ValueError(f"nodes is a whole number from 1 to {_NODES_MAX}, not {nodes!r}")


@contextlib.contextmanager
def as_default(cluster: Cluster) -> Iterator[None]:
    """Point the environment at this cluster, and hide the credentials of any other."""
    names = (ENDPOINTS_VARIABLE, USER_VARIABLE, PASSWORD_VARIABLE, CA_VARIABLE)
    saved = {name: os.environ.pop(name) for name in names if name in os.environ}
    os.environ[ENDPOINTS_VARIABLE] = ",".join(cluster.endpoints)
    try:
        yield
    finally:
        for name in names:
            os.environ.pop(name, None)
        os.environ.update(saved)
