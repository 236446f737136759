"""The closed-loop clients that issue a simulation's workload."""

from collections.abc import Callable

from paxoskv.core import operations
from paxoskv.core.scan import ScanOperation, after
from paxoskv.sim.engine.call import OK, UNKNOWN, RecordedCall
from paxoskv.sim.engine.carrier import CallCarrier
from paxoskv.sim.engine.members import Members
from paxoskv.sim.engine.parameters import Configuration
from paxoskv.sim.engine.timeline import Timeline
from paxoskv.sim.engine.transaction_workload import TransactionWorkload
from paxoskv.sim.workload import Request, Workload


class _Client:
    """The state of one client. A scanner repeatedly scans all keys, and chooses a node for each page."""

    def __init__(self, number: int, configuration: Configuration) -> None:
        self.number = number
        self.process = number
        self.rng = configuration.new_rng(f"client {number}")
        self.node = 0
        """The node that received its last request, or 0 before the first."""
        self.is_scanner = number >= configuration.clients
        self.scan_start = b""
        self.has_finished = False
        self.unanswered = 0
        """The number of calls that it waits for, which is more than one in a pipeline."""
        self.successor: Request | None = None
        """Its next request, if it has begun a hold."""


class Clients:
    """All clients of a run. They share one workload and one budget of operations.

    `on_operation` is called with the number and the node of each operation, just before it is issued.
    """

    def __init__(
        self,
        timeline: Timeline,
        members: Members,
        configuration: Configuration,
        carrier: CallCarrier,
        workload: Workload,
        transactions: TransactionWorkload,
        on_operation: Callable[[int, int], None],
    ) -> None:
        self._timeline = timeline
        self._replicas = members.present
        self._configuration = configuration
        self._carrier = carrier
        self._workload = workload
        self._transactions = transactions
        self._on_operation = on_operation
        self._scan_ends = configuration.new_rng("scan ends")
        self._clients = [
            _Client(number, configuration) for number in range(configuration.clients + configuration.scanners)
        ]
        self._bursts = configuration.new_rng("bursts")
        self._next_burst: list[_Client] = []
        self._issued = 0
        self._running = len(self._clients)
        carrier.on_completed = self._on_completed

    def start(self) -> None:
        """Schedule each client's first request after a short random delay."""
        for client in self._clients:
            self._timeline.after(client.rng.uniform(0, 0.001), self._issue_next, client)

    def have_finished(self) -> bool:
        """Whether every operation has been issued and has completed."""
        return self._running == 0

    def _resume(self, client: _Client) -> None:
        """Issue the client's next request now, or with the next burst."""
        if self._bursts.random() >= self._configuration.bursts:
            self._issue_next(client)
            return
        if not self._next_burst:
            self._timeline.after(self._configuration.round_s + self._configuration.think_s, self._issue_burst)
        self._next_burst.append(client)

    def _issue_burst(self) -> None:
        clients, self._next_burst = self._next_burst, []
        node = self._choose_node(clients[0])
        for client in clients:
            self._issue_next(client, node)

    def _issue_next(self, client: _Client, node: int = 0) -> None:
        configuration = self._configuration
        if self._issued >= configuration.operations:
            client.has_finished = True
            self._running -= 1
            return
        successor, client.successor = client.successor, None
        if successor is None:
            client.node = node or self._choose_node(client)
        self._on_operation(self._issued, client.node)
        self._issued += 1
        client.unanswered = 1
        timeout_s = client.rng.uniform(configuration.timeout_s_min, configuration.timeout_s_max)
        if client.is_scanner:
            self._carrier.scan(client.process, client.node, self._draw_page(client), timeout_s)
        elif request := successor or self._transactions.draw():
            self._carrier.issue(client.process, client.node, request, timeout_s, may_resend=True)
        elif pipeline := self._transactions.draw_pipeline():
            client.unanswered = len(pipeline)
            for delay_s, write in pipeline:
                self._timeline.after(delay_s, self._issue_pipelined, client, self._issued, write, timeout_s)
        else:
            self._carrier.issue(client.process, client.node, self._workload.draw(), timeout_s, may_resend=True)

    def _issue_pipelined(self, client: _Client, pipeline: int, write: Request, timeout_s: float) -> None:
        process = self._carrier.new_process(client.number)
        self._carrier.issue(process, client.node, write, timeout_s, may_resend=False).pipeline = pipeline

    def _choose_node(self, client: _Client) -> int:
        up = [number for number, replica in self._replicas.items() if replica.up]
        if up and self._configuration.crowding and client.rng.random() < self._configuration.crowding:
            return up[0]
        stays = client.node and client.rng.random() < self._configuration.sticky
        if stays and client.node in self._replicas and self._replicas[client.node].up:
            return client.node
        return client.rng.choice(up or list(self._replicas))

    def _draw_page(self, client: _Client) -> ScanOperation:
        keys_only = client.rng.random() < 0.2
        limit = client.rng.choice((None, None, 1, 3))
        return ScanOperation(client.scan_start, self._draw_end(client.scan_start), keys_only, limit=limit)

    def _draw_end(self, start: bytes) -> bytes | None:
        """Return no end key, or one at or just after a key of the workload."""
        if self._scan_ends.random() >= self._configuration.scan_ends:
            return None
        ends = [end for key in self._workload.keys for end in (key, after(key)) if end > start]
        return self._scan_ends.choice(ends) if ends else None

    def _on_completed(self, call: RecordedCall) -> None:
        """Learn from a call's outcome, and schedule the client's next request after a random think time."""
        client = self._clients[call.process % len(self._clients)]
        if call.outcome == UNKNOWN:
            client.process = self._carrier.new_process(client.number)
        # The calls of the liveness phase use the process ids of client 0, which has finished by then.
        if client.has_finished:
            return
        if call.outcome == OK:
            page = call.page
            if call.request[0] == operations.TRANSACTION:
                client.successor = self._transactions.learn(call)
            elif page is None:
                self._workload.saw(call.request[1], *_seen(call))
            else:
                assert page.following is None or page.following > client.scan_start, "a scan must make progress"
                client.scan_start = page.following or page.end or b""
        client.unanswered -= 1
        if client.unanswered:
            return
        pause = client.rng.uniform(0, 2 * self._configuration.think_s)
        self._timeline.after(pause if call.outcome == OK else pause + 0.002, self._resume, client)


def _seen(call: RecordedCall) -> tuple[bytes | None, int]:
    """Return the key's value and version, as far as the call's result reveals them."""
    kind, _, argument, _ = call.request
    if call.status == operations.OK and kind in (operations.PUT, operations.CAS, operations.SWAP):
        assert isinstance(argument, bytes)
        return argument, call.version
    if call.status == operations.OK and kind == operations.INCR:
        return b"%d" % int(call.value or 0), call.version
    if kind == operations.APPEND or not (call.value is None or isinstance(call.value, bytes)):
        return None, call.version
    return call.value, call.version
