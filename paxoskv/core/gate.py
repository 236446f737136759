"""Admission control by waiting time. It stands in front of the engine and the transaction layer, in both modes.

A write that has been proposed cannot be withdrawn. If a node starts more than its replicas can complete, they work
through writes whose callers have left, and every outcome is unknown. So the excess must wait here, where a refusal is
still definite. This module does no I/O and reads no clock.

Requests are divided into *lanes* by replica set and by class: writes, reads, scans and transactions. A slow disk thus
delays no reads, and a lost shard no other shard. A lane has a *target* latency, which is at least twice its latency
without load, the *base*. It is in one of these states:

    State       Begins when                                      Requests in flight   A request waits at most
    Open        Nothing has waited for a second                  Any number           -
    Limited     No result meets the target, or a burst has none  A window             Until it could barely finish
    Shedding    The queue has kept growing for 0.75 s            The same             A twentieth of its timeout

An open lane looks only at one request of each batch, and at a few results. As in CoDel, the evidence of a queue is
that *no* result is prompt: a contended key delays only some.

The window follows the latency, as in TCP Vegas. A burst, or the backlog of a stall, waits and then drains at the full
capacity. Only arrivals that keep exceeding the results start shedding, which keeps the queue short enough to vanish
when they end.

Latency also rises if a disk or a link has become slower, and a small window would then only cost throughput. So a
limited lane *probes* its base, as BBR does: it runs two rounds with a quarter of the window, of which the first empties
the replicas' queues. It then goes on with at least the window that its earlier throughput needs at the new latency.

docs/internals/overload.md defines the rules Y1 to Y4.
"""

from collections import OrderedDict, deque
from collections.abc import Sequence
from typing import Final

from paxoskv.core import errors
from paxoskv.core.cluster.layout import Nodes
from paxoskv.core.cluster.map import ClusterMap
from paxoskv.core.cluster.placement import Placement
from paxoskv.core.limits import Capacity
from paxoskv.core.operations import ERROR_STATUS_MIN, GET, TRANSACTION, Operation, ends_other_work, value_bytes
from paxoskv.core.results import Result
from paxoskv.core.scan import ScanOperation

Answers = list[tuple[Operation, Result]]

REFUSED: Final = Result(
    errors.Overloaded.status,
    b"more requests arrive than the cluster can serve; nothing was changed, send fewer or try again later",
    errors.BEYOND_CAPACITY,
)
_STALLED: Final = Result(
    errors.Unavailable.status,
    b"no earlier request has completed while this one waited; nothing was changed, try again",
    0,
)
TICK_S: Final = 0.05
"""While requests wait, the driver must call `advance` at least this often."""

_NEVER: Final = float("inf")
_WRITES: Final = 0
_READS: Final = 1
_SCANS: Final = 2
_TRANSACTIONS: Final = 3

_TARGET_S: Final = 0.25
"""The usual target. It is far above a healthy cluster's latency, and leaves room for large batches. Under a CPU
quota, which stops a node for most of every 100 ms, it spans more than two periods."""
_OVERDUE_S: Final = 0.1
"""An open lane usually becomes limited after this long without a prompt result. All that arrives until then starts."""
_TARGET_SHARE: Final = 0.25
"""A request with a short timeout has this share of it as its target, so that it still ends in time."""
_BASE_TIMES: Final = 2.0
"""The target is at least this multiple of the base, so that one batch can gather while another is in flight."""
_FIRST_BASE_S: Final = 0.25
"""The base of a new lane. It allows for distant replicas. Only a probe takes the base above this, since an open lane
would otherwise get used to a queue that grows slowly."""
_BASE_RISE: Final = 4.0
"""One probe raises the base at most by this factor, or to that of a new lane. Its result may be due to other nodes'
requests. If the latency then stays above the target, another probe follows."""
_BASE_PERIOD_S: Final = 2.0
"""An open lane's base is its mean latency over about this long. The minimum would be far too low for an uneven disk."""
_SAMPLES: Final = 4
"""The results of one batch that an open lane looks at."""
_RATE_S: Final = 0.5
"""The period over which an open lane measures its throughput."""
_WINDOW_MIN: Final = 8.0
_BACKLOG_MIN: Final = 32
"""Fewer overdue requests limit no lane. They may all be waiting for one key or for another shard."""
_BURST: Final = 512.0
"""An open lane starts this many requests without a result, or as many as it has lately served within its target. A
node that suddenly gets another one's clients would otherwise start their whole backlog before any of it is overdue."""
_REQUEST_BYTES: Final = 1024
"""In a burst, this much of a value counts as one more request."""
_PROBE_ROUNDS: Final = 2
_PROBE_SHARE: Final = 0.25
"""A probe uses this share of the window. If the window has caused the latency, twice the result is still lower."""
_PROBE_EVERY_MS: Final = 8000
"""Limited lanes probe again at multiples of this in cluster time. If they did not do so together, each would take the
queues of the others for its base, and raise its target."""
_CALM_S: Final = 1.0
"""A lane opens when nothing has waited for this long."""
_STUCK_S: Final = 1.0
"""After this long without a result beyond the target, the requests in flight stop counting. They may all be waiting for
one key, and must not block the others."""
_INTERVAL_S: Final = 0.25
_GROWING_S: Final = 0.75
"""Shedding begins when the queue has grown for this much longer than not. A burst arrives sooner."""
_QUEUE_S: Final = 1.0
"""It must also hold this much work. A shorter one may only be waiting for the window to follow a higher latency."""
_STALL_S: Final = 0.5
"""A lane that has had no result for this long is stalled."""
_GROWTH: Final = 1.1
"""A queue grows if arrivals exceed results by this factor. Callers that wait for their results stay below it."""
_GROWTH_MIN: Final = 2
"""And by this many requests. With large values, an interval has so few results that one arrival more is chance."""
_OPENING: Final = 1.25
"""While the window grows by this factor in an interval, the capacity has not been reached, whatever the queue does."""
_SHEDDING_S: Final = 4.0
"""Shedding lasts this long after a refusal. Refused clients send less for a while, although the spike goes on."""
_SHEDDING_SHARE: Final = 0.05
"""The share of its timeout for which a request may wait while the lane sheds."""
_SPARE_SHARE: Final = 0.1
"""A request does not start with less than this share of its timeout left, or less than two targets. It would probably
end in doubt."""
_EXEMPT_BYTES_MAX: Final = 2048
"""A larger write is no renewal of a lock, even if it has that form. It must not take a renewal's place."""
_EXEMPT_MIN: Final = 32
"""A lane has at most a window of exempt requests in flight, or this many. Further ones wait like any others."""
_RENEWALS_MIN: Final = 128
"""Requests without a value are cheap, and have this many places of their own. A lease renews or deletes this many keys
at once, and large values can make the window far smaller."""


class _Waiting:
    """A request in a queue."""

    def __init__(self, operation: Operation, size: int, since: float, is_in_next_round: bool) -> None:
        self.operation = operation
        self.size = size
        self.since = since
        self.is_in_next_round = is_in_next_round
        """Whether its turn comes within one window. It is not shed, because it waits for a batch of results and not for
        a backlog. That can take longer than shedding allows, and would cost a quiet connection its requests (Y4)."""


class _Queue:
    """The requests of one connection that wait in one lane, oldest first."""

    def __init__(self) -> None:
        self.requests: deque[_Waiting] = deque()
        self.keys: dict[bytes, int] = {}
        """The number of requests on each key."""
        self.deadline = 0.0
        """The latest deadline so far."""
        self.is_ordered = True
        """Whether the deadlines ascend, to within a tick. Only requests at the front can then have waited too long."""

    def has_large_write(self, key: bytes) -> bool:
        """Whether a request on the key is too large to start outside the window."""
        return any([each.size > _EXEMPT_BYTES_MAX for each in self.requests if each.operation.key == key])


class _Lane:
    """The requests of one class on one replica set."""

    def __init__(self) -> None:
        self.base_s = _FIRST_BASE_S
        self.sampled_at = -_NEVER
        self.watched: Operation | None = None
        """While open: a request that has started since the last prompt result."""
        self.unanswered = 0
        """The requests that have started since `watched`."""
        self.rate = 0.0
        """The results per second in the last whole period while open."""
        self.results = 0
        self.counted_since = 0.0
        self.limit: _Limit | None = None
        """None while open."""

    def target_s(self, timeout_s: float, usual_s: float = _TARGET_S) -> float:
        """Return the latency that a request with this timeout should not exceed."""
        return max(min(usual_s, _TARGET_SHARE * timeout_s), _BASE_TIMES * self.base_s)

    def record_sample(self, operation: Operation, results: int, now: float) -> None:
        """While open, learn from one result, which stands for this many."""
        latency_s = now - operation.started_at
        weight, self.sampled_at = min((now - self.sampled_at) / _BASE_PERIOD_S, 1.0), now
        self.base_s += weight * (min(latency_s, max(self.base_s, _FIRST_BASE_S)) - self.base_s)
        watched = self.watched
        if watched is not None and (watched.done or latency_s <= self.target_for(operation, _OVERDUE_S)):
            self.watched = None
        self.results += results
        if now >= self.counted_since + _RATE_S:
            self.rate, self.results, self.counted_since = self.results / (now - self.counted_since), 0, now

    def target_for(self, operation: Operation, usual_s: float = _TARGET_S) -> float:
        """Return the target of a request that has started."""
        return self.target_s(operation.deadline - operation.started_at, usual_s)


class _Limit:
    """The state of a lane that is not open."""

    def __init__(self, lane: _Lane, window: float, now: float) -> None:
        self.lane = lane
        self.window = window
        self.in_flight: set[Operation] = set()
        self.exempt: set[Operation] = set()
        self.renewals: set[Operation] = set()
        """The requests in flight that take no place in the window. Those without a value are counted apart."""
        self.queues: OrderedDict[object, _Queue] = OrderedDict()
        """By connection, in the order of their turns. None is empty."""
        self.waited_at = now
        """When a request was last seen waiting."""
        self.searched_at = now
        """When the queues whose deadlines are not ordered were last searched."""
        self.served_at = -_NEVER
        """When a request last had a result other than an error."""
        self.moved_at = now
        """When a place in the window last became free."""
        self.probe_rounds = 0
        """The rounds that the current probe still needs, or 0."""
        self.has_probed = False
        self.round_began_at = now
        self.is_shedding = False
        self.sheds_until = now
        self.has_drained = False
        """Whether nothing has waited for an interval since the lane was last found overloaded. A refusal then does not
        prolong the shedding. Otherwise the shedding would refuse a part of each burst, and so keep itself going."""
        self.growing_s = 0.0
        self.interval_began_at = now
        self.interval_window = self.window
        """The window when the current interval began."""
        self.arrived = self.served = self.refused = 0
        """The counts of the current interval."""
        self.served_per_s = 0.0
        """The throughput in the last interval."""
        self.open_per_s = lane.rate
        """The throughput before the limit. That of a probe, or just after links have slowed down, is far lower."""

    @property
    def has_room(self) -> bool:
        # The requests from before the limit are not in `in_flight`. Until one has a result, they fill the window.
        share = 0.0 if self.served_at == -_NEVER else _PROBE_SHARE if self.probe_rounds else 1.0
        return len(self.in_flight) < max(share * self.window, _WINDOW_MIN)

    def may_exempt(self, size: int, earlier: int) -> bool:
        """Whether a request may start outside the window, behind the `earlier` ones that wait for its key."""
        if size or earlier:
            return len(self.exempt) + earlier < max(self.window, _EXEMPT_MIN)
        return len(self.renewals) < max(self.window, _RENEWALS_MIN)

    def may_start(self, waiting: _Waiting, now: float) -> bool:
        """Whether a request has not waited for too long."""
        timeout_s = waiting.operation.deadline - waiting.since
        patience_s = _SHEDDING_SHARE * timeout_s
        if waiting.is_in_next_round or not self.is_shedding:
            spare_s = max(_SPARE_SHARE * timeout_s, 2 * self.lane.target_s(timeout_s))
            patience_s = max(patience_s, timeout_s - spare_s)
        return not now - waiting.since > patience_s

    def is_hopeless(self, queue: _Queue, timeout_s: float) -> bool:
        """Whether a new request would be shed before it reached the front of this queue. Refusing it now is cheaper."""
        return self.is_shedding and len(queue.requests) > self.served_per_s * _SHEDDING_SHARE * timeout_s + self.window

    def record_latency(self, operation: Operation, now: float) -> None:
        """Adapt the window, and advance the probe."""
        latency_s, target_s = now - operation.started_at, self.lane.target_for(operation)
        self.served, self.served_at = self.served + 1, now
        # Over one round, these steps take the window to the size at which the latency meets the target, but at most
        # double it. A small excess counts half, since the results of one round do not show the last change yet.
        if latency_s > target_s:
            step = 1 - target_s / latency_s
            self.window = max(self.window - max(step / 2, 2 * step - 1), _WINDOW_MIN)
        elif self.queues and not self.probe_rounds:
            self.window += 1.0 if 2 * latency_s <= target_s else target_s / latency_s - 1
        if self.probe_rounds:
            if operation.started_at >= self.round_began_at:
                self.probe_rounds, self.round_began_at = self.probe_rounds - 1, now
                if not self.probe_rounds:
                    self._end_probe(latency_s)
        elif latency_s > target_s and (self.window == _WINDOW_MIN or not self.has_probed):
            self.begin_probe(now)  # The window may not be the cause.

    def begin_probe(self, now: float) -> None:
        """Use a part of the window until the base is known."""
        self.probe_rounds, self.round_began_at, self.has_probed = _PROBE_ROUNDS, now, True

    def _end_probe(self, latency_s: float) -> None:
        lane = self.lane
        base_s = min(latency_s, max(_BASE_RISE * lane.base_s, _FIRST_BASE_S))
        self.has_probed = base_s == latency_s
        self.window, lane.base_s = max(self.window, lane.rate * base_s), base_s
        if self.has_probed:
            lane.rate = 0.0

    def end_interval(self, now: float) -> None:
        """Judge whether the queue keeps growing. The backlog of a stall, in which nothing is served, does not count."""
        self.is_shedding = now < self.sheds_until
        if (elapsed_s := now - self.interval_began_at) < _INTERVAL_S or now > self.served_at + _STALL_S:
            return
        if self.served:
            self.served_per_s = self.served / elapsed_s
        if self.refused or self.window <= _OPENING * self.interval_window:
            queues = self.queues.values()
            waiting, per_s = sum([len(queue.requests) for queue in queues]), max(self.served_per_s, self.open_per_s)
            is_too_long = waiting > per_s * (max([queue.deadline for queue in queues], default=now) - now)
            is_growing = self.refused > 0 or (waiting > 0 and self.arrived > _GROWTH * self.served + _GROWTH_MIN)
            step_s = min(elapsed_s, _GROWING_S / 2) * (1 if is_growing or is_too_long else -1)
            self.growing_s = min(max(self.growing_s + step_s, 0.0), _GROWING_S)
            is_overloaded = self.growing_s == _GROWING_S and (self.refused > 0 or waiting > per_s * _QUEUE_S)
            if is_overloaded or (self.is_shedding and self.refused and not self.has_drained):
                self.is_shedding, self.sheds_until, self.has_drained = True, now + _SHEDDING_S, False
        self.interval_began_at, self.interval_window = now, self.window
        self.arrived = self.served = self.refused = 0


class Gate:
    """One node's gate.

    The driver passes new requests to `admit`, and results to `record_results`. While `is_limiting`, it calls `advance`
    after both, and then `take_started` and `take_refused`. Each request leaves through exactly one of these three.
    """

    def __init__(self, capacity: Capacity, cluster_map: ClusterMap) -> None:
        self.is_limiting = False
        """Whether any lane is not open."""
        self.waiting = 0
        self.refusals = 0
        self.waited_s = 0.0
        """The total time for which requests have waited."""
        self._capacity = capacity
        self._placement = Placement(cluster_map)
        self._lanes: dict[Nodes, list[_Lane]] = {}
        """By replica set, and then by class."""
        self._limits: list[_Limit] = []
        self._waiting_bytes = 0
        self._started: list[Operation] = []
        self._refused: Answers = []
        self._swept_at = -_NEVER
        self._probe_number = 0

    def admit(self, operations: Sequence[Operation], connection: object, now: float) -> Sequence[Operation]:
        """Return the operations or scans that start at once. The others leave later."""
        if not self.is_limiting:
            for operation in operations:
                operation.started_at = now
            if operations:
                self._watch(operations[0], len(operations), now)
            return operations
        for each in operations:
            is_exempt = ends_other_work(each.kind, each.condition, (each.expiry or 0) > 0)
            self._enter(each, connection, value_bytes(each.argument, each.condition), is_exempt, now)
        return ()

    def admit_transaction(
        self, operation: Operation, connection: object, size: int, ends_hold: bool, now: float
    ) -> bool:
        """Return whether a transaction starts at once. Otherwise its operation leaves later."""
        if not self.is_limiting:
            operation.started_at = now
            self._watch(operation, 1, now)
            return True
        self._enter(operation, connection, size, ends_hold, now)
        return False

    def record_results(self, answers: Answers, now: float) -> None:
        """Learn from a batch of results. Errors say nothing about load: timeouts come from a stall too."""
        step = 1 if self.is_limiting else len(answers) // _SAMPLES + 1
        for index in range(len(answers) - 1, -1, -step):
            operation, result = answers[index]
            if operation.started_at > now:
                continue  # It is the node's own, or was refused.
            lane = self._lane_of(operation)
            if (limit := lane.limit) is not None:
                if operation in limit.in_flight:
                    limit.in_flight.remove(operation)
                    limit.moved_at = now
                else:
                    limit.exempt.discard(operation)
                    limit.renewals.discard(operation)
                if result.status < ERROR_STATUS_MIN:
                    limit.record_latency(operation, now)
            elif result.status < ERROR_STATUS_MIN:
                lane.record_sample(operation, min(step, index + 1), now)

    def advance(self, now: float, wall_ms: int) -> None:
        """Start the requests that have room, and refuse those that have waited for too long."""
        is_sweep_due = now >= self._swept_at + TICK_S
        if is_sweep_due:
            self._swept_at = now
        probe_number = wall_ms // _PROBE_EVERY_MS
        is_probe_due, self._probe_number = probe_number == self._probe_number + 1, probe_number
        for limit in list(self._limits):
            if is_probe_due and not limit.probe_rounds:
                limit.begin_probe(now)
            if now > limit.moved_at + _STUCK_S + limit.lane.target_s(_NEVER):
                limit.in_flight, limit.moved_at = set(), now
            if now > limit.waited_at + _INTERVAL_S:
                limit.has_drained = True
            limit.end_interval(now)
            self._take_turns(limit, now)
            if limit.queues:
                limit.waited_at = now
                if is_sweep_due:
                    self._sweep(limit, now)
            elif not limit.in_flight and now > limit.moved_at + _INTERVAL_S and limit.is_shedding:
                self._open(limit, now)  # An idle lane is not overloaded, and its throughput says nothing.
            elif now > limit.waited_at + _CALM_S and not limit.is_shedding:
                self._open(limit, now)

    def take_started(self) -> list[Operation]:
        """Return the requests that must start now, in this order."""
        started, self._started = self._started, []
        return started

    def take_refused(self) -> Answers:
        """Return the requests that will never start, with their results."""
        refused, self._refused = self._refused, []
        return refused

    def use_map(self, cluster_map: ClusterMap, now: float) -> None:
        """Take a new map. If keys change lanes, all waiting requests start, so that none is overtaken (Y2)."""
        placement = Placement(cluster_map)
        if _layout_of(placement) != _layout_of(self._placement):
            for limit in list(self._limits):
                self._open(limit, now)
            self._lanes = {}
        self._placement = placement

    def refuse(self, result: Result, now: float, connection: object = None) -> None:
        """Answer the waiting requests of one connection, or of all, with a definite error."""
        for limit in self._limits:
            for each in list(limit.queues) if connection is None else [connection]:
                if (queue := limit.queues.pop(each, None)) is not None:
                    for waiting in queue.requests:
                        self._leave(queue, waiting, now)
                        self._refused.append((waiting.operation, result))

    def idle_s(self, key: bytes, now: float) -> float | None:
        """Return for how long the queue of the key's writes or transactions has stood still, if there is one.

        Clients hedge calls in a queue that stands still, and their copies compete for the same replicas. A saturated
        lane gets its results in bursts, so a gap counts only beyond the target.
        """
        if not self.is_limiting or (lanes := self._lanes.get(self._placement.replicas(key).old)) is None:
            return None
        limits = [limit for limit in (lanes[_WRITES].limit, lanes[_TRANSACTIONS].limit) if limit is not None]
        times = [each.served_at + each.lane.target_s(_NEVER) for each in limits if each.queues or each.is_shedding]
        return max(now - max(times), 0.0) if times and max(times) > -_NEVER else None

    def longest_wait_s(self, now: float) -> float:
        """Return for how long the oldest waiting request has waited."""
        oldest = [queue.requests[0].since for limit in self._limits for queue in limit.queues.values()]
        return now - min(oldest) if oldest else 0.0

    def _lane_of(self, operation: Operation) -> _Lane:
        nodes, kind = self._placement.replicas(operation.key).old, operation.kind
        if (lanes := self._lanes.get(nodes)) is None:
            lanes = self._lanes[nodes] = [_Lane() for _ in range(_TRANSACTIONS + 1)]
        if kind == GET:
            return lanes[_SCANS if isinstance(operation, ScanOperation) else _READS]
        return lanes[_TRANSACTIONS if kind == TRANSACTION else _WRITES]

    def _watch(self, operation: Operation, count: int, now: float) -> None:
        """Take the first of `count` requests that start in an open lane, and limit the lane if results are overdue."""
        lane = self._lane_of(operation)
        watched = lane.watched
        if watched is None or watched.done:
            lane.watched, lane.unanswered = operation, count
            return
        lane.unanswered += count
        waited_s = now - watched.started_at
        if is_overdue := lane.unanswered > _BACKLOG_MIN and waited_s > lane.target_for(watched, _OVERDUE_S):
            lane.rate = min(lane.rate, lane.unanswered / waited_s)  # The earlier requests may have been far cheaper.
        served = lane.rate * lane.target_for(watched)
        burst = max(_BURST / (1 + value_bytes(operation.argument, None) / _REQUEST_BYTES), float(_BACKLOG_MIN))
        if is_overdue or lane.unanswered > max(served, burst):
            limit = _Limit(lane, max(served, _WINDOW_MIN if is_overdue else burst), now)
            lane.watched, lane.limit, self.is_limiting = None, limit, True
            self._limits.append(limit)

    def _open(self, limit: _Limit, now: float) -> None:
        for queue in limit.queues.values():
            self._end_waits(limit, queue, list(queue.requests), now)
        limit.lane.limit = None
        self._limits.remove(limit)
        self.is_limiting = bool(self._limits)

    def _enter(self, operation: Operation, connection: object, size: int, is_exempt: bool, now: float) -> None:
        limit = self._lane_of(operation).limit
        if limit is None:
            self._start(operation, now)
            self._watch(operation, 1, now)
            return
        limit.arrived += 1
        queue = limit.queues.get(connection)
        earlier = queue.keys.get(operation.key, 0) if queue is not None else 0
        is_exempt = is_exempt and size <= _EXEMPT_BYTES_MAX and limit.may_exempt(size, earlier)
        if is_exempt and not (earlier and queue is not None and queue.has_large_write(operation.key)):
            if earlier:
                self._start_earlier(limit, connection, operation.key, now)
            (limit.exempt if size or earlier else limit.renewals).add(operation)
            self._start(operation, now)
        elif limit.has_room and not limit.queues:
            limit.in_flight.add(operation)
            self._start(operation, now)
        elif queue is not None and (limit.is_hopeless(queue, operation.deadline - now) or self._is_full()):
            self._refuse(limit, operation)
        else:
            if queue is None:
                queue = limit.queues[connection] = _Queue()
            if operation.deadline > queue.deadline:
                queue.deadline = operation.deadline
            elif operation.deadline < queue.deadline - TICK_S:
                queue.is_ordered = False
            is_in_next_round = (len(queue.requests) + 1) * len(limit.queues) <= limit.window
            queue.requests.append(_Waiting(operation, size, now, is_in_next_round))
            queue.keys[operation.key] = queue.keys.get(operation.key, 0) + 1
            self.waiting += 1
            self._waiting_bytes += size

    def _is_full(self) -> bool:
        """Whether only a connection's first request may still wait, so that the others cannot shut it out (Y4)."""
        return self.waiting >= self._capacity.operations or self._waiting_bytes >= self._capacity.operation_bytes

    def _start_earlier(self, limit: _Limit, connection: object, key: bytes, now: float) -> None:
        """Start a connection's waiting requests on a key, which an exempt one must not overtake (Y2).

        They count as exempt too. In the window, they would take the turns of other connections (Y4).
        """
        queue = limit.queues[connection]
        earlier = [each for each in queue.requests if each.operation.key == key]
        self._end_waits(limit, queue, earlier, now)
        started = limit.in_flight.intersection([each.operation for each in earlier])
        limit.in_flight -= started
        limit.exempt |= started
        if not queue.requests:
            del limit.queues[connection]

    def _take_turns(self, limit: _Limit, now: float) -> None:
        queues = limit.queues
        while queues and limit.has_room:
            connection, queue = next(iter(queues.items()))
            self._end_wait(limit, queue, queue.requests.popleft(), now)
            if queue.requests:
                queues.move_to_end(connection)
            else:
                del queues[connection]

    def _sweep(self, limit: _Limit, now: float) -> None:
        """Refuse the requests that have waited for too long. A whole queue is searched only rarely."""
        if is_search_due := now >= limit.searched_at + _INTERVAL_S:
            limit.searched_at = now
        for connection, queue in list(limit.queues.items()):
            while queue.requests and not limit.may_start(queue.requests[0], now):
                self._end_wait(limit, queue, queue.requests.popleft(), now)
            if is_search_due and not queue.is_ordered:
                self._end_waits(limit, queue, [each for each in queue.requests if not limit.may_start(each, now)], now)
            if not queue.requests:
                del limit.queues[connection]

    def _end_waits(self, limit: _Limit, queue: _Queue, chosen: list[_Waiting], now: float) -> None:
        """Take requests out of the middle of a queue, and start or refuse them."""
        for waiting in chosen:
            self._end_wait(limit, queue, waiting, now)
        if ended := set(chosen):
            queue.requests = deque([waiting for waiting in queue.requests if waiting not in ended])

    def _end_wait(self, limit: _Limit, queue: _Queue, waiting: _Waiting, now: float) -> None:
        """Start or refuse a request that the caller removes from its queue."""
        self._leave(queue, waiting, now)
        if limit.may_start(waiting, now):
            limit.in_flight.add(waiting.operation)
            self._start(waiting.operation, now)
        elif limit.is_shedding or limit.served_at > waiting.since:
            self._refuse(limit, waiting.operation)
        else:
            self._refused.append((waiting.operation, _STALLED))

    def _leave(self, queue: _Queue, waiting: _Waiting, now: float) -> None:
        key = waiting.operation.key
        if (count := queue.keys.pop(key)) > 1:
            queue.keys[key] = count - 1
        self.waiting -= 1
        self._waiting_bytes -= waiting.size
        self.waited_s += now - waiting.since

    def _start(self, operation: Operation, now: float) -> None:
        operation.started_at = now
        self._started.append(operation)

    def _refuse(self, limit: _Limit, operation: Operation) -> None:
        assert operation.started_at == _NEVER, "(Y1)"
        limit.refused += 1
        self.refusals += 1
        self._refused.append((operation, REFUSED))


def _layout_of(placement: Placement) -> list[tuple[int, Nodes]]:
    return [(each.start, each.old) for each in placement.map.in_force().ranges]
