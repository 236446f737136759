"""Chooses the replicas to ask first for a read or a page.

Any quorum gives a correct answer, so this affects only cost and latency. The caller asks the other replicas once a
reply is late, and those that answer take the place of the late one.
"""

from collections.abc import Iterable, Sequence
from typing import Final

from paxoskv.core.cluster.quorum import ReplicaSet, is_quorum
from paxoskv.paxos.context import Context

# A reply is late once it takes this many times as long as the last, plus the timeout of a ping.
_LATE_TIMES: Final = 2
# Interval at which all replicas are asked again, so that one that has become faster is found.
_COMPARE_S: Final = 1.0


class FastestQuorum:
    """Remembers which nodes answered the last request for these replica sets."""

    def __init__(self, context: Context, groups: Sequence[ReplicaSet]) -> None:
        self._context = context
        self._groups = groups
        self._nodes: list[int] = []
        """Fastest first."""
        self._minimal: list[int] = []
        """The quorum among `_nodes`, once it has been computed."""
        self._sent_at = self._took_s = 0.0
        self._compare_at = context.now + _COMPARE_S

    def record_answers(self, nodes: Iterable[int], sent_at: float) -> None:
        """Note the nodes that have completed a request, in the order of their replies."""
        if sent_at < self._sent_at:
            return  # A faster quorum has overtaken this one.
        answered, self._sent_at, self._took_s = list(nodes), sent_at, self._context.now - sent_at
        if answered != self._nodes:
            self._nodes, self._minimal = answered, []

    def choose(self) -> list[int]:
        """Return a minimal quorum to ask, or no nodes if all should be asked."""
        context = self._context
        nodes = [node for node in self._nodes if node == context.node or node in context.up]
        if self._minimal and nodes == self._nodes and context.now < self._compare_at:
            return self._minimal
        if self._compare_at <= context.now or not self._is_quorum(nodes):
            self._compare_at = context.now + _COMPARE_S
            return []
        for slowest in nodes[::-1]:
            others = [node for node in nodes if node != slowest]
            if slowest != context.node and self._is_quorum(others):
                nodes = others
        self._minimal = nodes
        return nodes

    def late_at(self) -> float:
        """Return when to ask the other replicas about a request that is sent now."""
        context, timing = self._context, self._context.timing
        return context.now + context.timeout(min(timing.ping_timeout_s + _LATE_TIMES * self._took_s, timing.resend_s))

    def _is_quorum(self, nodes: Sequence[int]) -> bool:
        return all([is_quorum(group, nodes) for group in self._groups])
