"""Checks that neither transactions nor plain writes starve in a healthy cluster."""

from typing import Final

from paxoskv.core import transaction
from paxoskv.core.transaction import Action
from paxoskv.sim.engine import transaction_calls
from paxoskv.sim.engine.call import OK, Call
from paxoskv.sim.engine.caller import Caller
from paxoskv.sim.engine.parameters import Configuration
from paxoskv.sim.engine.timeline import Timeline
from paxoskv.sim.workload import Request, Workload

_PAUSE_S_MAX: Final = 0.1


class Contention:
    """Two clients repeat a transaction on the same keys, and one a plain write, until each has succeeded once."""

    def __init__(
        self, timeline: Timeline, configuration: Configuration, caller: Caller, workload: Workload, timeout_s: float
    ) -> None:
        self._timeline = timeline
        self._caller = caller
        self._workload = workload
        self._timeout_s = timeout_s
        self._rng = configuration.new_rng("contention")
        self._keys = self._rng.sample(workload.keys, min(2, len(workload.keys)))
        self._clients: dict[Call, int] = {}
        """The client of each pending call."""
        self._unserved = {0: "a transaction", 1: "a transaction", 2: "a plain write"}

    def run(self, nodes: list[int], limit_s: float) -> str:
        """Describe a client that has had no success within the limit, or return an empty string."""
        previous, self._caller.on_completed = self._caller.on_completed, self._on_completed
        nodes = self._rng.sample(nodes, len(nodes))
        for client in self._unserved:
            self._issue(client, nodes[client % len(nodes)])
        self._timeline.run(self._timeline.now + limit_s, lambda: not self._unserved)
        for client, request in self._unserved.items():
            return f"{request} through node {nodes[client % len(nodes)]} had no success in {limit_s:.0f} s"
        self._timeline.run(
            self._timeline.now + (self._timeout_s + 1 if self._clients else 0), lambda: not self._clients
        )
        self._caller.on_completed = previous
        return ""

    def _draw(self, client: int) -> Request:
        if client == 2:
            return self._workload.write(self._keys[0])
        actions = [Action(*self._workload.write(key)) for key in self._keys]
        return transaction_calls.encode(transaction.Request(actions))

    def _issue(self, client: int, node: int) -> None:
        if self._unserved:
            call = self._caller.issue(self._caller.new_process(0), node, self._draw(client), self._timeout_s, False)
            self._clients[call] = client

    def _on_completed(self, call: Call) -> None:
        client = self._clients.pop(call)
        if call.outcome == OK:
            self._unserved.pop(client, None)
        # A node with tiny limits rejects concurrent calls, and one that lags in Raft rejects all.
        pause_s = 0.0 if call.outcome == OK else self._rng.uniform(0, _PAUSE_S_MAX)
        self._timeline.after(pause_s, self._issue, client, call.node)
