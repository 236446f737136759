"""Checks that neither transactions nor plain writes starve in a healthy cluster."""

from typing import Final

from paxoskv.core import transaction
from paxoskv.core.transaction import Action
from paxoskv.sim.engine import transaction_calls
from paxoskv.sim.engine.call import OK, RecordedCall
from paxoskv.sim.engine.carrier import CallCarrier
from paxoskv.sim.engine.parameters import Configuration
from paxoskv.sim.engine.timeline import Timeline
from paxoskv.sim.workload import Request, Workload

_REQUESTS: Final = ("a transaction", "a transaction", "a plain write")
# After slow disks, an engine may need seconds for each of a transaction's five rounds.
_TIMEOUT_S_MIN: Final = 25.0
_TIMEOUT_ROUNDS: Final = 200
_PAUSE_S_MAX: Final = 0.2
_SHORT_LOG_BYTES: Final = 2000


class Contention:
    """Two clients repeat a transaction on the same keys, and one a plain write, until each has had an answer.

    No call may last until its timeout. An earlier error is allowed, since a node with tiny limits rejects concurrent
    calls and one that lags in Raft rejects all. Such a client must succeed once the others have stopped.
    """

    def __init__(
        self, timeline: Timeline, configuration: Configuration, carrier: CallCarrier, workload: Workload, replicas: int
    ) -> None:
        self._timeline = timeline
        self._carrier = carrier
        self._workload = workload
        self._timeout_s = max(_TIMEOUT_S_MIN, _TIMEOUT_ROUNDS * configuration.round_s)
        self._may_time_out = 0 < configuration.log_bytes <= _SHORT_LOG_BYTES
        """Under load, a follower behind a tiny Raft log gets only snapshots, which lose its results."""
        is_evicted_at_once = replicas == 1 and configuration.cache_bytes == 1
        self._think_s = configuration.round_s if is_evicted_at_once else 0.0
        """A sole replica that caches nothing writes each time under a new ballot, without using the network. Its
        clients must pause, or no other node could learn a ballot in time to forward to it or to exceed it."""
        self._rng = configuration.new_rng("contention")
        self._keys = self._rng.sample(workload.keys, min(2, len(workload.keys)))
        self._clients: dict[RecordedCall, int] = {}
        """The client of each pending call."""
        self._unanswered = set(range(len(_REQUESTS)))
        self._unserved = set(self._unanswered)
        self._starved = ""

    def run(self, nodes: list[int], limit_s: float) -> str:
        """Describe a client that has starved or has had no success within the limit, or return an empty string."""
        previous, self._carrier.on_completed = self._carrier.on_completed, self._on_completed
        nodes = self._rng.sample(nodes, len(nodes)) * len(_REQUESTS)
        for client in range(len(_REQUESTS)):
            self._issue(client, nodes[client])
        self._timeline.run(self._timeline.now + limit_s, self._has_ended)
        self._carrier.on_completed = previous
        if self._starved or not self._unserved:
            return self._starved
        client = min(self._unserved)
        return f"{_REQUESTS[client]} through node {nodes[client]} had no success in {limit_s:.0f} s"

    def _has_ended(self) -> bool:
        return bool(self._starved) or not (self._unserved or self._clients)

    def _draw(self, client: int) -> Request:
        if client == len(_REQUESTS) - 1:
            return self._workload.write(self._keys[0])
        actions = [Action(*self._workload.write(key)) for key in self._keys]
        return transaction_calls.encode(transaction.Request(actions))

    def _issue(self, client: int, node: int) -> None:
        if self._unanswered or client in self._unserved:
            process = self._carrier.new_process(0)
            call = self._carrier.issue(process, node, self._draw(client), self._timeout_s, may_resend=False)
            self._clients[call] = client

    def _on_completed(self, call: RecordedCall) -> None:
        client = self._clients.pop(call)
        self._unanswered.discard(client)
        if call.outcome == OK:
            self._unserved.discard(client)
        elif self._timeline.now > call.start + 0.9 * self._timeout_s and not self._may_time_out:  # Clocks drift.
            self._starved = f"{_REQUESTS[client]} through node {call.node} starved for {self._timeout_s:.0f} s"
        pause_s = self._think_s if call.outcome == OK else self._rng.uniform(0, _PAUSE_S_MAX)
        self._timeline.after(pause_s, self._issue, client, call.node)
